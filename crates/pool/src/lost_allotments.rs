//! Tracks the unspent *allotments* (leased tokens of quotas and prepaid credit) that a region's store has
//! lost with its data.
//!
//! The lost tokens count as spent until they are given back. Meanwhile the region's lease record *sets them
//! aside* as an *orphan*, a lease that the region cannot return, with no expiry. Tokens that the region had
//! returned from its reserve become a negative orphan, so that the pool keeps room for them.
//!
//! A *ledger* records which region holds how much of one bucket's pool. A *reserve* is the part of a bucket's
//! limit that a region may spend without asking the pool.

use super::capacity::PoolCapacity;
use super::cluster::Cluster;
use super::entry::{LEVEL_RECOVERS_LOST_TOKENS, RegionId};
use super::ledger::Ledger;
use super::ledger_map::LedgerMap;
use super::ledgers::Ledgers;
use super::limits::Limits;
use super::policies::slot::PolicySlot;
use super::record::{LeaseRecord, OrphanedLease};
use super::walks::{WALK_SCAN_MAX, step};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A summary of the allotments that stores have lost.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LostAllotments {
    /// Each policy's largest loss in any bucket, by policy id. With it, reporting the withheld tokens needs
    /// no scan of the ledgers.
    worst: BTreeMap<u32, WorstShortfall>,
    /// For each bucket with a ledger: the tokens that are assumed spent and must not be given back. Either
    /// its lease records showed them as really spent, or an operator's correction has replaced them.
    accounted_for: LedgerMap<Tokens>,
}

/// The loss of the bucket that has lost the largest fraction of its quota, among a policy's buckets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct WorstShortfall {
    /// The lost tokens, scaled to a bucket with the policy's default limit.
    tokens: Tokens,
    /// The cluster time at which the last window with a loss ends.
    until: Micros,
}

impl LostAllotments {
    /// The largest loss of tokens in any of the policy's buckets at cluster time `now`, scaled to the
    /// policy's default limit.
    pub(super) fn of(&self, policy: u32, now: Micros) -> Tokens {
        self.worst.get(&policy).filter(|worst| now < worst.until).map_or(Tokens::ZERO, |worst| worst.tokens)
    }

    /// Whether any bucket of the policy has lost allotments, however few.
    pub(super) fn has_any(&self, policy: u32, now: Micros) -> bool {
        self.worst.get(&policy).is_some_and(|worst| now < worst.until)
    }

    pub(super) fn accounted_for(&self, bucket: BucketId) -> Tokens {
        self.accounted_for.get(&bucket).copied().unwrap_or_default()
    }

    pub(super) fn all_accounted_for(&self) -> impl Iterator<Item = (BucketId, Tokens)> {
        self.accounted_for.iter().map(|(bucket, tokens)| (*bucket, *tokens))
    }

    pub(super) fn add_accounted_for(&mut self, bucket: BucketId, tokens: Tokens) {
        if tokens.is_positive()
            && let Some(all) = self.accounted_for.get_or_insert_with(bucket, Tokens::default)
        {
            *all += tokens;
        }
    }

    /// Forgets the policy's shortfall. Call this when all its lost allotments are back in their pools.
    pub(super) fn give_back(&mut self, policy: u32) {
        self.worst.remove(&policy);
    }

    /// Forgets a bucket. Call this when its ledger is dropped.
    pub(super) fn forget(&mut self, bucket: &BucketId) {
        self.accounted_for.remove(bucket);
    }
}

/// A scan of all ledgers that sets aside the tokens which stores have lost. A ledger that is read or used
/// before the scan reaches it is processed at that moment. Processing it again changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LossScan {
    /// The regions that have lost data, each with the first epoch of its new data.
    since: BTreeMap<RegionId, u64>,
    /// The scan resumes after this bucket.
    after: Option<BucketId>,
}

impl LossScan {
    fn is_lost(&self, record: &LeaseRecord) -> bool {
        self.since.get(&record.region).is_some_and(|since| record.epoch < *since)
    }

