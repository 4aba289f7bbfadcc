//! Converts xDS rate limit resources to the YAML tree of envoyproxy/ratelimit's files, so that one reader
//! validates both.

use super::follow::{GatewayPolicies, from_trees};
use crate::error::{Position, excerpt};
use crate::yaml::{Key, Value, YamlNode};
use bytes::Bytes;
use envoy_types::pb::google::protobuf::{self, Any, value::Kind};
use envoy_types::pb::ratelimit::config::ratelimit::v3::{RateLimitConfig, RateLimitPolicy, RateLimitUnit};
use prost::{Message as _, Name as _};
use quorate_quota::matching::ENTRIES_MAX;
use serde_json::json;
use std::path::PathBuf;

/// A `RateLimitConfig` whose descriptors are still encoded: prost refuses more than 100 levels at once.
#[derive(prost::Message)]
struct Config {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    domain: String,
    #[prost(bytes = "bytes", repeated, tag = "3")]
    descriptors: Vec<Bytes>,
}

/// A `RateLimitDescriptor` whose child descriptors are still encoded.
#[derive(prost::Message)]
struct Descriptor {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    value: String,
    #[prost(message, optional, tag = "3")]
    rate_limit: Option<RateLimitPolicy>,
    #[prost(bytes = "bytes", repeated, tag = "4")]
    descriptors: Vec<Bytes>,
    #[prost(bool, tag = "5")]
    shadow_mode: bool,
    #[prost(bool, tag = "6")]
    detailed_metric: bool,
    #[prost(bool, tag = "7")]
    quota_mode: bool,
    #[prost(message, optional, tag = "8")]
    metadata: Option<protobuf::Struct>,
}

/// Converts the resources of one xDS response.
///
/// # Errors
/// Every error with its resource and field, one per line.
pub fn from_resources(resources: &[Any]) -> Result<GatewayPolicies, String> {
    let decode = |(index, any): (usize, &Any)| {
        if any.type_url != RateLimitConfig::type_url() {
            return Err(format!("resource {index} is a {}; send RateLimitConfig", excerpt(&any.type_url)));
        }
        Config::decode(&*any.value).map_err(|error| format!("resource {index}: {error}"))
    };
    let mut configs = resources.iter().enumerate().map(decode).collect::<Result<Vec<_>, _>>()?;
    // Management servers send resources in any order.
    configs.sort_by(|a, b| a.name.cmp(&b.name));
    let tree = |config: &Config| {
        let place = format!("resource `{:.255}`", config.name.escape_debug().to_string());
        let position = Position::Env(place.as_str().into());
        let fields =
            [("domain", text(&config.domain)), ("descriptors", list(&config.descriptors, &place, 1)?)];
        Ok((PathBuf::from(&place), YamlNode { value: map(&position, fields), position }))
    };
    from_trees(&configs.iter().map(tree).collect::<Result<Vec<_>, String>>()?)
}

fn list(descriptors: &[Bytes], parent: &str, level: usize) -> Result<Value, String> {
    let node = |(index, encoded): (usize, &Bytes)| {
        let place = format!("{parent}.descriptors[{index}]");
        if level > ENTRIES_MAX {
            return Err(format!(
                "{place}: descriptors are nested too deeply; use {ENTRIES_MAX} levels at most"
            ));
        }
        let descriptor = Descriptor::decode(encoded.clone()).map_err(|error| format!("{place}: {error}"))?;
        let position = Position::Env(place.as_str().into());
        let fields = [
            ("key", text(&descriptor.key)),
            ("value", text(&descriptor.value)),
            ("rate_limit", descriptor.rate_limit.as_ref().map_or(Value::Null, |l| rate_limit(l, &position))),
            ("descriptors", list(&descriptor.descriptors, &place, level + 1)?),
            ("shadow_mode", text(descriptor.shadow_mode)),
            ("quota_mode", text(descriptor.quota_mode)),
            ("detailed_metric", text(descriptor.detailed_metric)),
            ("metadata", descriptor.metadata.as_ref().map_or(Value::Null, |m| metadata(m, &position))),
        ];
        Ok(YamlNode { value: map(&position, fields), position })
    };
    descriptors.iter().enumerate().map(node).collect::<Result<_, _>>().map(Value::List)
}

fn rate_limit(limit: &RateLimitPolicy, position: &Position) -> Value {
    let unit = match RateLimitUnit::try_from(limit.unit) {
        Ok(RateLimitUnit::Unknown) => Value::Null,
        Ok(unit) => text(unit.as_str_name()),
        Err(_) => text(limit.unit),
    };
    let replaces =
        limit.replaces.iter().map(|other| node(position, map(position, [("name", text(&other.name))])));
    let fields = [
        ("unit", unit),
        ("requests_per_unit", text(limit.requests_per_unit)),
        ("unlimited", text(limit.unlimited)),
        ("name", text(&limit.name)),
        ("replaces", Value::List(replaces.collect())),
    ];
    map(position, fields)
}

fn metadata(object: &protobuf::Struct, position: &Position) -> Value {
    map(position, object.fields.iter().map(|(key, value)| (key.as_str(), metadata_value(value, position))))
}

fn metadata_value(value: &protobuf::Value, position: &Position) -> Value {
    match &value.kind {
        None | Some(Kind::NullValue(_)) => Value::Null,
        Some(Kind::NumberValue(number)) => text(number),
        Some(Kind::BoolValue(flag)) => text(flag),
        Some(Kind::StringValue(string)) => text(json!(string)),
        Some(Kind::StructValue(object)) => metadata(object, position),
        Some(Kind::ListValue(list)) => Value::List(
            list.values.iter().map(|item| node(position, metadata_value(item, position))).collect(),
        ),
    }
}

fn map<'k>(position: &Position, fields: impl IntoIterator<Item = (&'k str, Value)>) -> Value {
    let key = |name: &str| Key { position: position.clone(), name: name.to_owned() };
    Value::Map(fields.into_iter().map(|(name, value)| (key(name), node(position, value))).collect())
}

fn node(position: &Position, value: Value) -> YamlNode {
    YamlNode { position: position.clone(), value }
}

fn text(value: impl ToString) -> Value {
    Value::Text(value.to_string())
}
