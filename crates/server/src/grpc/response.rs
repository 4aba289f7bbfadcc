//! Encodes the limiter's verdict as Envoy's `RateLimitResponse`, writing the protobuf bytes directly in a
//! single pass.
//!
//! The result is equivalent to prost's. Building prost's message first would allocate two dozen strings and a
//! map for every decision.

use super::unary::PREFIX;
use crate::ratelimit::{self, wire_unit};
use envoy_types::pb::envoy::service::ratelimit::v3::RateLimitResponse;
use envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_response::Code;
use envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_response::rate_limit::Unit as WireUnit;
use prost::Message as _;
use prost::encoding::encode_varint;
use quorate_quota::amount::Micros;
use quorate_quota::verdict::{DescriptorVerdict, HeaderChoice, LimitVerdict, Verdict};

/// Encodes the verdict as a gRPC message with its length prefix. The response has a status for each of the
/// request's `descriptors`, and the rate limit headers that `fields` selects.
pub fn encode(verdict: &Verdict, descriptors: usize, fields: &HeaderChoice) -> Vec<u8> {
    let mut out = Vec::with_capacity(512);
    out.extend_from_slice(&[0; PREFIX]);
    // envoy.service.ratelimit.v3.RateLimitResponse
    number(&mut out, 1, code(verdict.allowed));
    let unmatched = DescriptorVerdict { allowed: verdict.allowed, limit: None };
    for index in 0..descriptors {
        let descriptor = verdict.descriptors.get(index).unwrap_or(&unmatched);
        let limit = descriptor.limit.and_then(|i| verdict.limits.get(i));
        message(&mut out, 2, |out| status(out, descriptor, limit));
    }
    headers(&mut out, verdict, fields);
    if let Some(explanation) = &verdict.explanation {
        // `raw_body`, which Envoy sends as the text of its 429.
        text(&mut out, 5, &explanation.detail);
    }
    if let Some(limit) = verdict.binding() {
        message(&mut out, 6, |out| metadata(out, limit, &verdict.would_deny()));
    }
    if verdict.limits.iter().any(|limit| limit.gateway.is_some())
        && let Some(more) = ratelimit::metadata::limits_metadata(verdict)
    {
        // Field 6 may be written twice, because a protobuf decoder merges the occurrences of a message field.
        bytes(&mut out, 6, &more.encode_to_vec());
    }
    with_length(out)
}

/// Like [`encode`], for a response that is already built. If `fields` is set, the verdict's rate limit
/// headers are appended.
pub fn encode_message(
    answer: &RateLimitResponse,
    verdict: &Verdict,
    fields: Option<&HeaderChoice>,
) -> Vec<u8> {
    let mut out = [&[0; PREFIX][..], &answer.encode_to_vec()].concat();
    if let Some(fields) = fields {
        headers(&mut out, verdict, fields);
    }
    with_length(out)
}

/// Writes the message's length into the gRPC prefix at the start of `out`.
#[inline]
fn with_length(mut out: Vec<u8>) -> Vec<u8> {
    let length = u32::try_from(out.len().saturating_sub(PREFIX)).unwrap_or(u32::MAX);
    if let Some(slot) = out.get_mut(1..PREFIX) {
        slot.copy_from_slice(&length.to_be_bytes());
    }
    out
}

fn code(allowed: bool) -> u64 {
    if allowed { Code::Ok as u64 } else { Code::OverLimit as u64 }
}

/// Writes the fields of a `RateLimitResponse.DescriptorStatus`.
fn status(out: &mut Vec<u8>, descriptor: &DescriptorVerdict, limit: Option<&LimitVerdict>) {
    number(out, 1, code(descriptor.allowed));
    match limit {
        None => {}
        Some(limit) if limit.is_absent() => {}
        Some(limit) if limit.unlimited => number(out, 3, u64::from(u32::MAX)),
        // Send no limit if the remaining tokens are unknown: Envoy would turn it into headers that say
        // nothing is left.
        Some(limit) if limit.is_count_unknown && limit.retry_after.is_none() => {}
        Some(limit) if limit.is_count_unknown => {
            message(out, 4, |out| duration(out, duration_until_reset(limit)));
        }
        Some(limit) => {
            // RateLimitResponse.RateLimit
            message(out, 2, |out| {
                let (amount, per) = limit.in_unit();
                number(out, 1, saturating(amount));
                number(out, 2, per.map_or(WireUnit::Unknown, wire_unit) as u64);
                let named = limit.gateway.as_ref().filter(|rule| !rule.name.is_empty());
                text(out, 3, named.map_or(&limit.policy, |rule| &rule.name));
            });
            number(out, 3, saturating(limit.remaining));
            // A request whose cost the limit can never cover has no reset time.
            if limit.allowed || limit.retry_after.is_some() {
                message(out, 4, |out| duration(out, duration_until_reset(limit)));
            }
        }
    }
}

