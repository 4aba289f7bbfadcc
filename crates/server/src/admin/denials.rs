//! `GET /v1/denials`: lists the buckets whose requests were denied, and why. It includes the requests that a
//! shadow policy (one that only observes) would have denied.

use super::buckets::bucket_problem;
use super::customers::{Parameters, TimeRange, parameter, refuse_unknown_parameters};
use super::handler::{AdminState, bad_request};
use crate::problem::Problem;
use crate::state::DenialReport;
use axum::Json;
use axum::extract::{ConnectInfo, Query, State};
use axum::http::HeaderMap;
use quorate_quota::matching::ENTRIES_MAX;
use std::net::SocketAddr;

/// The most buckets in a response if the query has no `limit`.
pub(super) const ROWS_DEFAULT: usize = 100;

/// The query parameters of `GET /v1/denials`.
#[derive(Clone, Debug)]
pub struct DenialQuery {
    pub policy: Option<String>,
    /// A bucket's id in hex.
    pub bucket: Option<String>,
    /// Selects the buckets that have all of these attribute values. Each is a bare value or `key=value`.
    pub tenants: Vec<String>,
    pub range: TimeRange,
    pub limit: usize,
}

impl DenialQuery {
    /// The most buckets in an answer.
    pub const ROWS_MAX: usize = 2_000;
}

pub(super) async fn list(
    State(admin): State<AdminState>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    Query(query): Parameters,
    headers: HeaderMap,
) -> Result<Json<DenialReport>, Problem> {
    refuse_unknown_parameters(&query, &["policy", "bucket", "tenant", "from", "to", "limit"])?;
    let tenants =
        Vec::from_iter(query.iter().filter(|(key, _)| key == "tenant").map(|(_, text)| text.clone()));
    if tenants.len() > ENTRIES_MAX {
        return Err(bad_request(format!("tenant: is there too often; give at most {ENTRIES_MAX} values")));
    }
    if !tenants.is_empty() {
        admin.access.check_lookup(peer.ip(), &headers, |_| true)?;
    }
    let limit = parameter(&query, "limit").map_or(Some(ROWS_DEFAULT), |text| text.parse().ok());
    let limit = limit.filter(|limit| (1..=DenialQuery::ROWS_MAX).contains(limit)).ok_or_else(|| {
        bad_request(format!("limit: is no number of rows; write 1 to {}", DenialQuery::ROWS_MAX))
    })?;
    let [policy, bucket] = ["policy", "bucket"].map(|key| parameter(&query, key).map(str::to_owned));
    let query = DenialQuery { policy, bucket, tenants, range: TimeRange::of(&query)?, limit };
    admin.source.denials(query).await.map(Json).map_err(|error| bucket_problem(&error))
}
