//! Refunds the charges of requests that had already timed out or failed, but that Redis turns out to have
//! run.
//!
//! A *receipt* is the store's record of a request's idempotency id. An *unconditional* charge is one that is
//! taken even if its request is denied.

use super::backoff::Backoff;
use super::error::CallError;
use super::exchange::{self, BatchFailure, MissedAnswer, SessionConnection};
use super::split::{is_refund_or_release, undo};
use super::wire::TakeBatch;
use crate::{Charge, ChargeOutcome, LateAnswerRule, ReceiptAction, ReceiptOutcome, ReceiptStep, Take, Taken};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::counted::CountAction;
use tokio::time::Instant;

/// Refunds a call whose requests got an error before its answer was known. Gives up if the data has been lost
/// or taken over since.
pub(super) async fn refund(lane: SessionConnection, answer: MissedAnswer, sent_at: Instant) {
    let refunded = async {
        let answered = match answer {
            MissedAnswer::Late(answered) => Some(answered),
            MissedAnswer::Lost(lost) => lane.recall(*lost).await?,
        };
        let requests = answered.iter().flat_map(|answered| answered.takes().iter().zip(&answered.taken));
        refund_all(&lane, &Vec::from_iter(requests), sent_at).await
    };
    if let Err(error) = refunded.await {
        quorate_logging::debug!(fault = %error, "late charges cannot be refunded");
    }
}

/// Refunds these requests in batches, and retries a batch for as long as it is known not to have run.
pub(super) async fn refund_all(
    lane: &SessionConnection,
    mut rest: &[(&Take, &Taken)],
    sent_at: Instant,
) -> Result<(), CallError> {
    let mut backoff = Backoff::new();
    while !rest.is_empty() {
        let live = lane.connection().await.ok_or(CallError::Fenced)?;
        let (mut batch, mut refunds) = (TakeBatch::counted(), Vec::new());
        let age = Micros::from_duration(sent_at.elapsed() + lane.shard.timeout);
        let is_left_out = |(take, taken): &(&Take, &Taken)| {
            let Some(refund) = refund_of(take, taken, age) else { return false };
            let fits = batch.push(&refund);
            refunds.extend(fits.then_some(refund));
            !fits
        };
        let later = &rest[rest.iter().position(is_left_out).unwrap_or(rest.len())..];
        if batch.len() == 0 {
            break;
        }
        batch.keep_copy_of_answer();
        let sent = exchange::take(&lane.shard, &live, (batch, refunds)).await;
        let has_run =
            match sent.inspect_err(|failure| lane.shard.report_error(&failure.error, &lane.cell, &live)) {
                Ok(_) => true,
                Err(BatchFailure { lost: Some(lost), .. }) => lane.recall(*lost).await?.is_some(),
                Err(BatchFailure { error: CallError::Clock | CallError::ReplicaBlocked, .. }) => false,
                Err(BatchFailure { error, .. }) if error.doubts_server() || error.is_migration() => false,
                Err(BatchFailure { error, .. }) if error == CallError::server_left() => false,
                Err(BatchFailure { error, .. }) => return Err(error),
            };
        if has_run {
            rest = later;
        } else {
            backoff.pause().await;
        }
    }
    Ok(())
}

/// Builds the refund of a request that was sent `age` ago, if one is wanted and possible. The refund removes
/// the receipt, and does nothing if a retry has relied on that receipt.
fn refund_of(take: &Take, taken: &Taken, age: Micros) -> Option<Take> {
    if taken.is_skipped() || !is_refundable(take) {
        return None;
    }
    let mut refund = reversal(take, taken);
    for (charge, outcome) in refund.charges.iter_mut().zip(&taken.outcomes) {
        match (charge, outcome) {
            (Charge::Bucket(charge), ChargeOutcome::Bucket(outcome)) => {
                // Without the charge the bucket might have overflowed meanwhile. Refund only what the refill
                // has not already replaced.
                let room = (outcome.cap - outcome.level - outcome.rate.during(age)).or_zero();
                charge.cost = charge.cost.max(-room);
                if let Some(slide) = charge.shape.slide() {
                    // Free the use of that age. Freeing a later one would let tokens leave the sliding window
                    // early.
                    charge.debt.refund_age = age;
                    charge.cost = if age < slide.span { charge.cost } else { Tokens::ZERO };
                }
            }
            // The charge has already left the window.
            (Charge::Count(charge), _)
                if charge.action == CountAction::Count && age >= charge.allowance.span =>
            {
                charge.cost = Tokens::ZERO;
            }
            _ => {}
        }
    }
    let step = take.receipt.as_deref().filter(|_| taken.receipt == Some(ReceiptOutcome::Applied));
    refund.receipt = step.map(|step| Box::new(ReceiptStep { action: ReceiptAction::Revoke, ..*step }));
    let has_effect = refund.receipt.is_some()
        || refund.charges.iter().any(is_refund_or_release)
        || refund.usage.iter().any(|usage| usage.cost != 0);
    has_effect.then_some(refund)
}

/// Whether a request may be refunded when its answer is late. A request with a receipt must be refundable in
/// full: the refund removes the receipt, so a retry would repeat any charge that stayed.
pub(super) fn is_refundable(take: &Take) -> bool {
    let has_refund =
        take.charges.iter().any(is_refund_or_release) || take.usage.iter().any(|usage| usage.cost < 0);
    let has_unconditional = take.charges.iter().any(Charge::is_unconditional)
        || take.usage.iter().any(|usage| usage.is_unconditional);
    match (take.if_late, take.receipt.as_deref()) {
        (LateAnswerRule::Stands, _) => false,
        (_, None) => true,
        (_, Some(step)) if step.action != ReceiptAction::Issue || has_refund => false,
        (if_late, Some(_)) => if_late == LateAnswerRule::RefundAll || !has_unconditional,
    }
}

