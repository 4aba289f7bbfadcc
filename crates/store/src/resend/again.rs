//! Rewrites the calls that a store has lost in a failover, before they are sent again.
//!
//! The store may hold other data than the first time. So each call is changed to have exactly the effect that
//! its first answer reported. A *receipt* is the store's record of a request's idempotency id.

use crate::{
    Charge, ChargeOutcome, KeptLease, Prepare, Prepared, ReceiptAction, ReceiptOutcome, ReceiptRetention,
    Take, Taken,
};
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{
    AbsentBucket, Bucket, BucketId, ClockInterval, DebtRule, EXACT_MAX, InitialLevel, Refill, ShrinkTarget,
};
use quorate_quota::counted::{Allowance, CountAction, CountKind, CountState};
use std::collections::BTreeMap;

/// The key of a bucket that is not full lasts at least this long, even on a server whose clock is ahead.
const BUCKET_LIFETIME_MIN: Micros = Micros::seconds(3);

/// Rewrites the requests of a call that ran `age` ago so that none can be denied. Leaves out the requests
/// that changed nothing.
#[must_use]
pub fn takes_for_resending<'a>(
    call: impl IntoIterator<Item = (&'a Take, &'a Taken)>,
    age: Micros,
) -> Vec<Take> {
    let mut levels = BTreeMap::new();
    let again = |(take, taken)| {
        let mut again = forced(take, taken, age)?;
        if age > BUCKET_LIFETIME_MIN {
            keep_levels(&mut again, taken, &mut levels);
        }
        Some(again)
    };
    call.into_iter().filter_map(again).collect()
}

/// Rewrites one request to have the effect that its answer `taken` reported. `None` if it changed nothing.
fn forced(take: &Take, taken: &Taken, age: Micros) -> Option<Take> {
    let has_receipt = match taken.receipt {
        Some(ReceiptOutcome::Applied) => true,
        None | Some(ReceiptOutcome::NoRoom) => false,
        Some(ReceiptOutcome::Found(_)) if retry_replaces_first_attempt(take, taken, age) => true,
        Some(ReceiptOutcome::Found(_) | ReceiptOutcome::Absent) => return None,
    };
    let mut again = Take { receipt: take.receipt.clone().filter(|_| has_receipt), ..take.clone() };
    if let Some(step) =
        again.receipt.as_deref_mut().filter(|_| taken.receipt == Some(ReceiptOutcome::Applied))
        && step.action != ReceiptAction::Issue
        && step.kept != ReceiptRetention::ForADay
    {
        step.kept = ReceiptRetention::MayHaveExpired;
    }
    let mut has_effect = has_receipt;
    for (charge, outcome) in again.charges.iter_mut().zip(&taken.outcomes) {
        let was_taken = taken.allowed && outcome.fits() || charge.is_unconditional();
        has_effect |= force(charge, was_taken, outcome);
    }
    for usage in &mut again.usage {
        *usage = if taken.allowed || usage.is_unconditional { usage.clone() } else { usage.as_reading() };
        has_effect |= usage.cost != 0 || !usage.label.is_empty();
    }
    has_effect.then_some(again)
}

/// Whether to resend a caller's retry in place of its first attempt. The daemon does not remember a first
/// attempt whose answer was lost.
///
/// The retry ran `age` ago, and found the first attempt's receipt. Once that receipt may have expired,
/// resending could charge twice.
fn retry_replaces_first_attempt(take: &Take, taken: &Taken, age: Micros) -> bool {
    retry_valid_for(take, taken).is_some_and(|lasts| age < lasts) && !planted(Bug::RetryNotResent)
}

/// For a retry that has found the receipt of its first attempt: the remaining lifetime of that receipt.
/// [`takes_for_resending`] resends the retry only within this time. `None` for any other request.
#[must_use]
pub fn retry_valid_for(take: &Take, taken: &Taken) -> Option<Micros> {
    let (Some(step), Some(ReceiptOutcome::Found(found))) = (&take.receipt, taken.receipt) else {
        return None;
    };
    (found.is_same && matches!(step.action, ReceiptAction::Issue | ReceiptAction::Settle))
        .then(|| step.limits.lifetime - found.age)
}

