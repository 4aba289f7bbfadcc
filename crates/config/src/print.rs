//! Prints policies as YAML that [`super::policies::parse`] reads back to the same values.
//!
//! Defaults are omitted. Two values have no exact syntax. A rate per week or longer, which only Envoy's
//! overrides have, prints as a daily amount, rounded down. A prefix that ends in a backslash reads back as an
//! exact value.

use super::decode::{format_duration, format_percent};
use super::policies::WAIT_DEFAULT;
use quorate_quota::amount::Micros;
use quorate_quota::limit::{Algorithm, Amount, Concurrent, Limit, Period, Quota, TokenBucket, Unit};
use quorate_quota::policy::{
    Charging, Clause, Condition, Denomination, Group, KeyMatch, Mode, OnStoreFailure, Pattern, Policy, Price,
    Reserve, Scope, Sharing, ValueMatch, Yield,
};
use std::fmt::{self, Display, Formatter, Write};

/// The comment that separates an operator's policies from those of gateways.
pub const FOLLOWED_HEADING: &str = "\n  # The policies below come from a gateway. Change them there.\n";

/// The text of a policy file.
#[must_use]
pub fn policies(policies: &[Policy]) -> String {
    policies_and_followed(policies, &[])
}

/// The text of a policy file with the operator's `own` policies, and below [`FOLLOWED_HEADING`] the
/// `followed` ones, which come from gateways.
#[must_use]
pub fn policies_and_followed(own: &[Policy], followed: &[Policy]) -> String {
    if own.is_empty() && followed.is_empty() {
        return "policies: []\n".to_owned();
    }
    let mut text = "policies:\n".to_owned();
    for (index, policy) in own.iter().chain(followed).enumerate() {
        if index == own.len() {
            text.push_str(FOLLOWED_HEADING);
        }
        for (at, (key, value)) in fields(policy).into_iter().enumerate() {
            text.push_str(if at == 0 { "  - " } else { "    " });
            text.push_str(key);
            text.push_str(": ");
            text.push_str(&value);
            text.push('\n');
        }
    }
    text
}

/// One policy, on one line.
#[must_use]
pub fn policy(policy: &Policy) -> String {
    let fields: Vec<String> =
        fields(policy).into_iter().map(|(key, value)| format!("{key}: {value}")).collect();
    format!("{{ {} }}", fields.join(", "))
}

/// A policy's YAML keys and values, each value on one line.
fn fields(policy: &Policy) -> Vec<(&'static str, String)> {
    let matches: Vec<String> = policy.matches.iter().map(key_match).collect();
    let mut fields = vec![
        ("name", Quoted(&policy.name).to_string()),
        ("domain", Quoted(&policy.domain).to_string()),
        ("match", format!("[{}]", matches.join(", "))),
    ];
    push_scope_fields(policy.scope(), &mut fields);
    match limit(&policy.limit) {
        // The key, `unlimited` or `exempt`, is the same word as the policy's mode name.
        None => fields.push((policy.mode_name(), "true".to_owned())),
        Some(limit) => push_limit_fields(&policy.as_written(), limit, &mut fields),
    }
    if let Some(per) = policy.meter {
        push_meter_fields(policy, per, &mut fields);
    }
    if let Some(sharing) = &policy.sharing {
        push_sharing_fields(sharing, &mut fields);
    }
    if let Some(Denomination { symbol, per }) = policy.unit() {
        fields.push(("unit", format!("{{ symbol: {}, per: {per} }}", Quoted(symbol))));
    }
    fields.extend(policy.explains().then(|| ("explain", "true".to_owned())));
    fields
}

