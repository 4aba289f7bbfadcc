//! Lets regions take *turns* at holding a whole token bucket, if an equal part of it would be too small for
//! one request. A region *books* a turn in the pool when its callers *insist*: they keep retrying after
//! denials.
//!
//! | a region | does |
//! | --- | --- |
//! | whose callers insist | books a turn, if it has no room for their request or others take turns |
//! | before its turn | holds nothing, and repeats its booking while the turn is far off |
//! | in its turn | takes all that is free, and answers no claim |
//! | without a turn, while others take them | keeps only what they can spare |

use super::{RatePlanner, USEFUL_LEASE_PERCENT};
use crate::borrower::planner_input::IDLE_AFTER;
use crate::borrower::types::LeasePlan;
use quorate_pool::{Turn, TurnBooking, TurnsView};
use quorate_quota::amount::{Micros, Rate, Tokens};

/// A region holds the whole bucket for about this long at a time. Each handover loses a round trip's refill.
const TURN_LENGTH: Micros = Micros::seconds(4);
/// Callers count as gone after this long without a request, which is longer than any turn.
const GONE_AFTER: Micros = Micros::seconds(9);
/// How often a region that waits for its turn repeats its booking. The store rejects a lease that arrives
/// over a minute after its request, and a long queue of turns takes longer than that.
const REBOOK_AFTER: Micros = Micros::seconds(30);
/// `Retry-After` counts whole seconds, so a caller may come this much later than its tokens.
const RETRY_AFTER_ROUNDING: Micros = Micros::seconds(1);
/// The time that a caller takes to retry, beyond the delay that it was told to wait.
const CALLER_DELAY: Micros = Micros::millis(150);

impl RatePlanner<'_> {
    /// The turn that the region has booked or is in. `None` once it is over.
    pub(super) fn turn(&self) -> Option<Turn> {
        let turn = self.turns?.own?;
        let (input, ends) = (self.input, self.input.state.now + turn.ends);
        // Extend the turn for a caller who is late, or a turn with room for one request would never serve it.
        let is_awaited =
            input.state.level >= input.largest_cost && input.last_demand + TURN_LENGTH.percent(50) < ends;
        let ends = if is_awaited { turn.ends + RETRY_AFTER_ROUNDING } else { turn.ends };
        ends.is_positive().then_some(Turn { ends, ..turn })
    }

    /// Holds no lease before the region's turn, and takes all that is free during it.
    pub(super) fn plan_for_turn(&self, turn: Turn) -> Option<LeasePlan> {
        let moves = match turn.begins.is_positive() {
            true => (self.burst.is_positive() || self.rebook_at() <= self.input.state.now)
                .then(|| self.keep(Tokens::ZERO, Tokens::MAX)),
            false => {
                self.view.free_burst.is_positive().then(|| LeasePlan { asks_more: true, ..self.keep_all() })
            }
        };
        let plan = self.fit_lowered_limit().or(moves).or_else(|| self.report())?;
        Some(LeasePlan { booking: Some(TurnBooking::Same), ..plan })
    }

    /// When the turn begins, ends or must be booked again.
    pub(super) fn next_turn_event(&self, turn: Turn) -> Micros {
        let now = self.input.state.now;
        if !turn.begins.is_positive() {
            return now + turn.ends;
        }
        Some(self.rebook_at()).filter(|at| *at > now).unwrap_or(Micros::MAX).min(now + turn.begins)
    }

    /// When to repeat the booking of a turn. The turn's lease arrives as an update of the pool's last answer.
    /// That answer must therefore be recent, and belong to a request of this borrower's own.
    fn rebook_at(&self) -> Micros {
        let exchange = self.input.exchange;
        if exchange.has_asked() { exchange.requested_at() + REBOOK_AFTER } else { self.input.state.now }
    }

    /// Books a turn if callers keep retrying, and an equal part of the bucket is too small for their request.
    pub(super) fn book_turn(&self) -> Option<LeasePlan> {
        let (state, turns, cost) = (self.input.state, self.turns?, self.input.persistent_retry_cost?);
        let has_room = state.share.burst + self.burst + self.view.free_burst >= cost;
        let are_gone = state.now > self.input.last_demand + GONE_AFTER;
        if are_gone
            || state.is_cut_off
            || self.takes_tokens_only
            || has_room && turns.booked_elsewhere.is_none()
        {
            return None;
        }
        let largest = turns.booked_elsewhere.unwrap_or_default().max(cost);
        // Demand below the rate would leave much of each turn unused, so prefer an equal part that only just
        // fits.
        let room = if self.view.is_contended { largest.percent(USEFUL_LEASE_PERCENT) } else { largest };
        if state.share.burst + turns.equal_burst >= room {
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
        let requests = (TURN_LENGTH + refill.percent(50)).0.checked_div(refill.0)?.max(1);
        Some(refill.mul_div(requests, 1) + Turn::handover(self.input.state.rtt) + CALLER_DELAY)
    }

    /// Shrinks the lease while other regions take turns and this one does not.
    pub(super) fn yield_to_turns(&self) -> Option<LeasePlan> {
        let turns = self.turns.filter(|turns| turns.booked_elsewhere.is_some())?;
        let (most, demand) = if self.is_unused() {
            (Tokens::ZERO, Rate::ZERO)
        } else {
            (turns.burst_without_turn, self.demand)
        };
        (self.burst > most).then(|| LeasePlan { demand, is_urgent: true, ..self.keep(most, Tokens::MAX) })
    }

    /// The time by which a caller who is denied now will have retried, if it obeys `Retry-After`.
    pub(super) fn retry_by(&self) -> Option<Micros> {
        let (state, refill) = (self.input.state, self.view.whole.0.time_for(self.input.largest_cost)?);
        let hint = refill.min(IDLE_AFTER) + state.rtt + state.rtt;
        let delay = match self.awaited_turn() {
            Some(turn) => turn.begins + hint + RETRY_AFTER_ROUNDING,
            None => Micros::seconds(hint.ceil_seconds()),
        };
        Some(state.now + delay + CALLER_DELAY)
    }

    /// The region's turn, while its lease has yet to arrive.
    pub(super) fn awaited_turn(&self) -> Option<Turn> {
        self.turn().filter(|_| {
            self.input.state.share.burst + self.burst < self.input.largest_cost || !self.burst.is_positive()
        })
    }
}
