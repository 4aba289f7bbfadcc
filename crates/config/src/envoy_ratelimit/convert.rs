//! Flattens the descriptor tree of envoyproxy/ratelimit ("upstream") into policies that match the same
//! requests.
//!
//! Upstream follows *one* descriptor per level: the exact value, else the first matching wildcard, else the
//! bare key. It never backtracks, whereas Quorate falls back to a less specific policy. Where that fallback
//! would find a limit that upstream cannot reach, the conversion inserts an unlimited policy
//! ([`RuleKind::Mask`]).

use super::location::{LocationKey, SourceLocation};
use super::read::{RateLimit, UpstreamDescriptor, UpstreamDomain};
use crate::decode::KEY_BYTES_MAX;
use crate::decode::VALUE_BYTES_MAX;
use crate::policies::POLICIES_MAX;
use quorate_quota::limit::Unit;
use quorate_quota::matching::ENTRIES_MAX;
use quorate_quota::policy::{KeyMatch, ValueMatch};
use std::collections::{BTreeMap, BTreeSet, HashSet};

/// The hint for a setting that an import loses, but that works if the daemon reads envoyproxy/ratelimit's
/// files directly.
const FOLLOW: &str = "to keep it, do not import this domain: write `policies: { envoy_ratelimit: FOLDER }` in \
                      the region file (docs/reference/ratelimit.md)";
/// The hint for a setting of upstream's statistics.
const RUN_AS_RATELIMIT: &str = "`quorate top` shows single values; to keep the statistics, run `quorate ratelimit` \
                                on these files (docs/reference/ratelimit.md#statistics)";

/// An upstream setting that has no equivalent in policies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unsupported {
    pub location: SourceLocation,
    /// The setting, and the behaviour that replaces it.
    pub problem: String,
    /// A suggested workaround.
    pub hint: String,
}

impl std::fmt::Display for Unsupported {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { location, problem, hint } = self;
        write!(f, "{location}: not carried over: {problem}; {hint}")
    }
}

/// The result of converting all domains: the policies to generate, and what was left out.
#[derive(Default)]
pub(super) struct Converted {
    /// In file and line order within each domain.
    pub(super) limits: Vec<ConvertedLimit>,
    pub(super) unsupported: Vec<Unsupported>,
    /// Descriptors that upstream never reaches, so omitting them changes nothing.
    pub(super) unreachable: Vec<SourceLocation>,
}

/// One policy to generate, with its place in envoyproxy/ratelimit's files.
pub(super) struct ConvertedLimit {
    pub(super) location: SourceLocation,
    pub(super) domain: String,
    /// Unique across all domains.
    pub(super) name: String,
    pub(super) matches: Vec<KeyMatch>,
    pub(super) kind: RuleKind,
    /// The names of the policies that it replaces.
    pub(super) replaces: Vec<String>,
    /// Comments to print above the policy.
    pub(super) notes: Vec<String>,
}

/// What a generated policy does with the requests that it matches.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RuleKind {
    /// `amount` requests per `unit`.
    Limited { amount: u32, unit: Unit, shadow: bool },
    /// `unlimited: true`, or a leaf descriptor without a limit.
    Unlimited,
    /// An unlimited policy that hides a less specific limit, as the more specific descriptor does upstream.
    Mask,
}

pub(super) fn convert(domains: &[UpstreamDomain]) -> Converted {
    let mut converted = Converted::default();
    let mut names = PolicyNames::default();
    for domain in domains {
        let mut converter = Converter::new(domain);
        let mut found = converter.convert(&domain.descriptors);
        found.sort_by(|a, b| a.order().cmp(&b.order()));
        // All domains share one policy file. Report the domain that takes it over the limit.
        let earlier = converted.limits.len();
        if found.len() > POLICIES_MAX || converter.overflowed {
            converter.report_too_many(&format!("{} policies or more", found.len()));
        } else if earlier <= POLICIES_MAX && earlier + found.len() > POLICIES_MAX {
            converter.report_too_many(&format!("{} policies, and earlier domains {earlier}", found.len()));
        }
        converted.unsupported.append(&mut converter.unsupported);
        converted.unreachable.append(&mut converter.unreachable);
        let upstream = Vec::from_iter(found.iter().map(PathRule::upstream_limit));
        converted.limits.extend(found.into_iter().map(|found| found.limit(domain, &mut names)));
        resolve_replaces(&mut converted.limits[earlier..], &upstream);
    }
    converted
}

