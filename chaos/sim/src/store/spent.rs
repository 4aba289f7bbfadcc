//! The spends that a store reports to the checkers.

use quorate_quota::amount::Tokens;
use quorate_quota::bucket::BucketId;
use quorate_store::{Charge, Take, Taken};

/// Tokens taken from a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Spent {
    pub bucket: BucketId,
    /// Negative for a refund.
    pub cost: Tokens,
    /// What the store has not recorded, because the debt was at its most.
    pub written_off: Tokens,
    /// The usage was reported after the fact, and charged whether it fitted or not.
    pub reported: bool,
    /// Identifies the store's data. It changes with every data loss.
    pub data: u64,
}

impl Spent {
    /// The charges that took effect, according to the store's answer.
    pub fn of(charges: &[Charge], taken: &Taken, data: u64) -> Vec<Self> {
        let spent = charges.iter().zip(&taken.outcomes).filter(|_| !taken.is_skipped()).filter_map(
            |(charge, seen)| {
                let (charge, seen) = (charge.as_bucket()?, seen.as_bucket()?);
                let cost = match charge.debt.debt_max {
                    // Debt beyond `up_to` is written off.
                    Some(up_to) => charge.cost - (-up_to - seen.level).or_zero().min(charge.cost.or_zero()),
                    None if taken.allowed && seen.fits => charge.cost,
                    None => return None,
                };
                let (written_off, reported) = (charge.cost - cost, charge.debt.debt_max.is_some());
                Some(Self { bucket: charge.bucket, cost, written_off, reported, data })
            },
        );
        spent.collect()
    }

    /// The refunds of a settlement whose receipt was lost. They leave only the usage, and the pool returns
    /// their tokens later.
    pub fn of_lost_receipt(take: &Take, taken: &Taken, data: u64) -> impl Iterator<Item = Self> {
        let has_effect = take.charges.is_empty() && !taken.is_skipped();
        take.usage.iter().filter(move |usage| has_effect && usage.cost < 0).map(move |usage| Self {
            bucket: usage.bucket,
            cost: Tokens(usage.cost),
            written_off: Tokens::ZERO,
            reported: false,
            data,
        })
    }
}

/// A region's attempt to add what its bucket lacks after a correction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fill {
    pub bucket: BucketId,
    /// The region's part of the correction.
    pub level: Tokens,
    /// That part is at least the whole reserve.
    pub is_full: bool,
    /// What it adds.
    pub tokens: Tokens,
    /// See [`Spent::data`].
    pub data: u64,
    /// Takes back an attempt that the store certainly did not run.
    pub is_refused: bool,
}

impl Fill {
    /// `None` for any other call.
    pub fn of(take: &Take, data: u64) -> Option<Self> {
        let (level, charge) = (take.accounts.corrected_to?, take.charges.first()?.as_bucket()?);
        let is_full = level >= charge.shape.cap;
        Some(Self { bucket: charge.bucket, level, is_full, tokens: -charge.cost, data, is_refused: false })
    }
}