/// Rewrites a charge that `was_taken` to be unconditional, and any other to only read. `outcome` is its first
/// answer. Returns whether the charge now changes something.
fn force(charge: &mut Charge, was_taken: bool, outcome: &ChargeOutcome) -> bool {
    let level = outcome.level();
    // Write off no more debt than the first run did.
    let debt_max = |most: Option<Tokens>, cost: Tokens| {
        most.filter(|most| level < -*most).or(cost.is_positive().then_some(Tokens(EXACT_MAX)))
    };
    match charge {
        Charge::Bucket(charge) => {
            let debt_max = debt_max(charge.debt.debt_max, charge.cost);
            let debt = DebtRule { debt_max, refund_age: charge.debt.refund_age, ..DebtRule::default() };
            (charge.cost, charge.debt) = if was_taken { (charge.cost, debt) } else { Default::default() };
            charge.enforce = false;
            charge.cost != Tokens::ZERO
        }
        Charge::Count(charge) => {
            if !was_taken {
                (charge.cost, charge.action) = (Tokens::ZERO, CountAction::Count);
            }
            if let CountAction::Acquire(id) | CountAction::Renew(id) = charge.action {
                // Restore the permits with their original lifetime: with a longer one, the next renewal would
                // promise time beyond the lease.
                charge.action = CountAction::Reinstate(id, outcome.as_count().unwrap_or_default().lifetime);
            } else if charge.action == CountAction::Count && charge.kind != CountKind::Permits {
                charge.debt_max = debt_max(charge.debt_max, charge.cost);
            }
            charge.enforce = false;
            charge.cost != Tokens::ZERO || charge.action != CountAction::Count
        }
    }
}

/// Makes each token bucket that is absent on resending start at the level that the original call found.
/// Without the lost charges the bucket would have been full, so it may have expired since.
fn keep_levels(again: &mut Take, taken: &Taken, levels: &mut BTreeMap<BucketId, Tokens>) {
    for pair in again.charges.iter_mut().zip(&taken.outcomes) {
        let (Charge::Bucket(charge), ChargeOutcome::Bucket(outcome)) = pair else { continue };
        let cost = if taken.is_skipped() { Tokens::ZERO } else { charge.cost };
        let level = *levels.entry(charge.bucket).or_insert((outcome.level + cost).or_zero());
        if matches!(charge.shape.refill, Refill::At(_)) && level < charge.shape.cap {
            charge.initial = AbsentBucket::Level(InitialLevel { level, at: taken.now });
        }
    }
}

/// A [`Prepare`] (the shrinking of a lease), rewritten for resending. The pool may have got tokens back on
/// the strength of its first answer, so it leaves no more in the store than that answer reported.
#[derive(Clone, Copy, Debug)]
pub struct PrepareAgain {
    /// Shrinks the lease, and keeps all tokens that still fit.
    pub prepare: Prepare,
    /// The amount that the first answer reported: a token bucket's returned tokens, a quota lease's total, or
    /// the concurrency slots held.
    pub answered: Tokens,
}

impl PrepareAgain {
    #[must_use]
    pub fn new(prepare: Prepare, prepared: &Prepared) -> Self {
        let (keep, answered) = match prepare.keep {
            KeptLease::Lease(hold) => {
                let hold = ShrinkTarget {
                    burst: prepared.burst,
                    rate: prepared.rate,
                    kept: hold.kept,
                    ..ShrinkTarget::ALL
                };
                (KeptLease::Lease(hold), prepared.returned)
            }
            KeptLease::Allotment { counted, .. } => {
                (KeptLease::Allotment { tokens: Tokens::MAX, counted }, prepared.burst)
            }
            KeptLease::Permits { .. } => (prepare.keep, prepared.burst),
        };
        Self { prepare: Prepare { keep, ..prepare }, answered }
    }

    /// Shrinks the lease of `bucket` like [`Prepare::apply_to`], and then down to what the first answer
    /// reported. `prepare.lua` does the same in Redis.
    pub fn apply_to(
        &self,
        bucket: &mut Bucket,
        in_use: impl FnOnce(&Allowance) -> (CountState, Allowance),
        session: u64,
        when: ClockInterval,
    ) -> Prepared {
        let prepared = self.prepare.apply_to(bucket, in_use, session, when);
        let more = match self.prepare.keep {
            KeptLease::Lease(_) if bucket.shape().slide().is_none() => self.answered - prepared.returned,
            KeptLease::Allotment { .. } => prepared.burst - self.answered,
            KeptLease::Lease(_) => return prepared,
            KeptLease::Permits { .. } => {
                bucket.shrink(ShrinkTarget { burst: self.answered, ..ShrinkTarget::ALL });
                return prepared;
            }
        };
        bucket.give_up(more.or_zero());
        let returned = prepared.returned + more.or_zero();
        Prepared { level: bucket.level(), returned, burst: bucket.leased().1, ..prepared }
    }
}
