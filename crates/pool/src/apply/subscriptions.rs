//! Restarts customers, and protects their starting credit. A *restart* ends a customer's running quota
//! windows and begins new ones now, as for a new subscription. *Starting credit* is the prepaid credit that
//! comes with a plan. A customer keeps it even if the plan later offers less.

use crate::Pool;
use crate::customers::CustomerEventKind;
use crate::entry::{CustomerRefusal, LEVEL_SUBSCRIPTIONS, PolicyOutcome, Restart, UsageCount, UsageReport};
use crate::resets::RESET_TEXT_MAX;
use quorate_quota::amount::{MICROS_PER_SECOND, Micros};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::customers::{CreditOwner, Customer, CustomerId, Customers, Plan, starting_credit};
use quorate_quota::policy::Policy;
use quorate_quota::usage::UsagePeriod;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

impl Pool {
    pub(super) fn restart(&mut self, restart: &Restart) -> Result<PolicyOutcome, CustomerRefusal> {
        let (customer_map, id) = (self.limits.customers.customer_map(), CustomerId::of(&restart.customer));
        let known =
            customer_map.get(id).filter(|known| *known.name == *restart.customer && known.terms.is_some());
        let known = known.ok_or(CustomerRefusal::Unknown)?;
        if restart.id.len() > RESET_TEXT_MAX {
            return Err(CustomerRefusal::Invalid);
        }
        let event = CustomerEventKind::Restarted { id: restart.id.clone() };
        if self.limits.customers.has_restarted(restart)? {
            return Ok(self.record_duplicate_change(&restart.customer, event, &restart.note));
        }
        let now = self.cluster.caught_up_time().ok_or(CustomerRefusal::NoTime)?;
        // Rounded down, so that the very next top-up goes to the new window.
        let (at, policies) = (Micros::seconds(now.0.div_euclid(MICROS_PER_SECOND)), self.customer_policies());
        let next =
            known.restarted(policies.iter().map(|policy| &**policy), at).ok_or(CustomerRefusal::TooSoon)?;
        self.renew_usage_limits(id, &policies, now);
        self.former_terms.restart(id, at, self.used_in_anchored_windows(id, &policies, now));
        self.limits.customers.restart(restart, next, now);
        let customer_map = self.limits.customers.customer_map();
        self.usage.cut_short(id, |period, bucket| {
            let policy = policies.iter().find(|policy| policy.name == period.policy)?;
            cut_short(customer_map, policy, bucket, period.window)
        });
        self.cut_advances_short(id);
        let ended = self.usage.rows(Some(id), None).filter(|row| row.period.window.end == at);
        for bucket in ended.map(|row| row.bucket).collect::<Vec<_>>() {
            self.apply_former_terms(bucket);
        }
        self.note_restart_anchor(id, Some(at));
        self.record_change(&restart.customer, event, &restart.note);
        self.reschedule_after_restart(&restart.customer, at, &restart.note);
        Ok(PolicyOutcome::Customers(Ok(self.customers().revision())))
    }

    /// A copy of the usage report with the earlier end of each window that a customer's restart has
    /// shortened. A region's store records a count's window only once, so it goes on reporting the original
    /// end.
    pub(super) fn with_restarted_windows<'r>(
        &self,
        report: &'r UsageReport,
        policies: &BTreeMap<&str, &Policy>,
    ) -> Cow<'r, UsageReport> {
        let shorter = |period: &UsagePeriod, count: &UsageCount| {
            cut_short(self.customers(), policies.get(&*period.policy)?, count.bucket, period.window)
        };
        let counts = || {
            report.periods.iter().flat_map(|(period, counts)| counts.iter().map(move |count| (period, count)))
        };
        if self.cluster.feature_level() < LEVEL_SUBSCRIPTIONS
            || counts().all(|(period, count)| shorter(period, count).is_none())
        {
            return Cow::Borrowed(report);
        }
        let periods = counts().map(|(period, count)| {
            let window = shorter(period, count).unwrap_or(period.window);
            (UsagePeriod { window, ..period.clone() }, vec![count.clone()])
        });
        Cow::Owned(UsageReport { periods: periods.collect(), ..*report })
    }

    /// Lets customers keep the starting credit that the policies `next` would lower. Call this before `next`
    /// comes into force. A removed policy counts too, since it may return with less.
    pub(super) fn keep_starting_credits(&mut self, next: &[Policy]) {
        if self.cluster.feature_level() < LEVEL_SUBSCRIPTIONS || self.customers().size() == 0 {
            return;
        }
        let plans: Vec<Plan> =
            self.limits.customers.subscribers().keys().cloned().map(Some).chain([None]).collect();
        for policy in self.customer_policies().iter().filter(|policy| policy.is_prepaid()) {
            let next = next.iter().find(|next| next.name == policy.name);
            for plan in &plans {
                let credit = starting_credit(policy, plan);
                if next.map_or(0, |next| starting_credit(next, plan)) < credit {
                    self.limits.customers.keep_credit(
                        &policy.name,
                        CreditOwner::Subscribers(plan.clone()),
                        credit,
                    );
                }
            }
        }
    }

    /// Lets a customer keep its starting credit if `next`, a new plan or a removal, would lower it. Call this
    /// before the change.
    pub(super) fn keep_own_credits(&mut self, next: &Customer, policies: &[Arc<Policy>]) {
        if self.cluster.feature_level() < LEVEL_SUBSCRIPTIONS {
            return;
        }
        let id = CustomerId::of(&next.name);
        for policy in policies.iter().filter(|policy| policy.is_prepaid()) {
            let credit_of =
                |of: &Customer| of.terms.as_ref().map_or(0, |terms| starting_credit(policy, &terms.plan));
            let credit = self.customers().get(id).map_or(0, credit_of);
            if credit_of(next) < credit {
                self.limits.customers.keep_credit(&policy.name, CreditOwner::Customer(id), credit);
            }
        }
    }
}

/// The bucket's `window` with its earlier end, if a restart of the customer has cut it short.
pub(super) fn cut_short(
    customer_map: &Customers,
    policy: &Policy,
    bucket: BucketId,
    window: Window,
) -> Option<Window> {
    customer_map.transitional_window(policy, bucket, window.start).filter(|known| known.end < window.end)
}
