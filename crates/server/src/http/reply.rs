//! Renders the limiter's answer to a valid HTTP call, either as a whole response or as one item of a batch's
//! response.

use super::answer::{AnswerJson, JsonWriter};
use super::response::json;
use bytes::{Bytes, BytesMut};
use http::{HeaderName, HeaderValue, Response, StatusCode};
use http_body_util::Full;
use quorate_limiter::calls::Answer;
use quorate_limiter::receipt::Settlement;
use quorate_quota::amount::Micros;
use quorate_quota::verdict::{Header, HeaderChoice, LimitVerdict, Reason, Verdict};
use std::sync::LazyLock;

/// The approximate bytes of all header values of one response, for sizing a buffer.
const VALUES_BYTES: usize = 192;
/// The approximate bytes of one answer's status and headers as JSON in a batch, for sizing a buffer.
const HEADERS_BYTES: usize = 384;

/// The limiter's answer to one HTTP call, ready to be rendered.
#[derive(Clone, Copy)]
pub enum Reply<'a> {
    /// The answer to a check, or to an acquisition of concurrency permits.
    Decision(&'a Answer),
    /// The answer to a usage report. The body says whether a further request would pass. The HTTP status says
    /// whether the usage was counted.
    Report(&'a Answer),
    /// The answer to a call that replaces an estimated cost with the actual one.
    Settlement(&'a Settlement),
    /// The confirmation that concurrency permits were released.
    Released,
}

impl<'a> Reply<'a> {
    pub fn response(self, choice: &HeaderChoice) -> Response<Full<Bytes>> {
        let head = head(self.status(), |write| self.write_headers(choice, write));
        json(head, self.json(0, |_| ()))
    }

    /// The answer as an item of a batch: the usual body, with the status and the headers as its first fields.
    pub fn to_batch_item(self, choice: &HeaderChoice) -> Vec<u8> {
        self.json(HEADERS_BYTES, |body| {
            body.number(r#""status":"#, Some(self.status().as_u16())).raw(r#","headers":{"#);
            let mut before = "";
            self.write_headers(choice, |header, value| {
                body.unescaped(std::mem::replace(&mut before, ","), Some(header.name()));
                match header {
                    Header::Policy | Header::State => body.escaped(":", Some(value)),
                    _ => body.unescaped(":", Some(value)),
                };
            });
            body.raw("},");
        })
    }

    fn status(self) -> StatusCode {
        match self {
            Self::Decision(answer) => status_of(&answer.verdict),
            Self::Report(answer) if !is_counted(&answer.verdict) => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::OK,
        }
    }

    fn write_headers(self, choice: &HeaderChoice, mut write: impl FnMut(Header, &str)) {
        let (Self::Decision(answer) | Self::Report(answer)) = self else { return };
        let has_failed = self.status() != StatusCode::OK;
        choice.write(&answer.verdict, quorate_clock::wall, |header, value| {
            if has_failed || !matches!(header, Header::RetryAfter | Header::Reason) {
                write(header, value);
            }
        });
    }

    /// Builds the JSON body. `first` writes extra fields at its start, and `length` is their approximate size
    /// in bytes.
    fn json(self, length: usize, first: impl FnOnce(&mut JsonWriter)) -> Vec<u8> {
        let answer = self.answer();
        let mut body =
            JsonWriter(Vec::with_capacity(length + answer.as_ref().map_or(32, AnswerJson::length)));
        first(body.raw("{"));
        match answer {
            // If the acquisition had no id or named costs, the body has only the permits' handle and expiry.
            Some(AnswerJson { lease: lease @ Some(_), expires_ms, remembered: None, .. }) => {
                body.escaped(r#""lease":"#, lease).number(r#","expires_ms":"#, expires_ms).raw("}");
            }
            Some(answer) => answer.write_fields(&mut body),
            None => _ = body.raw(r#""released":true}"#),
        }
        body.0
    }

    fn answer(self) -> Option<AnswerJson<'a>> {
        match self {
            Self::Decision(answer) | Self::Report(answer) => Some(AnswerJson {
                remembered: answer.is_remembered,
                receipt: answer.receipt.as_deref(),
                open_ms: answer.open_for.map(Micros::ceil_millis),
                lease: answer.permits.as_ref().map(|permits| &*permits.token),
                expires_ms: answer.permits.as_ref().map(|permits| permits.expires.ceil_millis()),
                ..AnswerJson::of(&answer.verdict, &answer.unknown_costs)
            }),
            Self::Settlement(settlement) => Some(AnswerJson {
                settled: Some(settlement.is_settled),
                ..AnswerJson::of(&settlement.verdict, &settlement.unknown_costs)
            }),
            Self::Released => None,
        }
    }
}

/// True if at least one limit counted the reported usage, or no limit applies.
fn is_counted(verdict: &Verdict) -> bool {
    let mut limits = verdict.limits.iter().filter(|limit| !limit.unlimited).peekable();
    let has_counted = |limit: &LimitVerdict| !limit.is_undecided() && limit.reason != Reason::TooManyBuckets;
    verdict.is_deferred || limits.peek().is_none() || limits.any(has_counted)
}

pub fn status_of(verdict: &Verdict) -> StatusCode {
    StatusCode::from_u16(verdict.status().code()).unwrap_or(StatusCode::SERVICE_UNAVAILABLE)
}

/// A response without a body, with the headers that `headers` writes.
pub fn head(status: StatusCode, headers: impl FnOnce(&mut dyn FnMut(Header, &str))) -> Response<Full<Bytes>> {
    static NAMES: LazyLock<[HeaderName; Header::ALL.len()]> =
        LazyLock::new(|| Header::ALL.map(|header| HeaderName::from_static(header.name())));
    let mut response = Response::new(Full::default());
    *response.status_mut() = status;
    response.headers_mut().reserve(6);
    // All values share one allocation.
    let mut values = BytesMut::with_capacity(VALUES_BYTES);
    headers(&mut |header, value| {
        values.extend_from_slice(value.as_bytes());
        if let Ok(value) = HeaderValue::from_maybe_shared(values.split().freeze()) {
            response.headers_mut().insert(NAMES[header as usize].clone(), value);
        }
    });
    response
}
