//! Builds the store call that charges a request's lines.
//!
//! A *line* is the part of a request that concerns one limit. The *store* is the region's Redis, or its
//! in-memory substitute. *Usage* is the count of tokens for billing, which the store keeps beside the bucket
//! and reports to the Raft log.

use super::{sources, usage};
use crate::charge::{ChargeKind, ChargeRule};
use crate::fair_share::RequestFloor;
use crate::line::{Fallback, Line, TokenSource};
use crate::order::OrderStep;
use crate::policy::active::ActivePolicy;
use quorate_quota::amount::Tokens;
use quorate_quota::bucket::{AbsentBucket, BucketId, DebtRule, EXACT_MAX};
use quorate_quota::counted::{Allowance, CountAction, whole_cost};
use quorate_quota::policy::OnStoreFailure;
use quorate_store::{
    CHARGES_MAX, Charge, CountCharge, LateAnswerRule, Store, StoreError, Take, TakeCharge, Taken,
};
use quorate_telemetry::trace;
use quorate_telemetry::trace_span;
use tracing::Instrument as _;

/// Charges all `lines` or none, in one traced store call.
pub async fn send<S: Store>(
    store: &S,
    lines: &[Line<'_>],
    step: Option<&OrderStep>,
) -> Result<Taken, StoreError> {
    let span = trace::child(|| {
        trace_span!("store take", "otel.kind" = "client", "db.operation.name" = "take", charges = lines.len())
    });
    store.take(Take { if_late: if_late(lines), ..build(lines.iter(), step) }).instrument(span).await
}

/// What to do with a call that reaches the store after its timeout. Its charges are kept only if
/// `on_store_failure` has admitted the request without counting it elsewhere. Otherwise they are refunded.
fn if_late(lines: &[Line<'_>]) -> LateAnswerRule {
    let passes_uncounted = |line: &Line<'_>| match line.policy.policy.on_store_failure {
        OnStoreFailure::Allow => true,
        OnStoreFailure::Deny => !line.is_enforced() || !line.is_limited(),
        OnStoreFailure::Local | OnStoreFailure::AllowAndCount => false,
    };
    if lines.iter().all(|line| passes_uncounted(line) || line.is_idle() && line.is_credit()) {
        LateAnswerRule::Stands
    } else if lines
        .iter()
        .filter(|line| line.charges_always() && !line.is_idle())
        .all(|line| line.is_deferrable())
    {
        LateAnswerRule::RefundAll
    } else {
        LateAnswerRule::RefundFitting
    }
}

/// Sends a call about buckets of one `policy`.
pub async fn for_policy<S: Store>(store: &S, policy: &ActivePolicy, take: Take) -> Result<Taken, StoreError> {
    store.take(Take { edition: policy.edition, ..take }).await
}

/// Builds the store call, with one charge for each of the `lines` that has a limit.
pub fn build<'c, 'a: 'c>(
    lines: impl Iterator<Item = &'c Line<'a>> + Clone,
    step: Option<&OrderStep>,
) -> Take {
    let (charges, receipt) =
        (Vec::with_capacity(lines.size_hint().0), step.map(|step| Box::new(step.receipt)));
    let mut take = Take { charges, receipt, ..Take::default() };
    let (mut local_counts, mut advances) = (Vec::new(), Vec::new());
    for line in lines.clone() {
        if line.portion.is_some() {
            local_counts.extend(sources::local_counts(line));
        }
        advances.extend(usage::advance(line, line.cost_to_take()));
        // Use the newest edition (the number of the published policies). A repeated attempt updates the
        // policy of every line but an override's, which is the same in every edition.
        take.edition = take.edition.max(line.policy.edition);
        // A `split` quota also keeps an account outside the store, since no pool would know its usage after a
        // data loss.
        if let ChargeKind::Quota(current) = &line.kind
            && !line.policy.pooled
        {
            take.accounts.windows.push(line.policy.account(take.charges.len(), current.window, current.now));
        }
        take.usage.extend(usage::charge(line, step.map(|step| &step.receipt)));
        if line.has_bucket() {
            take.charges.push(Charge::Bucket(bucket_charge(line)));
            if let Some(history) = line.policy.history() {
                take.histories.push((line.matched.bucket, history.clone()));
            }
        } else {
            take.charges.extend(count_charge(line).map(Charge::Count));
        }
    }
    if !local_counts.is_empty() || !advances.is_empty() {
        let room = CHARGES_MAX.saturating_sub(take.usage.len());
        take.usage.extend(local_counts.into_iter().chain(advances).take(room));
    }
    if let Some(step) = step.filter(|step| step.estimate.is_some() && take.usage.len() < CHARGES_MAX) {
        take.usage.extend(super::estimates::charge(step, lines));
    }
    take
}

