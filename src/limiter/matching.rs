//! The match step: turns a request into one charge per matching limit.

use super::active::ActivePolicies;
use super::calls::Tab;
use super::charge::{BucketLimit, PendingCharge, Source, Usage};
use super::cluster_time::ClusterTime;
use super::customers::PolicyRef;
use super::gateway;
use super::overrides;
use super::permit_token;
use super::shared::Core;
use super::usage::{self, Counter};
use crate::quota::amount::Tokens;
use crate::quota::bucket::DebtRule;
use crate::quota::counted::{CountAction, CountKind, PermitId};
use crate::quota::limit::Limit;
use crate::quota::matching::{ChargeLimit, Matched, MatchedCharge, Request, RequestError};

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
        tab.attach(&mut charges, core.time());
    }
    usage::label(core, request, &mut charges);
    if !matched.unmatched.is_empty() {
        core.metrics().unmatched(request.domain);
        // A gateway sends descriptors for routes without a limit too.
        if matched.charges.is_empty() && !active.matcher.follows_gateway(request.domain) {
            core.metrics().unmatched_requests.count(request, active.version);
        }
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
        let shared = charge.policy().map_or(Some(&*active.overrides), |id| active.policy(id));
        let Some(shared) = shared else { continue };
        let (is_suspended, mut charge, mut counter) = (is_suspended(active, charge), *charge, None);
        let usage = Usage::of(shared.policy.charge);
        charge.cost = if denied && usage == Usage::Fitting { Tokens::ZERO } else { charge.cost };
        let (mut policy, name) = match charge.limit {
            ChargeLimit::Override { limit, former, .. } => {
                overrides::regional((active, shared), limit, (charge.bucket, former), time)
            }
            _ if shared.period.is_some() => (PolicyRef { shared, own: None }, charge.bucket),
            _ => (active.sized(shared, charge.bucket, None, None), charge.bucket),
        };
        let is_override = matches!(charge.limit, ChargeLimit::Override { .. });
        charge.bucket = name;
        let limit = match policy.policy.limit {
            Limit::TokenBucket(bucket) => Some(BucketLimit::Bucket(bucket)),
            Limit::Quota(_) if policy.period.is_some() => {
                let mut current = time.current_window(|now| active.window_at(&policy, name, now))?;
                charge.bucket = policy.policy.window_bucket(name, current.window.start)?;
                counter = policy
                    .policy
                    .keeps_usage
                    .map(|_| Counter::new(charge.bucket, current.window, current.now));
                if !is_override {
                    policy = active.sized(shared, charge.bucket, Some(current.window.start), charge.quota());
                }
                if policy.past.given_back_at.is_some() {
                    current.for_store = policy.store_window(current.window, time)?;
                }
                let Limit::Quota(quota) = policy.policy.limit else { continue };
                Some(BucketLimit::Quota(quota, current))
            }
            _ => policy.shape.slide().map(|_| BucketLimit::Slots),
        };
        let count = policy.count;
        charges.push(PendingCharge {
            charge,
            name,
            policy,
            limit,
            count,
            action: CountAction::Count,
            is_override,
            demand: None,
            reach: None,
            prospect: None,
            lacks_lease: false,
            has_waited: false,
            awaits_returns: false,
            waived: false,
            source: Source::Pool,
            usage,
            debt: DebtRule::default(),
            standing: Tokens::ZERO,
            receipt: None,
            counter,
            is_suspended,
        });
    }
    Some(charges)
}

/// Whether the request is denied because a descriptor matches no policy, or its customer is suspended.
fn is_denied(active: &ActivePolicies, matched: &Matched) -> bool {
    let denies = |charge: &MatchedCharge| {
        is_suspended(active, charge)
            && charge.policy().and_then(|id| active.policy(id)).is_some_and(|p| !p.policy.shadow)
    };
    !matched.unmatched.is_empty() && !active.unmatched_allowed || matched.charges.iter().any(denies)
}

fn is_suspended(active: &ActivePolicies, charge: &MatchedCharge) -> bool {
    let book = &active.customers.book;
    let policy = || match charge.limit {
        ChargeLimit::Policy(id) | ChargeLimit::Resized { policy: id, .. } => active.policy(id),
        ChargeLimit::Override { .. } => None,
    };
    book.size() > 0 && policy().is_some_and(|policy| book.is_suspended(&policy.policy, charge.bucket))
}
