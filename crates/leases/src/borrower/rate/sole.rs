//! Plans the lease of a token bucket in a cluster where [only one region serves](quorate_pool::TargetStock).
//! The region holds all the rate, but only a *stock* of the tokens. *Empty burst* is capacity without tokens,
//! and *full burst* is capacity with them.
//!
//! | when | the region |
//! | --- | --- |
//! | its bucket runs low, or owes tokens | takes a stock, or more if requests wait |
//! | its bucket lacks tokens, and the pool has rate or empty burst | asks, and gets all of both |
//! | it is idle, and has far more than its stock | returns full burst, and no rate |

use super::{IN_USE_FOR, LEFTOVER_PERCENT, RatePlanner};
use crate::borrower::planner_input::IDLE_AFTER;
use crate::borrower::types::{LeaseCeiling, LeasePlan, MaintenanceRequest};
use quorate_pool::TargetStock;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::ShrinkTarget;
use quorate_quota::policy::unleased_deficit_max;

/// A busy region asks for enough tokens to serve its demand for this long.
const STOCK_FOR: Micros = Micros::seconds(2);

impl RatePlanner<'_> {
    /// The plan of the first rule that applies.
    pub(super) fn plan_alone(&self, stock: TargetStock) -> Option<LeasePlan> {
        let (input, state) = (self.input, self.input.state);
        if input.maintenance == Some(MaintenanceRequest::Return)
            && state.now >= input.last_demand + IN_USE_FOR
        {
            return Some(input.plan(LeaseCeiling::Rate(ShrinkTarget::RESERVE), Rate::ZERO));
        }
        let confirm =
            || (input.has_refund || input.maintenance.is_some()).then(|| self.keep_all_without_demand());
        // A policy change may have left tokens in the pool. They come with this answer or with the next
        // request.
        let fit = self.fit_lowered_limit().map(|plan| {
            let is_awaited = self.waiting_deficit().is_positive();
            LeasePlan { serves_waiting: is_awaited, is_urgent: is_awaited, ..plan }
        });
        let plan = fit.or_else(|| self.restock(stock)).or_else(|| self.return_surplus(stock));
        plan.or_else(|| self.lease_remaining_rate(stock)).or_else(confirm)
    }

    /// Below this level the bucket needs a lease request.
    pub(super) fn low_water_alone(&self, stock: TargetStock) -> Tokens {
        let low = self.low_level(stock);
        if stock.is_incomplete { low.max(self.unleased_level()) } else { low }
    }

    /// The level below which the region refills its stock from the pool.
    fn low_level(&self, stock: TargetStock) -> Tokens {
        (self.input.state.share.burst + stock.usual.min(self.burst)).percent(50).max(self.safe_level())
    }

    /// The lowest level at which the reserve's own rate is enough. Below it, the region leases the pool's
    /// rate.
    fn unleased_level(&self) -> Tokens {
        let reserve = self.input.state.share.burst;
        reserve - unleased_deficit_max(reserve + self.view.whole.1)
    }

    fn keep_all_without_demand(&self) -> LeasePlan {
        LeasePlan { want: self.burst, ..self.input.plan(LeaseCeiling::Rate(ShrinkTarget::ALL), Rate::ZERO) }
    }

    /// Asks the pool for tokens when the bucket runs low.
    fn restock(&self, stock: TargetStock) -> Option<LeasePlan> {
        let (input, state, free) = (self.input, self.input.state, self.view.free_tokens);
        // A caller that the pool cannot serve either must not draw its tokens into the store.
        let wanted = if state.queued <= state.level + free { state.queued } else { state.waiting() };
        let has_callers = input.is_used_since_request && state.now < input.last_demand + IDLE_AFTER;
        let is_used = wanted.is_positive() || has_callers || state.debt().is_positive();
        let is_low = state.level < self.low_level(stock).max(wanted);
        let is_doubted = state.is_lease_doubted();
        if !is_used || !is_low || self.is_first_visit() || !(free.is_positive() || is_doubted) {
            return None;
        }
        let lacks = (wanted - state.level).or_zero();
        let more =
            lacks + stock.usual.max(input.anticipated_queue_cost()).max(input.demand.during(STOCK_FOR));
        let leaves_little = !self.fills_slowly && free - more < self.view.whole.1.percent(LEFTOVER_PERCENT);
        let serves_waiting = is_doubted || free >= self.deficit_of_one_request();
        Some(LeasePlan {
            want: self.burst + if leaves_little { free } else { more.min(free) },
            shortfall: lacks,
            asks_more: true,
            serves_waiting,
            is_urgent: self.waiting_deficit().is_positive() && serves_waiting,
            ..self.keep_all_without_demand()
        })
    }

    /// Once the bucket is in use, asks for what the pool still holds of the rate, and of the capacity without
    /// tokens.
    fn lease_remaining_rate(&self, stock: TargetStock) -> Option<LeasePlan> {
        let has_empty_burst = self.view.free_burst > self.view.free_tokens;
        let is_in_use =
            self.burst.is_positive() || has_empty_burst || self.input.state.level < self.unleased_level();
        (stock.is_incomplete && is_in_use && !self.is_first_visit()).then(|| LeasePlan {
            want: self.burst.max(stock.usual).max(Tokens(1)),
            asks_more: true,
            ..self.keep_all_without_demand()
        })
    }

    /// Returns the tokens that an idle region holds beyond its target stock. If callers spend them meanwhile,
    /// the emptied capacity stays with the region, because answers to callers assume a full pool.
    fn return_surplus(&self, stock: TargetStock) -> Option<LeasePlan> {
        let (input, state) = (self.input, self.input.state);
        let is_idle = state.now >= self.idle_at()
            || input.maintenance.is_some() && state.now >= input.last_demand + IDLE_AFTER;
        let burst = (self.burst - (self.spare_tokens() - stock.usual)).max(Tokens(1));
        let ceiling = ShrinkTarget {
            burst,
            tokens: state.share.burst + stock.usual,
            keeps_empty_burst: true,
            ..ShrinkTarget::ALL
        };
        (is_idle && self.spare_tokens() > stock.most && !state.is_cut_off)
            .then(|| LeasePlan { want: burst, ..input.plan(LeaseCeiling::Rate(ceiling), Rate::ZERO) })
    }
}