/// Fills in the `replaces` of one domain's `limits`. A name in an `upstream` limit's `replaces` may belong to
/// several limits.
fn resolve_replaces(limits: &mut [ConvertedLimit], upstream: &[Option<&RateLimit>]) {
    let mut policies = BTreeMap::<&str, Vec<String>>::new();
    for (limit, name) in limits.iter().zip(upstream).filter_map(|(of, up)| Some((of, (*up)?.name.as_ref()?)))
    {
        policies.entry(name).or_default().push(limit.name.clone());
    }
    for (limit, upstream) in limits.iter_mut().zip(upstream) {
        let names = upstream.iter().flat_map(|upstream| &upstream.replaces);
        limit.replaces =
            names.filter_map(|(name, _)| policies.get(name.as_str())).flatten().cloned().collect();
    }
}

/// A future policy, found in a subtree of descriptors, with the keys and values that lead to it.
#[derive(Clone)]
struct PathRule<'d> {
    descriptor: &'d UpstreamDescriptor,
    /// The keys and values that lead to the rule, relative to the level being converted.
    path: Vec<KeyMatch>,
    kind: RuleKind,
    notes: Vec<String>,
}

/// Converts the descriptor tree of one domain.
struct Converter<'d> {
    domain: &'d UpstreamDomain,
    /// The names of the domain's limits.
    names: BTreeSet<&'d str>,
    unsupported: Vec<Unsupported>,
    unreachable: Vec<SourceLocation>,
    /// True if generating masks (unlimited policies that hide a less specific limit) stopped at
    /// [`POLICIES_MAX`].
    overflowed: bool,
}

impl<'d> Converter<'d> {
    fn new(domain: &'d UpstreamDomain) -> Self {
        let names = limit_names(&domain.descriptors);
        Self { domain, names, unsupported: Vec::new(), unreachable: Vec::new(), overflowed: false }
    }

