//! Decodes a `RateLimitRequest` whose descriptors may hold any bytes.
//!
//! Envoy copies header values into protobuf strings unchecked, so a client can make them invalid UTF-8.

use crate::http::forward_auth;
use crate::text;
use bytes::Bytes;
use envoy_types::pb::envoy::extensions::common::ratelimit::v3::RateLimitDescriptor;
use envoy_types::pb::envoy::extensions::common::ratelimit::v3::rate_limit_descriptor::{
    Entry, RateLimitOverride,
};
use envoy_types::pb::envoy::service::ratelimit::v3::RateLimitRequest;
use envoy_types::pb::google::protobuf::UInt64Value;
use prost::Message;
use quorate_quota::matching::WHOLE_REQUEST;
use tonic::Status;

/// Decodes a request from a gRPC message whose 5-byte length prefix has been removed. Invalid UTF-8 in keys
/// and values is accepted.
pub fn decode(bytes: &[u8]) -> Result<RateLimitRequest, Status> {
    RateLimitRequest::decode(bytes)
        .or_else(|_| RawRequest::decode(bytes).map(RawRequest::into_text))
        .map_err(|error| Status::invalid_argument(format!("the message cannot be read: {error}")))
}

/// Normalizes each descriptor that describes a whole HTTP request, which is marked by the first entry
/// [`WHOLE_REQUEST`]. As in forward-auth, an ambiguous value such as the path `/a/../b` becomes one entry for
/// each way in which a backend may interpret it.
///
/// # Errors
/// A path is too ambiguous to decide.
pub fn expand_whole_request_entries(message: &mut RateLimitRequest) -> Result<(), &'static str> {
    let is_whole = |first: &Entry| (first.key.as_str(), first.value.as_str()) == WHOLE_REQUEST;
    for descriptor in message.descriptors.iter_mut().filter(|one| one.entries.first().is_some_and(is_whole)) {
        for Entry { key, value } in descriptor.entries.split_off(1) {
            let (key, mut values) =
                forward_auth::of_envoy(key, value).map_err(|_| "its path is ambiguous")?;
            let last = values.pop();
            descriptor.entries.extend(values.into_iter().map(|value| Entry { key: key.clone(), value }));
            descriptor.entries.extend(last.map(|value| Entry { key, value }));
        }
    }
    Ok(())
}

/// A [`RateLimitRequest`] whose keys and values are raw bytes, so that invalid UTF-8 can be decoded.
#[derive(Message)]
struct RawRequest {
    #[prost(string, tag = "1")]
    domain: String,
    #[prost(message, repeated, tag = "2")]
    descriptors: Vec<RawDescriptor>,
    #[prost(uint32, tag = "3")]
    hits_addend: u32,
}

#[derive(Message)]
struct RawDescriptor {
    #[prost(message, repeated, tag = "1")]
    entries: Vec<RawEntry>,
    #[prost(message, optional, tag = "2")]
    limit: Option<RateLimitOverride>,
    #[prost(message, optional, tag = "3")]
    hits_addend: Option<UInt64Value>,
    #[prost(bool, tag = "4")]
    is_negative_hits: bool,
}

#[derive(Message)]
struct RawEntry {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

impl RawRequest {
    fn into_text(self) -> RateLimitRequest {
        let entry = |raw: &RawEntry| Entry {
            key: text::from_bytes(&raw.key).into_owned(),
            value: text::from_bytes(&raw.value).into_owned(),
        };
        let descriptor = |raw: RawDescriptor| RateLimitDescriptor {
            entries: raw.entries.iter().map(entry).collect(),
            limit: raw.limit,
            hits_addend: raw.hits_addend,
            is_negative_hits: raw.is_negative_hits,
        };
        let descriptors = self.descriptors.into_iter().map(descriptor).collect();
        RateLimitRequest { domain: self.domain, descriptors, hits_addend: self.hits_addend }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_byte_changes_no_other_field() {
        let request = |value: &str| RateLimitRequest {
            domain: "api".into(),
            descriptors: vec![RateLimitDescriptor {
                entries: vec![Entry { key: "path".into(), value: value.into() }],
                limit: Some(RateLimitOverride { requests_per_unit: 5, unit: 2 }),
                hits_addend: Some(UInt64Value { value: 7 }),
                is_negative_hits: true,
            }],
            hits_addend: 3,
        };
        let valid = request("/café/~").encode_to_vec();
        let invalid: Vec<u8> = valid.iter().map(|&byte| if byte == b'~' { 0xff } else { byte }).collect();
        assert_eq!(decode(&invalid).unwrap(), request("/café/\u{ff}"));
    }
}
