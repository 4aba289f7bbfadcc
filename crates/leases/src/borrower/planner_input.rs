//! The input and output of the planners. A *planner* decides, for one bucket, what this region should ask of
//! the pool or return to it. There is one for each kind of limit.

use super::denials::ExpectedRetry;
use super::exchange::LeaseExchange;
use super::types::{BorrowerInput, LeaseCeiling, LeasePlan, MaintenanceRequest};
use quorate_pool::{DemandMix, QuotaView};
use quorate_quota::amount::{Micros, Rate, Tokens};
pub(super) use quorate_quota::lease_times::IDLE_AFTER;

/// Plans assume that a lease request takes this percentage of the usual round trip.
const ROUND_TRIP_PERCENT: i64 = 150;
/// Plans assume that the queue of waiting requests may grow by this factor before the pool answers.
const QUEUE_GROWTH_FACTOR: i64 = 16;
/// The queue counts as holding several requests only if its total cost exceeds the largest request's by this
/// percentage. A smaller excess may be just the tiny amounts that charges queue to signal a debt.
const SECOND_REQUEST_MIN_PERCENT: i64 = 1;
/// How soon a region reports a changed level to the pool. This bounds how stale the `remaining` in other
/// regions is, and the level that is restored after a data loss.
pub(super) const REPORT_WITHIN: Micros = Micros::seconds(2);
/// How often the region checks whether waiting requests have taken their tokens, since no event signals that.
pub(super) const SERVED_CHECK_INTERVAL: Micros = Micros::millis(50);
/// Of a limit that takes long to refill, an idle region keeps only this percentage, or the cost of
/// [`IDLE_REQUESTS`] requests. Leased tokens are lost if the store loses its data.
const IDLE_PERCENT: i64 = 2;
/// An idle region may keep the cost of this many requests, even if that exceeds `IDLE_PERCENT` of the limit.
const IDLE_REQUESTS: i64 = 2;

/// The state of one bucket, with what the borrower has learned of its callers.
pub(super) struct PlannerInput<'a> {
    pub(super) state: &'a BorrowerInput<'a>,
    /// The bucket's lease requests so far, and the lease that they have brought.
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
    /// How long the bucket has been denying requests without once having a token to spare.
    pub(super) denying_for: Micros,
    /// The times of the first and the last denial within `denying_for`.
    pub(super) denial_times: Option<(Micros, Micros)>,
    /// The cost of the last denied request, if its callers keep retrying after denials.
    pub(super) persistent_retry_cost: Option<Tokens>,
    /// A denied request that its caller is expected to send again.
    pub(super) retry: Option<ExpectedRetry>,
    /// How long the bucket has been denying requests without a lull in them. At most `denying_for`.
    pub(super) busy_for: Micros,
    /// When the demand counts as stopped, unless a request comes first.
    pub(super) stops_at: Micros,
    /// The region has refunded tokens to deliver to the pool.
    pub(super) has_refund: bool,
    /// The known level may be out of date. Even if it matches the pool's record, that record may be wrong.
    pub(super) doubts_level: bool,
    /// The bucket is new to the region, and has had only a few requests.
    pub(super) is_transient: bool,
    /// A lease request that must be sent whatever the demand.
    pub(super) maintenance: Option<MaintenanceRequest>,
}

/// A planner's output: the lease request to send, if any, and what to do until the bucket is planned again.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Advice {
    pub(super) plan: Option<LeasePlan>,
    /// The level below which the limiter wakes the lease loop: see [`Decision`](super::Decision).
    pub(super) low_water: Tokens,
    /// How many spare tokens other regions must have before this one asks for any.
    pub(super) least_claim: Tokens,
    /// The region's own refill has brought tokens for a waiting request.
    pub(super) has_refilled: bool,
    /// Demand far exceeds the limit, so a few spare tokens do not mean that the denials are over.
    pub(super) is_flooded: bool,
    /// No denied caller is expected back, so the borrower forgets the denials.
    pub(super) ends_denials: bool,
    /// The refunded tokens need not be delivered to the pool, so the borrower drops them.
    pub(super) drops_refunds: bool,
    /// Waiting requests may be served without a further lease request.
    pub(super) tokens_may_come: bool,
    /// For a token bucket: the time by which a caller who is denied now should have retried.
    pub(super) retry_by: Option<Micros>,
    /// The region has booked a turn at holding the whole bucket, and that lease has yet to arrive.
    pub(super) awaits_turn: bool,
    /// The lease will be returned to the pool unless callers come, so the bucket must stay tracked until
    /// then.
    pub(super) awaits_return: bool,
    /// When to plan the bucket again.
    pub(super) again_at: Option<Micros>,
}

impl PlannerInput<'_> {
    /// A plan that shrinks the lease to at most `ceiling`, reports `demand`, and asks for nothing.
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
    pub(super) fn anticipated_queue_cost(&self) -> Tokens {
        let others = self.state.queued - self.state.queued_max;
        let is_crowd = others > self.state.queued_max.percent(SECOND_REQUEST_MIN_PERCENT)
            && self.state.queued > self.state.level;
        if is_crowd { self.state.queued.mul_div(QUEUE_GROWTH_FACTOR, 1) } else { Tokens::ZERO }
    }

    /// The tokens that an idle region keeps of a `limit` that takes long to refill.
    pub(super) fn idle_stock(&self, limit: Tokens) -> Tokens {
        limit.percent(IDLE_PERCENT).max(self.cost_of_requests(IDLE_REQUESTS))
    }

    /// How far the region may overdraw the bucket in `approximate` mode. Zero once it has a debt.
    pub(super) fn unused_overdraft(&self) -> Tokens {
        if self.state.debt().is_positive() { Tokens::ZERO } else { self.state.overdraft }
    }

    /// Whether the region should keep a quota's tokens, and any that are on their way, for a denied caller's
    /// retry. It does if they could cover the retry, and no other region waits.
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

/// How much of its `own` lease a region keeps after the pool has been lowered to `whole`. All regions shrink
/// their leases in proportion, each by its own view of what the `others` hold. A region keeps more than an
/// equal part only if all leases then still fit, so one lease request from each region is enough.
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
