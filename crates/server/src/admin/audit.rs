//! `/v1/audit`: the buckets whose books do not balance.

use super::customers::{
    BackOffice, Parameters, page_size, parameter, query_problem, refuse_unknown_parameters,
};
use crate::problem::Problem;
use crate::state::AuditPage;
use axum::Json;
use axum::extract::{Query, State};

/// Asks for one page of the audit.
#[derive(Clone, Debug)]
pub struct AuditQuery {
    pub policy: Option<String>,
    /// As in a [`UsageQuery`](super::UsageQuery).
    pub customer: Option<String>,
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
