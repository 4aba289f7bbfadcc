//! Builds the HTTP responses other than a decision's JSON: those of `/v1/forward-auth`, the small JSON bodies
//! of the other endpoints, and errors.

use super::answer::ExplanationJson;
use super::reply::{head, status_of};
use crate::problem::Problem;
use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use http_body_util::Full;
use quorate_limiter::calls::PausedLimit;
use quorate_limiter::permits::PermitError;
use quorate_quota::amount::Micros;
use quorate_quota::verdict::{Header, HeaderChoice, Verdict};
use schemars::JsonSchema;
use serde::Serialize;

/// The response to a proxy's forward-auth request. It has a body only for a denial with an explanation. That
/// body is the same as the client libraries' middleware sends.
pub fn forward_auth_response(verdict: &Verdict, choice: &HeaderChoice) -> Response<Full<Bytes>> {
    let status = status_of(verdict);
    let head = head(status, |write| choice.write(verdict, quorate_clock::wall, write));
    let Some(explanation) = verdict.explanation.as_deref() else { return head };
    let retry_after = verdict.header_fields().and_then(|fields| fields.retry_after);
    let title = status.canonical_reason();
    let body =
        ExplainedDenialBody { title, status: status.as_u16(), retry_after, explanation: explanation.into() };
    let mut response = head.map(|_| Full::from(serde_json::to_vec(&body).unwrap_or_default()));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(Problem::CONTENT_TYPE));
    response
}

/// The 503 response to a proxy's forward-auth request that was not decided in time.
pub fn forward_auth_timeout() -> Response<Full<Bytes>> {
    head(StatusCode::SERVICE_UNAVAILABLE, |write| write(Header::Reason, "timeout"))
}

/// Attaches a JSON body to `head`.
pub fn json(head: Response<Full<Bytes>>, body: Vec<u8>) -> Response<Full<Bytes>> {
    let mut response = head.map(|_| Full::new(Bytes::from(body)));
    let json = HeaderValue::from_static("application/json");
    response.headers_mut().insert(header::CONTENT_TYPE, json);
    response
}

/// The JSON body with the handle of some concurrency permits, and the time until they expire.
pub fn permit_json(lease: &str, expires: Micros) -> Vec<u8> {
    // Serializing a string and an integer cannot fail.
    serde_json::to_vec(&Granted { lease, expires_ms: expires.ceil_millis() }).unwrap_or_default()
}

/// The JSON body of `/v1/progress`: how much longer the estimated cost may stay unsettled.
pub fn estimate_extended_json(open_for: Micros) -> Vec<u8> {
    serde_json::to_vec(&KeptOpen { open_ms: open_for.ceil_millis() }).unwrap_or_default()
}

pub fn paused_json(paused: &[PausedLimit]) -> Vec<u8> {
    let limits = paused
        .iter()
        .map(|of| PausedLimitJson { policy: &of.policy, for_ms: of.left.ceil_millis() })
        .collect();
    serde_json::to_vec(&Paused { paused: !paused.is_empty(), limits }).unwrap_or_default()
}

/// The policies of a request's domain, in the order of their file.
#[derive(Serialize, JsonSchema)]
pub struct Reasons<'a> {
    policies: Vec<ReasonJson<'a>>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(rename = "PolicyReason")]
struct ReasonJson<'a> {
    policy: &'a str,
    applies: bool,
    /// For people to read. It continues a sentence that begins with the policy's name.
    why: &'a str,
}

pub fn reasons_json(reasons: &[quorate_quota::matching::PolicyReason]) -> Vec<u8> {
    let all = reasons.iter().map(|of| ReasonJson { policy: &of.policy, applies: of.applies, why: &of.text });
    serde_json::to_vec(&Reasons { policies: all.collect() }).unwrap_or_default()
}

pub fn permit_problem(error: &PermitError) -> Problem {
    let status = match error {
        PermitError::Unknown | PermitError::OtherRegion { .. } => StatusCode::NOT_FOUND,
        PermitError::TooMany { .. } => StatusCode::CONFLICT,
        PermitError::Unavailable | PermitError::Undecided => StatusCode::SERVICE_UNAVAILABLE,
    };
    Problem::new(status, error.to_string())
}

/// The 503 error of a region that cannot decide requests yet.
pub fn undecided() -> Problem {
    let why = "the region cannot decide this yet; /readyz on the admin listener says what it waits for";
    Problem::new(StatusCode::SERVICE_UNAVAILABLE, why)
}

pub fn too_large(limit: usize) -> Problem {
    Problem::new(StatusCode::PAYLOAD_TOO_LARGE, format!("the body is larger than {limit} bytes"))
}

/// The body of a forward-auth denial that explains itself to the end user.
#[derive(Serialize)]
struct ExplainedDenialBody<'a> {
    title: Option<&'static str>,
    status: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_after: Option<u64>,
    #[serde(flatten)]
    explanation: ExplanationJson<'a>,
}

#[derive(Serialize, JsonSchema)]
pub struct KeptOpen {
    /// The estimate lapses after this time without a further sign of life. 0 if it cannot stay open.
    open_ms: i64,
}

/// Permits that are held.
#[derive(Serialize, JsonSchema)]
pub struct Granted<'a> {
    /// The handle to renew and release them with. It is empty if no `concurrent` limit matches.
    lease: &'a str,
    /// They are free again after this time, unless they are renewed.
    expires_ms: i64,
}

#[derive(Serialize, JsonSchema)]
pub struct Paused<'a> {
    /// False if no matching policy has `pause_max`.
    paused: bool,
    limits: Vec<PausedLimitJson<'a>>,
}

/// A limit whose bucket is paused.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "PausedLimit")]
struct PausedLimitJson<'a> {
    policy: &'a str,
    /// What is left of its pause, which may be an earlier one that ends later.
    for_ms: i64,
}

#[derive(JsonSchema)]
#[expect(dead_code, reason = "only its schema is used")]
pub struct Released {
    released: bool,
}
