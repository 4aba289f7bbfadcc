//! Sends the backlog to the store: the costs that `on_store_failure: allow_and_count` admitted while the
//! store was down. Each *report* is one store call with some of those costs.
//!
//! The *store* is the region's Redis, or its in-memory substitute. A *receipt* is the store's record of a
//! request id, by which it recognizes a retry or a settlement. A *settlement* replaces a request's estimated
//! cost with its actual cost.

mod file;

pub use file::BacklogFile;

use self::file::InheritedReports;
use super::charge::{ChargeKind, ChargeRule, LineCharge};
use super::fallback::lost_receipts::{self, SettlementOrigin};
use super::line::Line;
use super::order::Order;
use super::policy::active::ActivePolicies;
use super::state::Core;
use super::state::backlog::BacklogCall;
use super::state::deferred_cost::DeferredCost;
use super::state::plan_debts::PlanDebt;
use super::steps::{matching, usage};
use super::{attempt, settle_lost};
use futures::future::join_all;
use quorate_clock as clock;
use quorate_quota::amount::Micros;
use quorate_store::{ReceiptAction, ReceiptOutcome, ReceiptStep, Store, StoreError};
use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::sleep;

/// The most backlog reports that are sent concurrently, in one round.
const ROUND_MAX: usize = 64;
/// The pause after a round in which the store took no report.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// With an empty backlog, the pause between attempts to remove its file.
const REMOVE_AFTER: Duration = Duration::from_secs(1);
/// How long a settlement or refund waits for the store to get the original charge, which may be in another
/// daemon's backlog.
const CHARGE_WITHIN: Micros = Micros::seconds(3);
/// The reports of a round reach the store within this time, or are refused as late.
const SENT_WITHIN: Micros = Micros::seconds(15);

/// The outcome of sending backlog reports, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Delivery {
    Done,
    /// The store answers, but does not yet have the charges that the reports settle or refund.
    Waiting,
    StoreAway,
}

/// Sends the backlog to the store until `stop` is ready, and then saves the rest in the `file`.
pub async fn run(core: &Core, store: &impl Store, mut file: BacklogFile, stop: impl Future) {
    tokio::select! {
        biased;
        _ = stop => {}
        never = deliver_all(core, store, &mut file) => match never {},
    }
    file.close(core).await;
}

async fn deliver_all(core: &Core, store: &impl Store, file: &mut BacklogFile) -> Infallible {
    loop {
        while core.has_backlog() {
            match save_and_send(core, store, file).await {
                Delivery::Done => tokio::task::yield_now().await,
                Delivery::Waiting => {
                    if file.is_due(core) {
                        begin_sending(core, store, file).await;
                    }
                    sleep(RETRY_AFTER).await;
                }
                Delivery::StoreAway => {
                    file.save(core).await;
                    sleep(RETRY_AFTER).await;
                }
            }
        }
        core.backlog().is_unsaved.store(false, Ordering::Relaxed);
        if file.exists() {
            file.remove(core).await;
        }
        tokio::select! {
            biased;
            () = core.backlog().has_grown.notified() => {}
            () = sleep(REMOVE_AFTER), if file.exists() => {}
        }
    }
}

/// Brings the backlog file up to date and sends one round of reports. Sends nothing while the file lists
/// costs as unsent, because after a crash the next daemon would send those again.
async fn save_and_send(core: &Core, store: &impl Store, file: &mut BacklogFile) -> Delivery {
    if file.is_sending() {
        file.seal_sums(core).await;
    } else if !file.holds_costs() {
        file.empty().await;
    } else if file.may_begin_sending() {
        begin_sending(core, store, file).await;
    }
    if file.holds_costs() {
        core.recovery().note_backlog(store);
        return Delivery::StoreAway;
    }
    let Ok(may_count_twice) = double_count_test(core, store, file.inherited()).await else {
        return Delivery::StoreAway;
    };
    let lacked_room = AtomicBool::new(false);
    let delivery = send_round(core, store, may_count_twice, &lacked_room).await;
    if lacked_room.into_inner() {
        file.empty().await;
    }
    delivery
}

/// Issues a *witness* receipt, and saves the backlog to the file with the witness's id. The reports may then
/// be sent: while the store has the witness, it also has their receipts, and ignores repeats.
async fn begin_sending(core: &Core, store: &impl Store, file: &mut BacklogFile) {
    let witness = core.new_receipt();
    match send(core, store, &[], witness).await {
        Ok(Some(ReceiptOutcome::Applied)) => file.begin_sending(core, witness.id).await,
        Ok(_) => file.empty().await,
        Err(_) => {}
    }
}

