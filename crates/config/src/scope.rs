//! Reads a policy's *scope*: its `only`, `except`, `replaces` and `prices`. They decide which matching
//! requests it counts, and at what cost.

pub(super) mod together;

use super::decode::{self, KEY_BYTES_MAX, Mapping, VALUE_BYTES_MAX, ValueError};
use super::error::{Diagnostics, excerpt};
use super::policies::{network, policy_name};
use super::yaml::{Value, YamlNode};
use quorate_quota::limit::Limit;
use quorate_quota::matching::ATTRIBUTES_MAX;
use quorate_quota::policy::{Clause, Condition, Pattern, Policy, Price, RouteError, Scope, ValueMatch};
use std::sync::Arc;

/// The most items in one list of conditions, values, names or prices. All policies together must also fit in
/// one Raft log entry.
const ITEMS_MAX: usize = 10_000;
const PRICE_MAX: u64 = 1_000_000_000;
const PATTERN: &[&str] = &["value", "network", "route", "absent"];

/// Reads `only`, `except`, `replaces` and `prices` into a `policy` whose other keys are read already.
pub(super) fn read(fields: &Mapping<'_>, policy: Option<Policy>, errors: &mut Diagnostics) -> Option<Policy> {
    let mut conditions_at =
        |key| fields.get(key).map_or(Some(Vec::new()), |node| conditions(node, key, errors));
    let (only, except) = (conditions_at("only"), conditions_at("except"));
    let replaces = fields.get("replaces").map_or(Some(Vec::new()), |node| {
        one_or_more(node, "replaces", errors, |name, errors| {
            decode::read(name, "replaces", errors, policy_name)
        })
    });
    let prices =
        fields.get("prices").map_or(Some(Vec::new()), |node| one_or_more(node, "prices", errors, price));
    let policy = policy?;
    if let Some((key, why, hint)) =
        misplaced(&policy).into_iter().flatten().find(|of| fields.get(of.0).is_some())
    {
        errors.push(fields.key_position(key).unwrap_or(fields.position()), format!("`{key}` {why}"), hint);
        return None;
    }
    let scope = Scope { only: only?, except: except?, replaces: replaces?, prices: prices? };
    Some(Policy { scope: (scope != Scope::default()).then(|| Arc::new(scope)), ..policy })
}

