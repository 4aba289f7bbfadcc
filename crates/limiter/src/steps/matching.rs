//! Matches a request against the policies, and builds its order.
//!
//! An *order* is one request inside the limiter, with one *line* for each limit that it matches. An
//! *override* is a limit that an Envoy descriptor brings with it. *Usage* is the count of tokens for billing,
//! which the store keeps beside the bucket and reports to the Raft log.

use super::{sharing, sources, usage};
use crate::charge::{ChargeKind, ChargeRule, LineCharge};
use crate::fair_share::Paused;
use crate::idempotency::Idempotency;
use crate::order::Order;
use crate::permit_token;
use crate::policy::active::{ActivePolicies, ActivePolicy};
use crate::policy::cluster_time::{ClusterTime, CurrentWindow};
use crate::policy::customers::PolicyRef;
use crate::policy::overrides;
use crate::state::Core;
use crate::state::counter::Counter;
use crate::state::resolved::Resolved;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::counted::{CountAction, PermitId};
use quorate_quota::matching::{ChargeLimit, Matched, MatchedCharge, Request, RequestError, Subject};
use quorate_quota::policy::Charging;
use smallvec::SmallVec;
use std::cell::LazyCell;

/// What the caller wants done with a request's cost.
#[derive(Clone, Copy, Debug)]
pub enum Intent {
    /// Charge the cost as the policies say.
    Check,
    /// Charge the cost even if it does not fit.
    Report,
    /// Like `Check`, and hold the permits of `concurrent` limits under this id.
    Acquire(PermitId),
    /// Report the cost as usage of the policies that the descriptors' limit overrides have replaced. If the
    /// request was denied, only policies with `charge: always` count it.
    CountReplaced { is_admitted: bool },
}

impl Intent {
    fn is_report(self) -> bool {
        matches!(self, Self::Report | Self::CountReplaced { .. })
    }
}

/// Builds the request's order. Returns `None` while the policies, or the window of a matching quota, are
/// unknown. Also returns `None` if a matching policy is billed or prepaid, and the store is [refused because
/// it may evict keys](crate::faults::Faults::refuse_store).
pub fn order<'a>(
    core: &Core,
    active: &'a ActivePolicies,
    request: &Request<'_>,
    intent: Intent,
    mut idempotency: Option<&mut Idempotency<'_>>,
) -> Result<Option<Order<'a>>, RequestError> {
    let mut matched = active.matcher.charges(request)?;
    if !active.is_open() {
        return Ok(None);
    }
    if let Intent::CountReplaced { is_admitted } = intent {
        matched = replaced_usage(active, matched, is_admitted);
    }
    if let Some(idempotency) = &mut idempotency {
        idempotency.price(active, request.domain, &mut matched)?;
    }
    let mut charges = SmallVec::<[LineCharge<'a>; 2]>::new();
    for matched in &matched.charges {
        let Some(charge) = resolve(core, active, *matched) else { return Ok(None) };
        charges.push(charge);
    }
    if core.faults().refuses_store() && counts_money(active, &matched) {
        return Ok(None);
    }
    if !matched.replaced.is_empty() || matched.policy_ignoring_override.is_some() {
        follow_customers(active, &matched, &mut charges);
    }
    // A request that is denied regardless of its limits is charged nothing. A report of past usage is still
    // charged.
    let paused = active.has_sharing.then(|| sharing::paused(core, &charges));
    let is_denied_anyway = !intent.is_report()
        && (is_denied(active, &matched, &charges)
            || paused.as_ref().is_some_and(|of| has_paused_limit(&charges, of)));
    for charge in charges.iter_mut().filter(|charge| is_denied_anyway && charge.rule == ChargeRule::Fitting) {
        charge.dropped_cost = std::mem::take(&mut charge.matched.cost);
    }
    let follows_gateway =
        |c: &LineCharge<'_>| c.is_override() && active.matcher.follows_gateway(request.domain);
    if charges.iter().any(|charge| charge.gateway_rule().is_some() || follows_gateway(charge)) {
        apply_gateway_rules(request, &mut charges);
    }
    if intent.is_report() {
        for (charge, matched) in charges.iter_mut().zip(&matched.charges) {
            (charge.rule, charge.matched.cost) = (ChargeRule::Reported, matched.cost);
        }
    }
    let has_id = idempotency.as_ref().is_some_and(|idempotency| idempotency.has_id());
    let age = idempotency.as_ref().map(|idempotency| idempotency.age()).filter(|age| age.is_positive());
    let step =
        idempotency.filter(|_| !is_denied_anyway).and_then(|idempotency| idempotency.attach(&charges, core));
    usage::label(core, request, &mut charges, step.is_some());
    if active.has_credits() {
        charges = sources::link(
            active,
            charges.into_iter(),
            step.as_deref().map(|step| &step.receipt).filter(|_| has_id),
        )
        .into();
    }
    if let Some(age) = age {
        super::past::backdate(core, active, &mut charges, age);
    }
    if let Intent::Acquire(id) = intent {
        for (charge, ordinal) in charges.iter_mut().zip(0..) {
            if !is_denied_anyway && charge.is_permits() && charge.cost().is_positive() {
                charge.action = CountAction::Acquire(permit_token::entry_id(id, ordinal));
            }
        }
    }
    if !matched.unmatched.is_empty() {
        core.metrics().unmatched(request.domain);
        // A gateway sends descriptors for routes without a limit too.
        let is_meant = matched.is_excepted && active.unmatched_allowed;
        if matched.charges.is_empty() && !is_meant && !active.matcher.follows_gateway(request.domain) {
            core.metrics().unmatched_requests.count(request, active.version);
        }
    }
    let mut order = Order { step, is_all_matched: matched.unmatched.is_empty(), ..Order::of(charges) };
    if let Some(paused) = paused {
        sharing::set_states(core, request, &mut order, (&paused, is_denied_anyway));
    }
    Ok(Some(order))
}

