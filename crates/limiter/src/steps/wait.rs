//! Lets a request that the store has denied wait for a lease. The request *flags* its buckets, which asks the
//! lease loop for more tokens.
//!
//! An *order* is one request inside the limiter, with one *line* for each limit that it matches. The *store*
//! is the region's Redis, or its in-memory substitute. The *lease loop* is the background task that leases
//! tokens from the pool. The *member* is the region's Raft node, and *replicas* are the region's other
//! daemons.

use super::{demand, restart};
use crate::charge::ChargeKind;
use crate::judge::{self, View};
use crate::line::{Line, TakeTerms, Waited};
use crate::look;
use crate::order::{Order, OrderOutcome};
use crate::state::Core;
use crate::state::demand::{Queue, RequestState, WaitGuard};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::policy::OnPartition;
use quorate_telemetry::metrics::WaitOutcome;
use quorate_telemetry::trace;
use quorate_telemetry::trace_span;
use tokio::sync::SemaphorePermit;
use tokio::time::Instant;
use tracing::Span;
use tracing::field::Empty;

/// How long to wait beyond a window's end on the monotonic clock, so that it has ended in cluster time too.
const WINDOW_END_MARGIN: Micros = Micros::millis(10);
/// The longest that a request on a replica waits during a partition. Within this time the member puts into
/// the store the lease that the region keeps under `on_partition: keep`.
const PARTITION_WAIT_MAX: Micros = Micros::millis(100);
/// The longest wait after a failed lease request: the next one probably fails too.
const BLOCKED_WAIT_MAX: Micros = Micros::millis(250);

/// If a waiting replica hears nothing for this long, its member is gone or stuck, and cannot say so itself.
const LATE_AFTER: Micros = Micros::millis(750);

/// A request's wait for leases. The request counts as waiting until this is ended or dropped.
pub struct Wait<'c> {
    _slot: SemaphorePermit<'c>,
    guards: Vec<WaitGuard>,
    /// For each line, whether it denied when the wait began.
    awaited: Vec<bool>,
    began: Instant,
    /// The end of the policies' `wait`. `until_in_window` is the same time, or the end of a quota's window if
    /// that comes first.
    until: Instant,
    until_in_window: Instant,
    /// For each denying line: how many leases had reached the store at the last look. See [`installs`].
    installs_seen: Vec<Option<u64>>,
    /// The total cost that the order's buckets had decided when the wait began. See [`decided_cost`].
    decided_before: Tokens,
    has_asked_again: bool,
    /// Whether the request is also queued on the buckets in which it fitted at first.
    is_queued_on_all_buckets: bool,
    has_retried: bool,
    /// How the wait ends. Set once the next attempt is the last.
    ending: Option<WaitOutcome>,
    pub span: Span,
}

impl<'c> Wait<'c> {
    /// Asks for the leases that a denied order lacks. Returns `None` if the request does not wait for them.
    pub fn begin(
        core: &'c Core,
        order: &mut Order<'_>,
        views: &[View],
        deadline: Option<Instant>,
    ) -> Option<Self> {
        let time = max_wait(core, order, views).map(|wait| look::time_left(wait, deadline));
        let is_too_short =
            time.is_some_and(|time| !order.denying().all(|line| may_fit_within(core, line, time)));
        let mut is_among_first = false;
        let wait = time
            .filter(|_| !is_too_short)
            .and_then(|time| Self::queue(core, order, time, &mut is_among_first));
        let is_not_queued = time.is_some() && !is_too_short && wait.is_none();
        for line in order.lines.iter_mut().filter(|line| line.denies()) {
            // Flag the bucket only now, or the lease request could leave without the cost that waits for it.
            line.demand.iter().for_each(|demand| core.demand().flag(demand));
            match &wait {
                // Drop terms that count on the pool, whose tokens would count twice once they arrive in the
                // store.
                Some(_) => line.terms = TakeTerms::default(),
                None if is_too_short => line.waited = Waited::TooBriefly,
                None if is_not_queued && is_queue_full(line) => line.waited = Waited::Outbid,
                None => {}
            }
        }
        if is_too_short || is_among_first && wait.is_some() {
            core.pool().remote().inspect(|pool| pool.request_early_report());
        }
        wait
    }

