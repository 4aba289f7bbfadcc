//! How the pool counts a region's use of a sliding-window limit. Such a limit is a number of *slots*, and
//! each admitted token occupies one slot for the length of the window. With each lease request, the region
//! sends a *forecast* of when its occupied slots become free.
//!
//! The pool counts the larger of two amounts: the region's lease, and the slots that it occupies beyond its
//! *reserve* (the slots that it has without a lease). So a region may give up slots that are still occupied.
//! Others get them once its forecast says that they are free. A lease that ends unreturned may be fully
//! occupied, so it counts for one more window.
//!
//! A forecast needs a log of slots in the store. The two counters that estimate a `split` sliding window
//! would not do: with leases, stores whose windows are out of phase would admit one and a half times the
//! limit for ever. Permits have no forecasts, because nobody knows when a holder releases.

use super::LeaseRecord;
use crate::capacity::PoolCapacity;
use crate::liveness::LeaseValidity;
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{Forecast, RateAndBurst};
use serde::{Deserialize, Serialize};

/// How long the pool remembers the cost of the requests that waited for a lease. By then the region has
/// reported whether they were admitted.
const WAITING_COST_TTL: Micros = Micros::seconds(3);
/// How long newly freed slots are set aside for a starved region, one that keeps denying requests. That
/// covers a denied caller who rounds its retry delay up to a whole second.
pub(crate) const SLOTS_SAVED_FOR_STARVED: Micros = Micros::millis(1_500);

/// The slots that one region has occupied, and when they become free. Times are Raft times.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Occupancy {
    /// The length of the limit's window.
    pub(crate) window: Micros,
    /// When the occupied slots become free, as the region last reported.
    pub(crate) forecast: Forecast,
    /// False while the region's reserve may be occupied by requests that its store has lost track of.
    pub(crate) has_reserve: bool,
    /// The occupied slots less the reserve, at the ledger's time.
    pub(crate) above_reserve: Tokens,
    /// Set once the region's liveness has lapsed: the time at which its store stops using the lease, and the
    /// time at which it stops using the lease's kept part (the part that outlasts a lapse).
    pub(crate) ended: Option<(Micros, Option<Micros>)>,
    /// Advisory: the total cost of the requests that were waiting for the answer to the lease request.
    pub(crate) awaited: Tokens,
    /// Advisory: since when the region has been denying requests and asking in vain for slots.
    pub(crate) starved_since: Option<Micros>,
    /// Advisory: the slots that have just become free in the pool, and until when they are set aside for
    /// starved regions.
    pub(crate) saved: (Tokens, Micros),
}

impl Occupancy {
    /// When the pool stops counting an ended lease, and when it stops counting the lease's kept part. Each is
    /// one window after the store last used it.
    fn slots_free_from(&self) -> Option<(Micros, Option<Micros>)> {
        let window = if planted(Bug::SlotsEndWithLease) { Micros::ZERO } else { self.window };
        self.ended.map(|(lease, kept)| (lease + window, kept.map(|kept| kept.max(lease) + window)))
    }

    /// Records when the lease and its kept part end. Each deadline is only an upper bound, so the earliest
    /// stays.
    fn note_end(&mut self, lease: Micros, kept: Option<Micros>) {
        let (first, first_kept) = self.ended.unwrap_or((lease, kept));
        self.ended = Some((first.min(lease), first_kept.into_iter().chain(kept).min()));
    }
}

impl LeaseRecord {
    /// The occupied slots that the region's reserve does not cover. Zero for other limits.
    #[must_use]
    pub fn occupied(&self) -> Tokens {
        self.extra.slots().map_or(Tokens::ZERO, |slots| slots.above_reserve.or_zero())
    }

    /// The slots that no other region may get: the larger of the lease and the occupied slots beyond the
    /// reserve. Orphaned leases are not included.
    pub(crate) fn counted_slots(&self) -> Tokens {
        if planted(Bug::OccupiedSlotsReturned) { self.burst } else { self.burst.max(self.occupied()) }
    }

    /// The unoccupied slots in the region's lease and reserve. Negative if it has occupied more than it
    /// holds.
    pub(crate) fn free_slots(&self) -> Tokens {
        self.extra.slots().map_or(Tokens::ZERO, |slots| self.burst - slots.above_reserve)
    }

    /// The free slots that waiting requests have probably taken since the region's report.
    pub(crate) fn slots_taken_by_waiters(&self) -> Tokens {
        let awaited = self.extra.slots().map_or(Tokens::ZERO, |slots| slots.awaited);
        let is_served = self.free_slots() >= awaited.min(self.largest_cost);
        if is_served { awaited.min(self.free_slots()) } else { Tokens::ZERO }
    }

