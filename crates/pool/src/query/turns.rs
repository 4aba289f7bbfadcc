//! A region's view of the [turns] at a token bucket that is too small to divide. A *turn* is a span of time
//! in which one region gets nearly all of the bucket's refill.

use crate::Pool;
use crate::allocate::turns;
use crate::capacity::PoolCapacity;
use crate::entry::RegionId;
use crate::ledger::Ledger;
use quorate_quota::amount::{DRIFT_PPM, Micros, Rate, Tokens};
use quorate_quota::bucket::BucketId;
use serde::{Deserialize, Serialize};

/// The span in which one region has the use of a small token bucket. Its times count from now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Turn {
    /// The time until the turn begins, or zero once it has begun.
    pub begins: Micros,
    /// The time until the turn ends. Negative once it has ended.
    pub ends: Micros,
    /// The time until a further turn would begin, if the region booked one now.
    pub next_begins: Micros,
    /// The rate at which the region's bucket refills during its turn.
    pub rate: Rate,
}

/// A token bucket's turns as one region sees them when planning its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TurnsView {
    pub own: Option<Turn>,
    /// The rate at which the region's bucket would refill during its turn.
    pub rate: Rate,
    /// The cost of the largest request among the other regions that have booked a turn. `None` if none has.
    pub booked_elsewhere: Option<Tokens>,
    /// The pool's burst, divided equally among the regions that use it.
    pub equal_burst: Tokens,
    /// The most burst that the region may hold without a turn, while others take them.
    pub burst_without_turn: Tokens,
}

impl Turn {
    /// How long after its turn begins a region gets its lease, if its own lease requests take `latency`.
    /// Includes a margin, since the previous region's requests may take longer.
    #[must_use]
    pub fn handover(latency: Micros) -> Micros {
        latency + Micros::millis(100)
    }

    /// This turn as seen `time` later.
    #[must_use]
    pub fn after(self, time: Micros) -> Self {
        let (begins, next_begins) = ((self.begins - time).or_zero(), self.next_begins - time);
        Self { begins, ends: self.ends - time, next_begins, ..self }
    }

    pub(super) fn of(capacity: &PoolCapacity<'_>, ledger: &Ledger, me: RegionId) -> Option<Self> {
        let end = ledger.record(me)?.turn_end()?;
        let earlier =
            turns::booked(capacity, ledger).map(|record| record.expires).filter(|other| *other < end);
        // Raft time runs slow.
        let from_now = |at: Micros| (at - ledger.at).undiscount(DRIFT_PPM);
        Some(Self {
            begins: earlier.max().map_or(Micros::ZERO, from_now),
            ends: from_now(end),
            next_begins: from_now(turns::last_end(capacity, ledger)),
            rate: rate_in_turn(capacity, ledger, me),
        })
    }
}

impl Pool {
    /// The bucket's turns as the region `me` sees them, if its requests have this `cost`. `None` if the
    /// policy has no such bucket.
    #[must_use]
    pub fn turns(
        &self,
        policy: u32,
        bucket: BucketId,
        raft_time: Micros,
        (me, cost): (RegionId, Tokens),
    ) -> Option<TurnsView> {
        let (capacity, ledger) = self.ledger_at(policy, bucket, raft_time)?;
        let others = ledger.records.iter().filter(|record| record.region != me).count();
        let booked = turns::booked(&capacity, &ledger).filter(|record| record.region != me);
        Some(TurnsView {
            own: Turn::of(&capacity, &ledger, me),
            rate: rate_in_turn(&capacity, &ledger, me),
            booked_elsewhere: booked.map(|record| record.largest_cost).max(),
            equal_burst: capacity.burst.mul_div(1, i64::try_from(others).ok()?.saturating_add(1)),
            burst_without_turn: turns::burst_without_turn(&capacity, &ledger, (me, cost)),
        })
    }
}

/// The region's refill rate during its turn: the pool's rate plus its reserve's, less what the regions
/// without a turn may keep.
fn rate_in_turn(capacity: &PoolCapacity<'_>, ledger: &Ledger, me: RegionId) -> Rate {
    let beside = ledger.records.iter().filter(|record| record.region != me && record.turn_end().is_none());
    let kept: Tokens = beside
        .map(|r| r.burst.min(turns::burst_without_turn(capacity, ledger, (r.region, r.largest_cost))))
        .sum();
    let leased = capacity.rate.mul_div((capacity.burst - kept).0, capacity.burst.0);
    (leased + capacity.share_of(me).rate).discount(DRIFT_PPM)
}