/// The keys that the `policy` cannot have, each with the reason and a hint.
fn misplaced(policy: &Policy) -> [Option<(&'static str, &'static str, &'static str)>; 3] {
    let counts_nothing = matches!(policy.limit, Limit::Unlimited | Limit::Exempt) && policy.meter.is_none();
    [
        (policy.limit == Limit::Exempt).then_some((
            "replaces",
            "means nothing beside `exempt: true`, which replaces all",
            "remove it",
        )),
        counts_nothing.then_some(("prices", "means nothing in a policy that counts nothing", "remove it")),
        policy.cost.is_some().then_some((
            "prices",
            "multiplies a request's plain `cost`, and this policy charges a named one",
            "remove `cost`, or let the caller send the priced amount",
        )),
    ]
}

/// Reads a list that is not empty, or a single item in its place.
fn one_or_more<T>(
    node: &YamlNode,
    path: &str,
    errors: &mut Diagnostics,
    mut read: impl FnMut(&YamlNode, &mut Diagnostics) -> Option<T>,
) -> Option<Vec<T>> {
    let items = node.one_or_more();
    if items.is_empty() || items.len() > ITEMS_MAX {
        let problem = format!("`{path}` has {} items", items.len());
        errors.push(&node.position, problem, format!("give it 1 to {ITEMS_MAX}, or leave it out"));
        return None;
    }
    let all: Vec<Option<T>> = items.iter().map(|item| read(item, errors)).collect();
    all.into_iter().collect()
}

fn price(node: &YamlNode, errors: &mut Diagnostics) -> Option<Price> {
    let fields = Mapping::of(node, "prices", &["for", "cost"], errors)?;
    let when = fields
        .require("for", "say which requests have this price, such as `for: { path: /v1/search }`", errors)
        .and_then(|node| conditions(node, "prices.for", errors));
    let cost = fields
        .require("cost", "say how many tokens such a request costs, such as `cost: 5`", errors)
        .and_then(|_| fields.read("cost", errors, |text| decode::whole(text, PRICE_MAX)));
    Some(Price { when: when?, cost: cost?.try_into().ok()? })
}

fn conditions(node: &YamlNode, path: &str, errors: &mut Diagnostics) -> Option<Vec<Condition>> {
    one_or_more(node, path, errors, |node, errors| condition(node, path, errors))
}

fn condition(node: &YamlNode, path: &str, errors: &mut Diagnostics) -> Option<Condition> {
    let entries = decode::entries(node, path, errors)?;
    let hint =
        format!("name 1 to {ATTRIBUTES_MAX} keys with their values, such as `{{ method: [POST, PUT] }}`");
    if entries.is_empty() || entries.len() > ATTRIBUTES_MAX {
        errors.push(&node.position, format!("`{path}` has {} keys", entries.len()), hint);
        return None;
    }
    // `{ key: …, value: … }` is the syntax of `match`. Here it would test attributes named `key` and `value`.
    if node.get("key").is_some() && PATTERN.iter().any(|key| node.get(key).is_some()) {
        errors.push(&node.position, format!("`{path}` is written like `match`"), hint);
        return None;
    }
    let mut clauses = Vec::new();
    for (key, node) in entries {
        // Without a space after the colon, YAML takes the value for a part of the key.
        if decode::plain(&key.name, KEY_BYTES_MAX).is_err() || node.value == Value::Null {
            let hint = "write `key: value` with a space after the colon, or `key: { absent: true }`";
            errors.push(
                &key.position,
                format!("{} in `{path}` is no key with a value", excerpt(&key.name)),
                hint,
            );
            continue;
        }
        let path = format!("{path}.{}", key.name);
        let all = one_or_more(node, &path, errors, |node, errors| patterns(node, &path, errors));
        clauses.extend(all.map(|all| Clause { key: key.name.as_str().into(), patterns: all.concat() }));
    }
    clauses.sort_by(|a, b| a.key.cmp(&b.key));
    (clauses.len() == entries.len()).then_some(Condition(clauses))
}

/// Reads a value, or a mapping such as `{ network: […] }`.
fn patterns(node: &YamlNode, path: &str, errors: &mut Diagnostics) -> Option<Vec<Pattern>> {
    if !matches!(node.value, Value::Map(_)) {
        return decode::read(node, path, errors, value).map(|pattern| vec![pattern]);
    }
    let fields = Mapping::of(node, path, PATTERN, errors)?;
    let mut given = PATTERN.iter().filter_map(|key| Some((*key, fields.get(key)?)));
    let (Some((key, node)), None) = (given.next(), given.next()) else {
        if !PATTERN.iter().any(|key| fields.is_misspelt(key)) {
            let hint =
                "give it one of `value`, `network`, `route` and `absent`; a list of such means any of them";
            errors.push(&node.position, format!("`{path}` does not name one kind of value"), hint);
        }
        return None;
    };
    let path = fields.name(key);
    let parse = |text: &str| match key {
        "network" => network(text).map(Pattern::Value),
        "route" => route(text),
        "absent" => absent(text),
        _ => value(text),
    };
    one_or_more(node, &path, errors, |node, errors| decode::read(node, &path, errors, parse))
}

fn value(text: &str) -> Result<Pattern, ValueError> {
    if text.is_empty() { Ok(Pattern::Absent) } else { decode::value_match(text).map(Pattern::Value) }
}

fn absent(text: &str) -> Result<Pattern, ValueError> {
    Ok(if decode::boolean(text)? { Pattern::Absent } else { Pattern::Value(ValueMatch::Any) })
}

fn route(text: &str) -> Result<Pattern, ValueError> {
    let invalid =
        |error: RouteError| ValueError::new(format!("is no route: {}", excerpt(text)), error.to_string());
    decode::plain(text, VALUE_BYTES_MAX)?.parse().map(Pattern::Route).map_err(invalid)
}
