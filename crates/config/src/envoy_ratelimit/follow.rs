//! Turns a gateway's rate limit configuration into policies that keep all the behaviour of
//! envoyproxy/ratelimit ("upstream").
//!
//! Unlike an import, the result is not a policy file: each policy carries a [`GatewayRule`].

use super::read::{self, UpstreamDescriptor, UpstreamDomain};
use super::{metadata, misplaced};
use crate::error::Diagnostics;
use crate::policies::POLICIES_MAX;
use crate::yaml::{self, YamlNode};
use quorate_quota::limit::Limit;
use quorate_quota::matching::ENTRIES_MAX;
use quorate_quota::policy::{GatewayLevel, GatewayRule, KeyMatch, Mode, Policy, ValueMatch};
use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;

/// The most bytes of a generated policy name's readable part. It leaves room for a hash within the longest
/// policy name.
const NAME_BYTES_MAX: usize = 112;

/// The policies made from a gateway's valid configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GatewayPolicies {
    /// Sorted by name. Their mode is `split` until [`Defaults`](super::Defaults) are applied.
    pub policies: Vec<Policy>,
    /// Settings that have no effect.
    pub warnings: Vec<String>,
}

/// Converts files, given as name and text in load order.
///
/// # Errors
/// Every error with its place, one per line.
pub fn from_files(files: &[(PathBuf, String)]) -> Result<GatewayPolicies, String> {
    let (mut trees, mut warnings) = (Vec::new(), Vec::new());
    for (file, text) in files {
        let mut root = yaml::parse(file, text).map_err(|errors| errors.to_string())?;
        let mut ignored = Diagnostics::new(file);
        misplaced::remove(&mut root, &mut ignored);
        warnings.extend(ignored.to_string().lines().map(str::to_owned));
        metadata::restore_types(&mut root, &text.lines().collect::<Vec<_>>());
        trees.push((file.clone(), root));
    }
    let mut converted = from_trees(&trees)?;
    converted.warnings.append(&mut warnings);
    Ok(converted)
}

pub(super) fn from_trees(trees: &[(PathBuf, YamlNode)]) -> Result<GatewayPolicies, String> {
    let domains = read::read_trees(trees)
        .map_err(|errors| errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))?;
    let mut converted = GatewayPolicies::default();
    for domain in &domains {
        flatten(domain, &domain.descriptors, &mut Vec::new(), &mut converted)?;
    }
    assign_names(&mut converted.policies);
    converted.policies.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(converted)
}

/// Adds a policy for each descriptor that has a limit or no children. A leaf without a limit may hide a
/// sibling's limit.
fn flatten(
    domain: &UpstreamDomain,
    siblings: &[UpstreamDescriptor],
    path: &mut Vec<(GatewayLevel, KeyMatch)>,
    converted: &mut GatewayPolicies,
) -> Result<(), String> {
    let mut ranks: HashMap<&str, u32> = HashMap::new();
    for descriptor in siblings {
        let place = &descriptor.location;
        if path.len() == ENTRIES_MAX {
            return Err(format!(
                "{place}: descriptors are nested too deeply; use {ENTRIES_MAX} levels at most"
            ));
        }
        if converted.policies.len() == POLICIES_MAX {
            return Err(format!("{place}: there are over {POLICIES_MAX} limits; combine values with `*`"));
        }
        converted.warnings.extend(descriptor.warning());
        let value = descriptor.value.as_deref().unwrap_or_default().into();
        let key = descriptor.key.as_str().into();
        let mut level = GatewayLevel { key, value, rank: 0, value_in_stats: descriptor.value_to_metric };
        if level.has_wildcard() {
            // Ranks count per key, so that a new route does not change the policies of other routes.
            level.rank = *ranks.entry(&descriptor.key).and_modify(|rank| *rank += 1).or_default();
        }
        let key_match = key_match(&level, descriptor.shared);
        path.push((level, key_match));
        if descriptor.limit.is_some() || descriptor.descriptors.is_empty() {
            converted.policies.push(policy(domain, descriptor, path));
        }
        flatten(domain, &descriptor.descriptors, path, converted)?;
        path.pop();
    }
    Ok(())
}

