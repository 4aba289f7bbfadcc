//! What a planner knows of a bucket, and what it answers.

use super::denials::ExpectedRetry;
use super::exchange::LeaseExchange;
use super::types::{BorrowerInput, LeaseCeiling, LeasePlan, MaintenanceRequest};
use quorate_pool::{DemandMix, QuotaView};
use quorate_quota::amount::{Micros, Rate, Tokens};
pub(super) use quorate_quota::lease_times::IDLE_AFTER;

/// Plans assume that a lease request takes this percentage of the usual round trip.
const ROUND_TRIP_PERCENT: i64 = 150;
/// Plans allow for the waiting requests to grow by this factor before the pool answers.
const CROWD_GROWTH: i64 = 16;
/// Queued tokens beyond the largest request show a second request only if they exceed this percentage of it.
/// Less may be just the tiny amounts that charges queue to signal a debt.
const DEBT_SIGNALS_PERCENT: i64 = 1;
/// How soon a region reports a changed level. This bounds the lag of other regions' `remaining`, and of what
/// is given back after a loss.
pub(super) const REPORT_WITHIN: Micros = Micros::seconds(2);
/// How often the region checks whether waiting requests have taken their tokens, since no event tells that.
pub(super) const SERVED_WITHIN: Micros = Micros::millis(50);
/// Of a limit that takes long to refill, an idle region keeps only this percentage, or the cost of
/// [`IDLE_REQUESTS`] requests. Leased tokens are lost if the store loses its data.
const IDLE_PERCENT: i64 = 2;
const IDLE_REQUESTS: i64 = 2;

/// The state of one bucket, with what the borrower has learned of its callers.
pub(super) struct PlannerInput<'a> {
    pub(super) state: &'a BorrowerInput<'a>,
    pub(super) exchange: &'a LeaseExchange,
    /// The rate at which callers ask for tokens, admitted or not.
    pub(super) demand: Rate,
    /// The demand averaged over a longer time, which has less noise.
    pub(super) steady_demand: Rate,
    /// The demand's split by class and tenant, if the bucket has `yield` or `fair_by`.
    pub(super) mix: Option<&'a DemandMix>,
    /// The tokens in the store that `yield` or `fair_by` kept from denied callers. The level in `state`
    /// excludes them.
    pub(super) kept_back: Tokens,
    /// The largest cost of one request, and at least one token.
    pub(super) largest_cost: Tokens,
    /// The largest recent cost, or sum of usage that callers have reported afterwards.
    pub(super) largest_charge: Tokens,
    /// When the last caller came.
    pub(super) last_demand: Micros,
    /// A caller has come since the last lease request.
    pub(super) is_used_since_request: bool,
    /// How long the bucket has been denying requests, without a token to spare in between.
    pub(super) denying_for: Micros,
    /// The times of the first and the last denial within `denying_for`.
    pub(super) denial_times: Option<(Micros, Micros)>,
    /// The cost of a request whose callers keep retrying after denials.
    pub(super) insisting_cost: Option<Tokens>,
    /// A denied caller who is expected back.
    pub(super) retry: Option<ExpectedRetry>,
    /// The part of `denying_for` since the last lull in the requests.
    pub(super) busy_for: Micros,
    /// When the demand counts as stopped, unless a request comes first.
    pub(super) stops_at: Micros,
    /// The region has refunded tokens to deliver to the pool.
    pub(super) has_refund: bool,
    /// The level may be out of date, so it does not show that the region's record is right.
    pub(super) doubts_level: bool,
    /// The bucket is new to the region, and has had only a few requests.
    pub(super) is_transient: bool,
    pub(super) maintenance: Option<MaintenanceRequest>,
}

/// A planner's output.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Advice {
    pub(super) plan: Option<LeasePlan>,
    /// See [`Decision`](super::Decision).
    pub(super) low_water: Tokens,
    pub(super) least_claim: Tokens,
    pub(super) has_refilled: bool,
    /// The bucket is flooded, so spare tokens are no sign that its denials are over.
    pub(super) is_flooded: bool,
    /// No denied caller is expected back, so the borrower forgets the denials.
    pub(super) ends_denials: bool,
    /// The pool need not hear of the refunds.
    pub(super) drops_refunds: bool,
    /// Waiting requests may be served without a further lease request.
    pub(super) tokens_may_come: bool,
    /// When a token bucket's caller who is denied now should be back.
    pub(super) retry_by: Option<Micros>,
    pub(super) awaits_turn: bool,
    /// The lease goes back unless callers come, so the bucket must not be forgotten yet.
    pub(super) awaits_return: bool,
    pub(super) again_at: Option<Micros>,
}

