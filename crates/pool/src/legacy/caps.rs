//! *Caps*: upper bounds on each region's and the pool's share of a quota in its running windows. Only
//! releases up to 0.3.0 set them.
//!
//! Those releases moved shares between regions and pool at once, although the tokens might already be spent.
//! So caps bound the shares in windows that began before such a change had *settled* (taken effect in all
//! regions). [`peaks`](super::peaks) decides how far the shares may grow. Where it has no record, each region
//! and the pool keep their smallest share. A quota gets its [schedule](crate::schedules) once it has no caps.

use crate::cluster::Cluster;
use crate::entry::RegionId;
use crate::legacy::peaks::{Peaks, RECORDS_PEAKS};
use crate::limits::Limits;
use crate::policies::Policies;
use crate::policies::slot::PolicySlot;
use crate::schedules::Schedules;
use crate::windows::WindowsUntil;
use crate::windows::latest_usable_window_start;
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::policy::{Division, Holdings, Layout, Policy, Share, ShortfallCause};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The upper bounds on shares of all quotas that an earlier release changed during a running window.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Caps {
    pub(crate) windows: WindowCaps,
    pub(crate) peaks: Peaks,
    /// The capped quotas that had no pool before or after any of their changes.
    pub(crate) never_pooled: BTreeSet<u32>,
    /// The quotas that a restore has capped.
    pub(crate) restored: BTreeSet<u32>,
}

impl Caps {
    /// Records how the quotas without a schedule are divided before policies or members change. Pass the
    /// result to [`Self::after_change`].
    pub(crate) fn before_change(policies: &Policies, schedules: &Schedules) -> Vec<QuotaBeforeChange> {
        let before = policies.iter().filter_map(|(id, policy, division)| {
            let slot = policies.slot(id).filter(|slot| slot.has_windows() && !schedules.governs(id))?;
            let (division, shares) = (division?.clone(), slot.all_usable().to_vec());
            Some(QuotaBeforeChange { id, policy: policy.clone(), division, shares, pool: slot.pool.1 })
        });
        before.collect()
    }

    pub(crate) fn after_change(
        &mut self,
        before: Vec<QuotaBeforeChange>,
        policies: &Policies,
        cluster: &Cluster,
    ) {
        let moved = if cluster.feature_level() >= RECORDS_PEAKS {
            self.peaks.after_change(before, &mut self.windows, policies, cluster.caught_up_time())
        } else {
            before.into_iter().filter(|quota| quota.needs_legacy_caps(policies)).collect()
        };
        self.windows.after_change(moved, policies, &mut self.never_pooled);
        self.peaks.set_caps(&mut self.windows, policies);
        if !cluster.allots_quotas() {
            // The snapshot formats of older releases cannot store `never_pooled`.
            self.never_pooled.clear();
        }
    }

    /// Lowers the caps to the current shares. Call this after reserves have changed.
    pub(crate) fn tighten(&mut self, policies: &Policies, furthest: Option<Micros>) {
        self.windows.tighten_caps(policies, furthest, |id| !self.peaks.is_recorded(id));
        self.peaks.note_settled(policies, furthest);
    }

    pub(crate) fn drop_ended(&mut self, policies: &Policies, now: Micros) {
        self.windows.drop_expired_caps(policies, now);
        self.peaks.drop_ended(policies, now);
    }

    pub(crate) fn drop_ended_restores(&mut self) {
        self.restored.retain(|id| self.windows.capped_before(*id).is_some());
    }

    /// Gives each region and the pool their whole share of the quota again, if its change has settled.
    pub(crate) fn give_back(&mut self, policy: u32, policies: &Policies) {
        self.peaks.give_back(policy, &mut self.windows, policies);
        self.restored.remove(&policy);
    }

    /// Moves a quota from this legacy mechanism to a schedule, if its running windows have only ever been
    /// divided by the present `layout`. Returns the largest quota that those windows have had.
    pub(crate) fn hand_over(&mut self, slot: &PolicySlot, layout: &Layout) -> Option<u64> {
        if !slot.is_settled() || self.windows.capped_before(slot.id).is_some() {
            return None;
        }
        self.peaks.hand_over(slot, layout)
    }

    /// Why part of a quota without a schedule may be withheld.
    pub(crate) fn lack(&self, policy: u32) -> ShortfallCause {
        if self.restored.contains(&policy) { ShortfallCause::Restored } else { ShortfallCause::Moved }
    }

    /// The policy's caps apply to windows that start before this cluster time.
    pub(crate) fn capped_before(&self, policy: u32) -> Option<Micros> {
        self.windows.capped_before(policy)
    }

    /// The cluster time before which windows must start to be capped, and the region's share in those
    /// windows.
    pub(crate) fn reserve(&self, slot: &PolicySlot, region: RegionId) -> Option<(Micros, Share)> {
        let (before, most) = self.windows.caps(slot.id, region).filter(|_| !slot.is_sized())?;
        Some((before, most.capped_by(&slot.usable(region).unwrap_or_default())))
    }

