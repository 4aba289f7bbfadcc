//! The plans and limits (*terms*) that customers had before their last changes, so that past usage keeps the
//! plan under which it was counted.
//!
//! A *usage row* is what one bucket has used in one window, for billing. A row shows its customer's present
//! plan until both the window has ended and the customer has changed. Only then is the plan stored, so
//! customers that never change cost nothing here.
//!
//! A *restart* ends a customer's running windows and starts new ones.

use super::usage::{Usage, UsageRow};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::{CustomerId, CustomerTerms, Customers, Plan, SharedMap};
use serde::{Deserialize, Serialize};

/// The most changes of customers that are remembered. They give the plan to usage that is first reported
/// after its window has ended.
const CHANGES_MAX: u64 = 16_384;
/// A change of a customer up to this long before its restart may belong to the new subscription that the
/// restart begins.
const CHANGE_BEFORE_RESTART_MAX: Micros = Micros::seconds(600);

/// Customers' former plans and limits. Empty below feature level 8. Clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerTerms {
    /// Plans are known only for the windows that end after this cluster time.
    since: Option<Micros>,
    /// The stored plans, by bucket. Each of these buckets has a usage row whose window has ended.
    plans: SharedMap<BucketId, Plan>,
    /// Customers before their changes, by customer and change number. A customer's `until` never decreases.
    changes: SharedMap<(CustomerId, u64), FormerCustomer>,
    /// The customer of each change number.
    customers: SharedMap<u64, CustomerId>,
    last_number: u64,
}

/// A customer before one change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FormerCustomer {
    /// `None` if the customer was not registered.
    pub terms: Option<CustomerTerms>,
    /// These terms apply to the windows that end by this cluster time.
    pub until: Micros,
    /// The customer's usage, at the time of the change, in the windows that a restart would end. Set to 0 by
    /// such a restart.
    pub used: i64,
}

impl FormerCustomer {
    pub(super) fn plan(&self) -> Plan {
        self.terms.as_ref()?.plan.clone()
    }
}

impl FormerTerms {
    /// The plan to show for a usage row: the one at the end of its window, or the present one if the window
    /// still runs at cluster time `now`.
    #[must_use]
    pub fn plan_of(&self, row: &UsageRow<'_>, customer_map: &Customers, now: Micros) -> Plan {
        if let Some(plan) = self.plans.get(&row.bucket) {
            return plan.clone();
        }
        let is_known = now < row.period.window.end || self.covers(row);
        customer_map.get(CustomerId::in_bucket(row.bucket)).filter(|_| is_known)?.terms.as_ref()?.plan.clone()
    }

    pub(super) fn begin(&mut self, now: Micros) {
        self.since.get_or_insert(now);
    }

    pub(super) fn has_begun(&self) -> bool {
        self.since.is_some()
    }

    /// Whether the row's window ends after the pool began to record former plans.
    fn covers(&self, row: &UsageRow<'_>) -> bool {
        self.since.is_some_and(|since| since < row.period.window.end)
    }

    /// Whether the usage row shows its customer's present plan, because no former plan is stored for it.
    pub(super) fn shows_current_plan(&self, row: &UsageRow<'_>) -> bool {
        self.covers(row) && self.plans.get(&row.bucket).is_none()
    }

    pub(super) fn keep_plan(&mut self, bucket: BucketId, plan: Plan) {
        self.plans.insert_cow(bucket, plan);
    }

    pub(super) fn forget_row(&mut self, bucket: BucketId) {
        self.plans.remove_cow(&bucket);
    }

    pub(super) fn erase(&mut self, customer: CustomerId) {
        for key in Vec::from_iter(self.of(customer).map(|(key, _)| *key)) {
            self.changes.remove_cow(&key);
            self.customers.remove_cow(&key.1);
        }
    }

    /// Handles a set-back of cluster time to `now`: rows whose windows are running again show their
    /// customer's present plan again.
    pub(super) fn set_back(&mut self, now: Micros, usage: &Usage) {
        self.since = self.since.map(|since| since.min(now));
        let (plans, changes) = (self.plans.clone(), self.changes.clone());
        for (bucket, _) in &plans {
            if usage.row(*bucket).is_some_and(|row| now < row.period.window.end) {
                self.forget_row(*bucket);
            }
        }
        for (key, former) in changes.into_iter().filter(|(_, former)| now < former.until) {
            self.changes.insert_cow(*key, FormerCustomer { until: now, ..former.clone() });
        }
    }

    pub(super) fn record(&mut self, customer: CustomerId, former: FormerCustomer) {
        self.last_number = self.last_number.saturating_add(1);
        self.changes.insert_cow((customer, self.last_number), former);
        self.customers.insert_cow(self.last_number, customer);
        let oldest = self.last_number.saturating_sub(CHANGES_MAX);
        if let Some(customer) = self.customers.remove_cow(&oldest) {
            self.changes.remove_cow(&(customer, oldest));
        }
    }

    /// The cluster time of the customer's last remembered change, or zero.
    pub(super) fn last_change(&self, customer: CustomerId) -> Micros {
        self.of(customer).last().map_or(Micros::ZERO, |(_, former)| former.until)
    }

    /// The customer as it was in a window that ended at `end`, if it has changed since.
    pub(super) fn at(&self, customer: CustomerId, end: Micros) -> Option<&FormerCustomer> {
        self.of(customer).map(|(_, former)| former).find(|former| end <= former.until)
    }

    /// Decides, for a restart `at` this time, whether each of the customer's recent changes applies to the
    /// ending windows or only to the next ones. `used` is the usage of the ending windows.
    ///
    /// A billing system may first set the plan and then restart the customer. So a recent change belongs to
    /// the next windows if most of the usage came before it.
    pub(super) fn restart(&mut self, customer: CustomerId, at: Micros, used: i64) {
        let changes: Vec<_> = self.of(customer).map(|(key, former)| (*key, former.clone())).collect();
        let mut is_of_next = true;
        for (key, former) in changes.into_iter().rev() {
            is_of_next &= at <= former.until + CHANGE_BEFORE_RESTART_MAX
                && (0..former.used).contains(&used.saturating_sub(former.used));
            let until = if is_of_next { at } else { former.until.min(at - Micros(1)) };
            self.changes.insert_cow(key, FormerCustomer { until, used: 0, ..former });
        }
    }

    fn of(&self, customer: CustomerId) -> impl Iterator<Item = (&(CustomerId, u64), &FormerCustomer)> {
        self.changes.range((customer, 0)..=(customer, u64::MAX))
    }
}
