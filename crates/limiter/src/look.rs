//! Reads what the region knows of a bucket beyond its store: the pool, other regions' debts, and faults.
//!
//! An *order* is one request inside the limiter, with one *line* for each limit that it matches. The *store*
//! is the region's Redis, or its in-memory substitute. The *member* is the region's Raft node, and *replicas*
//! are the region's other daemons. The *reach* is the tokens that the region could get from the pool and from
//! other regions.
//!
//! Every verdict and every wait goes by one [`View`], which is filled here once for each answer of the
//! store.

use super::charge::{ChargeKind, ChargeRule};
use super::judge::{BucketLosses, View};
use super::line::Line;
use super::order::{Order, Payers};
use super::state::Core;
use super::state::demand::{BucketDemand, PoolCopy};
use super::state::last_use;
use super::state::link::Link;
use quorate_clock as clock;
use quorate_pool::{KnownCapacity, Reach, ReachReading};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{AbsentBucket, BucketId};
use smallvec::SmallVec;
use tokio::time::Instant;

/// The longest time for which a cached copy of the pool's level is used.
pub const LEVEL_AGE_MAX: Micros = Micros::millis(100);
/// For a quota whose window lasts over a minute, a replica waits for the pool's level only if its copy is
/// older than this.
pub const LONG_QUOTA_LEVEL_AGE_MAX: Micros = Micros::seconds(2);
/// The longest wait to read a member's pool while a Raft entry is being applied to it.
const BUSY_WAIT_MAX: Micros = Micros::millis(20);

/// A partial view for a request that the store has admitted at once. It uses a cached copy of the pool's
/// level.
pub fn cached_view(core: &Core, line: &Line<'_>, now: Micros) -> View {
    let mut view = base_view(core, line, now);
    if line.is_pooled() && line.stored().is_some() && !view.is_blocked {
        let copy = recent_copy(core, line, line.demand.as_deref());
        (view.level, view.with_lease) = (copy.map(|copy| copy.level), copy.and_then(|copy| copy.with_lease));
    }
    with_usage(core, line, view)
}

/// The part of a view that needs no lock.
fn base_view(core: &Core, line: &Line<'_>, now: Micros) -> View {
    let (pool, demand) = (core.pool(), line.demand.as_deref());
    View {
        is_blocked: line.is_pooled() && pool.is_blocked(demand),
        is_out_of_touch: core.link() != Link::Up,
        is_replica: pool.is_replica(),
        old_level: demand.map(BucketDemand::pool_level),
        lost_overdraft: lost_overdraft(core, line, now).unwrap_or_default(),
        ..View::default()
    }
}

fn lost_overdraft(core: &Core, line: &Line<'_>, now: Micros) -> Option<Tokens> {
    let ChargeKind::Quota(current) = &line.kind else { return None };
    Some(core.faults().lost_overdraft(line.shape(), AbsentBucket::Window(current.for_store), now))
}

/// Adds the usage in other regions to the `view`, if the verdict reports usage or the pool's level must be
/// guessed from it.
fn with_usage(core: &Core, line: &Line<'_>, mut view: View) -> View {
    let is_guessed = view.level.is_none() && line.window().is_some() && line.is_pooled();
    let counted = line.counter.as_ref().map(|counter| counter.bucket).or(is_guessed.then(|| line.bucket()));
    view.used_elsewhere = counted.and_then(|bucket| core.pool().used_elsewhere(bucket));
    view
}

/// Whether a line of an admitted request needs the full view, and not just a [`cached_view`].
pub fn needs_full_view(core: &Core, line: &Line<'_>) -> bool {
    // A balance that the caller reads must be exact. Any zero-cost check reads a balance, and so does every
    // check of prepaid credit.
    let reads_balance = || {
        !line.whole_cost().is_positive()
            || line.policy.policy.is_prepaid() && core.pool().is_blocked(line.demand.as_deref())
    };
    !line.passes() || line.terms.is_alone() || line.is_pooled() && reads_balance()
}

/// The full view of each line of the `order`.
pub fn views_of(core: &Core, order: &Order<'_>) -> Vec<View> {
    let one = |line: &Line<'_>| match order.is_store_down() {
        true => {
            let sliding = last_use::is_watched(&line.policy.policy).then(|| line.bucket());
            let may_lack_customer = line.policy.policy.plans.is_some() && core.faults().is_unconfirmed();
            View {
                store_down_for: Some(core.local_buckets().served_for(sliding)),
                may_lack_customer,
                ..View::default()
            }
        }
        false => view_in_order(core, line, order),
    };
    order.lines.iter().map(one).collect()
}

