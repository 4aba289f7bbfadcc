//! The state and helpers that the admin handlers share.

use super::access::Access;
use super::source::{AdminSource, ApplyError};
use crate::json::Object;
use crate::problem::{BodyError, Problem, child};
use axum::http::{HeaderMap, StatusCode, header};
use schemars::{Schema, SchemaGenerator, json_schema};
use serde::Deserialize;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// The header in which a client names the person behind a change. The daemon records the name, but cannot
/// verify it.
pub const OPERATOR_HEADER: &str = "quorate-operator";
/// The name in [`OPERATOR_HEADER`] is cut to this many characters.
const OPERATOR_CHARS_MAX: usize = 100;
/// The longest reason that an operator may give for a change, in bytes.
pub const REASON_MAX: usize = 400;

#[derive(Clone)]
pub struct AdminState {
    pub source: Arc<dyn AdminSource>,
    pub access: Access,
    /// Allows one snapshot at a time, since each holds a copy of the pool.
    pub snapshot_slot: Arc<Semaphore>,
}

/// Describes who sent a request, for the audit trail.
pub fn requester(access: &Access, peer: SocketAddr, headers: &HeaderMap) -> String {
    let name = headers.get(OPERATOR_HEADER).map(|name| String::from_utf8_lossy(name.as_bytes()));
    let name: String = one_line(&name.unwrap_or_default()).take(OPERATOR_CHARS_MAX).collect();
    let at = if name.is_empty() { "" } else { " at " };
    let with = match access.requires_token() {
        _ if access.is_back_office(headers) => " with the back office's token",
        true => " with the admin token",
        false => "",
    };
    format!("{name}{at}{}{with}", peer.ip().to_canonical())
}

/// Puts an operator's reason on one line, and checks its length.
pub fn checked_reason(reason: &str) -> Result<String, Problem> {
    let reason: String = one_line(reason).collect();
    if reason.is_empty() || reason.len() > REASON_MAX {
        let detail = format!("reason: has {} bytes; say why in 1 to {REASON_MAX}", reason.len());
        return Err(Problem::new(StatusCode::BAD_REQUEST, detail));
    }
    Ok(reason)
}

/// The JSON Schema of a field that must pass [`checked_reason`].
pub fn reason_schema(_: &mut SchemaGenerator) -> Schema {
    let description = "Why, for the audit trail. Its length counts in bytes.";
    // Rust trims U+0085 as white space, but `\s` in a JSON Schema pattern does not match it.
    let pattern = r"[^\s\u0085]";
    json_schema!({ "type": "string", "pattern": pattern, "maxLength": REASON_MAX, "description": description })
}

fn one_line(text: &str) -> impl Iterator<Item = char> {
    text.trim().chars().map(|c| if c.is_control() { ' ' } else { c })
}

/// Converts the error of a failed change to an error response with the matching HTTP status.
pub fn refusal(error: &ApplyError) -> Problem {
    let status = match error {
        ApplyError::Invalid(_) => StatusCode::BAD_REQUEST,
        ApplyError::Conflict(_) => StatusCode::PRECONDITION_FAILED,
        ApplyError::NotFound(_) => StatusCode::NOT_FOUND,
        ApplyError::Refused(_) => StatusCode::CONFLICT,
        ApplyError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
        ApplyError::Unknown(_) => StatusCode::GATEWAY_TIMEOUT,
    };
    let problem = Problem::new(status, error.to_string());
    match error {
        ApplyError::Invalid(errors) => {
            let invalid = |detail: &String| BodyError { pointer: None, detail: detail.clone() };
            problem.with_errors(errors.iter().map(invalid).collect())
        }
        _ => problem,
    }
}

/// Parses the version in `If-Match` (RFC 9110, section 13.1.1). Returns `None` if the header is absent or
/// `*`. `read` is the path that the error message tells the client to get the `ETag` from.
pub fn expected_version(headers: &HeaderMap, read: &str) -> Result<Option<u64>, Problem> {
    let Some(value) = headers.get(header::IF_MATCH) else { return Ok(None) };
    let text = value.to_str().unwrap_or_default().trim();
    if text == "*" {
        return Ok(None);
    }
    let digits = text.strip_prefix('"').and_then(|t| t.strip_suffix('"')).unwrap_or(text);
    let invalid = |_| bad_request(format!("If-Match: is not a version; send the ETag of GET {read}"));
    digits.parse().map(Some).map_err(invalid)
}

/// Parses the parameter `max_at_stake`: the most tokens of customers' money that a change may affect. It is 0
/// by default, and `any` means no bound.
pub fn max_at_stake(text: Option<&str>) -> Result<u64, Problem> {
    match text.map(str::trim) {
        None => Ok(0),
        Some("any") => Ok(u64::MAX),
        Some(text) => {
            text.parse().map_err(|_| bad_request("max_at_stake: write a number of tokens, or any".into()))
        }
    }
}

pub fn bad_request(detail: String) -> Problem {
    Problem::new(StatusCode::BAD_REQUEST, detail)
}

/// Parses the body as a JSON object. The error message shows `example` as a valid body.
pub fn read<'a, T: Deserialize<'a>>(body: &'a [u8], example: &str) -> Result<T, Problem> {
    let object = serde_json::from_slice(body).map(|Object(fields)| fields);
    object.map_err(|error| bad_request(format!("the body: {error}; send `{example}`")))
}

/// Like [`read`], for a flat object. The error has a JSON pointer to the invalid field.
pub fn read_fields<'a, T: Deserialize<'a>>(body: &'a [u8], example: &str) -> Result<T, Problem> {
    read(body, example).map_err(|problem| {
        match serde_path_to_error::deserialize::<_, Object<T>>(&mut serde_json::Deserializer::from_slice(
            body,
        )) {
            Err(error) if error.inner().is_data() && error.path().iter().next().is_some() => Problem::at(
                child("#".into(), &error.path().to_string()),
                format!("{}; send `{example}`", error.inner()),
            ),
            _ => problem,
        }
    })
}

/// Parses a query whose only allowed parameter is the boolean `name`, false by default.
pub fn flag(query: &[(String, String)], name: &str) -> Result<bool, Problem> {
    let invalid = |what: String| Err(Problem::new(StatusCode::BAD_REQUEST, what));
    let mut flag = false;
    for (key, value) in query {
        flag = match (key == name, value.as_str()) {
            (true, "" | "1" | "true") => true,
            (true, "0" | "false") => false,
            // A misspelt `dry_run` must not apply the change.
            (true, _) => return invalid(format!("{name}: is `{value}`; write 1 or 0")),
            (false, _) => return invalid(format!("`{key}` is no parameter; the only one is {name}")),
        };
    }
    Ok(flag)
}
