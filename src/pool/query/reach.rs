//! Estimates the tokens that a region would get by waiting for leases.

use super::{allotments, debts};
use crate::pool::api::Pool;
use crate::pool::entry::RegionId;

use crate::quota::amount::{Micros, Tokens};
use crate::quota::bucket::BucketId;

/// The tokens of a quota or token bucket outside one region's store, as far as the pool knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reach {
    /// The pool's level and what other regions may return, less their debts.
    elsewhere: Tokens,
    /// The region's allotment or leased burst, as the pool counts it.
    counted: Tokens,
    /// For a token bucket: the region's last request that the pool has answered, and the tokens granted.
    granted: Option<(u64, Tokens)>,
}

impl Reach {
    /// The reach of region `me` at `raft_time`.
    #[must_use]
    pub fn of(pool: &Pool, policy: u32, bucket: BucketId, me: RegionId, raft_time: Micros) -> Self {
        let state = &pool.state;
        let others = || state.members.all().map(|member| member.id).filter(|region| *region != me);
        let debts: Tokens = others().map(|region| debts::debt_of(state, region, bucket, raft_time)).sum();
        if pool.period(policy).is_none() {
            let own = state.record(bucket, me);
            return Self {
                elsewhere: pool.obtainable(policy, bucket, raft_time, me) - debts,
                counted: own.map_or(Tokens::ZERO, |own| own.offer().1),
                granted: Some(own.map(|own| (own.seq, own.granted)).unwrap_or_default()),
            };
        }
        let unspent = |region: RegionId| match state.record(bucket, region) {
            // Tokens that pay a debt are spent on arrival.
            Some(record) => (record.offer_burst + record.want.min(Tokens::ZERO)).or_zero(),
            None => reserve(pool, policy, region, raft_time),
        };
        Self {
            elsewhere: pool.free(policy, bucket, raft_time) + others().map(unspent).sum() - debts,
            counted: allotments::total(state, bucket, me, pool.epoch(me).0).unwrap_or_default(),
            granted: None,
        }
    }

    /// The tokens beyond those of a store that has `leased` this much capacity. What the pool counts beyond
    /// that is on its way, to the store or back. A token bucket's burst may travel back empty, so it takes
    /// the `seq` of the region's last request, and the tokens that this `returned`.
    #[must_use]
    pub fn beyond(self, leased: Tokens, (seq, returned): (u64, Tokens)) -> Tokens {
        let moving = self.counted - leased;
        let tokens = match self.granted {
            None => moving,
            Some((answered, _)) if answered < seq && moving.is_positive() => returned,
            Some((_, granted)) => moving.min(granted).or_zero(),
        };
        self.elsewhere + tokens
    }
}

/// A region's reserve in the running window, which it returns when the quota runs out.
fn reserve(pool: &Pool, policy: u32, region: RegionId, raft_time: Micros) -> Tokens {
    let capped = pool.capped_reserve(policy, region, pool.cluster_time(raft_time)).map(|(_, share)| share);
    capped.or_else(|| pool.usable_reserve(policy, region)).unwrap_or_default().burst
}
