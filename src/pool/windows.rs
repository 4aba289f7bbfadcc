//! Quota windows: which window a ledger belongs to, and how policy changes affect windows that have begun.
//!
//! A bucket's id includes its window (see [`window_bucket`](crate::quota::matching::window_bucket)), so each
//! window has its own ledger. The pool refuses requests for a window that is not open, whatever the region's
//! clock says. It evicts the ledgers of ended windows.
//!
//! **Policy changes.** Spent tokens stay spent. When the pool's share of a quota changes, each window's level
//! changes by the same amount, even below zero. The stores treat the regions' buckets likewise. Changing only
//! the quota's size moves all shares in one direction, so a raise adds just the difference and a reduction
//! binds immediately.
//!
//! Changing weights, reserve, mode or members moves shares between holders, who may already have spent them.
//! So *caps* bound the shares in windows that began before such a change settled. `legacy/peaks.rs` decides
//! how far they may grow. Where it has no record, each holder keeps its smallest share until the next window.
//! A quota with a [schedule](super::schedules) needs no caps.

use super::capacity::PoolCapacity;
use super::cluster_time::WallClocks;
use super::entry::RegionId;
use super::ledger::Ledger;
use super::policies::Policies;
use super::policies::slot::PolicySlot;
use crate::bugs::{Bug, planted};
use crate::quota::amount::{Micros, Tokens};
use crate::quota::bucket::BucketId;
use crate::quota::calendar::Window;
use crate::quota::policy::{Division, Policy, Share};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A region may start a window this long before the pool does.
const EARLY_START_MAX: Micros = Micros::seconds(1);
/// No window lasts longer than this part of its period's shortest, even one that bridges two anchors.
pub(super) const WINDOW_MAX_PERCENT: i64 = 250;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Windows {
    pub(super) clocks: WallClocks,
    /// The window of each quota ledger.
    by_bucket: BTreeMap<BucketId, OpenWindow>,
    /// Keyed by policy id.
    caps: BTreeMap<u32, ShareCaps>,
}

/// A window that has a ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OpenWindow {
    pub(super) window: Window,
    /// The pool's share of the quota when the ledger was last rebased.
    pool: Tokens,
}

impl OpenWindow {
    pub(super) fn has_ended(&self, cluster_time: Micros) -> bool {
        self.window.end <= cluster_time
    }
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
        if let Some(capacity) = slot.capacity() {
            self.pool = self.pool.min(capacity.burst);
        }
    }
}

pub(super) struct QuotaBeforeChange {
    pub(super) id: u32,
    pub(super) policy: Arc<Policy>,
    pub(super) division: Division,
    shares: Vec<Share>,
    pool: Tokens,
}

impl QuotaBeforeChange {
    pub(super) fn has_other_division(&self, policies: &Policies) -> bool {
        let division =
            |slot: &PolicySlot| slot.capacity().map(|capacity| *capacity.division == self.division);
        policies.slot(self.id).is_some_and(|slot| division(slot) != Some(true))
    }

    /// Whether the change needs caps below feature level 6: it does unless only the quota's size differs.
    pub(super) fn is_frozen_by(&self, policies: &Policies) -> bool {
        let size_only = |now: &Arc<Policy>| *now != self.policy && now.differs_only_in_quota(&self.policy);
        let now = policies.slot(self.id).and_then(PolicySlot::policy);
        self.has_other_division(policies) && !now.is_some_and(size_only)
    }
}

/// The latest start of a window that a region may be using at this cluster time.
pub(super) fn last_start(cluster_time: Micros) -> Micros {
    cluster_time + EARLY_START_MAX
}

/// When all windows of a quota have ended that a region may be using at this cluster time.
pub(super) fn last_end(policy: &Policy, cluster_time: Micros) -> Option<Micros> {
    let (period, start) = (policy.period()?, last_start(cluster_time));
    let end = policy.window_at(start)?.end;
    let may_have_anchors = policy.plans.is_some() && period.follows_anchors();
    Some(if may_have_anchors { start + period.shortest().percent(WINDOW_MAX_PERCENT) } else { end })
}

/// Whether the window at `cluster_time` started before `before`. True for a policy without windows.
pub(super) fn is_running(policy: &Policy, before: Micros, cluster_time: Micros) -> bool {
    policy.window_at(cluster_time).is_none_or(|window| window.start < before)
}

impl Windows {
    /// The window of a bucket, if it has a quota ledger.
    pub(super) fn get(&self, bucket: BucketId) -> Option<&OpenWindow> {
        self.by_bucket.get(&bucket)
    }

