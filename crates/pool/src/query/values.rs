//! Recovers the request attributes (keys and values) that select a customer's bucket, to label its usage row.

use crate::Pool;
use quorate_quota::customers::CustomerId;
use quorate_quota::matching::bucket_id;
use quorate_quota::usage::{UsageLabel, Values};

impl Pool {
    /// The attributes for a new usage row whose count came without any. That happens when a settlement is the
    /// first count after a data loss, because a request's receipt does not store attributes.
    ///
    /// They can be recovered if the policy counts only by a registered customer's name, or if another usage
    /// row of the customer has them unredacted. Otherwise returns `None`.
    #[must_use]
    pub fn missing_values(&self, UsageLabel { period, bucket, values }: &UsageLabel) -> Option<Values> {
        (values.entries().next().is_none() && self.usage.row(*bucket).is_none()).then_some(())?;
        let ((_, policy), customer) = (self.policy_named(&period.policy)?, CustomerId::in_bucket(*bucket));
        let key = policy.customer_key()?;
        if let Some(known) = self.customers().get(customer).filter(|_| policy.matches.len() == 1) {
            return Some(Values::of(std::iter::once((key, &known.name))));
        }
        let is_of_bucket = |values: &&Values| {
            let name = customer.mark(bucket_id(&policy.bucket_name(), values.entries()));
            policy.window_bucket(name, period.window.start) == Some(*bucket)
        };
        self.usage.rows(Some(customer), None).map(|row| row.values).find(is_of_bucket).cloned()
    }
}
