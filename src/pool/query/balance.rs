//! Levels and balances of ledgers, for verdicts, status pages and invariant checks.

use crate::pool::Pool;
use crate::pool::ledger::Breach;
use crate::pool::record::LeaseRecord;
use crate::quota::amount::{Micros, Rate, Tokens};
use crate::quota::bucket::BucketId;
use crate::quota::calendar::Window;
use crate::quota::policy::Share;

/// One bucket's pool, for status pages.
#[derive(Clone, Debug)]
pub struct LedgerView {
    pub bucket: BucketId,
    pub policy: u32,
    /// Set for a quota.
    pub window: Option<Window>,
    /// The available tokens at the pool's Raft time. Negative if a quota was lowered below its spending.
    pub level: Tokens,
    /// The unleased rate. Negative while a policy shrinks.
    pub free_rate: Rate,
    /// The unleased burst. Negative while a policy shrinks.
    pub free_burst: Tokens,
    /// The ledger did not balance, so the pool grants nothing.
    pub frozen: bool,
    /// Live leases and tombstones, at most one per region.
    pub records: Vec<LeaseRecord>,
}

/// The balance of one bucket: `reserved + leased + free = whole`, in micro-tokens whatever its scale. Bursts
/// include the overshoot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LedgerBalance {
    /// The whole limit, including [`Self::added`]. Until regions acknowledge a reduction, also their old
    /// reserves.
    pub whole: (Rate, Tokens),
    /// An operator's signed adjustment to a quota's window.
    pub added: Tokens,
    /// All reserves. While a change settles, the larger of the old and new reserve counts.
    pub reserved: (Rate, Tokens),
    /// Each region's liability, including orphaned leases.
    pub leased: Vec<(Rate, Tokens)>,
    /// The unleased rate and burst. Negative while a policy shrinks.
    pub free: (Rate, Tokens),
    /// The tokens available for granting.
    pub level: Tokens,
    /// The ledger did not balance, so the pool grants nothing.
    pub frozen: bool,
    /// The bucket has a size of its own. Its holders give up the excess only after that is lowered.
    pub is_own: bool,
}

impl Pool {
    /// The level of a bucket's pool at `raft_time`.
    #[must_use]
    pub fn free(&self, policy: u32, bucket: BucketId, raft_time: Micros) -> Tokens {
        let Some(slot) = self.policies.slot(policy) else { return Tokens::ZERO };
        let Some(capacity) = self.capacity(slot, bucket) else { return Tokens::ZERO };
        self.ledger_at(slot, &self.as_if_opened(slot, bucket, capacity), bucket, raft_time).level.tokens
    }

    /// A bucket at the pool's Raft time, if it has a ledger.
    #[must_use]
    pub fn bucket(&self, bucket: BucketId) -> Option<LedgerView> {
        let policy = self.buckets.get(&bucket)?.policy;
        let slot = self.policies.slot(policy)?;
        let capacity = self.capacity(slot, bucket)?;
        let ledger = self.ledger_at(slot, &capacity, bucket, self.raft_time);
        let window = self.windows.get(bucket).map(|open| open.window);
        let (free_rate, free_burst) = ledger.free(&capacity);
        let (level, frozen, records) = (ledger.level.tokens, ledger.frozen, ledger.records.into_vec());
        Some(LedgerView { bucket, policy, window, level, free_rate, free_burst, frozen, records })
    }

    /// A bucket's balance at `raft_time`, even if it has no ledger. `None` if the policy has no pool.
    #[must_use]
    pub fn balance(&self, policy: u32, bucket: BucketId, raft_time: Micros) -> Option<LedgerBalance> {
        let slot = self.policies.slot(policy)?;
        let capacity =
            self.capacity_at(slot, bucket, raft_time).filter(|capacity| capacity.division.pooled)?;
        let capacity = self.as_if_opened(slot, bucket, capacity);
        let ledger = self.ledger_at(slot, &capacity, bucket, raft_time);
        let mut leased = vec![(Rate::ZERO, Tokens::ZERO); self.members.names().len()];
        for record in ledger.records.iter() {
            let Some(leased) = leased.get_mut(usize::from(record.region.0)) else { continue };
            let (rate, burst) = record.liability();
            *leased = (leased.0 + rate, leased.1 + burst);
        }
        // In an older log, even a void loan may still back a lease.
        let lent: Rate = capacity.loans.kept(ledger.at).map(|loan| loan.rate).sum();
        let void = lent - capacity.loans.rate(ledger.at);
        let (free, free_burst) = ledger.free(&capacity);
        let added = self.corrections.added(&bucket);
        let shares = || capacity.division.shares.iter();
        let (reserved, reserved_burst) = match capacity.is_own() {
            true => (shares().map(|share| share.rate).sum(), shares().map(Share::cap).sum()),
            false => self.policies.reserved(policy)?,
        };
        let (rate, burst) = (capacity.division.rate, capacity.division.burst + capacity.division.overshoot());
        let shown = |(rate, tokens): (Rate, Tokens)| (rate, capacity.scale.shown(tokens));
        Some(LedgerBalance {
            whole: shown((
                rate.max(reserved + capacity.rate),
                (burst + added).max(reserved_burst + capacity.burst),
            )),
            added: capacity.scale.shown(added),
            reserved: shown((reserved - lent, reserved_burst)),
            leased: leased.into_iter().map(shown).collect(),
            free: shown((free + void, free_burst)),
            level: capacity.scale.shown(ledger.level.tokens),
            frozen: ledger.frozen,
            is_own: capacity.is_own(),
        })
    }

    /// Checks every ledger.
    ///
    /// # Errors
    /// Returns the first bucket whose ledger does not balance.
    pub fn check(&self) -> Result<(), (BucketId, Breach)> {
        let now = self.cluster_time(self.raft_time);
        self.buckets.iter().try_for_each(|(id, ledger)| {
            let Some(slot) = self.policies.slot(ledger.policy) else { return Ok(()) };
            let Some(capacity) = self.capacity(slot, *id) else { return Ok(()) };
            // The pool rebases a ledger only at its next use if the bucket's own limit changed, or if its
            // window ended, which takes away the tokens that an operator gave back.
            let has_ended = self.windows.get(*id).zip(now).is_some_and(|(open, now)| open.has_ended(now));
            let lags = capacity.is_own() || has_ended;
            let rebased = lags.then(|| self.ledger_at(slot, &capacity, *id, ledger.at));
            rebased.as_ref().unwrap_or(ledger).check(&capacity).map_err(|breach| (*id, breach))
        })
    }
}
