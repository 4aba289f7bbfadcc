//! Converts a customer's *terms* from and to the JSON of the admin API. The terms are its plan, anchor
//! (billing date), suspension and own limits. The *catalogue* lists the plans and limits that the policies
//! offer.

mod scheduled;

pub use scheduled::{Intent, Reader, TermsAndSchedule, has_dates, settings_to_json};

use super::decode::{self, ValueError};
use super::error::{did_you_mean, excerpt};
use super::print;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use quorate_quota::amount::Micros;
use quorate_quota::calendar::WALL_MAX;
use quorate_quota::customers::{Catalogue, CustomerTerms, NAME_BYTES_MAX, TermsError};
use quorate_quota::limit::{Amount, Limit, TokenBucket};
use quorate_quota::policy::Mode;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde_json::{Map, Value, json};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The fields that a client may set.
const FIELDS: &[&str] = &["plan", "anchor", "suspended", "limits"];
/// The other fields of a response. They are accepted, so that a client can send a response back as it is.
const READ_ONLY: &[&str] =
    &["name", "revision", "in_force", "history", "scheduled", "balances", "denials", "incomplete"];

/// A marker type that gives the JSON Schema of the fields that a [`Reader`] reads.
#[derive(Debug)]
pub struct Fields;

impl Fields {
    #[must_use]
    pub fn name_schema() -> Value {
        json!({ "type": "string", "minLength": 1, "maxLength": NAME_BYTES_MAX })
    }
}

impl JsonSchema for Fields {
    fn schema_name() -> Cow<'static, str> {
        "CustomerFields".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        let mut properties = json!({
            "plan": { "type": ["string", "null"], "description": "A name in some policy's `plans`. Otherwise `free` means none." },
            "anchor": {
                "type": ["string", "null"],
                "description": "When its periods begin: a date in the policies' time zone, or a time in RFC 3339.",
            },
            "suspended": { "type": ["boolean", "null"] },
            "limits": {
                "type": ["object", "null"],
                "description": "Its own limits by policy, each as in `plans`, or as a number or `10/s, burst 20`.",
                "additionalProperties": true,
            },
            "at": {
                "type": ["string", "null"],
                "description": "Makes the change later: at a date in the policies' time zone, a time in RFC 3339, or `period-end`.",
            },
            "until": { "type": ["string", "null"], "description": "Takes the change back then. It is written like `at`." },
        });
        for name in READ_ONLY {
            properties[name] = json!({ "description": "An answer has this, and may be sent back as it is." });
        }
        json_schema!({ "type": "object", "properties": properties, "additionalProperties": false })
    }
}

/// An error in a customer's JSON.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldError {
    /// The names that lead to the field.
    pub path: Vec<String>,
    pub error: ValueError,
}

fn fault(path: &[&str], problem: impl Into<String>, hint: impl Into<String>) -> FieldError {
    at(path)(ValueError::new(problem, hint))
}

fn at<'a>(path: &'a [&str]) -> impl FnOnce(ValueError) -> FieldError + 'a {
    |error| FieldError { path: path.iter().map(ToString::to_string).collect(), error }
}

