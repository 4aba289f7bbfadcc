//! An *order* is one request inside the limiter. It has one *line* for each limit that the request matches,
//! and the store charges all lines or none.
//!
//! The *store* is the region's Redis, or its in-memory substitute. A *receipt* is the store's record of a
//! request id, by which it recognizes a retry or a settlement. An *open estimate* is a charge that counts
//! against its limits, but is not billed until it is settled. A *plan* is the quotas whose `then` names one
//! prepaid credit, which pays once they are used up.

use super::charge::{ChargeRule, LineCharge};
use super::line::Line;
use super::state::counter::Counter;
use super::state::last_use::InFlightGuard;
use quorate_quota::amount::Micros;
use quorate_store::{ReceiptAction, ReceiptOutcome, ReceiptStep, StoreError, Taken};
use smallvec::SmallVec;
use std::ops::{Range, RangeInclusive};
use thin_vec::ThinVec;

/// One request inside the limiter: its lines, and the store's last answer.
pub struct Order<'a> {
    /// One line for each limit, in the order of the verdict's limits.
    pub lines: Vec<Line<'a>>,
    /// The operation on the request's receipt, which makes the store take the lines only once.
    pub step: Option<Box<OrderStep>>,
    pub outcome: OrderOutcome,
    /// The store's outcome for the receipt `step`.
    pub receipt: Option<ReceiptOutcome>,
    /// The time of the store's last answer, on its clock.
    pub now: Micros,
    /// The store's usage counts: one for each line with a counter, followed by the counts of what credit has
    /// paid.
    pub used: ThinVec<i64>,
    /// Marks the order's sliding limits as in use in the store, so that the in-memory buckets of
    /// `on_store_failure: local` do not hand out the same tokens. It is dropped when the store fails or the
    /// order ends.
    pub in_flight: Option<Box<InFlightGuard>>,
    /// Whether any line has a [fair share](Line::fair_share).
    pub has_fair_shares: bool,
    /// Whether the cache of denials has answered, and the store has not been asked since.
    pub is_from_cache: bool,
    /// Whether each descriptor has matched a policy, even one that another limit has replaced.
    pub is_all_matched: bool,
}

/// The store operations on an order's receipt and on its open estimate. It dereferences to the operation on
/// the receipt.
#[derive(Clone, Debug)]
pub struct OrderStep {
    pub receipt: ReceiptStep,
    pub estimate: Option<EstimateStep>,
}

/// What an order does with its open estimate.
#[derive(Clone, Debug)]
pub enum EstimateStep {
    /// Opens an estimate. The value is the caller's id of the request, which may be empty.
    Open(Box<str>),
    /// Closes the estimate. While the store is down, the value is a usage count that tells the pool the
    /// actual cost, in case the store loses the receipt.
    Close(Option<Box<Counter>>),
}

impl OrderStep {
    /// An operation on only a receipt, for an order without an open estimate.
    pub fn of(receipt: ReceiptStep) -> Box<Self> {
        Box::new(Self { receipt, estimate: None })
    }
}

impl std::ops::Deref for OrderStep {
    type Target = ReceiptStep;

    fn deref(&self) -> &ReceiptStep {
        &self.receipt
    }
}

/// The result of an order's last attempt in the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OrderOutcome {
    /// The store has not been called. If no line has a limit, it need not be.
    Unasked,
    Admitted,
    Denied,
    /// The store has denied the order, and a further attempt could not be made or did not reach it.
    DeniedWithoutRetry,
    /// The store has failed, so each policy's `on_store_failure` decides.
    StoreDown(StoreError),
}

/// The indices of the lines that share one cost: a plan's quotas from `first` on, and then their credit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Payers {
    pub first: usize,
    pub credit: usize,
}

impl Payers {
    pub fn quotas(self) -> Range<usize> {
        self.first..self.credit
    }

    pub fn all(self) -> RangeInclusive<usize> {
        self.first..=self.credit
    }
}

impl<'a> Order<'a> {
    pub fn of(charges: impl IntoIterator<Item = LineCharge<'a>>) -> Self {
        let charges = charges.into_iter();
        // Allocate exactly: `collect` would make room for at least four lines.
        let (mut lines, used) = (Vec::with_capacity(charges.size_hint().0), ThinVec::new());
        lines.extend(charges.map(Line::new));
        Self {
            lines,
            step: None,
            outcome: OrderOutcome::Unasked,
            receipt: None,
            now: Micros::ZERO,
            used,
            in_flight: None,
            has_fair_shares: false,
            is_from_cache: false,
            is_all_matched: false,
        }
    }