    fn convert(&mut self, descriptors: &'d [UpstreamDescriptor]) -> Vec<PathRule<'d>> {
        let mut keys: Vec<&str> = Vec::new();
        let mut seen = HashSet::new();
        keys.extend(descriptors.iter().map(|d| d.key.as_str()).filter(|key| seen.insert(*key)));
        let mut all = Vec::new();
        for key in keys {
            let of_key: Vec<&UpstreamDescriptor> = descriptors.iter().filter(|d| d.key == key).collect();
            all.extend(self.convert_key(&of_key));
        }
        all
    }

    /// Converts sibling descriptors that share a key. The least specific goes first, so each later one sees
    /// the rules that it hides.
    fn convert_key(&mut self, descriptors: &[&'d UpstreamDescriptor]) -> Vec<PathRule<'d>> {
        let mut siblings: Vec<(KeyMatch, &'d UpstreamDescriptor)> = Vec::new();
        for descriptor in descriptors {
            match key_match(descriptor) {
                Ok(entry) => siblings.push((entry, *descriptor)),
                Err((problem, hint)) => self.report_unsupported(&descriptor.location, problem, hint),
            }
        }
        let mut done: Vec<(KeyMatch, Vec<PathRule<'d>>)> = Vec::new();
        for (entry, descriptor) in by_specificity(siblings, &mut self.unreachable).into_iter().rev() {
            let mut found = self.convert_descriptor(descriptor);
            for (_, others) in done.iter().filter(|(other, _)| overlap(&entry.value, &other.value)) {
                for other in others {
                    let own: Vec<&[KeyMatch]> = found.iter().map(|own| own.path.as_slice()).collect();
                    let masks = mask_paths(&own, &other.path).into_iter().map(|path| {
                        let kind = RuleKind::Mask;
                        PathRule { descriptor, path, kind, notes: Vec::new() }
                    });
                    found.extend(masks.collect::<Vec<_>>());
                }
                if found.len() > POLICIES_MAX {
                    self.overflowed = true;
                    break;
                }
            }
            done.push((entry, found));
        }
        let with_entry = |(entry, found): (KeyMatch, Vec<PathRule<'d>>)| {
            found.into_iter().map(move |mut found| {
                found.path.insert(0, entry.clone());
                found
            })
        };
        done.into_iter().flat_map(with_entry).collect()
    }

    /// Converts a descriptor's own limit and its children.
    fn convert_descriptor(&mut self, descriptor: &'d UpstreamDescriptor) -> Vec<PathRule<'d>> {
        let mut all = Vec::new();
        let mut notes = Vec::new();
        let kind = match &descriptor.limit {
            None if descriptor.descriptors.is_empty() => Some(RuleKind::Unlimited),
            None => None,
            Some(limit) => {
                self.note_replaces(limit, descriptor.shadow, &mut notes);
                Some(match limit.amount {
                    None => RuleKind::Unlimited,
                    Some((amount, unit)) => RuleKind::Limited { amount, unit, shadow: descriptor.shadow },
                })
            }
        };
        self.report_unsupported_keys(descriptor);
        if let Some(kind) = kind {
            all.push(PathRule { descriptor, path: Vec::new(), kind, notes });
        }
        let below = self.convert(&descriptor.descriptors);
        let (fit, deep): (Vec<_>, Vec<_>) =
            below.into_iter().partition(|found| found.path.len() < ENTRIES_MAX);
        if let Some(found) = deep.first() {
            let problem = format!("descriptors more than {ENTRIES_MAX} levels deep");
            self.report_unsupported(
                &found.descriptor.location,
                problem,
                "no request may have as many entries here".into(),
            );
        }
        all.extend(fit);
        all
    }

    fn note_replaces(&mut self, limit: &RateLimit, is_shadow: bool, notes: &mut Vec<String>) {
        for (name, location) in &limit.replaces {
            if !self.names.contains(name.as_str()) {
                notes.push(format!("it replaced `{name}`, a limit that these files do not have"));
            } else if is_shadow && limit.amount.is_some() {
                let problem = format!("`replaces: {name}`: here a shadow replaces nothing");
                self.report_unsupported(location, problem, FOLLOW.into());
            }
        }
    }

    fn report_unsupported_keys(&mut self, descriptor: &UpstreamDescriptor) {
        for (name, location) in &descriptor.unsupported_keys {
            let (problem, hint) = match *name {
                "quota_mode" => (
                    "`quota_mode`: here this limit denies by itself, whatever the request's other limits say",
                    FOLLOW,
                ),
                "metadata" => (
                    "`metadata`: here the dynamic metadata of an answer are the policy, its mode and what is left",
                    FOLLOW,
                ),
                "detailed_metric" => (
                    "`detailed_metric`: here metrics are by policy, however many values there are",
                    RUN_AS_RATELIMIT,
                ),
                _ => (
                    "`value_to_metric`: here metrics are by policy, however many values there are",
                    RUN_AS_RATELIMIT,
                ),
            };
            self.report_unsupported(location, problem.into(), hint.into());
        }
    }

    fn report_too_many(&mut self, needed: &str) {
        let Some(first) = self.domain.descriptors.first() else { return };
        let problem = format!("the domain `{}` needs {needed}", self.domain.name);
        let hint =
            format!("at most {POLICIES_MAX} are possible: put values with the same limit under one `*`");
        self.report_unsupported(&first.location, problem, hint);
    }

    fn report_unsupported(&mut self, location: &SourceLocation, problem: String, hint: String) {
        self.unsupported.push(Unsupported { location: location.clone(), problem, hint });
    }
}

impl<'d> PathRule<'d> {
    /// The upstream limit that this rule came from. `None` for a mask.
    fn upstream_limit(&self) -> Option<&'d RateLimit> {
        self.descriptor.limit.as_ref().filter(|_| self.kind != RuleKind::Mask)
    }

    fn order(&self) -> (LocationKey<'_>, bool) {
        (self.descriptor.location.key(), self.kind == RuleKind::Mask)
    }

    fn limit(self, domain: &UpstreamDomain, names: &mut PolicyNames) -> ConvertedLimit {
        let own = self.upstream_limit().and_then(|limit| limit.name.as_deref());
        let PathRule { descriptor, path, kind, mut notes } = self;
        let name = names.unique(own.map_or_else(|| upstream_name(&domain.name, &path), str::to_owned));
        notes.extend(own.filter(|own| *own != name).map(|own| format!("there its name is `{own}`")));
        ConvertedLimit {
            location: descriptor.location.clone(),
            domain: domain.name.clone(),
            name,
            matches: path,
            kind,
            replaces: Vec::new(),
            notes,
        }
    }
}

/// Sorts siblings, most specific first, and drops those that upstream never reaches. Upstream picks the first
/// matching wildcard and Quorate the longest; without unreachable wildcards, the two agree.
fn by_specificity<'d>(
    siblings: Vec<(KeyMatch, &'d UpstreamDescriptor)>,
    unreachable: &mut Vec<SourceLocation>,
) -> Vec<(KeyMatch, &'d UpstreamDescriptor)> {
    let (exact, inexact): (Vec<_>, Vec<_>) =
        siblings.into_iter().partition(|(entry, _)| matches!(entry.value, ValueMatch::Exact(_)));
    let (wildcards, bare): (Vec<_>, Vec<_>) = inexact.into_iter().partition(|(_, d)| d.value.is_some());
    let mut reached: Vec<(KeyMatch, &UpstreamDescriptor)> = Vec::new();
    for (entry, descriptor) in wildcards.into_iter().chain(bare) {
        if reached.iter().any(|(earlier, _)| value_covers(&earlier.value, &entry.value)) {
            unreachable.push(descriptor.location.clone());
        } else {
            reached.push((entry, descriptor));
        }
    }
    reached.sort_by_key(|(entry, _)| std::cmp::Reverse(prefix(&entry.value).map_or(0, str::len)));
    exact.into_iter().chain(reached).collect()
}

fn key_match(descriptor: &UpstreamDescriptor) -> Result<KeyMatch, (String, String)> {
    let UpstreamDescriptor { key, value, shared, .. } = descriptor;
    let unsupported = |problem: &str, hint: &str| {
        Err((format!("{problem}: this descriptor and what is below it"), hint.to_owned()))
    };
    if key.contains('*') {
        return unsupported("a `*` in a key", FOLLOW);
    }
    if key.len() > KEY_BYTES_MAX || value.as_ref().is_some_and(|value| value.len() > VALUE_BYTES_MAX) {
        return unsupported("a key or value that is too long", "send a hash of it");
    }
    let value = match value.as_deref().map(|value| (value, value.strip_suffix('*'))) {
        None => ValueMatch::Any,
        Some((value, None)) if !value.contains('*') => ValueMatch::Exact(value.into()),
        Some((_, Some(start))) if start.ends_with('\\') => {
            return unsupported("a value that ends with `\\*`", "use a start without the backslash");
        }
        Some((_, Some(start))) if !start.contains('*') => match (start, shared) {
            (_, true) => ValueMatch::Shared(start.into()),
            ("", false) => ValueMatch::Any,
            (_, false) => ValueMatch::Prefix(start.into()),
        },
        Some(_) => {
            return unsupported("a `*` that is not at the end of a value", FOLLOW);
        }
    };
    Ok(KeyMatch { key: key.as_str().into(), value })
}

/// The paths below a descriptor that need a mask: an unlimited policy that hides a less specific sibling's
/// limit at `path`. The masks must not hide the descriptor's `own` paths.
///
/// Upstream follows only one descriptor at deeper levels too. The search therefore descends into every branch
/// of `own` that overlaps `path`. It masks `path` itself unless one branch covers all of its values.
fn mask_paths(own: &[&[KeyMatch]], path: &[KeyMatch]) -> Vec<Vec<KeyMatch>> {
    let Some((first, rest)) = path.split_first() else {
        return if own.iter().any(|own| own.is_empty()) { Vec::new() } else { vec![Vec::new()] };
    };
    let tails = own.iter().filter_map(|own| own.split_first());
    let mut below: Vec<(&KeyMatch, Vec<&[KeyMatch]>)> = Vec::new();
    for (head, tail) in tails.filter(|(head, _)| head.key == first.key && overlap(&head.value, &first.value))
    {
        match below.iter_mut().find(|(other, _)| *other == head) {
            Some((_, tails)) => tails.push(tail),
            None => below.push((head, vec![tail])),
        }
    }
    let mut paths = Vec::new();
    for (head, tails) in &below {
        let with_head = |tail: Vec<KeyMatch>| std::iter::once((*head).clone()).chain(tail).collect();
        paths.extend(mask_paths(tails, rest).into_iter().map(with_head));
    }
    if !below.iter().any(|(head, _)| value_covers(&head.value, &first.value)) {
        paths.push(path.to_vec());
    }
    paths
}

fn value_covers(value: &ValueMatch, other: &ValueMatch) -> bool {
    match (value, other) {
        (ValueMatch::Exact(value), ValueMatch::Exact(other)) => value == other,
        (ValueMatch::Exact(_), _) => false,
        (value, ValueMatch::Exact(other)) => prefix(value).is_some_and(|start| other.starts_with(start)),
        (value, other) => match (prefix(value), prefix(other)) {
            (Some(start), Some(other)) => other.starts_with(start),
            _ => false,
        },
    }
}

/// True if some value matches both patterns.
fn overlap(value: &ValueMatch, other: &ValueMatch) -> bool {
    value_covers(value, other) || value_covers(other, value)
}

/// The prefix that a pattern requires, or `None` for an exact value.
fn prefix(value: &ValueMatch) -> Option<&str> {
    match value {
        ValueMatch::Exact(_) | ValueMatch::Network(_) | ValueMatch::SharedNetwork(_) => None,
        ValueMatch::Prefix(start) | ValueMatch::Shared(start) => Some(start),
        ValueMatch::Any | ValueMatch::Grouped(_) => Some(""),
    }
}

fn limit_names(descriptors: &[UpstreamDescriptor]) -> BTreeSet<&str> {
    let mut names = BTreeSet::new();
    let mut pending: Vec<&UpstreamDescriptor> = descriptors.iter().collect();
    while let Some(descriptor) = pending.pop() {
        names.extend(descriptor.limit.as_ref().and_then(|limit| limit.name.as_deref()));
        pending.extend(&descriptor.descriptors);
    }
    names
}

/// The name that upstream's statistics give a limit: `domain.key_value.key`.
fn upstream_name(domain: &str, path: &[KeyMatch]) -> String {
    path.iter().fold(domain.to_owned(), |name, KeyMatch { key, value }| match value {
        ValueMatch::Any | ValueMatch::Grouped(_) | ValueMatch::Network(_) | ValueMatch::SharedNetwork(_) => {
            format!("{name}.{key}")
        }
        ValueMatch::Exact(value) => format!("{name}.{key}_{value}"),
        ValueMatch::Prefix(start) | ValueMatch::Shared(start) => format!("{name}.{key}_{start}"),
    })
}

/// The policy names already in use.
#[derive(Default)]
struct PolicyNames(HashSet<String>);

impl PolicyNames {
    /// Turns `name` into a valid policy name, with a numeric suffix if it is taken.
    fn unique(&mut self, name: String) -> String {
        const BYTES_MAX: usize = 120;
        let fits = |c: char| c.is_ascii_alphanumeric() || "-_./:".contains(c);
        let name: String = name.chars().map(|c| if fits(c) { c } else { '-' }).take(BYTES_MAX).collect();
        let numbered = (2_u32..).map(|n| format!("{name}-{n}"));
        let unique = std::iter::once(name.clone()).chain(numbered).find(|name| !self.0.contains(name));
        let unique = unique.unwrap_or(name);
        self.0.insert(unique.clone());
        unique
    }
}
