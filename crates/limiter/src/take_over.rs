//! A background task that moves a plan's debt to its prepaid credit. Such a debt comes from unconditional
//! charges that ran concurrently, or that passed while the store was down.
//!
//! A *plan* is the quotas whose `then` names one prepaid credit, which pays once they are used up. *Usage* is
//! the count of tokens for billing, which the store keeps beside the bucket and reports to the Raft log. A
//! *settlement* replaces a request's estimated cost with its actual cost.
//!
//! | the quota's window | its debt is |
//! | --- | --- |
//! | still runs | its debt in the store, as far as no lease can pay that |
//! | has ended | its usage beyond its size. The usage row is kept from becoming final meanwhile. |
//!
//! A settlement cannot know what was moved out of an ended window. So an estimate is normally moved only once
//! it is settled. It is moved earlier only if its window still runs and it was not admitted during a store
//! outage.
//!
//! If credit has paid too much, as when two regions see the same excess, the plan repays it later.

use super::charge::{ChargeRule, LineCharge};
use super::credit;
use super::judge::View;
use super::order::{Order, OrderStep, Payers};
use super::policy::active::ActivePolicies;
use super::redivide::{new_report_step, report_or_defer};
use super::state::Core;
use super::state::link::Link;
use super::state::plan_debts::{DebtPayer, PlanDebt};
use super::steps::{matching, past, sources, usage};
use futures::future::join_all;
use quorate_bugs::{Bug, planted};
use quorate_clock as clock;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::usage::PaidQuotaWindow;
use quorate_store::{Content, DataFile, Store, Written};
use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

/// The most customers whose debts are moved concurrently.
const PAGE: usize = 64;
/// The pause before each pass over the debts.
const PAUSE: Duration = Duration::from_millis(250);
/// This long after a debt arose, the Raft log has the usage that other regions charged at the same time.
const LOGGED_WITHIN: Micros = Micros::seconds(5);
/// A window's usage row does not become final until at least this long after the window's last receipt has
/// expired. After a charge that a store outage has delayed, it stays open for `OPEN_AFTER_CHARGE`.
const OPEN_AFTER_RECEIPTS: Micros = Micros::seconds(5);
const OPEN_AFTER_CHARGE: Micros = Micros::seconds(30);

/// Moves to credit the debts that no lease has paid in time. Runs until it is dropped.
pub async fn run(core: &Core, store: &impl Store) -> Infallible {
    let debts = core.plan_debts();
    loop {
        debts.any().await;
        tokio::time::sleep(PAUSE).await;
        // Only the pool knows whether the plan has room.
        let is_cut_off = core.link() != Link::Up;
        if (is_cut_off || core.has_backlog()) && !core.pool().is_replica() {
            debts.set_charged_at(clock::now());
        }
        if is_cut_off || planted(Bug::PlanKeepsDebt) {
            continue;
        }
        let mut due = debts.take_due(clock::now());
        due.sort_by_key(|debt| (debt.plan.customer(), debt.plan.end()));
        // Move one customer's debts one after another, since they share a balance and may share a window.
        let by_customer = Vec::from_iter(due.chunk_by(|a, b| a.plan.customer() == b.plan.customer()));
        for page in by_customer.chunks(PAGE) {
            join_all(page.iter().map(|own| move_debts(core, store, own))).await;
            tokio::task::yield_now().await;
        }
        debts.end_pass();
    }
}

async fn move_debts(core: &Core, store: &impl Store, debts: &[PlanDebt]) {
    for debt in debts.iter().filter(|debt| debt.tokens().is_positive()) {
        let rest = move_debt(core, store, debt).await;
        if rest.is_positive() {
            core.plan_debts().add(debt.reduced_to(rest));
        }
    }
}