/// Applies the JSON merge `patch` (RFC 7396) to the customer's terms `base`: `null` removes a field, and an
/// absent one stays. A limit that the customer had `before` is accepted even if its policy is gone.
///
/// # Errors
/// The first invalid field.
pub fn patched(
    (name, before): (&str, Option<&CustomerTerms>),
    mut base: CustomerTerms,
    patch: &Value,
    catalogue: &Catalogue,
) -> Result<CustomerTerms, FieldError> {
    let fields =
        patch.as_object().ok_or_else(|| fault(&[], "is no object", r#"send one such as {"plan": "pro"}"#))?;
    for (key, value) in fields {
        match (key.as_str(), value) {
            ("plan", Value::Null) => base.plan = None,
            ("plan", Value::String(plan)) => base.plan = catalogue.plan_named(plan),
            ("anchor", Value::Null) => base.anchor = None,
            ("anchor", Value::String(text)) => {
                base.anchor = Some(anchor(text, before, catalogue).map_err(at(&[key]))?)
            }
            ("plan" | "anchor", _) => {
                return Err(fault(&[key], "is no text", "put it in quotes, or send null"));
            }
            ("suspended", Value::Null | Value::Bool(_)) => {
                base.is_suspended = value.as_bool().unwrap_or(false)
            }
            ("suspended", _) => return Err(fault(&[key], "is neither true nor false", "send one of them")),
            ("limits", Value::Null) => base.limits = Box::default(),
            ("limits", Value::Object(limits)) => {
                base.limits = patched_limits((&base, before), limits, catalogue)?
            }
            ("limits", _) => {
                return Err(fault(&[key], "is no object", r#"send {"POLICY": {"quota": 1000}}"#));
            }
            _ if READ_ONLY.contains(&key.as_str()) => {}
            _ => return Err(fault(&[key], "is no field of a customer", did_you_mean(key, FIELDS))),
        }
    }
    catalogue.check(name, &base, before).map_err(|error| explain(&error, &base, catalogue))?;
    Ok(base)
}

/// Parses a customer's anchor (billing date). A time without an offset is in the policies' time zone. The
/// exception is a time that, read as UTC, equals the anchor that the customer had `before`. That anchor
/// stays, so that repeating an import moves no billing period.
fn anchor(text: &str, before: Option<&CustomerTerms>, catalogue: &Catalogue) -> Result<Micros, ValueError> {
    let in_utc = time(text)?;
    let is_kept = before.is_some_and(|terms| terms.anchor == Some(in_utc));
    if is_kept { Ok(in_utc) } else { in_zone(text, catalogue) }
}

/// Parses a time. One without an offset is in the policies' time zone.
fn in_zone(text: &str, catalogue: &Catalogue) -> Result<Micros, ValueError> {
    time(text).map(|time| if has_offset(text) { time } else { catalogue.zone.local_to_unix(time).or_zero() })
}

/// A customer's own limits, by policy.
type OwnLimits = Box<[(Arc<str>, Amount)]>;

fn patched_limits(
    (base, before): (&CustomerTerms, Option<&CustomerTerms>),
    patch: &Map<String, Value>,
    catalogue: &Catalogue,
) -> Result<OwnLimits, FieldError> {
    let mut limits: BTreeMap<Arc<str>, Amount> = base.limits.iter().cloned().collect();
    for (policy, value) in patch {
        let mut had = before.into_iter().flat_map(|terms| &terms.limits);
        if value.is_null() {
            limits.remove(policy.as_str());
        } else if let Some((name, same)) =
            had.find(|(name, own)| **name == **policy && to_json(*own) == *value)
        {
            limits.insert(Arc::clone(name), *same);
        } else {
            let unknown = || explain(&TermsError::UnknownPolicy(policy.as_str().into()), base, catalogue);
            let (name, limit) = catalogue.limits.get_key_value(policy.as_str()).ok_or_else(unknown)?;
            limits.insert(Arc::clone(name), amount(value, limit).map_err(at(&["limits", policy]))?);
        }
    }
    Ok(limits.into_iter().collect())
}

fn explain(error: &TermsError, terms: &CustomerTerms, catalogue: &Catalogue) -> FieldError {
    let choose = |name: &str, known: Vec<&str>, none: &str| match known.len() {
        0 => none.to_owned(),
        1..=20 => did_you_mean(name, &known),
        _ => "`quorate policies show` lists all".to_owned(),
    };
    match error {
        TermsError::Name => fault(
            &["name"],
            "is empty, too long, `.` or `..`, or has a control character",
            format!("use 1 to {NAME_BYTES_MAX} bytes of text"),
        ),
        TermsError::Anchor => fault(&["anchor"], "is out of range", "write a time from 1970 to 9999"),
        TermsError::UnknownPlan => {
            let (plan, known) =
                (terms.plan.as_deref().unwrap_or_default(), catalogue.plans.iter().map(|plan| &**plan));
            let hint = choose(plan, known.collect(), "add it to the `plans` of a policy first");
            fault(&["plan"], format!("is no plan of any policy: {}", excerpt(plan)), hint)
        }
        TermsError::UnknownPolicy(policy) => {
            let hint = choose(
                policy,
                catalogue.limits.keys().map(|name| &**name).collect(),
                "add that key to the policy first",
            );
            fault(&["limits", policy], "names no policy with a `customer_key`", hint)
        }
        TermsError::Unfit(policy) => fault(&["limits", policy], "is too large", "write a smaller limit"),
    }
}

/// Reads a customer's own amount for `limit`: an object as in `plans`, a bare number, or text such as `10/s,
/// burst 20`.
fn amount(value: &Value, (limit, mode): &(Limit, Mode)) -> Result<Amount, ValueError> {
    let (keys, example): (&[&str], _) = match limit {
        Limit::TokenBucket(_) => (&["rate", "burst"], r#"{"rate": "10/s", "burst": 20}"#),
        Limit::Concurrent(_) => (&["concurrent"], r#"{"concurrent": 5}"#),
        _ => (&["quota"], r#"{"quota": 1000}"#),
    };
    let unfit = |problem: String| {
        ValueError::new(problem, format!("the policy's limit is {limit}, so write {example}"))
    };
    let (main, burst) = match value {
        Value::Object(fields) => {
            if let Some(other) = fields.keys().find(|key| !keys.contains(&key.as_str())) {
                return Err(unfit(format!("has {}", excerpt(other))));
            }
            let main =
                keys.first().and_then(|key| fields.get(*key)).ok_or_else(|| unfit("has no amount".into()))?;
            (text(main), fields.get("burst").map(text))
        }
        short => match text(short).split_once("burst").filter(|_| keys.len() > 1) {
            Some((rate, burst)) => {
                (rate.trim_end_matches([',', ' ']).to_owned(), Some(burst.trim().to_owned()))
            }
            None => (text(short), None),
        },
    };
    let whole = |text: &str| decode::whole(text, limit.size_max(*mode));
    match limit {
        Limit::TokenBucket(_) => {
            let (amount, per) = decode::rate(&main)?;
            let burst = burst.as_deref().map_or(Ok(amount), whole)?;
            if (amount == 0) != (burst == 0) {
                return Err(ValueError::new(
                    "has a rate or a burst of 0",
                    "make both 0 to deny everything, or neither",
                ));
            }
            Ok(Amount::Rate(TokenBucket { amount, per, burst }))
        }
        Limit::Concurrent(_) => whole(&main).map(Amount::Permits),
        _ => whole(&main).map(Amount::Quota),
    }
}

/// A JSON value as text. A whole number becomes plain digits, even if the JSON has `1500.0` or `1e6`.
fn text(value: &Value) -> String {
    match (value, value.as_f64()) {
        (Value::String(text), _) => text.clone(),
        (_, Some(number)) if value.is_f64() => number.to_string(),
        _ => value.to_string(),
    }
}

/// A limit's size as JSON, in the form that [`patched`] reads.
#[must_use]
pub fn to_json(amount: Amount) -> Value {
    match amount {
        Amount::Quota(quota) => json!({ "quota": quota }),
        Amount::Rate(bucket) => json!({ "rate": print::rate(bucket), "burst": bucket.burst }),
        Amount::Permits(permits) => json!({ "concurrent": permits }),
    }
}

/// An amount in the short form, such as `10/s, burst 20`. `number` formats its numbers of tokens.
#[must_use]
pub fn to_text(amount: Amount, number: impl Fn(u64) -> String) -> String {
    match amount {
        Amount::Quota(size) | Amount::Permits(size) => number(size),
        Amount::Rate(bucket) => Limit::TokenBucket(bucket).text(number),
    }
}

/// Parses RFC 3339. A date or time without an offset is in UTC.
///
/// # Errors
/// It is no time from 1970 to 9999.
pub fn time(text: &str) -> Result<Micros, ValueError> {
    let in_utc = || TimeZone::UTC.to_timestamp(text.parse::<DateTime>().ok()?).ok();
    let time =
        text.parse().ok().or_else(in_utc).map(|time: jiff::Timestamp| Micros::seconds(time.as_second()));
    time.filter(|time| (Micros::ZERO..=WALL_MAX).contains(time)).ok_or_else(|| {
        ValueError::new(
            format!("is no time: {}", excerpt(text)),
            "write one such as 2026-03-17 or 2026-03-17T09:00:00+01:00",
        )
    })
}

/// Whether a [`time`] names its offset from UTC.
#[must_use]
pub fn has_offset(text: &str) -> bool {
    text.parse::<jiff::Timestamp>().is_ok()
}

#[cfg(test)]
mod tests;
