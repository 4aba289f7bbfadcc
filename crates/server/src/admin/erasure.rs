//! `POST /v1/customers/{name}/erase`: deletes a customer's name from all data that the cluster keeps.

use super::customers::{BackOffice, Parameters, WriteOptions, check_name};
use super::handler::refusal;
use super::subscriptions::with_reason_from_body;
use crate::problem::Problem;
use crate::state::CustomerErased;
use axum::Json;
use axum::extract::{ConnectInfo, Path, Query, State};
use axum::http::HeaderMap;
use bytes::Bytes;
use std::net::SocketAddr;

/// A request to erase one customer's name.
#[derive(Clone, Debug)]
pub struct EraseRequest {
    pub name: String,
    /// The erasure is refused if it would [affect](crate::state::MoneyState::exceed) more than this many
    /// tokens of the customer's credit or unbilled usage.
    pub max_at_stake: u64,
    pub options: WriteOptions,
}

pub(super) async fn erase(
    State(back_office): State<BackOffice>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    Path(name): Path<String>,
    Query(query): Parameters,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<CustomerErased>, Problem> {
    let (options, max_at_stake) = back_office.write_options_and_max_at_stake(peer, query, &headers)?;
    check_name(&name)?;
    let options = with_reason_from_body(&body, options)?;
    let erased = back_office.source.erase(EraseRequest { name, max_at_stake, options }).await;
    erased.map(Json).map_err(|error| refusal(&error))
}
