//! The admin listener: the HTTP port for operators and probes. It serves health, readiness, metrics, state,
//! events, policies, regions, buckets, customers, usage, the audit, the log filter and the web console.
//!
//! A region's *member* is its main daemon, which is a Raft node. A *replica* is a further daemon of the
//! region, which only answers callers.

mod access;
mod audit;
mod buckets;
mod connections;
mod console;
mod customers;
mod denials;
mod erasure;
mod events;
mod fail_open;
mod feed;
mod handler;
mod health;
mod log_filter;
mod operations;
mod policies;
mod recovery;
mod regions;
mod removals;
mod search;
mod source;
mod statements;
mod subscriptions;
mod usage;

pub use access::Access;
pub use audit::AuditQuery;
pub use customers::{
    BATCH_MAX, CustomerEdit, CustomerError, CustomerSource, EditAction, Expected, IMPORT_HEADER, TimeRange,
    TopUpRequest, WriteOptions, routes as customer_routes,
};
pub use denials::DenialQuery;
pub use erasure::EraseRequest;
pub use events::document;
pub use fail_open::{FAIL_OPEN_MAX, FailOpenRequest, FailOpenSource, routes as fail_open_routes};
pub use feed::{Feed, STREAMS_MAX};
pub use handler::OPERATOR_HEADER;
pub use health::router;
pub use policies::POLICIES_MAX;
pub use removals::RemovalRequest;
pub use search::{CustomerSearch, PreparedSearch, SearchOrder};
pub use source::{
    AdminSource, ApplyError, BucketError, EndGapsRequest, GiveBackRequest, HealthSource, MetricsFormat,
    PolicyChange, RegionAction, ResetError, ResetRequest, SetBackRequest,
};
pub use statements::{StatementQuery, StatementScan};
pub use usage::{GAPS_HEADER, STALE_HEADER, UsageQuery, UsageScan};

use super::callers::CallerTls;
use super::connection::ConnectionLimits;
use super::listen::{Accepted, Acceptor};
use super::problem::Problem;
use super::state::{DaemonState, Readiness};
use axum::extract::{ConnectInfo, State};
use axum::http::{HeaderMap, HeaderValue, Request, StatusCode, header};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{any, get};
use axum::{Json, Router};
use connections::{CONNECTIONS_MAX, ConnectionActivity, OpenConnections};
use handler::AdminState;
use hyper_util::service::TowerToHyperService;
use quorate_telemetry::metrics::Protocol;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

/// The most bytes of axum's own error text that are copied into an error response.
const REJECTION_MAX_BYTES: usize = 4 * 1024;
/// How long an admin request may take before it is answered with 504.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// The timeout of requests to `/v1/usage`. It is long because a query may scan tens of millions of usage
/// rows.
const USAGE_TIMEOUT: Duration = Duration::from_secs(600);
/// How long requests in flight may still take when the server stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The routes that only a member (a region's Raft node) serves, to pass to [`router`].
pub fn member_routes(source: Arc<dyn AdminSource>, access: Access) -> Router {
    let state = AdminState { source, access, snapshot_slot: Arc::new(Semaphore::new(1)) };
    Router::new()
        .route("/v1/state", get(daemon_state))
        .route("/v1/policies", get(policies::get).put(policies::put))
        .route("/v1/policies/history", get(policies::history))
        .route("/v1/policies/history/{version}", get(policies::version))
        .route("/v1/policies/rollback/{version}", axum::routing::post(policies::rollback))
        .route("/v1/regions", get(regions::list).post(regions::add))
        .route("/v1/regions/{region}", axum::routing::delete(regions::remove))
        .route("/v1/regions/{region}/{action}", axum::routing::post(regions::act))
        .route("/v1/pauses", get(buckets::pauses))
        .route("/v1/denials", get(denials::list))
        .route("/v1/withheld", get(recovery::withheld))
        .route("/v1/withheld/give-back", axum::routing::post(recovery::give_back))
        .route("/v1/clock/set-back", axum::routing::post(recovery::set_back))
        .route("/v1/gaps/end", axum::routing::post(recovery::end_gaps))
        .route("/v1/upgrade/finish", axum::routing::post(recovery::finish_upgrade))
        .route("/v1/events", get(events::stream))
        .route("/v1/snapshot", get(snapshot))
        .route("/v1/buckets/{policy}", get(buckets::show))
        .route("/v1/buckets/{policy}/reset", axum::routing::post(buckets::reset))
        .route("/v1/buckets/{policy}/set", axum::routing::post(buckets::set))
        .route("/v1/buckets/{policy}/{id}", get(buckets::show_by_id))
        .merge(console::router())
        .with_state(state)
}

/// The routes of a replica, to pass to [`router`]. A replica knows nothing about the cluster, so it answers
/// the member's paths with 421 and the text that `referral` returns.
pub fn replica_routes(referral: impl Fn() -> String + Clone + Send + Sync + 'static) -> Router {
    let misdirected =
        any(move || std::future::ready(Problem::new(StatusCode::MISDIRECTED_REQUEST, referral())));
    Router::new()
        .route("/v1/{*rest}", misdirected.clone())
        .route("/console", misdirected.clone())
        .route("/", misdirected)
}

