//! Warns of pooled policies that have not chosen what a partition does. Their default denies within the
//! limit, which an operator would otherwise learn in the first partition.

use super::error::Diagnostics;
use super::yaml::YamlNode;
use quorate_quota::policy::{Fraction, Mode, Policy, Reserve};
use std::collections::BTreeMap;

/// The most policies that one warning names.
const NAMES_MAX: usize = 10;
const COST: &str =
    "not chosen what a partition does, so a region that is cut off soon denies requests within the limit";

/// Adds a warning at each such policy. `root` is the file of these `policies`.
pub fn warn(root: &YamlNode, policies: &[Policy], warnings: &mut Diagnostics) {
    for (node, policy) in root.get("policies").map_or(&[][..], YamlNode::items).iter().zip(policies) {
        if let Some(choices) = choices(policy) {
            warnings.push(&node.mark, format!("warning: `{}` has {COST}", policy.name), choices);
        }
    }
}

/// The warnings for policies that have no file: one for all that have the same choices.
pub fn of_policies<'a>(policies: impl IntoIterator<Item = &'a Policy>) -> Vec<String> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for policy in policies {
        if let Some(choices) = choices(policy) {
            groups.entry(choices).or_default().push(format!("`{}`", policy.name));
        }
    }
    let warning = |(choices, mut names): (&str, Vec<String>)| {
        let (verb, left_out) =
            (if names.len() == 1 { "has" } else { "have" }, names.len().saturating_sub(NAMES_MAX));
        names.truncate(NAMES_MAX);
        let more = if left_out > 0 { format!(" and {left_out} more") } else { String::new() };
        format!("{}{more} {verb} {COST}; {choices}", names.join(", "))
    };
    groups.into_iter().map(warning).collect()
}

/// What the policy could write. `None` if it has chosen, or if a partition changes none of its answers.
fn choices(policy: &Policy) -> Option<&'static str> {
    let division = policy.divide(&[])?;
    let admits_nothing = !division.burst.is_positive() && policy.plans.is_none() && !policy.takes_overrides;
    let has_pool = division.pooled && policy.reserve != Reserve { rate: Fraction::ALL, burst: Fraction::ALL };
    if policy.on_partition.is_some() || !has_pool || policy.shadow || admits_nothing {
        return None;
    }
    Some(match policy.mode {
        Mode::Approximate { .. } => {
            "write `on_fault: serve` to serve them, or `on_partition: reserve` to deny them"
        }
        _ if policy.needs_liveness() => {
            "write `on_partition: keep` to serve returning tenants within the bound, or `on_partition: reserve` to deny them"
        }
        _ => {
            "write `mode: approximate` and `on_fault: serve` to serve them, or `on_partition: reserve` to deny them"
        }
    })
}