    /// Whether the region was starved of slots and has just been granted some, after its last lease request.
    pub(crate) fn has_turn(&self, now: Micros) -> bool {
        let served = self.extra.slots().and_then(|slots| slots.starved_since);
        served.is_some_and(|at| at > self.requested_at && now < at + SLOTS_SAVED_FOR_STARVED)
    }

    /// Frees the slots that are due by `now`.
    pub(crate) fn advance_slots(&mut self, capacity: &PoolCapacity<'_>, now: Micros) {
        self.end_slots(capacity, now);
        let Some(slots) = self.extra.slots_mut() else { return };
        let reserve = if slots.has_reserve { capacity.share_of(self.region).burst } else { Tokens::ZERO };
        let before = std::mem::replace(&mut slots.above_reserve, slots.forecast.occupied_at(now) - reserve);
        let freed = before - slots.above_reserve.max(self.burst);
        if freed.is_positive() {
            let due = slots.forecast.steps().take_while(|(at, _)| *at <= now).last();
            slots.saved = (freed, due.map_or(now, |(at, _)| at) + SLOTS_SAVED_FOR_STARVED);
        }
        if slots.saved.1 <= now {
            slots.saved = Default::default();
        }
        if self.requested_at + WAITING_COST_TTL <= now {
            slots.awaited = Tokens::ZERO;
        }
        if self.requested_at + slots.window + SLOTS_SAVED_FOR_STARVED <= now {
            slots.starved_since = None;
        }
    }

    /// Shrinks a lease one window after its region's liveness has lapsed. Until then, a new lease request can
    /// continue the lease.
    fn end_slots(&mut self, capacity: &PoolCapacity<'_>, now: Micros) {
        let (Some(incarnation), Some(slots)) = (self.tied_incarnation(), self.extra.slots_mut()) else {
            return;
        };
        let deadline = capacity.liveness.deadline(self.region, incarnation);
        match capacity.liveness.fate(self.region, incarnation) {
            LeaseValidity::Live => return,
            LeaseValidity::Kept => slots.note_end(deadline, None),
            LeaseValidity::Ended { kept_until } => slots.note_end(deadline, Some(kept_until)),
        }
        let Some((lease, kept)) = slots.slots_free_from() else { return };
        if kept.is_some_and(|end| end <= now) {
            self.kept = RateAndBurst::NONE;
        }
        if lease <= now {
            self.burst = self.kept.burst;
        }
    }

    /// After the region's store has lost its data, turns the record's slots into an orphaned lease. The pool
    /// then counts them in addition to the region's next lease.
    pub(crate) fn orphan_slots(&mut self) {
        let burst = self.counted_slots();
        let Some(slots) = self.extra.slots().cloned() else { return };
        self.extra.set_slots(None);
        if !burst.is_positive() {
            return;
        }
        debug_assert!(slots.ended.is_some() || !self.holds_rate_or_burst(), "new data ends the incarnation");
        let (lease, kept) =
            slots.slots_free_from().filter(|_| self.holds_rate_or_burst()).unwrap_or_default();
        let orphan = self.extra.orphan_or_new();
        orphan.add(RateAndBurst { burst, ..RateAndBurst::NONE }, lease.max(slots.forecast.end()));
        if let Some(until) = kept.filter(|_| self.kept.is_any()) {
            orphan.keep(self.kept, until);
        }
        self.end();
    }

    /// Prepares the record to count the slots that an operator's correction marks as occupied, including
    /// those of the reserve. They count for the store's present data, which began in epoch `since`.
    pub(crate) fn prepare_corrected_slots(&mut self, capacity: &PoolCapacity<'_>, since: u64) {
        if self.epoch < since {
            self.orphan_slots();
            let extra = std::mem::take(&mut self.extra);
            *self = Self { region: self.region, epoch: since, extra, ..Self::default() };
        }
        let (window, known) = (capacity.slides_over.unwrap_or_default(), self.extra.slots().cloned());
        self.extra.set_slots(Some(Occupancy { window, has_reserve: true, ..known.unwrap_or_default() }));
    }

    /// Frees the slots that are only presumed occupied, at an operator's request. `until` is the last time at
    /// which stores may still use ended leases.
    pub(crate) fn free_presumed_slots(&mut self, until: Micros) {
        let Some(slots) = self.extra.slots_mut() else { return };
        if let Some((_, kept)) = slots.ended {
            slots.note_end(until - slots.window, kept.map(|_| until - slots.window));
        }
        self.extra.orphan_mut().into_iter().for_each(|orphan| orphan.end_by(until));
    }
}
