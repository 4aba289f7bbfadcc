//! What a ledger implies for credit that expires: how much of a promotion must have been spent, and may have.
//!
//! A promotion pays before bought credit does. At its date the pool takes back what is unspent by the usage
//! that it knows, and a region that is late goes on spending the promotion until it has reported.

use super::charges::BOUNDARY;
use super::{Bucket, Call, Ledger, NOTICED_WITHIN, Purchase};
use crate::judge::AGREE_WITHIN;
use crate::observed::Outcome;
use quorate_quota::amount::Micros;
use quorate_quota::policy::{OnStoreFailure, Policy};

/// Where requests pass without the store, a region is late for this long after an outage or a start.
const CAUGHT_UP_WITHIN: Micros = Micros::seconds(60);
/// This long after all regions have reported, a promotion pays the debt that higher settlements have left.
const SETTLED_WITHIN: Micros = Micros::seconds(900);

/// The promotion of one bucket of credit.
#[derive(Clone, Copy, Debug)]
pub struct Promotion<'a> {
    ledger: &'a Ledger,
    bucket: &'a Bucket,
    pub amount: i64,
    expires: Micros,
}

impl Ledger {
    #[must_use]
    pub fn promotion<'a>(&'a self, bucket: &'a Bucket) -> Option<Promotion<'a>> {
        let amount = self.customers[bucket.owner?].changes.iter().find_map(|change| match change.what {
            Purchase::Promotion { bucket: of, amount } if self.buckets[of].policy == bucket.policy => {
                Some(amount)
            }
            _ => None,
        })?;
        Some(Promotion { ledger: self, bucket, amount, expires: self.promotions_expire? })
    }
}

impl Promotion<'_> {
    /// The time until which it has surely not expired.
    #[must_use]
    pub fn valid_until(&self) -> Micros {
        self.expires - BOUNDARY
    }

    /// The least that it must have paid: the credit's usage, less all that may have come after the date.
    #[must_use]
    pub fn least_paid(&self) -> i64 {
        let after_date = |call: &Call| {
            let cost = self.ledger.cost(call, self.policy());
            match () {
                () if call.span.to >= self.valid_until() => cost.most,
                // An attempt without an answer may be charged at any time.
                () if call.last_answer() < self.valid_until() => cost.most - cost.least,
                () => cost.most - cost.least.min(call.estimate.under(self.policy())),
            }
        };
        let used = self.bucket.statement.row.map_or(0, |row| row.used);
        (used - self.calls().map(after_date).sum::<i64>()).clamp(0, self.amount)
    }

    /// The most that it may have paid, apart from a debt.
    #[must_use]
    pub fn most_paid(&self) -> i64 {
        let peak = |call: &Call| {
            let cost = self.ledger.cost(call, self.policy());
            // A refund after the date may go to the bought credit, which has paid last.
            let is_open = call.outcome == Outcome::Allowed
                && self.reported_by(call.last_answer(), None) > self.valid_until();
            cost.most + if is_open { (call.estimate.under(self.policy()) - cost.least).max(0) } else { 0 }
        };
        self.calls().filter(|call| !self.is_after(call)).map(peak).sum()
    }

    /// What the settlements of later calls have added to their estimates. No balance holds that back.
    #[must_use]
    pub fn raised_later(&self) -> i64 {
        let raise =
            |call: &Call| self.ledger.cost(call, self.policy()).most - call.estimate.under(self.policy());
        self.calls().filter(|call| self.is_after(call)).map(|call| raise(call).max(0)).sum()
    }

    /// Whether what has expired was final when the statements were read.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let counted = (0..self.ledger.regions.len()).map(|region| self.counted_by(region));
        counted.max().is_some_and(|by| self.reported_by(by + SETTLED_WITHIN, None) < self.ledger.end)
    }

    /// Whether a call was sent after its region had surely reported, and heard of the expiry.
    fn is_after(&self, call: &Call) -> bool {
        call.span.from > self.counted_by(call.region)
    }

    /// When a region has surely said that its reports cover the date.
    fn counted_by(&self, region: usize) -> Micros {
        let counts_later =
            |policy: &Policy| policy.is_prepaid() && policy.on_store_failure == OnStoreFailure::AllowAndCount;
        match self.ledger.policies.iter().any(counts_later) {
            // Its daemon may have started just before the run.
            true => self.reported_by(self.expires.max(CAUGHT_UP_WITHIN), Some(region)),
            false => self.reported_by(self.expires, None),
        }
    }

    /// When the pool surely knows what was spent `at` this time. A fault of any region may take the leader or
    /// the majority away. After a fault of its own, the region `catching_up` takes longer.
    fn reported_by(&self, at: Micros, catching_up: Option<usize>) -> Micros {
        let mut faults = Vec::from_iter(&self.ledger.faults);
        faults.sort_by_key(|fault| fault.from);
        faults.into_iter().fold(at + AGREE_WITHIN, |by, fault| {
            let is_own = catching_up.is_some_and(|region| fault.regions.contains(&region));
            let after = NOTICED_WITHIN + if is_own { CAUGHT_UP_WITHIN } else { Micros::ZERO };
            if fault.from <= by { by.max(fault.to.map_or(Micros::MAX, |to| to + after)) } else { by }
        })
    }

    fn calls(&self) -> impl Iterator<Item = &Call> {
        self.ledger.calls_to(self.bucket)
    }

    fn policy(&self) -> &Policy {
        self.ledger.policy_of(self.bucket)
    }
}
