//! Keeps the [`Layouts`] of the [sized](Policy::is_sized) policies, whose limit can differ between buckets,
//! as with customers' plans.
//!
//! A *layout* is the rule that divides a limit of any size into the regions' reserves and the pool. After a
//! change, the *former* layouts still cap the shares until no region can be using them. A policy change has
//! *settled* once all regions have acknowledged it and older leases have expired.
//!
//! For sized policies, layouts take the place of the usable reserves in `policies.rs`, which hold for one
//! size only. A quota whose windows end uses its [schedule](super::schedules) instead.

use super::members::Members;
use super::policies::Policies;
use super::policies::slot::PolicySlot;
use super::windows::{WINDOW_MAX_PERCENT, latest_usable_window_start};
use quorate_quota::amount::Micros;
use quorate_quota::policy::{Layouts, Policy};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The layouts by policy id. They stay as long as their policy, even if it stops being sized, since it may
/// become so again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PolicyLayouts(BTreeMap<u32, Layouts>);

impl PolicyLayouts {
    pub(super) fn all(&self) -> &BTreeMap<u32, Layouts> {
        &self.0
    }

    /// Updates the layouts. Call this after policies or members have changed.
    pub(super) fn after_change(&mut self, policies: &Policies, members: &Members) {
        for (id, policy, _) in policies.iter() {
            if !policy.is_sized() && !self.0.contains_key(&id) {
                continue;
            }
            let next = members.layout(policy);
            let layouts = self.0.entry(id).or_insert_with(|| Layouts::new(next.clone()));
            if policy.is_prepaid() || policy.slides_over().is_some() {
                // Prepaid credit and sliding limits have no next window to wait for.
                layouts.widen_or_change_to(next);
            } else {
                layouts.change_to(next);
            }
        }
    }

    /// Drops the layouts of the policies with these sorted ids, so that no former layout caps them.
    pub(super) fn forget(&mut self, ids: &[u32]) {
        self.0.retain(|id, _| ids.binary_search(id).is_err());
    }

    /// Stops applying former layouts to new windows, once the policy change has settled. `furthest` is the
    /// latest time at which a region may have used those layouts.
    pub(super) fn settle_windows(&mut self, policies: &Policies, furthest: Option<Micros>) {
        self.0.retain(|id, _| policies.slot(*id).is_some());
        if let Some(furthest) = furthest.filter(|_| policies.is_settled()) {
            self.0
                .values_mut()
                .for_each(|layouts| layouts.settle_windows(latest_usable_window_start(furthest) + Micros(1)));
        }
    }

    /// Whether any former layout still caps buckets without a window, and ends only as Raft time advances.
    pub(super) fn awaits_time(&self) -> bool {
        self.0.values().any(|layouts| layouts.is_capped(None))
    }

    /// Ends the former layouts of buckets without a window, once their policy's waiting time has passed.
    /// `span` returns that time, or `None` while the policy's change has not settled.
    pub(super) fn settle(&mut self, now: Micros, span: impl Fn(u32) -> Option<Micros>) {
        for (id, layouts) in &mut self.0 {
            span(*id).into_iter().for_each(|span| layouts.settle(now, span));
        }
    }

    /// Drops the former layouts that concern no running window.
    pub(super) fn drop_ended(&mut self, policies: &Policies, cluster_time: Micros) {
        for (id, layouts) in &mut self.0 {
            let period = policies.slot(*id).and_then(PolicySlot::latest_policy).and_then(Policy::period);
            let longest = period.map_or(Micros::ZERO, |period| period.shortest().percent(WINDOW_MAX_PERCENT));
            layouts.forget_before(cluster_time - longest);
        }
    }

    /// Treats the selected policies' limits as used up until the next policy version has settled, as a
    /// restore from a backup needs.
    pub(super) fn exhaust(&mut self, of_policy: impl Fn(u32) -> bool) {
        self.0.iter_mut().filter(|(id, _)| of_policy(**id)).for_each(|(_, layouts)| layouts.exhaust());
    }

    /// Ends the former layouts for the policy's buckets without a window, so that they get their full shares.
    pub(super) fn end_former(&mut self, policy: u32) {
        self.0.entry(policy).and_modify(|layouts| layouts.settle(Micros::ZERO, Micros::ZERO));
    }

    /// Ends the former layouts for the policy's running windows, so that they get their full shares.
    pub(super) fn give_back(&mut self, policy: u32) {
        self.0.entry(policy).and_modify(|layouts| layouts.forget_before(Micros::MAX - Micros(1)));
    }
}
