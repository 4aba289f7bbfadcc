//! Parses a policy's `customer_key`, `plans` and `usage`. Also validates meters (policies that only count
//! usage) and prepaid credit.

use super::decode::{self, Mapping, ValueError};
use super::error::{Diagnostics, did_you_mean, excerpt};
use super::policies::policy_name;
use super::yaml::{Key, Value, YamlNode};
use super::{limits, zones};
use quorate_quota::amount::Micros;
use quorate_quota::limit::{Amount, Limit, Period};
use quorate_quota::policy::{Mode, Plans, Policy, Reserve};
use quorate_quota::usage::WINDOW_MIN;
use quorate_quota::zone::Calendar;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The most plans of one policy.
const PLANS_MAX: usize = 1_000;
const KEEP_DAYS_MAX: u64 = 3_660;

/// Reads `customer_key`, `plans` and `usage` from `fields` into `policy`.
pub(super) fn read(fields: &Mapping<'_>, policy: Policy, errors: &mut Diagnostics) -> Option<Policy> {
    let key = fields.read_or("customer_key", None, errors, |text| customer_key(text, &policy).map(Some));
    let amounts =
        fields.get("plans").map_or(Some(BTreeMap::new()), |node| amounts(fields, node, &policy, errors));
    let keeps_usage = fields.get("usage").map_or(Some(None), |node| keep(node, &policy, errors).map(Some));
    let reserve = if policy.is_prepaid() { prepaid(fields, &policy, errors) } else { Some(policy.reserve) };
    if let Some(position) = fields
        .key_position("limit_override")
        .filter(|_| policy.takes_overrides() && policy.period().is_none())
    {
        errors.push(
            position,
            "`limit_override: global` needs a fixed-window quota",
            "remove it, or write a limit such as `quota: 1000, per: day`",
        );
    }
    let amounts = amounts?;
    let plans = key?.map(|customer_key| Arc::new(Plans { customer_key, amounts }));
    // Without customers, `regional` is the default.
    let limit_override = policy.limit_override.filter(|_| plans.is_some() || policy.takes_overrides());
    Some(
        Policy { plans, keeps_usage: keeps_usage?, reserve: reserve?, limit_override, ..policy }.as_written(),
    )
}

/// Reports plans of different policies whose names differ only in case, `-` and `_`. A customer has one plan
/// name for all policies, so the policy with the other spelling would give it the free limit.
pub(super) fn check_spelling(policies: &[YamlNode], errors: &mut Diagnostics) {
    let mut spellings = BTreeMap::<String, &Key>::new();
    for plans in policies.iter().filter_map(|policy| policy.get("plans")) {
        let Value::Map(plans) = &plans.value else { continue };
        let own: BTreeSet<&str> = plans.iter().map(|(key, _)| key.name.as_str()).collect();
        for (key, _) in plans {
            let first = *spellings.entry(normalized_name(&key.name)).or_insert(key);
            if !own.contains(first.name.as_str()) {
                let (name, other, place) = (excerpt(&key.name), excerpt(&first.name), &first.position);
                let problem = format!("the plan {name} is spelt {other} on {place}");
                errors.push(&key.position, problem, "spell it the same in every policy");
            }
        }
    }
}

/// A plan's name in lower case, without `-`, `_` and spaces.
pub(super) fn normalized_name(name: &str) -> String {
    name.to_lowercase().replace(['-', '_', ' '], "")
}

/// Reads the `customer_key` and `usage` of a meter, which is a policy that only counts usage, into `policy`.
pub(super) fn read_meter(fields: &Mapping<'_>, policy: Policy, errors: &mut Diagnostics) -> Option<Policy> {
    let key = fields.read_or("customer_key", None, errors, |text| customer_key(text, &policy).map(Some));
    let usage = Mapping::of(fields.get("usage")?, "usage", &["per", "time_zone", "keep"], errors)?;
    let keep = kept_for(&usage, errors);
    usage.require(
        "per",
        "a meter has no limit to take its windows from; add them, such as `per: day`",
        errors,
    )?;
    let per = usage.read("per", errors, |text| match limits::period(text)? {
        per if per != Period::Never && per.shortest() >= WINDOW_MIN => Ok(per),
        _ => Err(ValueError::new(
            format!("is no window for a meter: {}", excerpt(text)),
            "write an hour or more, such as `hour`, `day` or `month`",
        )),
    })?;
    let zone = usage.read_or("time_zone", None, errors, |text| match per {
        Period::Calendar(_) => zones::zone(text),
        _ => Err(ValueError::new(
            "applies only to windows of a calendar unit",
            "remove it, or write `per: day`",
        )),
    });
    let calendar = zone?.map(|zone| Arc::new(Calendar { zone, change: None }));
    let plans = key?.map(|customer_key| Arc::new(Plans { customer_key, amounts: BTreeMap::new() }));
    Some(Policy { meter: Some(per), calendar, plans, keeps_usage: Some(keep?), ..policy }.as_written())
}