/// The id of the second bucket that holds the whole limit while the region decides this bucket without the
/// pool. Both are on the same shard of a Redis Cluster.
pub fn local_id(BucketId(mut id): BucketId) -> BucketId {
    id[2] = !id[2];
    BucketId(id)
}

pub fn bucket_charge(line: &Line<'_>) -> TakeCharge {
    let (policy, bucket, cost) = (&*line.policy, line.matched.bucket, line.cost_for_bucket());
    let (bucket, shape, initial) = match &line.kind {
        ChargeKind::Quota(current) => {
            (bucket, line.shape().with_standing(line.standing), AbsentBucket::Window(current.for_store))
        }
        _ if line.terms.source == TokenSource::LocalBucket => {
            (local_id(bucket), policy.whole_shape(), AbsentBucket::Full)
        }
        _ => (bucket, policy.shape, policy.initial_for_store()),
    };
    let must_find = if cost == Tokens::ZERO { line.zero_cost_tokens_needed() } else { Tokens::ZERO };
    let spent_min = line.payer_state().spent_min();
    // A refund must be accepted even by a bucket in debt. That holds also if the whole refund was dropped as
    // excess, so that its cost is now zero.
    let fits_any_level = spent_min.is_some() || line.excess_refund.is_positive();
    let mut debt = DebtRule {
        must_leave: if fits_any_level { Tokens(-EXACT_MAX) } else { line.must_leave() + must_find },
        spent_min,
        overdraw: if let TokenSource::Overdraft(overdraw) = line.terms.source {
            Some(overdraw)
        } else {
            None
        },
        debt_max: line.debt_max(),
        refund_age: line.refund_age,
    };
    if let Some(kept) = line.kept_back() {
        add_floor_to_debt_rule(&mut debt, line, kept);
    }
    if let Some(again) = line.cost_of_retry() {
        debt.must_leave = line.overdraft() + line.owed + again;
        return TakeCharge { bucket, shape, initial, cost, enforce: false, debt };
    }
    TakeCharge { bucket, shape, initial, cost, enforce: line.is_enforced() || spent_min.is_some(), debt }
}

/// Adds to the `debt` rule the floor that the line must leave for other priority classes and tenants.
fn add_floor_to_debt_rule(debt: &mut DebtRule, line: &Line<'_>, kept: &RequestFloor) {
    match line.terms.source {
        TokenSource::Own | TokenSource::LocalBucket => {
            (debt.must_leave, debt.overdraw) = (debt.must_leave + kept.tokens(), kept.overdraw())
        }
        TokenSource::Overdraft(_) => debt.must_leave += line.kept_in_store(),
        // A shadow's allowed debt was computed from the funds above the floor, so the floor is in it already.
        TokenSource::Owing { why: Fallback::Shadow, .. } => {}
        // Tokens in other regions must not count towards the floor.
        TokenSource::Owing { why: Fallback::Pool, .. } if kept.tokens().is_positive() => {
            debt.must_leave = debt.must_leave.max(line.overdraft()) + kept.tokens();
            debt.overdraw = Some(kept.in_pool).filter(|in_pool| in_pool.tokens.is_positive());
        }
        TokenSource::Owing { .. } => debt.must_leave += kept.tokens(),
    }
}

fn count_charge(line: &Line<'_>) -> Option<CountCharge> {
    let ChargeKind::Count(kind, span) = line.kind else { return None };
    // A usage report only checks whether permits are free.
    let checks_only = line.is_permits() && line.rule == ChargeRule::Reported;
    let is_alone = line.terms.source == TokenSource::LocalBucket;
    let mut allowance =
        if is_alone { line.policy.allowance_alone(span) } else { line.policy.allowance(span) };
    allowance.limit = (allowance.limit - line.must_leave().floor()).max(0);
    let charge = CountCharge {
        bucket: line.bucket(),
        kind,
        allowance,
        cost: if checks_only { Tokens::ZERO } else { line.cost_to_take() },
        action: line.action,
        enforce: line.is_enforced(),
        debt_max: line.debt_max(),
    };
    if let Some(again) = line.cost_of_retry().map(whole_cost) {
        let [limit, cap] = [allowance.limit, allowance.cap].map(|most| (most - again).max(0));
        return Some(CountCharge {
            allowance: Allowance { limit, cap, ..allowance },
            enforce: false,
            ..charge
        });
    }
    if charge.cost == Tokens::ZERO && line.zero_cost_tokens_needed().is_positive() {
        // This charge cannot be counted: the limit is 0, and `Count` acquires no permit.
        let cost = line.zero_cost_tokens_needed();
        return Some(CountCharge { cost, action: CountAction::Count, debt_max: None, ..charge });
    }
    Some(charge)
}
