//! `on_store_failure: allow_and_count`: requests pass while the store is down, and are charged afterwards.
//!
//! Each `cost` waits in the daemon's `backlog` until `catch_up` has reported it. A store that is back may
//! still lack tokens through no fault of the tenant, which `recovery` makes up for.

mod backlog;
mod catch_up;
mod cost;
pub(super) mod recovery;
#[cfg(test)]
mod tests;

pub(super) use catch_up::run;

use super::charge::{PendingCharge, Usage};
use super::lock;
use super::shared::Core;
use super::take::TakeOutcome;
use crate::clock;
use crate::quota::policy::OnStoreFailure;
use crate::store::{ReceiptOutcome, ReceiptStep, Store};
use backlog::Backlog;
use cost::DeferredCost;
use recovery::Recovery;
use std::sync::Mutex;
use tokio::sync::Notify;

/// What a daemon has admitted without its store.
#[derive(Default)]
pub(super) struct Deferred {
    backlog: Mutex<Backlog>,
    has_grown: Notify,
    recovery: Recovery,
}

/// What became of a request's costs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Deferral {
    /// They are not in the backlog.
    None,
    /// They were added to their buckets' sums.
    Summed,
    /// They wait with their receipt, or those of an earlier request with its id do.
    Remembered(ReceiptOutcome),
}

/// Whether the charge is deferred if the store fails.
pub(super) fn applies(pending: &PendingCharge<'_>) -> bool {
    let policy = &pending.policy.policy;
    policy.on_store_failure == OnStoreFailure::AllowAndCount && policy.permits().is_none()
}

/// Whether a report or a settlement is complete once it is deferred. Otherwise its caller must repeat it.
pub(super) fn completes(charges: &[PendingCharge<'_>]) -> bool {
    let mut limited = charges.iter().filter(|pending| pending.is_limited());
    charges.iter().any(applies) && limited.all(|pending| pending.policy.policy.on_store_failure.allows())
}

/// Counts a decided request. `step` is its receipt's, if it is to have one.
pub(super) fn count(
    core: &Core,
    charges: &[PendingCharge<'_>],
    outcome: &TakeOutcome,
    is_allowed: bool,
    step: Option<ReceiptStep>,
) -> Deferral {
    let is_report = charges.iter().any(|pending| pending.usage == Usage::Reported);
    let limited = charges.iter().filter(|pending| pending.is_limited() && applies(pending));
    let used = limited.filter(|pending| is_allowed || pending.usage != Usage::Fitting);
    match outcome {
        TakeOutcome::Store(taken) if !taken.is_skipped() => {
            core.deferred().recovery.count_if_recovering(used);
            Deferral::None
        }
        TakeOutcome::StoreDown(_, None) if is_report && !completes(charges) => Deferral::None,
        TakeOutcome::StoreDown(..) => defer(core, used, step.filter(|_| is_allowed || is_report)),
        _ => Deferral::None,
    }
}

/// Counts a settlement. It is deferred if the store is down, or may lack the receipt only because it was.
pub(super) fn settle(
    core: &Core,
    store: &impl Store,
    charges: &[PendingCharge<'_>],
    outcome: &TakeOutcome,
    step: ReceiptStep,
) -> Deferral {
    let (deferred, counted) = (core.deferred(), charges.iter().filter(|pending| applies(pending)));
    if let TakeOutcome::Store(taken) = outcome {
        if taken.receipt == Some(ReceiptOutcome::Applied) {
            deferred.recovery.count_if_recovering(counted.clone());
        }
        if taken.receipt != Some(ReceiptOutcome::Absent) || !recovery::is_under_way(core, store) {
            return Deferral::None;
        }
    }
    if completes(charges) { defer(core, counted, Some(step)) } else { Deferral::None }
}

fn defer<'c, 'p: 'c>(
    core: &Core,
    charges: impl Iterator<Item = &'c PendingCharge<'p>> + Clone,
    step: Option<ReceiptStep>,
) -> Deferral {
    let (deferred, now) = (core.deferred(), clock::now());
    let costs: Vec<_> = charges.clone().map(|pending| DeferredCost::of(pending, now)).collect();
    if costs.is_empty() {
        return Deferral::None;
    }
    let deferral = update(core, |backlog| backlog.add(costs, step, now));
    match deferral {
        Deferral::None => drop(core.metrics().deferred_dropped.inc()),
        Deferral::Remembered(ReceiptOutcome::Found(_)) => {}
        Deferral::Summed | Deferral::Remembered(_) => deferred.recovery.count(charges),
    }
    deferred.has_grown.notify_one();
    deferral
}

/// Changes the backlog, and its metric with it.
fn update<T>(core: &Core, change: impl FnOnce(&mut Backlog) -> T) -> T {
    let mut backlog = lock(&core.deferred().backlog);
    let result = change(&mut backlog);
    core.metrics().deferred_charges.set(i64::try_from(backlog.len()).unwrap_or(i64::MAX));
    result
}