    /// What the region may use of the window that begins at `start`.
    pub(crate) fn share_in(&self, slot: &PolicySlot, start: Micros, region: RegionId) -> Share {
        self.windows.share_in(slot.id, start, region, slot.usable(region).unwrap_or_default())
    }

    /// What the pool may use of the window that begins at `start`.
    pub(crate) fn pool_in(&self, slot: &PolicySlot, start: Micros) -> Tokens {
        self.windows.pool_cap(slot.id, start).unwrap_or(Tokens::MAX).min(slot.pool.1)
    }

    /// What the pool will gain in the window that begins at `start`, once the regions acknowledge a change.
    pub(crate) fn pool_gain(&self, slot: &PolicySlot, start: Micros) -> Tokens {
        self.windows.pool_cap(slot.id, start).map_or(Tokens::ZERO, |cap| (cap - slot.pool.1).or_zero())
    }
}

impl WindowsUntil {
    /// Converts a stored time into the windows that it covers: those that start before it. `Micros::MAX`
    /// means that the change has not settled yet.
    pub(crate) fn stored(before: Option<Micros>) -> Self {
        before.unwrap_or_default().into()
    }
}

impl Limits {
    /// Whether the quota had no pool at any time in the windows that [`Self::capped_reserve`] applies to.
    #[must_use]
    pub fn was_never_pooled(&self, policy: u32) -> bool {
        self.caps.never_pooled.contains(&policy)
    }

    /// The shares that pool and regions have of a capped quota in the window that begins at `start`, and the
    /// windows for which the caps hold.
    pub(crate) fn capped_holdings(
        &self,
        slot: &PolicySlot,
        start: Micros,
    ) -> Option<(Holdings, WindowsUntil)> {
        let (id, caps) = (slot.id, &self.caps.windows);
        let lack = Some(self.caps.lack(id));
        let before = caps.capped_before(id).filter(|before| start < *before);
        let mut division = slot.division()?.clone();
        let pool = (Rate::ZERO, caps.pool_cap(id, start).unwrap_or(Tokens::MAX).min(division.pool().1));
        for (share, region) in division.shares.iter_mut().zip(0..) {
            *share = caps.share_in(id, start, RegionId(region), *share);
        }
        let has_had_pool = before.is_some() && !self.was_never_pooled(id);
        Some((Holdings { division, pool, lack, has_had_pool }, WindowsUntil::stored(before)))
    }

    /// A region's share of a capped quota's window that begins at `start`, and the most that the share can
    /// become, with its overdraft.
    pub(crate) fn capped_share(
        &self,
        id: u32,
        region: RegionId,
        start: Micros,
        now: Option<Micros>,
    ) -> (Share, Tokens) {
        let capped = self.capped_reserve(id, region, now).filter(|(before, _)| start < *before);
        let share =
            capped.map(|(_, share)| share).or_else(|| self.usable_reserve(id, region)).unwrap_or_default();
        // While a raise settles, the region's reserve has yet to grow to the counted size.
        let counted = self.policies.reserved_of(id, region).1.max(share.cap());
        match self.caps.windows.caps(id, region).filter(|(before, _)| start < *before) {
            Some((_, most)) => (share, counted.min(most.cap())),
            None if capped.is_some() => (share, share.cap()),
            None => (share, counted),
        }
    }
}

/// The upper bounds on the regions' and the pool's shares, for each capped quota.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WindowCaps {
    /// By policy id.
    caps: BTreeMap<u32, ShareCaps>,
}

/// Upper bounds on shares in windows that began before a policy change settled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ShareCaps {
    /// The caps apply to windows that start before this cluster time. `Micros::MAX` until the change settles.
    before: Micros,
    shares: Vec<Share>,
    pool: Tokens,
}

impl ShareCaps {
    fn lower_to(&mut self, slot: &PolicySlot) {
        let now = slot.all_usable_ignoring_removal();
        self.shares.resize(now.len(), Share::default());
        for (share, now) in self.shares.iter_mut().zip(&now) {
            *share = share.capped_by(now);
        }
        if slot.division().is_some() {
            self.pool = self.pool.min(slot.pool.1);
        }
    }
}

/// A quota's policy and shares just before a change of policies or members.
pub(crate) struct QuotaBeforeChange {
    pub(super) id: u32,
    pub(super) policy: Arc<Policy>,
    pub(super) division: Division,
    shares: Vec<Share>,
    pool: Tokens,
}

impl QuotaBeforeChange {
    pub(super) fn has_other_division(&self, policies: &Policies) -> bool {
        policies.slot(self.id).is_some_and(|slot| slot.division() != Some(&self.division))
    }

