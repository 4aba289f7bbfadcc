//! Plans the lease of a token bucket. A lease is one fraction of both the pool's rate and its burst.
//!
//! *Empty burst* is leased capacity that holds no tokens at present, and *full burst* is capacity that does.
//! The *record* is the region's entry in the pool, from which other regions estimate its level. The *kept
//! part* is what the region may go on using in a partition. A *claim* is a region's unmet demand, for which
//! the others return what they can spare. A bucket is *flooded* while the regions' demand exceeds its rate.
//!
//! | a region that | does |
//! | --- | --- |
//! | holds more than a lowered limit has | shrinks its lease to fit |
//! | shares a bucket that is too small to divide | takes `turns` |
//! | was flooded until a moment ago | returns its lease, but for the kept part |
//! | sees a claim of another | gives back what exceeds its fair share, and spare tokens; everything if it is idle |
//! | is below half of its bucket | takes half of what is free, or more if requests wait |
//! | asks for less than its share of a flooded bucket | is `light` |
//! | has used some of its lease, beside a full pool | swaps its empty burst for twice as much full burst |
//! | is about to run out, and finds nothing free | claims spare tokens and its fair share |
//! | is idle | shrinks its lease to half of the pool or to one request, or less if the bucket refills slowly |
//! | is idle, and emptier or fuller than the rest of the bucket | restores `evenness` |
//! | has got tokens for waiting requests that another limit then denied | says so |
//! | is idle, and holds other tokens of a slow bucket than its record shows | says so |
//! | shares a bucket with `keep`, and is busy for the size of its kept part | reports its demand |
//! | may be cut off | returns nothing of its kept part |
//!
//! A cluster in which one region serves has rules of its own: see `sole`.

mod evenness;
mod light;
mod sole;
mod turns;

use super::debts;
use super::planner_input::{Advice, IDLE_AFTER, PlannerInput, SERVED_CHECK_INTERVAL, kept_after_lowering};
use super::types::{LeaseCeiling, LeasePlan, MaintenanceRequest};
use quorate_pool::{DemandMix, RateView, RegionDemand, TargetStock, TurnsView, keeps_to_fair_rate_share};
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::ShrinkTarget;
use quorate_quota::lease_times::{LEASE_IMBALANCE_TIME_MAX, TURN_TAKING_REFILL_MAX};
use quorate_quota::policy::empty_burst_max;

/// A bucket counts as slow if its rate takes longer than this to fill its burst.
const SLOW_FILL_TIME: Micros = Micros::seconds(60);
/// A maintenance request to return the lease is ignored if the bucket has had a caller within this time.
const IN_USE_FOR: Micros = Micros::seconds(60);
/// The lease of a slowly refilling bucket counts as idle after this time without a request. The region then
/// returns the capacity that holds no tokens, which the pool needs to take in refunds from other regions.
const SLOW_IDLE_AFTER: Micros = LEASE_IMBALANCE_TIME_MAX;
/// Of a slowly refilling bucket, an idle region keeps at most this percentage of the pool as capacity without
/// tokens.
const IDLE_EMPTY_PERCENT: i64 = 1;
/// The region need not report its level while the pool's record is off by less than this, a tenth of a token.
const RECORD_ERROR_MAX: Tokens = Tokens(100_000);
/// If a lease request would leave less than this percentage of the pool free, the region asks for all of it.
const LEFTOVER_PERCENT: i64 = 10;
/// A lease counts as nearly full if its tokens fill this percentage of its burst.
const NEARLY_FULL_PERCENT: i64 = 75;
/// If a lease is nearly full of tokens, the region is assumed to need at most this percentage of its burst,
/// whatever its average demand.
const NEEDED_IF_FULL_PERCENT: i64 = 75;
/// A lease is too small to be useful unless its burst plus the reserve is at least this percentage of one
/// request's cost.
const USEFUL_LEASE_PERCENT: i64 = 150;
/// A lease is resized only if that changes it by more than this percentage.
const SLACK_PERCENT: i64 = 10;
/// Replaces `SLACK_PERCENT` on a bucket with `yield` or `fair_by`, whose tenants are compared across regions.
const SHARED_BUCKET_SLACK_PERCENT: i64 = 5;
/// A region that wants more rate than it has reports its demand this often, since the pool forgets old
/// demand.
const REPORT_EVERY: Micros = Micros::seconds(4);
/// With `on_partition: keep`, a region repeats its demand to the pool while that exceeds this percentage of
/// the rate that it would have in a partition.
const KEPT_BUSY_PERCENT: i64 = 50;
/// The least time after a lease request before the region trades emptied capacity for capacity with tokens.
/// Until then, other regions may be about to ask for the pool's tokens.
const BURST_SWAP_MIN_GAP: Micros = Micros::millis(500);
/// A region without callers asks this often for tokens to pay its debt.
const DEBT_REQUEST_INTERVAL: Micros = Micros::seconds(1);
/// A bucket that has been denying for this long may count as overloaded. Its requests then no longer wait for
/// other regions.
const OVERLOADED_AFTER: Micros = Micros::seconds(1);
/// A bucket counts as overloaded only if its demand reaches this many of its largest requests per
/// [`OVERLOADED_AFTER`]. If requests are rarer, each is worth asking other regions for tokens.
const OVERLOAD_REQUESTS: i64 = 4;
/// Demand counts as a flood if its requests come so fast that a silence this short already shows that it has
/// stopped.
const FLOOD_STOPS_WITHIN: Micros = Micros::millis(50);
/// Requests wait for the region's own refill if it serves them within this time.
const REFILL_WAIT_MAX: Micros = Micros::seconds(1);
/// Local callers get this long to use a lease before the region gives all of it up to another region that
/// needs it.
const CLAIM_GRACE: Micros = Micros::seconds(1);

