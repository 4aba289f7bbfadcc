//! `/v1/regions`: lists the cluster's regions, and changes the Raft membership.

use super::handler::{AdminState, flag, read, refusal};
use super::source::{ApplyError, RegionAction};
use crate::problem::Problem;
use crate::state::{RegionStep, RegionsState};
use axum::Json;
use axum::extract::{ConnectInfo, Path, Query, State};
use axum::http::{HeaderMap, StatusCode};
use bytes::Bytes;
use schemars::JsonSchema;
use serde::Deserialize;
use std::net::SocketAddr;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewRegion {
    region: String,
    /// The URL of its peer listener.
    url: String,
    /// A witness votes, but has no share of any limit and serves no callers.
    #[serde(default)]
    witness: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct SetUrl {
    /// The URL of its peer listener.
    url: String,
}

pub(super) async fn list(State(admin): State<AdminState>) -> Json<RegionsState> {
    Json(admin.source.regions())
}

pub(super) async fn add(
    State(admin): State<AdminState>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<RegionStep>, Problem> {
    admin.access.check(peer.ip(), &headers)?;
    let NewRegion { region, url, witness } =
        read(&body, r#"{"region": "NAME", "url": "https://HOST:PORT"}"#)?;
    step(&admin, region, RegionAction::Add { url, witness }).await
}

pub(super) async fn remove(
    State(admin): State<AdminState>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    Path(region): Path<String>,
    Query(query): Query<Vec<(String, String)>>,
    headers: HeaderMap,
) -> Result<Json<RegionStep>, Problem> {
    admin.access.check(peer.ip(), &headers)?;
    let presume_dead = flag(&query, "presume_dead")?;
    step(&admin, region, RegionAction::Remove { presume_dead }).await
}

/// `POST /v1/regions/{region}/{action}`.
pub(super) async fn act(
    State(admin): State<AdminState>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    Path((region, action)): Path<(String, String)>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<RegionStep>, Problem> {
    admin.access.check(peer.ip(), &headers)?;
    let action = match action.as_str() {
        "promote" => RegionAction::Promote,
        "demote" => RegionAction::Demote,
        "take-over" => RegionAction::TakeOver,
        "lead" => RegionAction::Lead,
        "set-url" => {
            let SetUrl { url } = read(&body, r#"{"url": "https://HOST:PORT"}"#)?;
            RegionAction::SetUrl { url }
        }
        other => {
            let detail =
                format!("`{other}` is not an action; use promote, demote, lead, take-over or set-url");
            return Err(Problem::new(StatusCode::NOT_FOUND, detail));
        }
    };
    step(&admin, region, action).await
}

/// Takes the next step of a membership change. The client repeats its request until the step reports `done`.
async fn step(admin: &AdminState, region: String, action: RegionAction) -> Result<Json<RegionStep>, Problem> {
    let step: Result<RegionStep, ApplyError> = admin.source.change_region(region, action).await;
    step.map(Json).map_err(|error| refusal(&error))
}
