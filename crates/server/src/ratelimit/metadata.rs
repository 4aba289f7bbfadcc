//! The dynamic metadata that envoyproxy/ratelimit adds to an answer.

use envoy_types::pb::google::protobuf::{ListValue, Struct, Value, value::Kind};
use quorate_quota::matching::Descriptor;
use quorate_quota::verdict::Verdict;
use serde_json::{Map, Value as Json, json};

/// A request's domain, descriptors and `hits_addend`, as they were sent.
pub type SentRequest<'a> = (&'a str, &'a [Descriptor<'a>], u32);

/// A struct whose one field, `metadata`, merges the configured metadata of the limits that the request has
/// not exceeded. `None` if those limits have none.
pub fn limits_metadata(verdict: &Verdict) -> Option<Struct> {
    let passed = verdict.limits.iter().filter(|limit| limit.allowed && !limit.unlimited);
    let objects =
        passed.filter_map(|limit| serde_json::from_str(limit.gateway.as_ref()?.metadata.as_ref()?).ok());
    let merged = objects.reduce(|mut merged, next| {
        merge(&mut merged, next);
        merged
    })?;
    Some(to_struct([("metadata".to_owned(), Json::Object(merged))]))
}

/// Like [`limits_metadata`], and also echoes the request's domain, descriptors and cost.
pub fn of_request((domain, descriptors, hits_addend): SentRequest<'_>, verdict: &Verdict) -> Struct {
    let fields = [("domain", json!(domain)), ("descriptors", descriptors.iter().map(echo).collect())];
    let fields = fields.into_iter().chain((hits_addend != 0).then(|| ("hitsAddend", json!(hits_addend))));
    let mut all = limits_metadata(verdict).unwrap_or_default();
    all.fields.extend(fields.map(|(key, value)| (key.to_owned(), to_value(value))));
    all
}

fn echo(descriptor: &Descriptor<'_>) -> Json {
    let entries = descriptor.entries.iter().map(|(key, value)| format!("{key}={value}"));
    let limit = descriptor.limit.map(|limit| {
        (
            "limit",
            json!(format!("requests_per_unit:{} unit:{}", limit.amount, limit.per.name().to_uppercase())),
        )
    });
    let cost = descriptor.cost.map(|cost| ("hitsAddend", json!(cost)));
    [("entries", entries.collect::<Json>())].into_iter().chain(limit).chain(cost).collect()
}

/// Merges `next` into `merged`. Nested objects are merged too; for any other value, the earlier descriptor's
/// stays.
fn merge(merged: &mut Map<String, Json>, next: Map<String, Json>) {
    for (key, value) in next {
        match (merged.get_mut(&key), value) {
            (Some(Json::Object(earlier)), Json::Object(later)) => merge(earlier, later),
            (Some(_), _) => {}
            (None, value) => drop(merged.insert(key, value)),
        }
    }
}

fn to_struct(fields: impl IntoIterator<Item = (String, Json)>) -> Struct {
    Struct { fields: fields.into_iter().map(|(key, value)| (key, to_value(value))).collect() }
}

fn to_value(json: Json) -> Value {
    let kind = match json {
        Json::Null => Kind::NullValue(0),
        Json::Bool(flag) => Kind::BoolValue(flag),
        Json::Number(number) => Kind::NumberValue(number.as_f64().unwrap_or_default()),
        Json::String(text) => Kind::StringValue(text),
        Json::Array(items) => {
            Kind::ListValue(ListValue { values: items.into_iter().map(to_value).collect() })
        }
        Json::Object(fields) => Kind::StructValue(to_struct(fields)),
    };
    Value { kind: Some(kind) }
}

pub fn to_json(object: &Struct) -> Json {
    object.fields.iter().map(|(key, value)| (key.clone(), value_to_json(value))).collect()
}

fn value_to_json(value: &Value) -> Json {
    match &value.kind {
        None | Some(Kind::NullValue(_)) => Json::Null,
        Some(Kind::BoolValue(flag)) => json!(flag),
        // Convert through text, so that a whole number has no decimals.
        Some(Kind::NumberValue(number)) => number.to_string().parse().unwrap_or_default(),
        Some(Kind::StringValue(text)) => json!(text),
        Some(Kind::ListValue(list)) => list.values.iter().map(value_to_json).collect(),
        Some(Kind::StructValue(object)) => to_json(object),
    }
}
