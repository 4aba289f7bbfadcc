//! Applies `yield`, `fair_by` and pauses to an order. Gives each line its sharing state, and sets its floor
//! before each store call.
//!
//! An *order* is one request inside the limiter, with one *line* for each limit that it matches. A request's
//! *floor* is the tokens that it must leave in the bucket for other priority classes and tenants. The *store*
//! is the region's Redis, or its in-memory substitute.

use crate::charge::{ChargeKind, ChargeRule, LineCharge};
use crate::fair_share::{FairShare, Paused, RequestFloor, SharingState};
use crate::line::{Line, TakeTerms, TokenSource};
use crate::order::{Order, OrderOutcome};
use crate::state::Core;
use crate::state::meter;
use crate::state::shares::RequestCosts;
use quorate_bugs::{Bug, planted};
use quorate_pool::{KnownCapacity, Unleased};
use quorate_quota::amount::Tokens;
use quorate_quota::bucket::{BucketId, Overdraw};
use quorate_quota::limit::Limit;
use quorate_quota::matching::Request;
use quorate_quota::policy::{Class, Floor, Sharing, TenantInClass};
use quorate_quota::verdict::{LimitVerdict, Reason};

/// The paused buckets among these `charges`, by their ids without a window. A refund is never paused.
pub fn paused(core: &Core, charges: &[LineCharge<'_>]) -> Vec<(BucketId, Paused)> {
    let one = |charge: &LineCharge<'_>| {
        let most = charge.policy.policy.pause_max().filter(|_| charge.cost() >= Tokens::ZERO)?;
        let left = core.pauses().until(charge.policy.id, &charge.name)? - core.time().now()?;
        left.is_positive()
            .then_some((charge.name, Paused { left: left.min(most), cost: charge.cost(), floor: None }))
    };
    charges.iter().filter_map(one).collect()
}

/// Sets each line's sharing state: paused, or its fair share. A request that `is_denied_anyway` takes no fair
/// share.
pub fn set_states(
    core: &Core,
    request: &Request<'_>,
    order: &mut Order<'_>,
    (paused, is_denied_anyway): (&[(BucketId, Paused)], bool),
) {
    for line in &mut order.lines {
        let sharing_state = match paused.iter().find(|(name, _)| *name == line.name) {
            Some((_, pause)) => {
                Some(SharingState::Paused(Paused { floor: floor(core, request, line), ..*pause }))
            }
            None if is_denied_anyway => None,
            None => fair_share(core, request, line).map(SharingState::Active),
        };
        order.has_fair_shares |= matches!(sharing_state, Some(SharingState::Active(_)));
        line.sharing_state = sharing_state.map(Box::new);
    }
}

/// The floor that a line has now.
fn floor(core: &Core, request: &Request<'_>, line: &Line<'_>) -> Option<Floor> {
    Some(fair_share(core, request, line)?.floor(line.policy.policy.floors()?))
}

fn fair_share(core: &Core, request: &Request<'_>, line: &Line<'_>) -> Option<FairShare> {
    let policy = &line.policy.policy;
    let (Some(sharing), Limit::TokenBucket(limit), ChargeKind::TokenBucket) =
        (policy.floors(), &policy.limit, line.kind)
    else {
        return None;
    };
    let descriptor = line.matched.descriptor;
    let class =
        sharing.class_of(|when| request.values_of(&when.key, descriptor).any(|v| when.value.accepts(v)));
    let class = if planted(Bug::NobodyYields) { Class::LIVE } else { class };
    let named =
        sharing.fair_by.as_ref().and_then(|key| Some((key, request.values_of(key, descriptor).next()?)));
    let (tenant, name) = named.map_or_else(Default::default, |(key, value)| {
        let BucketId(hash) = core.redaction().bucket_id("", [(&**key, value)]);
        (u128::from_le_bytes(hash) as u64, meter::short_value(&core.redaction().display(key, value)))
    });
    let bucket = core.shares().get_or_insert(line.policy.id, line.bucket(), *limit);
    let sharer = TenantInClass { class, tenant };
    Some(FairShare {
        bucket,
        sharer,
        name,
        kept_back: None,
        is_cost_in_flight: false,
        is_demand_counted: false,
    })
}

/// Counts each shared line's cost as taken, and sets the floor that it must leave. Call this before each
/// attempt, with its `terms` if they are new.
pub fn before_take(core: &Core, order: &mut Order<'_>, terms: Option<&[TakeTerms]>) {
    let is_store_down = order.is_store_down();
    for (index, line) in order.lines.iter_mut().enumerate() {
        let Some((fair_share, sharing)) = line.fair_share().zip(line.policy.policy.floors()) else {
            continue;
        };
        let (cost, source) = (line.cost_to_take(), terms.map_or(line.terms, |terms| terms[index]).source);
        let floor = fair_share.take(sharing, cost);
        let kept_back = (line.rule != ChargeRule::Reported && cost >= Tokens::ZERO).then(|| {
            let (size, in_pool, whole_size) = floor_basis(core, line, fair_share, (source, is_store_down));
            RequestFloor { floor, cost, size, in_pool, whole_size }
        });
        line.fair_share_mut()
            .into_iter()
            .for_each(|fair_share| (fair_share.kept_back, fair_share.is_cost_in_flight) = (kept_back, true));
    }
}

