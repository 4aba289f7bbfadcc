//! Parses and validates the configuration files of envoyproxy/ratelimit ("upstream") into a tree of
//! descriptors.

use super::location::SourceLocation;
use crate::decode::{self, Mapping, ValueError};
use crate::error::{Diagnostics, Position, excerpt, one_of};
use crate::yaml::{Value, YamlNode};
use quorate_quota::limit::Unit;
use quorate_quota::matching::DOMAIN_BYTES_MAX;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The top-level keys of a file. Upstream ignores `name`, which Envoy Gateway writes.
pub(super) const FILE: &[&str] = &["domain", "descriptors", "name"];
pub(super) const DESCRIPTOR: &[&str] = &[
    "key",
    "value",
    "rate_limit",
    "descriptors",
    "shadow_mode",
    "quota_mode",
    "detailed_metric",
    "value_to_metric",
    "share_threshold",
    "metadata",
    // Upstream ignores `name` on a descriptor, and files use it as a label.
    "name",
];
pub(super) const RATE_LIMIT: &[&str] = &["unit", "requests_per_unit", "unlimited", "name", "replaces"];

/// All descriptors of one domain, from all files.
pub(super) struct UpstreamDomain {
    pub(super) name: String,
    pub(super) descriptors: Vec<UpstreamDescriptor>,
}

/// A descriptor and its children.
pub(super) struct UpstreamDescriptor {
    pub(super) location: SourceLocation,
    pub(super) key: String,
    /// The value to match, or `None` for any value. Never empty.
    pub(super) value: Option<String>,
    pub(super) limit: Option<RateLimit>,
    pub(super) descriptors: Vec<Self>,
    pub(super) shadow: bool,
    pub(super) shared: bool,
    pub(super) quota_mode: bool,
    pub(super) detailed_metric: bool,
    pub(super) value_to_metric: bool,
    pub(super) metadata: Option<YamlNode>,
    /// Keys that are set but have no equivalent in a policy file.
    pub(super) unsupported_keys: Vec<(&'static str, SourceLocation)>,
}

/// A descriptor's `rate_limit` in envoyproxy/ratelimit's configuration.
pub(super) struct RateLimit {
    /// Requests per window of [`Unit::seconds`], aligned to the Unix epoch. `None` means unlimited.
    pub(super) amount: Option<(u32, Unit)>,
    /// The limit names a unit but no `requests_per_unit`, which means 0.
    pub(super) lacks_count: bool,
    pub(super) name: Option<String>,
    pub(super) replaces: Vec<(String, SourceLocation)>,
}

/// Reads all files, and merges those of one domain in file order.
pub(super) fn read(files: &[(PathBuf, String)]) -> Result<Vec<UpstreamDomain>, Vec<Diagnostics>> {
    merge(files.iter().map(|(file, text)| (file, super::manifests::documents(file, text))))
}

/// Like [`read`], for files that are already parsed.
pub(super) fn read_trees(trees: &[(PathBuf, YamlNode)]) -> Result<Vec<UpstreamDomain>, Vec<Diagnostics>> {
    merge(trees.iter().map(|(file, root)| (file, Ok(vec![root.clone()]))))
}

fn merge<'f>(
    files: impl Iterator<Item = (&'f PathBuf, Result<Vec<YamlNode>, Diagnostics>)>,
) -> Result<Vec<UpstreamDomain>, Vec<Diagnostics>> {
    let mut domains: Vec<UpstreamDomain> = Vec::new();
    let mut invalid = Vec::new();
    for (order, (file, documents)) in files.enumerate() {
        let in_file = documents.and_then(|documents| read_file(order, file, &documents));
        for read in in_file.map_err(|errors| invalid.push(errors)).unwrap_or_default() {
            match domains.iter_mut().find(|domain| domain.name == read.name) {
                None => domains.push(read),
                Some(domain) => {
                    let mut errors = Diagnostics::new(file);
                    check_distinct(&domain.descriptors, &read.descriptors, &mut errors);
                    domain.descriptors.extend(read.descriptors);
                    invalid.extend((!errors.is_empty()).then_some(errors));
                }
            }
        }
    }
    if invalid.is_empty() { Ok(domains) } else { Err(invalid) }
}

fn read_file(order: usize, file: &Path, documents: &[YamlNode]) -> Result<Vec<UpstreamDomain>, Diagnostics> {
    let mut errors = Diagnostics::new(file);
    let mut reader = UpstreamReader { file: file.into(), order, errors: &mut errors };
    let domains: Vec<_> = documents.iter().map(|root| reader.domain(root)).collect();
    errors.into_result(domains.into_iter().collect())
}

struct UpstreamReader<'r> {
    file: Arc<Path>,
    order: usize,
    errors: &'r mut Diagnostics,
}

