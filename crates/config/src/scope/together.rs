//! Validates `replaces` across all policies of a file: each name must exist and be replaceable, and there
//! must be no cycle.

use crate::error::{Diagnostics, did_you_mean, excerpt};
use crate::yaml::YamlNode;
use quorate_quota::limit::Limit;
use quorate_quota::policy::Policy;
use std::collections::{HashMap, HashSet};

type ByName<'p> = HashMap<&'p str, &'p Policy>;

/// Reports each invalid `replaces`. `nodes` holds the YAML of the `policies`.
pub(crate) fn check(nodes: &[YamlNode], policies: &[Option<Policy>], errors: &mut Diagnostics) {
    // A `replaces` may name a policy that failed to parse, so check only if all have parsed.
    let Some(all) = policies.iter().map(Option::as_ref).collect::<Option<Vec<&Policy>>>() else { return };
    let by_name: ByName<'_> = all.iter().map(|policy| (&*policy.name, *policy)).collect();
    let with_credit = Vec::from_iter(all.iter().copied().filter(|policy| policy.then.is_some()));
    let mut is_valid = true;
    for (node, policy) in nodes.iter().zip(&all) {
        for name in &policy.scope().replaces {
            let fault = match by_name.get(&**name) {
                Some(other) => fault_of(policy, other, &with_credit),
                None if errors.is_full() => Some(Default::default()),
                None => {
                    let names = Vec::from_iter(all.iter().map(|other| &*other.name));
                    Some((format!("names no policy: {}", excerpt(name)), did_you_mean(name, &names)))
                }
            };
            if let Some((problem, hint)) = fault {
                errors.push(
                    &node.get("replaces").unwrap_or(node).position,
                    format!("`replaces` {problem}"),
                    hint,
                );
                is_valid = false;
            }
        }
    }
    let in_circle = find_cycle(&all, &by_name).filter(|_| is_valid);
    if let Some((node, policy)) = nodes.iter().zip(&all).find(|(_, policy)| Some(&*policy.name) == in_circle)
    {
        let problem = format!(
            "`replaces` leads back to `{}`, so a request could be left without any limit",
            policy.name
        );
        errors.push(
            &node.get("replaces").unwrap_or(node).position,
            problem,
            "let only one replace the other",
        );
    }
}

/// Why a `policy` cannot replace the `other`, and a hint.
fn fault_of(policy: &Policy, other: &Policy, with_credit: &[&Policy]) -> Option<(String, String)> {
    let (name, replaces) = (&other.name, &policy.scope().replaces);
    let paid_quota = with_credit.iter().find(|quota| quota.then.as_ref() == Some(name));
    let kept_quota =
        with_credit.iter().find(|quota| quota.then == other.then && !replaces.contains(&quota.name));
    Some(if *name == policy.name {
        ("names the policy itself".into(), "name another one".into())
    } else if other.domain != policy.domain {
        (format!("names `{name}`, which has another domain"), "a request has only one: remove it".into())
    } else if other.limit == Limit::Exempt {
        (
            format!("names `{name}`, which exempts requests from all policies"),
            "give that one an `except`".into(),
        )
    } else if let Some(quota) = paid_quota {
        (
            format!("names `{name}`, which does not apply by itself"),
            format!("name its quota `{}`", quota.name),
        )
    } else {
        let kept = &kept_quota?.name;
        (format!("names `{name}`, which shares its credit with `{kept}`"), format!("name `{kept}` too"))
    })
}

/// The name of a policy that replaces itself through a cycle of `replaces`, if there is one.
fn find_cycle<'p>(all: &[&'p Policy], by_name: &ByName<'p>) -> Option<&'p str> {
    let (mut done, mut on_path) = (HashSet::new(), HashSet::new());
    // Each policy is on the stack twice: to enter it, and to leave it.
    let mut stack = Vec::from_iter(all.iter().rev().map(|policy| (*policy, true)));
    while let Some((policy, enters)) = stack.pop() {
        let name = &*policy.name;
        if !enters {
            on_path.remove(name);
        } else if on_path.contains(name) {
            return Some(name);
        } else if done.insert(name) {
            on_path.insert(name);
            stack.push((policy, false));
            stack.extend(
                policy.scope().replaces.iter().filter_map(|name| Some((*by_name.get(&**name)?, true))),
            );
        }
    }
    None
}