/// Plans the lease of one token bucket, from a snapshot of its state.
struct RatePlanner<'a> {
    input: &'a PlannerInput<'a>,
    /// The bucket as the pool sees it, given this region's `demand`.
    view: RateView,
    /// The schedule by which regions take turns at holding the whole bucket. `None` unless other regions use
    /// the bucket.
    turns: Option<TurnsView>,
    /// The tokens that the region should hold. `None` unless it is the only region that serves callers.
    stock: Option<TargetStock>,
    /// The leased rate.
    rate: Rate,
    /// The leased burst.
    burst: Tokens,
    /// The demand to report to the pool.
    demand: Rate,
    /// How many tenants each local tenant counts as when the rate is shared out: see [`LeasePlan::weight`].
    weight: u32,
    /// The tokens that callers spend before a lease request is answered.
    round_trip_cost: Tokens,
    /// The bucket takes longer than [`SLOW_FILL_TIME`] to fill.
    fills_slowly: bool,
    /// The region takes only small leases, and returns capacity once its tokens are spent. That is so with
    /// `takes_tokens_only`, or if the bucket `fills_slowly` and needs no lease for a partition.
    is_slow: bool,
    /// The bucket takes seconds to refill the cost of one request.
    refills_request_slowly: bool,
    /// Regions ask only for tokens, not for rate, because the bucket `refills_request_slowly` and several of
    /// them use it. Leased rate would leave each region with a useless fraction of a request's cost.
    takes_tokens_only: bool,
    /// Other regions ask for more than the bucket's rate, while this region's demand fits in its fair share.
    is_low_demand_region: bool,
    /// The region wants more than its fair share, and other regions need their spare tokens for their own
    /// shares.
    is_beyond_share: bool,
}

/// Plans a token bucket's next lease request, and says when to consider the bucket again.
pub(super) fn advise(input: &PlannerInput<'_>) -> Advice {
    let state = input.state;
    let Some(planner) = RatePlanner::new(input) else { return Advice::default() };
    let (wanted, turn) =
        (planner.plan().map(|plan| LeasePlan { weight: planner.weight, ..plan }), planner.turn());
    let plan = wanted.and_then(|plan| planner.without_risky_return(plan));
    // Retry a held-back return by timer: when the region reaches the log again, only buckets with new callers
    // are woken.
    let postponed_to = (wanted != plan).then_some(state.now + IDLE_AFTER);
    let refill = planner.awaited_refill();
    let idle_at = if planner.is_refilling() {
        planner.idle_at().max(state.now + IDLE_AFTER)
    } else {
        planner.idle_at()
    };
    let stops_at = planner.is_overloaded().then_some(input.stops_at);
    // No event signals that refill has paid a debt, so a timer checks whether the lease may shrink by now.
    let debt_at = planner.debt_due_at().map(|at| if at > state.now { at } else { state.now + IDLE_AFTER });
    let turn_at = turn.map(|turn| planner.next_turn_event(turn));
    let is_served = state.waiting().is_positive() && input.exchange.cost_waiting_at_request().is_positive();
    let served_at = is_served.then_some(state.now + SERVED_CHECK_INTERVAL);
    let timers = [
        refill,
        turn_at,
        Some(idle_at),
        stops_at,
        debt_at,
        postponed_to,
        served_at,
        planner.rebalance_at(),
        planner.record_update_at(),
        planner.is_low_demand_region.then_some(state.now + light::CHECK_EVERY),
    ];
    let promised = if planner.is_record_stale() { None } else { planner.level_assumed_by_others() };
    let shared_low_water = || {
        planner
            .half_capacity()
            .max(planner.safe_level())
            .max(promised.max(planner.burst_swap_level()).unwrap_or_default())
    };
    Advice {
        is_flooded: false,
        plan,
        low_water: planner.stock.map_or_else(shared_low_water, |stock| planner.low_water_alone(stock)),
        least_claim: planner.least_claim(),
        has_refilled: refill.is_some() && state.level >= input.largest_cost.min(state.waiting()),
        ends_denials: false,
        drops_refunds: false,
        tokens_may_come: refill.is_some() || planner.awaits_returns(),
        retry_by: planner.retry_by(),
        awaits_turn: planner.awaited_turn().is_some(),
        awaits_return: false,
        again_at: timers.into_iter().flatten().filter(|at| *at > state.now).min(),
    }
}

