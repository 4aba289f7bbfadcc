//! Reads each customer's *history* (the log of changes made to it), the time from which its windows count
//! (its *anchor*), and the tokens that operators' corrections have added to buckets.

use crate::Pool;
use crate::customers::CustomerEventKind;
use crate::entry::ChangeNote;
use crate::erasures::Erasures;
use crate::histories::CustomerHistoryEvent;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::CustomerId;
use std::collections::BTreeMap;

impl Pool {
    /// The changes made to the customer, newest first. Below feature level 11, only those still in the audit
    /// trail.
    #[must_use]
    pub fn customer_history(&self, customer: CustomerId) -> Vec<(CustomerHistoryEvent, &ChangeNote)> {
        if !self.histories.has_begun() {
            let own = self.customer_events().filter(|event| CustomerId::of(&event.customer) == customer);
            return own
                .map(|event| (CustomerHistoryEvent::Made(event.change.clone()), &event.note))
                .collect();
        }
        let mut all = Vec::from_iter(self.histories.of(customer).map(|(of, note)| (of.clone(), note)));
        all.reverse();
        all
    }

    /// The time from which the customer's windows are counted, if it was set by restarting those windows.
    #[must_use]
    pub fn anchor_of_restart(&self, customer: CustomerId) -> Option<Micros> {
        let anchor = self.customers().get(customer)?.anchor()?;
        if let Some(of_restart) = self.histories.restart_anchors.get(&customer) {
            return (*of_restart == anchor).then_some(anchor);
        }
        // A restart below feature level 11 is recorded only in the customer's history.
        let is_restart = |(change, _): (CustomerHistoryEvent, _)| match change {
            CustomerHistoryEvent::Made(CustomerEventKind::Restarted { .. }) => Some(true),
            CustomerHistoryEvent::Made(CustomerEventKind::Set(_)) => Some(false),
            _ => None,
        };
        self.customer_history(customer).into_iter().find_map(is_restart)?.then_some(anchor)
    }

    /// The whole tokens that resets and corrections have added to a quota's running window. It may be
    /// negative.
    #[must_use]
    pub fn corrected(&self, bucket: BucketId) -> i64 {
        let added = self.limits.corrections.added(&bucket);
        let pooled = self.ledgers.policy_of(bucket).map_or(0, |policy| self.scale(policy).count(added));
        pooled.saturating_add(self.split_corrections.added(bucket))
    }

    /// The whole tokens that resets and corrections have added, for each bucket that has any.
    #[must_use]
    pub fn all_corrected(&self) -> BTreeMap<BucketId, i64> {
        let buckets = self.limits.corrections.adjusted().chain(self.split_corrections.buckets());
        buckets.map(|bucket| (bucket, self.corrected(bucket))).collect()
    }

    #[must_use]
    pub fn erasures(&self) -> &Erasures {
        &self.erasures
    }
}