    /// A bucket's capacity, capped if its window began before a policy change settled.
    pub(super) fn capacity<'a>(&self, slot: &'a PolicySlot, bucket: BucketId) -> Option<PoolCapacity<'a>> {
        let capacity = slot.capacity()?;
        Some(match self.get(bucket) {
            Some(open) => self.capacity_in(slot.id, open.window, capacity),
            None => capacity,
        })
    }

    /// Applies the caps of `window` to a policy's capacity.
    pub(super) fn capacity_in<'a>(
        &self,
        policy: u32,
        window: Window,
        capacity: PoolCapacity<'a>,
    ) -> PoolCapacity<'a> {
        let burst = self.pool_cap(policy, window.start).map_or(capacity.burst, |cap| cap.min(capacity.burst));
        // The ledger stays windowed even if its policy is removed.
        PoolCapacity { burst, windowed: true, ..capacity }
    }

    /// What the pool of a capped `window` will gain once the regions have acknowledged a change.
    pub(super) fn pool_gain(&self, slot: &PolicySlot, window: Window) -> Tokens {
        let caps = self.caps.get(&slot.id).filter(|caps| window.start < caps.before);
        caps.zip(slot.capacity()).map_or(Tokens::ZERO, |(caps, now)| (caps.pool - now.burst).or_zero())
    }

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

    /// A copy that knows no bucket.
    pub(super) fn without_buckets(&self) -> Self {
        Self { clocks: self.clocks.clone(), by_bucket: BTreeMap::new(), caps: self.caps.clone() }
    }

    /// Whether the pool accepts requests for the window at this cluster time.
    pub(super) fn is_open(window: Window, cluster_time: Micros) -> bool {
        window.start <= cluster_time + EARLY_START_MAX
            && (window.end > cluster_time || planted(Bug::EndedWindowAccepted))
    }

    /// Registers a window and fills its new ledger.
    pub(super) fn open(
        &mut self,
        bucket: BucketId,
        window: Window,
        capacity: &PoolCapacity<'_>,
        mut ledger: Ledger,
    ) -> Ledger {
        ledger.level.tokens = capacity.burst;
        self.by_bucket.insert(bucket, OpenWindow { window, pool: capacity.burst });
        ledger
    }

    /// Shifts the level by the change in the pool's share, so that spent tokens stay spent.
    pub(super) fn rebase(open: Option<&mut OpenWindow>, capacity: &PoolCapacity<'_>, ledger: &mut Ledger) {
        let Some(open) = open.filter(|_| capacity.windowed) else { return };
        ledger.level.tokens += capacity.burst - open.pool;
        open.pool = capacity.burst;
        if capacity.is_own() {
            ledger.records.iter_mut().for_each(|r| r.follow_reserve(capacity.share_of(r.region).burst));
        }
    }

    pub(super) fn get_mut(&mut self, bucket: &BucketId) -> Option<&mut OpenWindow> {
        self.by_bucket.get_mut(bucket)
    }

    /// Drops the window of an evicted ledger.
    pub(super) fn forget(&mut self, bucket: &BucketId) {
        self.by_bucket.remove(bucket);
    }

    /// Drops the windows without a ledger.
    pub(super) fn retain(&mut self, has_ledger: impl Fn(&BucketId) -> bool) {
        self.by_bucket.retain(|bucket, _| has_ledger(bucket));
    }

    /// Captures the quotas before policies or members change, for [`Self::after_change`].
    pub(super) fn before_change(policies: &Policies) -> Vec<QuotaBeforeChange> {
        let windowed = policies.iter().filter(|(_, policy, _)| policy.period().is_some());
        let before = windowed.filter_map(|(id, policy, _)| {
            let slot = policies.slot(id)?;
            let capacity = slot.capacity()?;
            let (division, shares, pool) =
                (capacity.division.into_owned(), slot.all_usable().to_vec(), capacity.burst);
            Some(QuotaBeforeChange { id, policy: policy.clone(), division, shares, pool })
        });
        before.collect()
    }

    /// Caps the shares of the quotas that a change has `moved`. `never_pooled` keeps the ids of the capped
    /// quotas that had no pool before or after any of their changes.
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
            if division.pooled || slot.capacity().is_none_or(|capacity| capacity.division.pooled) {
                never_pooled.remove(&id);
            } else if !self.caps.contains_key(&id) {
                never_pooled.insert(id);
            }
            let caps = self.caps.entry(id).or_insert(ShareCaps { before: Micros::ZERO, shares, pool });
            caps.before = Micros::MAX;
        }
    }

    /// Lowers the caps of `frozen` quotas to the current shares. Given `cluster_time`, limits the caps of
    /// settled changes to windows that have begun by then.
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
                caps.before = last_start(cluster_time) + Micros(1);
            }
        }
    }

    /// Caps removed quotas at zero, so that their current windows are empty if they return. Returns their
    /// ids.
    pub(super) fn exhaust_removed(&mut self, policies: &Policies) -> Vec<u32> {
        let removed = |id: u32| policies.slot(id).is_some_and(|slot| slot.policy().is_none());
        for (_, caps) in self.caps.iter_mut().filter(|(id, _)| removed(**id)) {
            caps.shares.fill(Share::default());
            caps.pool = Tokens::ZERO;
        }
        self.caps.keys().copied().filter(|id| removed(*id)).collect()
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