/// Charges credit with the part of a `debt` that the plan cannot pay, as far as the credit's balance allows.
/// Returns the tokens that are still uncertain, and must be examined again.
async fn move_debt(core: &Core, store: &impl Store, debt: &PlanDebt) -> Tokens {
    let active = core.active();
    let Some(now) = core.time().now().filter(|_| active.is_known()) else { return debt.tokens() };
    let has_ended = debt.plan.end() <= now;
    if has_ended && may_be_final(core, debt, now) {
        return Tokens::ZERO;
    }
    // The backlog may have further charges of the plan, or their refunds.
    if debt.is_deferred && core.has_backlog() || has_ended && now < debt.plan.refundable_until {
        return debt.tokens();
    }
    let Some((mut order, payers)) = order_for(core, &active, debt, now) else { return Tokens::ZERO };
    for quota in order.lines[payers.quotas()].iter().filter(|_| has_ended || debt.is_deferred) {
        core.pool().refresh(quota.policy.id, quota.bucket(), Micros::ZERO).await;
    }
    let Ok((reading, _, views)) = credit::read_balances(core, store, &order, payers).await else {
        return debt.tokens();
    };
    let lacks = payers.quotas().map(|at| lack_of(core, (&reading, &views), at, (debt, has_ended)));
    let QuotaDebt { at_least, at_most } = lacks.fold(QuotaDebt::default(), |a, b| QuotaDebt {
        at_least: a.at_least.max(b.at_least),
        at_most: a.at_most.max(b.at_most),
    });
    let moved = at_least.min(credit::tokens_left(&reading, &views, payers.credit));
    if moved.is_positive() {
        let step = new_report_step(core, &order.lines[payers.credit]);
        order.step = Some(OrderStep::of(step));
        sources::divide(&mut order, payers, -moved);
        let mut charges = Vec::from_iter(order.lines.iter().map(|line| LineCharge::clone(line)));
        charges.iter_mut().for_each(usage::label_if_unlabelled);
        report_or_defer(core, store, charges, step).await;
    }
    at_most - at_least
}

/// Whether a usage row of the `debt` may become final before a move at cluster time `now` reaches it. The
/// tokens would then be billed twice: in that row, and to the credit.
fn may_be_final(core: &Core, debt: &PlanDebt, now: Micros) -> bool {
    let is_late = now >= debt.plan.end() + core.receipt_limits().lifetime + OPEN_AFTER_RECEIPTS;
    is_late && clock::now() >= debt.charged_at + OPEN_AFTER_CHARGE
        || debt.plan.quotas().iter().any(|quota| core.pool().is_final(quota.found.payer.bucket))
}

/// The lower and upper bound of one quota's debt.
#[derive(Clone, Copy, Default)]
struct QuotaDebt {
    at_least: Tokens,
    /// The most that the debt can be. This includes tokens that a lease or a settlement may yet cover, and
    /// usage that the Raft log may not have yet.
    at_most: Tokens,
}

/// The part of a `debt` that the quota in line `at` cannot pay, by a `reading` of its plan. `has_ended` says
/// whether one of the plan's windows has ended.
fn lack_of(
    core: &Core,
    (reading, views): (&Order<'_>, &[View]),
    at: usize,
    (debt, has_ended): (&PlanDebt, bool),
) -> QuotaDebt {
    let (quota, payer, tokens) = (&reading.lines[at], &debt.plan.payers[at], debt.tokens());
    let (scale, logged) = (quota.scale(), core.pool().usage_elsewhere(quota.bucket()));
    let used = reading.used_of(at).zip(logged).map(|(here, logged)| here.saturating_add(logged.used));
    let size = sources::paid_for(quota).map_or(Tokens::ZERO, |found| scale.tokens(found.size));
    let (lacking, open) = if quota.is_limited() {
        let (owed, left) = (sources::debt_of(quota).min(tokens), credit::tokens_left(reading, views, at));
        // If the quota has been lowered since the charges, the resulting shortfall is not their debt.
        let shrunk = (scale.tokens(payer.found.size) - size).or_zero();
        (owed.min(-left - shrunk), owed - owed.min(-left).or_zero())
    } else if quota.counter.is_none() {
        (tokens - size - payer.corrected, Tokens::ZERO)
    } else {
        let excess = used.map(|used| scale.tokens(used) - size - payer.corrected);
        let may_grow = excess.is_none() || clock::now() < debt.charged_at + LOGGED_WITHIN;
        (excess.unwrap_or_default(), if may_grow { tokens } else { Tokens::ZERO })
    };
    // Usage that the Raft log does not have yet may be an unsettled estimate too.
    let unsettled = logged
        .filter(|_| has_ended || debt.is_deferred)
        .map_or(0, |logged| used.map_or(0, |used| used.saturating_sub(logged.settled)).max(logged.held));
    let at_least = (lacking - scale.tokens(unsettled)).min(tokens).or_zero();
    QuotaDebt { at_least, at_most: (lacking.or_zero() + open).min(tokens) }
}

/// An order without a cost for the `debt`'s quotas and credit, in the debt's windows. `None` if they are no
/// longer one plan.
fn order_for<'a>(
    core: &Core,
    active: &'a ActivePolicies,
    debt: &PlanDebt,
    now: Micros,
) -> Option<(Order<'a>, Payers)> {
    let resolved = debt.plan.payers.iter().map(|payer| resolve(core, active, payer, now));
    let (mut charges, ended): (Vec<_>, Vec<_>) = resolved.collect::<Option<_>>()?;
    let (credit, quotas) = charges.split_last_mut()?;
    quotas.iter().all(|quota| active.credit_of(quota.policy.id) == Some(credit.policy.id)).then_some(())?;
    sources::join(quotas, credit, None);
    for (portion, ended) in quotas.iter_mut().flat_map(|quota| &mut quota.portion).zip(ended) {
        portion.ended = ended.map(Box::new);
    }
    let payers = Payers { first: 0, credit: quotas.len() };
    Some((Order::of(charges), payers))
}