impl<'a> RatePlanner<'a> {
    fn new(input: &'a PlannerInput<'a>) -> Option<Self> {
        let state = input.state;
        let division = state.pool.division_of(state.policy, state.bucket)?;
        let view_of = |rate, mix: Option<&DemandMix>| {
            state.pool.rate(
                state.policy,
                state.bucket,
                state.raft_time(),
                state.region,
                RegionDemand { rate, mix },
            )
        };
        let refills_request_slowly = division.rate.during(TURN_TAKING_REFILL_MAX) < input.largest_cost;
        let takes_tokens_only = refills_request_slowly && view_of(Rate::ZERO, input.mix)?.is_shared;
        let fills_slowly = division.rate.during(SLOW_FILL_TIME).percent(101) < division.burst;
        // With `on_partition: keep`, small leases would leave nothing to use in a partition.
        let is_slow = takes_tokens_only || fills_slowly && !state.pool.plans_to_keep(state.policy);
        // Nearly any demand exceeds a slow bucket's rate, so report none while the pool still has tokens.
        let has_tokens =
            || state.pool.free(state.policy, state.bucket, state.raft_time()) >= input.largest_cost;
        let demand = if takes_tokens_only || is_slow && has_tokens() { Rate::ZERO } else { input.demand };
        let (view, round_trip_cost) = (
            view_of(demand, input.mix)?,
            Tokens::whole(input.round_trip_cost(input.demand.min(division.rate)).floor()),
        );
        let (rate, burst) = input.exchange.held(state.now);
        let turns = || {
            state.pool.turns(
                state.policy,
                state.bucket,
                state.raft_time(),
                (state.region, input.largest_cost),
            )
        };
        let turns = view.is_shared.then(turns).flatten();
        let stock = state.pool.stock(state.policy, state.bucket, state.raft_time(), input.largest_cost);
        let is_steady = !fills_slowly
            && !takes_tokens_only
            && keeps_to_fair_rate_share(division.rate, input.largest_cost, input.mix);
        let is_flooded = view.is_contended && view.is_shared && is_steady;
        let is_denying = input.denying_for > OVERLOADED_AFTER || input.kept_back.is_positive();
        let is_low_demand_region = is_flooded && view.is_met && demand.is_positive();
        let is_beyond_share = is_flooded && !view.is_met && is_denying && view.needed_elsewhere.is_positive();
        let planner = Self {
            input,
            view,
            turns,
            stock,
            rate,
            burst,
            demand,
            weight: 1,
            round_trip_cost,
            fills_slowly,
            is_slow,
            refills_request_slowly,
            takes_tokens_only,
            is_low_demand_region,
            is_beyond_share,
        };
        if !is_low_demand_region {
            return Some(planner);
        }
        let (demand, weight) = planner.demand_for_low_demand_region();
        let mix = input.mix.map(|mix| mix.weighted(weight));
        let view = view_of(demand, mix.as_ref())?;
        Some(Self { demand, weight, view: RateView { is_contended: true, ..view }, ..planner })
    }

    /// The plan of the first rule that applies.
    fn plan(&self) -> Option<LeasePlan> {
        if let Some(stock) = self.stock {
            return self.plan_alone(stock);
        }
        if let Some(turn) = self.turn() {
            return self.plan_for_turn(turn);
        }
        let rules = [
            Self::fit_lowered_limit,
            Self::book_turn,
            Self::yield_to_turns,
            Self::release_after_flood,
            Self::answer_claims,
            Self::ask_for_more,
            Self::trim_low_demand_lease,
            Self::swap_empty_burst,
            Self::report,
            Self::shrink_when_idle,
            Self::rebalance_idle_lease,
            Self::update_record,
        ];
        rules.iter().find_map(|rule| rule(self))
    }

    /// The least burst to which the lease can shrink without losing any of the part that stays usable in a
    /// partition. That part's rate and burst need not be in proportion, since it is whatever other regions
    /// have left.
    fn kept_burst(&self) -> Tokens {
        let state = self.input.state;
        let Some(kept) = state.pool.lease(state.bucket, state.region).map(|record| record.kept) else {
            return Tokens::ZERO;
        };
        kept.burst.max(self.burst.mul_div_up(kept.rate.0, self.rate.0)).min(self.burst)
    }

    /// The burst that the region holds on to in case a partition has just begun. Only another region's claim
    /// or a maintenance request makes it go lower.
    fn burst_floor(&self) -> Tokens {
        let state = self.input.state;
        if state.pool.plans_to_keep(state.policy) {
            self.kept_burst().min(self.view.whole.1.percent(50))
        } else {
            Tokens::ZERO
        }
    }

    /// Removes the return of tokens from `plan` while the log may be unreachable. If the request were lost,
    /// the region would have given up the part of its lease that it needs in a partition. The lease request
    /// then only tests whether the pool answers. What exceeds a lowered limit is returned anyway, unless the
    /// region is cut off.
    fn without_risky_return(&self, plan: LeasePlan) -> Option<LeasePlan> {
        let (state, exchange) = (self.input.state, self.input.exchange);
        let is_unanswered = exchange.unanswered().is_some() && !exchange.awaits_answer(state.now);
        let returns = matches!(plan.ceiling, LeaseCeiling::Rate(ceiling) if ceiling.burst < self.burst);
        let is_fitting = || self.fit_lowered_limit().is_some_and(|fit| fit.ceiling == plan.ceiling);
        if !(state.is_cut_off || is_unanswered && !is_fitting())
            || !returns
            || !self.kept_burst().is_positive()
        {
            return Some(plan);
        }
        (plan.asks_more || !state.is_cut_off)
            .then(|| LeasePlan { ceiling: plan.ceiling.everything(), ..plan })
    }

    /// Half of the bucket's capacity in this region: reserve plus lease.
    fn half_capacity(&self) -> Tokens {
        (self.input.state.share.burst + self.burst).percent(50)
    }

    /// The level that serves callers for one lease round trip, plus one request. Below it they may have to
    /// wait.
    fn safe_level(&self) -> Tokens {
        self.round_trip_cost + self.input.largest_cost
    }

    /// The tokens that the region has beyond its reserve and the cost of its waiting requests.
    fn spare_tokens(&self) -> Tokens {
        let state = self.input.state;
        (state.level + self.input.kept_back - state.share.burst - state.waiting()).min(self.burst).or_zero()
    }

    /// The tokens that the bucket lacks to serve all waiting requests.
    fn waiting_deficit(&self) -> Tokens {
        let state = self.input.state;
        if state.waiting().is_positive() { (state.waiting() - state.level).or_zero() } else { Tokens::ZERO }
    }

    /// The tokens that the bucket lacks to serve one more waiting request.
    fn deficit_of_one_request(&self) -> Tokens {
        let cost = self.input.largest_cost;
        let toward_next = Tokens(self.input.state.level.or_zero().0.checked_rem(cost.0).unwrap_or(0));
        self.waiting_deficit().min(cost - toward_next)
    }

