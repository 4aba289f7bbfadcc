//! Writes each customer's *history*, the log of the changes made to it. Also keeps the usage table in line
//! with operators' corrections of buckets. The *audit trail* is the cluster-wide log of recent changes.

use super::customers::quota_of;
use crate::Pool;
use crate::customers::CustomerEventKind;
use crate::entry::{Applied, ChangeNote, LEVEL_SAFE_DEFAULTS, PolicyOutcome, ResetNote, SetBucket};
use crate::histories::{Corrected, CustomerHistoryEvent};
use crate::usage::{REPAID, RowOwner};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::CustomerId;
use quorate_quota::policy::Mode;
use quorate_quota::usage::UsageLabel;

impl Pool {
    /// Adds `changes` to their customers' histories. Call this before the audit trail gets them, because the
    /// first call copies the trail's events into the histories.
    pub(super) fn add_to_histories(
        &mut self,
        changes: impl IntoIterator<Item = (CustomerId, CustomerHistoryEvent)>,
        note: &ChangeNote,
    ) {
        if self.cluster.feature_level() < LEVEL_SAFE_DEFAULTS {
            return;
        }
        if !self.histories.has_begun() {
            for event in Vec::from_iter(self.limits.customers.events()).into_iter().rev() {
                let made =
                    (CustomerId::of(&event.customer), CustomerHistoryEvent::Made(event.change.clone()));
                self.histories.add([made], &event.note);
            }
        }
        self.histories.add(changes, note);
    }

    /// Adds a top-up or restart to the customer's history and to the audit trail.
    pub(super) fn record_change(&mut self, name: &str, change: CustomerEventKind, note: &ChangeNote) {
        self.add_to_histories([(CustomerId::of(name), CustomerHistoryEvent::Made(change.clone()))], note);
        self.limits.customers.record(name, 1, change, note);
    }

    /// Notes the `anchor`, the time from which the customer's windows count, if a restart has set it. `None`
    /// clears the note.
    pub(super) fn note_restart_anchor(&mut self, customer: CustomerId, anchor: Option<Micros>) {
        match anchor.filter(|_| self.cluster.feature_level() >= LEVEL_SAFE_DEFAULTS) {
            Some(anchor) => self.histories.restart_anchors.insert_cow(customer, anchor),
            None => self.histories.restart_anchors.remove_cow(&customer),
        };
    }

    /// Records in the customer's history that a top-up or restart was sent again with the same id. Returns
    /// the outcome for such a duplicate.
    pub(super) fn record_duplicate_change(
        &mut self,
        name: &str,
        change: CustomerEventKind,
        note: &ChangeNote,
    ) -> PolicyOutcome {
        let (id, revision) = (CustomerId::of(name), self.customers().revision());
        // A late retry must not bring an erased name's notes back.
        if self.customers().knows(id) || self.histories.of(id).next().is_some() {
            self.add_to_histories([(id, CustomerHistoryEvent::Repeated(Box::new(change)))], note);
        }
        match self.cluster.feature_level() >= LEVEL_SAFE_DEFAULTS {
            true => PolicyOutcome::Repeated(revision),
            false => PolicyOutcome::Customers(Ok(revision)),
        }
    }

    /// Adds a reset or correction to the history of its bucket's customer, if it has one.
    pub(super) fn record_correction(&mut self, reset: &ResetNote) {
        let has_customers =
            self.policy_named(&reset.policy).is_some_and(|(_, policy)| policy.plans.is_some());
        if has_customers && reset.bucket != BucketId::default() {
            let (policy, values) =
                (crate::audit_trail::cut(&reset.policy), crate::audit_trail::cut(&reset.values));
            let change =
                CustomerHistoryEvent::Corrected(Box::new(Corrected { policy, values, left: reset.left }));
            self.add_to_histories([(CustomerId::in_bucket(reset.bucket), change)], &reset.note);
        }
    }

    /// Creates an empty usage row for a bucket that has just been corrected, so that a search for low
    /// balances finds the bucket.
    pub(super) fn add_usage_row(&mut self, label: &UsageLabel, applied: &Applied) -> Option<()> {
        let is_corrected = matches!(applied.policies, Some(PolicyOutcome::Reset(_)));
        (is_corrected && self.usage.row(label.bucket).is_none()).then_some(())?;
        let ((_, policy), customer_map) = (self.policy_named(&label.period.policy)?, self.customers());
        let owner = RowOwner { tenant: customer_map.tenant(policy, label.bucket), is_meter: false };
        let limit = quota_of(customer_map, policy, label.bucket);
        self.usage.add_from_pool(label.clone(), (owner, limit), (REPAID, 0));
        Some(())
    }

    /// Records how many tokens a correction has added to the window of a `split` quota that counts usage.
    pub(super) fn note_split_correction(&mut self, set: &SetBucket) -> Option<()> {
        let (id, bucket) = (set.reset.policy, set.reset.bucket);
        let policy = self.limits.policies.policy(id).filter(|policy| policy.mode == Mode::Split)?;
        (self.cluster.feature_level() >= LEVEL_SAFE_DEFAULTS && policy.keeps_usage.is_some()).then_some(())?;
        let window = self.limits.open_window(&self.cluster, id, bucket, set.start).ok()??;
        let (whole, scale) = (self.quota_size(policy, bucket), policy.scale);
        let wanted = set.left.map_or(whole, |left| left.or_zero().min(whole));
        // Prefer the stores' figures, which are newer than the row of usage. They include earlier
        // corrections.
        let spent = if set.spent.len() == self.cluster.holders().count() {
            let in_stores: Tokens = set.spent.iter().map(|(.., spent)| *spent).sum();
            scale.count(in_stores).saturating_add(self.split_corrections.added(bucket))
        } else {
            self.usage.row(bucket).map_or(0, |row| row.used)
        };
        let added = scale.count(wanted - whole).saturating_add(spent);
        self.split_corrections.set(bucket, (added, window.end), self.cluster.now()?);
        Some(())
    }
}
