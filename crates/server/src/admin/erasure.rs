//! `POST /v1/customers/{name}/erase`.

use super::customers::{BackOffice, Parameters, WriteOptions, check_name, only, parameter};
use super::handler::{max_at_stake, read_fields, refusal};
use super::subscriptions::optional_reason;
use crate::problem::Problem;
use crate::state::CustomerErased;
use axum::Json;
use axum::extract::{ConnectInfo, Path, Query, State};
use axum::http::HeaderMap;
use bytes::Bytes;
use serde::Deserialize;
use std::net::SocketAddr;

#[derive(Clone, Debug)]
pub struct EraseRequest {
    pub name: String,
    /// The most tokens that the erasure may [put at stake](crate::state::MoneyState::exceed).
    pub max_at_stake: u64,
    pub options: WriteOptions,
}

/// The other actions take their reason in a body, so this one does too.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Body {
    reason: String,
}

pub(super) async fn erase(
    State(office): State<BackOffice>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    Path(name): Path<String>,
    Query(mut query): Parameters,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<CustomerErased>, Problem> {
    office.access.check_back_office(peer.ip(), &headers)?;
    only(&query, &["dry_run", "max_at_stake", "reason"])?;
    check_name(&name)?;
    let max_at_stake = max_at_stake(parameter(&query, "max_at_stake"))?;
    query.retain(|(key, _)| key != "max_at_stake");
    let mut options = office.write_options(peer, &query, &headers)?;
    let Body { reason } =
        if body.is_empty() { Body::default() } else { read_fields(&body, r#"{"reason": "why"}"#)? };
    options.reason = optional_reason(&reason)?.unwrap_or(options.reason);
    let erased = office.source.erase(EraseRequest { name, max_at_stake, options }).await;
    erased.map(Json).map_err(|error| refusal(&error))
}
