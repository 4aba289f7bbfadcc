//! Works out how much of a bucket's pool is free to lease for a given time, when part of its rate is on loan
//! from regions' reserves. Loans end at different times, and only earlier releases made them.

use crate::capacity::PoolCapacity;
use crate::entry::RegionId;
use crate::ledger::Ledger;
use crate::record::LeaseRecord;
use quorate_quota::amount::{Micros, Rate, Tokens};

impl Ledger {
    /// The free burst that holds no tokens. Leasing more burst than this without tokens would clip the pool's
    /// level.
    pub(super) fn unfilled_burst(&self, capacity: &PoolCapacity<'_>) -> Tokens {
        (self.free(capacity).1 - self.level.tokens).or_zero()
    }

    /// The most rate and burst that this record's region could hold until Raft time `end`, including its
    /// current lease.
    pub(super) fn free_for(
        &self,
        capacity: &PoolCapacity<'_>,
        record: &LeaseRecord,
        end: Micros,
    ) -> (Rate, Tokens) {
        let (_, burst) = self.free(capacity);
        let rate = self.free_rate_until(capacity, record.region, end.max(record.expires));
        (rate, burst + record.burst)
    }

    /// The most rate that `me` could hold until Raft time `end`. A loan backs a lease only if it lasts as
    /// long.
    pub(super) fn free_rate_until(&self, capacity: &PoolCapacity<'_>, me: RegionId, end: Micros) -> Rate {
        let ends = capacity.loans.valid_after(self.at).map(|loan| loan.until).filter(|until| *until < end);
        let free =
            |at: Micros| capacity.rate + capacity.loans.rate(at) - self.leased_rate_after(at, Some(me));
        ends.map(free).fold(free(self.at), Rate::min)
    }

    /// The minimum of the free rate at present and at the end of each loan.
    pub(crate) fn least_free_rate(&self, capacity: &PoolCapacity<'_>) -> Rate {
        let free = |at: Micros| capacity.rate + capacity.loans.rate(at) - self.leased_rate_after(at, None);
        capacity.loans.valid_after(self.at).map(|loan| free(loan.until)).fold(free(self.at), Rate::min)
    }

    /// The rate still leased after `at`, leaving out the current lease of `except`. `at` must not precede
    /// [`Self::at`].
    fn leased_rate_after(&self, at: Micros, except: Option<RegionId>) -> Rate {
        let leased_rate = |record: &LeaseRecord| {
            let lease = record.state.live && record.expires > at && Some(record.region) != except;
            let orphan = record.extra.orphan().filter(|orphan| orphan.until > at);
            let lease = if lease { record.rate } else { Rate::ZERO };
            lease + orphan.map_or(Rate::ZERO, |orphan| orphan.rate)
        };
        self.records.iter().map(leased_rate).sum()
    }
}