/// The routes of a daemon that waits to be added to the cluster. `/readyz` and `/v1/state` answer 503, with
/// the reason in `waits_for`.
pub fn waiting_router(waits_for: watch::Receiver<Option<String>>) -> Router {
    let reason = move || waits_for.borrow().clone().unwrap_or_else(|| "the daemon is starting".into());
    let state = {
        let reason = reason.clone();
        move || std::future::ready(Problem::new(StatusCode::SERVICE_UNAVAILABLE, reason()))
    };
    let readyz = move || {
        let why = reason();
        async move {
            let not_ready = Readiness { reasons: vec![why], ..Readiness::default() };
            (StatusCode::SERVICE_UNAVAILABLE, Json(not_ready))
        }
    };
    Router::new()
        .route("/healthz", get(|| async { "ok\n" }))
        .route("/readyz", get(readyz))
        .route("/v1/state", get(state))
}

/// Serves `routes` on the current runtime until `stopping`, then gives requests in flight two seconds to
/// finish.
///
/// # Errors
/// The listener cannot be used.
pub async fn serve(
    listener: TcpListener,
    tls: Option<Arc<CallerTls>>,
    routes: Router,
    stopping: watch::Receiver<bool>,
) -> std::io::Result<()> {
    // One permit above the maximum lets a new connection in, which then closes an old one.
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX + 1));
    let mut connections = OpenConnections::default();
    let mut acceptor = Acceptor::new(listener, Protocol::Admin, permits, stopping.clone())?;
    let routes = routes
        .fallback(not_found)
        .method_not_allowed_fallback(not_allowed)
        .layer(from_fn(rejections_as_problems))
        .layer(from_fn(with_timeout));
    let mut open = JoinSet::new();
    while let Some(accepted) = acceptor.next().await {
        let used = ConnectionActivity::new();
        let routes = routes.clone().layer(from_fn_with_state(used.clone(), connections::count_request));
        connections.add(open.spawn(connection(accepted, tls.clone(), routes, stopping.clone())), used);
        while open.try_join_next().is_some() {}
    }
    let all = async { while open.join_next().await.is_some() {} };
    if tokio::time::timeout(DRAIN_TIMEOUT, all).await.is_err() {
        quorate_logging::debug!(
            connections = open.len(),
            "closing the admin listener's remaining connections"
        );
    }
    Ok(())
}

/// Serves one connection to the admin listener until it closes.
async fn connection(
    accepted: Accepted,
    tls: Option<Arc<CallerTls>>,
    routes: Router,
    stopping: watch::Receiver<bool>,
) {
    let routes = routes.layer(axum::Extension(ConnectInfo(accepted.peer)));
    let limits = ConnectionLimits::default();
    let service = |_| TowerToHyperService::new(routes);
    super::connection::serve(accepted, (tls.as_deref(), None), service, &limits, stopping).await;
}

async fn daemon_state(State(admin): State<AdminState>) -> Json<DaemonState> {
    Json(admin.source.state().await)
}

/// `GET /v1/snapshot`: streams a backup of the replicated state. It needs the same authorization as a change,
/// because a snapshot exposes the whole pool and costs a copy of it in memory.
async fn snapshot(
    State(admin): State<AdminState>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    admin.access.check(peer.ip(), &headers)?;
    let permit = Arc::clone(&admin.snapshot_slot).try_acquire_owned().map_err(|_| {
        Problem::new(StatusCode::SERVICE_UNAVAILABLE, "another copy is being made; try again")
    })?;
    let body = axum::body::Body::from_stream(admin.source.save(permit));
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], body).into_response())
}

async fn with_timeout(request: Request<axum::body::Body>, next: Next) -> Response {
    let limit = if request.uri().path() == "/v1/usage" { USAGE_TIMEOUT } else { REQUEST_TIMEOUT };
    tokio::time::timeout(limit, next.run(request)).await.unwrap_or_else(|_| {
        Problem::new(StatusCode::GATEWAY_TIMEOUT, "no answer in time; the outcome is not known")
            .into_response()
    })
}

/// Converts axum's plain-text rejections, such as a malformed path or query, into a [`Problem`].
async fn rejections_as_problems(request: Request<axum::body::Body>, next: Next) -> Response {
    let response = next.run(request).await;
    let status = response.status();
    let kind = response.headers().get(header::CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
    if !(status.is_client_error() || status.is_server_error()) || !kind.starts_with(b"text/plain") {
        return response;
    }
    let text = axum::body::to_bytes(response.into_body(), REJECTION_MAX_BYTES).await.unwrap_or_default();
    Problem::new(status, String::from_utf8_lossy(&text)).into_response()
}

async fn not_found() -> Problem {
    Problem::new(StatusCode::NOT_FOUND, "there is nothing here")
}

async fn not_allowed() -> Problem {
    Problem::new(StatusCode::METHOD_NOT_ALLOWED, "this method does nothing here")
}
