//! Checks of resets and corrections of token buckets. Here both are called resets.
//!
//! - B1: a reset creates at most one burst plus overshoot, in the pool, the leases and the reserves together.
//! - B2: no region refills more than its share of the resets.
//!
//! The bound of S1 and S2 rises by what a reset adds to the pool, and by a region's part when the region adds
//! it. It stays raised for the rest of the run.

use super::holding::Holding;
use super::meter::show;
use quorate_pool::{Entry, LegacyOp, Op, Pool, ResetBucket, SetBucket};
use quorate_quota::amount::Tokens;
use quorate_quota::bucket::BucketId;
use quorate_quota::policy::RegionName;
use std::collections::BTreeMap;

/// The tokens that one reset creates.
#[derive(Debug)]
pub struct ResetEffect {
    pub bucket: BucketId,
    /// Tokens added to the pool and to its timed leases.
    pooled: Tokens,
    /// Tokens that each region may add to its own bucket: its reserve and a lease that stays, or its level in
    /// a correction.
    reserves: Vec<(RegionName, Tokens)>,
}

impl ResetEffect {
    /// The effects of the resets and corrections that `pool` will accept when it applies `entry`.
    pub fn of_entry(pool: &Pool, term: u64, entry: &Entry) -> Vec<Self> {
        Accepted::of_entry(pool, term, entry).iter().map(Self::of).collect()
    }

    fn of(Accepted { reset, before, after, .. }: &Accepted<'_>) -> Self {
        let &&ResetBucket { policy, bucket, .. } = reset;
        let tokens = |pool: &Pool| {
            let records = pool.members().filter_map(|member| pool.record(bucket, member.id));
            pool.free(policy, bucket, pool.raft_time()) + records.map(|record| record.granted).sum()
        };
        let reserves = after.members().map(|member| {
            let tokens = after.reset(&bucket).and_then(|reset| reset.pending_for(member.id));
            (member.name, tokens.unwrap_or_default())
        });
        Self { bucket, pooled: (tokens(after) - tokens(before)).or_zero(), reserves: reserves.collect() }
    }
}

/// A reset or correction that the pool accepts, with the pool on both sides of it.
pub struct Accepted<'e> {
    reset: &'e ResetBucket,
    pub correction: Option<&'e SetBucket>,
    before: Pool,
    pub after: Pool,
}

impl<'e> Accepted<'e> {
    /// `pool` has yet to apply `entry`.
    pub fn of_entry(pool: &Pool, term: u64, entry: &'e Entry) -> Vec<Self> {
        let after_ops = |count: usize| {
            let mut pool = pool.clone();
            pool.apply(term, &Entry { stamp: entry.stamp, ops: entry.ops[..count].to_vec() });
            pool
        };
        let accepted = entry.ops.iter().enumerate().filter_map(|(index, op)| {
            let (reset, correction) = match op {
                Op::Legacy(LegacyOp::ResetBucket(reset)) => (reset, None),
                Op::SetBucket(set) => (&set.reset, Some(set)),
                _ => return None,
            };
            let (before, after) = (after_ops(index), after_ops(index + 1));
            let number = |pool: &Pool| pool.reset(&reset.bucket).map(|reset| reset.number);
            (number(&after) > number(&before)).then_some(Self { reset, correction, before, after })
        });
        accepted.collect()
    }
}

/// The totals of all committed resets.
#[derive(Debug, Default)]
pub struct Resets {
    created: BTreeMap<BucketId, Tokens>,
    /// The regions' parts that they have not added yet.
    unfilled: BTreeMap<BucketId, Tokens>,
    shares: BTreeMap<(BucketId, RegionName), Tokens>,
}

impl Resets {
    /// Adds a reset and checks B1. `burst` includes the overshoot.
    pub fn record(&mut self, reset: &ResetEffect, burst: Tokens) -> Result<(), String> {
        let mut created = reset.pooled;
        for (region, tokens) in &reset.reserves {
            *self.shares.entry((reset.bucket, region.clone())).or_default() += *tokens;
            created += *tokens;
        }
        *self.created.entry(reset.bucket).or_default() += reset.pooled;
        *self.unfilled.entry(reset.bucket).or_default() += created - reset.pooled;
        if created > burst {
            return Err(format!("B1: a reset created more than the burst of {}: {reset:?}", show(burst)));
        }
        Ok(())
    }

    /// A region adds its part as a refund. Returns `false` if the bucket was never reset.
    pub fn refill(&mut self, bucket: BucketId, tokens: Tokens) -> bool {
        let Some(unfilled) = self.unfilled.get_mut(&bucket) else { return false };
        let added = tokens.min(*unfilled);
        *unfilled -= added;
        *self.created.entry(bucket).or_default() += added;
        true
    }

    pub fn created(&self, bucket: BucketId) -> Tokens {
        self.created.get(&bucket).copied().unwrap_or_default()
    }

    /// B2.
    pub fn check_refills(&self, bucket: BucketId, held: &Holding) -> Option<String> {
        let share = self.shares.get(&(bucket, held.region.clone())).copied().unwrap_or_default();
        (held.refunded > share).then(|| {
            let (refilled, share) = (show(held.refunded), show(share));
            format!("B2: {} refilled {refilled}, but its share of the resets is {share}", held.region)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reset_that_creates_more_than_the_burst_is_detected() {
        let reserves = vec![("a".into(), Tokens::whole(3))];
        let reset = ResetEffect { bucket: BucketId([1; 16]), pooled: Tokens::whole(7), reserves };
        let mut resets = Resets::default();
        assert_eq!(resets.record(&reset, Tokens::whole(10)), Ok(()));
        for (refill, created) in [(0, 7), (2, 9), (2, 10)] {
            assert!(resets.refill(reset.bucket, Tokens::whole(refill)));
            assert_eq!(resets.created(reset.bucket), Tokens::whole(created));
        }
        assert!(resets.record(&reset, Tokens::whole(9)).is_err_and(|message| message.starts_with("B1")));
    }
}
