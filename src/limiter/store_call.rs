//! Converts pending charges into a call to the store.

use super::active::ActivePolicy;
use super::charge::{BucketLimit, PendingCharge, Source, Usage};
use super::{deferred, local, usage};
use crate::quota::amount::{Micros, Tokens};
use crate::quota::bucket::{DebtRule, Initial};
use crate::quota::counted::{CountAction, CountKind};
use crate::quota::policy::OnStoreFailure;
use crate::store::{
    Charge, ChargeOutcome, CountCharge, IfLate, Store, StoreError, Take, TakeCharge, Taken, TakenCharge,
};
use crate::telemetry::trace;
use crate::trace_span;
use tracing::Instrument as _;

/// Takes all charges or none, in one traced call.
pub(super) async fn send<S: Store>(store: &S, charges: &[PendingCharge<'_>]) -> Result<Taken, StoreError> {
    let span = trace::child(|| {
        trace_span!(
            "store take",
            "otel.kind" = "client",
            "db.operation.name" = "take",
            charges = charges.len()
        )
    });
    store.take(Take { if_late: if_late(charges), ..build(charges.iter()) }).instrument(span).await
}

/// Late charges stand only if `on_store_failure` neither refuses the request nor counts it by itself.
fn if_late(charges: &[PendingCharge<'_>]) -> IfLate {
    let passes_uncounted = |pending: &PendingCharge<'_>| match pending.policy.policy.on_store_failure {
        OnStoreFailure::Allow => true,
        OnStoreFailure::Deny => !pending.is_enforced() || !pending.is_limited(),
        OnStoreFailure::Local | OnStoreFailure::AllowAndCount => false,
    };
    if charges.iter().all(passes_uncounted) {
        IfLate::Stands
    } else if charges.iter().filter(|pending| pending.charges_always()).all(deferred::applies) {
        IfLate::RefundAll
    } else {
        IfLate::RefundFitting
    }
}

/// Sends a call with one charge on a bucket of `policy`. Returns its outcome and the store's time.
pub(super) async fn single<S: Store>(
    store: &S,
    policy: &ActivePolicy,
    take: Take,
) -> Result<(TakenCharge, Micros), StoreError> {
    let taken = store.take(Take { edition: policy.edition, ..take }).await?;
    let result = taken.outcomes.first().and_then(ChargeOutcome::as_bucket);
    Ok((result.ok_or(StoreError::Unknown)?, taken.now))
}

/// One charge for each of `charges` that has a limit.
pub(super) fn build<'c, 'a: 'c>(charges: impl Iterator<Item = &'c PendingCharge<'a>>) -> Take {
    let mut take = Take { charges: Vec::with_capacity(charges.size_hint().0), ..Take::default() };
    for pending in charges {
        // Use the newest edition. A retry updates all charges but overrides, which are the same in every
        // edition.
        take.edition = take.edition.max(pending.policy.edition);
        if let Some(step) = pending.receipt.as_deref().filter(|_| take.receipt.is_none()) {
            take.receipt = Some(Box::new(*step));
        }
        // A `split` quota has an account, because only the store would know its usage otherwise.
        if let Some(BucketLimit::Quota(_, current)) = &pending.limit
            && !pending.policy.pooled
        {
            let account = pending.policy.account(take.charges.len(), current.window, current.now);
            take.accounts.windows.push(account);
        }
        take.usage.extend(usage::charge(pending));
        if pending.limit.is_some() {
            take.charges.push(Charge::Bucket(bucket_charge(pending)));
        } else {
            take.charges.extend(count_charge(pending).map(Charge::Count));
        }
    }
    take
}

pub(super) fn bucket_charge(pending: &PendingCharge<'_>) -> TakeCharge {
    let (shape, initial) = match &pending.limit {
        Some(BucketLimit::Quota(_, current)) => {
            (pending.shape().with_standing(pending.standing), Initial::Window(current.for_store))
        }
        _ => (pending.policy.shape, pending.policy.initial.into()),
    };
    let (bucket, cost) = (pending.charge.bucket, pending.cost_to_take());
    let debt = DebtRule {
        must_leave: pending.debt.must_leave + pending.tokens_to_find(),
        debt_max: pending.debt.debt_max.filter(|_| pending.usage != Usage::Charged),
        ..pending.debt
    };
    let charge = TakeCharge { bucket, shape, initial, cost, enforce: pending.is_enforced(), debt };
    if pending.source != Source::LocalBucket {
        return charge;
    }
    let (bucket, shape) = (local::id_of(bucket), local::shape_of(&pending.policy));
    TakeCharge { bucket, shape, initial: Initial::Full, ..charge }
}

fn count_charge(pending: &PendingCharge<'_>) -> Option<CountCharge> {
    let (kind, span) = pending.count?;
    // A usage report only checks whether permits are free.
    let checks_only = kind == CountKind::Permits && pending.usage == Usage::Reported;
    let mut allowance = pending.policy.allowance(span);
    // A shadow policy's credit.
    allowance.limit -= pending.debt.must_leave.floor();
    let charge = CountCharge {
        bucket: pending.bucket(),
        kind,
        allowance,
        cost: if checks_only { Tokens::ZERO } else { pending.cost_to_take() },
        action: pending.action,
        enforce: pending.is_enforced(),
        debt_max: pending.max_count_debt(),
    };
    if charge.cost == Tokens::ZERO && pending.least_to_pass().is_positive() {
        // Nothing is counted: the allowance is empty, and this action holds no permit.
        let cost = pending.least_to_pass();
        return Some(CountCharge { cost, action: CountAction::Count, debt_max: None, ..charge });
    }
    Some(charge)
}
