//! Explains a denied request to its caller, and logs it for support. No decision depends on either.
//!
//! An *order* is one request inside the limiter, with one *line* for each limit that it matches.

use crate::charge::{ChargeRule, PayerState};
use crate::line::Line;
use crate::order::Order;
use crate::policy::active::ActivePolicies;
use crate::state::Core;
use crate::state::denial_log::{Detail, Minute};
use quorate_quota::customers::CustomerId;
use quorate_quota::matching::Request;
use quorate_quota::verdict::{Explanation, LimitVerdict, Reason, Verdict};
use smallvec::SmallVec;

/// A customer that a request names.
struct NamedCustomer<'a> {
    id: CustomerId,
    key: &'a str,
    /// The index of the descriptor that names the customer.
    descriptor: usize,
}

/// The explanation of the most restrictive denying limit that has one.
#[cold]
pub fn explanation(order: &Order<'_>, verdict: &Verdict) -> Option<Box<Explanation>> {
    // A suspended customer gets no explanation, since a larger limit would not help.
    if order.is_report() || verdict.limits.iter().any(|limit| limit.reason == Reason::Suspended) {
        return None;
    }
    let all = denying(order, verdict).filter_map(|(line, limit)| {
        Some((
            limit,
            Explanation::of(
                &line.policy.policy,
                limit,
                cost(line, order, verdict)?,
                credit_behind(line, order, verdict).unwrap_or(0),
            )?,
        ))
    });
    all.reduce(|most, next| if next.0.binds_more_than(most.0) { next } else { most })
        .map(|(_, explanation)| Box::new(explanation))
}

/// Counts a denied request in the denial log, for each customer that it names. It counts under each denying
/// limit that is the customer's own, or that the customer shares with others.
#[cold]
pub fn log(
    (core, active): (&Core, &ActivePolicies),
    request: &Request<'_>,
    order: &Order<'_>,
    verdict: &Verdict,
) {
    if active.customer_keys().is_empty() {
        return;
    }
    let now = Minute::at(core.time().steady_clock().read());
    for NamedCustomer { id, key, descriptor } in named((core, active), request, order) {
        let name = || {
            let mut names =
                request.values_of(key, descriptor).map(|value| core.redaction().display(key, value));
            names.find(|name| CustomerId::of(name) == id).map(Into::into)
        };
        let mut is_counted = false;
        for (line, limit) in denying(order, verdict) {
            let is_shared = customer_of(line) != Some(id);
            // This is another customer's limit, in another descriptor.
            if is_shared && line.policy.policy.customer_key() == Some(key) {
                continue;
            }
            let detail = Detail {
                repeats: std::mem::replace(&mut is_counted, true).into(),
                is_shared,
                cost: cost(line, order, verdict).into(),
                left: limit
                    .known_remaining()
                    .map(|left| left.saturating_add(credit_behind(line, order, verdict).unwrap_or(0)))
                    .into(),
            };
            let cause = (id, line.policy.id, limit.reason);
            core.denial_log().count((cause, detail), name, &active.customers.customer_map, now);
        }
    }
}

fn denying<'o, 'a>(
    order: &'o Order<'a>,
    verdict: &'o Verdict,
) -> impl Iterator<Item = (&'o Line<'a>, &'o LimitVerdict)> {
    let all = order.lines.iter().zip(&verdict.limits);
    all.filter(|(line, limit)| !limit.allowed && !line.is_idle() && line.rule != ChargeRule::Reported)
}

/// The whole tokens that the request needs of this limit. `None` if the cost was dropped because the request
/// is denied whatever its limits say. The line of a paused bucket still knows its cost.
fn cost(line: &Line<'_>, order: &Order<'_>, verdict: &Verdict) -> Option<u64> {
    let is_stopped =
        verdict.limits.iter().any(|limit| matches!(limit.reason, Reason::Suspended | Reason::Paused))
            || verdict.descriptors.iter().any(|descriptor| !descriptor.allowed && descriptor.limit.is_none());
    let asked = if credit_behind(line, order, verdict).is_some() { line.whole_cost() } else { line.cost() };
    let tokens = line.paused().map(|pause| pause.cost).or((!is_stopped).then_some(asked))?;
    u64::try_from(line.scale().count(tokens)).ok()
}

/// The remaining tokens of the prepaid credit that a quota's `then` names. `None` unless quota and credit
/// together are too little for the cost.
fn credit_behind(quota: &Line<'_>, order: &Order<'_>, verdict: &Verdict) -> Option<u64> {
    let is_behind = |line: &Line<'_>| {
        line.payer_state() == PayerState::TooLittle
            && quota.policy.policy.then.as_ref() == Some(&line.policy.policy.name)
            && customer_of(line) == customer_of(quota)
    };
    let credit = order.lines.iter().zip(&verdict.limits).find(|(line, _)| is_behind(line));
    credit.map(|(_, limit)| limit.known_remaining().unwrap_or(0))
}

fn customer_of(line: &Line<'_>) -> Option<CustomerId> {
    line.policy.policy.plans.is_some().then(|| CustomerId::in_bucket(line.name))
}

/// The customers that the request names: those of its matched limits, and the values of any other policy's
/// `customer_key`. The latter are needed because a customer's request to an upstream provider may match only
/// the provider's limit.
fn named<'a>(
    (core, active): (&Core, &'a ActivePolicies),
    request: &Request<'_>,
    order: &'a Order<'_>,
) -> SmallVec<[NamedCustomer<'a>; 2]> {
    let mut all = SmallVec::<[NamedCustomer<'a>; 2]>::new();
    let own = order.lines.iter().filter_map(|line| {
        let key = line.policy.policy.customer_key()?;
        Some(NamedCustomer { id: customer_of(line)?, key, descriptor: line.matched.descriptor })
    });
    let is_matched =
        |key: &str| order.lines.iter().any(|line| line.policy.policy.customer_key() == Some(key));
    let others = active.customer_keys().iter().filter(|key| !is_matched(key)).filter_map(|key| {
        let value = request.values_of(key, 0).find(|value| !value.is_empty())?;
        Some(NamedCustomer { id: CustomerId::of(&core.redaction().display(key, value)), key, descriptor: 0 })
    });
    for found in own.chain(others) {
        if all.iter().all(|known| known.id != found.id) {
            all.push(found);
        }
    }
    all
}
