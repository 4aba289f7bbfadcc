//! `/v1/customer-search`: finds customers and free users by a part of their name, or ranks them by usage or
//! denials.

use super::customers::{
    BackOffice, PAGE_MAX, Parameters, page_size, parameter, query_problem, refuse_unknown_parameters,
};
use super::handler::bad_request;
use super::source::ApplyError;
use crate::problem::Problem;
use crate::state::CustomerMatches;
use axum::Json;
use axum::extract::{Query, State};

#[derive(Clone, Debug)]
pub struct CustomerSearch {
    /// A part of the name, matched case-insensitively.
    pub name: String,
    pub plan: Option<String>,
    pub order: SearchOrder,
    /// How many matches the earlier pages had.
    pub skip: usize,
    pub limit: usize,
}

impl CustomerSearch {
    /// No page begins after this many matches.
    pub const DEPTH_MAX: usize = PAGE_MAX;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SearchOrder {
    /// The name that was asked for comes first.
    Name,
    /// The largest share of a running quota comes first.
    Used,
    /// The most denied requests in the last 24 hours come first.
    Denied,
}

/// A prepared search that holds a copy of its data. Calling it may scan all customers and all usage.
pub type SearchWalk = Box<dyn FnOnce() -> Result<CustomerMatches, ApplyError> + Send>;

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
