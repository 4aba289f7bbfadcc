//! Charges a request to token buckets, all or nothing, including debts and refunds.
//!
//! Usage that a caller reports afterwards is charged unconditionally and can take a level below zero.
//! Refills, leases and refunds pay off that debt. A quota's debt ends with its window.
//!
//! A refund can exceed the capacity if the tokens came from another region, an expired lease or an earlier
//! window. The bucket then reports its unclipped level. A token bucket's region returns the excess to the
//! pool.

use super::shape::EXACT_MAX;
use super::state::Bucket;
use crate::amount::{Level, Micros, Tokens};
use quorate_bugs::{Bug, planted};
use serde::{Deserialize, Serialize};

/// How a charge treats debt, which is a bucket level below zero. The default assumes no debt and allows none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DebtRule {
    /// The level that must remain after the charge: the overdraft plus the tokens that cover other regions'
    /// debts, minus the debt that this charge may incur.
    pub must_leave: Tokens,
    /// Set if the charge may spend some of the overdraft: the tokens that `approximate` mode admits beyond
    /// the limit.
    pub overdraw: Option<Overdraw>,
    /// If set, the charge fits only if at least this much of the bucket's capacity is spent. Leases do not
    /// change the amount spent, so the test confirms that a used-up quota has had no refund.
    pub spent_min: Option<Tokens>,
    /// If set, the cost is charged even if it does not fit, and the bucket's debt is capped at this amount.
    pub debt_max: Option<Tokens>,
    /// For a refund to a sliding limit: how long ago the refunded tokens were admitted.
    pub refund_age: Micros,
}

/// Lets a charge spend some of the bucket's overdraft (extra capacity in `approximate` mode). The region
/// allows this when it knows of as many unused tokens in the pool or in other regions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overdraw {
    /// The unused tokens that the region knows of outside its store.
    pub tokens: Tokens,
    /// The bucket's capacity when the region counted `tokens`. A lease installed since then may have brought
    /// those tokens into the bucket, and they must not count twice.
    pub beside_cap: Tokens,
}

impl DebtRule {
    /// The level that the charge must leave in this `bucket`.
    #[must_use]
    pub fn floor(&self, bucket: &Bucket) -> Tokens {
        let Some(Overdraw { tokens, beside_cap }) = self.overdraw else { return self.must_leave };
        let outside = tokens - (bucket.cap() - beside_cap).or_zero();
        self.must_leave - outside.min(self.must_leave - bucket.missing).or_zero()
    }
}

/// One charge of a request against a token bucket.
#[derive(Clone, Copy, Debug)]
pub struct BucketCharge {
    /// An index into the request's buckets.
    pub bucket: usize,
    /// The tokens to take. A negative cost is a refund.
    pub cost: Tokens,
    /// True if the request is denied when this charge does not fit.
    pub enforce: bool,
    pub debt: DebtRule,
}

impl BucketCharge {
    /// Takes the cost from `level` if it fits above `floor` or the charge is unconditional. Returns whether
    /// it fits; a refund always does.
    fn take(&self, level: &mut Level, floor: Tokens, cap: Tokens) -> bool {
        let is_low_enough = self.debt.spent_min.is_none_or(|least| cap - level.tokens >= least);
        let fits = self.cost < Tokens::ZERO || self.cost + floor <= level.tokens && is_low_enough;
        if fits || self.debt.debt_max.is_some() {
            level.tokens = (level.tokens - self.cost).clamp(Tokens(-EXACT_MAX), Tokens(EXACT_MAX));
        }
        fits
    }
}

/// Charges a request to buckets that have been refilled to the current time. Returns whether the request is
/// allowed and whether each charge fits.
///
/// Each charge is checked against the level that earlier charges leave. If an enforced charge does not fit,
/// only the unconditional charges are taken. Call [`write_off`] afterwards.
pub fn take(buckets: &mut [Bucket], charges: &[BucketCharge]) -> (bool, Vec<bool>) {
    let mut after: Vec<Level> = buckets.iter().map(|bucket| bucket.level).collect();
    let mut allowed = true;
    let mut fits = Vec::with_capacity(charges.len());
    for charge in charges {
        let found = after.get_mut(charge.bucket).zip(buckets.get(charge.bucket));
        let fit =
            found.is_some_and(|(level, bucket)| charge.take(level, charge.debt.floor(bucket), bucket.cap()));
        allowed &= fit || !charge.enforce;
        fits.push(fit);
    }
    if allowed {
        for (bucket, level) in buckets.iter_mut().zip(after) {
            bucket.level = level;
        }
    } else {
        take_unconditional(buckets, charges);
    }
    (allowed, fits)
}

/// Takes the unconditional charges of a denied request. `buckets` must be in their state from before the
/// request.
pub fn take_unconditional(buckets: &mut [Bucket], charges: &[BucketCharge]) {
    for charge in charges.iter().filter(|charge| charge.debt.debt_max.is_some()) {
        let Some(bucket) = buckets.get_mut(charge.bucket) else { continue };
        let cap = bucket.cap();
        charge.take(&mut bucket.level, Tokens::ZERO, cap);
    }
}

/// Forgives debt beyond the maximum and discards refunds beyond the capacity. The store reports levels before
/// this step, so the region learns the excess. A sliding limit's level follows from its log alone.
pub fn write_off(buckets: &mut [Bucket], charges: &[BucketCharge]) {
    for charge in charges {
        let Some(bucket) = buckets.get_mut(charge.bucket) else { continue };
        if bucket.shape.slide().is_some() {
            continue;
        }
        if let Some(debt_max) = charge.debt.debt_max {
            let debt_max = if planted(Bug::DebtForgotten) { Tokens::ZERO } else { debt_max };
            bucket.level.tokens = bucket.level.tokens.max((-debt_max).min(bucket.cap()));
        }
        if charge.cost < Tokens::ZERO {
            bucket.level.clip(bucket.cap());
        }
    }
}