/// Validates a prepaid credit policy, and returns its reserve (the part that regions may spend without a
/// lease). That is always zero, because credit has no next window that would make up for a lost reserve.
fn prepaid(fields: &Mapping<'_>, policy: &Policy, errors: &mut Diagnostics) -> Option<Reserve> {
    let (key, needs, hint) = if fields.get("customer_key").is_none() {
        ("limit", "a `customer_key`", "add the key of `match` whose value names the customer")
    } else if policy.mode == Mode::Split {
        ("mode", "one balance for all regions", "write `mode: strict`, or `mode: approximate`")
    } else if fields.get("reserve").is_some() && policy.reserve != Reserve::NONE {
        ("reserve", "all of its balance in the pool", "remove `reserve`")
    } else {
        return Some(Reserve::NONE);
    };
    errors.push(
        fields.key_position(key).unwrap_or(fields.position()),
        format!("`per: never` is prepaid credit, which needs {needs}"),
        hint,
    );
    None
}

fn customer_key(text: &str, policy: &Policy) -> Result<Arc<str>, ValueError> {
    match policy.matches.iter().filter(|m| *m.key == *text).collect::<Vec<_>>()[..] {
        [only] if only.value.shared_as().is_none() && only.value.group().is_none() => {
            Ok(Arc::clone(&only.key))
        }
        [] => {
            let keys: Vec<&str> = policy.matches.iter().map(|m| &*m.key).collect();
            Err(ValueError::new(
                format!("is no key of `match`: {}", excerpt(text)),
                did_you_mean(text, &keys),
            ))
        }
        _ => Err(ValueError::new(
            format!("names {}, whose values share a bucket or occur twice", excerpt(text)),
            "name a key that `match` has once, without `shared: true` or `group`",
        )),
    }
}

fn amounts(
    fields: &Mapping<'_>,
    node: &YamlNode,
    policy: &Policy,
    errors: &mut Diagnostics,
) -> Option<BTreeMap<Arc<str>, Amount>> {
    let position = fields.key_position("plans").unwrap_or(&node.position);
    let hint = "add `customer_key`, with the key of `match` whose value names the customer";
    fields.require("customer_key", hint, errors)?;
    let entries = decode::entries(node, "plans", errors)?;
    if entries.len() > PLANS_MAX {
        let hint = format!("at most {PLANS_MAX} are possible; give customers their own limits instead");
        errors.push(position, format!("there are {} plans", entries.len()), hint);
        return None;
    }
    let plan = |(key, value): &(super::yaml::Key, YamlNode)| {
        let name = policy_name(&key.name).inspect_err(|error| {
            errors.push(&key.position, format!("this plan {}", error.problem()), error.hint())
        });
        name.ok().zip(amount(value, &format!("plans.{}", key.name), policy, errors))
    };
    entries.iter().map(plan).collect::<Vec<_>>().into_iter().collect()
}

/// Reads a plan's amount of the policy's limit. The limit's kind, window and lifetime stay the same.
fn amount(node: &YamlNode, path: &str, policy: &Policy, errors: &mut Diagnostics) -> Option<Amount> {
    let (key, amount): (_, fn(u64) -> Amount) = match policy.limit {
        Limit::TokenBucket(_) => {
            return limits::token_bucket(&Mapping::of(node, path, &["rate", "burst"], errors)?, errors)
                .map(Amount::Rate);
        }
        Limit::Concurrent(_) => ("concurrent", Amount::Permits),
        _ => ("quota", Amount::Quota),
    };
    let fields = Mapping::of(node, path, &[key], errors)?;
    fields.require(key, &format!("add the plan's amount, such as `{key}: 500`"), errors)?;
    fields.read(key, errors, |text| decode::whole(text, policy.limit.size_max(policy.mode))).map(amount)
}

fn keep(node: &YamlNode, policy: &Policy, errors: &mut Diagnostics) -> Option<Micros> {
    if policy.period().is_none_or(|period| period.shortest() < WINDOW_MIN) {
        let problem = "`usage` needs a fixed-window quota with windows of an hour or more";
        errors.push(&node.position, problem, "remove it, or write a limit such as `quota: 1000, per: day`");
        return None;
    }
    if let Some(own) = ["per", "time_zone"].into_iter().find_map(|key| node.get(key)) {
        let problem =
            "`usage` has windows of its own only in a meter; beside a `limit` it follows the quota's";
        errors.push(&own.position, problem, "remove them, or add another policy with `unlimited: true`");
        return None;
    }
    kept_for(&Mapping::of(node, "usage", &["keep"], errors)?, errors)
}

/// Reads `usage.keep`: how long usage is kept after its window ends.
fn kept_for(fields: &Mapping<'_>, errors: &mut Diagnostics) -> Option<Micros> {
    fields.require("keep", "say for how long after a window's end, such as `keep: 40d`", errors)?;
    fields.read("keep", errors, |text| {
        let hours = |unit, hours: u64| text.strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(hours);
        let hours = hours('d', 24).or(hours('h', 1)).filter(|hours| (1..=KEEP_DAYS_MAX * 24).contains(hours));
        let hint = format!("write hours or days, from 1h to {KEEP_DAYS_MAX}d");
        let hours = hours.ok_or_else(|| {
            ValueError::new(format!("is no time to keep usage for: {}", excerpt(text)), hint)
        })?;
        Ok(Micros::seconds(hours.cast_signed() * 3_600))
    })
}
