//! Credit takes over what a quota was charged without having it.
//!
//! A report, or what a settlement adds, is [divided by a reading](credit::divide_by_reading) and then charged
//! unconditionally. Calls that overlap, here or in other regions, all count on the same last tokens of the
//! plan. Those that come too late leave a debt in their store, which no lease pays.
//!
//! The daemon moves that part of its own charges to credit, as an advance. So if it moves too much, as when
//! a refund is on its way, the quota repays.

use super::charge::{ChargeRule, LineCharge};
use super::credit;
use super::order::{Order, Payers};
use super::policy::active::ActivePolicies;
use super::state::Core;
use super::state::link::Link;
use super::state::plan_debts::{FoundPayer, PlanDebt};
use super::steps::{matching, sources};
use futures::future::join_all;
use quorate_bugs::{Bug, planted};
use quorate_clock as clock;
use quorate_quota::amount::Tokens;
use quorate_quota::customers::CustomerId;
use quorate_store::{ReceiptHome, Store};
use std::convert::Infallible;
use std::time::Duration;

/// The most debts in flight.
const PAGE: usize = 64;
/// The pause before each pass over the debts.
const PAUSE: Duration = Duration::from_millis(250);

/// Runs until it is dropped.
pub async fn run(core: &Core, store: &impl Store) -> Infallible {
    loop {
        core.plan_debts().any().await;
        tokio::time::sleep(PAUSE).await;
        // Only the pool knows whether the plan has room.
        if core.link() != Link::Up || planted(Bug::PlanKeepsDebt) {
            continue;
        }
        for page in core.plan_debts().take_due(clock::now()).chunks(PAGE) {
            let open = join_all(page.iter().map(|debt| take_over(core, store, debt))).await;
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
async fn take_over(core: &Core, store: &impl Store, debt: &PlanDebt) -> Tokens {
    let active = core.active();
    let Some((mut order, payers)) = order_for(core, &active, debt) else { return Tokens::ZERO };
    let Ok((reading, sights)) = credit::read_balances(core, store, &order, payers).await else {
        return debt.tokens();
    };
    let left = |at: usize| credit::left(&reading, &sights, at);
    let owed = |at: usize| sources::debt_of(&reading.lines[at]).min(debt.tokens());
    let most_owed = payers.quotas().map(owed).fold(Tokens::ZERO, Tokens::max);
    let lacking = payers.quotas().map(|at| owed(at).min(-left(at))).fold(Tokens::ZERO, Tokens::max);
    let moved = lacking.min(left(payers.credit));
    if moved.is_positive() {
        let home = ReceiptHome::Alone(CustomerId::in_bucket(order.lines[payers.credit].name));
        let step = credit::own_step(core, home);
        order.step = Some(Box::new(step));
        sources::divide(&mut order, payers, -moved);
        let charges = order.lines.iter().map(|line| LineCharge::clone(line)).collect();
        credit::report_surely(core, store, charges, step).await;
    }
    most_owed - lacking
}

/// The plan and its credit, without a cost. `None` if a window has ended or a quota has changed, since the
/// balances then say nothing of the `debt`.
fn order_for<'a>(core: &Core, active: &'a ActivePolicies, debt: &PlanDebt) -> Option<(Order<'a>, Payers)> {
    let resolve = |found: &FoundPayer| {
        let charge = matching::resolve(core, active, found.matched)?;
        let charge = LineCharge { rule: ChargeRule::Reported, counter: found.counter.clone(), ..charge };
        (charge.window().is_some() && charge.bucket() == found.bucket).then_some(charge)
    };
    let mut charges = debt.payers.iter().map(resolve).collect::<Option<Vec<_>>>()?;
    let (credit, quotas) = charges.split_last_mut()?;
    let is_unchanged = |(quota, found): (&LineCharge<'_>, &FoundPayer)| {
        quota.size() == found.size && active.credit_of(quota.policy.id) == Some(credit.policy.id)
    };
    quotas.iter().zip(&debt.payers).all(is_unchanged).then_some(())?;
    sources::join(quotas, credit, None);
    let payers = Payers { first: 0, credit: quotas.len() };
    Some((Order::of(charges), payers))
}