/// Returns a predicate that is true for reports that could be charged twice. An earlier daemon may have sent
/// those, and the store may have forgotten their receipts.
async fn double_count_test<'a>(
    core: &Core,
    store: &impl Store,
    inherited: Option<&'a InheritedReports>,
) -> Result<impl Fn(&BacklogCall) -> bool + Sync + 'a, StoreError> {
    let mut sent_within = None;
    if let Some(InheritedReports { witness, .. }) = inherited {
        let read = ReceiptStep { id: *witness, action: ReceiptAction::Read, ..core.new_receipt() };
        if let Some(ReceiptOutcome::Found(found)) = send(core, store, &[], read).await? {
            sent_within = Some(found.age);
        }
    }
    let cluster_time = core.time().now();
    Ok(move |BacklogCall { step, .. }: &BacklogCall| {
        let lifetime = if step.kept == quorate_store::ReceiptRetention::Briefly {
            ReceiptStep::BRIEF_LIFETIME
        } else {
            step.limits.lifetime
        };
        // A settlement uses the receipt of the original request, so its age counts from that request.
        let age = match step.action {
            ReceiptAction::Settle => {
                sent_within.zip(cluster_time).map(|(age, now)| age.max(now - step.windows_at))
            }
            _ => sent_within,
        };
        let is_remembered = age.is_some_and(|age| age + SENT_WITHIN < lifetime);
        !is_remembered && inherited.is_some_and(|inherited| inherited.reports.contains(&step.id))
    })
}

/// Sends one round of reports, and returns the best outcome.
#[cfg(test)]
pub async fn round(core: &Core, store: &impl Store) -> Delivery {
    send_round(core, store, |_| false, &AtomicBool::new(false)).await
}

/// Sends one round of reports, and returns the best outcome. Drops the reports that `may_count_twice`, and
/// sets `lacked_room` if the store had no room for a receipt.
async fn send_round(
    core: &Core,
    store: &impl Store,
    may_count_twice: impl Fn(&BacklogCall) -> bool,
    lacked_room: &AtomicBool,
) -> Delivery {
    let reports = core.backlog().update(|backlog| backlog.take_for_sending(ROUND_MAX, || core.new_receipt()));
    let (dropped, reports): (Vec<_>, Vec<_>) = reports.into_iter().partition(may_count_twice);
    drop_reports(core, &dropped);
    core.recovery().note_backlog(store);
    let sent = reports.into_iter().map(|mut report| async move {
        let delivery = deliver(core, store, &mut report, lacked_room).await.unwrap_or(Delivery::StoreAway);
        let is_done = delivery == Delivery::Done;
        core.backlog()
            .update(|backlog| if is_done { backlog.done(&report) } else { backlog.requeue(report) });
        delivery
    });
    let idle = if dropped.is_empty() { Delivery::Waiting } else { Delivery::Done };
    join_all(sent).await.into_iter().min().unwrap_or(idle)
}

fn drop_reports(core: &Core, reports: &[BacklogCall]) {
    if reports.iter().flat_map(|report| &*report.costs).any(|cost| cost.counter.is_some()) {
        quorate_logging::warn!(
            "deferred charges are dropped, because Redis no longer knows whether the last daemon sent them"
        );
        core.gaps().add();
    }
    for report in reports {
        core.metrics().deferred_dropped.inc();
        core.backlog().update(|backlog| backlog.done(report));
    }
}

