//! Lets a quota change its time zone without granting any day's quota twice.
//!
//! The pool joins the old and the new zone's windows with a [`ZoneChange`], which alters no window that has
//! begun. A region is *late* if it has not learnt of the change by the first altered window. It goes on
//! spending its reserve in the old zone's windows. So it gets no reserve in the new windows that cover the
//! same days.
//!
//! A *reserve* is the part of a bucket's limit that a region may spend without asking the pool. *Cluster
//! time* is the wall-clock time that a majority of the regions' clocks has reached.

use super::entry::{Ack, RegionId};
use super::policies::Policies;
use quorate_quota::amount::Micros;
use quorate_quota::limit::Unit;
use quorate_quota::policy::Policy;
use quorate_quota::zone::{Calendar, OFFSET_MAX_S, ZoneChange};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// An upper bound on how far a region may be ahead of cluster time.
const AHEAD_MAX: Micros = Micros::seconds(2);

/// The regions that missed a change of a quota's time zone. Maps the policy id and region to the cluster time
/// from which new windows give the region a reserve again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RegionsLateForZoneChange(BTreeMap<(u32, RegionId), Micros>);

impl RegionsLateForZoneChange {
    pub(super) fn until(&self, policy: u32, region: RegionId) -> Option<Micros> {
        self.0.get(&(policy, region)).copied()
    }

    /// Marks the region as late for each change of time zone that its `ack` confirms too late. Call it before
    /// `policies` records `ack`.
    pub(super) fn note(&mut self, policies: &Policies, ack: &Ack, cluster_time: Option<Micros>) {
        for (id, policy, _) in policies.iter() {
            let (Some(period), Some(now)) = (policy.period(), cluster_time) else { continue };
            if is_late(policies, policy, ack.region, cluster_time) {
                // The windows of two zones for the same day begin at most this far apart.
                let apart_s = period.seconds().div_euclid(24).saturating_mul(13).min(OFFSET_MAX_S);
                self.0.insert((id, ack.region), now + AHEAD_MAX + Micros::seconds(apart_s));
            }
        }
    }

    pub(super) fn set_back(&mut self, now: Micros) {
        self.0.values_mut().for_each(|until| *until = now.min(*until));
    }

    pub(super) fn forget(&mut self, policy: u32) {
        self.0.retain(|(id, _), _| *id != policy);
    }

    /// Forgets the late regions whose loss of reserve concerns no current window.
    pub(super) fn sweep(&mut self, policies: &Policies, cluster_time: Micros) {
        self.0.retain(|(id, _), until| {
            let policy = policies.slot(*id).and_then(|slot| slot.latest_policy());
            let window = policy.and_then(|policy| policy.window_at(cluster_time - AHEAD_MAX));
            window.is_some_and(|window| window.start < *until)
        });
    }
}

/// Whether the region has yet to acknowledge a change of zone that may have taken effect.
pub(super) fn is_late(policies: &Policies, policy: &Policy, region: RegionId, now: Option<Micros>) -> bool {
    policy.zone_change().is_some_and(|change| {
        policies.awaits(region, change.version)
            && now.is_none_or(|now| now + AHEAD_MAX >= change.bridge.start)
    })
}

/// Gives each of the `next` policies a calendar that continues the calendar in force without a gap or
/// overlap. Returns `None` if a zone changes while a region is late for its previous change.
pub(super) fn continued(policies: &Policies, next: &[Policy], now: Option<Micros>) -> Option<Vec<Policy>> {
    let in_force: BTreeMap<&str, &Policy> = policies.latest().map(|policy| (&*policy.name, policy)).collect();
    let continued = |policy: &Policy| {
        let policy = policy.as_written();
        // Minutes are the same in all zones. Without cluster time, no window has begun.
        let period = policy.window_period().filter(|period| period.seconds() >= Unit::Hour.seconds());
        let before = in_force.get(&*policy.name).filter(|before| before.window_period() == period);
        let (Some(before), Some(period), Some(now)) = (before, period, now) else { return Some(policy) };
        if before.zone() == policy.zone() {
            return Some(Policy { calendar: before.calendar.clone(), ..policy });
        }
        let (zone, version) =
            (policy.zone().cloned().unwrap_or_default(), policies.version().saturating_add(1));
        let calendar: Calendar = before.calendar.as_deref().cloned().unwrap_or_default();
        let calendar = calendar.moved_to(zone, period, now, version);
        let begins = calendar.change.as_ref().map(|change| change.bridge.start);
        let missed = |change: &ZoneChange| {
            Some(change.bridge.start) != begins && policies.unacked(change.version).next().is_some()
        };
        let policy = Policy { calendar: Some(Arc::new(calendar)), ..policy };
        (!before.zone_change().is_some_and(missed)).then_some(policy)
    };
    next.iter().map(continued).collect()
}
