//! Validates each policy's `then`, which names the prepaid credit that pays once a quota is used up. The
//! credit must be able to pay for the same requests as the quota.

use super::error::{Diagnostics, did_you_mean, excerpt};
use super::yaml::YamlNode;
use quorate_quota::policy::{Mode, Policy, Scope};
use quorate_quota::usage::QUOTAS_PER_CREDIT_MAX;
use std::collections::HashMap;

/// A problem, and its fix.
type Fault = (String, String);

/// Reports each `then` whose credit cannot pay for its quota's requests. `nodes` holds the YAML of the
/// `policies`.
pub(super) fn check(nodes: &[YamlNode], policies: &[Option<Policy>], errors: &mut Diagnostics) {
    let by_name: HashMap<&str, &Policy> = policies.iter().flatten().map(|p| (&*p.name, p)).collect();
    // A `then` may name a policy that failed to parse, so unknown names count only if all have parsed.
    let knows_all = policies.iter().all(Option::is_some);
    let mut named_by = HashMap::<_, (usize, &Policy)>::new();
    for (node, quota) in nodes.iter().zip(policies) {
        let Some((quota, name)) = quota.as_ref().and_then(|quota| Some((quota, quota.then.as_deref()?)))
        else {
            continue;
        };
        let fault = of_quota(quota).or_else(|| match by_name.get(name) {
            Some(credit) => check_credit_fits_quota(quota, credit).or_else(|| {
                let (quotas, first) = named_by.entry(name).or_insert((0, quota));
                if !quota.scope().charges_like(first.scope()) {
                    let problem = format!("`then` names `{name}`, which also pays for `{}`", first.name);
                    return Some((problem, "give both quotas the same `only`, `except` and `prices`".into()));
                }
                *quotas += 1;
                (*quotas > QUOTAS_PER_CREDIT_MAX).then(|| {
                    let problem = format!(
                        "`then` names `{name}`, which pays for {QUOTAS_PER_CREDIT_MAX} quotas already"
                    );
                    (problem, "remove it; this quota then limits what credit pays for too".into())
                })
            }),
            None => knows_all.then(|| unknown(name, policies)),
        });
        if let Some((problem, hint)) = fault {
            errors.push(&node.get("then").unwrap_or(node).position, problem, hint);
        }
    }
}

fn unknown(name: &str, policies: &[Option<Policy>]) -> Fault {
    let prepaid: Vec<&str> = policies.iter().flatten().filter(|p| p.is_prepaid()).map(|p| &*p.name).collect();
    let hint = match prepaid[..] {
        [] => "add a policy of that name with `limit: { quota: 0, per: never }`".into(),
        _ => did_you_mean(name, &prepaid),
    };
    (format!("`then` names no policy: {}", excerpt(name)), hint)
}

/// Why this policy cannot have a `then` at all, or `None` if it can.
fn of_quota(quota: &Policy) -> Option<Fault> {
    let (problem, hint) = if quota.is_prepaid() {
        ("prepaid credit cannot have `then`: there is one step, and no chain", "remove it")
    } else if quota.period().is_none() {
        ("`then` needs a fixed-window quota", "remove it, or write a limit such as `quota: 1000, per: month`")
    } else if quota.mode == Mode::Split {
        (
            "`then` cannot be used in `mode: split`, where credit would pay while other regions have quota left",
            "write `mode: strict`, or `mode: approximate`",
        )
    } else if quota.shadow {
        (
            "`then` would spend a customer's money, and a shadow policy must change nothing",
            "remove one of them",
        )
    } else if quota.takes_overrides() {
        (
            "`then` cannot be used with `limit_override: global`, whose requests match no credit",
            "remove one of them",
        )
    } else {
        return None;
    };
    Some((problem.into(), hint.into()))
}

/// Why `credit` cannot pay for the requests of `quota`, or `None` if it can.
fn check_credit_fits_quota(quota: &Policy, credit: &Policy) -> Option<Fault> {
    let name = &credit.name;
    if !credit.is_prepaid() {
        let problem = format!("`then` names `{name}`, which is not prepaid credit");
        return Some((problem, "name a policy whose limit has `per: never`".into()));
    }
    if credit.shadow {
        return Some((
            format!("`then` names `{name}`, which is a shadow policy"),
            "remove its `shadow`".into(),
        ));
    }
    if credit.pause_max().is_some() {
        let problem = format!("`then` names `{name}`, which has `pause_max` and does not apply by itself");
        return Some((problem, "move `pause_max` to the quota, whose pause stops both".into()));
    }
    if !credit.scope().charges_like(Scope::ALL) && !credit.scope().charges_like(quota.scope()) {
        let problem = format!("`then` names `{name}`, which has another `only`, `except` or `prices`");
        return Some((problem, format!("remove them from `{name}`: credit has those of its quota")));
    }
    let differences = [
        ("domain", quota.domain != credit.domain),
        ("match", quota.matches != credit.matches),
        ("customer_key", quota.customer_key() != credit.customer_key()),
        ("cost", quota.cost != credit.cost),
        ("charge", quota.charge != credit.charge),
    ];
    let (key, _) = differences.into_iter().find(|(_, differs)| *differs)?;
    Some((
        format!("`then` names `{name}`, which has another `{key}`"),
        format!("give both policies the same `{key}`"),
    ))
}
