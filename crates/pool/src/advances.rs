//! Tracks *advances*: the costs that a customer's prepaid credit has paid in place of its quotas. A quota
//! that turns out to have unspent tokens *repays* the credit.
//!
//! Stores count an advance like usage, separately for each size that the quotas had when the credit paid. A
//! quota repays only from its unspent tokens below that size, so raising a quota gives no credit back. Every
//! quota of the advance must have those tokens unspent.
//!
//! A *dataset* is the data of a region's store (its Redis) since that was last empty. In a *correction*, an
//! operator sets how many tokens a bucket has left.

use super::usage::{REPAID, UsageSource};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::{CustomerId, SharedMap};
use quorate_quota::usage::{AdvanceLabel, PaidQuotaWindow};
use serde::{Deserialize, Serialize};
use std::ops::Bound;

/// The most advances that are tracked: two for each customer. Further ones are never repaid.
const ADVANCES_MAX: usize = 4_000_000;
/// The most parts of one advance, one for each combination of quota sizes.
const PARTS_MAX: usize = 64;

/// All advances (costs that credit has paid for quotas), by [their ids](AdvanceLabel::id). Empty below
/// feature level 10. Clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Advances {
    all: SharedMap<(CustomerId, BucketId), Advance>,
    /// An index of the advances' ids, ordered by the time at which the first of their quota windows ends.
    ending: SharedMap<(Micros, BucketId), ()>,
}

/// The costs that one prepaid credit has paid in place of its quotas in one set of windows, and how much is
/// repaid.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Advance {
    /// Names the credit and the quota windows, as the first report of the advance did. Quotas whose windows
    /// have closed are removed from it.
    pub(super) label: AdvanceLabel,
    /// Sorted by quota sizes, smallest first.
    parts: Vec<AdvancePart>,
    /// One of the advance's quota windows has closed, and the debt was carried over to the other quotas.
    /// Regions' reports then no longer change the advance.
    pub(super) is_carried: bool,
}

/// The part of an advance that credit paid while its quotas had these `sizes`. Amounts are whole tokens, and
/// each list has one value for each quota, in the label's order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct AdvancePart {
    sizes: Vec<i64>,
    /// What corrections had added to the quotas when credit last paid.
    corrected: Vec<i64>,
    /// The tokens that the credit has paid, as counted by each region's dataset.
    totals: Vec<(UsageSource, i64)>,
    repaid: i64,
}

impl AdvancePart {
    /// The tokens that credit has paid and the quotas have not repaid.
    fn owed(&self) -> i64 {
        self.totals.iter().fold(self.repaid.saturating_neg(), |sum, (_, total)| sum.saturating_add(*total))
    }

    /// The most tokens that the quotas can repay of this part: the fewest that any of them has unspent,
    /// within the size that it had when the credit paid.
    fn room(&self, fills: &[QuotaWindowSpending]) -> i64 {
        let room = |((fill, size), corrected): ((&QuotaWindowSpending, &i64), &i64)| {
            fill.limit.min(size.saturating_add(*corrected)).saturating_sub(fill.spent)
        };
        fills.iter().zip(&self.sizes).zip(&self.corrected).map(room).min().unwrap_or(0)
    }
}

/// The limit and spending of a quota's window, in whole tokens. The default value has no tokens left.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct QuotaWindowSpending {
    /// The quota's size, including corrections.
    pub(super) limit: i64,
    pub(super) spent: i64,
}

/// The tokens that quotas repay to credit, for each part of an advance. An amount is negative if refunds have
/// returned to credit what the quotas had repaid.
#[derive(Clone, Debug, Default)]
pub(super) struct Repayment(Vec<i64>);

impl Repayment {
    pub(super) fn sum(&self) -> i64 {
        self.0.iter().copied().fold(0, i64::saturating_add)
    }
}

impl Advance {
    pub(super) fn owed(&self) -> i64 {
        self.parts.iter().map(AdvancePart::owed).fold(0, i64::saturating_add)
    }

    /// The repayment that is due now, given how full each quota's window is (`fills`). No more than `most`
    /// tokens move in either direction.
    pub(super) fn due(&self, fills: &[QuotaWindowSpending], most: i64) -> Repayment {
        let owed = self.owed();
        if owed < 0 {
            let mut left = self.overpaid().min(most).saturating_neg();
            let undone = |part: &AdvancePart| {
                let tokens = part.owed().max(left).min(0);
                left = left.saturating_sub(tokens);
                tokens
            };
            return Repayment(self.parts.iter().map(undone).collect());
        }
        let mut moved = 0_i64;
        let repaid = |part: &AdvancePart| {
            let tokens = part.room(fills).min(owed).min(most).saturating_sub(moved).min(part.owed()).max(0);
            moved = moved.saturating_add(tokens);
            tokens
        };
        Repayment(self.parts.iter().map(repaid).collect())
    }

    /// The tokens that the credit has got back twice, by a repayment and by a refund.
    pub(super) fn overpaid(&self) -> i64 {
        self.owed().saturating_neg().min(self.repaid()).max(0)
    }

    fn repaid(&self) -> i64 {
        self.parts.iter().map(|part| part.repaid).fold(0, i64::saturating_add)
    }

    /// The buckets of the advance's quotas and of its credit.
    fn buckets(&self) -> impl Iterator<Item = BucketId> {
        self.label.quotas.iter().map(|quota| quota.payer.bucket).chain([self.label.credit.bucket])
    }
}

fn key(id: BucketId) -> (CustomerId, BucketId) {
    (CustomerId::in_bucket(id), id)
}

