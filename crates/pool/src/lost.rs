//! The unspent allotments of quotas, and of prepaid credit, that a store has lost with its data.
//!
//! They count as spent. But the region's record keeps what it showed as unspent, as an endless orphan, until
//! it is given back. What the region had returned of its reserve is a negative orphan, so that the pool keeps
//! room for those tokens.

use super::cluster::Cluster;
use super::entry::{RECOVERS_LOSSES, RegionId};
use super::ledger_map::LedgerMap;
use super::ledgers::Ledgers;
use super::limits::Limits;
use super::record::{LeaseRecord, OrphanedLease};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LostAllotments {
    /// By policy id, so that telling what is withheld needs no scan of the ledgers.
    worst: BTreeMap<u32, Worst>,
    /// What a bucket does not lack of the withheld tokens: its records showed them as spent, or a correction
    /// has made up for them. Only for buckets with a ledger.
    not_lacking: LedgerMap<Tokens>,
}

/// The bucket that lacks the largest part of its quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Worst {
    /// In proportion, for a bucket of the policy's own size.
    tokens: Tokens,
    /// The cluster time at which the last window with a loss ends.
    until: Micros,
}

impl LostAllotments {
    /// The most that a bucket of the policy's own size lacks at cluster time `now`.
    pub(super) fn of(&self, policy: u32, now: Micros) -> Tokens {
        self.worst.get(&policy).filter(|worst| now < worst.until).map_or(Tokens::ZERO, |worst| worst.tokens)
    }

    /// Whether any bucket of the policy lacks some, however little.
    pub(super) fn has_any(&self, policy: u32, now: Micros) -> bool {
        self.worst.get(&policy).is_some_and(|worst| now < worst.until)
    }

    pub(super) fn not_lacking(&self, bucket: BucketId) -> Tokens {
        self.not_lacking.get(&bucket).copied().unwrap_or_default()
    }

    pub(super) fn all_not_lacking(&self) -> impl Iterator<Item = (BucketId, Tokens)> {
        self.not_lacking.iter().map(|(bucket, tokens)| (*bucket, *tokens))
    }

    pub(super) fn add_not_lacking(&mut self, bucket: BucketId, tokens: Tokens) {
        if tokens.is_positive()
            && let Some(all) = self.not_lacking.get_or_insert_with(bucket, Tokens::default)
        {
            *all += tokens;
        }
    }

    /// Call this when a ledger is dropped.
    pub(super) fn forget(&mut self, bucket: &BucketId) {
        self.not_lacking.remove(bucket);
    }
}

impl Ledgers {
    /// Sets aside what the region held in the data that it has just lost.
    pub(super) fn lose_allotments(&mut self, (limits, cluster): (&Limits, &Cluster), region: RegionId) {
        let is_budget =
            |id| limits.policies.policy(id).is_some_and(|p| p.period().is_some() && !p.has_short_windows());
        let recovers = cluster.feature_level() >= RECOVERS_LOSSES;
        self.note_spent_reserves(region, is_budget, recovers);
        let has_windows = |id| limits.policies.policy(id).is_some_and(|policy| policy.period().is_some());
        let is_kept = |id| is_budget(id) || recovers && has_windows(id);
        let (now, mut found) = (cluster.now().unwrap_or_default(), BTreeMap::new());
        self.advance((limits, cluster), &is_kept, |capacity, ledger, window| {
            for record in ledger.records.iter_mut().filter(|r| r.region == region && r.is_allotment()) {
                // The reserve is withheld by itself.
                let reserve =
                    if capacity.has_layout() { record.reserve() } else { capacity.share_of(region).burst };
                record.lose_beyond(reserve);
                if recovers {
                    record.set_aside(record.burst.min(Tokens::ZERO));
                }
            }
            let lost: Tokens = ledger.records.iter().filter_map(|r| Some(r.extra.orphan()?.burst)).sum();
            let usual = capacity.slot.division().map_or(0, |usual| usual.burst.0);
            let tokens = lost.mul_div(usual, capacity.division.burst.0);
            if let Some(until) =
                window.map(|window| window.end).filter(|end| now < *end && lost.is_positive())
            {
                let worst = found.entry(ledger.policy).or_insert(Worst { tokens, until });
                *worst = Worst { tokens: tokens.max(worst.tokens), until: until.max(worst.until) };
            }
        });
        self.lost.worst = found;
    }

