//! The match step: turns a request into one charge per matching limit.

use super::active::ActivePolicies;
use super::calls::Tab;
use super::charge::{BucketLimit, PendingCharge, Usage};
use super::cluster_time::ClusterTime;
use super::gateway;
use super::permit_token;
use super::shared::Core;
use crate::quota::amount::Tokens;
use crate::quota::bucket::DebtRule;
use crate::quota::counted::{CountAction, CountKind, PermitId};
use crate::quota::limit::Limit;
use crate::quota::matching::{ChargeLimit, Matched, Request, RequestError, window_bucket};

/// What the caller wants done with a request's cost.
#[derive(Clone, Copy, Debug)]
pub(super) enum Intent {
    /// Charge it as the policies say.
    Check,
    /// Charge it even if it does not fit.
    Report,
    /// Like `Check`, and hold the permits of `concurrent` limits under this id.
    Acquire(PermitId),
}

/// The request's charges. Returns `None` while the policies, or the window of a matching quota, are unknown.
pub(super) fn charges<'a>(
    core: &Core,
    active: &'a ActivePolicies,
    request: &Request<'_>,
    intent: Intent,
    mut tab: Option<&mut Tab<'_>>,
) -> Result<Option<Vec<PendingCharge<'a>>>, RequestError> {
    let mut matched = active.matcher.charges(request)?;
    if !active.is_known() {
        return Ok(None);
    }
    if let Some(tab) = &mut tab {
        tab.price(active, &mut matched);
    }
    let Some(mut charges) = resolve(active, &matched, core.time()) else { return Ok(None) };
    let has_override = charges.iter().any(|pending| pending.is_override);
    if gateway::applies(&charges) || has_override && active.matcher.follows_gateway(request.domain) {
        gateway::adjust(request, &mut charges);
    }
    match intent {
        Intent::Report => {
            for (pending, charge) in charges.iter_mut().zip(&matched.charges) {
                // Past usage counts even if an unmatched descriptor would deny the request.
                (pending.usage, pending.charge.cost) = (Usage::Reported, charge.cost);
            }
        }
        Intent::Acquire(id) if !is_denied(active, &matched) => {
            for (pending, ordinal) in charges.iter_mut().zip(0..) {
                if let Some((CountKind::Permits, _)) = pending.count
                    && pending.charge.cost.is_positive()
                {
                    pending.action = CountAction::Acquire(permit_token::entry_id(id, ordinal));
                }
            }
        }
        Intent::Check | Intent::Acquire(_) => {}
    }
    for pending in &mut charges {
        pending.standing = core.pool().standing(pending);
    }
    if let Some(tab) = tab.filter(|_| matches!(intent, Intent::Report) || !is_denied(active, &matched)) {
        tab.attach(&mut charges);
    }
    if !matched.unmatched.is_empty() {
        core.metrics().unmatched(request.domain);
    }
    Ok(Some(charges))
}

/// Resolves the policy and window of each charge. Returns `None` if a quota matches and cluster time is
/// unknown.
///
/// Every charge has an active policy, because the matcher is compiled from the active policies.
pub(super) fn resolve<'a>(
    active: &'a ActivePolicies,
    matched: &Matched,
    time: &ClusterTime,
) -> Option<Vec<PendingCharge<'a>>> {
    let mut charges = Vec::with_capacity(matched.charges.len());
    // A request that is denied regardless of its limits costs nothing.
    let denied = is_denied(active, matched);
    for charge in &matched.charges {
        let policy = charge.policy().map_or(Some(&active.overrides), |id| active.policy(id));
        let Some(policy) = policy else { continue };
        let (mut charge, name) = (*charge, charge.bucket);
        let usage = Usage::of(policy.policy.charge);
        charge.cost = if denied && usage == Usage::Fitting { Tokens::ZERO } else { charge.cost };
        let (limit, is_override) = match (charge.limit, &policy.policy.limit) {
            (ChargeLimit::Override { limit, .. }, _) => (Some(BucketLimit::Bucket(limit)), true),
            (ChargeLimit::Policy(_), Limit::TokenBucket(bucket)) => {
                (Some(BucketLimit::Bucket(*bucket)), false)
            }
            (ChargeLimit::Policy(_), Limit::Quota(quota)) if policy.period.is_some() => {
                let current = time.current_window(quota.per, policy.policy.calendar.as_deref())?;
                charge.bucket = window_bucket(charge.bucket, quota.per, current.window.start);
                (Some(BucketLimit::Quota(*quota, current)), false)
            }
            (ChargeLimit::Policy(_), _) => (None, false),
        };
        let count = policy.count.filter(|_| !is_override);
        charges.push(PendingCharge {
            charge,
            name,
            policy,
            limit,
            count,
            action: CountAction::Count,
            is_override,
            demand: None,
            lacks_lease: false,
            has_waited: false,
            awaits_returns: false,
            waived: false,
            usage,
            debt: DebtRule::default(),
            standing: Tokens::ZERO,
            receipt: None,
        });
    }
    Some(charges)
}

/// Whether the request is denied because a descriptor matches no policy.
fn is_denied(active: &ActivePolicies, matched: &Matched) -> bool {
    !matched.unmatched.is_empty() && !active.unmatched_allowed
}
