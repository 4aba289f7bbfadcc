//! Schedules future changes of customers, such as a new plan from a date, and applies them when they are due.
//!
//! Applying them takes a log operation of its own, unlike an expiry of credit. That is because they may
//! change a customer's anchor (the time from which its windows count), which must be
//! [irrevocable](crate::Entry::is_irrevocable).

use super::customers::ValidatedCustomerChange;
use crate::Pool;
use crate::customers::CustomerEventKind;
use crate::entry::{Applied, ChangeNote, CustomerChange, CustomerRefusal};
use crate::scheduled::ALL_SCHEDULED_MAX;
use quorate_quota::amount::Micros;
use quorate_quota::customers::{Catalogue, CustomerId, SCHEDULED_MAX, Scheduled, Setting};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most scheduled changes that one operation applies.
const STEP: usize = 2_000;

impl Pool {
    /// Checks the scheduled changes that are `given` for the customers of these `changes`.
    pub(super) fn check_scheduled(
        &self,
        changes: &[CustomerChange],
        given: &BTreeMap<CustomerId, Scheduled>,
        catalogue: &Catalogue,
    ) -> Result<(), CustomerRefusal> {
        let mut count = self.scheduled.count();
        for change in changes.iter().filter(|_| !given.is_empty()) {
            let id = CustomerId::of(&change.name);
            let Some(next) = given.get(&id) else { continue };
            if change.expected.is_none() || next.plans().any(|plan| !catalogue.plans.contains(plan)) {
                return Err(CustomerRefusal::Invalid);
            }
            if next.changes().len() > SCHEDULED_MAX {
                return Err(CustomerRefusal::TooManyScheduled);
            }
            let had = self.scheduled.of(id).map_or(0, |had| had.scheduled.changes().len());
            count = count.saturating_add(next.changes().len()).saturating_sub(had);
        }
        if count > ALL_SCHEDULED_MAX { Err(CustomerRefusal::TooManyScheduled) } else { Ok(()) }
    }

    /// Updates a customer's scheduled changes before a manual `change`. They are replaced by those `given`,
    /// or else lose the settings that `change` overrules. Returns the events to add to the customer's
    /// history.
    pub(super) fn reschedule(
        &mut self,
        change: &CustomerChange,
        given: Option<&Scheduled>,
        note: &Arc<ChangeNote>,
    ) -> Vec<CustomerEventKind> {
        let id = CustomerId::of(&change.name);
        let before = self.customers().get(id).and_then(|known| known.terms.as_ref());
        let next = match (&change.terms, given, self.scheduled.of(id).zip(before)) {
            (Some(_), Some(given), _) => given.clone(),
            (Some(terms), None, Some((known, before))) => {
                let mut rest = known.scheduled.clone();
                rest.overrule(&terms.settings(before, &[]));
                rest
            }
            _ => Scheduled::default(),
        };
        let is_changed = before != change.terms.as_ref();
        let events = self.replace_scheduled(id, next, note);
        if is_changed || !events.is_empty() {
            self.scheduled.forget_early_changes(id);
        }
        events
    }

    /// Updates the customer's scheduled changes after a restart, which has ended its billing period `at` this
    /// time and begun a new one.
    pub(super) fn reschedule_after_restart(&mut self, name: &str, at: Micros, note: &ChangeNote) {
        let id = CustomerId::of(name);
        self.scheduled.forget_early_changes(id);
        let Some(mut next) = self.scheduled.of(id).map(|known| known.scheduled.clone()) else { return };
        next.overrule(&[Setting::Anchor(Some(at))]);
        next.end_period(at);
        for event in self.replace_scheduled(id, next, &Arc::default()) {
            self.record_change(name, event, note);
        }
    }