impl UpstreamReader<'_> {
    fn domain(&mut self, root: &YamlNode) -> Option<UpstreamDomain> {
        let top = Mapping::of(root, "", FILE, self.errors)?;
        let name =
            top.require("domain", "name the domain: that service refuses a file without one", self.errors);
        let name = name.and_then(|node| {
            let name = |text: &str| decode::plain(text, DOMAIN_BYTES_MAX).map(str::to_owned);
            match node.value {
                Value::Null => decode::read(&empty(node), "domain", self.errors, name),
                _ => decode::read(node, "domain", self.errors, name),
            }
        });
        let descriptors = self.descriptors(&top);
        Some(UpstreamDomain { name: name?, descriptors: descriptors? })
    }

    fn descriptors(&mut self, of: &Mapping<'_>) -> Option<Vec<UpstreamDescriptor>> {
        let Some(node) = of.get("descriptors").filter(|node| node.value != Value::Null) else {
            return Some(Vec::new());
        };
        let items = decode::items(node, "descriptors", self.errors)?;
        let all: Vec<Option<UpstreamDescriptor>> = items.iter().map(|item| self.descriptor(item)).collect();
        let all: Vec<UpstreamDescriptor> = all.into_iter().collect::<Option<_>>()?;
        check_distinct(&[], &all, self.errors);
        Some(all)
    }

    fn descriptor(&mut self, node: &YamlNode) -> Option<UpstreamDescriptor> {
        let fields = Mapping::of(node, "descriptors", DESCRIPTOR, self.errors)?;
        let hint = "give the descriptor a key: that service refuses a file with an empty one";
        let key = fields.require("key", hint, self.errors).and_then(|node| {
            let node = if node.value == Value::Null { &empty(node) } else { node };
            decode::read(node, "key", self.errors, |text| decode::plain(text, 1_024).map(str::to_owned))
        });
        let value = self.scalar(&fields, "value", |text| Ok(text.to_owned()));
        let limit = match fields.get("rate_limit").filter(|node| node.value != Value::Null) {
            None => Some(None),
            Some(node) => self.rate_limit(node).map(Some),
        };
        let descriptors = self.descriptors(&fields);
        let shadow = self.flag(&fields, "shadow_mode");
        let shared = self.flag(&fields, "share_threshold");
        let mut unsupported_keys = Vec::new();
        for name in ["quota_mode", "detailed_metric", "value_to_metric"] {
            if self.flag(&fields, name)? {
                unsupported_keys.push((name, self.location(fields.key_position(name)?)));
            }
        }
        if let Some(node) = fields.get("metadata").filter(|node| node.value != Value::Null) {
            decode::entries(node, "metadata", self.errors)?;
            unsupported_keys.push(("metadata", self.location(fields.key_position("metadata")?)));
        }
        let value = value?.filter(|value| !value.is_empty());
        let (key, shared) = (key?, shared?);
        if shared && !key.contains('*') && !value.as_ref().is_some_and(|value| value.contains('*')) {
            let position = fields.key_position("share_threshold").unwrap_or(&node.position);
            let problem = "`share_threshold` is for values with a `*`, and this descriptor's has none";
            self.errors.push(position, problem, "remove it, or give `value` a `*` at its end");
        }
        let location = self.location(&node.position);
        Some(UpstreamDescriptor {
            location,
            key,
            value,
            limit: limit?,
            descriptors: descriptors?,
            shadow: shadow?,
            shared,
            quota_mode: self.flag(&fields, "quota_mode")?,
            detailed_metric: self.flag(&fields, "detailed_metric")?,
            value_to_metric: self.flag(&fields, "value_to_metric")?,
            metadata: fields.get("metadata").filter(|node| node.value != Value::Null).cloned(),
            unsupported_keys,
        })
    }

    fn rate_limit(&mut self, node: &YamlNode) -> Option<RateLimit> {
        let fields = Mapping::of(node, "rate_limit", RATE_LIMIT, self.errors)?;
        let misspelt = fields.is_misspelt("unlimited") || fields.is_misspelt("unit");
        let unlimited = self.flag(&fields, "unlimited");
        let unit = self
            .scalar(&fields, "unit", |text| if text.is_empty() { Ok(None) } else { unit(text).map(Some) });
        let amount = self.scalar(&fields, "requests_per_unit", |text| {
            // Helm prints a million as `1e+06`.
            let number = text.parse::<f64>().ok().filter(|_| text.contains(['e', 'E', '.']));
            decode::whole(&number.map_or_else(|| text.to_owned(), |n| n.to_string()), u64::from(u32::MAX))
                .map(|n| u32::try_from(n).unwrap_or(u32::MAX))
        });
        let name = self.scalar(&fields, "name", |text| Ok(text.to_owned()))?.filter(|name| !name.is_empty());
        let replaces = self.replaces(&fields, name.as_deref());
        let (unlimited, unit, amount) = (unlimited?, unit?.flatten(), amount?);
        let lacks_count = !unlimited && amount.is_none();
        let amount = match (unlimited, unit) {
            (true, Some(_)) => {
                let position = fields.key_position("unit").unwrap_or(&node.position);
                let problem = "`rate_limit.unit` beside `unlimited: true`";
                self.errors.push(position, problem, "remove one of them: that service refuses both together");
                return None;
            }
            (true, None) => None,
            (false, Some(unit)) => Some((amount.unwrap_or(0), unit)),
            (false, None) => {
                if !misspelt {
                    let problem = "`rate_limit.unit` is missing";
                    let hint =
                        format!("add {}, or `unlimited: true`", one_of(&Unit::OF_ENVOY.map(Unit::name)));
                    self.errors.push(&node.position, problem, hint);
                }
                return None;
            }
        };
        Some(RateLimit { amount, lacks_count, name, replaces: replaces? })
    }

    fn replaces(&mut self, limit: &Mapping<'_>, own: Option<&str>) -> Option<Vec<(String, SourceLocation)>> {
        let Some(node) = limit.get("replaces").filter(|node| node.value != Value::Null) else {
            return Some(Vec::new());
        };
        let mut names = Vec::new();
        for item in decode::items(node, "rate_limit.replaces", self.errors)? {
            let fields = Mapping::of(item, "replaces", &["name"], self.errors)?;
            let name = self.scalar(&fields, "name", |text| Ok(text.to_owned()))?.unwrap_or_default();
            let invalid = if name.is_empty() {
                Some(("`replaces` names nothing", "give it the `name` of the limit that it replaces"))
            } else if own == Some(name.as_str()) {
                Some(("`replaces` names the limit that it belongs to", "name another one, or remove it"))
            } else {
                None
            };
            match invalid {
                Some((problem, hint)) => self.errors.push(&item.position, problem, hint),
                None => names.push((name, self.location(&item.position))),
            }
        }
        Some(names)
    }

    /// Returns `Some(false)` if the key is absent, and `None` if it is invalid.
    fn flag(&mut self, fields: &Mapping<'_>, key: &str) -> Option<bool> {
        self.scalar(fields, key, boolean).map(|flag| flag.unwrap_or(false))
    }

    /// Returns `Some(None)` if the key is absent or null, and `None` if it is invalid.
    fn scalar<T>(
        &mut self,
        fields: &Mapping<'_>,
        key: &str,
        parse: impl FnOnce(&str) -> Result<T, ValueError>,
    ) -> Option<Option<T>> {
        match fields.get(key).map(|node| &node.value) {
            None | Some(Value::Null) => Some(None),
            Some(_) => fields.read(key, self.errors, parse).map(Some),
        }
    }

    fn location(&self, position: &Position) -> SourceLocation {
        SourceLocation { file: Arc::clone(&self.file), order: self.order, position: position.clone() }
    }
}

