//! The endpoints for top-ups and restarts. A *top-up* adds tokens to a customer's quota or prepaid credit. A
//! *restart* begins the customer's billing period anew. Each request carries an idempotency key, `id`.

use super::buckets::bucket_problem;
use super::customers::{BackOffice, Parameters, TopUpRequest, WriteOptions, with_etag};
use super::handler::{REASON_MAX, bad_request, checked_reason, flag, read_fields, refusal, requester};
use super::source::ResetError;
use crate::json::WholeNumber;
use crate::problem::Problem;
use crate::state::{CustomerState, ToppedUp};
use axum::Json;
use axum::extract::{ConnectInfo, Path, Query, State};
use axum::http::HeaderMap;
use axum::response::Response;
use bytes::Bytes;
use quorate_config::customers::time;
use quorate_quota::amount::QUOTA_MAX;
use schemars::JsonSchema;
use serde::Deserialize;
use std::net::SocketAddr;

const ID_BYTES_MAX: usize = 256;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct TopUp {
    /// Not 0. A negative amount takes back that much of the running window's top-ups.
    #[schemars(with = "i64", range(min = -QUOTA_MAX, max = QUOTA_MAX))]
    amount: WholeNumber,
    /// Makes the top-up count once, such as an invoice's number. Its length counts in bytes.
    #[schemars(length(min = 1, max = ID_BYTES_MAX))]
    id: String,
    /// When what is unspent of this prepaid credit expires, in RFC 3339 or as a date in UTC. With a negative
    /// amount, it names the top-ups to take back from.
    expires: Option<String>,
    /// Why, for the audit trail.
    #[serde(default)]
    #[schemars(length(max = REASON_MAX))]
    reason: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Restart {
    /// Makes the restart happen once, such as a subscription's number. Its length counts in bytes.
    #[schemars(length(min = 1, max = ID_BYTES_MAX))]
    id: String,
    /// Why, for the audit trail.
    #[serde(default)]
    #[schemars(length(max = REASON_MAX))]
    reason: String,
}

pub(super) async fn top_up(
    State(back_office): State<BackOffice>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    Path(policy): Path<String>,
    Query(values): Parameters,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<ToppedUp>, Problem> {
    back_office.access.check_customer_access(peer.ip(), &headers)?;
    let TopUp { amount: WholeNumber(amount), id, expires, reason } =
        read_fields(&body, r#"{"amount": 500000, "id": "invoice-7", "reason": "why"}"#)?;
    if !(1..=QUOTA_MAX).contains(&amount.saturating_abs()) {
        let hint = format!("it may be from 1 to {QUOTA_MAX}, or negative to take a top-up back");
        return Err(Problem::at("#/amount", format!("is out of range; {hint}")));
    }
    if values.chunks(1).any(|parameter| flag(parameter, "dry_run") == Ok(true)) {
        return Err(bad_request("dry_run: a top-up has no dry run; leave it out".into()));
    }
    let expires = expires.as_deref().map(time).transpose();
    let expires = expires.map_err(|error| Problem::at("#/expires", error.to_string()))?;
    let (id, reason) = (checked_id(id, "invoice")?, optional_reason(&reason)?.unwrap_or_default());
    let by = requester(&back_office.access, peer, &headers);
    match back_office.source.top_up(TopUpRequest { policy, values, amount, id, expires, by, reason }).await {
        Ok(added) => Ok(Json(added)),
        Err(ResetError::Bucket(error)) => Err(bucket_problem(&error)),
        Err(ResetError::Apply(error)) => Err(refusal(&error)),
    }
}

pub(super) async fn restart(
    State(back_office): State<BackOffice>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    Path(name): Path<String>,
    Query(query): Parameters,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, Problem> {
    let mut options = back_office.write_options(peer, &query, &headers)?;
    let Restart { id, reason } = read_fields(&body, r#"{"id": "sub-81", "reason": "why"}"#)?;
    options.reason = optional_reason(&reason)?.unwrap_or(options.reason);
    let restarted = back_office.source.restart(&name, checked_id(id, "subscription")?, options).await;
    let shown =
        |repeated| Ok(CustomerState { repeated: Some(repeated), ..back_office.source.customer(&name)? });
    restarted.and_then(shown).map(with_etag).map_err(|error| refusal(&error))
}

/// Validates an idempotency key. `example` names the kind of document whose number the error message
/// suggests.
fn checked_id(id: String, example: &str) -> Result<String, Problem> {
    if (1..=ID_BYTES_MAX).contains(&id.len()) && !id.contains(char::is_control) {
        return Ok(id);
    }
    let hint = format!("use 1 to {ID_BYTES_MAX} bytes of text, such as the {example}'s number");
    Err(Problem::at("#/id", format!("is empty or too long, or has a control character; {hint}")))
}

/// Takes the audit reason from the JSON `body`, if it has one, in place of the one in `options`. Top-ups and
/// restarts carry their reason in the body, so the other actions on a customer accept it there too.
pub(super) fn with_reason_from_body(body: &[u8], options: WriteOptions) -> Result<WriteOptions, Problem> {
    #[derive(Default, Deserialize)]
    #[serde(deny_unknown_fields, default)]
    struct Body {
        reason: String,
    }
    let Body { reason } =
        if body.is_empty() { Body::default() } else { read_fields(body, r#"{"reason": "why"}"#)? };
    Ok(WriteOptions { reason: optional_reason(&reason)?.unwrap_or(options.reason), ..options })
}

fn optional_reason(reason: &str) -> Result<Option<String>, Problem> {
    (!reason.trim().is_empty()).then(|| checked_reason(reason)).transpose()
}