    /// Queues the request on each denying bucket. Returns `None` if too many requests wait already. Sets
    /// `is_among_first` if at most one other request waits for one of the buckets.
    fn queue(core: &'c Core, order: &Order<'_>, time: Micros, is_among_first: &mut bool) -> Option<Self> {
        let (slot, mut guards) = (core.demand().reserve_wait()?, Vec::new());
        for line in order.denying() {
            let (demand, cost) = (line.demand.as_ref()?, cost_to_await(line));
            let before = demand.waiting();
            guards.push(demand.wait(cost, line.max_level())?);
            *is_among_first |= before <= cost;
            if before.is_positive() && before <= cost && !core.pool().is_replica() {
                // The lease request in flight was sized for one request. A second may be the start of a
                // spike.
                core.demand().flag_again(demand);
            }
        }
        let began = Instant::now();
        let in_window = window_left(core, order).map_or(time, |left| time.min(left + WINDOW_END_MARGIN));
        Some(Self {
            _slot: slot,
            guards,
            awaited: order.lines.iter().map(Line::denies).collect(),
            began,
            until: began + time.to_duration(),
            until_in_window: began + in_window.to_duration(),
            installs_seen: installs(order),
            decided_before: decided_cost(order),
            has_asked_again: false,
            is_queued_on_all_buckets: false,
            has_retried: false,
            ending: None,
            span: trace::child(|| trace_span!("wait for lease", outcome = Empty)),
        })
    }

    /// Waits until another attempt may pass, no lease is coming, or the time is up. Returns whether to make
    /// another attempt.
    pub async fn pause(&mut self, core: &Core, order: &mut Order<'_>) -> bool {
        if order.outcome != OrderOutcome::Denied || self.ending.is_some() {
            return false;
        }
        // Queue on the request's other limits only if the denying ones may be served. Otherwise a flood of
        // denied requests would draw those limits' tokens into this region.
        if order.lines.len() > 1 && !self.is_queued_on_all_buckets && order.denying().all(may_be_served) {
            self.queue_on_fitting_buckets(core, order);
        }
        self.ending = self.next_change(core, order).await.err();
        let is_last_answer_final = self.ending == Some(WaitOutcome::Denied) && self.has_retried;
        self.has_retried = true;
        !is_last_answer_final && !self.must_start_again(core, order)
    }

    fn must_start_again(&self, core: &Core, order: &Order<'_>) -> bool {
        Instant::now() < self.until && restart::is_due(core, order)
    }

    async fn next_change(&mut self, core: &Core, order: &Order<'_>) -> Result<(), WaitOutcome> {
        let lacking = self.lacking(order);
        if lacking.is_empty()
            || order.denying().any(|line| line.demand.is_none() || !line.policy.wait().is_positive())
        {
            return Err(WaitOutcome::Denied);
        }
        let lines = || lacking.iter().map(|&at| &order.lines[at]);
        let demands = || lines().filter_map(|line| line.demand.as_ref());
        // Subscribe before checking the state, so that no notification is lost in between.
        let changed = demands().map(|demand| {
            let mut changed = Box::pin(demand.changed.notified());
            changed.as_mut().enable();
            changed
        });
        let changed = futures::future::select_all(changed.collect::<Vec<_>>());
        if demands().all(|demand| demand.request_state() == RequestState::Idle) {
            let installs = installs(order);
            let was_overlooked = || !core.pool().is_replica() && demands().any(|of| of.has_latecomers());
            if lacking.iter().any(|&at| installs[at] != self.installs_seen[at]) {
                // A lease was too small, or other requests have used it up. The pool may have more.
                (self.installs_seen, self.has_asked_again) = (installs, false);
            } else if !self.has_asked_again && (lines().all(pool_can_supply) || was_overlooked()) {
                // Ask once more. Answers may arrive out of order, so the lease loop may have counted tokens
                // that were spent.
                self.has_asked_again = true;
            } else {
                return Err(WaitOutcome::Denied);
            }
            demands().for_each(|demand| core.demand().flag(demand));
        }
        tokio::time::timeout_at(self.until_in_window, changed)
            .await
            .map(drop)
            .map_err(|_| WaitOutcome::TimedOut)
    }

