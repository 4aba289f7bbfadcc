//! Passes on to the pool what the caller of an [open estimate](quorate_quota::estimates) reports: its cost so
//! far, or its actual cost once the store no longer has the receipt. Each report travels as a usage count in
//! the store, and the pool applies it.
//!
//! An *open estimate* is a charge that counts against its limits, but is not billed until it is settled. A
//! *receipt* is the store's record of a request id, by which it recognizes a retry or a settlement. The
//! *store* is the region's Redis, or its in-memory substitute.

use super::policy::active::ActivePolicies;
use super::receipt::{ActualCosts, Receipt, SettleError, Settlement, paid_by_plan_and_credit, shares_cost};
use super::state::Core;
use super::state::counter::Counter;
use super::state::deferred_cost::DeferredCost;
use super::steps::estimates::count_id;
use quorate_pool::{BookedChange, EstimateBooking};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::estimates::{EstimateLabel, OPEN_MAX, ReportedCost, SETTLE_WITHIN};
use quorate_quota::matching::{ChargeLimit, MatchedCharge};
use quorate_quota::usage::REPORT_WITHIN;
use quorate_quota::verdict::Verdict;
use quorate_store::{Store, Take, UsageCharge, UsageRefund};

/// For the receipt of an open estimate: the time since its request was admitted. `None` for any other
/// receipt.
///
/// # Errors
/// The daemon does not know the time or its policies yet.
pub fn age(core: &Core, receipt: &Receipt) -> Result<Option<Micros>, SettleError> {
    let now = || core.time().now().filter(|_| core.active().is_open()).ok_or(SettleError::Unavailable);
    receipt.is_open.then(|| Ok(now()? - receipt.windows_at)).transpose()
}

/// Extends the life of an open estimate, and records its cost `so_far`. Returns for how long the estimate
/// stays open.
///
/// # Errors
/// See [`SettleError`].
pub async fn keep_open(
    core: &Core,
    store: &impl Store,
    receipt: &str,
    so_far: ActualCosts<'_>,
) -> Result<Micros, SettleError> {
    let (receipt, active) = (Receipt::read(core, receipt)?, core.active());
    let Some(age) = age(core, &receipt)?.filter(|age| *age < SETTLE_WITHIN) else { return Ok(Micros::ZERO) };
    receipt.check(&active, so_far)?;
    let lifetime = core.receipt_limits().lifetime;
    let until = (age + lifetime).min(OPEN_MAX);
    let reported = ReportedCost {
        until: Some(receipt.windows_at + until),
        costs: costs(&active, &receipt, so_far, false),
    };
    send(store, &active, count(&receipt, (&age.0.to_le_bytes(), reported), lifetime + lifetime)).await?;
    Ok((until - age).or_zero())
}

/// Settles an open estimate at its `actual` cost, through the pool. The pool detects a repeated settlement.
///
/// # Errors
/// See [`SettleError`].
pub async fn settle(
    core: &Core,
    store: &impl Store,
    receipt: &Receipt,
    actual: ActualCosts<'_>,
) -> Result<Settlement, SettleError> {
    let (active, is_settled) = (core.active(), age(core, receipt)?.is_some_and(|age| age < SETTLE_WITHIN));
    if is_settled {
        send(store, &active, final_count(&active, receipt, actual)).await?;
    }
    let (verdict, unknown_costs) =
        (Verdict::new(Vec::new(), 1, true), receipt.unknown_costs(&active, actual.costs));
    Ok(Settlement { is_settled, verdict, unknown_costs })
}

/// The `reported` cost for each limit of a `receipt`. In a settlement (`is_final`), a cost that the caller
/// leaves out keeps its estimate. In a progress report such a cost counts as 0. The exception is the unnamed
/// cost of a request that also had named costs, which keeps its estimate.
fn costs(
    active: &ActivePolicies,
    receipt: &Receipt,
    reported: ActualCosts<'_>,
    is_final: bool,
) -> Vec<(BucketId, i64)> {
    let (mut costs, has_names) = (Vec::new(), receipt.estimates.iter().any(|estimate| estimate.is_named));
    for shared in receipt.estimates.chunk_by(shares_cost) {
        for estimate in shared {
            let stays = is_final || has_names && !estimate.is_named;
            let kept = if stays {
                paid_by_plan_and_credit(shared).into_iter().fold(0, i64::saturating_add)
            } else {
                0
            };
            let policy = active.policy(estimate.policy).filter(|of| of.policy.window_period().is_some());
            costs.extend(policy.map(|of| (estimate.name, reported.of(&of.policy, estimate).unwrap_or(kept))));
        }
    }
    costs
}

/// The usage count that tells the pool the `actual` cost.
pub fn final_count(active: &ActivePolicies, receipt: &Receipt, actual: ActualCosts<'_>) -> Counter {
    let reported = ReportedCost { until: None, costs: costs(active, receipt, actual, true) };
    count(receipt, (b"settled", reported), REPORT_WITHIN)
}

/// Encodes a reported cost as a usage count that lasts for `ttl`. Its id derives from the receipt and
/// `purpose`.
fn count(receipt: &Receipt, (purpose, reported): (&[u8], ReportedCost), ttl: Micros) -> Counter {
    let id = |purpose| count_id((receipt.id, receipt.home), receipt.windows_at, purpose);
    let window = Window { start: receipt.windows_at, end: Micros::MAX };
    Counter {
        bucket: id(purpose),
        window,
        ttl,
        label: EstimateLabel::CostReported(id(&[]), reported).encode().into(),
    }
}

/// Writes the usage count of a reported cost to the store, from where it reaches the pool.
async fn send(store: &impl Store, active: &ActivePolicies, count: Counter) -> Result<(), SettleError> {
    let (Counter { bucket, ttl, label, .. }, refund) = (count, UsageRefund::Whole);
    let count = UsageCharge { bucket, cost: 1, is_unconditional: true, refund, ttl, label };
    let take = Take { usage: [count].into(), edition: active.overrides.edition, ..Take::default() };
    store.take(take).await.map(drop).map_err(|_| SettleError::Unavailable)
}

/// Applies the pool's correction of an open estimate (`booking`) to the buckets that have no pool. The
/// changes are queued for the store.
pub fn queue_estimate_correction(core: &Core, booking: &EstimateBooking) {
    let active = core.active();
    let cost = |BookedChange { payer, name, tokens, .. }: &BookedChange| {
        let policy = active.policies().find(|of| of.policy.name == payer.policy)?;
        let (limit, scale) = (ChargeLimit::Policy(policy.id), policy.policy.scale);
        let charge = MatchedCharge { limit, bucket: *name, cost: scale.tokens(*tokens), descriptor: 0 };
        Some(DeferredCost {
            charge,
            bucket: Some(payer.bucket),
            counter: None,
            scale,
            refill: None,
            plan: None,
        })
    };
    let costs = Vec::from_iter(booking.changes.iter().filter(|change| change.is_for_store).filter_map(cost));
    if !costs.is_empty() {
        core.backlog().update(|backlog| backlog.add(costs, None, quorate_clock::now()));
        core.backlog().has_grown.notify_one();
    }
}