/// Reduces `matched` to the usage charges of the policies that overrides have replaced.
#[cold]
fn replaced_usage(active: &ActivePolicies, matched: Matched, is_admitted: bool) -> Matched {
    let counts = |policy: &ActivePolicy| {
        policy.policy.keeps_usage.is_some() && (is_admitted || policy.policy.charge == Charging::Always)
    };
    let mut charges = matched.replaced;
    charges.retain(|charge| {
        charge.cost != Tokens::ZERO && charge.policy().and_then(|id| active.policy(id)).is_some_and(counts)
    });
    Matched { charges, ..Matched::default() }
}

/// Marks an override's charge as suspended if it has replaced the policy of a suspended customer.
#[cold]
fn follow_customers(active: &ActivePolicies, matched: &Matched, charges: &mut [LineCharge<'_>]) {
    matched.policy_ignoring_override.into_iter().for_each(|id| overrides::note_ignored(active, id));
    for replaced in matched.replaced.iter().filter(|replaced| overrides::is_suspended(active, replaced)) {
        // An override is the first charge of its descriptor.
        if let Some(charge) = charges.iter_mut().find(|of| of.matched.descriptor == replaced.descriptor) {
            charge.is_suspended = true;
        }
    }
}

/// Whether the request matches an enforced policy that is billed, is prepaid credit, or decides when credit
/// pays.
#[cold]
fn counts_money(active: &ActivePolicies, matched: &Matched) -> bool {
    let mut policies = matched.charges.iter().filter_map(|charge| active.policy(charge.policy()?));
    policies.any(|policy| policy.policy.counts_money() && !policy.policy.shadow)
}

/// Finds the policy and window of a matched limit, and builds its charge. Returns `None` for a quota while
/// cluster time is unknown. Also returns `None` if the policy is not among the `active` ones, which cannot
/// happen for a fresh match.
pub fn resolve<'a>(
    core: &Core,
    active: &'a ActivePolicies,
    mut matched: MatchedCharge,
) -> Option<LineCharge<'a>> {
    let (shared, time) =
        (matched.policy().map_or(Some(&*active.overrides), |id| active.policy(id))?, core.time());
    let now = LazyCell::new(|| time.now());
    let compute = || apply_policy((active, shared), &matched, time, || *now);
    let is_current = |window: Window| now.is_some_and(|now| (window.start..window.end).contains(&now));
    // Cache only what is worth it: an override depends on its request, and a plain policy needs no computing.
    let is_shared = !matches!(matched.limit, ChargeLimit::Override { .. }) && matched.quota().is_none();
    let resolved = match is_shared && (shared.period.is_some() || shared.policy.is_sized()) {
        true => {
            Some(core.resolved().get(&active.revision, (shared.id, matched.bucket), is_current, compute)?)
        }
        false => None,
    };
    let uncached = if resolved.is_none() { compute() } else { None };
    let &Resolved { name, ref own, window, is_suspended, .. } = resolved.as_deref().or(uncached.as_ref())?;
    let (policy, mut counter, mut standing) = (PolicyRef { shared, own: own.clone() }, None, Tokens::ZERO);
    matched.bucket = window.map_or(name, |(_, bucket)| bucket);
    let kind = match (window, policy.count) {
        (Some((window, bucket)), _) if policy.period.is_none() => {
            counter = Some(Counter::new(bucket, window, (*now)?));
            ChargeKind::Unlimited
        }
        (Some((window, bucket)), _) => {
            let now = (*now)?;
            counter = policy.policy.keeps_usage.map(|_| Counter::new(bucket, window, now));
            if policy.policy.has_standing_allotments() {
                standing = core.pool().standing((policy.id, name), (bucket, window), policy.pool_capacity);
            }
            let for_store = match policy.past.given_back_at {
                Some(_) => policy.store_window(window, time)?,
                None => time.for_store(window)?,
            };
            ChargeKind::Quota(CurrentWindow { window, now, for_store })
        }
        (_, Some((kind, span))) => ChargeKind::Count(kind, span),
        _ if policy.policy.is_token_bucket() => ChargeKind::TokenBucket,
        _ if policy.shape.slide().is_some() => ChargeKind::Slots,
        _ => ChargeKind::Unlimited,
    };
    let rule =
        if shared.policy.charge == Charging::Always { ChargeRule::Always } else { ChargeRule::Fitting };
    let (action, refund_age) = (CountAction::Count, Micros::ZERO);
    Some(LineCharge {
        matched,
        name,
        policy,
        kind,
        action,
        rule,
        standing,
        refund_age,
        counter,
        is_suspended,
        dropped_cost: Tokens::ZERO,
        resolved,
        portion: None,
        advance: None,
    })
}