/// The time until more tokens arrive or, for a denial, until the bucket can cover the request's cost. Envoy
/// turns it into `Retry-After`.
///
/// Envoy truncates to whole seconds, which would make clients retry too early, so the time is rounded up. A
/// denial of up to a second stays exact, for callers that wait precisely that long.
fn duration_until_reset(limit: &LimitVerdict) -> Micros {
    let time = limit.retry_after.unwrap_or(limit.reset);
    if limit.allowed || time > Micros::seconds(1) { Micros::seconds(time.ceil_seconds()) } else { time }
}

fn saturating(n: u64) -> u64 {
    n.min(u64::from(u32::MAX))
}

/// Writes the fields of a `google.protobuf.Duration`.
fn duration(out: &mut Vec<u8>, time: Micros) {
    let time = time.to_duration();
    number(out, 1, time.as_secs());
    number(out, 2, u64::from(time.subsec_nanos()));
}

fn headers(out: &mut Vec<u8>, verdict: &Verdict, choice: &HeaderChoice) {
    choice.write(verdict, quorate_clock::wall, |header, value| {
        // envoy.config.core.v3.HeaderValue
        message(out, 3, |out| {
            text(out, 1, header.name());
            text(out, 2, value);
        });
    });
}

/// Writes the response's dynamic metadata, for Envoy's access logs and later filters. It describes the most
/// restrictive `limit`, and names the shadow (observe-only) policies that `would_deny` the request.
fn metadata(out: &mut Vec<u8>, limit: &LimitVerdict, would_deny: &[&str]) {
    let mut field = |key: &str, value: &dyn Fn(&mut Vec<u8>)| {
        message(out, 1, |out| {
            text(out, 1, key);
            message(out, 2, value);
        });
    };
    // A google.protobuf.Value is a oneof, so its field is written even if it is 0 or empty.
    field("policy", &|out| bytes(out, 3, limit.policy.as_bytes()));
    field("mode", &|out| bytes(out, 3, limit.mode_name().as_bytes()));
    field("allowed", &|out| out.extend_from_slice(&[4 << 3, u8::from(limit.allowed)]));
    field("reason", &|out| bytes(out, 3, limit.reason.name().as_bytes()));
    if !would_deny.is_empty() {
        field("would_deny", &|out| bytes(out, 3, would_deny.join(",").as_bytes()));
    }
    if !limit.unlimited {
        let double = |out: &mut Vec<u8>, n: i64| {
            out.push(2 << 3 | 1);
            out.extend_from_slice(&(n as f64).to_le_bytes());
        };
        field("remaining", &|out| double(out, i64::try_from(limit.remaining).unwrap_or(i64::MAX)));
        field("reset_ms", &|out| double(out, limit.reset.ceil_millis()));
    }
}

/// Writes a varint field, unless it is 0.
#[inline]
fn number(out: &mut Vec<u8>, tag: u8, n: u64) {
    if n != 0 {
        out.push(tag << 3);
        encode_varint(n, out);
    }
}

/// Writes a string field, unless it is empty.
#[inline]
fn text(out: &mut Vec<u8>, tag: u8, text: &str) {
    if !text.is_empty() {
        bytes(out, tag, text.as_bytes());
    }
}

#[inline]
fn bytes(out: &mut Vec<u8>, tag: u8, bytes: &[u8]) {
    out.push(tag << 3 | 2);
    encode_varint(u64::try_from(bytes.len()).unwrap_or(u64::MAX), out);
    out.extend_from_slice(bytes);
}