    /// The tokens that the next request lacks, whether it waits or is expected to retry.
    fn deficit_of_next_request(&self) -> Tokens {
        let state = self.input.state;
        match self.waiting_deficit().is_positive() {
            true => self.deficit_of_one_request(),
            false if state.denied.is_positive() && state.queued_max >= state.scale().one() => {
                (state.queued_max - state.level).or_zero()
            }
            false => Tokens::ZERO,
        }
    }

    /// Whether the bucket keeps denying frequent requests, while the regions' demand exceeds its rate.
    fn is_overloaded(&self) -> bool {
        let is_frequent =
            self.input.demand.during(OVERLOADED_AFTER) >= self.input.cost_of_requests(OVERLOAD_REQUESTS);
        self.input.denying_for > OVERLOADED_AFTER && self.view.is_contended && is_frequent
    }

    /// A plan that shrinks the lease to this `burst` and a proportional rate, and returns the tokens above
    /// `level`.
    fn keep(&self, burst: Tokens, level: Tokens) -> LeasePlan {
        let burst = burst.clamp(Tokens::ZERO, self.burst);
        let rate = if burst < self.burst { self.rate.mul_div(burst.0, self.burst.0) } else { Rate::MAX };
        let ceiling = LeaseCeiling::Rate(ShrinkTarget { burst, rate, tokens: level, ..ShrinkTarget::ALL });
        LeasePlan { want: burst, ..self.input.plan(ceiling, self.demand) }
    }

    /// A plan that keeps the whole lease, and asks for nothing.
    fn keep_all(&self) -> LeasePlan {
        self.keep(self.burst, Tokens::MAX)
    }

    /// A plan that shrinks the lease to this `burst`, and returns tokens in proportion. Lease and pool then
    /// become full at the same time, so neither loses refill.
    fn shrink_to(&self, burst: Tokens) -> LeasePlan {
        let state = self.input.state;
        let kept = self.spare_tokens().mul_div(burst.0, self.burst.0);
        let request = Some(self.input.largest_cost).filter(|cost| *cost <= state.level).unwrap_or_default();
        self.keep(burst, (state.share.burst + kept).max(request) + state.waiting())
    }

    /// Shrinks the lease after a limit is lowered.
    fn fit_lowered_limit(&self) -> Option<LeasePlan> {
        let ((rate, burst), (other_rate, other_burst)) = (self.view.whole, self.view.held_elsewhere);
        let ([own, others, whole], regions) =
            ([self.rate, other_rate, rate].map(|rate| Tokens(rate.0)), self.input.state.pool.regions().len());
        let mut ceiling = ShrinkTarget {
            burst: kept_after_lowering(self.burst, other_burst, burst, regions),
            rate: Rate(kept_after_lowering(own, others, whole, regions).0),
            ..ShrinkTarget::ALL
        };
        // A region that was the only one serving holds all the rate. It keeps only the rate that matches its
        // fraction of the burst.
        if self.stock.is_none() && ceiling.rate == rate && ceiling.burst < burst {
            ceiling.rate = rate.mul_div(ceiling.burst.0, burst.0);
        }
        (ceiling.burst < self.burst || ceiling.rate < self.rate).then(|| LeasePlan {
            want: ceiling.burst,
            ..self.input.plan(LeaseCeiling::Rate(ceiling), self.demand)
        })
    }

    /// Returns the lease, except for the part kept for a partition, when heavy demand stops abruptly. That
    /// traffic has probably moved to another region.
    fn release_after_flood(&self) -> Option<LeasePlan> {
        let input = self.input;
        let was_flood =
            input.denying_for > OVERLOADED_AFTER && input.stops_at < input.last_demand + FLOOD_STOPS_WITHIN;
        (was_flood && input.state.now >= input.stops_at && self.burst > self.kept_burst() && !self.is_slow)
            .then(|| LeasePlan {
                is_urgent: true,
                demand: Rate::ZERO,
                ..self.keep(self.kept_burst(), Tokens::MAX)
            })
    }

    /// Returns tokens or burst that other regions have asked for and the pool could not give them.
    fn answer_claims(&self) -> Option<LeasePlan> {
        if !self.view.is_claimed() || self.view.is_booked_elsewhere || !self.burst.is_positive() {
            return None;
        }
        let is_urgent = self.view.lacked_elsewhere.is_positive();
        if is_urgent && self.is_unused() && !self.is_low_demand_region || self.must_return_whole_lease() {
            return Some(LeasePlan {
                is_urgent,
                ..self.input.plan(LeaseCeiling::Rate(ShrinkTarget::RESERVE), Rate::ZERO)
            });
        }
        let tokens = self.tokens_to_give();
        let released = tokens.max(self.burst_above_share());
        let plan = self.keep(self.burst - released, self.input.state.level + self.input.kept_back - tokens);
        released.is_positive().then_some(LeasePlan { is_urgent: tokens.is_positive(), ..plan })
    }

    /// Whether the lease is not needed: callers have stopped or are very rare, and the bucket has no debt.
    fn is_unused(&self) -> bool {
        let state = self.input.state;
        let input = self.input;
        let usual = input.largest_cost.max(input.largest_charge);
        let is_rare = input.demand.during(CLAIM_GRACE) < usual.percent(25)
            && state.now >= input.last_demand + CLAIM_GRACE;
        state.queued == Tokens::ZERO && !state.debt().is_positive() && (is_rare || input.demand == Rate::ZERO)
    }

    /// The smallest leased burst that, with the reserve, holds [`USEFUL_LEASE_PERCENT`] of a request's cost.
    fn useful_burst_min(&self) -> Tokens {
        self.input.largest_cost.percent(USEFUL_LEASE_PERCENT) - self.input.state.share.burst
    }