fn sizes(label: &AdvanceLabel) -> Vec<i64> {
    label.quotas.iter().map(|quota| quota.size).collect()
}

impl Advances {
    pub(super) fn is_empty(&self) -> bool {
        self.all.len() == 0
    }

    pub(super) fn get(&self, id: BucketId) -> Option<&Advance> {
        self.all.get(&key(id))
    }

    /// The advances' ids that follow `after`, in order.
    pub(super) fn after(&self, after: Option<BucketId>) -> impl Iterator<Item = BucketId> {
        let from = after.map_or(Bound::Unbounded, |after| Bound::Excluded(key(after)));
        self.all.range((from, Bound::Unbounded)).map(|((_, id), _)| *id)
    }

    /// The customer's advances, each with its id.
    pub(super) fn of_customer(&self, customer: CustomerId) -> impl Iterator<Item = (BucketId, &Advance)> {
        let all = (customer, BucketId([0; 16]))..=(customer, BucketId([u8::MAX; 16]));
        self.all.range(all).map(|((_, id), advance)| (*id, advance))
    }

    /// The advances that have this bucket as a quota or as their credit, each with its id.
    pub(super) fn concerning(&self, bucket: BucketId) -> impl Iterator<Item = (BucketId, &Advance)> {
        let all = self.of_customer(CustomerId::in_bucket(bucket));
        all.filter(move |(_, advance)| advance.buckets().any(|of| of == bucket))
    }

    /// The advances whose first window ends after the cluster `time`, as pairs of that end and the advance's
    /// id, the earliest first.
    pub(super) fn ending_after(&self, time: Micros) -> impl Iterator<Item = (Micros, BucketId)> {
        self.ending.range((time + Micros(1), BucketId([0; 16]))..).map(|(key, ())| *key)
    }

    /// The tokens that the dataset `source` has reported for the advance and quota sizes in `label`.
    pub(super) fn total(&self, label: &AdvanceLabel, source: UsageSource) -> i64 {
        let (parts, sizes) = (self.get(label.id()).into_iter().flat_map(|of| &of.parts), sizes(label));
        let mut totals = parts.filter(|part| part.sizes == sizes).flat_map(|part| &part.totals);
        totals.find(|(of, _)| *of == source).map_or(0, |(_, total)| *total)
    }

    /// Records a dataset's `total` under `label`. `corrected` is what corrections have added to each quota.
    pub(super) fn count(
        &mut self,
        label: AdvanceLabel,
        (source, total): (UsageSource, i64),
        corrected: Vec<i64>,
    ) {
        let (id, sizes, has_paid) = (label.id(), sizes(&label), total > self.total(&label, source));
        match self.get(id) {
            Some(advance) if advance.is_carried => return,
            Some(_) => {}
            None if self.all.len() >= ADVANCES_MAX => return,
            None => drop(self.ending.insert_cow((label.window().end, id), ())),
        }
        let new = || Advance { label, parts: Vec::new(), is_carried: false };
        let parts = &mut self.all.get_or_insert_cow(key(id), new).parts;
        if let (Err(at), true) =
            (parts.binary_search_by(|part| part.sizes.cmp(&sizes)), parts.len() < PARTS_MAX)
        {
            parts.insert(
                at,
                AdvancePart { sizes: sizes.clone(), corrected: corrected.clone(), ..AdvancePart::default() },
            );
        }
        let Some(part) = parts.iter_mut().find(|part| part.sizes == sizes) else { return };
        if has_paid {
            part.corrected = corrected;
        }
        part.totals.retain(|(of, _)| *of != source);
        part.totals.push((source, total));
    }

    pub(super) fn record_repayment(&mut self, id: BucketId, repayment: &Repayment) {
        let parts = self.all.get_mut_cow(&key(id)).into_iter().flat_map(|advance| &mut advance.parts);
        parts.zip(&repayment.0).for_each(|(part, tokens)| part.repaid = part.repaid.saturating_add(*tokens));
    }

    /// Replaces the advance's `quotas` after a restart of the customer has ended their windows early.
    pub(super) fn cut_short(&mut self, id: BucketId, quotas: Vec<PaidQuotaWindow>) {
        self.change(id, |advance| advance.label.quotas = quotas);
    }

    /// Carries an advance over when a window closes: drops its quotas whose windows are not `open`. The
    /// remaining quotas then owe only the repayment that is `due`.
    pub(super) fn carry(&mut self, id: BucketId, open: &[bool], due: &Repayment) {
        fn kept<T: Clone>(all: &[T], open: &[bool]) -> Vec<T> {
            all.iter().zip(open).filter(|(_, is_open)| **is_open).map(|(of, _)| of.clone()).collect()
        }
        self.change(id, |advance| {
            let carried = advance.parts.iter().zip(&due.0).map(|(part, tokens)| AdvancePart {
                sizes: kept(&part.sizes, open),
                corrected: kept(&part.corrected, open),
                totals: vec![(REPAID, *tokens)],
                repaid: 0,
            });
            (advance.parts, advance.is_carried) = (carried.collect(), true);
            advance.label.quotas = kept(&advance.label.quotas, open);
        });
    }

    fn change(&mut self, id: BucketId, change: impl FnOnce(&mut Advance)) {
        let Some(advance) = self.all.get_mut_cow(&key(id)) else { return };
        self.ending.remove_cow(&(advance.label.window().end, id));
        change(advance);
        self.ending.insert_cow((advance.label.window().end, id), ());
    }

    pub(super) fn remove(&mut self, id: BucketId) {
        if let Some(advance) = self.all.remove_cow(&key(id)) {
            self.ending.remove_cow(&(advance.label.window().end, id));
        }
    }
}
