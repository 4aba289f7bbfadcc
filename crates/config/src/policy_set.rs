//! Checks the limits that apply to all policies of a file together, such as their encoded size.

use super::error::{Diagnostics, excerpt};
use super::yaml::YamlNode;
use quorate_quota::matching::CHARGES_MAX;
use quorate_quota::policy::{Policy, ValueMatch};
use std::collections::HashMap;

/// The most bytes of all policies when encoded. They must fit in one Raft log entry of 1 MiB, beside the list
/// of regions or the reason for the change.
const ENCODED_BYTES_MAX: usize = 1_020 * 1_024;

/// Reports policies that a cluster could not commit or enforce. `nodes` holds their YAML.
pub(super) fn check(nodes: &[YamlNode], policies: &[Option<Policy>], errors: &mut Diagnostics) {
    let (mut counts, mut bytes) = (HashMap::new(), 0);
    for (node, policy) in nodes.iter().zip(policies) {
        let Some(policy) = policy else { continue };
        let matches: Vec<_> = policy.matches.iter().map(|m| (&m.key, pattern(&m.value))).collect();
        let count: &mut usize = counts.entry((&policy.domain, matches, &policy.scope().only)).or_default();
        *count += 1;
        if *count == CHARGES_MAX + 1 {
            let problem = format!(
                "{} and {CHARGES_MAX} policies before it have the same `match`",
                excerpt(&policy.name)
            );
            let hint =
                format!("a request may match at most {CHARGES_MAX}: give them a `value`, or merge them");
            errors.push(&node.position, problem, hint);
        }
        bytes += postcard::to_stdvec(policy).map_or(0, |encoded| encoded.len());
        if bytes > ENCODED_BYTES_MAX {
            let problem = "with this policy, the policies outgrow the 1 MiB that a cluster commits at once";
            errors.push(
                &node.position,
                problem,
                "shorten names and values, or match many values with one prefix",
            );
            return;
        }
    }
}

/// `value` without its `shared` or `group` setting, so that patterns which accept the same values compare
/// equal.
fn pattern(value: &ValueMatch) -> ValueMatch {
    match value {
        ValueMatch::Shared(text) if text.is_empty() => ValueMatch::Any,
        ValueMatch::Grouped(_) => ValueMatch::Any,
        ValueMatch::Shared(text) => ValueMatch::Prefix(text.clone()),
        ValueMatch::SharedNetwork(network) => ValueMatch::Network(network.clone()),
        ValueMatch::Exact(_) | ValueMatch::Prefix(_) | ValueMatch::Any | ValueMatch::Network(_) => {
            value.clone()
        }
    }
}
