//! `/v1/buckets`: shows a bucket, refills it (`reset`) or sets its remaining tokens (`set`) in every region.
//! `/v1/pauses` lists the buckets that callers have blocked for a time with `POST /v1/pause`.

use super::handler::{AdminState, checked_reason, read, reason_schema, refusal, requester};
use super::source::{BucketError, ResetError, ResetRequest};
use crate::json;
use crate::problem::Problem;
use crate::state::{BucketReset, BucketView, PauseList};
use axum::Json;
use axum::extract::{ConnectInfo, Path, Query, State};
use axum::http::{HeaderMap, StatusCode};
use bytes::Bytes;
use schemars::JsonSchema;
use serde::Deserialize;
use std::net::SocketAddr;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Reset {
    #[schemars(schema_with = "reason_schema")]
    reason: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "SetLeft")]
pub(super) struct Set {
    /// The whole tokens to leave in all regions together.
    #[serde(deserialize_with = "json::unsigned")]
    left: u64,
    #[schemars(schema_with = "reason_schema")]
    reason: String,
}

/// The query string's pairs, such as `tenant=42`, which pick one of a policy's buckets.
type QueryValues = Query<Vec<(String, String)>>;

pub(super) async fn show(
    State(admin): State<AdminState>,
    Path(policy): Path<String>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    Query(values): QueryValues,
    headers: HeaderMap,
) -> Result<Json<BucketView>, Problem> {
    admin.access.check_lookup(peer.ip(), &headers, |key| values.iter().any(|(asked, _)| asked == key))?;
    admin.source.bucket(&policy, values).await.map(Json).map_err(|error| bucket_problem(&error))
}

pub(super) async fn show_by_id(
    State(admin): State<AdminState>,
    Path((policy, id)): Path<(String, String)>,
) -> Result<Json<BucketView>, Problem> {
    admin.source.bucket_by_id(&policy, &id).await.map(Json).map_err(|error| bucket_problem(&error))
}

/// Lists the paused (temporarily blocked) buckets. The list names accounts that are under attack, so reading
/// it needs the same access as reading customers.
pub(super) async fn pauses(State(admin): State<AdminState>) -> Result<Json<PauseList>, Problem> {
    Ok(Json(admin.source.pauses()))
}

pub(super) async fn reset(
    State(admin): State<AdminState>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    Path(policy): Path<String>,
    values: QueryValues,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<BucketReset>, Problem> {
    admin.access.check(peer.ip(), &headers)?;
    let Reset { reason } = read(&body, r#"{"reason": "why"}"#)?;
    submit(&admin, requester(&admin.access, peer, &headers), policy, values, None, &reason).await
}

pub(super) async fn set(
    State(admin): State<AdminState>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    Path(policy): Path<String>,
    values: QueryValues,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<BucketReset>, Problem> {
    admin.access.check(peer.ip(), &headers)?;
    let Set { left, reason } = read(&body, r#"{"left": 100, "reason": "why"}"#)?;
    submit(&admin, requester(&admin.access, peer, &headers), policy, values, Some(left), &reason).await
}

/// Has the cluster leave `left` tokens in a bucket, or refill it if `left` is `None`. `by` names the
/// requester.
async fn submit(
    admin: &AdminState,
    by: String,
    policy: String,
    Query(values): QueryValues,
    left: Option<u64>,
    reason: &str,
) -> Result<Json<BucketReset>, Problem> {
    let reason = checked_reason(reason)?;
    match admin.source.reset_bucket(ResetRequest { policy, values, left, by, reason }).await {
        Ok(reset) => Ok(Json(reset)),
        Err(ResetError::Bucket(error)) => Err(bucket_problem(&error)),
        Err(ResetError::Apply(error)) => Err(refusal(&error)),
    }
}

pub(super) fn bucket_problem(error: &BucketError) -> Problem {
    let status = match error {
        BucketError::NoPolicy(_) => StatusCode::NOT_FOUND,
        BucketError::NoMatch(_) => StatusCode::BAD_REQUEST,
    };
    Problem::new(status, error.to_string())
}