    /// Whether to return the whole lease: the region's fair share is too small to be useful, and a request in
    /// another region needs more burst than the pool has free.
    fn must_return_whole_lease(&self) -> bool {
        let (input, view) = (self.input, &self.view);
        let is_too_small = view.room_lacked_elsewhere > view.free_burst && view.due < self.useful_burst_min();
        is_too_small
            && (input.state.queued == Tokens::ZERO
                || input.state.now >= input.exchange.requested_at() + CLAIM_GRACE)
    }

    /// The spare tokens to return for callers in other regions. Zero if they are too few to help.
    fn tokens_to_give(&self) -> Tokens {
        let (input, lacked) = (self.input, self.view.lacked_elsewhere);
        let spare = (self.spare_tokens() - self.round_trip_cost).or_zero();
        let kept = if input.state.now < input.stops_at { spare.percent(50) } else { Tokens::ZERO };
        let tokens = self.round_if_tokens_only(spare - kept).max(lacked).min(spare);
        let tokens = if self.is_low_demand_region {
            tokens.min((self.burst - self.view.due).or_zero())
        } else {
            tokens
        };
        let missing = lacked.min(input.largest_cost) - self.view.free_tokens;
        if lacked.is_positive() && tokens >= missing.percent(25) { tokens } else { Tokens::ZERO }
    }

    /// The burst to return because it exceeds this region's fair share, while another region has less than
    /// its own share.
    fn burst_above_share(&self) -> Tokens {
        let view = &self.view;
        let is_in_use = self.is_low_demand_region || self.input.kept_back.is_positive();
        let is_nearly_full = !is_in_use && self.spare_tokens() >= self.burst.percent(NEARLY_FULL_PERCENT);
        let needed = if is_nearly_full { self.burst.percent(NEEDED_IF_FULL_PERCENT) } else { Tokens::MAX };
        // Keep the burst that holds the tokens which have just arrived for waiting requests.
        let awaited = self.input.state.waiting().min(self.input.state.level);
        let above =
            self.burst - view.attainable_fair_burst.min(needed).max(self.useful_burst_min()).max(awaited);
        // Limit the tolerated excess, since a small part of this lease may be a large part of the share of a
        // region with low demand.
        let noticed_elsewhere =
            if view.is_shortage_vague { Tokens::MAX } else { view.short_elsewhere.percent(50) };
        let slack = self.burst.percent(SLACK_PERCENT).min(view.due).min(noticed_elsewhere);
        let is_unfair = view.short_elsewhere.is_positive() && above > slack;
        if is_unfair { above } else { Tokens::ZERO }
    }

    /// Asks for a larger lease when the bucket runs low.
    fn ask_for_more(&self) -> Option<LeasePlan> {
        let (input, state, view) = (self.input, self.input.state, &self.view);
        let is_debt_due = self.debt_due_at().is_some_and(|at| at <= state.now);
        let has_callers = input.is_used_since_request && state.now < input.last_demand + IDLE_AFTER;
        let is_used =
            state.queued.is_positive() || has_callers || is_debt_due || self.has_lease_grown_for_retry();
        if !is_used
            || self.is_first_visit()
            || state.level >= self.half_capacity().max(self.safe_level()).max(state.queued)
        {
            return None;
        }
        let shortfall = self.shortfall();
        let from_pool = self.is_pool_worth_asking(shortfall);
        let from_others = shortfall.is_positive() && self.may_others_spare_tokens();
        let slack = if input.mix.is_some() && !self.is_low_demand_region {
            SHARED_BUCKET_SLACK_PERCENT
        } else {
            SLACK_PERCENT
        };
        let is_short = view.due > self.burst + self.burst.percent(slack) + Tokens(1)
            && (shortfall.is_positive() || self.is_low_demand_region);
        let is_doubted = state.is_lease_doubted();
        let is_claimed =
            input.exchange.awaits_pushes(state) && view.lacked_here >= self.deficit_of_one_request();
        if !(from_pool || is_doubted || (from_others || is_short) && !is_claimed) {
            return None;
        }
        // Return a slow bucket's empty burst, since it refills sooner in the pool.
        let kept = if self.is_slow { (state.level - state.share.burst).max(view.due) } else { self.burst };
        let plan = self.keep(kept.max(self.burst_floor()), Tokens::MAX);
        let obtainable = view.free_tokens + if from_others { view.spare_elsewhere } else { Tokens::ZERO };
        let serves_waiting = is_doubted
            || obtainable >= (self.deficit_of_one_request() - self.input.unused_overdraft()).max(Tokens(1));
        Some(LeasePlan {
            want: (plan.want + self.burst_increase(shortfall)).min(view.whole.1),
            shortfall: if from_others || state.queued.is_positive() && !self.is_beyond_share {
                shortfall
            } else {
                Tokens::ZERO
            },
            asks_more: true,
            serves_waiting,
            is_urgent: self.waiting_deficit().is_positive() && serves_waiting && !self.is_overloaded(),
            ..plan
        })
    }

    /// Whether to skip the bucket's first lease. The region does so while the pool is short of room for
    /// per-bucket ledgers, unless a request is queued.
    fn is_first_visit(&self) -> bool {
        self.input.state.is_short_of_ledgers
            && !self.burst.is_positive()
            && !self.input.state.queued.is_positive()
    }

    /// Whether a denied caller is expected to retry, and the pool has since added to this region's lease.
    fn has_lease_grown_for_retry(&self) -> bool {
        let state = self.input.state;
        self.input.retry_cost().is_some()
            && state.pool.lease(state.bucket, state.region).is_some_and(|record| record.push > 0)
    }

