//! Changes of customers that are scheduled for a later time, with an index by the time when they are due.
//!
//! *Cluster time* is the wall-clock time that a majority of the regions' clocks has reached. It is *in doubt*
//! after a jump, since the clocks may be wrong. In a *set-back*, an operator sets cluster time back after the
//! clocks were wrongly ahead.

use super::entry::ChangeNote;
use quorate_quota::amount::Micros;
use quorate_quota::customers::{CustomerId, CustomerTerms, Scheduled, ScheduledChange, SharedMap};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most scheduled changes of all customers together.
pub const ALL_SCHEDULED_MAX: usize = 2_000_000;

/// One customer's scheduled changes, with who made each and why.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduledChangesWithNotes {
    pub scheduled: Scheduled,
    /// Who scheduled each change and why, by the change's id.
    pub notes: BTreeMap<u64, Arc<ChangeNote>>,
}

/// All customers' scheduled changes. Empty below feature level 11. Clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduledCustomerChanges {
    /// The changes by customer. Every key is a registered customer.
    of: SharedMap<CustomerId, Arc<ScheduledChangesWithNotes>>,
    /// The customers, ordered by the time of their next change.
    due: SharedMap<(Micros, CustomerId), ()>,
    count: usize,
    last_id: u64,
    /// The earlier state of each customer whose changes were applied while cluster time was in doubt, so that
    /// a set-back can undo them.
    early: SharedMap<CustomerId, Arc<CustomerBeforeEarlyChanges>>,
}

/// A customer's state before scheduled changes that a wrong clock may have triggered early.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CustomerBeforeEarlyChanges {
    pub terms: CustomerTerms,
    pub changes: Arc<ScheduledChangesWithNotes>,
    /// The cluster time at which the last of the changes that were applied early was due.
    pub last_due: Micros,
}

impl ScheduledCustomerChanges {
    #[must_use]
    pub fn of(&self, customer: CustomerId) -> Option<&Arc<ScheduledChangesWithNotes>> {
        self.of.get(&customer)
    }

    /// The number of scheduled changes of all customers together.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }

    /// The customers with a change that is due by `now`, and its time. The earliest comes first.
    pub fn due_by(&self, now: Micros) -> impl Iterator<Item = (Micros, CustomerId)> {
        self.due.into_iter().map(|(key, ())| *key).take_while(move |(due, _)| *due <= now)
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (CustomerId, &Scheduled)> {
        self.of.into_iter().map(|(customer, noted)| (*customer, &noted.scheduled))
    }

    /// Replaces a customer's scheduled changes. Returns the newly added ones, which get ids and this `note`.
    pub(super) fn replace(
        &mut self,
        customer: CustomerId,
        mut scheduled: Scheduled,
        note: &Arc<ChangeNote>,
    ) -> Vec<ScheduledChange> {
        let (added, known) = (scheduled.number(&mut self.last_id), self.of(customer));
        let note_of = |id| Arc::clone(known.and_then(|known| known.notes.get(&id)).unwrap_or(note));
        let notes = scheduled.changes().iter().map(|change| (change.id, note_of(change.id))).collect();
        self.put(customer, Arc::new(ScheduledChangesWithNotes { scheduled, notes }));
        added
    }

    pub(super) fn put(&mut self, customer: CustomerId, noted: Arc<ScheduledChangesWithNotes>) {
        if let Some(before) = self.of.remove_cow(&customer) {
            self.due.remove_cow(&(before.scheduled.due().unwrap_or_default(), customer));
            self.count = self.count.saturating_sub(before.scheduled.changes().len());
        }
        if let Some(due) = noted.scheduled.due() {
            self.due.insert_cow((due, customer), ());
            self.count = self.count.saturating_add(noted.scheduled.changes().len());
            self.of.insert_cow(customer, noted);
        }
    }

    /// Saves the customer's `terms` and scheduled changes, so that they can be restored if cluster time is
    /// set back. Call this before applying a change that is `due` only by a cluster time that may be wrong.
    pub(super) fn save_before_early_change(
        &mut self,
        customer: CustomerId,
        terms: &CustomerTerms,
        due: Micros,
    ) {
        let first = self.early.get(&customer).map(|first| (&first.terms, &first.changes));
        if let Some((terms, changes)) = first.or(self.of(customer).map(|changes| (terms, changes))) {
            let early = CustomerBeforeEarlyChanges {
                terms: terms.clone(),
                changes: Arc::clone(changes),
                last_due: due,
            };
            self.early.insert_cow(customer, Arc::new(early));
        }
    }

    /// Drops what `save_before_early_change` has saved. Call this when somebody changes the customer, which a
    /// set-back must not undo.
    pub(super) fn forget_early_changes(&mut self, customer: CustomerId) {
        if self.early.get(&customer).is_some() {
            self.early.remove_cow(&customer);
        }
    }

    /// Removes and returns all that `save_before_early_change` has saved.
    pub(super) fn take_early_changes(&mut self) -> SharedMap<CustomerId, Arc<CustomerBeforeEarlyChanges>> {
        std::mem::take(&mut self.early)
    }

    pub(super) fn erase(&mut self, customer: CustomerId) {
        self.put(customer, Arc::default());
        self.forget_early_changes(customer);
    }
}
