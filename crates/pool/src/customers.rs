//! The table of registered customers, with the ids of their top-ups and an audit trail of their changes.
//!
//! A *top-up* adds tokens to a customer's quota or credit. A *restart* ends a customer's running quota
//! windows and starts new ones. An *anchor* is the time from which a customer's own quota windows are
//! counted. A *bridged* window leads from an old anchor to a new one.
//!
//! A bucket's id ends in a hash of its customer's name, so no lease request has to carry a limit. The ids
//! under one `customer_key` cannot be derived from those under another, which is why a new key starts new
//! counts.

use super::audit_trail;
use super::entry::{ChangeNote, CustomerRefusal, Restart, TopUp, TopUpKind};
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::customers::{
    Adjustment, CreditOwner, Customer, CustomerId, CustomerTerms, Customers, EntryChange, ScheduledChange,
    SharedMap,
};
use quorate_quota::matching::bucket_id;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// The most customers of a cluster.
pub const CUSTOMERS_MAX: usize = 2_000_000;
/// The most top-ups and restarts whose ids are remembered.
pub const TOP_UPS_MAX: usize = 1_000_000;
/// The most buckets whose quota a request's limit override has set.
pub const OVERRIDES_MAX: usize = 1_000_000;
/// A top-up's id is remembered until its window ends or for [`LONGEST_WINDOW`], and for this long after.
const TOP_UP_MEMORY: Micros = Micros::seconds(40 * 86_400);
const LONGEST_WINDOW: Micros = Micros::seconds(366 * 86_400);
/// The most changes of customers that the audit trail keeps.
const EVENTS_KEPT: usize = 1_000;
/// A bucket's top-ups and limit override are kept for this long after its window ends.
const ADJUSTMENT_MEMORY: Micros = Micros::seconds(60);
/// The most expired ids, adjustments and bridged windows that one cleanup pass drops.
const SWEEP_STEP: usize = 4_096;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CustomerTable {
    customer_map: Customers,
    /// How many customers have each plan.
    subscribers: BTreeMap<Arc<str>, u64>,
    /// How many customers' quota windows follow an anchor of their own instead of the calendar.
    anchored: u64,
    /// Counts the changes that may have lowered a limit.
    reductions: u64,
    /// The amount of each top-up, by a hash of its bucket and id: see [`TopUpKind::signed`]. A restart has 0.
    top_ups: SharedMap<BucketId, u64>,
    /// Everything in this table that expires, ordered by the cluster time from which it is dropped.
    expiring: SharedMap<(Micros, Expiring), ()>,
    events: VecDeque<Arc<CustomerEvent>>,
}

/// Something that the customer table drops after a time: a customer's bridged windows, a top-up's or
/// restart's id, or a bucket's top-ups and limit override.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Expiring {
    Bridges(CustomerId),
    TopUp(BucketId),
    Adjustment(BucketId),
}

/// One change of customers, as the audit trail records it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CustomerEvent {
    /// The revision number of the customer table after this event.
    pub revision: u64,
    /// The name of the first of the customers that changed together. `count` says how many there were.
    pub customer: String,
    pub count: u64,
    pub change: CustomerEventKind,
    pub note: ChangeNote,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CustomerEventKind {
    Set(CustomerTerms),
    Removed,
    TopUp {
        policy: Arc<str>,
        amount: u64,
        id: String,
    },
    TakenBack {
        policy: Arc<str>,
        amount: u64,
        id: String,
    },
    Restarted {
        id: String,
    },
    /// A top-up of credit that expires. The `amount` is negative if it was taken back.
    DatedTopUp {
        policy: Arc<str>,
        amount: i64,
        id: String,
        expires: Micros,
    },
    /// Credit has expired. [The balance](crate::Pool::dated_credit) has the amount, which can still change.
    Expired {
        policy: Arc<str>,
    },
    Scheduled(Box<ScheduledChange>),
    /// Settings of a scheduled change were cancelled. The change may have had others, which remain.
    Cancelled(Box<ScheduledChange>),
}

impl TopUpKind {
    /// The `amount`, negated in two's complement if it is taken back. No top-up is large enough to be
    /// mistaken for a negative one.
    pub(super) fn signed(self, amount: u64) -> u64 {
        match self {
            Self::Add => amount,
            Self::TakeBack => amount.wrapping_neg(),
        }
    }
}

