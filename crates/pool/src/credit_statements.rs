//! The monthly statements of prepaid credit:
//!
//! ```text
//! opening + bought + granted − taken back − spent − expired = closing
//! ```
//!
//! Each change of a balance goes into the month in which the pool hears of it, so an ended month never
//! changes. Months are those of UTC, and amounts are whole tokens.
//!
//! A *top-up* adds credit to a balance, and is *dated* if it expires. An *account* holds the statements of
//! one balance.

use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::customers::{CustomerId, SharedMap};
use quorate_quota::limit::{Period, Unit};
use serde::{Deserialize, Serialize};
use std::ops::Bound;
use std::sync::Arc;

/// The most monthly statements that are kept for one balance, including the current month's.
pub const MONTHS_KEPT: usize = 25;
const MONTH: Period = Period::Calendar(Unit::Month);

/// The monthly statements of all prepaid balances. Empty below feature level 11. Clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreditStatements {
    accounts: SharedMap<(CustomerId, BucketId), CreditAccount>,
    /// Whether every balance that is older than this feature has been given an account. Any further account
    /// is then for a new balance, and opens at 0.
    pub(super) knows_all: bool,
    /// The policy version whose starting credits the last scan of all customers has entered in the
    /// statements.
    pub(super) version: u64,
    /// `Some` while all customers are being scanned, with the last customer visited.
    pub(super) walk: Option<Option<CustomerId>>,
}

/// The monthly movements of one balance of prepaid credit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreditAccount {
    pub policy: Arc<str>,
    /// The customer's name, which its statements keep when it is removed.
    pub customer: Arc<str>,
    /// The month in which the statements begin, as its start time, and the opening balance of that month.
    opening: (Micros, i64),
    /// The movements of each month in which the balance has changed, by the month's start time.
    months: Vec<(Micros, Movements)>,
    /// The balance's totals at its last change.
    totals: CreditTotals,
}

/// What has changed a balance in one month. A refund makes a later month's spending smaller.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Movements {
    /// Top-ups that never expire.
    pub bought: i64,
    /// Top-ups that expire, starting credit, and operators' corrections that raised the balance.
    pub granted: i64,
    /// Top-ups that were taken back, and operators' corrections that lowered the balance.
    pub taken_back: i64,
    /// Usage whose cost is final, that is, without open estimates.
    pub spent: i64,
    /// The part of `spent` that expiring top-ups have paid.
    pub spent_dated: i64,
    pub expired: i64,
}

/// One month's statement of a prepaid balance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CreditMonth {
    pub month: Window,
    pub opening: i64,
    pub movements: Movements,
    pub closing: i64,
}

/// A balance's totals over its whole life.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CreditTotals {
    /// The sum of starting credit, top-ups and corrections.
    pub(super) given: i64,
    pub(super) spent: i64,
    pub(super) expired: i64,
    /// The unspent credit of the expiring top-ups that have not expired yet.
    pub(super) dated: i64,
}

/// A top-up. The amount is negative if it is taken back.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TopUpAmount {
    pub(super) amount: i64,
    pub(super) is_dated: bool,
}

fn add(sum: &mut i64, more: i64) {
    *sum = sum.saturating_add(more);
}

impl Movements {
    /// The movements that lead from the totals `before` to `after`. They include the top-up in the last
    /// argument.
    fn between(
        before: CreditTotals,
        after: CreditTotals,
        TopUpAmount { amount, is_dated }: TopUpAmount,
    ) -> Self {
        let unexplained = after.given.saturating_sub(before.given).saturating_sub(amount);
        let expired = after.expired.saturating_sub(before.expired);
        let dated = before.dated.saturating_add(if is_dated { amount } else { 0 });
        let (bought, granted) = if is_dated { (0, amount.max(0)) } else { (amount.max(0), 0) };
        Self {
            bought,
            granted: granted.saturating_add(unexplained.max(0)),
            taken_back: amount.min(0).saturating_add(unexplained.min(0)).saturating_neg(),
            spent: after.spent.saturating_sub(before.spent),
            spent_dated: dated.saturating_sub(expired).saturating_sub(after.dated),
            expired,
        }
    }

    fn add(&mut self, more: Self) {
        add(&mut self.bought, more.bought);
        add(&mut self.granted, more.granted);
        add(&mut self.taken_back, more.taken_back);
        add(&mut self.spent, more.spent);
        add(&mut self.spent_dated, more.spent_dated);
        add(&mut self.expired, more.expired);
    }

