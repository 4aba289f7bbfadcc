//! Trace fields that the HTTP and gRPC front ends share.

use quorate_quota::verdict::{Status, Verdict};
use quorate_telemetry::trace;

/// Records the verdict in the request's span, if the request is traced.
pub fn record_verdict(domain: &str, verdict: &Verdict) {
    if !trace::is_traced() {
        return;
    }
    let span = tracing::Span::current();
    span.record("domain", domain);
    span.record("allowed", verdict.allowed);
    if verdict.status() == Status::Unavailable {
        // Only HTTP answers this case with an error, and only HTTP's span has this field.
        span.record("otel.status_code", "ERROR");
    }
    if let Some(limit) = verdict.binding() {
        span.record("policy", &*limit.policy);
        span.record("reason", limit.reason.name());
    }
}
