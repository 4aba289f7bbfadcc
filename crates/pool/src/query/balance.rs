//! Reads how much of a bucket is reserved, leased and free, for decisions, status pages and invariant checks.
//! A *ledger* is the pool's state of one bucket, and its *level* is the tokens that the pool has left to
//! grant.

use crate::Pool;
use crate::ledger::Breach;
use crate::record::LeaseRecord;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::policy::Share;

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
    /// The regions' lease records, at most one each. Some may be of leases that have ended.
    pub records: Vec<LeaseRecord>,
}

/// How one bucket's limit is accounted for: `reserved + leased + free = whole`. Amounts are in millionths of
/// a token, whatever the policy's scale. Bursts include the allowed overshoot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LedgerBalance {
    /// The whole limit, including [`Self::added`] and what reconciliation with usage has added. Until regions
    /// acknowledge a reduction, it also includes their old reserves.
    pub whole: (Rate, Tokens),
    /// An operator's signed adjustment to a quota's window.
    pub added: Tokens,
    /// All reserves. While a change settles, the larger of the old and new reserve counts.
    pub reserved: (Rate, Tokens),
    /// The rate and burst that each region may be using, including former leases that it cannot return. Zero
    /// for an unreachable region whose lease the others may use.
    pub leased: Vec<(Rate, Tokens)>,
    /// The unleased rate and burst. Negative while a policy shrinks.
    pub free: (Rate, Tokens),
    /// The tokens available for granting.
    pub level: Tokens,
    /// The ledger did not balance, so the pool grants nothing.
    pub frozen: bool,
    /// Whether regions may legitimately hold more than the limit for a while. That happens after a bucket's
    /// own limit is lowered, or when an unreachable region returns whose part the others have used.
    pub fits_later: bool,
}

impl Pool {
    /// The level of a bucket's pool at `raft_time`.
    #[must_use]
    pub fn free(&self, policy: u32, bucket: BucketId, raft_time: Micros) -> Tokens {
        self.ledger_at(policy, bucket, raft_time).map_or(Tokens::ZERO, |(_, ledger)| ledger.level.tokens)
    }

    /// A bucket at the pool's Raft time, if it has a ledger.
    #[must_use]
    pub fn bucket(&self, bucket: BucketId) -> Option<LedgerView> {
        let policy = self.ledgers.buckets.get(&bucket)?.policy;
        let (capacity, ledger) = self.ledger_at(policy, bucket, self.cluster.raft_time)?;
        let window = self.ledgers.window(bucket);
        let (free_rate, free_burst) = ledger.free(&capacity);
        let (level, frozen, records) = (ledger.level.tokens, ledger.frozen, ledger.records.into_vec());
        Some(LedgerView { bucket, policy, window, level, free_rate, free_burst, frozen, records })
    }

    /// A bucket's balance at `raft_time`, even if it has no ledger. `None` if the policy has no pool.
    #[must_use]
    pub fn balance(&self, policy: u32, bucket: BucketId, raft_time: Micros) -> Option<LedgerBalance> {
        let (capacity, ledger) =
            self.ledger_at(policy, bucket, raft_time).filter(|(c, _)| c.division.pooled)?;
        let (free, mut free_burst) = ledger.free(&capacity);
        // Slots that are occupied beyond the pool are a debt, which nobody has leased.
        let mut leased_by = |record: &LeaseRecord| {
            let (rate, burst) = ledger.liability(&capacity, record);
            let lease = if ledger.counts(&capacity, record) { record.burst } else { Tokens::ZERO };
            let unleased = if record.extra.slots().is_some() { burst - lease } else { Tokens::ZERO };
            let debt = unleased.min(-free_burst).or_zero();
            free_burst += debt;
            (rate, burst - debt)
        };
        let leased: Vec<_> =
            self.members().map(|m| ledger.record(m.id).map(&mut leased_by).unwrap_or_default()).collect();
        // In the log of an earlier release, a lease may still rely on a loan of reserve that is no longer
        // valid.
        let lent: Rate = capacity.loans.kept(ledger.at).map(|loan| loan.rate).sum();
        let void = lent - capacity.loans.rate(ledger.at);
        let added = self.limits.corrections.added(&bucket);
        let shares = || capacity.division.shares.iter();
        let (reserved, reserved_burst) = match capacity.has_layout() {
            true => (shares().map(|share| share.rate).sum(), shares().map(Share::cap).sum()),
            false => self.limits.policies.reserved(policy)?,
        };
        let (rate, burst) = (capacity.division.rate, capacity.division.burst + capacity.division.overshoot());
        let shown = |(rate, tokens): (Rate, Tokens)| (rate, capacity.scale.shown(tokens));
        Some(LedgerBalance {
            whole: shown((
                rate.max(reserved + capacity.rate),
                (burst + self.limits.added(policy, bucket)).max(reserved_burst + capacity.burst),
            )),
            added: capacity.scale.shown(added),
            reserved: shown((reserved - lent, reserved_burst)),
            leased: leased.into_iter().map(shown).collect(),
            free: shown((free + void, free_burst)),
            level: capacity.scale.shown(ledger.level.tokens),
            frozen: ledger.frozen,
            fits_later: capacity.has_layout() || capacity.reuses_away_regions_parts() && !capacity.permits,
        })
    }

    /// The slots of a sliding limit that regions can use: the limit without its overshoot, less the slots
    /// that are still counted for lost store data. `None` for other limits.
    #[must_use]
    pub fn usable_slots(&self, policy: u32, bucket: BucketId, raft_time: Micros) -> Option<Tokens> {
        let (capacity, ledger) =
            self.ledger_at(policy, bucket, raft_time).filter(|(c, _)| c.slides_over.is_some())?;
        let is_stored = |r: &&LeaseRecord| {
            self.cluster.dataset_first_epoch(r.region).is_some_and(|since| r.epoch >= since)
        };
        let stored: Tokens = ledger.records.iter().filter(is_stored).map(LeaseRecord::counted_slots).sum();
        Some(
            ledger.free(&capacity).1
                + stored
                + capacity.division.shares.iter().map(|share| share.burst).sum(),
        )
    }

    /// Checks every ledger.
    ///
    /// # Errors
    /// Returns the first bucket whose ledger does not balance.
    pub fn check(&self) -> Result<(), (BucketId, Breach)> {
        let now = self.cluster.now().unwrap_or_default();
        self.ledgers.buckets.iter().try_for_each(|(id, ledger)| {
            let window = self.ledgers.window(*id);
            let capacity = self.limits.capacity(&self.cluster, ledger.policy, *id, window.map(|w| w.start));
            let Some(capacity) = capacity else { return Ok(()) };
            // Some changes reach a ledger only at its next use, so check an updated copy. These are a change
            // of the bucket's own limit, the return of an unreachable region, and the end of its window,
            // which takes away the tokens that an operator gave back.
            let lags = capacity.has_layout()
                || capacity.reuses_away_regions_parts()
                || window.is_some_and(|window| window.end <= now);
            let rebased = lags.then(|| self.ledgers.at(&self.limits.policies, &capacity, *id, ledger.at));
            rebased.as_ref().unwrap_or(ledger).check(&capacity).map_err(|breach| (*id, breach))
        })
    }
}
