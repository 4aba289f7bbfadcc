//! Tells the lease loop what a request has asked for, and *flags* the buckets that run low, so that the loop
//! leases more for them.
//!
//! The *lease loop* is the background task that leases tokens from the pool. An *order* is one request inside
//! the limiter, with one *line* for each limit that it matches. The *store* is the region's Redis, or its
//! in-memory substitute. A *permit* is one slot of a concurrency limit.

use crate::charge::{ChargeKind, ChargeRule};
use crate::line::{Line, StoreAnswer};
use crate::look;
use crate::order::Order;
use crate::policy::active::ActivePolicy;
use crate::state::Core;
use crate::state::demand::BucketDemand;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::policy::empty_burst_max;
use quorate_telemetry::metrics::InvariantCheck;
use quorate_telemetry::trace;
use std::sync::Arc;

/// Reports the order's demand to the lease loop. Call this once for each request, after the store's first
/// answer.
pub fn report(core: &Core, order: &mut Order<'_>) {
    let (now, mut refunded) = (order.now, Vec::new());
    let is_hopeless = order.lines.iter().any(Line::can_never_pass);
    for line in &mut order.lines {
        let Some(&stored) = line.stored() else { continue };
        if stored.written_off.is_positive() {
            core.metrics().written_off(&line.policy.policy.name, line.scale().shown(stored.written_off));
        }
        let has_taken = stored.fits && line.rule == ChargeRule::Fitting && line.cost().is_positive();
        if has_taken && stored.level < Tokens::ZERO && line.has_bucket() {
            core.metrics().breached(InvariantCheck::Level);
        }
        if !line.is_pooled() || line.is_idle() {
            continue;
        }
        if line.is_permits() {
            // A cost that no lease can serve must not draw the permits of other regions.
            let asked = if stored.fits || line.may_lease() {
                (line.cost(), stored.fits)
            } else {
                (Tokens::ZERO, true)
            };
            line.demand = of_permits(core, &line.policy, line.bucket(), asked, (stored.level, now));
            continue;
        }
        // Charges on one bucket all see the same level, so a refund's overflow counts only once.
        let goes_to_pool = line.kind == ChargeKind::TokenBucket
            && stored.overflow.is_positive()
            && !core.link().is_pool_stale();
        let overflow =
            if goes_to_pool && !refunded.contains(&line.bucket()) { stored.overflow } else { Tokens::ZERO };
        // Drop the part of the refund that the pool has no room for now. If it were kept, it would refill the
        // pool once later requests have spent tokens.
        let room = overflow.is_positive().then(|| look::room_in_sole_pool(core, line, now)).flatten();
        let overflow = room.map_or(overflow, |room| overflow.min(room));
        match core.demand().get(line.policy.id, &line.bucket()) {
            None if is_worth_tracking(line, &stored) => track(core, line),
            known => attach(line, known),
        }
        let Some(demand) = &line.demand else { continue };
        demand.note_overdraft(line.policy.share.overdraft);
        if line.cost() < Tokens::ZERO {
            // Tell the pool of the refund: other regions may need its tokens, or may be denying because of a
            // debt that it pays.
            demand.add_refund(overflow + paid_debt(line, &stored));
            refunded.push(line.bucket());
            // The lease loop has a thread of its own, and may read the level at once.
            demand.set_level(stored.level, now);
            core.demand().flag(demand);
        }
        if count(line, demand, (stored.level, now), is_hopeless) || lacks_rate(line, &stored) {
            core.demand().flag(demand);
        }
    }
}

/// Counts a line as demand, unless no lease would let its request pass. Returns whether the lease loop should
/// know now.
fn count(line: &Line<'_>, demand: &BucketDemand, (level, now): (Tokens, Micros), is_hopeless: bool) -> bool {
    if line.rule != ChargeRule::Fitting {
        demand.count_charged(line.cost(), level, now);
        return level < Tokens::ZERO || demand.is_low(level);
    }
    if !line.fits() && (is_hopeless || !line.may_lease()) {
        // Counting this line as demand would draw tokens away from requests that fit. Still flag a newly
        // tracked bucket, because the lease loop evicts only the buckets that it has seen.
        let is_new = demand.level().1 == Micros::ZERO;
        demand.set_level(level, now);
        return is_new;
    }
    // A line that denies is flagged by the wait step, once it is known whether the request waits.
    count_request(demand, (line.cost(), line.fits()), (level, now)) && !line.denies()
}

