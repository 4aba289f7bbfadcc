//! Works out what erasing a customer loses: unbilled usage, unspent credit and debts. An operator must accept
//! this *money at stake* before the erasure is made.

use quorate_pool::{Pool, UsageRow};
use quorate_quota::limit::Period;
use quorate_server::state::{Balance, CustomerActivity, MoneyState, UnitState, amount_text};
use std::collections::BTreeMap;

/// The money that is lost by erasing a customer with these usage `rows` and the balances in this `activity`.
pub(super) fn find(pool: &Pool, rows: &[UsageRow<'_>], activity: &CustomerActivity) -> Vec<MoneyState> {
    let is_prepaid =
        |name: &str| pool.policies().any(|of| *of.policy.name == *name && of.policy.is_prepaid());
    let balances = activity.balances.iter().flat_map(|of| {
        let prepaid = is_prepaid(&of.policy);
        [unspent(of, prepaid, activity.registered), owed(of).filter(|_| prepaid)]
    });
    unbilled(pool, rows).chain(balances.flatten()).collect()
}

/// The usage that may not be billed yet, by policy. Usage rows that are final count too, since nothing
/// records which were billed. Prepaid credit does not count, because it was paid in advance.
fn unbilled(pool: &Pool, rows: &[UsageRow<'_>]) -> impl Iterator<Item = MoneyState> {
    let mut sums = BTreeMap::<(&str, bool), u64>::new();
    let ends = |row: &&UsageRow<'_>| row.period.window != Period::Never.window_at(row.period.window.start);
    for row in rows.iter().filter(|row| row.used > 0).filter(ends) {
        let sum = sums.entry((&*row.period.policy, row.is_final)).or_default();
        *sum = sum.saturating_add(row.used.unsigned_abs());
    }
    sums.into_iter().map(|((policy, is_final), amount)| {
        let unit =
            pool.policies().find(|of| *of.policy.name == *policy).and_then(|of| UnitState::of(of.policy));
        let used = amount_text(unit.as_ref(), amount);
        let text = match is_final {
            true => format!("{used} of usage of `{policy}` in final rows is lost, unless it was billed"),
            false => format!("{used} of unbilled usage of `{policy}` in open rows is lost"),
        };
        money_state(policy, (MoneyState::GIVEN_AWAY, amount, !is_final), text)
    })
}

/// The unspent credit, or the unspent top-ups of a quota, that the erasure voids.
fn unspent(of: &Balance, is_prepaid: bool, is_registered: bool) -> Option<MoneyState> {
    let (amount, exact) = match (is_prepaid, is_registered) {
        (true, true) => (of.remaining.unwrap_or(of.limit), of.remaining.is_some()),
        // A removed customer would get its unspent credit back if it were registered again.
        (true, false) => (of.top_ups.saturating_sub(of.used.unwrap_or(0).max(0).unsigned_abs()), false),
        (false, _) => (of.top_ups.min(of.remaining.unwrap_or(u64::MAX)), of.remaining.is_some()),
    };
    let what = if is_prepaid { "unspent credit" } else { "unspent top-ups" };
    let text = format!("{} of {what} of `{}` is voided", amount_text(of.unit.as_ref(), amount), of.policy);
    (amount > 0).then(|| money_state(&of.policy, (MoneyState::VOIDED, amount, exact), text))
}

fn owed(of: &Balance) -> Option<MoneyState> {
    let debt = of.debt.filter(|debt| *debt > 0)?;
    let text = format!("a debt of {} on `{}` is forgiven", amount_text(of.unit.as_ref(), debt), of.policy);
    Some(money_state(&of.policy, (MoneyState::GIVEN_AWAY, debt, true), text))
}

fn money_state(policy: &str, (effect, amount, exact): (&str, u64, bool), text: String) -> MoneyState {
    MoneyState { policy: policy.into(), effect: effect.into(), amount, customers: 1, exact, text }
}
