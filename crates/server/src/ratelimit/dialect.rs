//! Builds responses in the form that envoyproxy/ratelimit gives them. That compatibility mode is called the
//! *dialect*.

use super::metadata;
use super::value_stats::DescriptorValueStats;
use envoy_types::pb::envoy::config::core::v3::HeaderValue;
use envoy_types::pb::envoy::service::ratelimit::v3::RateLimitResponse;
use envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_response::rate_limit::Unit as WireUnit;
use envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_response::{
    Code, DescriptorStatus, RateLimit,
};
use envoy_types::pb::google::protobuf::Duration;
use quorate_config::RatelimitOptions;
use quorate_quota::limit::{Period, Unit};
use quorate_quota::verdict::{DescriptorVerdict, Header, LimitVerdict, Reason, Status, Verdict};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::watch;

/// The settings for answering as envoyproxy/ratelimit does, shared by the HTTP and gRPC front ends.
#[derive(Debug)]
pub struct Dialect {
    pub options: Arc<RatelimitOptions>,
    ready: watch::Receiver<bool>,
    /// Whether a health check has ever found the daemon ready.
    was_ready: AtomicBool,
    draining: Arc<AtomicBool>,
    /// The hit counters by descriptor value.
    values: Arc<DescriptorValueStats>,
}

impl Dialect {
    /// Creates the dialect. `ready` tracks the daemon's readiness, and `draining` is set when it begins to
    /// shut down.
    #[must_use]
    pub fn new(
        options: Arc<RatelimitOptions>,
        ready: watch::Receiver<bool>,
        draining: Arc<AtomicBool>,
        values: Arc<DescriptorValueStats>,
    ) -> Self {
        Self { options, ready, was_ready: AtomicBool::new(false), draining, values }
    }

    /// Whether `/healthcheck` reports OK. Gateways also use it as a liveness probe, and admit every request
    /// while the rate limiter's pods restart. So a daemon in a cluster stays healthy once it has been ready,
    /// unless the operator ties its health to Redis.
    fn is_healthy(&self) -> bool {
        let is_ready = *self.ready.borrow();
        let was_ready = self.was_ready.fetch_or(is_ready, Ordering::Relaxed);
        let stays_healthy = !self.options.standalone && !self.options.health_needs_redis;
        !self.draining.load(Ordering::Relaxed) && (is_ready || was_ready && stays_healthy)
    }

    /// The answer of `/healthcheck`.
    pub fn health(&self) -> http::Response<http_body_util::Full<bytes::Bytes>> {
        let (status, text) = if self.is_healthy() {
            (http::StatusCode::OK, "OK")
        } else {
            (http::StatusCode::INTERNAL_SERVER_ERROR, "not ready; the log says why")
        };
        let mut response = http::Response::new(text.into());
        *response.status_mut() = status;
        response
    }

    /// Counts the request in the statistics by descriptor value, and builds its response from the verdict.
    ///
    /// # Errors
    /// The daemon runs standalone (without a cluster) and cannot decide. The error makes Envoy apply its own
    /// failure mode.
    pub fn answer(
        &self,
        request: metadata::SentRequest<'_>,
        verdict: &Verdict,
    ) -> Result<RateLimitResponse, &'static str> {
        self.values.count(request, verdict);
        let options = &*self.options;
        if options.standalone && !options.shadow_mode && verdict.status() == Status::Unavailable {
            return Err(if verdict.undecided {
                "no configuration or no Redis yet"
            } else {
                "Redis is unavailable"
            });
        }
        let explanation = verdict.explanation.as_ref().filter(|_| !options.shadow_mode);
        // If an outage caused the verdict, name it in a header, unless Quorate's own headers are sent and
        // already do.
        let fault = verdict.fault().filter(|_| !options.shadow_mode && !options.uses_region_file_headers);
        let reason = fault.map(|fault| header((Header::Reason.name().into(), fault.into())));
        Ok(RateLimitResponse {
            overall_code: code(verdict.allowed || options.shadow_mode),
            statuses: verdict.descriptors.iter().map(|descriptor| status(descriptor, verdict)).collect(),
            response_headers_to_add: self.headers(verdict).into_iter().flatten().chain(reason).collect(),
            raw_body: explanation.map(|explanation| explanation.detail.clone().into()).unwrap_or_default(),
            dynamic_metadata: options.dynamic_metadata.then(|| metadata::of_request(request, verdict)),
            ..RateLimitResponse::default()
        })
    }

    fn headers(&self, verdict: &Verdict) -> Option<Vec<HeaderValue>> {
        let names = self.options.headers.as_ref()?;
        let limit = verdict.binding().filter(|limit| !limit.unlimited)?;
        let values =
            [limit.limit.to_string(), remaining(limit).to_string(), reset_seconds(limit).to_string()];
        let known = if limit.is_count_unknown { 1 } else { values.len() };
        Some(names.iter().cloned().zip(values).take(known).map(header).collect())
    }
}

fn header((key, value): (String, String)) -> HeaderValue {
    HeaderValue { key, value, ..HeaderValue::default() }
}

fn status(descriptor: &DescriptorVerdict, verdict: &Verdict) -> DescriptorStatus {
    let bare = DescriptorStatus { code: code(descriptor.allowed), ..DescriptorStatus::default() };
    match descriptor.limit.and_then(|at| verdict.limits.get(at)).filter(|limit| !limit.is_absent()) {
        None => bare,
        Some(limit) if limit.unlimited => DescriptorStatus { limit_remaining: u32::MAX, ..bare },
        Some(limit) if limit.is_count_unknown => {
            let retry = limit.retry_after.map(|_| Duration { seconds: reset_seconds(limit), nanos: 0 });
            DescriptorStatus { duration_until_reset: retry, ..bare }
        }
        Some(limit) => DescriptorStatus {
            current_limit: Some(RateLimit {
                name: limit.gateway.as_ref().map_or(&limit.policy, |rule| &rule.name).to_string(),
                requests_per_unit: limit.limit.try_into().unwrap_or(u32::MAX),
                unit: limit.per.map_or(WireUnit::Unknown, wire_unit).into(),
            }),
            limit_remaining: remaining(limit),
            duration_until_reset: Some(Duration { seconds: reset_seconds(limit), nanos: 0 }),
            ..bare
        },
    }
}

fn code(allowed: bool) -> i32 {
    if allowed { Code::Ok } else { Code::OverLimit }.into()
}

fn remaining(limit: &LimitVerdict) -> u32 {
    if limit.reason == Reason::Ok { limit.remaining.try_into().unwrap_or(u32::MAX) } else { 0 }
}

fn reset_seconds(limit: &LimitVerdict) -> i64 {
    limit.retry_after.unwrap_or(limit.reset).ceil_seconds().max(1)
}

/// Envoy's time unit for a limit's period. A period without such a unit is `Unknown`, and Envoy then reports
/// the limit without a window.
pub fn wire_unit(period: Period) -> WireUnit {
    let seconds = period.seconds();
    let same = |unit: &Unit| period == Period::Calendar(*unit) || unit.seconds() == seconds;
    let Some(unit) = Unit::ALL.into_iter().find(same) else { return WireUnit::Unknown };
    match unit {
        Unit::Second => WireUnit::Second,
        Unit::Minute => WireUnit::Minute,
        Unit::Hour => WireUnit::Hour,
        Unit::Day => WireUnit::Day,
        Unit::Week => WireUnit::Week,
        Unit::Month => WireUnit::Month,
        Unit::Quarter => WireUnit::Unknown,
        Unit::Year => WireUnit::Year,
    }
}
