//! Moves tokens between a plan and its credit, after one of them has proved unable to take its part.
//!
//! Reports, refunds, checks under `charge: always` and what a settlement adds are [divided by a
//! reading](credit::divide_by_reading), and the store takes them whatever it finds. So calls that overlap all
//! count on the same tokens.
//!
//! | they all count on | those that come too late | which is mended |
//! | --- | --- | --- |
//! | what credit has paid | find no room for their refund there | at once: the plan gets it |
//! | the plan's last tokens, in any region | leave a debt that no lease pays | a second later: credit takes it over |
//! | the same, or tokens that are out of reach | would be denied, if they are checks | at once, if credit has enough |
//! | a plan that Redis could not check | leave such a debt once Redis has them | a second later: credit takes it over |
//!
//! What credit takes over is an advance. So the plan repays if that was too much, as when a refund is on its
//! way.

use super::charge::{ChargeRule, Kind, LineCharge, Portion};
use super::line::{Line, Stored};
use super::order::{Order, Payers, Step};
use super::policy::active::ActivePolicies;
use super::relief::deferred;
use super::state::Core;
use super::state::link::Link;
use super::state::plan_debts::{DebtPayer, PlanDebt};
use super::steps::{matching, sources};
use super::{attempt, credit};
use crate::charge::Duty;
use crate::state::deferred_cost::DeferredCost;
use crate::steps::usage;
use futures::future::join_all;
use quorate_bugs::{Bug, planted};
use quorate_clock as clock;
use quorate_quota::amount::Tokens;
use quorate_quota::customers::CustomerId;
use quorate_quota::matching::MatchedCharge;
use quorate_store::{ReceiptHome, ReceiptStep, Store};
use std::convert::Infallible;
use std::time::Duration;

/// The most debts in flight.
const PAGE: usize = 64;
/// The pause before each pass over the debts.
const PAUSE: Duration = Duration::from_millis(250);

/// Whether a credit had no room for its part of a refund.
pub fn has_dropped_refund(order: &Order<'_>) -> bool {
    order.is_answered() && order.lines.iter().any(|line| dropped(line).is_positive())
}

fn dropped(line: &Line<'_>) -> Tokens {
    let stored = line.stored().filter(|_| line.advance.is_some());
    stored.map_or(Tokens::ZERO, |stored| stored.overflow.min(-line.cost()))
}

/// Gives the plan what credit had no room for. Another refund has returned that part already, in place of
/// tokens that the plan had paid. The `order` then reads as if it had been divided that way.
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
        // The refund has taken all of credit's part out of its advance.
        let mut advance = alone(credit, tokens);
        (advance.kind, advance.counter) = (Kind::Unlimited, advance.advance.take());
        // A retry of the refund must find the same division.
        let paid_for_id = credit.portion.as_ref().and_then(|portion| portion.paid_for_id);
        advance.portion = Some(Box::new(Portion { paid_for_id, ..Portion::default() }));
        charges.push(advance);
        let passed = report_or_defer(core, store, charges, own_step(core, credit)).await;
        sources::divide(order, payers, order.lines[payers.first].cost() - tokens);
        change_stored(&mut order.lines[payers.credit], |got| Stored { overflow: Tokens::ZERO, ..got });
        if let Some(passed) = passed {
            note_passed(order, payers, &passed);
        }
    }
}

/// Gives credit the part of a settlement's refund that its quotas had no room for. Credit has taken that part
/// of the estimate over since.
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
            (own_step(core, &order.lines[payers.credit]), order_to_move(order, &[(payers, -tokens)]));
        // A quota that had room for more has got too much.
        for (quota, dropped) in passed.lines.iter_mut().zip(dropped) {
            sources::assign(quota, (tokens - dropped).or_zero(), Duty::Pays);
        }
        let charges = passed
            .lines
            .iter()
            .map(|line| LineCharge { rule: ChargeRule::Reported, ..LineCharge::clone(line) });
        Box::pin(report_or_defer(core, store, charges.collect(), step)).await;
        for quota in &mut order.lines[payers.quotas()] {
            change_stored(quota, |got| Stored { overflow: (got.overflow - tokens).or_zero(), ..got });
        }
        sources::divide(order, payers, order.lines[payers.first].cost() + tokens);
    }
}

/// Notes the debts that the backlog's `costs` have left on quotas with credit behind them. The store has just
/// answered them in this `order`.
pub fn note_deferred_debts(core: &Core, order: &Order<'_>, costs: &[DeferredCost]) {
    let active = core.active();
    let found = |matched: &MatchedCharge| {
        let mut charge = matching::resolve(core, &active, MatchedCharge { cost: Tokens(1), ..*matched })?;
        usage::label_anew(&mut charge);
        Some(DebtPayer {
            matched: *matched,
            bucket: charge.bucket(),
            size: charge.size(),
            counter: charge.counter,
        })
    };
    for line in order.limited().filter(|line| line.cost().is_positive() && !order.is_skipped()) {
        let own = costs.iter().find(|cost| cost.bucket == Some(line.bucket()) && !cost.plan.is_empty());
        let peak = sources::debt_of(line);
        if let Some(payers) =
            own.filter(|_| peak.is_positive()).and_then(|of| of.plan.iter().map(found).collect())
        {
            let due = clock::now() + sources::LEASED_WITHIN;
            core.plan_debts().add(PlanDebt { payers, charged: line.cost(), peak, due });
        }
    }
}

/// Gives the quotas of an `order` the store's answer to what was `passed` on to them.
fn note_passed(order: &mut Order<'_>, payers: Payers, passed: &Order<'_>) {
    for (ordinal, at) in payers.quotas().enumerate() {
        let Some(&later) = passed.lines[ordinal].stored() else { continue };
        let merged = |got: Stored| Stored { overflow: got.overflow + later.overflow, ..later };
        change_stored(&mut order.lines[at], merged);
        order.note_used(at, passed.used_of(ordinal));
    }
}

