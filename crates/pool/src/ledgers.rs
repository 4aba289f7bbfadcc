//! The ledgers of all buckets. A *ledger* records which region holds how much of one bucket's pool.
//!
//! A *free user* is a tenant that is not a registered customer.

mod evict;

use super::capacity::PoolCapacity;
use super::cluster::Cluster;
use super::entry::LEVEL_ROOM_FOR_CUSTOMERS;
use super::ledger::Ledger;
use super::ledger_map::LedgerMap;
use super::limits::Limits;
use super::lost_allotments::{LossScan, LostAllotments};
use super::policies::Policies;
use super::policies::slot::LEVEL_KEEPS_POOL_TOKENS;
use super::resets::Resets;
use super::standing::StandingAllotments;
use super::windows::LedgerWindow;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The most buckets with a ledger, below the feature level [`LEVEL_ROOM_FOR_CUSTOMERS`]. For further buckets
/// the pool refuses lease requests, and regions use only their reserves.
pub const BUCKETS_MAX: usize = 4_000_000;
/// The two caps on the number of ledgers from feature level `LEVEL_ROOM_FOR_CUSTOMERS` on. Beyond the first,
/// regions request no ledger for a free user. Beyond the second, the pool refuses every new ledger.
const LEDGERS_MAX: (usize, usize) = (20_000_000, 24_000_000);

/// The cap on ledgers for free users, and the cap including those of customers.
pub(super) fn ledger_caps(cluster: &Cluster) -> (usize, usize) {
    if cluster.feature_level() >= LEVEL_ROOM_FOR_CUSTOMERS { LEDGERS_MAX } else { (BUCKETS_MAX, BUCKETS_MAX) }
}

/// All buckets' ledgers. A bucket without a ledger counts as unused. A ledger catches up with time and
/// capacity only when it is used, so read it through `at`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledgers {
    pub(super) buckets: LedgerMap,
    /// The window of each quota's ledger. Other ledgers have no entry.
    pub(super) windows: BTreeMap<BucketId, LedgerWindow>,
    /// The eviction scan resumes after this bucket.
    pub(super) evict_after: Option<BucketId>,
    /// The tokens that regions get in every window of a short quota without asking.
    pub(super) standing: StandingAllotments,
    pub(super) resets: Resets,
    /// The quota tokens that regions' stores have lost with their data.
    pub(super) lost: LostAllotments,
    /// The scan that looks for a region's lost quota tokens after a data loss, while it runs. It is
    /// serialized separately, near the end of a snapshot.
    #[serde(skip)]
    pub(super) loss_scan: Option<LossScan>,
}

impl Ledgers {
    #[must_use]
    pub fn count(&self) -> usize {
        self.buckets.len()
    }

    /// The window of a quota's bucket, if the bucket has a ledger.
    #[must_use]
    pub fn window(&self, bucket: BucketId) -> Option<Window> {
        self.windows.get(&bucket).map(|open| open.window)
    }

    /// The policy of a bucket that has a ledger.
    #[must_use]
    pub fn policy_of(&self, bucket: BucketId) -> Option<u32> {
        self.buckets.get(&bucket).map(|ledger| ledger.policy)
    }

    /// The buckets with a reported debt. Scans every ledger.
    pub fn buckets_in_debt(&self) -> impl Iterator<Item = BucketId> {
        self.buckets.iter().filter(|(_, ledger)| ledger.has_debt()).map(|(bucket, _)| *bucket)
    }

    /// The buckets with a ledger and their policy ids, starting after `after`, for incremental scans.
    pub fn buckets_after(&self, after: Option<BucketId>) -> impl Iterator<Item = (BucketId, u32)> {
        self.buckets.after(after).map(|(bucket, ledger)| (*bucket, ledger.policy))
    }

    /// A copy of a bucket's ledger, advanced to `raft_time`.
    pub(super) fn at(
        &self,
        policies: &Policies,
        capacity: &PoolCapacity<'_>,
        bucket: BucketId,
        raft_time: Micros,
    ) -> Ledger {
        let kept =
            self.buckets.get(&bucket).filter(|kept| policies.share_buckets(kept.policy, capacity.slot.id));
        let mut ledger = kept.cloned().unwrap_or_else(|| capacity.new_ledger());
        if let Some(mut open) = self.windows.get(&bucket).copied() {
            open.rebase(capacity, &mut ledger);
        }
        ledger.advance(capacity, raft_time);
        self.loss_scan.iter().for_each(|loss_scan| loss_scan.set_aside(capacity, &mut ledger));
        ledger
    }

    /// A bucket's ledger, created if needed and up to date. `None` if the policy is unlimited, no ledger can
    /// be created, or the ledger belongs to another policy or window.
    pub(super) fn open<'a>(
        &mut self,
        (limits, cluster): (&'a Limits, &'a Cluster),
        (policy, bucket): (u32, BucketId),
        window: Option<Window>,
    ) -> Option<(PoolCapacity<'a>, &mut Ledger)> {
        let capacity = limits.capacity(cluster, policy, bucket, window.map(|window| window.start))?;
        if !self.buckets.contains_key(&bucket) {
            let is_early =
                cluster.feature_level() >= LEVEL_KEEPS_POOL_TOKENS && capacity.slot.grants_after_settling();
            if is_early && window.is_none() || self.buckets.len() >= ledger_caps(cluster).1 {
                return None;
            }
            self.windows.extend(window.map(|window| (bucket, LedgerWindow { window, pool: capacity.burst })));
        }
        let is_same_window = self.window(bucket) == window;
        let ledger = self.buckets.get_or_insert_with(bucket, || capacity.new_ledger())?;
        if !is_same_window || !limits.policies.share_buckets(ledger.policy, policy) {
            return None;
        }
        ledger.policy = policy;
        if let Some(loss_scan) = &self.loss_scan {
            self.lost.add_accounted_for(bucket, loss_scan.spent_reserves(&capacity, ledger));
        }
        self.windows.entry(bucket).and_modify(|open| open.rebase(&capacity, ledger));
        ledger.advance(&capacity, cluster.raft_time);
        self.loss_scan.iter().for_each(|loss_scan| loss_scan.set_aside(&capacity, ledger));
        Some((capacity, ledger))
    }

    /// Brings the ledgers of the selected policies up to date, and lets `visit` see each.
    pub(super) fn advance(
        &mut self,
        parts: (&Limits, &Cluster),
        selected: &dyn Fn(u32) -> bool,
        mut visit: impl FnMut(&PoolCapacity<'_>, &mut Ledger, Option<Window>),
    ) {
        for (id, ledger) in self.buckets.of_policies_mut(selected) {
            if let Some((capacity, window)) = advance(parts, (*id, ledger), self.windows.get_mut(id)) {
                visit(&capacity, ledger, window);
            }
        }
        debug_assert!(self.windows.keys().all(|bucket| self.buckets.contains_key(bucket)));
    }
}

/// Brings one ledger up to date. Returns its capacity and its window, unless it has no limit.
fn advance<'a>(
    (limits, cluster): (&'a Limits, &'a Cluster),
    (bucket, ledger): (BucketId, &mut Ledger),
    open: Option<&mut LedgerWindow>,
) -> Option<(PoolCapacity<'a>, Option<Window>)> {
    let window = open.as_ref().map(|open| open.window);
    let capacity = limits.capacity(cluster, ledger.policy, bucket, window.map(|window| window.start))?;
    open.into_iter().for_each(|open| open.rebase(&capacity, ledger));
    ledger.advance(&capacity, cluster.raft_time);
    Some((capacity, window))
}
