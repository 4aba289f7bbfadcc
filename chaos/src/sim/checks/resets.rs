//! Checks of bucket resets.
//!
//! - B1: a reset creates at most one burst plus overshoot, in the pool, the leases and the reserves together.
//! - B2: no region refills more than its share of the resets.
//!
//! A region may apply its share arbitrarily late. So the created tokens raise the bound of S1 and S2 for the
//! rest of the run.

use super::holding::Holding;
use super::meter::show;
use quorate::pool::{Entry, Op, Pool, ResetBucket};
use quorate::quota::amount::Tokens;
use quorate::quota::bucket::BucketId;
use quorate::quota::policy::RegionName;
use std::collections::BTreeMap;

/// The tokens that one reset creates.
#[derive(Debug)]
pub struct ResetEffect {
    pub bucket: BucketId,
    /// Tokens added to the pool and to its leases.
    pooled: Tokens,
    /// Tokens that each region may add to its own bucket: the capacity of its reserve.
    reserves: Vec<(RegionName, Tokens)>,
}

impl ResetEffect {
    /// The effects of the resets that `pool` will accept when it applies `entry`.
    pub fn of_entry(pool: &Pool, term: u64, entry: &Entry) -> Vec<Self> {
        let after_ops = |count: usize| {
            let mut pool = pool.clone();
            pool.apply(term, &Entry { stamp: entry.stamp, ops: entry.ops[..count].to_vec() });
            pool
        };
        let effects = entry.ops.iter().enumerate().filter_map(|(index, op)| match op {
            Op::ResetBucket(reset) => Self::between(&after_ops(index), &after_ops(index + 1), reset),
            _ => None,
        });
        effects.collect()
    }

    /// `None` if the pool refused the reset.
    fn between(before: &Pool, after: &Pool, reset: &ResetBucket) -> Option<Self> {
        let &ResetBucket { policy, bucket, .. } = reset;
        let number = |pool: &Pool| pool.reset(&bucket).map(|reset| reset.number);
        if number(after) <= number(before) {
            return None;
        }
        let tokens = |pool: &Pool| {
            let records = pool.members().filter_map(|member| pool.record(bucket, member.id));
            pool.free(policy, bucket, pool.raft_time()) + records.map(|record| record.granted).sum()
        };
        let reserves = after
            .members()
            .map(|member| (member.name, after.usable_reserve(policy, member.id).unwrap_or_default().cap()));
        Some(Self {
            bucket,
            pooled: (tokens(after) - tokens(before)).or_zero(),
            reserves: reserves.collect(),
        })
    }
}

/// The totals of all committed resets.
#[derive(Debug, Default)]
pub struct Resets {
    created: BTreeMap<BucketId, Tokens>,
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
        *self.created.entry(reset.bucket).or_default() += created;
        if created > burst {
            return Err(format!("B1: a reset created more than the burst of {}: {reset:?}", show(burst)));
        }
        Ok(())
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
        assert_eq!(resets.created(reset.bucket), Tokens::whole(10));
        assert!(resets.record(&reset, Tokens::whole(9)).is_err_and(|message| message.starts_with("B1")));
    }
}