/// Sends one report to the store, unless it must wait for the charge that it settles or refunds.
async fn deliver(
    core: &Core,
    store: &impl Store,
    report: &mut BacklogCall,
    lacked_room: &AtomicBool,
) -> Result<Delivery, StoreError> {
    if refund_precedes_charge(core, store, report).await? && may_wait(report) {
        return Ok(Delivery::Waiting);
    }
    let (for_pool, costs): (Vec<_>, Vec<_>) =
        report.costs.iter().cloned().partition(DeferredCost::is_for_pool);
    let mut outcome = send(core, store, &costs, report.step).await?;
    if outcome == Some(ReceiptOutcome::Absent) {
        if may_wait(report) {
            return Ok(Delivery::Waiting);
        }
        if !for_pool.is_empty() {
            // The receipt is lost, and only the pool knows whether the estimate was settled before the loss.
            send(core, store, &for_pool, ReceiptStep { home: report.step.home, ..core.new_receipt() })
                .await?;
            return Ok(Delivery::Done);
        }
        let active = core.active();
        let lines = Order::of(deferred_costs_as_charges(core, &active, &report.costs)?).lines;
        outcome = settle_lost::settle(core, store, (&lines, report.step), SettlementOrigin::Backlog).await?;
    }
    if report.step.action == ReceiptAction::Settle
        && lost_receipts::no_room_as_applied(outcome) == Some(ReceiptOutcome::Applied)
    {
        core.settled().note(&report.step);
    }
    lacked_room.fetch_or(outcome == Some(ReceiptOutcome::NoRoom), Ordering::Relaxed);
    Ok(Delivery::Done)
}

/// Whether a report may go on waiting for the charge that it settles or refunds. Call this when the store
/// lacks that charge: the first call starts the wait.
fn may_wait(report: &mut BacklogCall) -> bool {
    let now = clock::now();
    now < *report.absent_since.get_or_insert(now) + CHARGE_WITHIN
}

/// Whether the report refunds more than the store shows as spent. The store would drop that part, although
/// the original charge may still be in another daemon's backlog.
async fn refund_precedes_charge(
    core: &Core,
    store: &impl Store,
    report: &BacklogCall,
) -> Result<bool, StoreError> {
    if report.refunds().next().is_none() || !core.replicas().are_expected() {
        return Ok(false);
    }
    let active = core.active();
    let refunds = Order::of(deferred_costs_as_charges(core, &active, &report.costs)?).lines;
    let mut read = Order { lines: refunds.iter().map(Line::as_reading).collect(), ..Order::of([]) };
    attempt::first_of_any_order(core, store, &mut read).await?;
    let lacks_room = |(at, refund): (usize, &Line<'_>)| {
        let used = read.used_of(at).map(|used| refund.scale().tokens(used));
        let spent = used.or(read.lines[at].stored().map(|stored| stored.cap - stored.level));
        refund.counted_window().is_some() && spent.is_some_and(|spent| spent < -refund.cost())
    };
    Ok(refunds.iter().enumerate().any(lacks_room))
}

/// Turns backlog costs into unconditional charges under the `active` policies. Costs whose policy has been
/// removed are left out.
fn deferred_costs_as_charges<'a>(
    core: &Core,
    active: &'a ActivePolicies,
    costs: &[DeferredCost],
) -> Result<Vec<LineCharge<'a>>, StoreError> {
    if !active.is_known() || active.awaits_store {
        return Err(StoreError::Unavailable);
    }
    let (now, mut charges) = (clock::now(), Vec::with_capacity(costs.len()));
    let costs = costs.iter().filter(|cost| cost.plan.is_none());
    for cost in costs.filter(|cost| cost.charge.policy().is_none_or(|id| active.policy(id).is_some())) {
        let charge = matching::resolve(core, active, cost.charge).ok_or(StoreError::Unavailable)?;
        let mut charge = LineCharge { rule: ChargeRule::Reported, counter: cost.counter.clone(), ..charge };
        charge.matched.cost = match cost.owed(now) {
            owed if charge.scale() == cost.scale => owed,
            owed => charge.scale().tokens(cost.scale.count(owed)),
        };
        if cost.bucket != Some(charge.bucket()) {
            // The window has ended, so only its usage changes.
            charge.kind = ChargeKind::Unlimited;
        }
        usage::label_if_unlabelled(&mut charge);
        charges.push(charge);
    }
    Ok(charges)
}

/// Charges backlog `costs` to the store under the receipt in `step`, and returns the store's outcome for that
/// receipt.
async fn send(
    core: &Core,
    store: &impl Store,
    costs: &[DeferredCost],
    step: ReceiptStep,
) -> Result<Option<ReceiptOutcome>, StoreError> {
    let active = core.active();
    let order = attempt::report(core, store, deferred_costs_as_charges(core, &active, costs)?, step).await?;
    for cost in costs.iter().filter(|_| !order.is_skipped()) {
        let debt = cost.plan.clone().map(|plan| PlanDebt::deferred(*plan, cost.charge.cost));
        debt.into_iter().for_each(|debt| core.plan_debts().add(debt));
    }
    Ok(order.receipt)
}