    /// For a quota with long windows: the tokens that regions had spent of their reserves before they lost
    /// their data, by their lease records. Below feature level 8, that includes what they had returned.
    pub(super) fn spent_reserves(&self, capacity: &PoolCapacity<'_>, ledger: &Ledger) -> Tokens {
        let keeps_returns = capacity.feature_level >= LEVEL_RECOVERS_LOST_TOKENS;
        let spent = |record: &LeaseRecord| {
            let returned = if keeps_returns { (-record.burst).or_zero() } else { Tokens::ZERO };
            (record.reserve() - returned - record.balance().or_zero()).or_zero()
        };
        ledger.records.iter().filter(|of| self.is_lost(of) && is_budget(capacity.slot)).map(spent).sum()
    }

    /// Sets aside the unspent tokens in this ledger's lease records that belong to lost data.
    pub(super) fn set_aside(&self, capacity: &PoolCapacity<'_>, ledger: &mut Ledger) {
        if !tracks_lost_allotments(capacity.slot, capacity.feature_level) {
            return;
        }
        for record in ledger.records.iter_mut().filter(|of| self.is_lost(of) && of.is_allotment()) {
            // Leave out the reserve, which is withheld separately.
            let reserve =
                if capacity.has_layout() { record.reserve() } else { capacity.share_of(record.region).burst };
            record.mark_lost_beyond_reserve(reserve);
            if capacity.feature_level >= LEVEL_RECOVERS_LOST_TOKENS {
                record.set_aside(record.burst.min(Tokens::ZERO));
            }
        }
    }
}

/// Whether the policy is a quota with long windows.
fn is_budget(slot: &PolicySlot) -> bool {
    slot.policy().is_some_and(|policy| policy.period().is_some() && !policy.has_short_windows())
}

/// Whether the pool remembers this policy's lost allotments, so that they can be given back.
fn tracks_lost_allotments(slot: &PolicySlot, feature_level: u32) -> bool {
    is_budget(slot)
        || feature_level >= LEVEL_RECOVERS_LOST_TOKENS && slot.policy().is_some_and(|p| p.period().is_some())
}

impl Ledgers {
    /// Starts the scan that sets aside the allotments of the dataset that the region has just lost.
    pub(super) fn lose_allotments(&mut self, (limits, cluster): (&Limits, &Cluster), region: RegionId) {
        let (most, loss_scan) =
            (step(WALK_SCAN_MAX, cluster.feature_level()), self.loss_scan.get_or_insert_default());
        // If the scan finishes in this first step, no record can belong to the region's new data yet.
        let since = cluster.datasets.first_epoch(region).filter(|_| self.buckets.len() >= most);
        loss_scan.since.insert(region, since.unwrap_or(u64::MAX));
        loss_scan.after = None;
        self.lost.worst.clear();
        self.continue_loss_scan((limits, cluster), most);
    }

    /// Continues the scan for lost allotments with the next `count` ledgers.
    pub(super) fn continue_loss_scan(&mut self, (limits, cluster): (&Limits, &Cluster), count: usize) {
        let Some(mut loss_scan) = self.loss_scan.take() else { return };
        let (now, mut left) = (cluster.now().unwrap_or_default(), count);
        for (&bucket, ledger) in self.buckets.after_mut(loss_scan.after).take(count) {
            (loss_scan.after, left) = (Some(bucket), left.saturating_sub(1));
            let slot = limits.policies.slot(ledger.policy);
            if !slot.is_some_and(|slot| tracks_lost_allotments(slot, cluster.feature_level())) {
                continue;
            }
            let open = self.windows.get_mut(&bucket);
            let window = open.as_ref().map(|open| open.window);
            let start = window.map(|window| window.start);
            let Some(capacity) = limits.capacity(cluster, ledger.policy, bucket, start) else { continue };
            self.lost.add_accounted_for(bucket, loss_scan.spent_reserves(&capacity, ledger));
            open.into_iter().for_each(|open| open.rebase(&capacity, ledger));
            ledger.advance(&capacity, cluster.raft_time);
            loss_scan.set_aside(&capacity, ledger);
            let lost: Tokens = ledger.records.iter().filter_map(|r| Some(r.extra.orphan()?.burst)).sum();
            let usual = capacity.slot.division().map_or(0, |usual| usual.burst.0);
            let tokens = lost.mul_div(usual, capacity.division.burst.0);
            if let Some(until) =
                window.map(|window| window.end).filter(|end| now < *end && lost.is_positive())
            {
                let worst = self.lost.worst.entry(ledger.policy).or_insert(WorstShortfall { tokens, until });
                *worst = WorstShortfall { tokens: tokens.max(worst.tokens), until: until.max(worst.until) };
            }
        }
        self.loss_scan = (left == 0).then_some(loss_scan);
    }