/// Reverses the charges and the usage that [`Take::if_late`] names, as far as they were taken.
fn reversal(take: &Take, taken: &Taken) -> Take {
    let is_whole = take.if_late == LateAnswerRule::RefundAll;
    let (mut take, mut taken) = (take.clone(), taken.clone());
    let is_allowed = taken.allowed;
    let is_due = |is_unconditional, fits| if is_unconditional { is_whole } else { is_allowed && fits };
    for pair in take.charges.iter_mut().zip(&mut taken.outcomes) {
        let (debt_max, fits): (&mut Option<Tokens>, _) = match pair {
            (Charge::Bucket(charge), ChargeOutcome::Bucket(got)) => {
                (&mut charge.debt.debt_max, &mut got.fits)
            }
            (Charge::Count(charge), ChargeOutcome::Count(got)) => (&mut charge.debt_max, &mut got.fits),
            _ => continue,
        };
        *fits = is_due(debt_max.take().is_some(), *fits);
    }
    let charges = undo(&take, &taken);
    for usage in &mut take.usage {
        usage.cost = if is_due(usage.is_unconditional, true) { -usage.cost.max(0) } else { 0 };
    }
    Take { usage: take.usage, ..charges }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{CountCharge, TakeCharge, TakenCharge};
    use quorate_quota::amount::Rate;
    use quorate_quota::bucket::{AbsentBucket, BucketId, DebtRule, ReserveShape, SlotExpiry};
    use quorate_quota::counted::{Allowance, CountKind, CountOutcome};

    /// The refund of 10 tokens that left a bucket of 100 at `level`, which has refilled 4 since.
    fn refunded(if_late: LateAnswerRule, debt_max: Option<Tokens>, allowed: bool, level: i64) -> Option<i64> {
        let (rate, cap, cost) = (Rate::per_second(4), Tokens::whole(100), Tokens::whole(10));
        let (shape, debt) =
            (ReserveShape::refilling(rate, cap), DebtRule { debt_max, ..DebtRule::default() });
        let charge = TakeCharge {
            bucket: BucketId([1; 16]),
            shape,
            initial: AbsentBucket::Full,
            cost,
            enforce: true,
            debt,
        };
        let outcome = ChargeOutcome::Bucket(TakenCharge {
            fits: true,
            level: Tokens::whole(level),
            rate,
            cap,
            ..Default::default()
        });
        let taken = Taken { allowed, outcomes: vec![outcome], ..Taken::default() };
        let refund =
            refund_of(&Take { if_late, ..Take::of([Charge::Bucket(charge)]) }, &taken, Micros::seconds(1))?;
        Some(-refund.charges[0].as_bucket()?.cost.floor())
    }

    #[test]
    fn a_late_use_of_a_sliding_limit_frees_its_own_slot_and_no_later_one() {
        let slide = SlotExpiry { span: Micros::seconds(5), grain: Micros::millis(1) };
        let (cap, debt) = (Tokens::whole(9), DebtRule::default());
        let (shape, cost) = (ReserveShape::sliding(slide, cap), Tokens::whole(1));
        let charge = TakeCharge {
            bucket: BucketId([1; 16]),
            shape,
            initial: AbsentBucket::Full,
            cost,
            enforce: true,
            debt,
        };
        let take = Take { if_late: LateAnswerRule::RefundFitting, ..Take::of([Charge::Bucket(charge)]) };
        let outcome = ChargeOutcome::Bucket(TakenCharge { fits: true, cap, ..Default::default() });
        let taken = Taken { allowed: true, outcomes: vec![outcome], ..Taken::default() };
        let refunded = |seconds| {
            let refund = refund_of(&take, &taken, Micros::seconds(seconds))?;
            refund.charges[0].as_bucket().map(|charge| (charge.cost, charge.debt.refund_age))
        };
        assert_eq!(refunded(3), Some((-cost, Micros::seconds(3))));
        assert_eq!(refunded(5), None, "its slot may be free already");
    }

    #[test]
    fn a_late_use_of_a_split_sliding_limit_is_refunded_only_within_its_window() {
        let charge = CountCharge {
            bucket: BucketId([1; 16]),
            kind: CountKind::Log,
            allowance: Allowance { limit: 9, span: Micros::seconds(5), ..Allowance::default() },
            cost: Tokens::whole(1),
            action: CountAction::Count,
            enforce: true,
            debt_max: None,
        };
        let take = Take { if_late: LateAnswerRule::RefundFitting, ..Take::of([Charge::Count(charge)]) };
        let outcome = ChargeOutcome::Count(CountOutcome { fits: true, ..CountOutcome::default() });
        let taken = Taken { allowed: true, outcomes: vec![outcome], ..Taken::default() };
        let is_refunded = |seconds| refund_of(&take, &taken, Micros::seconds(seconds)).is_some();
        assert_eq!([3, 5].map(is_refunded), [true, false]);
    }

    #[test]
    fn only_tokens_that_the_bucket_still_lacks_are_refunded() {
        assert_eq!(refunded(LateAnswerRule::RefundFitting, None, true, 50), Some(10));
        assert_eq!(refunded(LateAnswerRule::RefundFitting, None, true, 90), Some(6));
        assert_eq!(refunded(LateAnswerRule::RefundFitting, None, false, 50), None);
        assert_eq!(refunded(LateAnswerRule::Stands, None, true, 50), None);
        assert_eq!(refunded(LateAnswerRule::RefundFitting, Some(Tokens::ZERO), true, 50), None);
        assert_eq!(refunded(LateAnswerRule::RefundAll, Some(Tokens::ZERO), false, 50), Some(10));
    }
}