/// Reports descriptors of one level that have the same key and value.
fn check_distinct(earlier: &[UpstreamDescriptor], later: &[UpstreamDescriptor], errors: &mut Diagnostics) {
    let name = |d: &UpstreamDescriptor| (d.key.clone(), d.value.clone());
    let mut known: HashMap<_, &UpstreamDescriptor> = earlier.iter().map(|d| (name(d), d)).collect();
    for descriptor in later {
        let Some(first) = known.get(&name(descriptor)) else {
            known.insert(name(descriptor), descriptor);
            continue;
        };
        let named = match &descriptor.value {
            Some(value) => {
                format!("the descriptor {} with the value {}", excerpt(&descriptor.key), excerpt(value))
            }
            None => format!("the descriptor {} without a value", excerpt(&descriptor.key)),
        };
        let problem = format!("{named} is there twice");
        errors.push(
            &descriptor.location.position,
            problem,
            format!("remove this one or the one at {}", first.location),
        );
    }
}

/// Parses a YAML 1.1 boolean, as upstream does.
fn boolean(text: &str) -> Result<bool, ValueError> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "y" => Ok(true),
        "false" | "no" | "off" | "n" => Ok(false),
        _ => Err(ValueError::new(format!("is {}", excerpt(text)), "write `true` or `false`")),
    }
}

fn unit(text: &str) -> Result<Unit, ValueError> {
    Unit::OF_ENVOY.into_iter().find(|unit| unit.name().eq_ignore_ascii_case(text)).ok_or_else(|| {
        let hint = format!("write {}", one_of(&Unit::OF_ENVOY.map(Unit::name)));
        ValueError::new(format!("is an unknown unit of time: {}", excerpt(text)), hint)
    })
}

fn empty(node: &YamlNode) -> YamlNode {
    YamlNode { position: node.position.clone(), value: Value::Text(String::new()) }
}

impl UpstreamDescriptor {
    /// A warning if this descriptor is valid, but probably not what its author meant.
    pub(super) fn warning(&self) -> Option<String> {
        let what =
            "`rate_limit` has no `requests_per_unit`, so it denies everything; write 0 if you mean that";
        self.limit
            .as_ref()
            .is_some_and(|limit| limit.lacks_count)
            .then(|| format!("{}: warning: {what}", self.location))
    }
}
