//! Renders verdicts, permit handles and errors as HTTP responses.

use super::answer::{AnswerJson, ExplanationJson};
use crate::problem::Problem;
use bytes::{Bytes, BytesMut};
use http::{HeaderName, HeaderValue, Response, StatusCode, header};
use http_body_util::Full;
use itoa::Integer as _;
use quorate_limiter::calls::{Answer, PausedLimit};
use quorate_limiter::permits::PermitError;
use quorate_limiter::receipt::Settlement;
use quorate_quota::amount::Micros;
use quorate_quota::verdict::{HeaderChoice, HeaderFields, LimitVerdict, Reason, Verdict};
use schemars::JsonSchema;
use serde::Serialize;

/// The full response for a decision.
pub fn answer_response(answer: &Answer, fields: &HeaderChoice) -> Response<Full<Bytes>> {
    let (verdict, permits) = (&answer.verdict, answer.permits.as_ref());
    let body = AnswerJson {
        remembered: answer.is_remembered,
        receipt: answer.receipt.as_deref(),
        open_ms: answer.open_for.map(Micros::ceil_millis),
        lease: permits.map(|permits| &*permits.token),
        expires_ms: permits.map(|permits| permits.expires.ceil_millis()),
        ..AnswerJson::of(verdict, &answer.unknown_costs)
    };
    json(verdict_head(verdict, fields), body.to_vec())
}

/// The body says whether a request would pass afterwards, and the status whether the usage is counted.
pub fn report_response(answer: &Answer, fields: &HeaderChoice) -> Response<Full<Bytes>> {
    let mut response = answer_response(answer, fields);
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    if is_counted(&answer.verdict) {
        *response.status_mut() = StatusCode::OK;
        response.headers_mut().remove(HeaderFields::RETRY_AFTER);
    }
    response
}

/// True if at least one limit counted the reported usage, or no limit applies.
fn is_counted(verdict: &Verdict) -> bool {
    let mut limits = verdict.limits.iter().filter(|limit| !limit.unlimited).peekable();
    let has_counted = |limit: &LimitVerdict| !limit.is_undecided() && limit.reason != Reason::TooManyBuckets;
    verdict.is_deferred || limits.peek().is_none() || limits.any(has_counted)
}

pub fn settlement_response(settlement: &Settlement) -> Response<Full<Bytes>> {
    let body = AnswerJson {
        settled: Some(settlement.is_settled),
        ..AnswerJson::of(&settlement.verdict, &settlement.unknown_costs)
    };
    json(Response::default(), body.to_vec())
}

/// The answer to a proxy. Only an explained denial has a body, which is the same as that of the clients'
/// middleware.
pub fn forward_auth_response(verdict: &Verdict, fields: &HeaderChoice) -> Response<Full<Bytes>> {
    let head = verdict_head(verdict, fields);
    let Some(explanation) = verdict.explanation.as_deref() else { return head };
    let (status, retry_after) =
        (head.status(), verdict.header_fields().and_then(|fields| fields.retry_after));
    let title = status.canonical_reason();
    let body = Explained { title, status: status.as_u16(), retry_after, explanation: explanation.into() };
    let mut response = head.map(|_| Full::from(serde_json::to_vec(&body).unwrap_or_default()));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(Problem::CONTENT_TYPE));
    response
}

/// Attaches a JSON body to `head`.
pub fn json(head: Response<Full<Bytes>>, body: Vec<u8>) -> Response<Full<Bytes>> {
    let mut response = head.map(|_| Full::new(Bytes::from(body)));
    let json = HeaderValue::from_static("application/json");
    response.headers_mut().insert(header::CONTENT_TYPE, json);
    response
}

/// The status and rate limit headers for a verdict, without a body.
pub fn verdict_head(verdict: &Verdict, choice: &HeaderChoice) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::default());
    *response.status_mut() =
        StatusCode::from_u16(verdict.status().code()).unwrap_or(StatusCode::SERVICE_UNAVAILABLE);
    let headers = response.headers_mut();
    headers.reserve(6);
    if let Some(fields) = choice.fields(verdict, quorate_clock::wall) {
        // All values share one allocation.
        let state_length = fields.state.as_ref().map_or(0, String::len);
        let mut values = BytesMut::with_capacity(fields.policy.len() + state_length + 4 * u64::MAX_STR_LEN);
        let mut insert = |name: HeaderName, value: &str| {
            values.extend_from_slice(value.as_bytes());
            if let Ok(value) = HeaderValue::from_maybe_shared(values.split().freeze()) {
                headers.insert(name, value);
            }
        };
        if choice.families.ratelimit {
            insert(const { HeaderName::from_static(HeaderFields::POLICY) }, &fields.policy);
            if let Some(state) = &fields.state {
                insert(const { HeaderName::from_static(HeaderFields::STATE) }, state);
            }
        }
        let mut number = |name, n: u64| insert(name, itoa::Buffer::new().format(n));
        if choice.families.x_ratelimit {
            number(const { HeaderName::from_static(HeaderFields::X_LIMIT) }, fields.limit);
            if let Some((remaining, reset)) = fields.remaining_and_reset {
                number(const { HeaderName::from_static(HeaderFields::X_REMAINING) }, remaining);
                number(const { HeaderName::from_static(HeaderFields::X_RESET) }, reset);
            }
        }
        if choice.families.ratelimit_limit {
            number(const { HeaderName::from_static(HeaderFields::LIMIT) }, fields.limit);
            if let Some((remaining, reset)) = fields.remaining_and_reset {
                number(const { HeaderName::from_static(HeaderFields::REMAINING) }, remaining);
                number(const { HeaderName::from_static(HeaderFields::RESET) }, reset);
            }
        }
        if let Some(seconds) = fields.retry_after {
            number(header::RETRY_AFTER, seconds);
        }
    }
    response
}

/// The response body for a permit handle and the time until it expires.
pub fn permit_json(lease: &str, expires: Micros) -> Vec<u8> {
    // Serializing a string and an integer cannot fail.
    serde_json::to_vec(&Granted { lease, expires_ms: expires.ceil_millis() }).unwrap_or_default()
}

pub fn kept_open_json(open_for: Micros) -> Vec<u8> {
    serde_json::to_vec(&KeptOpen { open_ms: open_for.ceil_millis() }).unwrap_or_default()
}

pub fn released_json() -> Vec<u8> {
    serde_json::to_vec(&Released { released: true }).unwrap_or_default()
}

pub fn paused_json(paused: &[PausedLimit]) -> Vec<u8> {
    let limits =
        paused.iter().map(|of| Stopped { policy: &of.policy, for_ms: of.left.ceil_millis() }).collect();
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

pub fn undecided() -> Problem {
    let why = "the region cannot decide this yet; /readyz on the admin listener says what it waits for";
    Problem::new(StatusCode::SERVICE_UNAVAILABLE, why)
}

pub fn too_large(limit: usize) -> Problem {
    Problem::new(StatusCode::PAYLOAD_TOO_LARGE, format!("the body is larger than {limit} bytes"))
}

#[derive(Serialize)]
struct Explained<'a> {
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
    limits: Vec<Stopped<'a>>,
}

/// A limit whose bucket is paused.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "PausedLimit")]
struct Stopped<'a> {
    policy: &'a str,
    /// What is left of its pause, which may be an earlier one that ends later.
    for_ms: i64,
}

#[derive(Serialize, JsonSchema)]
pub struct Released {
    released: bool,
}
