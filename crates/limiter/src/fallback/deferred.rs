//! `on_store_failure: allow_and_count`: requests pass while the store is down, and are charged afterwards.
//!
//! An *order* is one request inside the limiter, with one *line* for each limit that it matches. The *store*
//! is the region's Redis, or its in-memory substitute. The *backlog* holds the costs that were admitted while
//! the store was down. A *receipt* is the store's record of a request id, by which it recognizes a retry or a
//! settlement. A *plan* is the quotas whose `then` names one prepaid credit, which pays once they are used
//! up.
//!
//! Each cost waits in the daemon's backlog until `catch_up` has reported it. A store that is back may still
//! lack tokens through no fault of the tenant, which [`recovery`] makes up for.

use super::recovery;
use crate::charge::ChargeRule;
use crate::line::Line;
use crate::order::{EstimateStep, Order, Payers};
use crate::state::Core;
use crate::state::backlog::Deferral;
use crate::state::deferred_cost::{DeferredCost, LimitRefill};
use crate::steps::estimates;
use crate::steps::sources;
use quorate_clock as clock;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::matching::MatchedCharge;
use quorate_store::{ReceiptOutcome, ReceiptStep, Store, StoreError};

/// Adds a decided request's costs to the backlog if the store is down. Shortly after a data loss, adds them
/// to this daemon's own count of admitted tokens instead. `step` is the operation on the request's receipt,
/// if it is to have one.
pub fn count(core: &Core, order: &Order<'_>, is_allowed: bool, step: Option<ReceiptStep>) -> Deferral {
    let charged = order.lines.iter().filter(|line| line.is_stored() && !line.is_idle());
    let used =
        charged.filter(|line| line.is_deferrable() && (is_allowed || line.rule != ChargeRule::Fitting));
    if !order.is_store_down() {
        if order.is_answered() && !order.is_skipped() && core.recovery().follows_loss() {
            recovery::count(core, used);
        }
        return Deferral::None;
    }
    let is_counted_locally = order.limited().any(|line| line.stored().is_some());
    let is_repeated = order.is_report() && !is_counted_locally && !order.is_complete_once_deferred();
    if is_repeated || order.lines.iter().any(|line| line.is_undivided_refund()) {
        return Deferral::None;
    }
    defer(core, order, used, step.filter(|_| is_allowed || order.is_report()))
}

/// Keeps a refund from the store while the charge that it refunds is still in the backlog. The store's bucket
/// would have no room for the refund, and drop it. A request that also charges something is not held back,
/// since it needs the store's verdict.
///
/// # Errors
/// The refund must be deferred, as if the store were still down.
pub fn hold_back_early_refund(core: &Core, order: &Order<'_>) -> Result<(), StoreError> {
    let refunds = || order.lines.iter().filter(|line| line.is_deferrable() && line.whole_cost().0 < 0);
    let charges = || order.lines.iter().any(|line| line.whole_cost().is_positive());
    if refunds().next().is_none() || charges() || !order.is_served_without_store() {
        return Ok(());
    }
    let mut keys = refunds().map(|line| cost_of(line, clock::now()).key());
    match core.backlog().update(|backlog| keys.any(|key| backlog.has_unsent_quota_charge(key))) {
        true => Err(StoreError::Unavailable),
        false => Ok(()),
    }
}

/// Divides a retry's cost between plan and credit as the original request's was, if the original is in the
/// backlog. The two may have failed at different steps, and the retry's receipt must list what is really
/// charged.
pub fn repeat_division(core: &Core, order: &mut Order<'_>) {
    let plans = order.with_credit();
    let step = order.step.as_deref().filter(|_| !plans.is_empty());
    let Some(costs) = step.and_then(|step| core.backlog().update(|backlog| backlog.costs_of(step))) else {
        return;
    };
    let paid_by = |line: &Line<'_>| {
        let mut charges = costs
            .iter()
            .filter(|cost| !cost.counts_open_estimate())
            .map(|cost| &cost.charge)
            .filter(|charge| charge.cost.is_positive());
        let charge = charges.find(|of| (of.bucket, of.descriptor) == (line.name, line.matched.descriptor));
        charge.map(|charge| charge.cost.min(line.whole_cost()))
    };
    for payers in plans {
        let credit = &order.lines[payers.credit];
        let left_by_credit = paid_by(credit).map(|paid| credit.whole_cost() - paid);
        let in_plan = left_by_credit.or_else(|| order.lines[payers.quotas()].iter().find_map(paid_by));
        if let Some(tokens) = in_plan.filter(|_| credit.whole_cost().is_positive()) {
            sources::divide(order, payers, tokens);
        }
    }
}

