//! Judges one customer's quota and credit once all is settled and healed.
//!
//! - X2: credit has paid only if a quota is used up, and in an hour with room only if the other quota is.
//! - X7: the rows of both add up to what was charged, and the meter's to what was asked. The hours add up to
//!   the other quota.
//! - X8: something is withheld only from a row that is marked, and nothing once an operator has given back.
//! - X9: what the rows say is left can be spent. X5 then sees whether more can.
//! - X15: without a fault, a sole quota ends within its bound unless the credit has run out.

use super::caller::Caller;
use super::offer::{QUOTA, TURN};
use super::{HOUR, KEY, POLICIES, expiries};
use quorate_pool::{ExpiringCredit, Pool};
use quorate_quota::amount::Micros;
use quorate_quota::calendar::Window;
use quorate_quota::customers::CustomerId;
use quorate_quota::matching::bucket_id;

#[derive(Clone, Copy, Debug, Default)]
pub struct Row {
    pub used: i64,
    pub held: i64,
    pub abandoned: i64,
    pub withheld: i64,
    pub is_marked: bool,
    pub is_final: bool,
}

impl Row {
    /// A debt or a refund that a store has lost leaves a negative difference, which is no room in the row.
    pub fn is_full(&self, size: i64) -> bool {
        self.used + self.withheld.max(0) >= size
    }
}

/// The first broken rule, with the customer's history.
pub async fn close(caller: &mut Caller<'_>) -> Option<String> {
    caller.note_moved_debts(None);
    let (world, books) = (&caller.conditions.world, &caller.books);
    let (start, name) = (world.wall_start.unwrap_or_default(), caller.name);
    let rows_at = |policy, time| world.bound.with_pool(|pool| row(pool, (policy, start + time), name));
    let [quota, credit, meter] = POLICIES.map(|policy| rows_at(policy, world.time.now()));
    let hours = books.offer.hourly.map(|size| (size, [Micros::ZERO, TURN].map(|time| rows_at(HOUR, time))));
    let rows = Vec::from_iter(
        [quota, credit, meter].into_iter().chain(hours.into_iter().flat_map(|(_, rows)| rows)),
    );
    let is_marked = rows.iter().any(|row| row.is_marked);
    let charged = books.charged().filter(|_| !is_marked);
    let dated = world.bound.with_pool(|pool| pool.dated_credits(CustomerId::of(name)).next());
    let expired = dated.as_ref().map_or(0, ExpiringCredit::expired);
    let is_hour_overpaid = |(size, rows): (i64, [Row; 2])| {
        let full = rows.map(|row| row.is_full(size));
        let each = [[full[0], false], [false, full[1]]].map(|hours| books.credit_paid_in(hours).max(0));
        charged.is_some() && credit.used > each.iter().sum()
    };
    // What a closed hour is charged, the other quota may have had no room to repay.
    let is_uneven = |(_, rows): (i64, [Row; 2])| {
        let sum = rows[0].used + rows[1].used;
        !books.has_loose_refunds() && (sum < quota.used || sum > quota.used && !quota.is_full(QUOTA))
    };
    let has_given_back = caller.conditions.has_given_back.get();
    let is_billed_wrong = |charged| [quota.used + credit.used, meter.used] != charged;
    let rule = if credit.used > 0 && !quota.is_full(QUOTA) && hours.is_none_or(is_hour_overpaid) {
        Some("X2: credit has paid although the quotas have room")
    } else if caller.conditions.troubled.get().is_none()
        && hours.is_none()
        && books.has_quota_overpaid(quota.used)
    {
        Some("X15: the quota has paid beyond its bound, although there was credit")
    } else if charged.is_some_and(is_billed_wrong) {
        Some("X7: the rows differ from what was charged")
    } else if charged.is_some() && hours.is_some_and(is_uneven) {
        Some("X7: the hours do not add up to the other quota")
    } else if let Some(rule) = expiries::judge(caller, (credit.used, expired), charged.is_some()) {
        Some(rule)
    } else if rows.iter().any(|row| row.withheld != 0 && (has_given_back || !row.is_marked)) {
        Some("X8: the books do not balance")
    } else {
        let left = |size: i64, row: Row| (size - row.used - row.withheld.max(0)).max(0);
        let in_plan =
            hours.iter().fold(left(QUOTA, quota), |least, (size, rows)| least.min(left(*size, rows[1])));
        let is_spent = caller.spend(in_plan + left(books.credit() - expired, credit)).await;
        // What the pool has beyond its books would pass now.
        let has_more = caller.spend(QUOTA / 8).await && expired > 0 && !is_marked;
        let is_bound = caller.conditions.is_strict == [true; 2];
        let too_much = (has_more && is_bound).then_some("X11: what has expired can be spent");
        if is_spent { too_much } else { Some("X9: what is left cannot be spent") }
    };
    caller
        .books
        .failure(rule)
        .map(|failure| format!("{failure}\n  the rows were {rows:?}\n  and the dates {dated:?}"))
}

/// A policy's row in the window that has this cluster `time`.
pub fn row(pool: &Pool, (policy, time): (&str, Micros), customer: &str) -> Row {
    let mut rows = pool.usage().rows(Some(CustomerId::of(customer)), None);
    let now = pool.cluster().time(pool.raft_time()).unwrap_or_default();
    let has_time = |window: Window| (window.start..window.end).contains(&time);
    let Some(row) = rows.find(|row| &*row.period.policy == policy && has_time(row.period.window)) else {
        // A gap may have taken all of it.
        let name = CustomerId::of(customer).mark(bucket_id(policy, [(KEY, customer)]));
        let withheld = pool.policies().find(|view| &*view.policy.name == policy).and_then(|view| {
            let window = view.policy.window_at(time).filter(|window| now < window.end)?;
            pool.lacking(view.id, view.policy.window_bucket(name, window.start)?, window)
        });
        let is_marked = pool.usage_gaps().all().next().is_some();
        return Row { withheld: withheld.unwrap_or_default().0, is_marked, ..Row::default() };
    };
    Row {
        used: row.used,
        held: row.held,
        abandoned: row.abandoned,
        is_final: row.is_final,
        withheld: pool.statements().of(&row).map_or(0, |found| found.difference.0),
        is_marked: row.is_incomplete
            || pool.usage_gaps().marking(&row, (Some(Micros::ZERO), None), now).next().is_some(),
    }
}