/// The amounts from which the line's floor is computed: the `size`, `in_pool` and `whole_size` of its
/// [`RequestFloor`].
fn floor_basis(
    core: &Core,
    line: &Line<'_>,
    fair_share: &FairShare,
    (source, is_store_down): (TokenSource, bool),
) -> (Tokens, Overdraw, Tokens) {
    let (policy, pool) = (&*line.policy, core.pool());
    let only =
        |size: Tokens, whole_size| (size, Overdraw { tokens: Tokens::ZERO, beside_cap: size }, whole_size);
    let whole_size = policy.share.burst + policy.pool_capacity;
    if source == TokenSource::LocalBucket {
        return only(line.size(), line.size());
    }
    if is_store_down || !policy.pooled {
        return only(policy.share.burst, whole_size);
    }
    if pool.is_blocked(line.demand.as_deref()) {
        let cap = fair_share.bucket.last_known_parts(None).cap.unwrap_or(policy.shape.cap);
        return only(cap - policy.share.overdraft, whole_size);
    }
    // Asking for the level keeps a replica's reading of the pool fresh.
    let is_known = pool.remote().is_none_or(|remote| remote.level(policy.id, line.bucket()).is_some());
    let reading =
        is_known.then(|| pool.reach_reading(policy.id, line.bucket(), KnownCapacity::default())).flatten();
    let read = reading.map(|reading| (reading.reach.counted(), reading.reach.details().unleased));
    let untouched = (Tokens::ZERO, Unleased { burst: policy.pool_capacity, tokens: policy.pool_capacity });
    let (leased, unleased) = fair_share.bucket.last_known_parts(read).pool.unwrap_or(untouched);
    let in_pool = Overdraw { tokens: unleased.tokens, beside_cap: policy.shape.cap + leased };
    ((policy.share.burst + leased + unleased.burst).min(whole_size), in_pool, whole_size)
}

/// Corrects each tenant's recent use by what was really taken, and counts its demand. Call this after each
/// answer of the store or of the local buckets.
pub fn after_take(core: &Core, order: &mut Order<'_>) {
    let (is_stored, is_repeat) = (order.is_answered(), order.is_skipped());
    let denies_without_store = |line: &Line<'_>| match line.stored() {
        Some(_) => line.denies(),
        None => line.is_enforced() && !line.policy.policy.on_store_failure.allows(),
    };
    let is_admitted = !is_repeat
        && if is_stored {
            order.outcome == OrderOutcome::Admitted
        } else {
            !order.limited().any(denies_without_store)
        };
    // If another limit denies the request, do not count its demand. It would claim a share that nobody uses.
    let is_held_up = order.denying().any(|line| line.fair_share().is_none());
    for line in &mut order.lines {
        let Some(fair_share) = line.fair_share() else { continue };
        let is_taken = line.rule != ChargeRule::Fitting && !is_repeat || is_admitted && line.fits();
        if !is_taken {
            fair_share.bucket.take(fair_share.named_sharer(), -line.cost());
        }
        let is_own = is_stored && line.terms.source != TokenSource::LocalBucket;
        let cap = line.stored().filter(|_| is_own).map(|stored| stored.cap);
        fair_share
            .bucket
            .note_answer(cap, (!line.fits() && fair_share.kept_back.is_some()).then(|| line.kept_in_store()));
        let asks = !fair_share.is_demand_counted
            && (is_taken || !line.fits() && !is_held_up && line.cost() <= line.size());
        if asks {
            let is_unknown = line.cost() == Tokens::ZERO && line.denies();
            let asked = if is_unknown { fair_share.bucket.usual_cost() } else { line.cost().or_zero() };
            count(core, line, RequestCosts { asked, largest: asked, ..RequestCosts::default() });
        }
        // The verdict's `remaining` is for the tenant's next request, so use the higher floor that this
        // request has caused.
        let is_raised = is_taken && line.rule == ChargeRule::Fitting;
        let next = sharing_if_fair_by(line).filter(|_| is_raised).map(|sharing| fair_share.floor(sharing));
        let Some(fair_share) = line.fair_share_mut() else { continue };
        (fair_share.is_cost_in_flight, fair_share.is_demand_counted) =
            (false, fair_share.is_demand_counted || asks);
        if let Some((kept_back, floor)) = fair_share.kept_back.as_mut().zip(next) {
            kept_back.floor = floor;
        }
    }
}

/// Counts the cost of a shadow policy's line as its tenant's use. Call this after a separate store call has
/// charged the line as a debt.
pub fn after_separate_take(line: &Line<'_>) {
    if let Some(fair_share) = line.fair_share().filter(|_| line.rule == ChargeRule::Fitting && line.fits()) {
        fair_share.bucket.take(fair_share.named_sharer(), line.cost());
    }
}

/// Counts the line's cost as admitted, or as denied in favour of others, for the per-tenant figures.
pub fn record(core: &Core, line: &Line<'_>, limit: &LimitVerdict, is_admitted: bool) {
    let cost_if = |counts: bool| if counts { line.cost().or_zero() } else { Tokens::ZERO };
    let admitted = cost_if(is_admitted || line.rule != ChargeRule::Fitting);
    count(
        core,
        line,
        RequestCosts {
            admitted,
            yielded: cost_if(limit.reason == Reason::Yielded),
            ..RequestCosts::default()
        },
    );
}

fn count(core: &Core, line: &Line<'_>, counts: RequestCosts) {
    let Some(fair_share) = line.fair_share() else { return };
    let is_replica = core.pool().is_replica();
    let is_first = fair_share.bucket.count(fair_share.named_sharer(), counts, is_replica);
    if is_replica && core.shares().note_unreported(fair_share.bucket.bucket) {
        core.demand().wake();
    } else if !is_replica && is_first && sharing_if_fair_by(line).is_some() {
        core.shares().note_unranked(&fair_share.bucket);
    }
}

/// The line's sharing, if it has `fair_by`.
fn sharing_if_fair_by<'l>(line: &'l Line<'_>) -> Option<&'l Sharing> {
    line.policy.policy.floors().filter(|sharing| sharing.fair_by.is_some())
}