    /// While the pool is nearly full, trades the lease's emptied capacity for twice as much capacity with
    /// tokens. A full pool loses its refill, which a single global bucket would have used to replace what
    /// this region has spent. The lease grows until its own rate keeps it full.
    fn swap_empty_burst(&self) -> Option<LeasePlan> {
        let (input, state, view) = (self.input, self.input.state, &self.view);
        let is_low = state.level < self.burst_swap_level()? && input.is_used_since_request;
        let is_pool_answering = !state.is_cut_off && input.exchange.unanswered().is_none();
        let is_soon_full = view.free_tokens + input.round_trip_cost(view.whole.0) >= view.free_burst;
        let is_new =
            input.exchange.has_asked() && state.now < input.exchange.requested_at() + BURST_SWAP_MIN_GAP;
        if !is_low || !is_pool_answering || !is_soon_full || is_new {
            return None;
        }
        let empty = (self.burst - self.spare_tokens()).min(view.free_burst);
        let plan = self.keep((self.burst - empty).max(self.burst_floor()), Tokens::MAX);
        Some(LeasePlan { want: self.burst + empty, asks_more: true, ..plan })
    }

    /// The level below which [`Self::swap_empty_burst`] is worth a lease request. `None` if it never is.
    fn burst_swap_level(&self) -> Option<Tokens> {
        let empty = empty_burst_max(self.view.whole.1, self.input.largest_cost);
        let is_divided = self.burst.min(self.view.free_burst) > empty;
        (is_divided && !self.fills_slowly && !self.is_slow)
            .then(|| self.input.state.share.burst + self.burst - empty)
    }

    /// The tokens to ask of other regions. If regions lease only tokens and no rate, such a claim is served
    /// whole or not at all. It then covers just the present requests, so that a large past request cannot
    /// block a small one.
    fn shortfall(&self) -> Tokens {
        let state = self.input.state;
        if self.refills_request_slowly && state.debt().is_positive() {
            // Claim only the debt and what waits. The pool counts a served claim as spent, so tokens claimed
            // in advance would be hidden from other regions, even from those whose first lease request is on
            // its way. A waiting cost below one token only signals the debt.
            return state.debt() + state.scale().down(state.waiting());
        }
        let usual = (state.queued.max(self.safe_level()) - state.level).or_zero();
        if self.takes_tokens_only && self.deficit_of_next_request().is_positive() {
            let (lacks, free) =
                (self.waiting_deficit().max(self.deficit_of_next_request()), self.view.free_tokens);
            let (beside_overdraft, obtainable) =
                (lacks - self.input.unused_overdraft(), free + self.view.spare_elsewhere);
            let needs_overdraft = free >= beside_overdraft || (beside_overdraft..lacks).contains(&obtainable);
            return usual.min(free.max(if needs_overdraft { beside_overdraft } else { lacks }));
        }
        usual
    }

    /// When to ask the pool for tokens to pay the bucket's debt, if no caller prompts that. `None` without a
    /// debt.
    fn debt_due_at(&self) -> Option<Micros> {
        let (exchange, now) = (self.input.exchange, self.input.state.now);
        let at = if exchange.has_asked() { exchange.requested_at() + DEBT_REQUEST_INTERVAL } else { now };
        self.input.state.debt().is_positive().then_some(at)
    }

    /// The burst to add to a lease that is `shortfall` tokens short.
    fn burst_increase(&self, shortfall: Tokens) -> Tokens {
        let (input, whole) = (self.input, self.view.whole.1);
        let free = if self.takes_tokens_only { self.view.free_tokens } else { self.view.free_burst };
        let half = free.percent(50);
        let usual = if self.is_slow { half.min(input.idle_stock(whole).max(self.burst)) } else { half };
        let crowd = if self.is_overloaded() { Tokens::ZERO } else { input.anticipated_queue_cost() };
        let debt = if input.state.debt() > self.view.free_tokens { whole } else { Tokens::ZERO };
        let more = self.round_if_tokens_only(usual).max(crowd).max(debt).max(shortfall + shortfall);
        let leaves_little = free - more < whole.percent(LEFTOVER_PERCENT) && !self.is_slow;
        if leaves_little { free } else { more.min(free) }.max(shortfall)
    }

    /// Rounds `tokens` up to whole ones if regions take only tokens. A fraction of a token would be stranded
    /// in a reserve, where no other region can claim it and refill is slow to complete it.
    fn round_if_tokens_only(&self, tokens: Tokens) -> Tokens {
        if self.takes_tokens_only { self.input.state.scale().up(tokens) } else { tokens }
    }

    /// Whether the pool has enough free tokens or free burst to be worth a lease request.
    fn is_pool_worth_asking(&self, shortfall: Tokens) -> bool {
        let (input, view) = (self.input, &self.view);
        let needs = self.deficit_of_next_request();
        let serves_next =
            needs.is_positive() && view.free_tokens >= (needs - self.input.unused_overdraft()).max(Tokens(1));
        if self.takes_tokens_only {
            // Take even a part of a request to pay a debt, or the pool would fill up and lose its refill.
            let due = input.state.debt().min(view.free_burst.percent(50));
            return serves_next
                || view.free_tokens
                    >= if due.is_positive() { due.min(input.largest_cost) } else { input.largest_cost };
        }
        let is_fraction = view.free_burst > self.burst.percent(1).max(Tokens(1_000));
        if serves_next {
            return true;
        }
        let needs_rate = !self.is_slow || shortfall.is_positive() && view.due > self.burst;
        is_fraction && (needs_rate || view.free_tokens >= input.largest_cost)
    }

