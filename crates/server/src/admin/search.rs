//! `GET /v1/customer-search`: finds tenants, whether registered as customers or not, by a part of their name.
//! It can also rank them by usage or by denied requests.

use super::customers::{
    BackOffice, PAGE_MAX, Parameters, page_size, parameter, query_problem, refuse_unknown_parameters,
};
use super::handler::bad_request;
use super::source::ApplyError;
use crate::problem::Problem;
use crate::state::CustomerMatches;
use axum::Json;
use axum::extract::{Query, State};

/// The query parameters of `GET /v1/customer-search`.
#[derive(Clone, Debug)]
pub struct CustomerSearch {
    /// A part of the name, matched case-insensitively.
    pub name: String,
    pub plan: Option<String>,
    pub order: SearchOrder,
    /// How many matches to skip, because earlier pages have listed them.
    pub skip: usize,
    pub limit: usize,
}

impl CustomerSearch {
    /// Pagination ends after this many matches: `skip` must be below it.
    pub const DEPTH_MAX: usize = PAGE_MAX;
}

/// The sort order of a customer search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SearchOrder {
    /// Sorts by name. An exact match of the searched name comes first.
    Name,
    /// The customer that has used the largest fraction of a current quota comes first.
    Used,
    /// The customer with the most denied requests in the last 24 hours comes first.
    Denied,
}

/// A prepared search that holds a copy of its data. Calling it may scan all customers and all usage.
pub type PreparedSearch = Box<dyn FnOnce() -> Result<CustomerMatches, ApplyError> + Send>;

pub(super) async fn find(
    State(back_office): State<BackOffice>,
    Query(query): Parameters,
) -> Result<Json<CustomerMatches>, Problem> {
    refuse_unknown_parameters(&query, &["name", "plan", "sort", "after", "limit"])?;
    let order = match parameter(&query, "sort") {
        None | Some("name") => SearchOrder::Name,
        Some("used") => SearchOrder::Used,
        Some("denied") => SearchOrder::Denied,
        Some(_) => return Err(bad_request("sort: is unknown; write name, used or denied".into())),
    };
    let skip = parameter(&query, "after").map_or(Some(0), |after| after.parse().ok());
    let skip = skip
        .filter(|skip| *skip < CustomerSearch::DEPTH_MAX)
        .ok_or_else(|| bad_request("after: is no cursor; send the `next` of the last page".into()))?;
    let [name, plan] = ["name", "plan"].map(|key| parameter(&query, key).map(str::to_owned));
    let search =
        CustomerSearch { name: name.unwrap_or_default(), plan, order, skip, limit: page_size(&query)? };
    let scan = back_office.source.search(search).await;
    back_office.scan(scan).await?.map(Json).map_err(|error| query_problem(&error))
}
