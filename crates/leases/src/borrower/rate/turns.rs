//! Regions take turns with a bucket whose equal parts would be too small for a request.
//!
//! | a region | does |
//! | --- | --- |
//! | whose callers insist | books a turn, if it has no room for their request or others take turns |
//! | before its turn | holds nothing, and repeats its booking while the turn is far off |
//! | in its turn | takes all that is free, and answers no claim |
//! | without a turn, while others take them | keeps only what they can spare |

use super::{Planner, ROOM_PERCENT};
use crate::borrower::planner_input::IDLE_AFTER;
use crate::borrower::types::LeasePlan;
use quorate_pool::{Turn, TurnBooking, TurnsView};
use quorate_quota::amount::{Micros, Rate, Tokens};

/// A turn lasts about this long. Each handover loses a round trip's refill.
const TURN: Micros = Micros::seconds(4);
/// Callers who stay away for longer than any turn lasts have left.
const GONE_AFTER: Micros = Micros::seconds(9);
/// How often a waiting region repeats its booking. A store installs no lease later than a minute after its
/// request, and a long queue of turns takes longer.
const REBOOK_AFTER: Micros = Micros::seconds(30);
/// `Retry-After` counts whole seconds, so a caller may come this much later than its tokens.
const ROUNDING: Micros = Micros::seconds(1);
/// The time that callers themselves take to come back.
const CALLER_DELAY: Micros = Micros::millis(150);

impl Planner<'_> {
    /// The region's turn, unless it is over.
    pub(super) fn turn(&self) -> Option<Turn> {
        let turn = self.turns?.own?;
        let (o, ends) = (self.o, self.o.s.now + turn.ends);
        // Otherwise a caller who comes late to a turn for one request would never be served.
        let is_awaited = o.s.level >= o.largest_cost && o.last_demand + TURN.percent(50) < ends;
        let ends = if is_awaited { turn.ends + ROUNDING } else { turn.ends };
        ends.is_positive().then_some(Turn { ends, ..turn })
    }

    /// The plan before and in the region's turn.
    pub(super) fn follow(&self, turn: Turn) -> Option<LeasePlan> {
        let moves = match turn.begins.is_positive() {
            true => (self.burst.is_positive() || self.rebook_at() <= self.o.s.now)
                .then(|| self.keep(Tokens::ZERO, Tokens::MAX)),
            false => {
                self.view.free_burst.is_positive().then(|| LeasePlan { asks_more: true, ..self.keep_all() })
            }
        };
        let plan = self.fit().or(moves).or_else(|| self.report())?;
        Some(LeasePlan { booking: Some(TurnBooking::Same), ..plan })
    }

    /// When [`Self::follow`] next has something to do.
    pub(super) fn follow_at(&self, turn: Turn) -> Micros {
        let now = self.o.s.now;
        if !turn.begins.is_positive() {
            return now + turn.ends;
        }
        Some(self.rebook_at()).filter(|at| *at > now).unwrap_or(Micros::MAX).min(now + turn.begins)
    }

    /// When to repeat the booking. The turn's lease arrives as an update of the last answer, so that answer
    /// must be recent, and to this borrower's own request.
    fn rebook_at(&self) -> Micros {
        let exchange = self.o.exchange;
        if exchange.has_asked() { exchange.requested_at() + REBOOK_AFTER } else { self.o.s.now }
    }

    pub(super) fn book_turn(&self) -> Option<LeasePlan> {
        let (s, turns, cost) = (self.o.s, self.turns?, self.o.insisting?);
        let has_room = s.share.burst + self.burst + self.view.free_burst >= cost;
        let are_gone = s.now > self.o.last_demand + GONE_AFTER;
        if are_gone || s.is_cut_off || self.is_scattered || has_room && turns.booked_elsewhere.is_none() {
            return None;
        }
        let largest = turns.booked_elsewhere.unwrap_or_default().max(cost);
        // Demand below the rate would leave much of each turn unused, so a tight part serves it better.
        let room = if self.view.is_contended { largest.percent(ROOM_PERCENT) } else { largest };
        if s.share.burst + turns.equal_burst >= room {
            return None;
        }
        let kept = if turns.booked_elsewhere.is_some() { Tokens::ZERO } else { self.burst };
        let booking = Some(TurnBooking::New(self.turn_length(&turns, largest)?));
        Some(LeasePlan { booking, is_urgent: true, ..self.keep(kept, Tokens::MAX) })
    }

    /// The length of a turn: the time to refill a whole number of requests, so that little is left over, plus
    /// the time to get the lease. All regions use the largest `cost`, so their turns are equal.
    fn turn_length(&self, turns: &TurnsView, cost: Tokens) -> Option<Micros> {
        let refill = turns.rate.time_for(cost)?;
        let requests = (TURN + refill.percent(50)).0.checked_div(refill.0)?.max(1);
        Some(refill.mul_div(requests, 1) + Turn::handover(self.o.s.rtt) + CALLER_DELAY)
    }

    /// Leaves the pool to the regions that take turns.
    pub(super) fn stand_aside(&self) -> Option<LeasePlan> {
        let turns = self.turns.filter(|turns| turns.booked_elsewhere.is_some())?;
        let (most, demand) = if self.is_unused() {
            (Tokens::ZERO, Rate::ZERO)
        } else {
            (turns.burst_without_turn, self.demand)
        };
        (self.burst > most).then(|| LeasePlan { demand, is_urgent: true, ..self.keep(most, Tokens::MAX) })
    }

    /// When a caller who is denied now will be back, if it obeys `Retry-After`.
    pub(super) fn retry_by(&self) -> Option<Micros> {
        let (s, refill) = (self.o.s, self.view.whole.0.time_for(self.o.largest_cost)?);
        let hint = refill.min(IDLE_AFTER) + s.rtt + s.rtt;
        let delay = match self.awaited_turn() {
            Some(turn) => turn.begins + hint + ROUNDING,
            None => Micros::seconds(hint.ceil_seconds()),
        };
        Some(s.now + delay + CALLER_DELAY)
    }

    /// The region's turn, while its lease has yet to arrive.
    pub(super) fn awaited_turn(&self) -> Option<Turn> {
        self.turn()
            .filter(|_| self.o.s.share.burst + self.burst < self.o.largest_cost || !self.burst.is_positive())
    }
}