    /// The lines that have a limit for the store to check.
    pub fn limited(&self) -> impl Iterator<Item = &Line<'a>> + Clone {
        self.lines.iter().filter(|line| line.is_limited())
    }

    pub fn limited_mut(&mut self) -> impl Iterator<Item = &mut Line<'a>> {
        self.lines.iter_mut().filter(|line| line.is_limited())
    }

    pub fn has_limits(&self) -> bool {
        self.limited().next().is_some()
    }

    /// Whether the order has a limit, or counts usage.
    pub fn needs_store(&self) -> bool {
        self.lines.iter().any(|line| line.is_stored())
    }

    /// The line indices of each prepaid credit in the order, together with those of the quotas that it pays
    /// for.
    pub fn with_credit(&self) -> SmallVec<[Payers; 1]> {
        let is_quota = |line: &&Line<'_>| line.portion.is_some() && !line.is_credit();
        let payers = |credit: usize| Payers {
            first: credit - self.lines[..credit].iter().rev().take_while(is_quota).count(),
            credit,
        };
        (1..self.lines.len()).filter(|at| self.lines[*at].is_credit()).map(payers).collect()
    }

    /// The plans whose credit [will pay any debt](super::charge::Portion::covers_quota_debt) that this order
    /// leaves on their quotas.
    pub fn plans_covered_by_credit(&self) -> impl Iterator<Item = Payers> {
        self.with_credit().into_iter().filter(|payers| self.lines[payers.credit].covers_quota_debt())
    }

    /// The store's count of the usage of the line with this index.
    pub fn used_of(&self, index: usize) -> Option<i64> {
        self.used.get(self.index_in_used(index)?).copied()
    }

    /// Replaces the store's count of the usage of the line with this index by a `later` one.
    pub fn note_used(&mut self, index: usize, later: Option<i64>) {
        let used = self.index_in_used(index).and_then(|at| self.used.get_mut(at));
        if let Some((used, later)) = used.zip(later) {
            *used = later;
        }
    }

    fn index_in_used(&self, index: usize) -> Option<usize> {
        self.lines[index].counter.as_ref()?;
        Some(self.lines[..index].iter().filter(|line| line.counter.is_some()).count())
    }

    pub fn denying(&self) -> impl Iterator<Item = &Line<'a>> + Clone {
        self.lines.iter().filter(|line| line.denies())
    }

    /// Records the store's answer in the order and in each line.
    pub fn note(&mut self, taken: Taken) {
        debug_assert_eq!(self.limited().count(), taken.outcomes.len());
        // A settlement changes nothing if the store does not have its receipt.
        let note =
            if taken.receipt == Some(ReceiptOutcome::Absent) { Line::note_reading } else { Line::note };
        self.limited_mut().zip(&taken.outcomes).for_each(|(line, outcome)| note(line, Some(outcome)));
        if !taken.used.is_empty() && taken.receipt != Some(ReceiptOutcome::Absent) {
            self.lines.iter_mut().filter(|line| !line.is_limited()).for_each(Line::note_paid);
        }
        self.outcome = if taken.allowed { OrderOutcome::Admitted } else { OrderOutcome::Denied };
        self.in_flight.iter_mut().for_each(|in_flight| in_flight.is_admitted |= taken.allowed);
        (self.receipt, self.now, self.used) = (taken.receipt.or(self.receipt), taken.now, taken.used);
    }

    /// Whether the lines have the answer of the region's store.
    pub fn is_answered(&self) -> bool {
        matches!(
            self.outcome,
            OrderOutcome::Admitted | OrderOutcome::Denied | OrderOutcome::DeniedWithoutRetry
        )
    }

    pub fn is_store_down(&self) -> bool {
        matches!(self.outcome, OrderOutcome::StoreDown(_))
    }

    /// Whether the store skipped the charges because of the receipt, as it does for a retry.
    pub fn is_skipped(&self) -> bool {
        self.receipt.is_some_and(ReceiptOutcome::skips_charges)
    }

    pub fn is_settlement(&self) -> bool {
        self.step.as_ref().is_some_and(|step| step.action == ReceiptAction::Settle)
    }

    pub fn is_report(&self) -> bool {
        self.lines.iter().any(|line| line.rule == ChargeRule::Reported)
    }

    /// Whether a usage report or a settlement is fully handled by queueing it until the store is back.
    /// Otherwise its caller must send it again.
    pub fn is_complete_once_deferred(&self) -> bool {
        self.lines.iter().any(|line| line.is_deferrable()) && self.is_served_without_store()
    }

    /// Whether the request passes while the store is down, and at least one of its limits is charged
    /// afterwards (`allow_and_count`).
    pub fn is_served_without_store(&self) -> bool {
        let is_open =
            |line: &Line<'_>| line.policy.policy.shadow || line.policy.policy.on_store_failure.allows();
        let paying = || self.lines.iter().filter(|line| !line.is_idle());
        paying().any(|line| line.is_allow_and_count())
            && paying().filter(|line| line.is_stored()).all(is_open)
    }
}