fn change_stored(line: &mut Line<'_>, change: impl FnOnce(Stored) -> Stored) {
    if let Some(&stored) = line.stored() {
        *line = line.presuming(change(stored));
    }
}

/// What each plan lacks of a check that it denies, and has been charged for.
pub fn excesses(order: &Order<'_>) -> Vec<(Payers, Tokens)> {
    let lacking = |quota: &Line<'_>| {
        let stored = quota.stored().filter(|_| quota.denies())?;
        Some((quota.must_leave() - stored.level).min(quota.cost()))
    };
    let of_plan =
        |payers: Payers| Some((payers, order.lines[payers.quotas()].iter().filter_map(lacking).max()?));
    order.backed_plans().filter_map(of_plan).filter(|(_, tokens)| tokens.is_positive()).collect()
}

/// The order that moves the `excesses` of a `check` from its plans to their credits, if those have enough.
pub fn order_to_move<'a>(check: &Order<'a>, excesses: &[(Payers, Tokens)]) -> Order<'a> {
    let conditional = |line: &Line<'a>| {
        let mut charge = LineCharge { rule: ChargeRule::Fitting, ..LineCharge::clone(line) };
        charge.portion.iter_mut().for_each(|portion| portion.whole = Tokens::ZERO);
        charge
    };
    let charges = excesses.iter().flat_map(|(payers, _)| &check.lines[payers.all()]).map(conditional);
    // The advance must last as long as the check's receipt, which only the check itself may leave.
    let mut order = Order { step: check.step.clone(), ..Order::of(charges) };
    for (payers, (_, tokens)) in order.with_credit().into_iter().zip(excesses) {
        sources::divide(&mut order, payers, -*tokens);
    }
    Order { step: None, ..order }
}

/// Moves to credit the debts that no lease has paid in time. Runs until it is dropped.
pub async fn move_debts(core: &Core, store: &impl Store) -> Infallible {
    loop {
        core.plan_debts().any().await;
        tokio::time::sleep(PAUSE).await;
        // Only the pool knows whether the plan has room.
        if core.link() != Link::Up || planted(Bug::PlanKeepsDebt) {
            continue;
        }
        for page in core.plan_debts().take_due(clock::now()).chunks(PAGE) {
            let open = join_all(page.iter().map(|debt| move_debt(core, store, debt))).await;
            for (debt, tokens) in page.iter().zip(open).filter(|(_, tokens)| tokens.is_positive()) {
                let due = clock::now() + sources::LEASED_WITHIN;
                core.plan_debts().add(PlanDebt { charged: tokens, peak: tokens, due, ..debt.clone() });
            }
            tokio::task::yield_now().await;
        }
    }
}

/// Lets credit pay what the plan lacks of a `debt`, as far as its balance reaches. Returns the part that a
/// lease may yet pay.
async fn move_debt(core: &Core, store: &impl Store, debt: &PlanDebt) -> Tokens {
    let active = core.active();
    let Some((mut order, payers)) = order_for(core, &active, debt) else { return Tokens::ZERO };
    let Ok((reading, _, sights)) = credit::read_balances(core, store, &order, payers).await else {
        return debt.tokens();
    };
    let left = |at: usize| credit::left(&reading, &sights, at);
    let owed = |at: usize| sources::debt_of(&reading.lines[at]).min(debt.tokens());
    let most_owed = payers.quotas().map(owed).fold(Tokens::ZERO, Tokens::max);
    let lacking = payers.quotas().map(|at| owed(at).min(-left(at))).fold(Tokens::ZERO, Tokens::max);
    let moved = lacking.min(left(payers.credit));
    if moved.is_positive() {
        let step = own_step(core, &order.lines[payers.credit]);
        order.step = Some(Step::of(step));
        sources::divide(&mut order, payers, -moved);
        let charges = order.lines.iter().map(|line| LineCharge::clone(line)).collect();
        report_or_defer(core, store, charges, step).await;
    }
    most_owed - lacking
}

/// The plan and its credit, without a cost. `None` if a window has ended or a quota has changed, since the
/// balances then say nothing of the `debt`.
fn order_for<'a>(core: &Core, active: &'a ActivePolicies, debt: &PlanDebt) -> Option<(Order<'a>, Payers)> {
    let resolve = |found: &DebtPayer| {
        let charge = matching::resolve(core, active, found.matched)?;
        let charge = LineCharge { rule: ChargeRule::Reported, counter: found.counter.clone(), ..charge };
        (charge.window().is_some() && charge.bucket() == found.bucket).then_some(charge)
    };
    let mut charges = debt.payers.iter().map(resolve).collect::<Option<Vec<_>>>()?;
    let (credit, quotas) = charges.split_last_mut()?;
    let is_unchanged = |(quota, found): (&LineCharge<'_>, &DebtPayer)| {
        quota.size() == found.size && active.credit_of(quota.policy.id) == Some(credit.policy.id)
    };
    quotas.iter().zip(&debt.payers).all(is_unchanged).then_some(())?;
    sources::join(quotas, credit, None);
    let payers = Payers { first: 0, credit: quotas.len() };
    Some((Order::of(charges), payers))
}

/// The step of a report that the daemon makes by itself, for the customer of this `credit`.
fn own_step(core: &Core, credit: &Line<'_>) -> ReceiptStep {
    let home = ReceiptHome::Alone(CustomerId::in_bucket(credit.name));
    ReceiptStep { home, ..core.new_receipt() }
}

/// Reports `charges` that nobody will repeat. `None` if the store fails, and they wait in the backlog.
async fn report_or_defer<'a>(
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
