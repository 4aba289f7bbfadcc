//! Splits a request by the shards (hash slots) of a Redis Cluster, derives its dry runs and rollbacks, and
//! merges the answers.

use super::placement::Placement;
use crate::{Charge, CountCharge, LateAnswerRule, Take, TakeCharge, Taken};
use quorate_quota::amount::Tokens;
use quorate_quota::bucket::{AbsentBucket, BucketId, DebtRule, EXACT_MAX, ReserveShape};
use quorate_quota::counted::CountAction;
use std::collections::BTreeMap;

/// The charges of a request that fall on one shard.
#[derive(Clone)]
pub(super) struct ShardCharges {
    pub(super) shard: usize,
    /// The index of each charge in the whole request.
    pub(super) indexes: Vec<usize>,
}

/// Groups the request's `wanted` charges by shard, in ascending order of shards.
pub(super) fn split_by_shard(
    placement: Placement,
    take: &Take,
    wanted: impl Fn(&Charge) -> bool,
) -> Vec<ShardCharges> {
    let mut parts: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
    for (index, charge) in take.charges.iter().enumerate().filter(|(_, charge)| wanted(charge)) {
        parts.entry(placement.shard_of(&charge.bucket())).or_default().push(index);
    }
    parts.into_iter().map(|(shard, indexes)| ShardCharges { shard, indexes }).collect()
}

impl ShardCharges {
    /// Builds this shard's part of the request `take`, without its idempotency record or usage counts.
    pub(super) fn select(&self, take: &Take) -> Take {
        let charges = self.indexes.iter().filter_map(|index| take.charges.get(*index).copied());
        Take {
            charges: charges.collect(),
            accounts: take.accounts.clone(),
            edition: take.edition,
            histories: take.histories.clone(),
            if_late: take.if_late,
            ..Take::default()
        }
    }

    /// Copies this shard's answer into the answer for the whole request.
    pub(super) fn merge_into(&self, answer: &Taken, merged: &mut Taken) {
        merged.now = answer.now;
        scatter(&mut merged.outcomes, &self.indexes, &answer.outcomes);
    }
}

/// For each shard: the original indexes of its items, and the items.
pub(super) type ByShard<T> = BTreeMap<usize, (Vec<usize>, Vec<T>)>;

pub(super) fn by_shard<T>(
    placement: Placement,
    items: Vec<T>,
    bucket: impl Fn(&T) -> &BucketId,
) -> ByShard<T> {
    let mut sorted: ByShard<T> = BTreeMap::new();
    for (index, item) in items.into_iter().enumerate() {
        let (indexes, items) = sorted.entry(placement.shard_of(bucket(&item))).or_default();
        indexes.push(index);
        items.push(item);
    }
    sorted
}

/// Writes each of a shard's `values` to its original index in `merged`.
pub(super) fn scatter<T: Clone>(merged: &mut [T], indexes: &[usize], values: &[T]) {
    for (index, value) in indexes.iter().zip(values) {
        if let Some(target) = merged.get_mut(*index) {
            *target = value.clone();
        }
    }
}

/// Whether the charge is a refund or releases concurrency slots.
pub(super) fn is_refund_or_release(charge: &Charge) -> bool {
    match charge {
        Charge::Bucket(c) => c.cost < Tokens::ZERO,
        Charge::Count(c) => c.cost < Tokens::ZERO || matches!(c.action, CountAction::Release(_)),
    }
}

/// Turns a charge into one that only reads.
pub(super) fn make_read_only(charge: &mut Charge) {
    match charge {
        Charge::Bucket(c) => c.cost = Tokens::ZERO,
        Charge::Count(c) => (c.cost, c.action) = (Tokens::ZERO, CountAction::Count),
    }
}

/// Builds the request that reverses the charges that `taken` reports as fitting.
pub(super) fn undo(take: &Take, taken: &Taken) -> Take {
    let charges = take.charges.iter().zip(&taken.outcomes).map(|(charge, outcome)| match charge {
        Charge::Bucket(charge) => {
            let taken = outcome.fits() && charge.debt.debt_max.is_none();
            let cost = if taken { Tokens::ZERO - charge.cost.or_zero() } else { Tokens::ZERO };
            // Other requests may have raised the quota bucket's capacity and spent more since. The old
            // capacity could not hold the refund.
            let opened = take.accounts.dataset_id.is_some() && charge.shape.is_windowed();
            let shape =
                if opened { ReserveShape { cap: Tokens(EXACT_MAX), ..charge.shape } } else { charge.shape };
            Charge::Bucket(TakeCharge { cost, shape, enforce: false, debt: DebtRule::default(), ..*charge })
        }
        Charge::Count(charge) => {
            let (cost, action) = match charge.action {
                CountAction::Count if outcome.fits() && charge.debt_max.is_none() => {
                    (Tokens::ZERO - charge.cost.or_zero(), CountAction::Count)
                }
                CountAction::Acquire(permit) if outcome.fits() => (charge.cost, CountAction::Release(permit)),
                _ => (Tokens::ZERO, CountAction::Count),
            };
            Charge::Count(CountCharge { cost, action, enforce: false, debt_max: None, ..*charge })
        }
    });
    Take {
        charges: charges.collect(),
        accounts: take.accounts.clone(),
        edition: take.edition,
        ..Take::default()
    }
}

/// Adds a charge that never fits, so that the shard evaluates the request and denies it.
pub(super) fn as_dry_run(mut take: Take) -> Take {
    let (bucket, cost) = (BucketId([255; 16]), Tokens(EXACT_MAX.saturating_add(1)));
    let (shape, debt) = (ReserveShape::default(), DebtRule::default());
    take.charges.push(Charge::Bucket(TakeCharge {
        bucket,
        shape,
        initial: AbsentBucket::Full,
        cost,
        enforce: true,
        debt,
    }));
    // The request is already denied, so a late answer needs no refund.
    Take { if_late: LateAnswerRule::Stands, ..take }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ChargeOutcome, TakenCharge};

    #[test]
    fn undo_refunds_only_charges_that_fitted() {
        let charge = |cost| TakeCharge {
            bucket: BucketId([1; 16]),
            shape: ReserveShape::default(),
            initial: AbsentBucket::Full,
            cost: Tokens::whole(cost),
            enforce: true,
            debt: DebtRule::default(),
        };
        let outcome = |fits| ChargeOutcome::Bucket(TakenCharge { fits, ..TakenCharge::default() });
        let take = Take::of([3, 4, 0].map(charge).map(Charge::Bucket));
        let taken =
            Taken { outcomes: vec![outcome(true), outcome(false), outcome(true)], ..Taken::default() };
        let costs: Vec<i64> =
            undo(&take, &taken).charges.iter().map(|c| c.as_bucket().unwrap().cost.floor()).collect();
        assert_eq!(costs, [-3, 0, 0]);
    }
}
