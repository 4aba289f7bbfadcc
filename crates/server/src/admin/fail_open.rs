//! `/v1/fail-open`: shows, begins and ends fail-open orders.
//!
//! An *order* is an operator's instruction to one region: while cut off from the other regions, it admits
//! requests beyond its own part of a limit. Giving an order needs no Raft quorum.

use super::access::Access;
use super::handler::{bad_request, checked_reason, read, reason_schema, refusal, requester};
use super::source::ApplyError;
use crate::json;
use crate::problem::Problem;
use crate::state::FailOpenState;
use axum::extract::{ConnectInfo, State};
use axum::http::HeaderMap;
use axum::routing::{get, post};
use axum::{Json, Router};
use bytes::Bytes;
use futures::future::BoxFuture;
use schemars::JsonSchema;
use serde::Deserialize;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// The longest duration of a fail-open order, so that a forgotten order ends by itself.
pub const FAIL_OPEN_MAX: Duration = Duration::from_secs(24 * 3_600);

/// The operations on fail-open orders that the daemon implements for these routes.
pub trait FailOpenSource: Send + Sync + 'static {
    fn fail_open_state(&self) -> FailOpenState;

    /// Begins or ends a fail-open order, and returns the orders that are then in force.
    fn order(&self, request: FailOpenRequest) -> BoxFuture<'_, Result<FailOpenState, ApplyError>>;
}

/// A request to begin or end a fail-open order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailOpenRequest {
    /// The policy that the order is for. `None` means all policies.
    pub policy: Option<String>,
    /// How long the order lasts. `None` ends the order.
    pub length: Option<Duration>,
    pub by: String,
    pub reason: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct BeginFailOpen {
    /// How long the order lasts.
    #[serde(deserialize_with = "json::unsigned")]
    #[schemars(range(min = 1, max = FAIL_OPEN_MAX.as_secs()))]
    seconds: u64,
    /// One policy in place of all.
    policy: Option<String>,
    #[schemars(schema_with = "reason_schema")]
    reason: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct EndFailOpen {
    /// The order for this policy in place of all orders.
    policy: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "optional_reason_schema")]
    reason: Option<String>,
}

fn optional_reason_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
    let mut schema = reason_schema(generator);
    schema.insert("type".into(), serde_json::json!(["string", "null"]));
    schema
}

/// The axum state of the fail-open handlers.
type Daemon = State<(Arc<dyn FailOpenSource>, Access)>;

/// A member's routes for fail-open orders, to pass to [`router`](super::router).
pub fn routes(source: Arc<dyn FailOpenSource>, access: Access) -> Router {
    Router::new()
        .route("/v1/fail-open", get(show).post(begin))
        .route("/v1/fail-open/end", post(end))
        .with_state((source, access))
}

async fn show(State((source, _)): Daemon) -> Json<FailOpenState> {
    Json(source.fail_open_state())
}

async fn begin(
    State((source, access)): Daemon,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<FailOpenState>, Problem> {
    access.check(peer.ip(), &headers)?;
    let BeginFailOpen { seconds, policy, reason } = read(&body, r#"{"seconds": 3600, "reason": "why"}"#)?;
    let length = Duration::from_secs(seconds);
    if length.is_zero() || length > FAIL_OPEN_MAX {
        return Err(bad_request(format!("`seconds` is {seconds}; give 1 to {}", FAIL_OPEN_MAX.as_secs())));
    }
    let (by, reason) = (requester(&access, peer, &headers), checked_reason(&reason)?);
    let request = FailOpenRequest { policy, length: Some(length), by, reason };
    source.order(request).await.map(Json).map_err(|error| refusal(&error))
}

async fn end(
    State((source, access)): Daemon,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<FailOpenState>, Problem> {
    access.check(peer.ip(), &headers)?;
    let EndFailOpen { policy, reason } = read(&body, "{}")?;
    let reason = reason.as_deref().map(checked_reason).transpose()?.unwrap_or_default();
    let request = FailOpenRequest { policy, length: None, by: requester(&access, peer, &headers), reason };
    source.order(request).await.map(Json).map_err(|error| refusal(&error))
}
