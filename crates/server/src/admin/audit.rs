//! `GET /v1/audit`: lists the buckets whose remaining tokens differ from their limit minus their recorded
//! usage.

use super::customers::{
    BackOffice, Parameters, page_size, parameter, query_problem, refuse_unknown_parameters,
};
use crate::problem::Problem;
use crate::state::AuditPage;
use axum::Json;
use axum::extract::{Query, State};

/// The query parameters of `GET /v1/audit`, which select one page of buckets to check.
#[derive(Clone, Debug)]
pub struct AuditQuery {
    pub policy: Option<String>,
    /// Checks only this customer's buckets. The name is matched as in a [`UsageQuery`](super::UsageQuery).
    pub customer: Option<String>,
    /// The pagination cursor: the `next` of the previous page.
    pub after: Option<String>,
    /// The most buckets to check.
    pub limit: usize,
}

pub(super) async fn list(
    State(back_office): State<BackOffice>,
    Query(query): Parameters,
) -> Result<Json<AuditPage>, Problem> {
    refuse_unknown_parameters(&query, &["policy", "customer", "after", "limit"])?;
    let [policy, customer, after] =
        ["policy", "customer", "after"].map(|name| parameter(&query, name).map(str::to_owned));
    let page =
        back_office.source.audit(AuditQuery { policy, customer, after, limit: page_size(&query)? }).await;
    page.map(Json).map_err(|error| query_problem(&error))
}