fn push_scope_fields(
    Scope { only, except, replaces, prices }: &Scope,
    fields: &mut Vec<(&'static str, String)>,
) {
    let price = |Price { when, cost }: &Price| format!("{{ for: {}, cost: {cost} }}", conditions(when));
    fields.extend((!only.is_empty()).then(|| ("only", conditions(only))));
    fields.extend((!except.is_empty()).then(|| ("except", conditions(except))));
    fields
        .extend((!replaces.is_empty()).then(|| ("replaces", list(replaces.iter().map(|name| Quoted(name))))));
    fields.extend((!prices.is_empty()).then(|| ("prices", list(prices.iter().map(price)))));
}

pub(super) fn list(items: impl Iterator<Item: Display>) -> String {
    format!("[{}]", Vec::from_iter(items.map(|item| item.to_string())).join(", "))
}

/// Prints `items` as a YAML list, or a single item without brackets.
fn one_or_list<T>(items: &[T], print: impl Fn(&T) -> String) -> String {
    if let [only] = items { print(only) } else { list(items.iter().map(print)) }
}

fn conditions(any_of: &[Condition]) -> String {
    let clause =
        |Clause { key, patterns }: &Clause| format!("{}: {}", Quoted(key), one_or_list(patterns, pattern));
    one_or_list(any_of, |Condition(all)| {
        format!("{{ {} }}", Vec::from_iter(all.iter().map(clause)).join(", "))
    })
}

fn pattern(pattern: &Pattern) -> String {
    match pattern {
        Pattern::Absent => "{ absent: true }".into(),
        Pattern::Route(route) => format!("{{ route: {} }}", Quoted(route.as_str())),
        Pattern::Value(ValueMatch::Exact(text)) => Quoted(&exact(text)).to_string(),
        Pattern::Value(ValueMatch::Prefix(text) | ValueMatch::Shared(text)) => {
            Quoted(&format!("{text}*")).to_string()
        }
        Pattern::Value(ValueMatch::Any | ValueMatch::Grouped(_)) => "{ absent: false }".into(),
        Pattern::Value(ValueMatch::Network(network) | ValueMatch::SharedNetwork(network)) => {
            format!("{{ network: {} }}", Quoted(network.as_str()))
        }
    }
}

/// Escapes a star at the end, which would make the value a prefix.
fn exact(text: &str) -> String {
    text.strip_suffix('*').map_or_else(|| text.to_owned(), |start| format!("{start}\\*"))
}

fn push_sharing_fields(sharing: &Sharing, fields: &mut Vec<(&'static str, String)>) {
    let one = |Yield { when, leave }: &Yield| {
        let when = key_match(when);
        format!("{}, leave: {} }}", when.strip_suffix(" }").unwrap_or(&when), format_percent(*leave))
    };
    let yields: Vec<String> = sharing.yields.iter().map(one).collect();
    fields.extend((!yields.is_empty()).then(|| ("yield", format!("[{}]", yields.join(", ")))));
    fields.extend(sharing.fair_by.as_ref().map(|key| ("fair_by", Quoted(key).to_string())));
    fields.extend(sharing.pause_max.map(|time| ("pause_max", format_duration(time.to_duration()))));
}

pub(super) fn key_match(KeyMatch { key, value }: &KeyMatch) -> String {
    let key = Quoted(key);
    let pattern = match value {
        ValueMatch::Any => return format!("{{ key: {key} }}"),
        ValueMatch::Shared(text) if text.is_empty() => return format!("{{ key: {key}, shared: true }}"),
        ValueMatch::Shared(text) => {
            return format!("{{ key: {key}, value: {}, shared: true }}", Quoted(&format!("{text}*")));
        }
        ValueMatch::Network(network) => {
            return format!("{{ key: {key}, network: {} }}", Quoted(network.as_str()));
        }
        ValueMatch::SharedNetwork(network) => {
            return format!("{{ key: {key}, network: {}, shared: true }}", Quoted(network.as_str()));
        }
        ValueMatch::Prefix(text) => format!("{text}*"),
        ValueMatch::Exact(text) => exact(text),
        ValueMatch::Grouped(Group { v4, v6 }) => {
            return format!("{{ key: {key}, group: {{ v4: {v4}, v6: {v6} }} }}");
        }
    };
    format!("{{ key: {key}, value: {} }}", Quoted(&pattern))
}

/// The value of the `limit` key, or `None` if the policy has no limit.
pub(super) fn limit(limit: &Limit) -> Option<String> {
    Some(match *limit {
        Limit::Unlimited | Limit::Exempt => return None,
        Limit::TokenBucket(bucket) => format!("{{ rate: {}, burst: {} }}", rate(bucket), bucket.burst),
        Limit::Quota(Quota { quota, per, algorithm: Algorithm::FixedWindow }) => {
            format!("{{ quota: {quota}, per: {per} }}")
        }
        Limit::Quota(Quota { quota, per, algorithm }) => {
            format!("{{ quota: {quota}, per: {per}, algorithm: {} }}", algorithm.name())
        }
        Limit::Concurrent(Concurrent { permits, ttl }) => {
            format!("{{ concurrent: {permits}, ttl: {} }}", format_duration(ttl.to_duration()))
        }
    })
}

fn push_limit_fields(policy: &Policy, limit: String, fields: &mut Vec<(&'static str, String)>) {
    let limit = match policy.zone_name() {
        Some(zone) => format!("{}, time_zone: {} }}", limit.trim_end_matches(" }"), Quoted(zone)),
        None => limit,
    };
    fields.extend(policy.customer_key().map(|key| ("customer_key", Quoted(key).to_string())));
    fields.extend(policy.cost.as_ref().map(|name| ("cost", Quoted(name).to_string())));
    fields.push(("limit", limit));
    if let Some(plans) = policy.plans.as_ref().filter(|plans| !plans.amounts.is_empty()) {
        let plans: Vec<String> =
            plans.amounts.iter().map(|(plan, own)| format!("{}: {}", Quoted(plan), amount(*own))).collect();
        fields.push(("plans", format!("{{ {} }}", plans.join(", "))));
    }
    fields.extend(policy.then.as_ref().map(|name| ("then", Quoted(name).to_string())));
    fields.extend(policy.keeps_usage.map(|time| ("usage", format!("{{ keep: {} }}", keep(time)))));
    fields.push(("mode", policy.mode.name().to_owned()));
    if let Mode::Approximate { max_overshoot } = policy.mode
        && policy.mode != Mode::APPROXIMATE
    {
        fields.push(("max_overshoot", format_percent(max_overshoot)));
    }
    if policy.mode != Mode::Split && policy.reserve != Reserve::default() {
        let Reserve { rate, burst } = policy.reserve;
        let (rate, burst) = (format_percent(rate), format_percent(burst));
        fields.push(match policy.limit {
            Limit::Quota(_) | Limit::Concurrent(_) => ("reserve", burst),
            _ => ("reserve", format!("{{ rate: {rate}, burst: {burst} }}")),
        });
    }
    if !policy.weights.is_empty() {
        let weights: Vec<String> =
            policy.weights.iter().map(|(region, weight)| format!("{}: {weight}", Quoted(region))).collect();
        fields.push(("weights", format!("{{ {} }}", weights.join(", "))));
    }
    if policy.charge == Charging::Always {
        fields.push(("charge", "always".to_owned()));
    }
    if policy.mode != Mode::Split && policy.wait != Micros::from_duration(WAIT_DEFAULT) {
        fields.push(("wait", format_duration(policy.wait.to_duration())));
    }
    if let Some(on_partition) = policy.on_partition {
        fields.push(("on_partition", on_partition.name().to_owned()));
    }
    match policy.on_store_failure {
        OnStoreFailure::Deny => {}
        OnStoreFailure::Allow => fields.push(("on_store_failure", "allow".to_owned())),
        OnStoreFailure::AllowAndCount => fields.push(("on_store_failure", "allow_and_count".to_owned())),
        OnStoreFailure::Local => fields.push(("on_store_failure", "local".to_owned())),
    }
    if policy.shadow {
        fields.push(("shadow", "true".to_owned()));
    }
    fields.extend(policy.limit_override.map(|value| ("limit_override", value.name().to_owned())));
}

fn push_meter_fields(policy: &Policy, per: Period, fields: &mut Vec<(&'static str, String)>) {
    fields.extend(policy.customer_key().map(|key| ("customer_key", Quoted(key).to_string())));
    fields.extend(policy.cost.as_ref().map(|name| ("cost", Quoted(name).to_string())));
    let zone = policy.zone_name().map(|zone| format!(", time_zone: {}", Quoted(zone))).unwrap_or_default();
    let usage = |time| format!("{{ per: {per}{zone}, keep: {} }}", keep(time));
    fields.extend(policy.keeps_usage.map(|time| ("usage", usage(time))));
    fields.extend((policy.charge == Charging::Always).then(|| ("charge", "always".to_owned())));
}

fn keep(time: Micros) -> String {
    let hours = time.ceil_seconds() / 3_600;
    if hours % 24 == 0 { format!("{}d", hours / 24) } else { format!("{hours}h") }
}

fn amount(amount: Amount) -> String {
    match amount {
        Amount::Quota(quota) => format!("{{ quota: {quota} }}"),
        Amount::Rate(bucket) => format!("{{ rate: {}, burst: {} }}", rate(bucket), bucket.burst),
        Amount::Permits(permits) => format!("{{ concurrent: {permits} }}"),
    }
}

/// A token bucket's `rate`.
#[must_use]
pub fn rate(bucket: TokenBucket) -> String {
    let (amount, unit) = match bucket.per {
        Unit::Second => (bucket.amount, "s"),
        Unit::Minute => (bucket.amount, "m"),
        Unit::Hour => (bucket.amount, "h"),
        Unit::Day => (bucket.amount, "d"),
        longer @ (Unit::Week | Unit::Month | Unit::Quarter | Unit::Year) => {
            (bucket.amount / (longer.seconds() / Unit::Day.seconds()).unsigned_abs(), "d")
        }
    };
    format!("{amount}/{unit}")
}

/// Prints a scalar in double quotes, unless it is certain to read back as text without them.
pub(super) struct Quoted<'t>(pub(super) &'t str);

impl Display for Quoted<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let word = self.0.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_./".contains(&b));
        let reserved = ["null", "true", "false", "yes", "no", "on", "off", "y", "n"];
        if word
            && self.0.starts_with(|c: char| c.is_ascii_alphabetic())
            && !reserved.contains(&self.0.to_ascii_lowercase().as_str())
        {
            return f.write_str(self.0);
        }
        f.write_char('"')?;
        for c in self.0.chars() {
            match c {
                '"' | '\\' => write!(f, "\\{c}")?,
                '\n' => f.write_str("\\n")?,
                '\r' => f.write_str("\\r")?,
                '\t' => f.write_str("\\t")?,
                c if c.is_control() || matches!(c, '\u{2028}' | '\u{2029}' | '\u{feff}') => {
                    write!(f, "\\U{:08x}", u32::from(c))?;
                }
                c => f.write_char(c)?,
            }
        }
        f.write_char('"')
    }
}