    /// Forgets the lost allotments of all but the `spared` policies.
    pub(super) fn forget_lost(&mut self, spared: &BTreeSet<u32>) {
        let before = std::mem::take(&mut self.lost);
        for (bucket, tokens) in before.all_accounted_for() {
            if self.policy_of(bucket).is_some_and(|policy| spared.contains(&policy)) {
                self.lost.add_accounted_for(bucket, tokens);
            }
        }
        self.lost.worst = before.worst.into_iter().filter(|(policy, _)| spared.contains(policy)).collect();
    }

    /// Puts a bucket's lost allotments back into its pool, together with the unspent tokens of the lease
    /// records that `stale` selects. Returns the number of tokens.
    pub(super) fn return_lost_allotments(
        &mut self,
        (policy, bucket): (u32, BucketId),
        stale: impl Fn(&LeaseRecord) -> bool,
    ) -> Tokens {
        let ledger = self.buckets.get_mut(&bucket).filter(|ledger| ledger.policy == policy);
        let Some(ledger) = ledger else { return Tokens::ZERO };
        ledger.records.iter_mut().filter(|r| stale(r)).for_each(|r| r.mark_lost_beyond_reserve(Tokens::ZERO));
        let freed = ledger.records.iter_mut().filter_map(LeaseRecord::take_lost).map(|lost| lost.burst).sum();
        ledger.level.tokens += freed;
        freed
    }
}

impl LeaseRecord {
    /// The tokens that this record has set aside after a data loss.
    pub(super) fn lost(&self) -> Option<OrphanedLease> {
        self.extra.orphan().filter(|orphan| orphan.until == Micros::MAX)
    }

    pub(super) fn take_lost(&mut self) -> Option<OrphanedLease> {
        let lost = self.lost()?;
        self.extra.set_orphan(None);
        Some(lost)
    }

    /// Caps the tokens that a region had returned before its data loss at its `reserve`, which shrinks when a
    /// quota is lowered. Returns the excess, which the pool must give up.
    pub(super) fn cap_returned_before_loss(&mut self, reserve: Tokens) -> Tokens {
        let Some(orphan) = self.extra.orphan_mut() else { return Tokens::ZERO };
        let excess = (-orphan.burst - reserve).or_zero();
        orphan.burst += excess;
        excess
    }

    /// Marks as lost the tokens that the record shows as unspent beyond the `reserve`. A debt stays.
    pub(super) fn mark_lost_beyond_reserve(&mut self, reserve: Tokens) {
        let unspent = (self.balance() - reserve).min(self.burst).or_zero();
        self.set_stated_balance(self.stated_balance().min(Tokens::ZERO));
        self.lose_reserve();
        self.set_aside(unspent);
    }

    /// Moves `tokens` from the region's allotment to the record's lost tokens, which stay after the region's
    /// next request.
    fn set_aside(&mut self, tokens: Tokens) {
        if tokens != Tokens::ZERO {
            self.burst -= tokens;
            let orphan = self.extra.orphan_or_new();
            (orphan.burst, orphan.until) = (orphan.burst + tokens, Micros::MAX);
        }
    }
}
