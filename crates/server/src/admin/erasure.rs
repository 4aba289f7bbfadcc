//! `POST /v1/customers/{name}/erase`.

use super::customers::{BackOffice, Parameters, WriteOptions, check_name};
use super::handler::refusal;
use super::subscriptions::with_reason_in;
use crate::problem::Problem;
use crate::state::CustomerErased;
use axum::Json;
use axum::extract::{ConnectInfo, Path, Query, State};
use axum::http::HeaderMap;
use bytes::Bytes;
use std::net::SocketAddr;

#[derive(Clone, Debug)]
pub struct EraseRequest {
    pub name: String,
    /// The most tokens that the erasure may [put at stake](crate::state::MoneyState::exceed).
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
    let (options, max_at_stake) = back_office.options_with_stake(peer, query, &headers)?;
    check_name(&name)?;
    let options = with_reason_in(&body, options)?;
    let erased = back_office.source.erase(EraseRequest { name, max_at_stake, options }).await;
    erased.map(Json).map_err(|error| refusal(&error))
}