/// The closest equivalent of `level` in a policy's `match`. It only names buckets: the rule's path decides
/// which descriptors match.
fn key_match(level: &GatewayLevel, shared: bool) -> KeyMatch {
    let start = level.value.split('*').next().unwrap_or_default();
    let value = match start {
        _ if shared => ValueMatch::Shared(start.into()),
        "" => ValueMatch::Any,
        _ if level.value.contains('*') => ValueMatch::Prefix(start.into()),
        _ => ValueMatch::Exact(start.into()),
    };
    KeyMatch { key: Arc::clone(&level.key), value }
}

fn policy(domain: &UpstreamDomain, of: &UpstreamDescriptor, path: &[(GatewayLevel, KeyMatch)]) -> Policy {
    let (mut path, matches): (Vec<_>, Vec<_>) = path.iter().cloned().unzip();
    for (level, key) in path.iter_mut().zip(&matches) {
        let varies = matches!(key.value, ValueMatch::Any | ValueMatch::Prefix(_));
        level.value_in_stats = varies && (level.value_in_stats || of.detailed_metric);
    }
    let amount = of.limit.as_ref().and_then(|limit| limit.amount);
    let replaces = of.limit.iter().flat_map(|limit| &limit.replaces);
    let rule = GatewayRule {
        path,
        name: of.limit.as_ref().and_then(|limit| limit.name.as_deref()).unwrap_or_default().into(),
        replaces: replaces.map(|(name, _)| name.as_str().into()).collect(),
        unlimited: of.limit.is_some() && amount.is_none(),
        quota_mode: of.quota_mode,
        charges_usage: true,
        metadata: of.metadata.as_ref().map(|node| metadata::to_json(node).to_string().into()),
    };
    Policy {
        domain: domain.name.as_str().into(),
        matches,
        shadow: of.shadow && amount.is_some(),
        gateway: Some(Arc::new(rule)),
        ..Policy::new(
            amount.map_or(Limit::Unlimited, |(amount, unit)| Limit::of_envoy(amount.into(), unit)),
            Mode::Split,
        )
    }
}

/// Names policies `domain.key_value.key`. Counts belong to the name, so it must not depend on the order of
/// descriptors. A name that was shortened, altered or is ambiguous ends in a hash of its path.
fn assign_names(policies: &mut [Policy]) {
    let mut uses: HashMap<String, u32> = HashMap::new();
    for policy in &*policies {
        *uses.entry(readable_name(policy)).or_default() += 1;
    }
    for policy in policies {
        let readable = readable_name(policy);
        let valid = |c: char| if c.is_ascii_alphanumeric() || "-_./:".contains(c) { c } else { '-' };
        let name: String = readable.chars().map(valid).take(NAME_BYTES_MAX).collect();
        policy.name = if name == readable && uses.get(&readable) == Some(&1) {
            name.into()
        } else {
            let mut hash = blake3::Hasher::new();
            for part in levels(policy).flat_map(|level| [&level.key, &level.value]).chain([&policy.domain]) {
                // No UTF-8 text contains this separator.
                hash.update(part.as_bytes()).update(&[0xff]);
            }
            format!("{name}:{:.12}", hash.finalize().to_hex().as_str()).into()
        };
    }
}

/// A policy's name in readable form. Gateways often repeat a key as its value; the name has it once.
fn readable_name(policy: &Policy) -> String {
    levels(policy).fold(policy.domain.to_string(), |name, level| match level.key == level.value {
        true => format!("{name}.{}_", level.key),
        false => format!("{name}.{level}"),
    })
}

fn levels(policy: &Policy) -> impl Iterator<Item = &GatewayLevel> {
    policy.gateway.iter().flat_map(|rule| &rule.path)
}