/// Writes a nested message. One byte is reserved for its length, since nearly all messages are shorter than
/// 128 bytes. For a longer one, the content is shifted.
fn message(out: &mut Vec<u8>, tag: u8, write: impl FnOnce(&mut Vec<u8>)) {
    out.extend_from_slice(&[tag << 3 | 2, 0]);
    let start = out.len();
    write(out);
    let length = out.len().saturating_sub(start);
    match u8::try_from(length) {
        Ok(short @ ..0x80) => {
            if let Some(slot) = start.checked_sub(1).and_then(|at| out.get_mut(at)) {
                *slot = short;
            }
        }
        _ => {
            let mut long = Vec::with_capacity(10);
            encode_varint(u64::try_from(length).unwrap_or(u64::MAX), &mut long);
            out.splice(start.saturating_sub(1)..start, long);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use envoy_types::pb::google::protobuf::value::Kind::{BoolValue, NumberValue, StringValue};
    use quorate_limiter::Funds;
    use quorate_quota::amount::{Rate, Scale, Tokens};
    use quorate_quota::limit::{TokenBucket, Unit};
    use quorate_quota::policy::Mode;
    use quorate_quota::verdict::{HeaderFamilies, ReportedLimit, ReportedQuota};
    use std::sync::Arc;

    fn reported_limit(policy: &Arc<str>, limit: Option<ReportedQuota>) -> ReportedLimit<'_> {
        ReportedLimit { policy, mode: Mode::Split, limit, exempt: false, shadow: false, scale: Scale::Micro }
    }

    fn limit(name: &str, descriptor: usize, fits: bool) -> LimitVerdict {
        let policy: Arc<str> = name.into();
        let limit = TokenBucket { amount: 1_000, per: Unit::Minute, burst: 2_000 };
        let reported_limit = reported_limit(&policy, Some(limit.into()));
        let funds = Funds::of_bucket(Tokens::whole(41), Rate::per_second(100), limit.burst());
        funds.verdict(reported_limit, descriptor, Tokens::whole(50), fits)
    }

    /// Encodes a verdict, decodes it with prost, and checks that prost's encoding has the same length.
    fn read(verdict: &Verdict, descriptors: usize) -> RateLimitResponse {
        let bytes = encode(verdict, descriptors, &HeaderChoice::default());
        let length = u32::from_be_bytes(bytes[1..PREFIX].try_into().unwrap());
        assert_eq!((bytes[0], length as usize), (0, bytes.len() - PREFIX));
        let read = RateLimitResponse::decode(&bytes[PREFIX..]).unwrap();
        assert_eq!(read.encoded_len(), bytes.len() - PREFIX);
        read
    }

    #[test]
    fn prost_decodes_every_field() {
        let verdict = Verdict::new(vec![limit("a", 0, true), limit("b", 1, false)], 3, true);
        let read = read(&verdict, 3);
        assert_eq!(read.overall_code, Code::OverLimit as i32);
        let codes: Vec<i32> = read.statuses.iter().map(|s| s.code).collect();
        assert_eq!(codes, [Code::Ok, Code::OverLimit, Code::Ok].map(|code| code as i32));
        let of = read.statuses[1].current_limit.as_ref().unwrap();
        // The rate of a minute is below the burst.
        assert_eq!((&*of.name, of.requests_per_unit, of.unit()), ("b", 60_000, WireUnit::Hour));
        assert_eq!(read.statuses[1].limit_remaining, 41);
        let wait = read.statuses[1].duration_until_reset.unwrap();
        assert_eq!((wait.seconds, wait.nanos), (0, 90_000_000));
        assert_eq!(read.statuses[2].current_limit, None);
        let headers: Vec<_> = read.response_headers_to_add.iter().map(|h| (&*h.key, &*h.value)).collect();
        assert_eq!(
            headers,
            [
                ("ratelimit-policy", "\"b\";q=2000;w=120"),
                ("ratelimit", "\"b\";r=41;t=1;a=41;w=1"),
                ("x-ratelimit-limit", "2000"),
                ("x-ratelimit-remaining", "41"),
                ("x-ratelimit-reset", "1"),
                ("retry-after", "1"),
            ]
        );
        let metadata = read.dynamic_metadata.unwrap().fields;
        let value = |key: &str| metadata[key].kind.clone().unwrap();
        assert_eq!(value("policy"), StringValue("b".into()));
        assert_eq!(value("mode"), StringValue("split".into()));
        assert_eq!(value("allowed"), BoolValue(false));
        assert_eq!(value("reason"), StringValue("over_limit".into()));
        assert_eq!(value("remaining"), NumberValue(41.0));
        assert_eq!(value("reset_ms"), NumberValue(10.0));
        assert_eq!(metadata.len(), 6);
    }

    /// Envoy builds its own headers from the limit, the unit and the reset time truncated to seconds.
    #[test]
    fn headers_that_envoy_derives_are_accurate() {
        let reported = |amount, burst, cost, level| {
            let policy: Arc<str> = "p".into();
            let limit = TokenBucket { amount, per: Unit::Second, burst };
            let reported_limit = reported_limit(&policy, Some(limit.into()));
            let (cost, level) = (Tokens::whole(cost), Tokens(level));
            let funds = Funds::of_bucket(level, limit.rate(), limit.burst());
            let verdict = funds.verdict(reported_limit, 0, cost, cost <= level);
            let status = read(&Verdict::new(vec![verdict], 1, true), 1).statuses.remove(0);
            let (of, until) = (status.current_limit.unwrap(), status.duration_until_reset.unwrap());
            (of.requests_per_unit, of.unit(), status.limit_remaining, (until.seconds, until.nanos))
        };
        assert_eq!(reported(10, 100, 1, 94_950_000), (600, WireUnit::Minute, 94, (1, 0)));
        assert_eq!(reported(10, 600, 1, 94_950_000), (600, WireUnit::Minute, 94, (1, 0)));
        assert_eq!(reported(1, 10, 3, 1_500_000), (60, WireUnit::Minute, 1, (2, 0)), "a second and a half");
        assert_eq!(reported(10, 10, 3, 1_500_000), (10, WireUnit::Second, 1, (0, 150_000_000)));
    }

    #[test]
    fn only_configured_headers_are_sent() {
        let verdict = Verdict::new(vec![limit("a", 0, false)], 1, true);
        let sent = |ratelimit, x_ratelimit| -> Vec<String> {
            let families = HeaderFamilies { ratelimit, x_ratelimit, ..HeaderFamilies::NONE };
            let bytes = encode(&verdict, 1, &HeaderChoice { families, ..HeaderChoice::default() });
            let read = RateLimitResponse::decode(&bytes[PREFIX..]).unwrap();
            read.response_headers_to_add.into_iter().map(|header| header.key).collect()
        };
        assert_eq!(sent(true, false), ["ratelimit-policy", "ratelimit", "retry-after"]);
        let informal = ["x-ratelimit-limit", "x-ratelimit-remaining", "x-ratelimit-reset", "retry-after"];
        assert_eq!(sent(false, true), informal);
        assert_eq!(sent(false, false), ["retry-after"]);
    }

    #[test]
    fn long_names_unlimited_policies_and_no_policies() {
        let name = "n".repeat(300);
        let allowed = read(&Verdict::new(vec![limit(&name, 0, true)], 1, true), 1);
        assert_eq!(allowed.statuses[0].current_limit.as_ref().unwrap().name, name);
        assert!(allowed.statuses[0].duration_until_reset.is_some());
        let policy: Arc<str> = "free".into();
        let reported_limit = reported_limit(&policy, None);
        let unlimited = read(&Verdict::new(vec![LimitVerdict::unlimited(reported_limit, 0)], 1, true), 1);
        assert_eq!(unlimited.statuses[0].limit_remaining, u32::MAX);
        assert!(unlimited.response_headers_to_add.is_empty());
        assert_eq!(unlimited.dynamic_metadata.unwrap().fields.len(), 4);
        let undecided = read(&Verdict::undecided(2), 2);
        assert_eq!((undecided.statuses.len(), undecided.dynamic_metadata), (2, None));
        let reason = &undecided.response_headers_to_add[0];
        assert_eq!((&*reason.key, &*reason.value), ("x-ratelimit-reason", "no_policies"));
    }
}
