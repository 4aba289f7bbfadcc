//! Trace spans: sampling, and the propagation of trace context.
//!
//! A caller's W3C `traceparent` header decides whether its request is traced. Without one,
//! `telemetry.sampling` decides. An untraced request creates no spans: [`request`] and [`child`] return a
//! disabled one. Spans never carry descriptor values.
//!
//! If a traced request waits for a lease, the work of getting that lease joins its trace, across regions. A
//! [`SpanLink`] travels with the bucket's demand to the task that requests leases, and a `traceparent` header
//! from there to the Raft leader. The replicated log holds no trace context.

use http::HeaderMap;
use opentelemetry::Context;
use opentelemetry::propagation::{Extractor, TextMapPropagator as _};
use opentelemetry::trace::{SpanContext, TraceContextExt as _, TraceState};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use std::collections::HashMap;
use std::str::FromStr as _;
use std::sync::atomic::{AtomicU32, Ordering};
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt as _;

/// The target of all trace spans and nothing else. It is a literal, so it does not depend on the crate's
/// name.
pub const TARGET: &str = "quorate::trace";
/// The header that carries the context (W3C Trace Context, section 3.2), over HTTP and as gRPC metadata.
pub const PARENT_HEADER: &str = "traceparent";
/// The header that carries vendor-specific data (section 3.3).
const STATE_HEADER: &str = "tracestate";
/// A longer `tracestate` is dropped. Section 3.3.1.5 asks for at least 512 characters.
const STATE_BYTES_MAX: usize = 512;
/// The most traces that the span of one batched step is linked to.
pub const LINKED_SPANS_MAX: usize = 8;

/// The value of [`SAMPLING_PPM`] while tracing is disabled.
const OFF: u32 = u32::MAX;
/// The sampling rate, in parts per million, that traces every request.
const ALL_PPM: u32 = 1_000_000;

/// The sampling rate for requests that carry no trace context, or [`OFF`].
static SAMPLING_PPM: AtomicU32 = AtomicU32::new(OFF);

/// Enables tracing for the whole process.
pub(super) fn enable(sampling_ppm: u32) {
    SAMPLING_PPM.store(sampling_ppm.min(ALL_PPM), Ordering::Relaxed);
}

/// Whether this process exports traces.
#[must_use]
pub fn is_enabled() -> bool {
    SAMPLING_PPM.load(Ordering::Relaxed) != OFF
}

/// Creates an exported span as a child of the current one: `trace_span!("name", field = value)`.
#[macro_export]
macro_rules! trace_span {
    ($name:literal $(, $($fields:tt)*)?) => {
        tracing::info_span!(target: $crate::trace::TARGET, $name $(, $($fields)*)?)
    };
}

/// A span's context, which lets later work or another task join its trace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpanLink(SpanContext);

/// The span of a caller's request. Calls `make` only if the request is sampled.
pub fn request(headers: &HeaderMap, make: impl FnOnce() -> Span) -> Span {
    let sampling = SAMPLING_PPM.load(Ordering::Relaxed);
    if sampling == OFF {
        return Span::none();
    }
    match parent(headers) {
        Some(parent) if parent.0.is_sampled() => with_parent(&parent, make()),
        Some(_) => Span::none(),
        None if sample(sampling) => make(),
        None => Span::none(),
    }
}

/// The span of a call from another region. Calls `make` only if that region traces the call.
pub fn from_peer(headers: &HeaderMap, make: impl FnOnce() -> Span) -> Span {
    if !is_enabled() {
        return Span::none();
    }
    match parent(headers) {
        Some(parent) if parent.0.is_sampled() => with_parent(&parent, make()),
        _ => Span::none(),
    }
}

/// A child of the current span. Calls `make` only within a trace.
pub fn child(make: impl FnOnce() -> Span) -> Span {
    if is_traced() { make() } else { Span::none() }
}

/// The span of a step that serves several requests at once. `causes` are those requests' spans: the new span
/// is a child of the first, and is linked to the others. If there are none, the sampling rate decides whether
/// to trace.
pub fn child_of_batch(causes: &[SpanLink], make: impl FnOnce() -> Span) -> Span {
    let sampling = SAMPLING_PPM.load(Ordering::Relaxed);
    if sampling == OFF {
        return Span::none();
    }
    let Some((first, others)) = causes.split_first() else {
        return if sample(sampling) { make() } else { Span::none() };
    };
    let span = with_parent(first, make());
    for other in others.iter().take(LINKED_SPANS_MAX) {
        span.add_link(other.0.clone());
    }
    span
}

/// A child of the span that `cause` identifies.
pub fn caused_by(cause: &SpanLink, make: impl FnOnce() -> Span) -> Span {
    if is_enabled() { with_parent(cause, make()) } else { Span::none() }
}

/// The context of the current span, if it is sampled.
#[must_use]
pub fn current_span_link() -> Option<SpanLink> {
    is_traced().then(|| span_link_of(&Span::current())).flatten()
}

/// The context of `span`, if it is sampled.
#[must_use]
pub fn span_link_of(span: &Span) -> Option<SpanLink> {
    if span.is_disabled() {
        return None;
    }
    let context = span.context().span().span_context().clone();
    context.is_sampled().then_some(SpanLink(context))
}

/// The `traceparent` value that continues the current trace in another region.
#[must_use]
pub fn traceparent() -> Option<String> {
    let SpanLink(context) = current_span_link()?;
    let context = Context::new().with_remote_span_context(context);
    let mut headers = HashMap::new();
    TraceContextPropagator::new().inject_context(&context, &mut headers);
    headers.remove(PARENT_HEADER)
}

