//! Parses and validates `policies.yaml`.

use super::decode::{self, KEY_BYTES_MAX, Mapping, ValueError, choice};
use super::error::{ConfigError, Diagnostics, Position, did_you_mean, excerpt};
use super::settings::REGIONS_MAX;
use super::yaml::{self, Value, YamlNode};
use super::{faults, file, limits, plans, scope, sharing, wording};
use quorate_quota::amount::Micros;
use quorate_quota::limit::Limit;
use quorate_quota::matching::{DOMAIN_BYTES_MAX, ENTRIES_MAX};
use quorate_quota::policy::{
    Charging, Fraction, Group, KeyMatch, LimitOverride, Mode, NetworkError, OVERSHOOT_MAX, OnStoreFailure,
    Policy, RegionName, Reserve, ValueMatch,
};
use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// The most policies in a cluster.
pub const POLICIES_MAX: usize = 10_000;
/// How long a request may wait for a lease if its policy sets no `wait`.
pub const WAIT_DEFAULT: Duration = Duration::from_secs(1);
/// The largest `wait`.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The keys of a policy.
pub const KEYS: &[&str] = &[
    "name",
    "domain",
    "match",
    "only",
    "except",
    "replaces",
    "prices",
    "customer_key",
    "cost",
    "limit",
    "plans",
    "then",
    "usage",
    "unlimited",
    "exempt",
    "mode",
    "max_overshoot",
    "reserve",
    "weights",
    "charge",
    "wait",
    "on_fault",
    "on_partition",
    "on_store_failure",
    "shadow",
    "limit_override",
    "yield",
    "fair_by",
    "pause_max",
    "unit",
    "explain",
];
const MATCH: &[&str] = &["key", "value", "network", "shared", "group"];
/// Keys that are valid only in a policy with a limit.
const LIMIT_ONLY_KEYS: &[&str] = &[
    "customer_key",
    "cost",
    "limit",
    "plans",
    "then",
    "usage",
    "mode",
    "max_overshoot",
    "reserve",
    "weights",
    "charge",
    "wait",
    "on_fault",
    "on_partition",
    "on_store_failure",
    "shadow",
    "limit_override",
    "yield",
    "fair_by",
    "pause_max",
    "unit",
    "explain",
];
/// The keys of `LIMIT_ONLY_KEYS` that are also valid in a meter: an unlimited policy that counts usage.
const METER_KEYS: &[&str] = &["customer_key", "cost", "usage", "charge", "unit"];

const NAME_BYTES_MAX: usize = 128;
const WEIGHT_MAX: u64 = 1_000_000;

/// Loads a policy file. If `regions` is given, weights may name only those regions.
///
/// # Errors
/// The file is unreadable or invalid.
pub fn load(file: &Path, regions: Option<&[RegionName]>) -> Result<Vec<Policy>, ConfigError> {
    let text = file::read(file)?;
    parse(file, &text, regions).map_err(ConfigError::Invalid)
}

/// Parses a policy file's text. `file` names it in messages.
///
/// # Errors
/// Every error in the file.
pub fn parse(file: &Path, text: &str, regions: Option<&[RegionName]>) -> Result<Vec<Policy>, Diagnostics> {
    let root = yaml::parse(file, text)?;
    read(file, &root, regions)
}

/// Reads policies from a parsed YAML tree.
///
/// # Errors
/// Every error in the tree.
pub fn read(
    file: &Path,
    root: &YamlNode,
    regions: Option<&[RegionName]>,
) -> Result<Vec<Policy>, Diagnostics> {
    let mut errors = Diagnostics::new(file);
    let policies = PolicyReader { regions, errors: &mut errors }.policies(root);
    errors.into_result(policies)
}

/// Reads an entry of a gateway's defaults file: the mode and the other settings for sharing a limit among
/// regions. The mode is `strict` unless `fields` names another.
pub(super) fn read_settings(
    fields: &Mapping<'_>,
    regions: Option<&[RegionName]>,
    errors: &mut Diagnostics,
) -> Option<Policy> {
    let mut reader = PolicyReader { regions, errors };
    let needs_mode = fields.get("mode").or(fields.get("max_overshoot")).is_some();
    let mode = if needs_mode { reader.mode(fields) } else { Some(Mode::Strict) };
    reader.settings(fields, Some(Limit::Unlimited), mode)
}

struct PolicyReader<'r> {
    regions: Option<&'r [RegionName]>,
    errors: &'r mut Diagnostics,
}

