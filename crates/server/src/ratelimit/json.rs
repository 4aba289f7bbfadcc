//! `POST /json`: Envoy's request and response in the JSON mapping of Protocol Buffers.
//!
//! That mapping accepts both spellings of a field, numbers in quotes and `null`, and omits default values.

use super::dialect::Dialect;
use super::metadata;
use quorate_limiter::Decide;
use quorate_limiter::calls::Call;

use crate::problem::Problem;
use crate::span::record_verdict;
use envoy_types::pb::envoy::service::ratelimit::v3::RateLimitResponse;
use envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_response::{Code, DescriptorStatus};
use http::StatusCode;
use quorate_quota::limit::{TokenBucket, Unit};
use quorate_quota::matching::{COST_MAX, Descriptor, Request, Subject};
use quorate_quota::verdict::Verdict;
use serde::Deserialize;
use serde_json::{Value as Json, json};

/// The units of `envoy.type.v3.RateLimitUnit`, in the order of their numbers, starting at 1.
const UNITS: [Unit; 6] = [Unit::Second, Unit::Minute, Unit::Hour, Unit::Day, Unit::Month, Unit::Year];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonRequest {
    domain: String,
    descriptors: Vec<JsonDescriptor>,
    #[serde(alias = "hitsAddend")]
    hits_addend: Option<Amount>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonDescriptor {
    entries: Vec<JsonEntry>,
    limit: Option<JsonLimit>,
    #[serde(alias = "hitsAddend")]
    hits_addend: Option<Amount>,
    #[serde(alias = "isNegativeHits")]
    is_negative_hits: Option<bool>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonEntry {
    key: String,
    value: Option<String>,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonLimit {
    #[serde(alias = "requestsPerUnit")]
    requests_per_unit: Option<Amount>,
    unit: JsonUnit,
}

/// An unsigned integer, written as a JSON number or as a string.
#[derive(Clone, Copy, Deserialize)]
#[serde(try_from = "Json")]
struct Amount(u64);

impl TryFrom<Json> for Amount {
    type Error = &'static str;

    fn try_from(json: Json) -> Result<Self, Self::Error> {
        json.as_u64().or_else(|| json.as_str()?.parse().ok()).map(Self).ok_or("write a whole number from 0")
    }
}

impl Amount {
    fn cost(self) -> i64 {
        i64::try_from(self.0).unwrap_or(COST_MAX).min(COST_MAX)
    }

    fn saturated(self) -> u32 {
        self.0.try_into().unwrap_or(u32::MAX)
    }
}

#[derive(Clone, Copy, Deserialize)]
#[serde(try_from = "Json")]
struct JsonUnit(Unit);

impl TryFrom<Json> for JsonUnit {
    type Error = &'static str;

    fn try_from(json: Json) -> Result<Self, Self::Error> {
        let found =
            (1_u64..).zip(UNITS).find(|(number, unit)| json == *number || json == unit.name().to_uppercase());
        found.map(|(_, unit)| Self(unit)).ok_or("write SECOND, MINUTE, HOUR, DAY, MONTH or YEAR")
    }
}

/// Decides a request, and returns the status and body of its response.
///
/// # Errors
/// The request is invalid, or the daemon cannot decide.
pub async fn decide<D: Decide>(
    dialect: &Dialect,
    decide: &D,
    body: &[u8],
) -> Result<(Verdict, StatusCode, Vec<u8>), Problem> {
    let invalid = |why: String| Problem::new(StatusCode::BAD_REQUEST, why);
    let body: JsonRequest = serde_json::from_slice(body).map_err(|error| invalid(error.to_string()))?;
    let hits = body.hits_addend.unwrap_or(Amount(0));
    let cost = hits.cost().max(1);
    let entries: Vec<Vec<(&str, &str)>> = body.descriptors.iter().map(JsonDescriptor::entries).collect();
    let descriptors: Vec<_> = body.descriptors.iter().zip(&entries).map(|(d, e)| d.with(e, cost)).collect();
    let request = Request { domain: &body.domain, subject: Subject::Descriptors(&descriptors), cost };
    let verdict =
        decide.call(&request, Call::CHECK).await.map_err(|error| invalid(error.to_string()))?.verdict;
    record_verdict(&body.domain, &verdict);
    let answer = dialect.answer((&body.domain, &descriptors, hits.saturated()), &verdict);
    let answer = answer.map_err(|why| Problem::new(StatusCode::SERVICE_UNAVAILABLE, why))?;
    let status =
        if answer.overall_code() == Code::Ok { StatusCode::OK } else { StatusCode::TOO_MANY_REQUESTS };
    Ok((verdict, status, response(&answer).to_string().into_bytes()))
}

impl JsonDescriptor {
    fn entries(&self) -> Vec<(&str, &str)> {
        self.entries.iter().map(|entry| (&*entry.key, entry.value.as_deref().unwrap_or_default())).collect()
    }

    fn with<'a>(&self, entries: &'a [(&'a str, &'a str)], request_cost: i64) -> Descriptor<'a> {
        let own = self.hits_addend.map(Amount::cost);
        let cost = if self.is_negative_hits == Some(true) { Some(-own.unwrap_or(request_cost)) } else { own };
        let limit = self.limit.map(|limit| {
            let amount = limit.requests_per_unit.map_or(0, Amount::saturated).into();
            TokenBucket { amount, per: limit.unit.0, burst: amount }
        });
        Descriptor { entries, cost, limit }
    }
}

fn response(answer: &RateLimitResponse) -> Json {
    let headers = answer.response_headers_to_add.iter().map(|h| json!({ "key": h.key, "value": h.value }));
    message([
        ("overallCode", answer.overall_code().as_str_name().into()),
        ("statuses", answer.statuses.iter().map(status).collect()),
        ("responseHeadersToAdd", headers.collect()),
        ("dynamicMetadata", answer.dynamic_metadata.as_ref().map(metadata::to_json).into()),
    ])
}

fn status(status: &DescriptorStatus) -> Json {
    let limit = status.current_limit.as_ref().map(|limit| {
        message([
            ("name", limit.name.as_str().into()),
            ("requestsPerUnit", limit.requests_per_unit.into()),
            ("unit", limit.unit().as_str_name().into()),
        ])
    });
    message([
        ("code", status.code().as_str_name().into()),
        ("currentLimit", limit.into()),
        ("limitRemaining", status.limit_remaining.into()),
        ("durationUntilReset", status.duration_until_reset.map(|time| format!("{}s", time.seconds)).into()),
    ])
}

/// A JSON object without the fields that have protobuf's default values.
fn message<const N: usize>(fields: [(&str, Json); N]) -> Json {
    let defaults = [Json::Null, json!(0), json!(""), json!([])];
    fields.into_iter().filter(|(_, value)| !defaults.contains(value)).collect()
}
