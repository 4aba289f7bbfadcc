//! Corrects how a cost was divided between a plan and its credit, after one of them proves unable to take its
//! part.
//!
//! A *plan* is the quotas whose `then` names one prepaid credit, which pays once they are used up. An *order*
//! is one request inside the limiter, with one *line* for each limit that it matches. The *store* is the
//! region's Redis, or its in-memory substitute. An *advance* is what credit has paid in a quota's place.
//!
//! Some costs are [divided by reading the balances first](super::credit::divide_by_reading), and then charged
//! unconditionally: reports, refunds, checks under `charge: always`, and what a settlement adds. So
//! concurrent calls may all count on the same tokens.
//!
//! | they all count on | those that come too late | which is mended |
//! | --- | --- | --- |
//! | what credit has paid | find no room for their refund there | at once: the plan gets it |
//! | the plan's last tokens, in any region | leave a debt that no lease pays | a second later, by `take_over` |
//! | the plan's last or unreachable tokens | would be denied, if they are checks | at once, if credit has enough |

use super::attempt;
use super::charge::{ChargeKind, ChargeRule, LineCharge, PayerState, Portion};
use super::fallback::deferred;
use super::line::{Line, StoreAnswer};
use super::order::{Order, Payers};
use super::state::Core;
use super::steps::sources;
use quorate_quota::amount::Tokens;
use quorate_quota::customers::CustomerId;
use quorate_store::{ReceiptCustomer, ReceiptStep, Store};

/// Whether a credit had no room for its part of a refund.
pub fn has_dropped_refund(order: &Order<'_>) -> bool {
    order.is_answered() && order.lines.iter().any(|line| dropped(line).is_positive())
}

/// The part of a refund that this credit's bucket had no room for.
fn dropped(line: &Line<'_>) -> Tokens {
    let stored = line.stored().filter(|_| line.advance.is_some());
    stored.map_or(Tokens::ZERO, |stored| stored.overflow.min(-line.cost()))
}

/// Refunds to the plan the part of a refund that its credit had no room for. This happens when a concurrent
/// refund has refilled the credit first. Updates the `order` as if the refund had been divided that way.
pub async fn pass_refunds_on<'a>(core: &Core, store: &impl Store, order: &mut Order<'a>) {
    for payers in order.with_credit() {
        let (credit, tokens) = (&order.lines[payers.credit], dropped(&order.lines[payers.credit]));
        if !tokens.is_positive() {
            continue;
        }
        let alone = |line: &Line<'a>, cost| {
            let mut charge = LineCharge { portion: None, ..LineCharge::clone(line) };
            charge.matched.cost = cost;
            charge
        };
        let mut charges = Vec::from_iter(order.lines[payers.quotas()].iter().map(|of| alone(of, -tokens)));
        // The refund has taken credit's whole part out of its advance, so add back what credit had no room
        // for.
        let mut advance = alone(credit, tokens);
        (advance.kind, advance.counter) = (ChargeKind::Unlimited, advance.advance.take());
        // A retry of the refund must find the same division.
        let paid_for_id = credit.portion.as_ref().and_then(|portion| portion.paid_for_id);
        advance.portion = Some(Box::new(Portion { paid_for_id, ..Portion::default() }));
        charges.push(advance);
        let passed = report_or_defer(core, store, charges, new_report_step(core, credit)).await;
        sources::divide(order, payers, order.lines[payers.first].cost() - tokens);
        change_stored(&mut order.lines[payers.credit], |got| StoreAnswer { overflow: Tokens::ZERO, ..got });
        if let Some(passed) = passed {
            note_passed(order, payers, &passed);
        }
    }
}

