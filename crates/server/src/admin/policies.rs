//! `/v1/policies`: reads, replaces or rolls back the policies. The ETag is their version.

use super::handler::{
    AdminState, bad_request, checked_reason, expected_version, flag, max_at_stake, refusal, requester,
};
use super::source::PolicyChange;
use crate::problem::Problem;
use crate::state::{PolicyHistory, PolicyVersion};
use axum::Json;
use axum::extract::{ConnectInfo, Path, Query, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use http_body_util::BodyExt as _;
use std::net::SocketAddr;

/// The largest policy file, in bytes.
pub const POLICIES_MAX: usize = quorate_config::yaml::FILE_BYTES_MAX;

pub(super) async fn get(State(admin): State<AdminState>) -> Response {
    let (version, yaml) = admin.source.policies();
    let headers =
        [(header::CONTENT_TYPE, "application/yaml".to_owned()), (header::ETAG, format!("\"{version}\""))];
    (headers, yaml).into_response()
}

pub(super) async fn put(
    State(admin): State<AdminState>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    Query(query): Query<Vec<(String, String)>>,
    headers: HeaderMap,
    body: axum::body::Body,
) -> Result<Response, Problem> {
    let change = read_change(&admin, peer, query, &headers)?;
    let body = http_body_util::Limited::new(body, POLICIES_MAX).collect().await;
    let body = body.map_err(|_| {
        let detail = format!("the body broke off, or is larger than {POLICIES_MAX} bytes");
        Problem::new(StatusCode::PAYLOAD_TOO_LARGE, detail)
    })?;
    let yaml = String::from_utf8(body.to_bytes().into())
        .map_err(|_| Problem::new(StatusCode::BAD_REQUEST, "the body is not UTF-8; send YAML"))?;
    apply(&admin, PolicyChange { yaml, ..change }).await
}

pub(super) async fn history(State(admin): State<AdminState>) -> Json<PolicyHistory> {
    Json(admin.source.history())
}

pub(super) async fn version(
    State(admin): State<AdminState>,
    Path(version): Path<u64>,
) -> Result<Json<PolicyVersion>, Problem> {
    admin.source.policy_version(version).map(Json).map_err(|error| refusal(&error))
}

pub(super) async fn rollback(
    State(admin): State<AdminState>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    Path(version): Path<u64>,
    Query(query): Query<Vec<(String, String)>>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let change = read_change(&admin, peer, query, &headers)?;
    apply(&admin, PolicyChange { restores: Some(version), ..change }).await
}

/// Authorizes a change of the policies, and reads its options from the query and headers. The caller fills in
/// the new policies.
fn read_change(
    admin: &AdminState,
    peer: SocketAddr,
    query: Vec<(String, String)>,
    headers: &HeaderMap,
) -> Result<PolicyChange, Problem> {
    admin.access.check(peer.ip(), headers)?;
    let (flags, others): (Vec<_>, Vec<_>) = query.into_iter().partition(|(key, _)| key == "dry_run");
    if let Some((key, _)) = others.iter().find(|(key, _)| key != "reason" && key != "max_at_stake") {
        return Err(bad_request(format!(
            "`{key}` is no parameter; there are dry_run, max_at_stake and reason"
        )));
    }
    let last = |name: &str| others.iter().rfind(|(key, _)| key == name).map(|(_, value)| value.trim());
    let reason = last("reason").filter(|reason| !reason.is_empty());
    Ok(PolicyChange {
        dry_run: flag(&flags, "dry_run")?,
        max_at_stake: max_at_stake(last("max_at_stake"))?,
        expected: expected_version(headers, "/v1/policies")?,
        by: requester(&admin.access, peer, headers),
        reason: reason.map(checked_reason).transpose()?.unwrap_or_default(),
        ..PolicyChange::default()
    })
}

async fn apply(admin: &AdminState, change: PolicyChange) -> Result<Response, Problem> {
    match admin.source.apply(change).await {
        Ok(applied) => {
            let etag = format!("\"{}\"", applied.version);
            Ok(([(header::ETAG, etag)], Json(applied)).into_response())
        }
        Err(error) => Err(refusal(&error)),
    }
}