impl PlannerInput<'_> {
    /// A plan that keeps `ceiling`, reports `demand`, and asks for nothing.
    pub(super) fn plan(&self, ceiling: LeaseCeiling, demand: Rate) -> LeasePlan {
        LeasePlan { demand, waiting: self.state.waiting(), ..LeasePlan::holding(ceiling, self.largest_cost) }
    }

    /// The cost of `count` requests.
    pub(super) fn cost_of_requests(&self, count: i64) -> Tokens {
        self.largest_cost.mul_div(count, 1)
    }

    /// The tokens that `rate` spends before a lease request is answered.
    pub(super) fn round_trip_cost(&self, rate: Rate) -> Tokens {
        rate.during(self.state.rtt.percent(ROUND_TRIP_PERCENT))
    }

    /// The tokens to ask for if several requests wait, and otherwise zero. They wait for only one or two
    /// round trips, so the region asks at once for many more than are queued.
    pub(super) fn crowd_cost(&self) -> Tokens {
        let others = self.state.queued - self.state.queued_max;
        let is_crowd = others > self.state.queued_max.percent(DEBT_SIGNALS_PERCENT)
            && self.state.queued > self.state.level;
        if is_crowd { self.state.queued.mul_div(CROWD_GROWTH, 1) } else { Tokens::ZERO }
    }

    /// What an idle region keeps of a `limit` that takes long to refill.
    pub(super) fn idle_stock(&self, limit: Tokens) -> Tokens {
        limit.percent(IDLE_PERCENT).max(self.cost_of_requests(IDLE_REQUESTS))
    }

    /// The region's overdraft, unless it has begun to use that.
    pub(super) fn unused_overdraft(&self) -> Tokens {
        if self.state.debt().is_positive() { Tokens::ZERO } else { self.state.overdraft }
    }

    /// Whether the region keeps a quota's tokens, and those that are still to come, for a caller's retry.
    pub(super) fn keeps_for_retry(&self, view: &QuotaView) -> bool {
        let obtainable =
            self.state.level.max(view.unspent_here) + view.left + view.elsewhere + self.unused_overdraft();
        !view.others_wait && self.retry.is_some_and(|retry| retry.may_be_served_by(obtainable))
    }

    /// The cost of the denied request whose retry is expected.
    pub(super) fn retry_cost(&self) -> Option<Tokens> {
        self.retry.map(|retry| retry.cost)
    }
}

/// How much of its `own` lease a region keeps after the pool has been lowered to `whole`. Holders shrink in
/// proportion, each by its own view of what the `others` hold. None keeps more than an equal part unless all
/// fit, so one lease request from each region is enough.
pub(super) fn kept_after_lowering(own: Tokens, others: Tokens, whole: Tokens, regions: usize) -> Tokens {
    let (all, equal) = (own + others, whole.mul_div(1, i64::try_from(regions).unwrap_or(i64::MAX)));
    own.mul_div(whole.min(all).0, all.0).min(equal.max(whole - others))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_fit_once_each_has_shrunk_whatever_it_saw_of_the_others() {
        let (whole, before) = (Tokens::whole(20), [600, 200, 50].map(Tokens::whole));
        // Each bit says whether a region sees what an earlier one has kept.
        for sees in 0..8 {
            let mut after = before;
            for (me, earlier) in [(0, &[][..]), (1, &[(0, 1)]), (2, &[(0, 2), (1, 4)])] {
                let mut seen = before;
                earlier.iter().filter(|(_, bit)| sees & bit != 0).for_each(|(of, _)| seen[*of] = after[*of]);
                after[me] =
                    kept_after_lowering(before[me], seen.into_iter().sum::<Tokens>() - before[me], whole, 3);
            }
            assert!(after.into_iter().sum::<Tokens>() <= whole, "{sees:03b}: {after:?}");
        }
    }
}