    fn replace_scheduled(
        &mut self,
        id: CustomerId,
        next: Scheduled,
        note: &Arc<ChangeNote>,
    ) -> Vec<CustomerEventKind> {
        let known = self.scheduled.of(id);
        if known.is_none() && next.is_empty() {
            return Vec::new();
        }
        let lost = known.into_iter().flat_map(|known| known.scheduled.lost_in(&next));
        let mut events = Vec::from_iter(lost.map(Box::new).map(CustomerEventKind::Cancelled));
        let added = self.scheduled.replace(id, next, note);
        events.extend(added.into_iter().map(Box::new).map(CustomerEventKind::Scheduled));
        events
    }

    /// Applies the next batch of scheduled changes that are due, the earliest first.
    pub(super) fn make_due_changes(&mut self, applied: &mut Applied) {
        let Some(now) = self.cluster.caught_up_time() else { return };
        let certain = self.set_backs.trusted_time(now, self.cluster.raft_time);
        if certain == now {
            self.scheduled.take_early_changes();
        }
        let due = Vec::from_iter(self.scheduled.due_by(now).take(STEP));
        let edits = due.into_iter().filter_map(|(due, id)| self.take_due(id, due, certain < due));
        let edits = Vec::from_iter(edits);
        self.apply_customer_edits(&edits, now, applied);
    }

    /// Removes the customer's next scheduled change, which is `due` at this time, and returns it as an edit.
    fn take_due(
        &mut self,
        id: CustomerId,
        due: Micros,
        is_in_doubt: bool,
    ) -> Option<ValidatedCustomerChange> {
        let known = Arc::clone(self.scheduled.of(id)?);
        let customer = self.customers().get(id)?;
        let (name, mut terms) = (customer.name.to_string(), customer.terms.clone()?);
        if is_in_doubt {
            self.scheduled.save_before_early_change(id, &terms, due);
        } else {
            self.scheduled.forget_early_changes(id);
        }
        let mut next = known.scheduled.clone();
        let mut made = next.step(&mut terms, due)?;
        // Merge changes that are due together, so that no request sees a state between them.
        while let Some(further) = next.step(&mut terms, due) {
            made = further;
        }
        self.scheduled.replace(id, next, &Arc::default());
        let note = known.notes.get(&made.id).map(|note| ChangeNote::clone(note)).unwrap_or_default();
        let how = if made.is_running() { "taken back as scheduled" } else { "as scheduled" };
        let reason = if note.reason.is_empty() { how.to_owned() } else { format!("{how}: {}", note.reason) };
        let (change, note) = (
            CustomerChange { name, expected: None, terms: Some(terms) },
            ChangeNote { at: due, reason, ..note },
        );
        Some(ValidatedCustomerChange {
            change,
            note: Arc::new(note),
            due: Some(due),
            rescheduled: Some(Vec::new()),
        })
    }

    /// Undoes the changes that a wrong clock made due, and schedules them again, when cluster time is set
    /// back to `now`.
    pub(super) fn set_scheduled_back(&mut self, now: Micros, note: &ChangeNote, applied: &mut Applied) {
        let reason = "cluster time was set back".into();
        let note = Arc::new(crate::audit_trail::bounded(&ChangeNote { reason, ..note.clone() }));
        let offered = Catalogue::of(self.customer_policies().iter().map(|policy| &**policy)).plans;
        let mut edits = Vec::new();
        for (id, early) in &self.scheduled.take_early_changes() {
            let Some(name) = self.customers().get(*id).map(|known| known.name.to_string()) else { continue };
            let mut plans = early.terms.plan.iter().chain(early.changes.scheduled.plans());
            if now < early.last_due && plans.all(|plan| offered.contains(plan)) {
                self.scheduled.put(*id, Arc::clone(&early.changes));
                let change = CustomerChange { name, expected: None, terms: Some(early.terms.clone()) };
                edits.push(ValidatedCustomerChange {
                    change,
                    note: Arc::clone(&note),
                    due: None,
                    rescheduled: Some(Vec::new()),
                });
            }
        }
        self.apply_customer_edits(&edits, now, applied);
    }
}