    /// The closing balance that these movements leave of an `opening` balance.
    fn applied_to(self, opening: i64) -> i64 {
        let gone = [self.taken_back, self.spent, self.expired].map(i64::saturating_neg);
        [self.bought, self.granted].into_iter().chain(gone).fold(opening, i64::saturating_add)
    }
}

impl CreditAccount {
    /// The account's last [`MONTHS_KEPT`] months up to the one at cluster time `now`, the oldest first.
    #[must_use]
    pub fn months(&self, now: Micros) -> Vec<CreditMonth> {
        let ((mut start, mut opening), mut all) = (self.opening, Vec::new());
        while start <= now {
            let (month, own) = (MONTH.window_at(start), self.months.iter().find(|(of, _)| *of == start));
            let movements = own.map(|(_, movements)| *movements).unwrap_or_default();
            all.push(CreditMonth { month, opening, movements, closing: movements.applied_to(opening) });
            (start, opening) = (month.end.max(start + Micros(1)), movements.applied_to(opening));
        }
        all.split_off(all.len().saturating_sub(MONTHS_KEPT))
    }

    fn book(&mut self, month: Micros, movements: Movements) {
        match self.months.last_mut() {
            Some((last, sum)) if *last >= month => sum.add(movements),
            _ => self.months.push((month, movements)),
        }
        if self.months.len() > MONTHS_KEPT {
            let (start, oldest) = self.months.remove(0);
            self.opening = (MONTH.window_at(start).end, oldest.applied_to(self.opening.1));
        }
    }
}

fn key(bucket: BucketId) -> (CustomerId, BucketId) {
    (CustomerId::in_bucket(bucket), bucket)
}

impl CreditStatements {
    /// The accounts that follow the bucket `after`, of one `customer` or of all.
    pub fn accounts(
        &self,
        customer: Option<CustomerId>,
        after: Option<BucketId>,
    ) -> impl Iterator<Item = (BucketId, &CreditAccount)> {
        let bound =
            |fill| customer.map_or(Bound::Unbounded, |id| Bound::Included((id, BucketId([fill; 16]))));
        let after = after.filter(|after| customer.is_none_or(|id| id == CustomerId::in_bucket(*after)));
        let from = after.map_or(bound(0), |after| Bound::Excluded(key(after)));
        self.accounts.range((from, bound(u8::MAX))).map(|((_, bucket), account)| (*bucket, account))
    }

    pub(super) fn erase(&mut self, customer: CustomerId) {
        for bucket in Vec::from_iter(self.accounts(Some(customer), None).map(|(bucket, _)| bucket)) {
            self.accounts.remove_cow(&key(bucket));
        }
    }

    /// All credit that a bucket had been [given](CreditTotals::given) when its balance last changed.
    pub(super) fn given(&self, bucket: BucketId) -> i64 {
        self.accounts.get(&key(bucket)).map_or(0, |account| account.totals.given)
    }

    /// Enters the change to these new `totals` of a `policy`'s bucket in the statement for cluster time
    /// `now`. The name of its `customer` is empty if the pool does not know the customer.
    pub(super) fn update(
        &mut self,
        (policy, bucket): (&Arc<str>, BucketId),
        customer: &str,
        totals: CreditTotals,
        payment: Option<TopUpAmount>,
        now: Micros,
    ) {
        let known = self.accounts.get(&key(bucket)).map(|account| account.totals);
        if known.unwrap_or_default() == totals {
            return;
        }
        let is_older = known.is_none() && payment.is_none() && !self.knows_all;
        let before = if is_older { totals } else { known.unwrap_or_default() };
        let month = MONTH.window_at(now).start;
        let opening = (month, before.given.saturating_sub(before.spent).saturating_sub(before.expired));
        let new = || CreditAccount {
            policy: Arc::clone(policy),
            customer: customer.into(),
            opening,
            months: Vec::new(),
            totals,
        };
        let account = self.accounts.get_or_insert_cow(key(bucket), new);
        account.book(month, Movements::between(before, totals, payment.unwrap_or_default()));
        account.totals = totals;
        if account.customer.is_empty() {
            account.customer = customer.into();
        }
    }

    /// Moves the movements of future months, which a wrong clock has caused, into the month of cluster time
    /// `now`.
    pub(super) fn set_back(&mut self, now: Micros) {
        let (month, all) = (MONTH.window_at(now).start, self.accounts.clone());
        for (key, account) in &all {
            let mut account = account.clone();
            let later =
                account.months.split_off(account.months.partition_point(|(start, _)| *start <= month));
            if !later.is_empty() {
                account.opening.0 = account.opening.0.min(month);
                later.into_iter().for_each(|(_, movements)| account.book(month, movements));
                self.accounts.insert_cow(*key, account);
            }
        }
    }
}