/// Starts to record the bucket's demand, unless the table is full.
pub fn track(core: &Core, line: &mut Line<'_>) {
    let demand = core.track_demand(&line.policy, line.bucket(), line.window());
    attach(line, demand);
}

/// Starts to record a bucket's demand if a repeated attempt has left it low on tokens.
pub fn track_if_low(core: &Core, line: &mut Line<'_>) {
    let is_untracked = line.demand.is_none() && line.is_pooled() && line.has_bucket() && !line.is_idle();
    if is_untracked && line.stored().is_some_and(|stored| is_worth_tracking(line, stored)) {
        track(core, line);
    }
}

fn attach(line: &mut Line<'_>, demand: Option<Arc<BucketDemand>>) {
    if let Some(demand) = demand.as_ref().filter(|_| line.short_window().is_some()) {
        demand.set_name(line.name);
    }
    line.demand = demand;
}

/// Whether a bucket may need a lease, so that its demand should be recorded from now on.
fn is_worth_tracking(line: &Line<'_>, stored: &StoreAnswer) -> bool {
    let (policy, lacks, has_lease) =
        (&*line.policy, stored.cap - stored.level, stored.cap > line.shape().cap);
    // A refund may have ended a debt that the pool still tells other regions of.
    let is_refund = line.cost() < Tokens::ZERO || stored.overflow.is_positive();
    // Double the level instead of halving the capacity, which would round a reserve of one whole token down
    // to none.
    let is_half_spent = stored.level + stored.level < stored.cap + policy.share.overdraft;
    // A sliding limit with a lease must report each request, so that the pool's forecast of its slots stays
    // right.
    let is_forecast = line.slides() && has_lease;
    // The region has spent beyond its reserve, of a limit that refills slowly. Other regions may be counting
    // on those tokens.
    let is_missed =
        || lacks > policy.share.burst && line.window().map_or_else(|| policy.is_slow(), Window::is_budget);
    // So much of the leased burst is spent that the pool's refill should go to this lease.
    let is_draining =
        || line.window().is_none() && has_lease && lacks > empty_burst_max(policy.pool_capacity, line.cost());
    let lacks_rate = || lacks_rate(line, stored);
    !line.fits() || is_refund || is_half_spent || is_forecast || is_missed() || is_draining() || lacks_rate()
}

/// Whether a token bucket of the only serving region must lease the pool's whole refill rate. A change of the
/// region's reserve drops the bucket's lease, and the lease loop learns that only from a request.
fn lacks_rate(line: &Line<'_>, stored: &StoreAnswer) -> bool {
    line.kind == ChargeKind::TokenBucket
        && line.policy.needs_whole_rate(stored.cap - stored.level, stored.rate)
}

/// The tokens of a quota's debt that a refund has paid, or the slots of a sliding limit that it has freed.
/// The lease loop is told this amount directly, and not just the new level. An arriving lease may overwrite
/// that level, and other regions would then go on denying.
fn paid_debt(line: &Line<'_>, stored: &StoreAnswer) -> Tokens {
    match line.kind {
        ChargeKind::Slots => -line.cost() - stored.overflow,
        ChargeKind::Quota(_) => {
            let refund = -line.cost() - line.excess_refund;
            let before = stored.level + stored.overflow - refund;
            (line.policy.share.overdraft - before).min(refund).or_zero()
        }
        _ => Tokens::ZERO,
    }
}

/// Reports an acquisition or renewal of pooled permits to the lease loop. The pairs are the cost with whether
/// it fitted, and the permits that are left with the store's time.
pub fn of_permits(
    core: &Core,
    policy: &ActivePolicy,
    bucket: BucketId,
    (cost, fits): (Tokens, bool),
    (left, now): (Tokens, Micros),
) -> Option<Arc<BucketDemand>> {
    let low = !fits || left <= policy.shape.cap.percent(50) || core.pool().is_replica();
    let demand = match core.demand().get(policy.id, &bucket) {
        None if low => core.track_demand(policy, bucket, None),
        known => known,
    }?;
    demand.mark_permits();
    if count_request(&demand, (cost.or_zero(), fits), (left, now)) {
        core.demand().flag(&demand);
    }
    Some(demand)
}

/// Counts one request. Returns whether the lease loop should know: it did not fit, or left the level low.
fn count_request(demand: &BucketDemand, (cost, fits): (Tokens, bool), (level, at): (Tokens, Micros)) -> bool {
    demand.count(cost, fits, level, at);
    let needs_lease = !fits || demand.is_low(level);
    if needs_lease && let Some(cause) = trace::current_span_link() {
        demand.set_cause(cause);
    }
    needs_lease
}