/// Refunds to credit the part of a settlement's refund that its quotas had no room for. This happens when
/// credit has meanwhile paid that part of the estimate.
pub async fn pass_refunds_to_credit(core: &Core, store: &impl Store, order: &mut Order<'_>) {
    for payers in order.with_credit() {
        let dropped =
            |quota: &Line<'_>| quota.stored().map_or(Tokens::ZERO, |got| got.overflow.min(-quota.cost()));
        let dropped = Vec::from_iter(order.lines[payers.quotas()].iter().map(dropped));
        let tokens = dropped.iter().copied().fold(Tokens::ZERO, Tokens::max);
        let tokens = tokens.min(sources::paid_by_credit(order, payers.credit).0);
        if !tokens.is_positive() {
            continue;
        }
        let (step, mut passed) =
            (new_report_step(core, &order.lines[payers.credit]), order_to_move(order, &[(payers, -tokens)]));
        // A quota that had room for more of the refund has got too much, so charge it the difference.
        for (quota, dropped) in passed.lines.iter_mut().zip(dropped) {
            sources::assign(quota, (tokens - dropped).or_zero(), PayerState::Pays);
        }
        let charges = passed
            .lines
            .iter()
            .map(|line| LineCharge { rule: ChargeRule::Reported, ..LineCharge::clone(line) });
        Box::pin(report_or_defer(core, store, charges.collect(), step)).await;
        for quota in &mut order.lines[payers.quotas()] {
            change_stored(quota, |got| StoreAnswer { overflow: (got.overflow - tokens).or_zero(), ..got });
        }
        sources::divide(order, payers, order.lines[payers.first].cost() + tokens);
    }
}

/// Updates the quotas of an `order` with the store's answer to the refund that was `passed` on to them.
fn note_passed(order: &mut Order<'_>, payers: Payers, passed: &Order<'_>) {
    for (ordinal, at) in payers.quotas().enumerate() {
        let Some(&later) = passed.lines[ordinal].stored() else { continue };
        let merged = |got: StoreAnswer| StoreAnswer { overflow: got.overflow + later.overflow, ..later };
        change_stored(&mut order.lines[at], merged);
        order.note_used(at, passed.used_of(ordinal));
    }
}

fn change_stored(line: &mut Line<'_>, change: impl FnOnce(StoreAnswer) -> StoreAnswer) {
    if let Some(&stored) = line.stored() {
        *line = line.with_answer(change(stored));
    }
}

/// The tokens that each plan was charged beyond what it had. Only plans that were charged unconditionally,
/// and that deny the order, are listed.
pub fn excesses(order: &Order<'_>) -> Vec<(Payers, Tokens)> {
    let lacking = |quota: &Line<'_>| {
        let stored = quota.stored().filter(|_| quota.denies())?;
        Some((quota.must_leave() - stored.level).min(quota.cost()))
    };
    let of_plan =
        |payers: Payers| Some((payers, order.lines[payers.quotas()].iter().filter_map(lacking).max()?));
    order.plans_covered_by_credit().filter_map(of_plan).filter(|(_, tokens)| tokens.is_positive()).collect()
}

/// Builds the order that refunds each plan's excess and charges it to the plan's credit. The store admits
/// that order only if the credits have enough.
pub fn order_to_move<'a>(check: &Order<'a>, excesses: &[(Payers, Tokens)]) -> Order<'a> {
    let conditional = |line: &Line<'a>| {
        let mut charge = LineCharge { rule: ChargeRule::Fitting, ..LineCharge::clone(line) };
        charge.portion.iter_mut().for_each(|portion| portion.whole = Tokens::ZERO);
        charge
    };
    let charges = excesses.iter().flat_map(|(payers, _)| &check.lines[payers.all()]).map(conditional);
    // Borrow the check's receipt operation, so that the advance's counter lasts as long as the receipt. Only
    // the check itself may store that receipt, so the operation is removed again below.
    let mut order = Order { step: check.step.clone(), ..Order::of(charges) };
    for (payers, (_, tokens)) in order.with_credit().into_iter().zip(excesses) {
        sources::divide(&mut order, payers, -*tokens);
    }
    Order { step: None, ..order }
}

/// The store operation that issues a new receipt id, for a charge that the daemon itself makes for the
/// customer of this `credit`.
pub fn new_report_step(core: &Core, credit: &Line<'_>) -> ReceiptStep {
    let home = ReceiptCustomer::Alone(CustomerId::in_bucket(credit.name));
    ReceiptStep { home, ..core.new_receipt() }
}

/// Charges the store with `charges` that no caller will send again. If the store fails, queues them for later
/// and returns `None`.
pub async fn report_or_defer<'a>(
    core: &Core,
    store: &impl Store,
    charges: Vec<LineCharge<'a>>,
    step: ReceiptStep,
) -> Option<Order<'a>> {
    let reported = attempt::report(core, store, charges.clone(), step).await.ok();
    if reported.is_none() {
        let order = Order::of(charges);
        deferred::defer(core, &order, order.lines.iter(), Some(step));
    }
    reported
}
