//! The *backlog*: the costs that were admitted while the store was down, kept in bounded memory until the
//! store is charged. A *report* is one store call that sends some of them.
//!
//! The *store* is the region's Redis, or its in-memory substitute. A *receipt* is the store's record of a
//! request id, by which it recognizes a retry or a settlement. A *settlement* replaces a request's estimated
//! cost with its actual cost.
//!
//! Costs are added up in one *sum* for each bucket. The quota costs of a request with a receipt are kept
//! apart, so that the store can recognize a retry that went to another daemon. Before a sum is sent it is
//! *sealed*: it gets a receipt too, and never changes again. So every report is safe to repeat.

mod saved;

pub use saved::SavedBacklog;

use super::deferred_cost::DeferredCost;
use crate::lock;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_store::{FoundReceipt, ReceiptAction, ReceiptId, ReceiptOutcome, ReceiptStep};
use quorate_telemetry::Metrics;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use tokio::sync::Notify;

const BYTES_MAX: usize = 64 << 20;
/// The memory that one caller's request takes in the backlog, not counting its costs.
const CALL_BYTES: usize = 256;

/// A daemon's backlog, which all its workers add to.
pub struct SharedBacklog {
    backlog: Mutex<Backlog>,
    pub has_grown: Notify,
    /// Whether the last attempt to write the backlog to the disk has failed.
    pub is_unsaved: AtomicBool,
    metrics: Arc<Metrics>,
}

impl SharedBacklog {
    pub fn new(metrics: Arc<Metrics>) -> Self {
        Self {
            backlog: Mutex::new(Backlog::of_size(BYTES_MAX)),
            has_grown: Notify::new(),
            is_unsaved: AtomicBool::new(false),
            metrics,
        }
    }

    /// Changes the backlog, and its metric with it.
    pub fn update<T>(&self, change: impl FnOnce(&mut Backlog) -> T) -> T {
        let mut backlog = lock(&self.backlog);
        let result = change(&mut backlog);
        self.metrics.deferred_charges.set(i64::try_from(backlog.len()).unwrap_or(i64::MAX));
        result
    }
}

/// Whether and how a request's costs were added to the backlog.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deferral {
    /// The costs are not in the backlog.
    None,
    /// The costs were added to their buckets' sums.
    Summed,
    /// The costs wait in the backlog with their receipt, or an earlier request with the same id waits there.
    Remembered(ReceiptOutcome),
}

/// The costs that wait for the store: per-bucket sums, and reports that are ready to send.
pub struct Backlog {
    sums: BTreeMap<BucketId, DeferredCost>,
    reports: VecDeque<BacklogCall>,
    /// The callers' requests that have a report of their own, which the store has yet to take.
    calls: HashMap<CallKey, WaitingCall>,
    /// The number of sums that have become reports, and that the store has yet to take.
    sealed: usize,
    /// For each quota, the number of pending reports that charge it.
    charged: BTreeMap<BucketId, u32>,
    /// The memory of the sums and of all pending reports. At most `bytes_max`.
    bytes: usize,
    bytes_max: usize,
    /// The number of requests added since the backlog was last empty.
    requests: u64,
}

/// The key of a waiting call: its receipt's id, and whether the call settles that receipt.
type CallKey = (ReceiptId, bool);

/// A caller's request that waits in the backlog. A retry finds it here, even while its report is being sent.
struct WaitingCall {
    step: ReceiptStep,
    at: Micros,
    costs: Arc<[DeferredCost]>,
}

/// One report of the backlog, which is sent in one call of the store.
pub struct BacklogCall {
    pub step: ReceiptStep,
    pub costs: Arc<[DeferredCost]>,
    /// When the store was first found to lack the receipt that this report settles, or the charge that it
    /// refunds.
    pub absent_since: Option<Micros>,
}

impl BacklogCall {
    /// The quota buckets that this report refunds. Empty for a settlement, which waits only for its own
    /// estimate.
    pub fn refunds(&self) -> impl Iterator<Item = BucketId> {
        let costs = self.costs.iter().filter(|_| self.step.action != ReceiptAction::Settle);
        costs.filter(|cost| cost.charge.cost.0 < 0 && !cost.refills()).map(DeferredCost::key)
    }

    /// The quota buckets that this report charges. Refunds to them must be sent after it. Empty for a report
    /// that also has refunds, so that no two reports wait for each other.
    fn charges(&self) -> impl Iterator<Item = BucketId> {
        let costs = if self.refunds().next().is_none() { &*self.costs } else { &[] };
        costs.iter().filter(|cost| charges_quota(cost)).map(DeferredCost::key)
    }
}

impl Backlog {
    pub fn of_size(bytes_max: usize) -> Self {
        let (sums, reports, calls, charged) = Default::default();
        Self { sums, reports, calls, charged, sealed: 0, bytes: 0, bytes_max, requests: 0 }
    }

    pub fn len(&self) -> usize {
        self.sums.len() + self.sealed + self.calls.len()
    }

    pub fn requests(&self) -> u64 {
        self.requests
    }

    /// Adds all costs of a request or none. Requests with receipts may fill half of the backlog's memory, and
    /// are summed beyond that. Settlements cannot be summed, and may fill three quarters.
    pub fn add(&mut self, costs: Vec<DeferredCost>, step: Option<ReceiptStep>, now: Micros) -> Deferral {
        self.requests += 1;
        let Some(step) = step else { return self.sum(costs, now) };
        if let Some(found) = self.find(&step, now) {
            return Deferral::Remembered(ReceiptOutcome::Found(found));
        }
        let ((_, settles), quarter) = (key_of(&step), self.bytes_max / 4);
        if self.bytes + CALL_BYTES + bytes_of(&costs) > quarter * if settles { 3 } else { 2 } {
            return if settles { Deferral::None } else { self.sum(costs, now) };
        }
        // Sum the costs of limits that refill, since the refill offsets their total and not each one.
        let (refilling, costs): (Vec<_>, Vec<_>) = costs.into_iter().partition(DeferredCost::refills);
        self.sum(refilling, now);
        self.push(step, costs.into(), Some(now));
        Deferral::Remembered(ReceiptOutcome::Applied)
    }