/// Rebuilds the `payer`'s charge under the `active` policies. Also returns its window, if that has ended by
/// cluster time `now`. `None` if the policy no longer counts in the same way, or a restart of the customer's
/// subscription has cut the window short.
fn resolve<'a>(
    core: &Core,
    active: &'a ActivePolicies,
    payer: &DebtPayer,
    now: Micros,
) -> Option<(LineCharge<'a>, Option<PaidQuotaWindow>)> {
    let DebtPayer { matched, found, scale, label, .. } = payer;
    let (window, bucket, mut ended) = (found.window, found.payer.bucket, None);
    let mut charge = matching::resolve(core, active, *matched)
        .filter(|charge| charge.window().is_some() && charge.scale() == *scale)?;
    if charge.bucket() != bucket {
        (past::window_at(active, &charge, window.start)? == (window, bucket)).then_some(())?;
        // The plan may have grown after the charge, and have been used up to that size.
        let size =
            active.policy_for_bucket(charge.policy.shared, bucket, Some(window.start), matched.quota());
        let size = LineCharge { policy: size, ..charge.clone() }.size();
        ended = Some(PaidQuotaWindow { size: found.size.max(scale.count(size)), ..found.clone() });
        past::move_to(&mut charge, (window, bucket), now);
        charge.matched.bucket = bucket;
    }
    charge.counter.iter_mut().for_each(|counter| counter.label = label.clone().into());
    Some((LineCharge { rule: ChargeRule::Reported, ..charge }, ended))
}

/// The file in which a daemon that is stopping leaves its plans' debts for the next daemon. The default value
/// is for a daemon without a disk.
#[derive(Debug, Default)]
pub struct DebtFile(Option<DataFile>);

impl DebtFile {
    /// Opens the file, and moves the debts that the last daemon has left into `core`.
    pub fn open(core: &Core, data_dir: &Path) -> Self {
        let file = DataFile::new(data_dir, "plan-debts");
        if let Content::Value(debts) = file.read::<Vec<PlanDebt>>()
            && file.write_now(&Content::Absent) == Written::Durably
        {
            debts.into_iter().for_each(|debt| core.plan_debts().add(debt));
            core.plan_debts().set_charged_at(clock::now());
        }
        Self(Some(file))
    }

    /// Saves the remaining debts for the next daemon. Call this once [`run`] has been dropped.
    pub async fn close(self, core: &Core) {
        let (active, mut debts) = (core.active(), core.plan_debts().take_due(Micros::MAX));
        // A debt's usage labels hold its customer's name, so drop the debts of erased customers. Every debt
        // has a customer, since only customers have credit.
        let is_customer = |id| active.customers.customer_map.get(id).is_some();
        debts.retain(|debt| !active.is_known() || debt.plan.customer().is_some_and(is_customer));
        let is_saved = match &self.0 {
            _ if debts.is_empty() => true,
            Some(file) => file.write(Content::of(&debts)).await == Written::Durably,
            None => false,
        };
        if !is_saved {
            quorate_logging::warn!(
                plans = debts.len(),
                "this daemon stops before it knows whether some plans were exceeded, so they keep any excess"
            );
        }
    }
}
