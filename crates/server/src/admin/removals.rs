//! `POST /v1/customer-removals`: removes many customers at once. The request is refused if it affects more of
//! their credit, debt or unbilled usage than `max_at_stake` allows.

use super::customers::{BATCH_MAX, BackOffice, Parameters, WriteOptions, check_batch};
use super::handler::{read, refusal};
use crate::problem::Problem;
use crate::state::CustomersRemoved;
use axum::Json;
use axum::extract::{ConnectInfo, Query, State};
use axum::http::HeaderMap;
use bytes::Bytes;
use schemars::JsonSchema;
use serde::Deserialize;
use std::net::SocketAddr;

/// A request to remove several customers, all or none.
#[derive(Clone, Debug)]
pub struct RemovalRequest {
    pub names: Vec<String>,
    /// The removal is refused if it would [affect](crate::state::MoneyState::exceed) more than this many
    /// tokens of the customers' money.
    pub max_at_stake: u64,
    pub options: WriteOptions,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Removals {
    #[schemars(length(max = BATCH_MAX))]
    names: Vec<String>,
}

pub(super) async fn remove(
    State(back_office): State<BackOffice>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    Query(query): Parameters,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<CustomersRemoved>, Problem> {
    let (options, max_at_stake) = back_office.write_options_and_max_at_stake(peer, query, &headers)?;
    let Removals { names } = read(&body, r#"{"names": ["acme"]}"#)?;
    check_batch("#/names", names.len())?;
    let removed = back_office.source.remove(RemovalRequest { names, max_at_stake, options }).await;
    removed.map(Json).map_err(|error| refusal(&error))
}
