//! Renders verdicts, permit handles and errors as HTTP responses.

use crate::limiter::calls::Answer;
use crate::limiter::permits::PermitError;
use crate::limiter::receipt::Settlement;
use crate::quota::amount::Micros;
use crate::quota::verdict::{HeaderFamilies, HeaderFields, LimitVerdict, Verdict};
use crate::server::body_limits::BODY_MAX;
use crate::server::problem::Problem;
use bytes::Bytes;
use http::{HeaderName, HeaderValue, Response, StatusCode, header};
use http_body_util::Full;
use serde::ser::{Serialize, Serializer};

/// The full response for a decision.
pub fn answer_response(answer: &Answer, fields: HeaderFamilies) -> Response<Full<Bytes>> {
    let (verdict, permits) = (&answer.verdict, answer.permits.as_ref());
    let body = AnswerJson {
        remembered: answer.is_remembered,
        receipt: answer.receipt.as_deref(),
        lease: permits.map(|permits| &*permits.token),
        expires_ms: permits.map(|permits| permits.expires.ceil_millis()),
        ..AnswerJson::of(verdict, &answer.unknown_costs)
    };
    json(verdict_head(verdict, fields), body.to_vec())
}

pub fn settlement_response(settlement: &Settlement) -> Response<Full<Bytes>> {
    let body = AnswerJson {
        settled: Some(settlement.is_settled),
        ..AnswerJson::of(&settlement.verdict, &settlement.unknown_costs)
    };
    json(Response::default(), body.to_vec())
}

/// Attaches a JSON body to `head`.
pub fn json(head: Response<Full<Bytes>>, body: Vec<u8>) -> Response<Full<Bytes>> {
    let mut response = head.map(|_| Full::new(Bytes::from(body)));
    let json = HeaderValue::from_static("application/json");
    response.headers_mut().insert(header::CONTENT_TYPE, json);
    response
}

/// The status and rate limit headers for a verdict, without a body.
pub fn verdict_head(verdict: &Verdict, families: HeaderFamilies) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::default());
    *response.status_mut() =
        StatusCode::from_u16(verdict.status().code()).unwrap_or(StatusCode::SERVICE_UNAVAILABLE);
    let headers = response.headers_mut();
    headers.reserve(8);
    if let Some(fields) = verdict.header_fields() {
        let mut text = |name: &'static str, value: String| {
            if let Ok(value) = HeaderValue::try_from(value) {
                headers.insert(HeaderName::from_static(name), value);
            }
        };
        if families.ratelimit {
            text(HeaderFields::POLICY, fields.policy);
            text(HeaderFields::STATE, fields.state);
        }
        let mut number =
            |name: &'static str, n: u64| headers.insert(HeaderName::from_static(name), HeaderValue::from(n));
        if families.x_ratelimit {
            number(HeaderFields::X_LIMIT, fields.limit);
            number(HeaderFields::X_REMAINING, fields.remaining);
            number(HeaderFields::X_RESET, fields.reset);
        }
        if let Some(seconds) = fields.retry_after {
            number(HeaderFields::RETRY_AFTER, seconds);
        }
    }
    response
}

/// The response body for a permit handle and the time until it expires.
pub fn permit_json(lease: &str, expires: Micros) -> Vec<u8> {
    #[derive(serde::Serialize)]
    struct Granted<'a> {
        lease: &'a str,
        expires_ms: i64,
    }
    // Serializing a string and an integer cannot fail.
    serde_json::to_vec(&Granted { lease, expires_ms: expires.ceil_millis() }).unwrap_or_default()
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
    let why = "the policies are not known yet; /readyz on the admin listener says what the region waits for";
    Problem::new(StatusCode::SERVICE_UNAVAILABLE, why)
}

pub fn too_large() -> Problem {
    Problem::new(StatusCode::PAYLOAD_TOO_LARGE, format!("the body is larger than {BODY_MAX} bytes"))
}

#[derive(serde::Serialize)]
struct AnswerJson<'a> {
    allowed: bool,
    limits: LimitsJson<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    outcome: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    remembered: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    receipt: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    settled: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_ms: Option<i64>,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    unknown_costs: &'a [String],
}

impl<'a> AnswerJson<'a> {
    fn of(verdict: &'a Verdict, unknown_costs: &'a [String]) -> Self {
        let (allowed, limits) = (verdict.allowed, LimitsJson(&verdict.limits));
        let outcome = verdict.is_uncertain.then_some("unknown");
        let (remembered, receipt, settled, lease, expires_ms) = Default::default();
        Self { allowed, limits, outcome, remembered, receipt, settled, lease, expires_ms, unknown_costs }
    }

    fn to_vec(&self) -> Vec<u8> {
        let mut body = Vec::with_capacity(64 + self.limits.0.len() * 192);
        // Serializing these types to memory cannot fail.
        let _ = serde_json::to_writer(&mut body, self);
        body
    }
}

struct LimitsJson<'a>(&'a [LimitVerdict]);

impl Serialize for LimitsJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(serde::Serialize)]
        struct Limit<'a> {
            policy: &'a str,
            mode: &'static str,
            allowed: bool,
            /// `null` if the policy is unlimited.
            limit: Option<u64>,
            remaining: Option<u64>,
            #[serde(skip_serializing_if = "Option::is_none")]
            used: Option<i64>,
            #[serde(skip_serializing_if = "Option::is_none")]
            not_refunded: Option<u64>,
            reset_ms: i64,
            #[serde(skip_serializing_if = "Option::is_none")]
            full_ms: Option<i64>,
            /// 0 if allowed; `null` if the cost can never fit.
            retry_after_ms: Option<i64>,
            reason: &'static str,
        }
        serializer.collect_seq(self.0.iter().map(|l| Limit {
            policy: &l.policy,
            mode: l.mode_name(),
            allowed: l.allowed,
            limit: (!l.unlimited).then_some(l.limit),
            remaining: (!l.unlimited).then_some(l.remaining),
            used: l.used,
            not_refunded: Some(l.not_refunded).filter(|tokens| *tokens > 0),
            reset_ms: l.reset.ceil_millis(),
            full_ms: l.until_full.map(Micros::ceil_millis),
            retry_after_ms: if l.allowed { Some(0) } else { l.retry_after.map(|t| t.ceil_millis()) },
            reason: l.reason.name(),
        }))
    }
}