impl CustomerTable {
    pub(super) fn customer_map(&self) -> &Customers {
        &self.customer_map
    }

    /// How many changes so far may have lowered a customer's limit.
    pub(super) fn reductions(&self) -> u64 {
        self.reductions
    }

    /// The number of customers on each plan in use.
    pub(super) fn subscribers(&self) -> &BTreeMap<Arc<str>, u64> {
        &self.subscribers
    }

    /// Whether any customer's quota windows follow an anchor of its own.
    pub(super) fn has_anchors(&self) -> bool {
        self.anchored > 0
    }

    /// The audit trail of changes to customers, newest first.
    pub(super) fn events(&self) -> impl Iterator<Item = &CustomerEvent> {
        self.events.iter().rev().map(|event| &**event)
    }

    /// Adds what has just changed for `count` customers to the audit trail.
    pub(super) fn record(&mut self, first: &str, count: u64, change: CustomerEventKind, note: &ChangeNote) {
        let (revision, customer, note) =
            (self.customer_map.revision(), first.to_owned(), audit_trail::bounded(note));
        self.events.push_back(Arc::new(CustomerEvent { revision, customer, count, change, note }));
        if self.events.len() > EVENTS_KEPT {
            self.events.pop_front();
        }
    }

    pub(super) fn note_reduction(&mut self) {
        self.reductions = self.reductions.saturating_add(1);
    }

    /// Stores the customer. Drops it instead if it is no longer registered and no change of anchor still
    /// affects its windows.
    pub(super) fn put(&mut self, customer: Customer) {
        let id = CustomerId::of(&customer.name);
        if let Some(before) = self.customer_map.get(id).cloned() {
            self.count(&before, -1);
        }
        self.count(&customer, 1);
        let anchor_transition_end = customer.anchor_transition_end();
        if let Some(until) = anchor_transition_end {
            self.expiring.insert_cow((until, Expiring::Bridges(id)), ());
        }
        match (&customer.terms, anchor_transition_end) {
            (None, None) => self.customer_map.change(EntryChange::Customer(id, None)),
            _ => self.customer_map.put(customer),
        }
    }

    /// Drops the customer with its top-ups and audit events. The hashes of its top-up ids stay, so a retried
    /// top-up is not applied twice.
    pub(super) fn erase(&mut self, id: CustomerId) {
        if let Some(before) = self.customer_map.get(id).cloned() {
            self.count(&before, -1);
        }
        self.customer_map.erase(id);
        self.events.retain(|event| CustomerId::of(&event.customer) != id);
        self.note_reduction();
    }

    /// Adds a customer to the counts of plans and anchors (`more` is 1), or removes it from them (-1).
    fn count(&mut self, customer: &Customer, more: i64) {
        if let Some(until) = customer.anchor_transition_end().filter(|_| more < 0) {
            self.expiring.remove_cow(&(until, Expiring::Bridges(CustomerId::of(&customer.name))));
        }
        if customer.has_own_windows() {
            self.anchored = self.anchored.saturating_add_signed(more);
        }
        if let Some(plan) = customer.terms.as_ref().and_then(|terms| terms.plan.as_ref()) {
            let count = self.subscribers.entry(Arc::clone(plan)).or_default();
            *count = count.saturating_add_signed(more);
            if *count == 0 {
                self.subscribers.remove(plan);
            }
        }
    }

    /// Records a starting credit that its `keeper` retains, although the policy or plan now offers less.
    pub(super) fn keep_credit(&mut self, policy: &Arc<str>, keeper: CreditOwner, credit: u64) {
        self.customer_map.change(EntryChange::Credit(Arc::clone(policy), keeper, credit));
    }

    /// Whether this top-up has been made before.
    pub(super) fn has_applied_top_up(
        &self,
        top_up: &TopUp,
        direction: TopUpKind,
    ) -> Result<bool, CustomerRefusal> {
        self.remembers(receipt(top_up), direction.signed(top_up.amount))
    }

    pub(super) fn has_restarted(&self, restart: &Restart) -> Result<bool, CustomerRefusal> {
        self.remembers(restart_receipt(restart), 0)
    }

    /// Whether the top-up or restart with this id hash was made before. Fails if it had another amount, or if
    /// no further id fits.
    fn remembers(&self, receipt: BucketId, amount: u64) -> Result<bool, CustomerRefusal> {
        match self.top_ups.get(&receipt).filter(|_| !planted(Bug::TopUpRepeated)) {
            Some(known) if *known == amount => Ok(true),
            Some(_) => Err(CustomerRefusal::OtherAmount),
            None if self.top_ups.len() >= TOP_UPS_MAX => Err(CustomerRefusal::TooManyTopUps),
            None => Ok(false),
        }
    }

