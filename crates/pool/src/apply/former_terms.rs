//! Makes the usage row of an ended window show the plan and limit that its customer had at that time. A
//! *usage row* is what one bucket has used in one window. A customer's *terms* are its plan and its own
//! limits.

use super::customers::quota_in;
use crate::Pool;
use crate::former_terms::FormerCustomer;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::{CustomerId, CustomerTerms};
use quorate_quota::limit::Period;
use quorate_quota::policy::Policy;
use std::sync::Arc;

impl Pool {
    /// Remembers the customer's present plan and limits for its usage rows of ended windows. Call this before
    /// the customer gets the `next` terms. They count from now, or from the time when they were `due`.
    pub(super) fn keep_former_terms(
        &mut self,
        id: CustomerId,
        next: Option<&CustomerTerms>,
        customer_policies: &[Arc<Policy>],
        due: Option<Micros>,
    ) {
        let terms = self.customers().get(id).and_then(|known| known.terms.as_ref());
        let amounts = |terms: Option<&CustomerTerms>| {
            terms.map(|terms| (terms.plan.clone(), terms.limits.clone())).unwrap_or_default()
        };
        let is_counted =
            self.usage.size() > 0 || customer_policies.iter().any(|policy| policy.keeps_usage.is_some());
        if !self.former_terms.has_begun() || !is_counted || amounts(terms) == amounts(next) {
            return;
        }
        let until = due.or(self.cluster.caught_up_time()).or(self.cluster.now()).unwrap_or_default();
        let former = FormerCustomer {
            terms: terms.cloned(),
            until,
            used: self.used_in_anchored_windows(id, customer_policies, until),
        };
        for row in self.usage.rows(Some(id), None) {
            if (row.is_final || row.period.window.end <= until) && self.former_terms.shows_current_plan(&row)
            {
                self.former_terms.keep_plan(row.bucket, former.plan());
            }
        }
        self.former_terms.record(id, former);
    }

    /// The tokens that the customer has used in its running billing windows: those that count from its own
    /// start date (its anchor), and that a restart would end `now`.
    pub(super) fn used_in_anchored_windows(
        &self,
        id: CustomerId,
        customer_policies: &[Arc<Policy>],
        now: Micros,
    ) -> i64 {
        let is_on_calendar = |name: &Arc<str>| {
            customer_policies
                .iter()
                .any(|policy| policy.name == *name && policy.period().is_some_and(Period::follows_anchors))
        };
        let rows = self.usage.rows(Some(id), None);
        let running = rows.filter(|row| now < row.period.window.end && is_on_calendar(&row.period.policy));
        running.map(|row| row.used).fold(0, i64::saturating_add)
    }

    /// Gives the usage row of an ended window the plan and limit that its customer had then. They can differ
    /// from the present ones if the row was first reported after a change, or if a restart has just ended the
    /// window.
    pub(super) fn apply_former_terms(&mut self, bucket: BucketId) -> Option<()> {
        let row = self
            .usage
            .row(bucket)
            .filter(|row| !row.is_final && self.former_terms.shows_current_plan(row))?;
        let former = self.former_terms.at(CustomerId::in_bucket(bucket), row.period.window.end)?;
        let mut policies = self.limits.policies.iter().map(|(_, policy, _)| policy);
        let policy = policies.find(|policy| policy.name == row.period.policy);
        let limit =
            policy.and_then(|policy| self.customers().limit_under(policy, bucket, former.terms.as_ref()));
        self.former_terms.keep_plan(bucket, former.plan());
        self.usage.set_limit(bucket, quota_in(&limit?)?);
        Some(())
    }
}
