//! Shrinks an idle lease of a token bucket until it is as full, in proportion, as the rest of the bucket.
//!
//! Each part of a bucket refills at its own fraction of the rate, and a part that is full loses its refill.
//! So the parts refill like one bucket only if they become full together.

use super::{RECORD_ERROR_MAX, RatePlanner};
use crate::borrower::types::LeasePlan;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::lease_times::{LEASE_IMBALANCE_PERCENT, LEASE_IMBALANCE_TIME_MAX};

/// A lease that is fuller or emptier than the rest of the bucket is left alone if its own refill covers the
/// difference within this time.
const IMBALANCE_REFILLED_WITHIN: Micros = Micros::seconds(1);
/// A full lease that shrinks keeps room for one request, if that takes at most this percentage of the pool.
const SMALL_REQUEST_PERCENT: i64 = 25;

impl RatePlanner<'_> {
    /// Shrinks an idle lease that is emptier or fuller than the rest of the bucket.
    pub(super) fn rebalance_idle_lease(&self) -> Option<LeasePlan> {
        let (burst, tokens) = self.balanced_lease().filter(|_| self.input.state.now >= self.quiet_at())?;
        Some(LeasePlan { demand: Rate::ZERO, ..self.keep(burst, tokens) })
    }

    /// When [`Self::rebalance_idle_lease`] is due. `None` while the lease is about as full as the rest of the
    /// bucket.
    pub(super) fn rebalance_at(&self) -> Option<Micros> {
        self.balanced_lease().map(|_| self.quiet_at())
    }

    /// When the bucket will have had no caller and no lease request for [`LEASE_IMBALANCE_TIME_MAX`].
    pub(super) fn quiet_at(&self) -> Micros {
        self.input.last_demand.max(self.input.exchange.requested_at()) + LEASE_IMBALANCE_TIME_MAX
    }

    /// The burst and level to keep, so that the lease is as full as the rest of the bucket. `None` if it is
    /// already nearly as full.
    fn balanced_lease(&self) -> Option<(Tokens, Tokens)> {
        let (input, state, view) = (self.input, self.input.state, &self.view);
        let is_promised =
            input.denial_times.is_some() && state.share.burst + self.burst >= input.largest_cost;
        // Where demand exceeds the rate, the regions' requests for more move the leases anyway.
        let is_contended = view.is_contended && view.is_shared && !self.is_slow;
        if state.is_cut_off
            || state.debt().is_positive()
            || is_contended
            || is_promised && self.is_refilling()
        {
            return None;
        }
        let all = self.burst + view.free_burst + view.held_elsewhere.1;
        let all_tokens = (self.spare_tokens() + view.free_tokens + view.spare_elsewhere).min(all);
        let (even, empty) = (all_tokens.mul_div(self.burst.0, all.0), self.burst - self.spare_tokens());
        let (low, high) = LEASE_IMBALANCE_PERCENT;
        let least = input.largest_cost.min(all.percent(high)).max(all.percent(low)).max(RECORD_ERROR_MAX);
        // What the reserve's rate has added to an idle lease makes up for the refill that it will lose.
        let extra = state.share.rate.during(state.now + LEASE_IMBALANCE_TIME_MAX - self.quiet_at());
        if (self.spare_tokens() - extra - even).max(even - self.spare_tokens())
            <= least.max(self.rate.during(IMBALANCE_REFILLED_WITHIN))
        {
            return None;
        }
        let is_emptier = self.spare_tokens() < even;
        let request = Some(input.largest_cost).filter(|cost| *cost <= all.percent(SMALL_REQUEST_PERCENT));
        let burst = match is_emptier {
            true => self.spare_tokens().mul_div(all.0, all_tokens.0),
            false => empty.mul_div(all.0, (all - all_tokens).0).max(empty + request.unwrap_or_default()),
        };
        let burst = burst.max(self.burst_floor());
        let level = if is_emptier { Tokens::MAX } else { state.share.burst + burst - empty };
        (self.burst - burst > least).then_some((burst, level))
    }
}
