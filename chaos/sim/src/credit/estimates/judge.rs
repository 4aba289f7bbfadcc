//! Judges one customer once all its estimates have ended, and all is healed.
//!
//! - O1: each admitted estimate is open, and in the end no row holds anything.
//! - O2: nobody pays more than its calls have confirmed, whatever the faults.
//! - O3: a row that is not marked has all that was confirmed.
//! - O4: a settlement is taken however late, and `abandoned` has exactly what dead callers have left.
//! - O5: signs of life keep an estimate open. O6: its rows are not final meanwhile.
//! - O7: promotions pay for the calls before their dates, at their true cost, and for no others.
//! - X2, X8 and X9 of the [closing](super::super::closing), for a sole quota.

use super::super::caller::passes_soon;
use super::super::closing::{Row, row};
use super::super::offer::{NEVER_REACHED, TURN};
use super::super::{Conditions, HOUR, KEY, POLICIES};
use super::Customer;
use super::call::Call;
use quorate_limiter::calls;
use quorate_pool::ExpiringCredit;
use quorate_quota::amount::Micros;
use quorate_quota::customers::CustomerId;
use std::fmt::Write as _;

/// A call that begins this near to a promotion's date may be on either side of it.
const NEAR: Micros = Micros::seconds(4);

/// The first broken rule, with the customer's history.
pub async fn close(conditions: &Conditions, customer: &Customer<'_>) -> Option<String> {
    let (world, Customer { name, offer, calls }) = (&conditions.world, customer);
    let start = world.wall_start.unwrap_or_default();
    let rows_at = |policy, time| world.bound.with_pool(|pool| row(pool, (policy, start + time), name));
    let [quota, credit, meter] = POLICIES.map(|policy| rows_at(policy, world.time.now()));
    let hours = [Micros::ZERO, TURN].map(|time| rows_at(HOUR, time));
    let rows = [quota, credit, meter, hours[0], hours[1]];
    let is_marked = rows.iter().any(|row| row.is_marked);
    let sum =
        |of: fn(&Call) -> [i64; 2]| [0, 1].map(|end| calls.iter().map(|call| of(call)[end]).sum::<i64>());
    let ([least, most], abandoned) = (sum(|call| call.confirmed), sum(Call::abandoned));
    let bills = |of: fn(&Row) -> i64| [of(&quota) + of(&credit), of(&meter)];
    let dated = world.bound.with_pool(|pool| pool.dated_credits(CustomerId::of(name)).next());
    let expired = dated.as_ref().map_or(0, ExpiringCredit::expired);
    let is_abandoned_right = |tokens: &i64| (abandoned[0]..=abandoned[1]).contains(tokens);
    let left = |size: i64, row: Row| (size - row.used - row.withheld.max(0)).max(0);
    let rest = left(offer.quota, quota) + left(offer.bought, credit);
    let rule = if let Some(rule) = calls.iter().find_map(|call| call.failure) {
        rule
    } else if rows.iter().any(|row| row.held != 0) {
        "O1: a row holds an estimate that has ended"
    } else if bills(|row| row.used).iter().any(|used| *used > most) || hours[0].used + hours[1].used > most {
        "O2: the customer pays more than its calls have confirmed"
    } else if !is_marked && bills(|row| row.used).iter().any(|used| *used < least) {
        "O3: the rows lack a confirmed cost, and are not marked"
    } else if !is_marked && !bills(|row| row.abandoned).iter().all(is_abandoned_right) {
        "O4: `abandoned` is not what dead callers have left"
    } else if offer.quota == 0 && conditions.troubled.get().is_none() && !are_dates_kept(customer, expired) {
        "O7: promotions have not paid for the calls before their dates"
    } else if rows.iter().any(|row| row.withheld != 0 && !row.is_marked) {
        "X8: the books do not balance"
    } else if offer.hourly.is_some() {
        return None;
    } else if credit.used > 0 && !quota.is_full(offer.quota) {
        "X2: credit has paid although the quota has room"
    } else if rest > 0
        && !passes_soon(async || world.regions[0].call((KEY, name), rest, calls::Call::CHECK).await).await
    {
        "X9: what is left cannot be spent"
    } else {
        return None;
    };
    let mut told =
        format!("{rule}\n  {name} has {offer:?}\n  the rows were {rows:?}\n  and the dates {dated:?}");
    calls.iter().for_each(|call| _ = write!(told, "\n  {call:?}"));
    Some(told)
}

/// Whether what has `expired` fits the calls of a `customer` whose credit pays for all.
fn are_dates_kept(Customer { offer, calls, .. }: &Customer<'_>, expired: i64) -> bool {
    let past = || offer.promotions.iter().filter(|of| of.expires < NEVER_REACHED);
    // Each pays what the earlier ones have left of the calls before its date.
    let paid = |(end, margin): (usize, Micros)| {
        let before = |date| calls.iter().filter(move |call| call.began < date + margin);
        let spending = |date| before(date).map(|call| call.confirmed[end]).sum();
        past().fold(0, |paid, of| i64::min(paid + of.amount, spending(of.expires)))
    };
    let [least, most] = [(0, -NEAR), (1, NEAR)].map(paid);
    // A debt takes what would expire.
    let debt =
        calls.iter().map(|call| call.confirmed[1]).sum::<i64>() - offer.credit_at(NEVER_REACHED - NEAR);
    (least..=most.max(debt)).contains(&(past().map(|of| of.amount).sum::<i64>() - expired))
}
