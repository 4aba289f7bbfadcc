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
use crate::bugs::{Bug, planted};
use crate::quota::amount::{Level, Micros, Tokens};

/// How a charge accounts for debt. The default assumes no debt and allows none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DebtRule {
    /// The tokens that must remain after the charge, to cover other regions' debts. A negative value credits
    /// tokens that have not arrived yet, and is valid only for a zero cost or a shadow policy.
    pub must_leave: Tokens,
    /// If set, the cost is charged even if it does not fit, and the bucket's debt is capped at this amount.
    pub debt_max: Option<Tokens>,
    /// A refund to a sliding limit frees the slots that were occupied this long ago.
    pub refund_age: Micros,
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
    /// Takes the cost from `level` if it fits or the charge is unconditional. Returns whether it fits; a
    /// refund always does.
    fn take(&self, level: &mut Level) -> bool {
        let fits = self.cost < Tokens::ZERO || self.cost + self.debt.must_leave <= level.tokens;
        if fits || self.debt.debt_max.is_some() {
            level.tokens = (level.tokens - self.cost).clamp(Tokens(-EXACT_MAX), Tokens(EXACT_MAX));
        }
        fits
    }
}

/// Charges a request to settled buckets. Returns whether the request is allowed and whether each charge fits.
///
/// Each charge is checked against the level that earlier charges leave. If an enforced charge does not fit,
/// only the unconditional charges are taken. Call [`write_off`] afterwards.
pub fn take(buckets: &mut [Bucket], charges: &[BucketCharge]) -> (bool, Vec<bool>) {
    let mut after: Vec<Level> = buckets.iter().map(|bucket| bucket.level).collect();
    let mut allowed = true;
    let mut fits = Vec::with_capacity(charges.len());
    for charge in charges {
        let fit = after.get_mut(charge.bucket).is_some_and(|level| charge.take(level));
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
        charge.take(&mut bucket.level);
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