    /// How many spare tokens other regions must have before this one asks for any. An overloaded region asks
    /// only for tokens that would otherwise overflow, and for none of another region's fair share.
    fn least_claim(&self) -> Tokens {
        let overflowing = self.view.held_elsewhere.1.percent(50).max(self.input.largest_cost);
        let beyond_shares = self.view.needed_elsewhere + self.input.largest_cost;
        let least =
            if self.is_overloaded() && !self.is_low_demand_region { overflowing } else { Tokens::ZERO };
        if self.is_beyond_share { least.max(beyond_shares) } else { least }
    }

    /// Whether other regions probably have enough spare tokens to be worth asking.
    fn may_others_spare_tokens(&self) -> bool {
        let view = &self.view;
        let least = if self.least_claim().is_positive() {
            self.least_claim()
        } else if self.is_slow
            && self.deficit_of_next_request().is_positive()
            && !self.waiting_deficit().is_positive()
        {
            // The retry time given to the denied caller assumes all of the refill, including what other
            // regions would lose because their leases are full.
            Tokens(1)
        } else if self.deficit_of_next_request().is_positive() {
            (self.deficit_of_next_request() - self.input.unused_overdraft() - view.free_tokens).max(Tokens(1))
        } else {
            self.safe_level() + self.safe_level()
        };
        view.spare_elsewhere >= least
    }

    /// Sends a lease request only to report demand, level, a debt or a refund, or because maintenance asks
    /// for one.
    fn report(&self) -> Option<LeasePlan> {
        let (input, state) = (self.input, self.input.state);
        let is_in_use = state.now < input.last_demand + IN_USE_FOR;
        if input.maintenance == Some(MaintenanceRequest::Return) && !is_in_use {
            return Some(input.plan(LeaseCeiling::Rate(ShrinkTarget::RESERVE), Rate::ZERO));
        }
        let is_low =
            state.level < self.safe_level() && input.is_used_since_request && self.burst.is_positive();
        let wants_more_rate =
            self.demand > self.rate && state.now >= input.exchange.requested_at() + REPORT_EVERY;
        let error_max =
            self.burst.percent(50).max(input.cost_of_requests(2)).min(self.error_max(REPORT_EVERY));
        let is_record_too_high = self.view.spare_on_record - self.spare_tokens() > error_max;
        let is_due = is_low && (wants_more_rate || is_record_too_high)
            || self.is_record_too_low()
            || self.must_claim_kept_part()
            || input.has_refund
            || input.maintenance.is_some();
        // Report no demand for an idle lease, or the pool would grant again what it has given up.
        let is_idle = input.maintenance.is_some() && state.now >= input.last_demand + IDLE_AFTER;
        let keep = LeasePlan { demand: if is_idle { Rate::ZERO } else { self.demand }, ..self.keep_all() };
        let has_new_debt = debts::must_report(state, self.awaits_returns());
        (is_due || has_new_debt).then_some(keep)
    }

    /// Whether the pool's record shows too few tokens in this region. The pool counts tokens as spent if it
    /// granted them for waiting callers. But those callers may have yet to retry, or another limit may have
    /// denied them.
    fn is_record_too_low(&self) -> bool {
        let (input, state) = (self.input, self.input.state);
        let has_waited =
            !state.waiting().is_positive() && !input.is_used_since_request && self.is_record_relied_on();
        let waited =
            Some(input.exchange.cost_waiting_at_request()).filter(|cost| has_waited && cost.is_positive());
        let cost = input.retry_cost().filter(|_| self.has_lease_grown_for_retry()).or(waited);
        // Do not count refill as a difference, although the record presumes that demand has used it.
        let refill = self.demand.min(self.rate).during(state.now - input.exchange.requested_at());
        cost.is_some_and(|cost| self.spare_tokens() - refill - self.view.spare_on_record > cost.percent(50))
    }

    /// Whether to report the demand again, because the lease that each region keeps in a partition is sized
    /// by its demand. A region that does not report may be left with half of an equal share.
    fn must_claim_kept_part(&self) -> bool {
        let (input, state, view) = (self.input, self.input.state, &self.view);
        let is_scarce = self.burst + view.held_elsewhere.1 > view.whole.1.percent(50);
        let is_due = input.is_used_since_request && state.now >= input.exchange.requested_at() + REPORT_EVERY;
        let kept_rate = || self.rate.mul_div(self.kept_burst().0, self.burst.0);
        is_due
            && is_scarce
            && view.held_elsewhere.1.is_positive()
            && self.burst.is_positive()
            && !state.is_cut_off
            && state.pool.plans_to_keep(state.policy)
            && self.demand > (state.share.rate + kept_rate()).percent(KEPT_BUSY_PERCENT)
    }

    /// Shrinks an idle lease, so that the pool has enough for a request in another region.
    fn shrink_when_idle(&self) -> Option<LeasePlan> {
        let state = self.input.state;
        let (input, whole) = (self.input, self.view.whole.1);
        let most = if self.is_slow { self.slow_idle_lease() } else { whole };
        let most = most.min(self.idle_lease());
        // A small lease is soon full and then loses refill, which the retry time given to a denied caller
        // assumes.
        let is_promised = self.is_slow && input.denial_times.is_some() && state.level < input.largest_cost;
        let is_useless = is_promised || self.takes_tokens_only && self.spare_tokens() < input.largest_cost;
        let most = if is_useless { Tokens::ZERO } else { most }.max(self.burst_floor());
        let is_idle = state.now >= self.idle_at() && !state.debt().is_positive() && !self.is_refilling();
        let shrunk = || if self.is_slow { self.keep(most, Tokens::MAX) } else { self.shrink_to(most) };
        (is_idle && self.burst > most.percent(100 + SLACK_PERCENT))
            .then(|| LeasePlan { demand: Rate::ZERO, ..shrunk() })
    }