    /// Queues a report. `called_at` is the time of the caller's request, or `None` if the report is a sealed
    /// sum.
    fn push(&mut self, step: ReceiptStep, costs: Arc<[DeferredCost]>, called_at: Option<Micros>) {
        self.bytes += bytes_of(&*costs);
        if let Some(at) = called_at {
            self.bytes += CALL_BYTES;
            self.calls.insert(key_of(&step), WaitingCall { step, at, costs: Arc::clone(&costs) });
        } else {
            self.sealed += 1;
        }
        self.queue(step, costs);
    }

    fn queue(&mut self, step: ReceiptStep, costs: Arc<[DeferredCost]>) {
        let report = BacklogCall { step, costs, absent_since: None };
        report.charges().for_each(|key| *self.charged.entry(key).or_default() += 1);
        self.reports.push_back(report);
    }

    /// Whether the store has yet to get a charge of the quota with this [key](DeferredCost::key).
    pub fn has_unsent_quota_charge(&self, key: BucketId) -> bool {
        self.charged.contains_key(&key) || self.sums.get(&key).is_some_and(charges_quota)
    }

    /// The costs of the earlier call that `step` repeats. Costs of limits that refill are left out, since
    /// they were summed.
    pub fn costs_of(&self, step: &ReceiptStep) -> Option<Arc<[DeferredCost]>> {
        self.calls.get(&key_of(step)).map(|call| Arc::clone(&call.costs))
    }

    /// The earlier call in the backlog that has the same receipt as `step`, which makes `step` a repeat.
    fn find(&self, step: &ReceiptStep, now: Micros) -> Option<FoundReceipt> {
        let WaitingCall { step: known, at, .. } =
            self.calls.get(&(step.id, true)).or_else(|| self.calls.get(&key_of(step)))?;
        Some(FoundReceipt {
            is_same: known.digest == step.digest,
            is_settled: known.action == ReceiptAction::Settle,
            age: now - *at,
            windows_at: known.windows_at,
        })
    }

    fn sum(&mut self, mut costs: Vec<DeferredCost>, now: Micros) -> Deferral {
        costs.retain(|cost| !cost.is_zero());
        let new = costs.iter().filter(|cost| !self.sums.contains_key(&cost.key()));
        if self.bytes + bytes_of(new) > self.bytes_max {
            return Deferral::None;
        }
        for cost in costs {
            if let Some(sum) = self.sums.get_mut(&cost.key()) {
                sum.add(&cost, now);
            } else {
                self.bytes += cost.bytes();
                self.sums.insert(cost.key(), cost);
            }
        }
        Deferral::Summed
    }

    /// Takes out up to `max` reports for sending. Each must come back through [`Self::done`] or
    /// [`Self::requeue`].
    pub fn take_for_sending(
        &mut self,
        max: usize,
        new_receipt: impl Fn() -> ReceiptStep,
    ) -> Vec<BacklogCall> {
        self.seal(new_receipt);
        let mut lent = Vec::from_iter(self.reports.drain(..max.min(self.reports.len())));
        // A bucket drops a refund that comes before its charge.
        let is_early = |report: &mut BacklogCall| report.refunds().any(|key| self.charged.contains_key(&key));
        self.reports.extend(lent.extract_if(.., is_early));
        lent
    }

    /// Whether [`Self::seal`] would turn the sums into reports. It does not while an earlier sealed sum is
    /// unsent, so an outage makes at most one such report for each bucket.
    pub fn would_seal(&self) -> bool {
        self.sealed == 0 && !self.sums.is_empty()
    }

    /// Turns each sum into a report with a receipt, after which the sum no longer changes.
    pub fn seal(&mut self, new_receipt: impl Fn() -> ReceiptStep) {
        if self.would_seal() {
            self.sealed = self.sums.len();
            for sum in std::mem::take(&mut self.sums).into_values() {
                self.queue(new_receipt(), [sum].into());
            }
        }
    }

    /// Puts back a report that the store has not taken.
    pub fn requeue(&mut self, report: BacklogCall) {
        self.reports.push_back(report);
    }

    /// Forgets a report that needs no further sending.
    pub fn done(&mut self, report: &BacklogCall) {
        self.bytes -= bytes_of(&*report.costs);
        match self.calls.remove(&key_of(&report.step)) {
            Some(_) => self.bytes -= CALL_BYTES,
            None => self.sealed -= 1,
        }
        for key in report.charges() {
            match self.charged.entry(key) {
                Entry::Occupied(last) if *last.get() == 1 => drop(last.remove()),
                entry => drop(entry.and_modify(|reports| *reports -= 1)),
            }
        }
        if self.len() == 0 {
            debug_assert_eq!(self.bytes, 0);
            // Frees the tables.
            *self = Self::of_size(self.bytes_max);
        }
    }
}

fn charges_quota(cost: &DeferredCost) -> bool {
    cost.charge.cost.is_positive() && !cost.refills()
}

fn key_of(step: &ReceiptStep) -> CallKey {
    (step.id, step.action == ReceiptAction::Settle)
}

fn bytes_of<'c>(costs: impl IntoIterator<Item = &'c DeferredCost>) -> usize {
    costs.into_iter().map(DeferredCost::bytes).sum()
}