    fn remember(&mut self, receipt: BucketId, amount: u64, window_end: Micros) {
        self.top_ups.insert_cow(receipt, amount);
        self.expiring.insert_cow((window_end + TOP_UP_MEMORY, Expiring::TopUp(receipt)), ());
    }

    /// Applies a top-up to the `bucket` of this `window`, at cluster time `now`.
    pub(super) fn add(
        &mut self,
        (top_up, direction): (&TopUp, TopUpKind),
        (bucket, window): (BucketId, Window),
        now: Micros,
    ) {
        self.remember(receipt(top_up), direction.signed(top_up.amount), window.end.min(now + LONGEST_WINDOW));
        let before = self.customer_map.adjustment(bucket);
        let added = match direction {
            TopUpKind::Add => before.added.saturating_add(top_up.amount),
            TopUpKind::TakeBack => {
                self.note_reduction();
                before.added.saturating_sub(top_up.amount)
            }
        };
        self.adjust(bucket, window, Adjustment { added, ..before });
    }

    /// Stores the customer as it is after a restart at cluster time `now`.
    pub(super) fn restart(&mut self, restart: &Restart, restarted: Customer, now: Micros) {
        self.remember(restart_receipt(restart), 0, now + LONGEST_WINDOW);
        self.put(restarted);
    }

    pub(super) fn adjust(&mut self, bucket: BucketId, window: Window, adjustment: Adjustment) {
        self.expiring.insert_cow((window.end + ADJUSTMENT_MEMORY, Expiring::Adjustment(bucket)), ());
        self.customer_map.change(EntryChange::Bucket(bucket, Some(adjustment)));
    }

    /// Adjusts customers' bridged windows when cluster time is set back to `now`. See [`Customer::set_back`].
    pub(super) fn set_back(&mut self, now: Micros) {
        let bridged = self.expiring.into_iter().filter_map(|((_, expiring), ())| match expiring {
            Expiring::Bridges(id) => self.customer_map.get(*id)?.set_back(now),
            Expiring::TopUp(_) | Expiring::Adjustment(_) => None,
        });
        for customer in bridged.collect::<Vec<_>>() {
            self.put(customer);
        }
    }

    /// Drops some of the ids, adjustments and bridged windows that have expired by cluster time `now`. That
    /// changes no quota and no window.
    pub(super) fn sweep(&mut self, now: Micros) {
        let expired = self.expiring.into_iter().map(|(key, ())| *key).take_while(|(at, _)| *at <= now);
        for key in expired.take(SWEEP_STEP).collect::<Vec<_>>() {
            self.expiring.remove_cow(&key);
            match key.1 {
                Expiring::TopUp(receipt) => drop(self.top_ups.remove_cow(&receipt)),
                Expiring::Adjustment(bucket) => self.customer_map.change(EntryChange::Bucket(bucket, None)),
                Expiring::Bridges(id) => {
                    let Some(customer) = self.customer_map.get(id) else { continue };
                    self.put(customer.changed(customer.terms.clone(), std::iter::empty(), now));
                }
            }
        }
    }
}

/// A hash of the top-up's bucket and id, by which a repeat is recognized.
fn receipt(top_up: &TopUp) -> BucketId {
    bucket_id("top-up", [(&*top_up.name.to_string(), &*top_up.id)])
}

fn restart_receipt(restart: &Restart) -> BucketId {
    bucket_id("restart", [(&*restart.customer, &*restart.id)])
}

/// Serializes the customer table followed by the starting credits that customers keep, as snapshots do from
/// format 11 on.
pub(super) mod with_credits {
    use super::CustomerTable;
    use serde::{Deserialize, Deserializer, Serialize as _, Serializer};

    pub fn serialize<S: Serializer>(customers: &CustomerTable, output: S) -> Result<S::Ok, S::Error> {
        (customers, customers.customer_map.credits()).serialize(output)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<CustomerTable, D::Error> {
        let (customers, credits): (CustomerTable, _) = Deserialize::deserialize(input)?;
        Ok(CustomerTable { customer_map: customers.customer_map.with_credits(credits), ..customers })
    }
}