    /// The tokens that other regions assume this region to have. `None` if no region reads its record, or
    /// refill soon makes up for any error.
    fn level_assumed_by_others(&self) -> Option<Tokens> {
        (self.is_record_relied_on() && self.fills_slowly).then_some(self.view.spare_on_record)
    }

    /// Whether other regions rely on the record of this region's lease.
    fn is_record_relied_on(&self) -> bool {
        let state = self.input.state;
        state.pool.regions().len() > 1 && !state.is_cut_off && self.burst.is_positive()
    }

    /// By how many tokens the pool's record of the level may be wrong without a report: what the lease
    /// refills in this `time`.
    fn error_max(&self, time: Micros) -> Tokens {
        self.rate.during(time).max(RECORD_ERROR_MAX)
    }

    /// Whether the pool's record of this region's level is so wrong that other regions answer with a wrong
    /// `remaining`: too high, or too low by more than this region's reserve.
    fn is_record_stale(&self) -> bool {
        let state = self.input.state;
        // Leave out the reserve's refill. The record never includes it, so reports would never end.
        let spare =
            self.spare_tokens() - state.share.rate.during(state.now - self.input.exchange.requested_at());
        let error = |promised: Tokens| (promised - state.level.or_zero()).max(spare - promised);
        let error_max = self.error_max(IDLE_AFTER);
        match self.level_assumed_by_others() {
            Some(promised) => self.input.doubts_level || error(promised) > error_max,
            // Other regions presume that the last reported demand has gone on spending, and would deny
            // requests that fit. If demand exceeds the rate, they ask for tokens instead, so no report is
            // needed.
            None => {
                self.is_record_relied_on()
                    && !self.view.is_contended
                    && spare - self.view.spare_on_record
                        > self
                            .error_max(LEASE_IMBALANCE_TIME_MAX)
                            .max(self.input.largest_charge.min(self.burst.percent(5)))
            }
        }
    }

    /// Once callers have paused, reports the level that other regions base their answers on.
    fn update_record(&self) -> Option<LeasePlan> {
        self.record_update_at().filter(|at| *at <= self.input.state.now)?;
        Some(LeasePlan { demand: Rate::ZERO, ..self.keep_all() })
    }

    /// When [`Self::update_record`] is due. `None` while the record is accurate enough.
    fn record_update_at(&self) -> Option<Micros> {
        let owes_more = self.input.is_used_since_request && debts::is_understated(self.input.state);
        let is_debt_stale = self.fills_slowly && (owes_more || debts::is_overstated(self.input.state));
        (is_debt_stale || self.is_record_stale()).then(|| self.quiet_at())
    }

    /// The most burst that an idle region keeps of a slowly refilling bucket. Little of it may be without
    /// tokens: after a minute, a refund in another region can no longer use that capacity.
    fn slow_idle_lease(&self) -> Tokens {
        let whole = self.view.whole.1;
        self.input.idle_stock(whole).min(self.spare_tokens() + whole.percent(IDLE_EMPTY_PERCENT))
    }

    /// The most burst that an idle region keeps: half of the pool, or enough for one request if that is more.
    /// It keeps none if one request takes the whole pool, or over half of a slowly refilling one. That much
    /// capacity without tokens would leave the pool no room for refunds.
    fn idle_lease(&self) -> Tokens {
        let (whole, cost) = (self.view.whole.1, self.input.largest_cost);
        let (half, request) = (whole.percent(50), cost - self.input.state.share.burst);
        let is_too_large = request > half && (self.is_slow || cost >= whole);
        if is_too_large { Tokens::ZERO } else { half.max(request) }
    }

    /// When the bucket is idle, unless a request comes first.
    fn idle_at(&self) -> Micros {
        let after = if self.is_slow { SLOW_IDLE_AFTER } else { IDLE_AFTER };
        self.input.last_demand.max(self.input.exchange.requested_at()) + after
    }

    /// Whether the bucket lacks tokens for one request, and its lease will soon refill them. The retry time
    /// given to a denied caller assumes that refill.
    fn is_refilling(&self) -> bool {
        let lacks = self.input.largest_cost - self.input.state.level;
        let is_coming =
            lacks.is_positive() && (self.input.state.share.rate + self.rate).during(SLOW_FILL_TIME) >= lacks;
        self.idle_lease().is_positive()
            && !self.is_slow
            && !self.fills_slowly
            && self.rate.is_positive()
            && is_coming
    }

    /// Whether other regions may still return tokens for the requests that wait.
    fn awaits_returns(&self) -> bool {
        let is_claimed =
            self.input.exchange.awaits_pushes(self.input.state) && self.view.lacked_here.is_positive();
        is_claimed && !self.is_overloaded() && self.may_others_spare_tokens()
    }

    /// When the region's own refill serves the next waiting request, if requests should wait for that.
    ///
    /// Regions that share a bucket each hold a part of its burst. By chance one part runs empty while the
    /// whole is not. Its rate then brings a token sooner than another region could return one.
    fn awaited_refill(&self) -> Option<Micros> {
        let (input, state) = (self.input, self.input.state);
        let is_elsewhere =
            self.view.spare_elsewhere + self.view.free_tokens >= state.waiting().min(input.largest_cost);
        if !state.waiting().is_positive() || self.least_claim().is_positive() || !is_elsewhere {
            return None;
        }
        let rate = state.share.rate + self.rate;
        rate.time_for(self.waiting_deficit()).filter(|all| *all <= REFILL_WAIT_MAX)?;
        Some(state.now + rate.time_for((input.largest_cost.min(state.waiting()) - state.level).or_zero())?)
    }
}
