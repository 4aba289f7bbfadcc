//! Errors over HTTP: `application/problem+json` (RFC 9457).

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use http_body_util::Full;
use schemars::JsonSchema;
use serde::Serialize;
use std::fmt::Write as _;

/// An error response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    status: StatusCode,
    detail: String,
    errors: Vec<BodyError>,
}

/// An error, as in RFC 9457.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Problem")]
pub(super) struct ProblemBody<'a> {
    r#type: &'static str,
    title: &'static str,
    status: u16,
    /// The error and how to fix it.
    detail: &'a str,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    errors: &'a [BodyError],
}

/// One error in a request's body: an item of `errors` in RFC 9457, section 3.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct BodyError {
    /// The location: a JSON pointer as a URI fragment (RFC 6901, section 6). Omitted if the body is not JSON.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pointer: Option<String>,
    /// The error and how to fix it.
    pub detail: String,
}

impl Problem {
    pub const CONTENT_TYPE: &str = "application/problem+json";

    /// A client or server error. `detail` names the error and how to fix it.
    #[must_use]
    pub fn new(status: StatusCode, detail: impl Into<String>) -> Self {
        Self { status, detail: detail.into(), errors: Vec::new() }
    }

    /// An error in the body at a JSON pointer, such as `#/cost`.
    #[must_use]
    pub fn at(pointer: impl Into<String>, detail: impl Into<String>) -> Self {
        let (pointer, detail) = (pointer.into(), detail.into());
        let errors = vec![BodyError { pointer: Some(pointer.clone()), detail: detail.clone() }];
        Self { status: StatusCode::BAD_REQUEST, detail: format!("{pointer}: {detail}"), errors }
    }

    /// Attaches a list of errors in the body.
    #[must_use]
    pub fn with_errors(mut self, errors: Vec<BodyError>) -> Self {
        self.errors = errors;
        self
    }

    /// Adds a hint on how to fix the error.
    #[must_use]
    pub fn with_hint(self, hint: &str) -> Self {
        Self { detail: format!("{}; {hint}", self.detail), ..self }
    }

    /// The status code.
    #[must_use]
    pub fn status(&self) -> StatusCode {
        self.status
    }

    /// The error and how to fix it.
    #[must_use]
    pub fn detail(&self) -> &str {
        &self.detail
    }

    /// Renders the HTTP response.
    #[must_use]
    pub fn response(&self) -> Response<Full<Bytes>> {
        let text = serde_json::to_vec(&self.body()).unwrap_or_default();
        let mut response = Response::new(Full::new(Bytes::from(text)));
        *response.status_mut() = self.status;
        let json = HeaderValue::from_static(Self::CONTENT_TYPE);
        response.headers_mut().insert(header::CONTENT_TYPE, json);
        if let Some(seconds) = self.retry_after() {
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static(seconds));
        }
        response
    }

    pub(super) fn body(&self) -> ProblemBody<'_> {
        ProblemBody {
            // The problem has no meaning beyond its status code (RFC 9457, section 4.2.1).
            r#type: "about:blank",
            title: self.status.canonical_reason().unwrap_or("Error"),
            status: self.status.as_u16(),
            detail: &self.detail,
            errors: &self.errors,
        }
    }

    /// The value of `Retry-After`, if any. One retry per second is enough for every cause of unavailability.
    pub(super) fn retry_after(&self) -> Option<&'static str> {
        (self.status == StatusCode::SERVICE_UNAVAILABLE).then_some("1")
    }
}

impl axum::response::IntoResponse for Problem {
    fn into_response(self) -> axum::response::Response {
        self.response().map(axum::body::Body::new)
    }
}

/// Extends a JSON pointer by one object key, escaped as needed.
#[must_use]
pub fn child(mut pointer: String, key: &str) -> String {
    pointer.push('/');
    push_escaped(&mut pointer, key);
    pointer
}

pub(super) fn push_escaped(pointer: &mut String, key: &str) {
    for byte in key.bytes() {
        match byte {
            b'~' => pointer.push_str("~0"),
            b'/' => pointer.push_str("~1"),
            b'-' | b'.' | b'_' => pointer.push(char::from(byte)),
            _ if byte.is_ascii_alphanumeric() => pointer.push(char::from(byte)),
            _ => drop(write!(pointer, "%{byte:02X}")),
        }
    }
}