    /// The indices of the denying lines whose leases the request waits for. Normally these are the lines on
    /// whose buckets it is queued. Another bucket may run out meanwhile, but gets no lease for this request.
    /// So such a line is returned only if no queued line denies.
    fn lacking(&self, order: &Order<'_>) -> Vec<usize> {
        let denying = (0..order.lines.len()).filter(|&at| order.lines[at].denies());
        let (queued, others): (Vec<_>, _) =
            denying.partition(|&at| self.is_queued_on_all_buckets || self.awaited[at]);
        if queued.is_empty() { others } else { queued }
    }

    /// Also queues the request on the pooled buckets in which it fitted at first.
    ///
    /// The denied request has taken nothing from those buckets. Without this, the region would return their
    /// tokens to the pool meanwhile, or lease too few for all the requests that retry together.
    fn queue_on_fitting_buckets(&mut self, core: &Core, order: &mut Order<'_>) {
        self.is_queued_on_all_buckets = true;
        for (line, _) in order.lines.iter_mut().zip(&self.awaited).filter(|(_, awaited)| !**awaited) {
            let (cost, Some(level)) = (line.cost_to_take(), line.stored().map(|stored| stored.level)) else {
                continue;
            };
            if !(line.is_enforced() && line.is_pooled() && cost.is_positive()) {
                continue;
            }
            let is_new = line.demand.is_none() && line.has_bucket();
            if is_new {
                demand::track(core, line);
                line.demand.iter().for_each(|demand| demand.count(cost, true, level, order.now));
            }
            let Some(demand) = &line.demand else { continue };
            self.guards.push(demand.queue(Queue::Here, cost));
            let missing = demand.waiting() - level;
            if is_new || missing.is_positive() {
                core.demand().flag(demand);
            }
            if missing > cost && missing <= cost + cost {
                core.demand().flag_again(demand);
            }
        }
    }

    /// Records the wait's outcome in the lines, and adds the buckets that it was for to `names`.
    ///
    /// If the request must start again, returns until when it may wait then.
    pub fn end(self, core: &Core, order: &mut Order<'_>, names: &mut Vec<BucketId>) -> Option<Instant> {
        let is_admitted = order.outcome == OrderOutcome::Admitted;
        let outcome =
            self.ending.unwrap_or(if is_admitted { WaitOutcome::Granted } else { WaitOutcome::Denied });
        self.span.record("outcome", outcome.name());
        for (line, _) in order.lines.iter().zip(&self.awaited).filter(|(_, awaited)| **awaited) {
            names.push(line.name);
            line.policy.metrics.waited(outcome, self.began.elapsed());
        }
        let has_lasted = outcome == WaitOutcome::TimedOut && self.began.elapsed() >= LATE_AFTER.to_duration();
        if has_lasted && order.denying().any(|line| is_member_silent(core, line)) {
            core.faults().note_slowness();
        }
        let is_cut_short =
            outcome == WaitOutcome::TimedOut || order.outcome == OrderOutcome::DeniedWithoutRetry;
        let is_stopped = order.denying().any(|line| !line.may_wait());
        let was_contended = decided_cost(order) != self.decided_before;
        for line in order.lines.iter_mut().filter(|line| line.denies()) {
            let Some(demand) = &line.demand else { continue };
            if line.kind == ChargeKind::TokenBucket {
                // Count the denial as demand, so that the region keeps a late lease for the caller's retry.
                demand.count_denial(line.cost());
            }
            // On a replica a bucket is briefly idle after each answer of the member.
            let is_pending = core.pool().is_replica() || demand.request_state() != RequestState::Idle;
            line.waited = match was_contended || demand.waiting() > cost_to_await(line) {
                _ if is_cut_short && is_pending || is_stopped => Waited::TooBriefly,
                true => Waited::Outbid,
                false => Waited::InVain,
            };
        }
        self.must_start_again(core, order).then_some(self.until)
    }
}

