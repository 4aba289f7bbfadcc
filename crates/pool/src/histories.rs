//! Each customer's *history*: the log of its changes, top-ups and bucket corrections. Each customer has its
//! own cap on events, so a bulk import does not push out other customers' histories.

use super::audit_trail;
use super::customers::CustomerEventKind;
use super::entry::ChangeNote;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::customers::{CustomerId, SharedMap};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The most events in one customer's history.
pub const HISTORY_MAX: usize = 50;
/// The most events in all customers' histories together. Beyond that, the oldest are dropped.
const ENTRIES_MAX: usize = 4_000_000;

/// One event in the log of changes to a customer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CustomerHistoryEvent {
    Made(CustomerEventKind),
    /// A top-up or restart was sent again with the same id, and changed nothing.
    Repeated(Box<CustomerEventKind>),
    Corrected(Box<Corrected>),
}

/// An operator has reset or set one of the customer's buckets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Corrected {
    pub policy: String,
    /// The bucket's keys and values, as in a [`ResetNote`](super::ResetNote).
    pub values: String,
    /// The tokens that the operator has left in the bucket. `None` means the full limit.
    pub left: Option<Tokens>,
}

/// The log of changes to each customer. Empty below feature level 11. Clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Histories {
    /// The events by customer and event number, each with the key of its note in `notes`.
    entries: SharedMap<(CustomerId, u64), (CustomerHistoryEvent, u64)>,
    /// The customer of each event number.
    customers: SharedMap<u64, CustomerId>,
    /// Who made the changes and why. Each note has the number of events that share it, as those of one import
    /// do.
    notes: SharedMap<u64, (Arc<ChangeNote>, u64)>,
    last_number: u64,
    /// For each registered customer whose windows were restarted: the start time (anchor) that the last
    /// restart gave them.
    pub(super) restart_anchors: SharedMap<CustomerId, Micros>,
}

impl Histories {
    pub(super) fn has_begun(&self) -> bool {
        self.last_number > 0
    }

    /// The changes to the customer, oldest first, each with who made it and why.
    pub(super) fn of(
        &self,
        customer: CustomerId,
    ) -> impl Iterator<Item = (&CustomerHistoryEvent, &ChangeNote)> {
        let entries = self.entries.range((customer, 0)..=(customer, u64::MAX));
        entries.filter_map(|(_, (change, note))| Some((change, &*self.notes.get(note)?.0)))
    }

    /// Adds `changes` that were made together to their customers' histories, with one shared `note`.
    pub(super) fn add(
        &mut self,
        changes: impl IntoIterator<Item = (CustomerId, CustomerHistoryEvent)>,
        note: &ChangeNote,
    ) {
        let (note_key, note) = (self.last_number.saturating_add(1), Arc::new(audit_trail::bounded(note)));
        for (customer, change) in changes {
            if let Some(number) = self.entry_to_replace(customer, &change) {
                self.remove(customer, number);
            }
            self.last_number = self.last_number.saturating_add(1);
            self.entries.insert_cow((customer, self.last_number), (change, note_key));
            self.customers.insert_cow(self.last_number, customer);
            let (_, users) = self.notes.get_or_insert_cow(note_key, || (Arc::clone(&note), 0));
            *users = users.saturating_add(1);
            let oldest = self.customers.into_iter().next().map(|(number, customer)| (*number, *customer));
            if let Some((number, customer)) = oldest.filter(|_| self.customers.len() > ENTRIES_MAX) {
                self.remove(customer, number);
            }
        }
    }

    /// The number of the customer's event that must be dropped for `next`, if any. A repeated request
    /// replaces its previous repeat, so that retries push nothing else out. Otherwise a full history drops
    /// its oldest event.
    fn entry_to_replace(&self, customer: CustomerId, next: &CustomerHistoryEvent) -> Option<u64> {
        let all = Vec::from_iter(self.numbered(customer));
        let is_repeat = matches!(next, CustomerHistoryEvent::Repeated(_));
        let same = all.iter().find(|(_, change)| is_repeat && *change == next);
        let oldest = all.first().filter(|_| all.len() >= HISTORY_MAX);
        same.or(oldest).map(|(number, _)| *number)
    }

    pub(super) fn erase(&mut self, customer: CustomerId) {
        self.restart_anchors.remove_cow(&customer);
        for number in Vec::from_iter(self.numbered(customer).map(|(number, _)| number)) {
            self.remove(customer, number);
        }
    }

    fn numbered(&self, customer: CustomerId) -> impl Iterator<Item = (u64, &CustomerHistoryEvent)> {
        let entries = self.entries.range((customer, 0)..=(customer, u64::MAX));
        entries.map(|((_, number), (change, _))| (*number, change))
    }

    fn remove(&mut self, customer: CustomerId, number: u64) {
        self.customers.remove_cow(&number);
        let Some((_, note_key)) = self.entries.remove_cow(&(customer, number)) else { return };
        match self.notes.get_mut_cow(&note_key) {
            Some((_, users @ 2..)) => *users = users.saturating_sub(1),
            _ => drop(self.notes.remove_cow(&note_key)),
        }
    }
}