/// Whether the current span belongs to a trace.
#[must_use]
pub fn is_traced() -> bool {
    is_enabled() && Span::current().metadata().is_some_and(|metadata| metadata.target() == TARGET)
}

fn with_parent(cause: &SpanLink, span: Span) -> Span {
    // Without the OpenTelemetry layer this fails, and the span is not exported anyway.
    let _ = span.set_parent(Context::new().with_remote_span_context(cause.0.clone()));
    span
}

fn sample(sampling_ppm: u32) -> bool {
    sampling_ppm > 0 && rand::random_range(0..ALL_PPM) < sampling_ppm
}

/// The caller's span context. A malformed or repeated header counts as absent, so a new trace may start here.
fn parent(headers: &HeaderMap) -> Option<SpanLink> {
    let mut values = headers.get_all(PARENT_HEADER).iter();
    let (only, None) = (values.next()?, values.next()) else { return None };
    let parent = parse_traceparent(only.to_str().ok()?.trim())?;
    let state = if parent.is_sampled() { state(headers) } else { TraceState::default() };
    Some(SpanLink(SpanContext::new(parent.trace_id(), parent.span_id(), parent.trace_flags(), true, state)))
}

fn parse_traceparent(value: &str) -> Option<SpanContext> {
    if !has_valid_syntax(value) {
        return None;
    }
    let context = TraceContextPropagator::new().extract_with_context(&Context::new(), &Traceparent(value));
    Some(context.span().span_context().clone()).filter(SpanContext::is_valid)
}

/// Whether a `traceparent` value has four fixed-width fields in lower-case hex. Only versions after 00 may
/// have more fields (W3C Trace Context, section 3.2.2).
///
/// OpenTelemetry's propagator alone would also accept short fields, signs and a trailing dash.
fn has_valid_syntax(value: &str) -> bool {
    let is_hex = |field: &str| field.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    let mut fields = value.split('-');
    [2, 32, 16, 2].into_iter().all(|width| fields.next().is_some_and(|f| f.len() == width && is_hex(f)))
        && (fields.next().is_none() || !value.starts_with("00"))
}

/// Presents one `traceparent` value to the propagator.
struct Traceparent<'v>(&'v str);

impl Extractor for Traceparent<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        (key == PARENT_HEADER).then_some(self.0)
    }

    fn keys(&self) -> Vec<&str> {
        vec![PARENT_HEADER]
    }
}

/// Joins all `tracestate` headers into one list (section 3.3.1).
fn state(headers: &HeaderMap) -> TraceState {
    let all: Vec<&str> =
        headers.get_all(STATE_HEADER).iter().filter_map(|value| value.to_str().ok()).collect();
    let all = all.join(",");
    if all.is_empty() || all.len() > STATE_BYTES_MAX {
        return TraceState::default();
    }
    TraceState::from_str(&all).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";

    #[test]
    fn traceparent_parsing_follows_w3c() {
        let read = |text: &str| {
            parse_traceparent(text)
                .map(|c| (c.trace_id().to_string(), c.span_id().to_string(), c.is_sampled()))
        };
        let good = |sampled| Some((TRACE.to_owned(), "b7ad6b7169203331".to_owned(), sampled));
        assert_eq!(read(&format!("00-{TRACE}-b7ad6b7169203331-01")), good(true));
        assert_eq!(read(&format!("00-{TRACE}-b7ad6b7169203331-00")), good(false));
        assert_eq!(read(&format!("00-{TRACE}-b7ad6b7169203331-03")), good(true), "other flags are left out");
        assert_eq!(read(&format!("42-{TRACE}-b7ad6b7169203331-01-more")), good(true), "a later version");
        for bad in [
            "",
            "00",
            &format!("00-{TRACE}-b7ad6b7169203331"),
            &format!("00-{TRACE}-b7ad6b7169203331-01-more"),
            &format!("ff-{TRACE}-b7ad6b7169203331-01"),
            &format!("00-{TRACE}-b7ad6b716920333-01"),
            &format!("00-{}-b7ad6b7169203331-01", TRACE.to_uppercase()),
            &format!("00-{}-b7ad6b7169203331-01", "0".repeat(32)),
            &format!("00-{TRACE}-0000000000000000-01"),
            &format!("00-{TRACE}-b7ad6b7169203331-0g"),
            &format!("00-{TRACE}-b7ad6b7169203331-01-"),
            &format!("00-{TRACE}-b7ad6b7169203331-+1"),
            &format!("0-{TRACE}-b7ad6b7169203331-01"),
            &format!("0A-{TRACE}-b7ad6b7169203331-01"),
        ] {
            assert_eq!(read(bad), None, "{bad}");
        }
    }

    #[test]
    fn a_repeated_traceparent_and_an_oversized_tracestate_are_ignored() {
        let mut headers = HeaderMap::new();
        let value = format!("00-{TRACE}-b7ad6b7169203331-01");
        headers.append(PARENT_HEADER, value.parse().unwrap());
        headers.append(STATE_HEADER, "a=1,b=2".parse().unwrap());
        assert_eq!(parent(&headers).unwrap().0.trace_state().header(), "a=1,b=2");
        headers.append(STATE_HEADER, format!("c={}", "x".repeat(STATE_BYTES_MAX)).parse().unwrap());
        assert_eq!(parent(&headers).unwrap().0.trace_state().header(), "");
        headers.append(PARENT_HEADER, value.parse().unwrap());
        assert_eq!(parent(&headers), None);
    }

    #[test]
    fn no_span_is_created_while_tracing_is_disabled() {
        let never = || panic!("a span was made");
        assert!(request(&HeaderMap::new(), never).is_none());
        assert!(child(never).is_none());
        assert!(child_of_batch(&[], never).is_none());
        assert_eq!(traceparent(), None);
    }
}
