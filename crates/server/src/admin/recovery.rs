//! The endpoints with which an operator finishes a recovery or an upgrade.
//!
//! `/v1/withheld` lists or gives back the tokens that quotas count as spent after a data loss or a change.
//! `/v1/gaps` closes the periods for which usage may be missing. `/v1/clock` sets the cluster's agreed time
//! back after wrong clocks. `/v1/upgrade` turns a new release's features on.

use super::handler::{AdminState, checked_reason, flag, read, reason_schema, refusal, requester};
use super::source::{EndGapsRequest, GiveBackRequest, SetBackRequest};
use crate::problem::Problem;
use crate::state::{GapsEnded, GivenBack, TimeSetBack, UpgradeStep, WithheldList};

use axum::Json;
use axum::extract::{ConnectInfo, Query, State};
use axum::http::HeaderMap;
use bytes::Bytes;
use schemars::JsonSchema;
use serde::Deserialize;
use std::net::SocketAddr;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct GiveBack {
    /// One quota in place of all.
    policy: Option<String>,
    #[schemars(schema_with = "reason_schema")]
    reason: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct SetBack {
    #[schemars(schema_with = "reason_schema")]
    reason: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct EndGaps {
    /// The region whose silent replicas have stopped.
    region: String,
    #[schemars(schema_with = "reason_schema")]
    reason: String,
}

pub(super) async fn withheld(State(admin): State<AdminState>) -> Json<WithheldList> {
    Json(WithheldList { withheld: admin.source.withheld().await })
}

pub(super) async fn give_back(
    State(admin): State<AdminState>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    Query(query): Query<Vec<(String, String)>>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<GivenBack>, Problem> {
    admin.access.check(peer.ip(), &headers)?;
    let GiveBack { policy, reason } = read(&body, r#"{"policy": "NAME", "reason": "why"}"#)?;
    let (reason, dry_run) = (checked_reason(&reason)?, flag(&query, "dry_run")?);
    let request = GiveBackRequest { policy, dry_run, by: requester(&admin.access, peer, &headers), reason };
    admin.source.give_back(request).await.map(Json).map_err(|error| refusal(&error))
}

pub(super) async fn set_back(
    State(admin): State<AdminState>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    Query(query): Query<Vec<(String, String)>>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<TimeSetBack>, Problem> {
    admin.access.check(peer.ip(), &headers)?;
    let SetBack { reason } = read(&body, r#"{"reason": "why"}"#)?;
    let (reason, dry_run) = (checked_reason(&reason)?, flag(&query, "dry_run")?);
    let request = SetBackRequest { dry_run, by: requester(&admin.access, peer, &headers), reason };
    admin.source.set_back(request).await.map(Json).map_err(|error| refusal(&error))
}

pub(super) async fn end_gaps(
    State(admin): State<AdminState>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<GapsEnded>, Problem> {
    admin.access.check(peer.ip(), &headers)?;
    let EndGaps { region, reason } = read(&body, r#"{"region": "NAME", "reason": "why"}"#)?;
    let (reason, by) = (checked_reason(&reason)?, requester(&admin.access, peer, &headers));
    admin
        .source
        .end_gaps(EndGapsRequest { region, by, reason })
        .await
        .map(Json)
        .map_err(|error| refusal(&error))
}

pub(super) async fn finish_upgrade(
    State(admin): State<AdminState>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    headers: HeaderMap,
) -> Result<Json<UpgradeStep>, Problem> {
    admin.access.check(peer.ip(), &headers)?;
    let by = requester(&admin.access, peer, &headers);
    admin.source.finish_upgrade(by).await.map(Json).map_err(|error| refusal(&error))
}
