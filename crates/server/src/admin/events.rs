//! `GET /v1/events`: streams the daemon's state and its operational events to the console, as server-sent
//! events.

use super::handler::AdminState;
use crate::problem::Problem;
use crate::state::DaemonState;
use axum::body::{Body, Bytes};
use axum::extract::{ConnectInfo, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::StreamExt as _;
use serde_json::Value;
use std::convert::Infallible;
use std::future::ready;
use std::net::SocketAddr;

/// The JSON document that `/v1/events` streams: the daemon's state without its request counters, this
/// region's buckets, the events and the traffic history. Events are sent as separate messages, and clients
/// fetch the rest from `/v1/state`.
#[must_use]
pub fn document(state: &DaemonState) -> Value {
    let mut document = serde_json::to_value(state).unwrap_or_default();
    if let Some(fields) = document.as_object_mut() {
        for omitted in ["events", "history", "buckets", "buckets_more", "uptime_ms"] {
            fields.remove(omitted);
        }
        let policies = fields.get_mut("policies").and_then(Value::as_array_mut);
        for policy in policies.into_iter().flatten().filter_map(Value::as_object_mut) {
            policy.retain(|field, _| !["admitted", "denied", "would_deny"].contains(&field.as_str()));
        }
    }
    document
}

pub(super) async fn stream(
    State(admin): State<AdminState>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let feed = admin.source.feed();
    let last = headers.get("last-event-id").and_then(|id| id.to_str().ok());
    let Some(stream) = feed.subscribe(last) else {
        let detail =
            format!("{} consoles are open on this daemon already; close one", super::feed::STREAMS_MAX);
        return Err(Problem::new(StatusCode::SERVICE_UNAVAILABLE, detail));
    };
    // The daemon publishes nothing while there are no readers, so the document may be stale.
    feed.publish(document(&admin.source.state().await));
    let fields = [
        (header::CONTENT_TYPE, "text/event-stream"),
        (header::CACHE_CONTROL, "no-store"),
        // Otherwise nginx buffers events until it has a full page.
        (header::HeaderName::from_static("x-accel-buffering"), "no"),
    ];
    // End the stream once the client's token is no longer valid.
    let stream = stream.take_while(move |_| ready(admin.access.check_read(peer.ip(), &headers).is_ok()));
    let body = Body::from_stream(stream.map(Ok::<Bytes, Infallible>));
    Ok((fields, body).into_response())
}