    /// What was returned of a reserve counts as spent, unless the record `keeps_returns`.
    fn note_spent_reserves(
        &mut self,
        region: RegionId,
        is_budget: impl Fn(u32) -> bool,
        keeps_returns: bool,
    ) {
        for (bucket, ledger) in self.buckets.iter().filter(|(_, ledger)| is_budget(ledger.policy)) {
            let Some(record) = ledger.record(region) else { continue };
            let returned = if keeps_returns { (-record.burst).or_zero() } else { Tokens::ZERO };
            self.lost.add_not_lacking(*bucket, record.reserve() - returned - record.balance().or_zero());
        }
    }

    /// Forgets what the policies have lost, except the `spared` ones.
    pub(super) fn forget_lost(&mut self, spared: &BTreeSet<u32>) {
        let before = std::mem::take(&mut self.lost);
        for (bucket, tokens) in before.all_not_lacking() {
            if self.policy_of(bucket).is_some_and(|policy| spared.contains(&policy)) {
                self.lost.add_not_lacking(bucket, tokens);
            }
        }
        self.lost.worst = before.worst.into_iter().filter(|(policy, _)| spared.contains(policy)).collect();
    }

    /// Puts the policy's lost allotments back into their pools, with those of the records that are `stale`.
    pub(super) fn free_lost(&mut self, policy: u32, stale: impl Fn(&LeaseRecord) -> bool) {
        self.lost.worst.remove(&policy);
        for (_, ledger) in self.buckets.of_policies_mut(&|id| id == policy) {
            ledger.records.iter_mut().filter(|r| stale(r)).for_each(|r| r.lose_beyond(Tokens::ZERO));
            let lost = ledger.records.iter_mut().filter_map(LeaseRecord::take_lost);
            ledger.level.tokens += lost.map(|lost| lost.burst).sum();
        }
    }
}

impl LeaseRecord {
    pub(super) fn lost(&self) -> Option<OrphanedLease> {
        self.extra.orphan().filter(|orphan| orphan.until == Micros::MAX)
    }

    pub(super) fn take_lost(&mut self) -> Option<OrphanedLease> {
        let lost = self.lost()?;
        self.extra.set_orphan(None);
        Some(lost)
    }

    /// Caps the negative orphan at the region's `reserve`, which shrinks with a lowered quota. Returns the
    /// tokens that the pool must give up.
    pub(super) fn fit_lost_return(&mut self, reserve: Tokens) -> Tokens {
        let Some(orphan) = self.extra.orphan_mut() else { return Tokens::ZERO };
        let excess = (-orphan.burst - reserve).or_zero();
        orphan.burst += excess;
        excess
    }

    /// Sets aside what the record shows as unspent beyond the `reserve`. A debt stays.
    pub(super) fn lose_beyond(&mut self, reserve: Tokens) {
        let unspent = (self.balance() - reserve).min(self.burst).or_zero();
        self.set_stated_balance(self.stated_balance().min(Tokens::ZERO));
        self.lose_reserve();
        self.set_aside(unspent);
    }

    /// Moves these `tokens` of the allotment to the endless orphan, which outlasts the region's next request.
    fn set_aside(&mut self, tokens: Tokens) {
        if tokens != Tokens::ZERO {
            self.burst -= tokens;
            let orphan = self.extra.orphan_or_new();
            (orphan.burst, orphan.until) = (orphan.burst + tokens, Micros::MAX);
        }
    }
}