fn view_in_order(core: &Core, line: &Line<'_>, order: &Order<'_>) -> View {
    View { has_other_limits: order.lines.len() > 1, ..view_of(core, line, order.now) }
}

/// The full view of a line. `now` is the time of the store's answer, on the store's clock.
pub fn view_of(core: &Core, line: &Line<'_>, now: Micros) -> View {
    let (pool, faults, policy) = (core.pool(), core.faults(), &*line.policy);
    let time = line.window().and_then(|_| core.time().now());
    let mut view = View { losses: losses(core, line, now), time, ..base_view(core, line, now) };
    if !line.is_pooled() {
        return with_usage(core, line, view);
    }
    let (id, bucket) = (policy.id, line.bucket());
    let demand = line.demand.clone().or_else(|| core.demand().get(id, &bucket));
    view.last_request = demand.as_ref().map(|demand| demand.last_request()).unwrap_or_default();
    if !misses_capacity_move(core, line) {
        add_reach_reading(core, line, &mut view);
    }
    if let Some(demand) = demand {
        view.level.inspect(|level| demand.set_pool_copy(PoolCopy::of(*level, view.reach())));
        let (level, at) = demand.level();
        view.last_level = at.is_positive().then_some((level, now - at));
        (view.old_level, view.allottable) = (Some(demand.pool_level()), demand.allottable());
        (view.incoming, view.least_claim) = (demand.incoming(), demand.least_claim());
    }
    (view.lease_time, view.debt) = (pool.lease_latency(), pool.debts().get(&bucket, clock::now()));
    (view.cut_off_for, view.pool_lacks_refill) = (faults.cut_off_for(), faults.pool_lacks_refill(policy));
    (view.refunds_reach_pool, view.split_share) = (!core.link().is_pool_stale(), split_share(core, line));
    with_usage(core, line, view)
}

fn add_reach_reading(core: &Core, line: &Line<'_>, view: &mut View) {
    let (pool, id, bucket) = (core.pool(), line.policy.id, line.bucket());
    // Do not pass the policy's capacity: the pool may have newer policies than the limiter, and a denial must
    // go by the pool.
    view.reach_reading = pool.reach_reading(id, bucket, KnownCapacity::only(line.window()));
    if let Some(remote) = pool.remote() {
        (view.level, view.prospect) = (remote.level(id, bucket), remote.prospect(&bucket));
    } else if let Some(reach) = view.reach() {
        view.level = Some(reach.level());
        view.prospect =
            line.slides().then(|| pool.prospect(id, bucket)).flatten().map(|all| (all, Micros::ZERO));
    }
    let stored = line.stored().filter(|_| line.policy.is_sole && line.kind == ChargeKind::TokenBucket);
    let leased = stored.map(|stored| stored.cap - line.shape().cap);
    view.with_lease = view.recent_reach().map(|reach| {
        let empty = leased.map(|leased| reach.empty_burst_in_transit(leased, view.last_request));
        reach.with_lease() - empty.unwrap_or_default()
    });
}

/// Whether capacity has [moved between reserve and pool](quorate_quota::bucket::CapacityMoves) since the
/// line's policy was loaded. A replica compares with its newest policies, since its readings of the pool
/// follow those.
fn misses_capacity_move(core: &Core, line: &Line<'_>) -> bool {
    let (id, pool) = (line.policy.id, core.pool());
    line.policy.differs_in_capacity_moves(|| match pool.is_replica() {
        true => core.active().policy(id).map(|newest| newest.policy.moves),
        false => pool.moves(id),
    })
}

/// For a pooled quota that has changed to `split`: the region's share of the next window. See
/// [`View::split_share`].
fn split_share(core: &Core, line: &Line<'_>) -> Option<Tokens> {
    let shared = line.policy.shared;
    let start = line.window().filter(|_| !shared.pooled)?.end;
    let bucket = shared.policy.window_bucket(line.name, start)?;
    Some(
        core.active()
            .policy_for_bucket(shared, bucket, Some(start), line.matched.quota())
            .settled_share
            .cap(),
    )
}

