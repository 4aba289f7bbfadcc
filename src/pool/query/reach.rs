//! Estimates the tokens that a region would get by waiting for leases.

use super::{allotments, debts, views};
use crate::pool::api::Pool;
use crate::pool::entry::RegionId;
use crate::pool::record::LeaseRecord;
use crate::quota::amount::{Micros, Tokens};
use crate::quota::bucket::BucketId;

/// The tokens of a quota or token bucket outside one region's store, as far as the pool knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reach {
    level: Tokens,
    /// The most that the pool has and other regions may return, less their debts.
    elsewhere: Tokens,
    /// The region's allotment or leased burst, as the pool counts it.
    counted: Tokens,
    /// For a token bucket: the region's last request that the pool has answered, and the tokens granted.
    granted: Option<(u64, Tokens)>,
}

impl Reach {
    /// Implements [`Pool::reach`].
    pub(in crate::pool) fn of(
        pool: &Pool,
        (policy, bucket): (u32, BucketId),
        raft_time: Micros,
        me: RegionId,
    ) -> Option<Self> {
        let state = &pool.state;
        let slot = state.policies.slot(policy)?;
        let capacity = state.as_if_opened(slot, bucket, state.capacity(slot, bucket)?);
        let ledger = state.ledger_at(slot, &capacity, bucket, raft_time);
        let records = || ledger.records.iter().filter(|record| record.region != me);
        let spare = |record: &LeaseRecord| match record.stays_in() {
            Some(_) => views::spare(&ledger, record),
            None if record.is_allotment() => {
                (record.unspent() - capacity.share_of(record.region).burst).or_zero()
            }
            None => Tokens::ZERO,
        };
        let level = ledger.level.tokens + records().map(spare).sum();
        let debtors = records().filter(|record| record.debt().is_positive());
        let debts: Tokens =
            debtors.map(|record| debts::debt_of(state, record.region, bucket, raft_time)).sum();
        if !capacity.windowed {
            let own = ledger.record(me);
            let counted = own.map_or(Tokens::ZERO, |own| own.offer().1);
            let granted = Some(own.map(|own| (own.seq, own.granted)).unwrap_or_default());
            return Some(Self { level, elsewhere: level - debts, counted, granted });
        }
        let unspent = |region: RegionId| match ledger.record(region) {
            // Tokens that pay a debt are spent on arrival.
            Some(record) => (record.offer_burst - record.need.owed()).or_zero(),
            None => reserve(pool, policy, region, raft_time),
        };
        let others = state.members.all().map(|member| member.id).filter(|region| *region != me);
        let elsewhere = ledger.level.tokens + others.map(unspent).sum() - debts;
        let counted = allotments::total(state, bucket, me, pool.epoch(me).0).unwrap_or_default();
        // A ledger that is not open holds the region's standing allotment too.
        let unasked = ledger.record(me).filter(|own| own.is_unasked()).map_or(Tokens::ZERO, |own| own.burst);
        Some(Self { level: level + unasked, elsewhere, counted: counted + unasked, granted: None })
    }

    /// The tokens in the pool, and those that other regions hold beyond their reserves. Includes the
    /// region's standing allotment until it sends a lease request.
    #[must_use]
    pub fn level(self) -> Tokens {
        self.level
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
