//! Reads a policy's `yield` (requests of lower priority), `fair_by` (equal parts for tenants) and `pause_max`
//! (how long callers may pause a bucket).

use super::decode::{self, KEY_BYTES_MAX, Mapping, ValueError};
use super::error::Diagnostics;
use super::yaml::YamlNode;
use quorate_quota::amount::Micros;
use quorate_quota::policy::{
    Fraction, KeyMatch, LEAVE_DEFAULT, Policy, Sharing, ValueMatch, YIELDS_MAX, Yield,
};
use std::sync::Arc;
use std::time::Duration;

const LEAVE_MIN: Fraction = Fraction::percent(1);
const LEAVE_MAX: Fraction = Fraction::percent(90);
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(24 * 3_600);

/// Reads `yield`, `fair_by` and `pause_max` into a `policy` that has a limit.
pub(super) fn read(fields: &Mapping<'_>, policy: Policy, errors: &mut Diagnostics) -> Option<Policy> {
    let yields = fields.get("yield").map_or(Some(Vec::new()), |list| yields(list, &policy, errors));
    let fair_by = fields.read_or("fair_by", None, errors, |text| varying_key(text, &policy).map(Some));
    let pause_max = fields.read_or("pause_max", None, errors, |text| {
        decode::duration(text, PAUSE_MIN, PAUSE_MAX).map(|time| Some(Micros::from_duration(time)))
    });
    let marks = ["yield", "fair_by"].into_iter().filter_map(|key| Some((key, fields.key_position(key)?)));
    for (key, position) in marks.filter(|_| !policy.is_token_bucket()) {
        let problem =
            format!("`{key}` needs a token bucket, whose refill it can pass on to others at any time");
        errors.push(position, problem, "write a limit such as `rate: 1000/m`, or remove it");
    }
    let sharing = Sharing { yields: yields?, fair_by: fair_by?, pause_max: pause_max? };
    Some(Policy { sharing: (sharing != Sharing::default()).then(|| Arc::new(sharing)), ..policy })
}

fn yields(list: &YamlNode, policy: &Policy, errors: &mut Diagnostics) -> Option<Vec<Yield>> {
    let items = decode::items(list, "yield", errors)?;
    if items.len() > YIELDS_MAX {
        let hint = format!("name at most {YIELDS_MAX}; a `value` that ends in `*` covers several");
        errors.push(&list.position, format!("`yield` has {} entries", items.len()), hint);
        return None;
    }
    let mut all: Vec<Option<Yield>> = Vec::new();
    for item in items {
        let rule = one_yield(item, policy, errors);
        if let Some(Yield { when, .. }) = &rule
            && all.iter().flatten().any(|earlier| earlier.when == *when)
        {
            errors.push(&item.position, format!("`yield` names `{when}` twice"), "remove one of them");
        }
        all.push(rule);
    }
    all.into_iter().collect()
}

fn one_yield(node: &YamlNode, policy: &Policy, errors: &mut Diagnostics) -> Option<Yield> {
    let fields = Mapping::of(node, "yield", &["key", "value", "leave"], errors)?;
    let key = fields
        .require("key", "name the attribute that tells such requests, such as `key: class`", errors)
        .and_then(|_| fields.read("key", errors, |text| varying_key(text, policy)));
    let value = fields.read_or("value", ValueMatch::Any, errors, decode::value_match);
    let leave = fields.read_or("leave", LEAVE_DEFAULT, errors, |text| match decode::percent(text)? {
        leave if (LEAVE_MIN..=LEAVE_MAX).contains(&leave) => Ok(leave),
        _ => Err(ValueError::new(format!("is {text} of the burst"), "write 1% to 90%")),
    });
    Some(Yield { when: KeyMatch { key: key?, value: value? }, leave: leave? })
}

/// Parses an attribute key whose value must be able to differ between the requests of one bucket.
fn varying_key(text: &str, policy: &Policy) -> Result<Arc<str>, ValueError> {
    let key = decode::plain(text, KEY_BYTES_MAX)?;
    let shares = |value: &ValueMatch| value.shared_as().is_some() || value.group().is_some();
    if policy.matches.iter().any(|matched| *matched.key == *key && !shares(&matched.value)) {
        let problem = format!("is `{key}`, which is in `match`, so no two of its values share a bucket");
        return Err(ValueError::new(problem, "remove it from `match`, or give it `shared: true` there"));
    }
    Ok(key.into())
}