/// Whether the charge's window, limit, policy or reserve has changed since the charge was built.
pub fn is_outdated(core: &Core, charge: &LineCharge<'_>) -> bool {
    let active = core.active();
    let Some(id) = charge.matched.policy().filter(|_| !charge.is_override()) else { return false };
    let differs = |now: LineCharge<'_>| {
        (now.matched.bucket, now.is_suspended) != (charge.matched.bucket, charge.is_suspended)
            || now.policy.policy != charge.policy.policy
            || now.shape() != charge.shape()
    };
    active.policy(id).is_none()
        || resolve(core, &active, MatchedCharge { bucket: charge.name, ..charge.matched })
            .is_some_and(differs)
}

/// Applies a policy to the `matched` bucket. Returns `None` for a quota while cluster time is unknown.
fn apply_policy(
    (active, shared): (&ActivePolicies, &ActivePolicy),
    matched: &MatchedCharge,
    time: &ClusterTime,
    now: impl FnOnce() -> Option<Micros>,
) -> Option<Resolved> {
    let (is_override, customer_map) =
        (matches!(matched.limit, ChargeLimit::Override { .. }), &active.customers.customer_map);
    let is_suspended =
        customer_map.size() > 0 && !is_override && customer_map.is_suspended(&shared.policy, matched.bucket);
    let (mut policy, name) = match matched.limit {
        ChargeLimit::Override { limit, former, .. } => {
            overrides::regional((active, shared), limit, (matched.bucket, former), time)
        }
        _ if shared.policy.window_period().is_some() => (PolicyRef { shared, own: None }, matched.bucket),
        _ => (active.policy_for_bucket(shared, matched.bucket, None, None), matched.bucket),
    };
    let mut window = None;
    if policy.policy.window_period().is_some() && policy.count.is_none() {
        let current = active.window_at(&policy, name, now()?)?;
        let bucket = policy.policy.window_bucket(name, current.start)?;
        if !is_override && policy.period.is_some() {
            policy = active.policy_for_bucket(shared, bucket, Some(current.start), matched.quota());
        }
        window = Some((current, bucket));
    }
    Some(Resolved::new(name, policy.own, window, is_suspended))
}

/// Whether the request is denied because a descriptor matches no policy, or its customer is suspended.
fn is_denied(active: &ActivePolicies, matched: &Matched, charges: &[LineCharge<'_>]) -> bool {
    !matched.unmatched.is_empty() && !active.unmatched_allowed
        || charges.iter().any(|charge| charge.is_suspended && !charge.policy.policy.shadow)
}

/// Whether the bucket of an enforced limit is among the `paused`.
fn has_paused_limit(charges: &[LineCharge<'_>], paused: &[(BucketId, Paused)]) -> bool {
    charges
        .iter()
        .any(|charge| !charge.policy.policy.shadow && paused.iter().any(|(name, _)| *name == charge.name))
}

/// Applies the rules of policies that come from a gateway's configuration: drops each limit that another one
/// `replaces`, and charges reported usage unconditionally.
fn apply_gateway_rules(request: &Request<'_>, charges: &mut [LineCharge<'_>]) {
    let replaced: Vec<_> =
        charges.iter().filter_map(LineCharge::gateway_rule).flat_map(|rule| &rule.replaces).collect();
    for charge in charges {
        match charge.gateway_rule() {
            Some(rule) if replaced.contains(&&rule.name) => charge.kind = ChargeKind::Unlimited,
            Some(rule) if rule.charges_usage => charge_usage(request, charge),
            None if charge.is_override() => charge_usage(request, charge),
            _ => {}
        }
    }
}

/// Charges a descriptor's own cost even if it does not fit, because Envoy reports usage that way.
///
/// But a descriptor's cost may also be the price of a request that has yet to pass. A token bucket's debt
/// does not end with a window, so charging denied requests would keep it in debt under overload. For a token
/// bucket, a cost therefore counts as usage only if the gateway also checks that limit without a cost.
fn charge_usage(request: &Request<'_>, charge: &mut LineCharge<'_>) {
    let Subject::Descriptors(descriptors) = request.subject else { return };
    let Some(descriptor) = descriptors.get(charge.matched.descriptor) else { return };
    let checked_first = &charge.policy.shared.checked_first;
    let Some(cost) = descriptor.cost.filter(|cost| cost.is_positive()) else {
        return checked_first.set(request.domain, descriptor);
    };
    let refills = charge.kind == ChargeKind::TokenBucket;
    if !refills || checked_first.is_set(request.domain, descriptor) {
        (charge.rule, charge.matched.cost) = (ChargeRule::Always, charge.scale().tokens(cost));
    }
}
