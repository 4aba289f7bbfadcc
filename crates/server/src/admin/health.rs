//! The admin routes that every kind of daemon serves: health, readiness, metrics, the log filter and the
//! OpenAPI document.

use super::access::{self, Access};
use super::source::{HealthSource, MetricsFormat};
use super::{log_filter, operations};
use crate::openapi;
use crate::problem::Problem;
use crate::state::{Degradation, Readiness};
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Json, Router};
use std::sync::Arc;

type Source = State<Arc<dyn HealthSource>>;

/// Builds the router for [`serve`](super::serve): the common routes, the `role_routes` of this kind of
/// daemon, and the access checks around both.
pub fn router(source: Arc<dyn HealthSource>, role_routes: Router, access: Access) -> Router {
    Router::new()
        .route("/healthz", get(|| async { "ok\n" }))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics))
        .route(
            openapi::PATH,
            get(|| async { ([(header::CONTENT_TYPE, openapi::JSON)], &**operations::DOCUMENT) }),
        )
        .route("/v1/log-filter", get(log_filter::get).put(log_filter::put).with_state(access.clone()))
        .with_state(source)
        .merge(role_routes)
        .layer(from_fn_with_state(access.clone(), access::authorize_reads))
        .layer(from_fn_with_state(access, access::check_host))
}

/// Answers `/readyz`. With `?serving`, a daemon that still answers requests counts as ready, even in a fault
/// of its whole region such as a Redis outage. With `?quorum`, a daemon that can get no leases is not ready.
/// Other parameters are ignored.
async fn readyz(State(source): Source, uri: Uri) -> Response {
    let (mut reasons, degraded) = (source.not_ready(), source.degraded());
    if has_flag(&uri, "serving") && source.is_serving() {
        reasons.clear();
    }
    if has_flag(&uri, "quorum") {
        reasons.extend(degraded.iter().filter(|d| d.cause == Degradation::QUORUM).map(|d| d.detail.clone()));
    }
    let ready = reasons.is_empty();
    let status = if ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, Json(Readiness { ready, witness: source.is_witness(), reasons, degraded })).into_response()
}

fn has_flag(uri: &Uri, name: &str) -> bool {
    let mut parameters = uri.query().unwrap_or_default().split('&');
    parameters.any(|parameter| matches!(parameter.strip_prefix(name), Some("" | "=1" | "=true")))
}

async fn metrics(State(source): Source, headers: HeaderMap) -> Result<Response, Problem> {
    let failed = |_| Problem::new(StatusCode::INTERNAL_SERVER_ERROR, "the metrics could not be written");
    let format = MetricsFormat::wanted(&headers);
    let text = source.metrics(format).map_err(failed)?;
    Ok(([(header::CONTENT_TYPE, format.content_type()), (header::VARY, "accept")], text).into_response())
}
