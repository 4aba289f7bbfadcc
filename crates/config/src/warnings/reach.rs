//! Finds policies that cannot take effect: no request has their keys, or another policy denies first.

use crate::error::{Diagnostics, Position, nearest};
use crate::settings::ForwardAuth;
use crate::yaml::YamlNode;
use quorate_quota::limit::Limit;
use quorate_quota::policy::{Policy, ValueMatch};
use std::collections::{BTreeMap, BTreeSet};

/// The most policies with a broader `match` that one policy is compared with.
const COMPARED_MAX: usize = 200;

/// Warns of the keys of `policies` that `forward_auth` never sends. `root` is the region file's tree.
pub fn warn_of_unsent_keys<'p>(
    (root, forward_auth): (&YamlNode, &ForwardAuth),
    policies: impl Iterator<Item = &'p Policy>,
    warnings: &mut Diagnostics,
) {
    let sent = Vec::from_iter(forward_auth.attributes.iter().map(|(key, _)| &**key));
    let position = root.get("forward_auth").and_then(|section| section.get("attributes"));
    let mut seen = BTreeSet::new();
    for policy in policies.filter(|policy| policy.domain == forward_auth.domain) {
        let sharing = policy.sharing.iter().flat_map(|sharing| sharing.keys());
        let keys = policy.matches.iter().map(|m| &m.key).chain(policy.scope().keys()).chain(sharing);
        for key in keys.filter(|key| !sent.contains(&&***key) && seen.insert(*key)) {
            let problem =
                format!("warning: `{}` reads the key {key:?}, which forward-auth never sends", policy.name);
            let hint = match nearest(key, &sent) {
                Some(similar) => format!("did you mean `{similar}`?"),
                None => "add it to `forward_auth.attributes`, unless only other callers send it".into(),
            };
            warnings.push(position.map_or(&Position::START, |node| &node.position), problem, hint);
        }
    }
}

/// Warns of each policy whose higher limit never takes effect, because a broader policy with a lower limit
/// counts its requests too. `root` is the YAML tree of the file with these `policies`.
pub fn warn_of_unreachable_limits(root: &YamlNode, policies: &[Policy], warnings: &mut Diagnostics) {
    let kind = |policy: &Policy| {
        let keys = BTreeSet::from_iter(policy.matches.iter().map(|m| m.key.clone()));
        (policy.domain.clone(), keys, policy.cost.clone())
    };
    let mut wide = BTreeMap::<_, Vec<&Policy>>::new();
    // A plain policy counts every request that it matches, against the limit as written.
    let is_plain = |of: &&Policy| of.scope().except.is_empty() && of.plans.is_none() && !of.shadow;
    for policy in policies.iter().filter(is_plain).filter(|policy| policy.limit.amount().is_some()) {
        wide.entry(kind(policy)).or_default().push(policy);
    }
    wide.values_mut()
        .for_each(|all| all.sort_by_key(|of| !of.matches.iter().all(|m| m.value.has_many_buckets())));
    for (node, narrow) in super::items(root, "policies").iter().zip(policies) {
        let mut wider = wide.get(&kind(narrow)).into_iter().flatten().take(COMPARED_MAX);
        let Some(wide) = wider.find(|wide| hides(wide, narrow)).map(|wide| &wide.name) else { continue };
        // The most specific `match` wins only for Envoy descriptors. With attributes, every matching policy
        // applies.
        let problem = format!(
            "warning: the higher limit of `{}` never takes effect for attributes, such as forward-auth's, since `{wide}` \
             counts the same requests",
            narrow.name
        );
        warnings.push(&node.position, problem, format!("add `replaces: [{wide}]` to it"));
    }
}

/// Whether `wide` counts all requests of `narrow` against a lower limit, so that the limit of `narrow` is
/// never reached.
fn hides(wide: &Policy, narrow: &Policy) -> bool {
    let (theirs, own) = (wide.scope(), narrow.scope());
    let is_covered = wide.matches.iter().all(|wide| {
        narrow.matches.iter().any(|narrow| narrow.key == wide.key && covers(&wide.value, &narrow.value))
    });
    let is_narrower = wide.matches != narrow.matches || theirs.only != own.only;
    is_covered
        && is_narrower
        && (theirs.only.is_empty() || theirs.only == own.only)
        && theirs.prices == own.prices
        && !own.replaces.contains(&wide.name)
        && !theirs.replaces.contains(&narrow.name)
        && is_higher(narrow, &wide.limit)
}

/// Whether all requests that share a bucket under the `narrow` pattern also share one under the `wide`
/// pattern.
fn covers(wide: &ValueMatch, narrow: &ValueMatch) -> bool {
    match (wide, narrow) {
        _ if wide == narrow => true,
        (ValueMatch::Prefix(_), ValueMatch::Exact(text) | ValueMatch::Prefix(text))
        | (ValueMatch::Network(_), ValueMatch::Exact(text)) => wide.accepts(text),
        (ValueMatch::Network(wide), ValueMatch::Network(narrow)) => wide.net().contains(&narrow.net()),
        (ValueMatch::Any | ValueMatch::Grouped(_), _) => {
            narrow.shared_as().is_none() && narrow.group().is_none()
        }
        _ => false,
    }
}

fn is_higher(policy: &Policy, other: &Limit) -> bool {
    match (&policy.limit, other) {
        (Limit::Unlimited, _) => policy.meter.is_none(),
        (Limit::TokenBucket(own), Limit::TokenBucket(other)) => {
            own.rate() > other.rate() && own.burst >= other.burst
        }
        (Limit::Quota(own), Limit::Quota(other)) => own.per == other.per && own.quota > other.quota,
        (Limit::Concurrent(own), Limit::Concurrent(other)) => own.permits > other.permits,
        _ => false,
    }
}