/// Whether this is a replica without a recent answer from its member. Where one region serves, a lease
/// depends on nobody else, so only an answer about this bucket counts. Otherwise the member may be waiting
/// for other regions, and any answer will do.
fn is_member_silent(core: &Core, line: &Line<'_>) -> bool {
    let Some(pool) = core.pool().remote() else { return false };
    let age = if line.policy.is_sole {
        pool.reach_reading(&line.bucket()).map(|reading| reading.age)
    } else {
        pool.since_last_answer()
    };
    age.is_none_or(|age| age >= LATE_AFTER)
}

/// How long the policies let the request wait. `None` unless leases may supply everything that it lacks.
fn max_wait(core: &Core, order: &Order<'_>, views: &[View]) -> Option<Micros> {
    let mut lacking = order.lines.iter().zip(views).filter(|(line, _)| line.denies());
    if !lacking.all(|(line, view)| is_worth_a_wait(line, view)) {
        return None;
    }
    let wait = order.denying().map(time_allowed).min()?;
    if core.pool().remote().is_some_and(|pool| !pool.may_lease(wait)) {
        return None;
    }
    if core.pool().outage_outlasts(wait) {
        return order
            .denying()
            .all(|line| lacks_lease_kept_in_partition(core, line))
            .then(|| wait.min(PARTITION_WAIT_MAX));
    }
    Some(wait)
}

/// Whether a lease could bring the tokens that a denying line lacks.
fn is_worth_a_wait(line: &Line<'_>, view: &View) -> bool {
    let Some(stored) = line.stored().filter(|_| line.may_wait()) else { return false };
    // A zero-cost check has counted on the pool already. It waits only if other regions can pay its debt.
    let funds = judge::funds_of(line, view);
    if line.cost() == Tokens::ZERO && !(line.has_bucket() && funds.lease_covers(Tokens::ZERO)) {
        return false;
    }
    let kept_outside = line.kept_back().map_or(Tokens::ZERO, |kept| kept.everywhere() - line.kept_in_store());
    let lacks = line.cost_to_take() - funds.here - funds.overdraft + kept_outside;
    // Permits are always worth a wait, since holders may release them at any time. Where one region serves,
    // the funds are exact, wherever the tokens are.
    line.is_permits()
        || view.outside_sole_store(line).is_some() && funds.lease_covers(line.cost_to_take())
        || lacks <= view.max_tokens_from_waiting(stored.cap - line.shape().cap)
}

/// How long the policy lets a line wait.
pub fn time_allowed(line: &Line<'_>) -> Micros {
    match line.demand.as_ref().filter(|_| line.may_wait()) {
        Some(demand) if demand.is_blocked() => line.policy.wait().min(BLOCKED_WAIT_MAX),
        Some(_) => line.policy.wait(),
        None => Micros::ZERO,
    }
}