impl PolicyReader<'_> {
    fn policies(&mut self, root: &YamlNode) -> Option<Vec<Policy>> {
        let top = Mapping::of(root, "", &["policies"], self.errors)?;
        let list = top.require("policies", "write `policies:` and a list below it, or `[]`", self.errors)?;
        let items = decode::items(list, "policies", self.errors)?;
        if items.len() > POLICIES_MAX {
            let problem = format!("there are {} policies", items.len());
            let position = top.key_position("policies").unwrap_or(&list.position);
            self.errors.push(position, problem, format!("at most {POLICIES_MAX} are possible"));
            return None;
        }
        let policies: Vec<Option<Policy>> = items.iter().map(|item| self.policy(item)).collect();
        self.check_unique_names(items, &policies);
        super::policy_set::check(items, &policies, self.errors);
        scope::together::check(items, &policies, self.errors);
        super::credit::check(items, &policies, self.errors);
        plans::check_spelling(items, self.errors);
        policies.into_iter().collect()
    }

    fn policy(&mut self, node: &YamlNode) -> Option<Policy> {
        let fields = Mapping::of(node, "", KEYS, self.errors)?;
        let policy = self.without_scope(&fields);
        scope::read(&fields, policy, self.errors)
    }

    fn without_scope(&mut self, fields: &Mapping<'_>) -> Option<Policy> {
        let name = fields
            .require("name", "give the policy a name, such as `name: tenant-requests`", self.errors)
            .and_then(|_| fields.read("name", self.errors, policy_name));
        let domain =
            fields.require("domain", "name the domain of its descriptors", self.errors).and_then(|_| {
                fields.read("domain", self.errors, |t| decode::plain(t, DOMAIN_BYTES_MAX).map(Arc::from))
            });
        let matches = self.matches(fields);
        if fields.is_misspelt("unlimited") || fields.is_misspelt("exempt") {
            return None;
        }
        let is_meter = fields.get("usage").is_some();
        let mut flag = |key| fields.read_or(key, false, self.errors, decode::boolean);
        let policy = match (flag("unlimited")?, flag("exempt")?) {
            (false, false) => wording::read(fields, self.limited(fields), self.errors),
            (true, false) if is_meter => wording::read(fields, self.meter(fields), self.errors),
            (true, false) => Some(self.without_limit(fields, ("unlimited", Limit::Unlimited), &[])),
            (false, true) => Some(self.without_limit(fields, ("exempt", Limit::Exempt), &[])),
            (true, true) => {
                let position = fields.key_position("unlimited").unwrap_or(fields.position());
                let problem = "`unlimited: true` means nothing beside `exempt: true`";
                self.errors.push(position, problem, "remove one of them");
                None
            }
        };
        let policy = Policy { name: name?, domain: domain?, matches: matches?, ..policy? };
        match policy.limit {
            Limit::Unlimited if is_meter => plans::read_meter(fields, policy, self.errors),
            Limit::Unlimited | Limit::Exempt => Some(policy),
            _ => plans::read(fields, sharing::read(fields, policy, self.errors)?, self.errors),
        }
    }

    /// Reads a policy that has the key `instead`, such as `unlimited`, in place of a limit. Of the keys that
    /// need a limit, it may have only the `allowed` ones. The caller fills in name, domain and matches.
    fn without_limit(
        &mut self,
        fields: &Mapping<'_>,
        (instead, limit): (&str, Limit),
        allowed: &[&str],
    ) -> Policy {
        for key in LIMIT_ONLY_KEYS.iter().filter(|key| !allowed.contains(key)) {
            if let Some(position) = fields.key_position(key) {
                let problem = format!("`{key}` means nothing beside `{instead}: true`");
                self.errors.push(position, problem, "remove one of them");
            }
        }
        Policy::new(limit, Mode::Split)
    }

    /// Reads a meter: an unlimited policy that counts usage, and keeps counting through an outage of the
    /// store.
    fn meter(&mut self, fields: &Mapping<'_>) -> Option<Policy> {
        let policy = self.without_limit(fields, ("unlimited", Limit::Unlimited), METER_KEYS);
        let cost = fields.read_or("cost", None, self.errors, |text| cost_name(text).map(Some));
        let (charge, on_store_failure) = (self.charge(fields, None)?, OnStoreFailure::AllowAndCount);
        Some(Policy { cost: cost?, charge, on_store_failure, ..policy })
    }

    /// Reads a policy with a limit. The caller fills in name, domain and matches.
    fn limited(&mut self, fields: &Mapping<'_>) -> Option<Policy> {
        let hint = "add `limit: { rate: 1000/s, burst: 2000 }`, or `unlimited: true`";
        let node = fields.require("limit", hint, self.errors);
        let limit = node.and_then(|node| limits::read(node, self.errors));
        let mode = self.mode(fields);
        if let (Some(node), Some(limit), Some(mode)) = (node, &limit, mode) {
            limits::check_mode(node, limit, mode, self.errors)?;
            if matches!((limit, mode), (Limit::Concurrent(_), Mode::Approximate { .. })) {
                limits::check_approximate_permits(fields, self.errors)?;
            }
        }
        let calendar =
            node.zip(limit.as_ref()).and_then(|(node, limit)| limits::calendar(node, limit, self.errors));
        let cost = fields.read_or("cost", None, self.errors, |text| cost_name(text).map(Some));
        let then = fields.read_or("then", None, self.errors, |text| policy_name(text).map(Some));
        let policy = self.settings(fields, limit, mode)?;
        Some(Policy { calendar: calendar?, cost: cost?, then: then?, ..policy })
    }

    fn settings(&mut self, fields: &Mapping<'_>, limit: Option<Limit>, mode: Option<Mode>) -> Option<Policy> {
        let reserve = self.reserve(fields, limit.as_ref(), mode);
        let weights = self.weights(fields);
        let charge = self.charge(fields, limit.as_ref());
        let wait = self.wait(fields, mode);
        let faults = faults::read(fields, limit.as_ref(), mode, self.errors);
        let shadow = fields.read_or("shadow", false, self.errors, decode::boolean);
        let limit_override = fields.read_or("limit_override", None, self.errors, |text| {
            choice(text, &LimitOverride::ALL.map(|value| (value.name(), value))).map(Some)
        });
        let (on_partition, on_store_failure) = faults?;
        Some(Policy {
            reserve: reserve?,
            weights: weights?,
            charge: charge?,
            wait: wait?,
            on_partition,
            on_store_failure,
            shadow: shadow?,
            limit_override: limit_override?,
            ..Policy::new(limit?, mode?)
        })
    }

    fn matches(&mut self, fields: &Mapping<'_>) -> Option<Vec<KeyMatch>> {
        let hint = "add `match: [ { key: tenant } ]`";
        let list = fields.require("match", hint, self.errors)?;
        let items = decode::items(list, "match", self.errors)?;
        if items.is_empty() || items.len() > ENTRIES_MAX {
            let problem = format!("`match` has {} keys", items.len());
            let hint =
                format!("name 1 to {ENTRIES_MAX}; for one bucket in all, a key that every request has");
            self.errors.push(&list.position, problem, hint);
            return None;
        }
        let matches: Vec<Option<KeyMatch>> = items.iter().map(|item| self.key_match(item)).collect();
        matches.into_iter().collect()
    }

    fn key_match(&mut self, node: &YamlNode) -> Option<KeyMatch> {
        let fields = Mapping::of(node, "match", MATCH, self.errors)?;
        let key =
            fields.require("key", "name a descriptor key, such as `key: tenant`", self.errors).and_then(
                |_| fields.read("key", self.errors, |t| decode::plain(t, KEY_BYTES_MAX).map(Arc::from)),
            );
        let value = fields.read_or("value", ValueMatch::Any, self.errors, decode::value_match);
        let network = fields.read_or("network", None, self.errors, |text| match fields.get("value") {
            Some(_) => Err(ValueError::new("stands beside `value`", "remove one of them")),
            None => network(text).map(Some),
        });
        let shared = fields.read_or("shared", false, self.errors, decode::boolean);
        let value = match (network?.or(value)?, shared?) {
            _ if fields.get("group").is_some() => ValueMatch::Grouped(self.group(&fields)?),
            (value, false) => value,
            (ValueMatch::Network(network) | ValueMatch::SharedNetwork(network), true) => {
                ValueMatch::SharedNetwork(network)
            }
            (ValueMatch::Any | ValueMatch::Grouped(_), true) => ValueMatch::Shared("".into()),
            (ValueMatch::Prefix(start), true) => ValueMatch::Shared(start),
            (value @ (ValueMatch::Exact(_) | ValueMatch::Shared(_)), true) => {
                let position = fields.key_position("shared").unwrap_or(&node.position);
                let problem = "`shared: true` beside one value, which shares its bucket with no other";
                self.errors.push(position, problem, "remove it, or give `value` a `*` at its end");
                value
            }
        };
        Some(KeyMatch { key: key?, value })
    }

    /// Reads the `group` of one key of `match`.
    fn group(&mut self, key: &Mapping<'_>) -> Option<Group> {
        if let Some(other) = ["value", "network", "shared"].into_iter().find(|other| key.get(other).is_some())
        {
            let hint = "remove one of them; `only` can say which addresses the policy counts";
            self.errors.push(key.key_position(other)?, format!("`{other}` stands beside `group`"), hint);
            return None;
        }
        let node = key.get("group")?;
        let lengths = Mapping::of(node, "match.group", &["v4", "v6"], self.errors)?;
        let mut length = |family, default: u8, max| {
            let parse = |text: &str| decode::whole(text.strip_prefix('/').unwrap_or(text), max);
            u8::try_from(lengths.read_or(family, default.into(), self.errors, parse)?).ok()
        };
        let (v4, v6) = (length("v4", Group::SUBSCRIBER.v4, 32), length("v6", Group::SUBSCRIBER.v6, 128));
        Some(Group { v4: v4?, v6: v6? })
    }

    fn mode(&mut self, fields: &Mapping<'_>) -> Option<Mode> {
        let hint = "add `mode: strict`, `mode: approximate` or `mode: split`";
        fields.require("mode", hint, self.errors)?;
        let overshoot = fields.read_or("max_overshoot", None, self.errors, |text| {
            let fraction = decode::percent_up_to(OVERSHOOT_MAX, text)?;
            let hint =
                "write more than 0%, and at most 100% for each region; for none at all, `mode: strict`";
            if fraction == Fraction::NONE {
                Err(ValueError::new("is nothing", hint))
            } else {
                Ok(Some(fraction))
            }
        });
        let name = fields.read("mode", self.errors, |text| {
            choice(text, &["strict", "approximate", "split"].map(|name| (name, name)))
        })?;
        match (name, overshoot?) {
            ("approximate", Some(max_overshoot)) => Some(Mode::Approximate { max_overshoot }),
            ("approximate", None) => Some(Mode::APPROXIMATE),
            (other, overshoot) => {
                if overshoot.is_some() {
                    let position = fields.key_position("max_overshoot").unwrap_or(fields.position());
                    let problem =
                        format!("`max_overshoot` is for `mode: approximate`, and the mode is `{other}`");
                    self.errors.push(position, problem, "remove it, or change the mode");
                }
                Some(if other == "strict" { Mode::Strict } else { Mode::Split })
            }
        }
    }

    /// Reads `10%` for both rate and burst, or `{ rate: 2%, burst: 5% }`. Quotas and permits accept only the
    /// first form.
    fn reserve(
        &mut self,
        fields: &Mapping<'_>,
        limit: Option<&Limit>,
        mode: Option<Mode>,
    ) -> Option<Reserve> {
        let Some(node) = fields.get("reserve") else { return Some(Reserve::default()) };
        if mode == Some(Mode::Split) {
            let position = fields.key_position("reserve").unwrap_or(&node.position);
            let problem = "`reserve` means nothing in `mode: split`, where regions keep all of the limit";
            self.errors.push(position, problem, "remove it, or change the mode");
            return None;
        }
        if let Value::Map(_) = node.value {
            if matches!(limit, Some(Limit::Quota(_) | Limit::Concurrent(_))) {
                let problem =
                    "`reserve` has a part for the rate and one for the burst, and the limit has neither";
                self.errors.push(&node.position, problem, "write one share of it, such as `reserve: 10%`");
                return None;
            }
            let parts = Mapping::of(node, "reserve", &["rate", "burst"], self.errors)?;
            let Reserve { rate, burst } = Reserve::default();
            let rate = parts.read_or("rate", rate, self.errors, decode::percent);
            let burst = parts.read_or("burst", burst, self.errors, decode::percent);
            return Some(Reserve { rate: rate?, burst: burst? });
        }
        fields
            .read("reserve", self.errors, decode::percent)
            .map(|fraction| Reserve { rate: fraction, burst: fraction })
    }

    fn weights(&mut self, fields: &Mapping<'_>) -> Option<BTreeMap<RegionName, u32>> {
        let Some(node) = fields.get("weights") else { return Some(BTreeMap::new()) };
        let entries = decode::entries(node, "weights", self.errors)?;
        if entries.is_empty() || entries.len() > REGIONS_MAX {
            let problem = format!("`weights` names {} regions", entries.len());
            self.errors.push(&node.position, problem, format!("name 1 to {REGIONS_MAX}, or leave it out"));
            return None;
        }
        let mut weights = BTreeMap::new();
        for (key, value) in entries {
            let region = self.weighted_region(&key.name, &key.position);
            let weight = decode::read(value, &format!("weights.{}", key.name), self.errors, |text| {
                decode::whole(text, WEIGHT_MAX)
            });
            if let (Some(region), Some(weight)) = (region, weight.and_then(|w| u32::try_from(w).ok())) {
                weights.insert(region, weight);
            }
        }
        if weights.len() < entries.len() {
            return None;
        }
        if weights.values().all(|w| *w == 0) {
            self.errors.push(
                &node.position,
                "`weights` are all 0",
                "give at least one region more, or leave it out",
            );
            return None;
        }
        Some(weights)
    }

    fn weighted_region(&mut self, name: &str, position: &Position) -> Option<RegionName> {
        match (decode::name(name), self.regions) {
            (Err(invalid), _) => {
                let problem = format!("`weights` names {}, which is no region's name", excerpt(name));
                self.errors.push(position, problem, invalid.hint());
                None
            }
            (Ok(name), Some(regions)) if !regions.iter().any(|r| **r == *name) => {
                let known: Vec<&str> = regions.iter().map(|r| &**r).collect();
                let problem =
                    format!("`weights` names {}, which is not a region of the cluster", excerpt(name));
                self.errors.push(position, problem, did_you_mean(name, &known));
                None
            }
            (Ok(name), _) => Some(name.into()),
        }
    }

    fn charge(&mut self, fields: &Mapping<'_>, limit: Option<&Limit>) -> Option<Charging> {
        fields.read_or("charge", Charging::Fitting, self.errors, |text| match text {
            "always" if matches!(limit, Some(Limit::Concurrent(_))) => {
                let problem = "is `always`, and permits that are in use cannot be owed";
                Err(ValueError::new(problem, "remove it"))
            }
            _ => choice(text, &[("fitting", Charging::Fitting), ("always", Charging::Always)]),
        })
    }

    fn wait(&mut self, fields: &Mapping<'_>, mode: Option<Mode>) -> Option<Micros> {
        let split = mode == Some(Mode::Split);
        let default = if split { Duration::ZERO } else { WAIT_DEFAULT };
        let wait = fields.read_or("wait", default, self.errors, |text| {
            let wait = decode::duration(text, Duration::ZERO, WAIT_MAX)?;
            if !split || wait.is_zero() {
                return Ok(wait);
            }
            let problem = "means nothing in `mode: split`, where no region lends to another";
            Err(ValueError::new(problem, "remove it, or write 0"))
        });
        wait.map(Micros::from_duration)
    }

    /// Reports duplicate policy names.
    fn check_unique_names(&mut self, items: &[YamlNode], policies: &[Option<Policy>]) {
        let mut names: HashMap<&str, &Position> = HashMap::new();
        for (node, policy) in items.iter().zip(policies) {
            let Some(policy) = policy else { continue };
            if let Some(first) = names.get(&*policy.name) {
                let problem = format!("the name {} is there twice", excerpt(&policy.name));
                self.errors.push(
                    &node.position,
                    problem,
                    format!("rename this policy or the one on {first}"),
                );
            } else {
                names.insert(&policy.name, &node.position);
            }
        }
    }
}