fn losses(core: &Core, line: &Line<'_>, now: Micros) -> BucketLosses {
    let (faults, policy) = (core.faults(), &*line.policy);
    let lack_of = |shape, initial| faults.lack_of(shape, initial, now);
    let (lost_of_reserve, lost_of_whole_limit) = match line.kind {
        ChargeKind::TokenBucket => {
            (lack_of(policy.shape, policy.initial.into()), lack_of(policy.whole_shape(), AbsentBucket::Full))
        }
        ChargeKind::Quota(current) => {
            (lack_of(line.shape(), AbsentBucket::Window(current.for_store)), Tokens::ZERO)
        }
        _ => {
            let capped = policy.initial.and(policy.count).map(|(_, span)| policy.allowance(span));
            let unmoved = capped.filter(|of| now < of.capped_until).map_or(0, |of| of.limit - of.cap);
            (Tokens::whole(unmoved).or_zero(), Tokens::ZERO)
        }
    };
    BucketLosses {
        part: faults.losses().withheld.get(&policy.id).copied(),
        age: faults.lost_at().map(|at| now - at),
        lost_of_reserve,
        lost_of_whole_limit,
    }
}

/// Waits briefly and reads again the views that are incomplete or stale. That happens on a member whose pool
/// was busy, and on a replica whose last reading from its member is old.
pub async fn refresh_stale_views(
    core: &Core,
    order: &Order<'_>,
    views: &mut [View],
    deadline: Option<Instant>,
) {
    let until = |most: Micros| Instant::now() + time_to_spare(most, deadline).to_duration();
    let plans = stale_plans(core, order, views);
    let is_in_stale_plan = |at: usize| plans.iter().any(|payers| payers.all().contains(&at));
    let stale = (order.lines.iter().zip(&*views).enumerate())
        .filter(|(at, (line, view))| is_stale(line, view) || line.is_pooled() && is_in_stale_plan(*at));
    let all: Vec<_> = stale
        .map(|(_, (line, _))| core.pool().refresh(line.policy.id, line.bucket(), Micros::ZERO))
        .collect();
    if order.is_answered() && !all.is_empty() {
        // If the member does not answer in time, the last reading serves.
        let _ = tokio::time::timeout_at(until(LEVEL_AGE_MAX), futures::future::join_all(all)).await;
        views.clone_from_slice(&views_of(core, order));
    }
    let until = until(BUSY_WAIT_MAX);
    for (line, view) in order.lines.iter().zip(views).filter(|(line, _)| line.is_pooled()) {
        let is_whole =
            |view: &View| view.reach_reading.is_some() && (view.prospect.is_some() || !line.slides());
        while order.is_answered() && core.pool().is_local() && !is_whole(view) && Instant::now() < until {
            tokio::time::sleep(Micros::millis(1).to_duration()).await;
            *view = view_in_order(core, line, order);
        }
    }
}

/// The groups of quotas and their prepaid credit that a replica must read again together. The pool moves
/// tokens between a quota and its credit, so readings from two moments may show those tokens in neither.
fn stale_plans(core: &Core, order: &Order<'_>, views: &[View]) -> SmallVec<[Payers; 1]> {
    let Some(pool) = core.pool().remote() else { return SmallVec::new() };
    let mut plans = order.with_credit();
    plans.retain(|payers| {
        let pooled = payers.all().map(|at| (&order.lines[at], &views[at])).filter(|of| of.0.is_pooled());
        pooled.clone().any(|(line, view)| is_stale(line, view))
            || pool.are_readings_inconsistent(pooled.map(|(line, _)| line.bucket()))
    });
    plans
}

/// Whether a replica's reading of the pool is old, or shows another lease than its store has.
fn is_stale(line: &Line<'_>, view: &View) -> bool {
    let leased = line.stored().and_then(|got| match line.kind {
        ChargeKind::TokenBucket => Some(got.cap - line.shape().cap),
        ChargeKind::Count(..) => got.level.is_positive().then(|| got.level + got.in_use - line.share().burst),
        _ => None,
    });
    let is_current = |reading: ReachReading| {
        reading.age <= LEVEL_AGE_MAX && leased.is_none_or(|leased| leased == reading.reach.counted())
    };
    line.is_pooled() && view.is_replica && !view.reach_reading.is_some_and(is_current)
}

/// Reads the bucket's reach from the pool afresh. `None` if no fresh reading can be had soon.
pub async fn current_reach(core: &Core, policy: u32, bucket: BucketId) -> Option<Reach> {
    core.pool().refresh(policy, bucket, Micros::ZERO).await;
    let until = Instant::now() + BUSY_WAIT_MAX.to_duration();
    loop {
        let reading = core
            .pool()
            .reach_reading(policy, bucket, KnownCapacity::default())
            .filter(|reading| reading.age <= LEVEL_AGE_MAX);
        if reading.is_some() || !core.pool().is_local() || Instant::now() >= until {
            return reading.map(|reading| reading.reach);
        }
        tokio::time::sleep(Micros::millis(1).to_duration()).await;
    }
}