    /// Whether the change needs caps below feature level 6. It does if the quota is now divided differently,
    /// unless only its size has changed.
    pub(super) fn needs_legacy_caps(&self, policies: &Policies) -> bool {
        let size_only = |now: &Arc<Policy>| *now != self.policy && now.differs_only_in_quota(&self.policy);
        let now = policies.policy(self.id);
        self.has_other_division(policies) && !now.is_some_and(size_only)
    }
}

/// Whether the policy's window that contains `cluster_time` started before `before`. True for a policy
/// without windows.
pub(super) fn is_running(policy: &Policy, before: Micros, cluster_time: Micros) -> bool {
    policy.window_at(cluster_time).is_none_or(|window| window.start < before)
}

impl WindowCaps {
    /// A cluster time, and the cap on the region's share in windows that began before it.
    pub(super) fn caps(&self, policy: u32, region: RegionId) -> Option<(Micros, Share)> {
        let caps = self.caps.get(&policy)?;
        Some((caps.before, caps.shares.get(usize::from(region.0)).copied().unwrap_or_default()))
    }

    /// What the caps leave of a region's `share` in the window that begins at `start`.
    pub(super) fn share_in(&self, policy: u32, start: Micros, region: RegionId, share: Share) -> Share {
        let caps = self.caps(policy, region).filter(|(before, _)| start < *before);
        caps.map_or(share, |(_, most)| share.capped_by(&most))
    }

    /// The cap on the pool in the window that begins at `start`.
    pub(super) fn pool_cap(&self, policy: u32, start: Micros) -> Option<Tokens> {
        self.caps.get(&policy).filter(|caps| start < caps.before).map(|caps| caps.pool)
    }

    /// The policy's caps apply to windows that start before this cluster time.
    pub(super) fn capped_before(&self, policy: u32) -> Option<Micros> {
        self.caps.get(&policy).map(|caps| caps.before)
    }

    /// Makes the policy's caps, if any, apply until its change has settled.
    pub(super) fn extend_caps(&mut self, policy: u32) {
        self.caps.entry(policy).and_modify(|caps| caps.before = Micros::MAX);
    }

    /// Replaces the amounts of the policy's caps, if it has any.
    pub(super) fn replace_caps(&mut self, policy: u32, shares: Vec<Share>, pool: Tokens) {
        self.caps.entry(policy).and_modify(|caps| (caps.shares, caps.pool) = (shares, pool));
    }

    pub(super) fn lift_caps(&mut self, policy: u32) {
        self.caps.remove(&policy);
    }

    /// Caps the shares of the `moved` quotas, which a change has divided differently, at what they were
    /// before.
    pub(super) fn after_change(
        &mut self,
        moved: Vec<QuotaBeforeChange>,
        policies: &Policies,
        never_pooled: &mut BTreeSet<u32>,
    ) {
        if planted(Bug::QuotaMovedMidWindow) {
            return;
        }
        never_pooled.retain(|id| self.caps.contains_key(id));
        for QuotaBeforeChange { id, division, shares, pool, .. } in moved {
            let Some(slot) = policies.slot(id) else { continue };
            if division.pooled || slot.division().is_none_or(|next| next.pooled) {
                never_pooled.remove(&id);
            } else if !self.caps.contains_key(&id) {
                never_pooled.insert(id);
            }
            let caps = self.caps.entry(id).or_insert(ShareCaps { before: Micros::ZERO, shares, pool });
            caps.before = Micros::MAX;
        }
    }

    /// Lowers the caps of the quotas that `frozen` selects to the current shares. If `cluster_time` is known,
    /// also restricts the caps of settled changes to the windows that have begun by then.
    pub(super) fn tighten_caps(
        &mut self,
        policies: &Policies,
        cluster_time: Option<Micros>,
        frozen: impl Fn(u32) -> bool,
    ) {
        self.caps.retain(|id, _| policies.slot(*id).is_some());
        for (id, caps) in &mut self.caps {
            // A removal redistributes nothing, and the policy may return.
            let Some(slot) = policies.slot(*id).filter(|slot| slot.policy().is_some()) else { continue };
            if frozen(*id) {
                caps.lower_to(slot);
            }
            if let Some(cluster_time) =
                cluster_time.filter(|_| caps.before == Micros::MAX && slot.is_settled())
            {
                caps.before = latest_usable_window_start(cluster_time) + Micros(1);
            }
        }
    }

    /// Drops caps that apply to no current window.
    pub(super) fn drop_expired_caps(&mut self, policies: &Policies, cluster_time: Micros) {
        self.caps.retain(|id, caps| {
            let Some(slot) = policies.slot(*id) else { return false };
            // A policy without windows may become a quota again.
            slot.policy().is_none_or(|policy| is_running(policy, caps.before, cluster_time))
        });
    }
}