/// Validates a policy's name. Its characters are restricted, because it appears in headers and metric labels.
pub(super) fn policy_name(text: &str) -> Result<Arc<str>, ValueError> {
    let fits = (1..=NAME_BYTES_MAX).contains(&text.len())
        && text.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_./:".contains(&b));
    let hint = format!("use 1 to {NAME_BYTES_MAX} letters, digits and `-_./:`");
    if fits {
        Ok(text.into())
    } else {
        Err(ValueError::new(format!("is not a name: {}", excerpt(text)), hint))
    }
}

fn cost_name(text: &str) -> Result<Arc<str>, ValueError> {
    if text.parse::<f64>().is_ok_and(f64::is_finite) {
        let hint = "name one of the request's `costs`, such as `cost: tokens`; the request says how much";
        return Err(ValueError::new(format!("is a number: {}", excerpt(text)), hint));
    }
    policy_name(text)
}

pub(super) fn network(text: &str) -> Result<ValueMatch, ValueError> {
    text.parse().map(ValueMatch::Network).map_err(|error: NetworkError| {
        let hint = match error {
            NetworkError::Malformed => "write one such as `198.51.100.16/28` or `2001:db8::/32`".to_owned(),
            NetworkError::HostBits(net) => format!("write `{net}`, or the address without a length"),
        };
        ValueError::new(format!("{error}: {}", excerpt(text)), hint)
    })
}