/// Adds a settlement to the backlog if the store is down, or if the store may lack the receipt only because
/// it was down.
pub fn settle(core: &Core, store: &impl Store, order: &Order<'_>, step: ReceiptStep) -> Deferral {
    let counted = order.lines.iter().filter(|line| line.is_deferrable());
    if order.receipt == Some(ReceiptOutcome::Applied) && core.recovery().follows_loss() {
        recovery::count(core, counted.clone());
    }
    let is_lost = || order.receipt == Some(ReceiptOutcome::Absent) && core.recovery().is_under_way(store);
    match (order.is_store_down() || is_lost()) && order.is_complete_once_deferred() {
        true => defer(core, order, counted, Some(step)),
        false => Deferral::None,
    }
}

/// Adds the costs of these `lines` of an `order` to the backlog, or notes that it has no room.
pub fn defer<'c, 'p: 'c>(
    core: &Core,
    order: &Order<'p>,
    lines: impl Iterator<Item = &'c Line<'p>> + Clone,
    step: Option<ReceiptStep>,
) -> Deferral {
    let now = clock::now();
    let mut costs: Vec<_> = lines.clone().flat_map(|line| costs_of(line, now)).collect();
    costs.extend(
        order.with_credit().into_iter().filter_map(|of| of_plan(core, (order, of), lines.clone(), now)),
    );
    costs.extend(step.and(lines.clone().next()).into_iter().flat_map(|line| of_estimate(order, line, now)));
    if costs.is_empty() {
        return Deferral::None;
    }
    let has_usage = costs.iter().any(|cost| cost.counter.is_some());
    let deferral = core.backlog().update(|backlog| backlog.add(costs, step, now));
    match deferral {
        Deferral::None => {
            core.metrics().deferred_dropped.inc();
            if has_usage {
                core.gaps().add();
            }
        }
        Deferral::Remembered(ReceiptOutcome::Found(_)) => {}
        Deferral::Summed | Deferral::Remembered(_) => recovery::count(core, lines),
    }
    core.backlog().has_grown.notify_one();
    deferral
}

/// The backlog entries for a line: its cost and, for credit that pays in a quota's place, a second entry that
/// only counts that payment.
fn costs_of(line: &Line<'_>, now: Micros) -> impl Iterator<Item = DeferredCost> + use<> {
    let cost = cost_of(line, now);
    let advance = line.advance.clone().filter(|_| !cost.is_zero());
    let advance =
        advance.map(|counter| DeferredCost { bucket: None, counter: Some(counter), ..cost.clone() });
    std::iter::once(cost).chain(advance)
}

/// The backlog entries that open or close the order's open estimate (a charge that is billed only once it is
/// settled). They are filed under the policy of `line`, which may be any deferred line.
fn of_estimate(order: &Order<'_>, line: &Line<'_>, now: Micros) -> Vec<DeferredCost> {
    let Some(step) = order.step.as_deref() else { return Vec::new() };
    let waiting = order.lines.iter().filter(|line| line.is_deferrable() || line.is_idle());
    let reported = match &step.estimate {
        Some(EstimateStep::Close(Some(reported))) => Some(((**reported).clone(), 1)),
        _ => None,
    };
    let as_cost = |(counter, count)| {
        let mut cost = cost_of(line, now);
        cost.charge.cost = line.scale().tokens(count);
        DeferredCost { bucket: None, counter: Some(Box::new(counter)), refill: None, ..cost }
    };
    estimates::counter(step, waiting).into_iter().chain(reported).map(as_cost).collect()
}

/// The backlog entry that records what a plan's quotas are charged, so that credit can later pay any excess.
/// `None` if no quota of `payers` is among the deferred `lines`, or if the order only moves tokens between
/// plan and credit.
fn of_plan<'c, 'p: 'c>(
    core: &Core,
    (order, payers): (&Order<'p>, Payers),
    mut lines: impl Iterator<Item = &'c Line<'p>>,
    now: Micros,
) -> Option<DeferredCost> {
    let quota =
        lines.find(|line| order.lines[payers.quotas()].iter().any(|quota| quota.name == line.name))?;
    let cost =
        Some(cost_of(quota, now)).filter(|cost| !cost.is_zero() && quota.whole_cost() != Tokens::ZERO)?;
    let plan = sources::charged_plan(core, order, payers)?;
    Some(DeferredCost { bucket: None, counter: None, plan: Some(Box::new(plan)), ..cost })
}

fn cost_of(line: &Line<'_>, now: Micros) -> DeferredCost {
    DeferredCost {
        charge: MatchedCharge { bucket: line.name, cost: line.cost_to_take(), ..line.matched },
        bucket: line.is_limited().then(|| line.bucket()),
        counter: line.counter.clone(),
        scale: line.scale(),
        plan: None,
        refill: line.policy.policy.window_period().is_none().then(|| LimitRefill::of(&line.policy, now)),
    }
}
