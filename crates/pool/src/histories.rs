//! The history of changes to each customer. Each has its own cap, so an import displaces no other history.

use super::audit_trail;
use super::customers::CustomerEventKind;
use super::entry::ChangeNote;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::customers::{CustomerId, SharedMap};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The most entries of one customer.
pub const HISTORY_MAX: usize = 50;
/// The most entries of all customers together. Beyond that, the oldest go.
const ENTRIES_MAX: usize = 4_000_000;

/// One entry of a customer's history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HistoryChange {
    Made(CustomerEventKind),
    /// A top-up or restart came again with its id, and changed nothing.
    Repeated(Box<CustomerEventKind>),
    Corrected(Box<Corrected>),
}

/// An operator has reset or set one of the customer's buckets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Corrected {
    pub policy: String,
    /// The bucket's keys and values. This and `left` are as in a [`ResetNote`](super::ResetNote).
    pub values: String,
    pub left: Option<Tokens>,
}

/// All customers' histories. Empty below feature level 11. Clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Histories {
    /// The entries by customer and entry number, each with the key of its note.
    entries: SharedMap<(CustomerId, u64), (HistoryChange, u64)>,
    /// The customer of each entry number.
    customers: SharedMap<u64, CustomerId>,
    /// The notes, each with the number of entries that share it, as those of an import do.
    notes: SharedMap<u64, (Arc<ChangeNote>, u64)>,
    last_number: u64,
    /// The anchor that the last restart of a registered customer has set.
    pub(super) restart_anchors: SharedMap<CustomerId, Micros>,
}

impl Histories {
    pub(super) fn has_begun(&self) -> bool {
        self.last_number > 0
    }

    /// The customer's history, oldest first.
    pub(super) fn of(&self, customer: CustomerId) -> impl Iterator<Item = (&HistoryChange, &ChangeNote)> {
        let entries = self.entries.range((customer, 0)..=(customer, u64::MAX));
        entries.filter_map(|(_, (change, note))| Some((change, &*self.notes.get(note)?.0)))
    }

    /// Adds the `changes` that were made together.
    pub(super) fn add(
        &mut self,
        changes: impl IntoIterator<Item = (CustomerId, HistoryChange)>,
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

    /// The number of the entry that `next` replaces. A repeat replaces the one before it, so that retries
    /// push nothing else out.
    fn entry_to_replace(&self, customer: CustomerId, next: &HistoryChange) -> Option<u64> {
        let all = Vec::from_iter(self.numbered(customer));
        let is_repeat = matches!(next, HistoryChange::Repeated(_));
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

    fn numbered(&self, customer: CustomerId) -> impl Iterator<Item = (u64, &HistoryChange)> {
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