/// Whether the line can fit within `time`: by a lease, by refill, or in the next window.
pub fn may_fit_within(core: &Core, line: &Line<'_>, time: Micros) -> bool {
    let Some(stored) = line.stored() else { return false };
    let awaited = line.demand.as_ref().map_or(Micros::ZERO, |demand| demand.awaited_for());
    let by_lease =
        if lacks_standing(core, line) { Micros::ZERO } else { core.pool().quickest_lease() - awaited };
    let by_itself = match line.kind {
        ChargeKind::Quota(current) => core.time().now().map(|now| current.window.end - now),
        ChargeKind::TokenBucket => {
            stored.rate.time_for(line.cost_to_take() + line.overdraft() + line.kept_in_store() - stored.level)
        }
        ChargeKind::Count(..) => stored.until_fits,
        ChargeKind::Slots | ChargeKind::Unlimited | ChargeKind::Refused(_) => None,
    };
    time.is_positive() && by_itself.map_or(by_lease, |by_itself| by_itself.min(by_lease)) <= time
}

/// Whether this is a replica whose store lacks the lease that the region gets without asking in each window
/// of a short quota. The member can put that lease into the store at once.
fn lacks_standing(core: &Core, line: &Line<'_>) -> bool {
    let has_no_lease = line.stored().is_some_and(|stored| stored.cap == line.shape().cap);
    core.pool().is_replica() && line.short_window().is_some() && has_no_lease
}

/// Whether this is a replica whose member can supply the line's lease even in a partition, because the region
/// keeps it under `on_partition: keep`.
fn lacks_lease_kept_in_partition(core: &Core, line: &Line<'_>) -> bool {
    lacks_standing(core, line) && line.policy.policy.effective_on_partition() == OnPartition::Keep
}

/// The tokens that a waiting line needs. For a line with no cost to charge, that is enough to restore the
/// tokens that it must leave to other classes and tenants. It is at least one unit, since any lease that pays
/// the debt will do.
fn cost_to_await(line: &Line<'_>) -> Tokens {
    let below_floor =
        line.stored().map(|got| line.kept_in_store() - (got.level - line.overdraft()).or_zero());
    match line.cost_to_take() {
        cost if cost.is_positive() => cost,
        _ => below_floor.unwrap_or_default().max(Tokens(1)),
    }
}

/// The time until the first window of the denying lines ends. The pool grants nothing for it afterwards.
fn window_left(core: &Core, order: &Order<'_>) -> Option<Micros> {
    let end = order.denying().filter_map(|line| line.window()).map(|window| window.end).min()?;
    Some((end - core.time().now()?).or_zero())
}

/// For each line that denies: how many leases have reached the store for its bucket. `None` for the other
/// lines, whose leases would not help the request.
fn installs(order: &Order<'_>) -> Vec<Option<u64>> {
    let of = |line: &Line<'_>| Some(line.demand.as_ref().filter(|_| line.denies())?.installs());
    order.lines.iter().map(of).collect()
}

/// The total cost of all requests that the order's buckets have admitted or denied. A change during a wait
/// shows competing requests.
fn decided_cost(order: &Order<'_>) -> Tokens {
    let totals = order.lines.iter().filter_map(|line| Some(line.demand.as_ref()?.totals()));
    totals.map(|(admitted, denied)| admitted + denied).sum()
}

fn is_queue_full(line: &Line<'_>) -> bool {
    let waiting = line.demand.as_ref().map(|demand| demand.waiting_in(Queue::Here));
    waiting.is_some_and(|waiting| waiting + cost_to_await(line) > line.max_level())
}

/// Whether the pool seems to have the tokens that the line waits for. Always true where one region serves,
/// because its copy of the pool lacks the tokens that are on their way.
fn pool_can_supply(line: &Line<'_>) -> bool {
    line.policy.is_sole
        || line.demand.as_ref().is_some_and(|demand| demand.pool_can_supply(cost_to_await(line), Tokens(1)))
}

/// Whether the bucket has denied nothing lately, or its pool covers all requests that wait for it.
fn may_be_served(line: &Line<'_>) -> bool {
    line.demand.as_ref().is_none_or(|demand| {
        let obtainable = demand.level().0.or_zero() + demand.pool_level() + demand.incoming();
        demand.totals().1 == Tokens::ZERO || demand.waiting() <= obtainable
    })
}