/// On a replica, waits briefly for recent copies of the pool's levels that these lines depend on. A level
/// matters if it decides whether a debt denies, or whether enough is left for other classes and tenants. It
/// also matters for a quota with a long window, whose `remaining` callers rely on.
pub async fn await_levels(core: &Core, lines: &[Line<'_>]) {
    let Some(pool) = core.pool().remote() else { return };
    let mut all = Vec::new();
    for line in lines.iter().filter(|line| line.is_pooled() || line.counter.is_some() && !line.is_meter()) {
        // Only the pool knows a quota's corrections, so a reading that was dropped after a change of size
        // must be fetched again.
        let is_forgotten = pool.follow_capacity(line.bucket(), line.policy.pool_capacity);
        let needs_level = line.window().is_some_and(|window| is_forgotten || window.is_budget());
        let minds_debt = line.whole_cost() <= Tokens::ZERO || line.rule != ChargeRule::Fitting;
        let age_max = if minds_debt || has_floor_in_pool(line) {
            Some(LEVEL_AGE_MAX)
        } else {
            needs_level.then_some(LONG_QUOTA_LEVEL_AGE_MAX)
        };
        all.extend(age_max.map(|age_max| pool.refresh(line.policy.id, line.bucket(), age_max)));
    }
    if !all.is_empty() {
        Box::pin(futures::future::join_all(all)).await;
    }
}

/// Whether the tokens that the line must leave for other classes and tenants exceed the region's reserve, so
/// that some of them must be in the pool.
fn has_floor_in_pool(line: &Line<'_>) -> bool {
    let floor = line
        .fair_share()
        .zip(line.policy.policy.floors())
        .map(|(fair_share, sharing)| fair_share.floor(sharing));
    floor.is_some_and(|floor| floor.tokens(line.size(), line.cost()) > line.policy.share.burst)
}

/// The debt of other regions on the line's bucket, for [`Line::owed`]. `None` if they have none.
pub fn owed(core: &Core, line: &Line<'_>) -> Option<Tokens> {
    core.pool()
        .debts()
        .get(&line.bucket(), clock::now())
        .filter(|_| line.policy.pooled)
        .map(|debt| debt.tokens)
}

/// Tokens that the region could lease, plus those granted but not yet installed.
pub fn obtainable(core: &Core, line: &Line<'_>) -> Tokens {
    if !line.is_pooled() {
        return Tokens::ZERO;
    }
    let demand = core.demand().get(line.policy.id, &line.bucket());
    let (demand, guess) = (demand.as_deref(), demand.as_ref().map(|demand| demand.pool_level()));
    let incoming = demand.map_or(Tokens::ZERO, BucketDemand::incoming);
    if demand.is_some_and(BucketDemand::is_blocked) {
        return incoming;
    }
    let level = recent_copy(core, line, demand).map(|copy| copy.level);
    let level = level.or(guess).unwrap_or(line.policy.pool_capacity) - line.standing;
    // A lowered quota can leave the pool below zero. That deficit counts only where one region serves. With
    // several regions, the others would pay it first.
    (if line.policy.is_sole && line.standing == Tokens::ZERO { level } else { level.or_zero() }) + incoming
}

/// Where one region serves: how much of a token bucket's refund the pool has room for. `now` is the time of
/// the store's answer, on its clock.
pub fn room_in_sole_pool(core: &Core, line: &Line<'_>, now: Micros) -> Option<Tokens> {
    let with_lease = line.policy.is_sole.then(|| view_of(core, line, now).with_lease)?;
    Some(with_lease.map_or(Tokens::ZERO, |tokens| (line.policy.pool_capacity - tokens).or_zero()))
}

/// The pool's level, from a cached copy if that is recent. The cache keeps a busy bucket off the pool's lock.
fn recent_copy(core: &Core, line: &Line<'_>, demand: Option<&BucketDemand>) -> Option<PoolCopy> {
    let copy = demand.and_then(|demand| demand.pool_copy_within(LEVEL_AGE_MAX, line.policy.pool_capacity));
    copy.or_else(|| core.pool().read_level(&line.policy, line.bucket(), line.window(), demand))
}

/// How long a request may wait, if its policies allow `wait` and its caller has this `deadline`.
pub fn time_left(wait: Micros, deadline: Option<Instant>) -> Micros {
    let left = |deadline: Instant| Micros::from_duration(deadline.saturating_duration_since(Instant::now()));
    deadline.map_or(wait, |deadline| wait.min(left(deadline)))
}

/// How long an optional step may take: at most `most`, and at most half of the time until the `deadline`. The
/// answer needs the other half.
pub fn time_to_spare(most: Micros, deadline: Option<Instant>) -> Micros {
    time_left(most + most, deadline).percent(50)
}
