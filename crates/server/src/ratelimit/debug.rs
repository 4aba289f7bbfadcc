//! Emulates the debug and metrics listeners of envoyproxy/ratelimit's container. All their endpoints are
//! read-only.

use super::dialect::wire_unit;
use super::stats::{self, Stats};
use super::value_stats::DescriptorValueStats;
use crate::admin;
use crate::error::ServerError;
use crate::listen::bind;
use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::get;
use quorate_config::RatelimitOptions;
use quorate_limiter::Core;
use quorate_quota::policy::Policy;
use quorate_quota::verdict::ReportedQuota;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::task::JoinHandle;

const INDEX: &str =
    "/metrics: metrics for Prometheus\n/rlconfig: the limits in force\n/stats: their counters\n";

/// Starts the listeners and the statsd client. The tasks end after `stopping`.
///
/// # Errors
/// [`ServerError::Bind`]
pub fn start(
    options: &RatelimitOptions,
    core: &Arc<Core>,
    values: &Arc<DescriptorValueStats>,
    stopping: &watch::Receiver<bool>,
) -> Result<Vec<JoinHandle<()>>, ServerError> {
    let stats = Stats { core: Arc::clone(core), values: Arc::clone(values) };
    let debug = Router::new()
        .route("/", get(async || INDEX))
        .route("/metrics", get(metrics))
        .route("/rlconfig", get(limits))
        .route("/stats", get(counters));
    let prometheus =
        options.prometheus.iter().map(|(at, path)| (*at, Router::new().route(path, get(metrics))));
    let mut tasks = Vec::new();
    for (address, routes) in prometheus.chain([(options.debug, debug)]) {
        let serve = admin::serve(bind(address)?, None, routes.with_state(stats.clone()), stopping.clone());
        tasks.push(tokio::spawn(async move {
            if let Err(error) = serve.await {
                quorate_logging::error!(%address, %error, "the listener has failed");
            }
        }));
    }
    let push = |statsd| tokio::spawn(stats::push(stats.clone(), statsd, stopping.clone()));
    tasks.extend(options.statsd.clone().map(push));
    Ok(tasks)
}

async fn metrics(State(stats): State<Stats>) -> impl IntoResponse {
    let text = stats
        .core
        .metrics()
        .encode_plain()
        .map(|own| stats.prometheus() + &own)
        .map_err(|_| StatusCode::INTERNAL_SERVER_ERROR);
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text)
}

async fn counters(State(stats): State<Stats>) -> String {
    stats.counters().iter().map(|(name, count)| format!("{name}: {count}\n")).collect()
}

async fn limits(State(stats): State<Stats>) -> String {
    let mut lines: Vec<String> =
        stats.core.active().policies().filter_map(|active| line(&active.policy)).collect();
    lines.sort();
    lines.concat()
}

/// A policy's line in `/rlconfig`. `None` if the policy comes from a gateway's descriptor that has no
/// `rate_limit`.
fn line(policy: &Policy) -> Option<String> {
    let (limit, rule) = (ReportedQuota::of(&policy.limit), policy.gateway.as_deref());
    (limit.is_some() || rule.is_none_or(|rule| rule.unlimited)).then(|| {
        format!(
            "{}: unit={} requests_per_unit={}, shadow_mode: {}, quota_mode: {}\n",
            stats::full_key(policy),
            limit.and_then(|limit| limit.per).map(wire_unit).unwrap_or_default().as_str_name(),
            limit.map_or(0, |limit| limit.amount),
            policy.shadow,
            rule.is_some_and(|rule| rule.quota_mode),
        )
    })
}
