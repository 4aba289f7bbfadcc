//! The gRPC front end: `envoy.service.ratelimit.v3.RateLimitService`, health and reflection.
//!
//! Envoy admits a request after a gRPC error unless `failure_mode_deny` is set. So these cases avoid errors:
//!
//! - With `on_store_failure: deny`, a store outage is answered OVER_LIMIT, with the header
//!   `x-ratelimit-reason: store_unavailable`.
//! - A cost above [`COST_MAX`] is clamped to that value, which no limit admits. (The HTTP API rejects it.)
//!   Costs often come from the very clients that are being limited.
//! - Values may hold any bytes, and a descriptor without entries matches no policy.
//! - A request that is too large to decide is answered OVER_LIMIT.

mod reflection;
mod request;
mod response;
mod unary;

use super::body_limits::{BodyReservation, MESSAGE_MAX};
use super::callers::ConnectionIdentity;
use super::error::ServerError;
use super::ratelimit::Dialect;
use super::span::record_verdict;
use envoy_types::pb::envoy::extensions::common::ratelimit::v3::RateLimitDescriptor;
use envoy_types::pb::envoy::extensions::common::ratelimit::v3::rate_limit_descriptor::RateLimitOverride;
use envoy_types::pb::envoy::service::ratelimit::v3::RateLimitRequest;
use envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_service_server::SERVICE_NAME;
use envoy_types::pb::envoy::r#type::v3::RateLimitUnit;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::HeaderMap;
use http_body_util::Either;
use hyper::body::Incoming;
use quorate_limiter::Decide;
use quorate_limiter::calls::{Call, CallError};
use quorate_limiter::new_buckets::Caller;
use quorate_quota::boxed;
use quorate_quota::limit::{TokenBucket, Unit};
use quorate_quota::matching::{
    COST_MAX, DESCRIPTORS_MAX, Descriptor, ENTRIES_MAX, Request, RequestError, Subject,
};
use quorate_quota::verdict::{HeaderChoice, Verdict};
use quorate_telemetry::metrics::{Protocol, RequestOutcome};
use quorate_telemetry::trace_span;
use quorate_telemetry::{Metrics, trace};
use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tower::Service as _;
use tracing::Instrument as _;
use tracing::field::Empty;

/// The only method of the service.
const METHOD: &str = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";
/// The path prefix of the health service.
const HEALTH: &str = "/grpc.health.v1.Health/";
/// A decision must end a *margin* before the caller's timeout, so that the response can travel back. The
/// margin is the timeout divided by this.
const RESPONSE_MARGIN_DIVISOR: u32 = 8;
/// The least time that is left for the response to travel back. It covers scheduling delays on a busy
/// machine. The margin still never exceeds half the caller's timeout.
const RESPONSE_MARGIN_MIN: Duration = Duration::from_millis(5);
/// The most time that is left for the response to travel back.
const RESPONSE_MARGIN_MAX: Duration = Duration::from_millis(50);

/// Serves the connections of the gRPC listener.
#[derive(Clone, Debug)]
pub struct Grpc<D> {
    /// The handler that decides on behalf of `caller`, the connection's identity. A request whose bearer
    /// token names another caller gets its own copy.
    handler: Arc<RateLimitHandler<D>>,
    caller: Caller,
    /// The gRPC health and reflection services.
    health_and_reflection: Routes,
    identity: Option<ConnectionIdentity>,
}

/// The response body of a rate limit decision (left), or of the health or reflection service (right).
type ReplyBody = Either<unary::UnaryBody, tonic::body::Body>;
type ResponseFuture = BoxFuture<'static, Result<http::Response<ReplyBody>, Infallible>>;

impl<D: Decide> Grpc<D> {
    /// Creates the service. `decide` is the rate limiter, and `header_choice` selects the rate limit headers.
    /// Calls of methods other than `ShouldRateLimit` go to `rest` (see [`health_and_reflection`]).
    #[must_use]
    pub fn new(
        decide: D,
        rest: Routes,
        header_choice: HeaderChoice,
        timeout: Duration,
        metrics: Arc<Metrics>,
    ) -> Self {
        let handler = Arc::new(RateLimitHandler { decide, dialect: None, header_choice, timeout, metrics });
        Self { handler, caller: Caller::ANYONE, health_and_reflection: rest, identity: None }
    }

    /// If `dialect` is set, makes the service answer in the form that envoyproxy/ratelimit does.
    pub(super) fn with_dialect(self, dialect: Option<Arc<Dialect>>) -> Self {
        Self {
            handler: Arc::new(RateLimitHandler { dialect, ..self.handler.on_behalf_of(self.caller) }),
            ..self
        }
    }

    /// Binds the service to one connection's identity.
    #[must_use]
    pub fn for_connection(self, identity: ConnectionIdentity) -> Self {
        let caller = identity.caller();
        let handler = Arc::new(self.handler.on_behalf_of(caller));
        Self { handler, caller, identity: Some(identity), ..self }
    }
}

impl<D: Decide> hyper::service::Service<http::Request<Incoming>> for Grpc<D> {
    type Response = http::Response<ReplyBody>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn call(&self, request: http::Request<Incoming>) -> Self::Future {
        let path = request.uri().path();
        let caller = match self.identity.as_ref().map(|c| c.authenticate(request.headers())) {
            None => Caller::ANYONE,
            Some(Ok(caller)) => caller,
            // Health probes carry no bearer token.
            Some(Err(_)) if path.starts_with(HEALTH) => Caller::ANYONE,
            Some(Err(why)) => {
                self.handler.metrics.unauthenticated(Protocol::Grpc);
                let refused = unary::reply(Err(Status::unauthenticated(why))).map(Either::Left);
                return std::future::ready(Ok(refused)).boxed();
            }
        };
        if path == METHOD {
            let handler = if caller == self.caller {
                Arc::clone(&self.handler)
            } else {
                Arc::new(self.handler.on_behalf_of(caller))
            };
            handler.call(request)
        } else {
            // `Routes` is always ready, so `poll_ready` is not needed.
            let answer = self.health_and_reflection.clone().call(request);
            async move { Ok(answer.await?.map(Either::Right)) }.boxed()
        }
    }
}

/// Builds the gRPC health and reflection services. The health status mirrors `ready`, and becomes
/// `NOT_SERVING` once `stopping` is set.
///
/// # Errors
/// [`ServerError::Reflection`]
pub async fn health_and_reflection(
    mut ready: watch::Receiver<bool>,
    mut stopping: watch::Receiver<bool>,
) -> Result<Routes, ServerError> {
    let (reporter, health) = tonic_health::server::health_reporter();
    let descriptors = reflection::descriptors();
    let configure = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .register_file_descriptor_set(descriptors.clone())
    };
    let routes =
        Routes::new(health).add_service(configure().build_v1()?).add_service(configure().build_v1alpha()?);
    let report = async move |serving: bool| {
        let status = if serving { ServingStatus::Serving } else { ServingStatus::NotServing };
        reporter.set_service_status("", status).await;
        reporter.set_service_status(SERVICE_NAME, status).await;
        // The name that envoyproxy/ratelimit registers.
        reporter.set_service_status("ratelimit", status).await;
    };
    report(*ready.borrow_and_update()).await;
    tokio::spawn(async move {
        loop {
            tokio::select! {
                biased;
                _ = stopping.wait_for(|stop| *stop) => break,
                changed = ready.changed() => if changed.is_err() { break },
            }
            let now = *ready.borrow_and_update();
            report(now).await;
        }
        report(false).await;
    });
    Ok(routes.prepare())
}

/// Decodes and decides an arbitrary message, for fuzzing.
pub async fn fuzz<D: Decide>(bytes: &[u8], decide: &D) -> Result<Vec<u8>, Status> {
    let message = request::decode(unary::message(bytes)?)?;
    let (timeout, metrics) = (Duration::from_secs(1), Arc::new(Metrics::new("fuzz")));
    let header_choice = HeaderChoice::default();
    let handler = RateLimitHandler { decide: decide.clone(), dialect: None, header_choice, timeout, metrics };
    let verdict = handler.decide(&message, None).await?;
    Ok(response::encode(&verdict, message.descriptors.len(), &handler.header_choice))
}

/// The handler of `ShouldRateLimit`.
#[derive(Debug)]
struct RateLimitHandler<D> {
    /// The rate limiter.
    decide: D,
    /// Set if responses take the form of envoyproxy/ratelimit's.
    dialect: Option<Arc<Dialect>>,
    header_choice: HeaderChoice,
    timeout: Duration,
    metrics: Arc<Metrics>,
}

impl<D: Decide> RateLimitHandler<D> {
    /// A copy of the handler whose requests count as those of `caller`.
    fn on_behalf_of(&self, caller: Caller) -> Self {
        let (header_choice, timeout, metrics) =
            (self.header_choice.clone(), self.timeout, Arc::clone(&self.metrics));
        Self {
            decide: self.decide.on_behalf_of(caller),
            dialect: self.dialect.clone(),
            header_choice,
            timeout,
            metrics,
        }
    }

    /// Handles one call. Reads the headers before it creates the call's future, so that the future stays
    /// small.
    fn call(self: Arc<Self>, request: http::Request<Incoming>) -> ResponseFuture {
        let caller = parse_grpc_timeout(request.headers());
        let span = trace::request(request.headers(), || {
            // Names as in OpenTelemetry's semantic conventions for RPC.
            trace_span!(
                "envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit",
                "otel.kind" = "server",
                "rpc.system" = "grpc",
                "rpc.service" = SERVICE_NAME,
                "rpc.method" = "ShouldRateLimit",
                domain = Empty,
                allowed = Empty,
                policy = Empty,
                reason = Empty,
            )
        });
        let limit = caller.map_or(self.timeout, |t| t.min(self.timeout));
        if !unary::is_call(&request) {
            return std::future::ready(Ok(unary::unsupported_media_type().map(Either::Left))).boxed();
        }
        let body = request.into_body();
        boxed(|| async move {
            // Pin in place; otherwise each wrapper would hold a copy of the future.
            let answer = pin!(self.answer(body, caller.map(decision_timeout)));
            let answer = tokio::time::timeout(limit, answer.instrument(span)).await.unwrap_or_else(|_| {
                self.metrics.timed_out(Protocol::Grpc);
                unary::reply(Err(Status::deadline_exceeded("no decision within the caller's deadline")))
            });
            Ok(answer.map(Either::Left))
        })
    }

    /// Reads one call's message, decides it within `deadline`, and encodes the response.
    async fn answer(&self, body: Incoming, deadline: Option<Duration>) -> http::Response<unary::UnaryBody> {
        // Keep the memory reservation to the end, because a large message stays in memory while its request
        // waits for a lease.
        let mut reservation = BodyReservation::empty();
        let received = unary::receive(body, MESSAGE_MAX, &mut reservation).await;
        let decode = |body: bytes::Bytes| request::decode(unary::message(&body)?);
        let mut message = match received.and_then(|body| body.map(decode).transpose()) {
            Ok(Some(message)) => message,
            Ok(None) => {
                let verdict =
                    self.deny_oversized(0, "its message is over 1 MiB, or too many large ones are open");
                return unary::reply(Ok(response::encode(&verdict, 0, &self.header_choice)));
            }
            Err(status) => return unary::reply(Err(status)),
        };
        let began = Instant::now();
        let result = match request::expand_whole_request_entries(&mut message) {
            Ok(()) => self.decide(&message, deadline).await,
            Err(why) => Ok(self.deny_oversized(message.descriptors.len().min(DESCRIPTORS_MAX), why)),
        };
        let answer = match &result {
            Ok(verdict) if verdict.allowed => RequestOutcome::Allowed,
            Ok(_) => {
                // The response has an item per descriptor, so bound them: the request may have been denied
                // for having too many.
                message.descriptors.truncate(DESCRIPTORS_MAX);
                message.descriptors.iter_mut().for_each(|each| each.entries.truncate(ENTRIES_MAX));
                RequestOutcome::Denied
            }
            Err(_) => RequestOutcome::Refused,
        };
        self.metrics.decided(Protocol::Grpc, answer, began.elapsed());
        if let Some(dialect) = &self.dialect {
            return unary::reply(
                result.and_then(|verdict| self.encode_in_dialect(dialect, &message, &verdict)),
            );
        }
        let encode = |verdict| response::encode(&verdict, message.descriptors.len(), &self.header_choice);
        unary::reply(result.map(encode))
    }

    /// Counts and logs a request that is too large to decide, and returns a denial for that many
    /// `descriptors`.
    #[cold]
    fn deny_oversized(&self, descriptors: usize, why: &str) -> Verdict {
        self.metrics.bad_request(Protocol::Grpc);
        quorate_logging::warn!(why, "denied a request that is too large to decide");
        Verdict { allowed: false, ..Verdict::new(Vec::new(), descriptors, false) }
    }

    /// Encodes the verdict in the form that envoyproxy/ratelimit would.
    fn encode_in_dialect(
        &self,
        dialect: &Dialect,
        message: &RateLimitRequest,
        verdict: &Verdict,
    ) -> Result<Vec<u8>, Status> {
        let entries = entries(message);
        let descriptors = descriptors(message, &entries)?;
        let answer = dialect
            .answer((&message.domain, &descriptors, message.hits_addend), verdict)
            .map_err(Status::unavailable)?;
        Ok(response::encode_message(
            &answer,
            verdict,
            dialect.options.uses_region_file_headers.then_some(&self.header_choice),
        ))
    }

    async fn decide(
        &self,
        message: &RateLimitRequest,
        deadline: Option<Duration>,
    ) -> Result<Verdict, Status> {
        let refused = |status: Status| {
            self.metrics.bad_request(Protocol::Grpc);
            status
        };
        let wire = &message.descriptors;
        let entries = entries(message);
        let descriptors = descriptors(message, &entries).map_err(refused)?;
        let cost = cost(u64::from(message.hits_addend.max(1)), false);
        let request = Request { domain: &message.domain, subject: Subject::Descriptors(&descriptors), cost };
        let verdict = match self.decide.call(&request, Call { deadline, ..Call::CHECK }).await {
            Ok(answer) => answer.verdict,
            Err(CallError::Request(
                error @ (RequestError::TooManyCharges
                | RequestError::TooManyReadings
                | RequestError::TooManyDescriptors { .. }
                | RequestError::TooManyEntries { .. }),
            )) => self.deny_oversized(wire.len().min(DESCRIPTORS_MAX), &error.to_string()),
            Err(error) => return Err(refused(Status::invalid_argument(error.to_string()))),
        };
        record_verdict(&message.domain, &verdict);
        Ok(verdict)
    }
}

/// Parses the `grpc-timeout` header: at most 8 digits and a unit (gRPC over HTTP/2, "Timeout"). A malformed
/// header counts as absent.
fn parse_grpc_timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let n: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(n * 3_600)),
        "M" => Some(Duration::from_secs(n * 60)),
        "S" => Some(Duration::from_secs(n)),
        "m" => Some(Duration::from_millis(n)),
        "u" => Some(Duration::from_micros(n)),
        "n" => Some(Duration::from_nanos(n)),
        _ => None,
    }
}

/// How long a decision may take so that the response still arrives within the caller's `timeout`.
fn decision_timeout(timeout: Duration) -> Duration {
    timeout.saturating_sub(
        (timeout / RESPONSE_MARGIN_DIVISOR).clamp(RESPONSE_MARGIN_MIN, RESPONSE_MARGIN_MAX).min(timeout / 2),
    )
}

/// The keys and values of all the request's descriptors, in one list.
#[inline]
fn entries(message: &RateLimitRequest) -> Vec<(&str, &str)> {
    message.descriptors.iter().flat_map(|d| &d.entries).map(|e| (e.key.as_str(), e.value.as_str())).collect()
}

/// Converts the request's descriptors. `entries` is the concatenation of all their entries.
fn descriptors<'a>(
    message: &RateLimitRequest,
    mut entries: &'a [(&'a str, &'a str)],
) -> Result<Vec<Descriptor<'a>>, Status> {
    let descriptor = |(index, wire): (usize, &RateLimitDescriptor)| {
        let limit = match wire.limit.as_ref().map(limit_override) {
            Some(None) => {
                let what = "is none of SECOND (1) to YEAR (6); name the unit";
                return Err(Status::invalid_argument(format!("descriptors[{index}].limit.unit {what}")));
            }
            Some(limit) => limit,
            None => None,
        };
        let hits = wire.hits_addend.as_ref().map(|h| h.value);
        let own = match (hits, wire.is_negative_hits) {
            (Some(hits), negative) => Some(cost(hits, negative)),
            (None, true) => Some(cost(u64::from(message.hits_addend.max(1)), true)),
            (None, false) => None,
        };
        let (mine, rest) = entries.split_at_checked(wire.entries.len()).unwrap_or_default();
        entries = rest;
        Ok(Descriptor { entries: mine, cost: own, limit })
    };
    message.descriptors.iter().enumerate().map(descriptor).collect()
}

/// Converts the limit that Envoy sends with a descriptor to a token bucket. Returns `None` for an unknown
/// time unit.
fn limit_override(wire: &RateLimitOverride) -> Option<TokenBucket> {
    let per = match RateLimitUnit::try_from(wire.unit).ok()? {
        RateLimitUnit::Unknown => return None,
        RateLimitUnit::Second => Unit::Second,
        RateLimitUnit::Minute => Unit::Minute,
        RateLimitUnit::Hour => Unit::Hour,
        RateLimitUnit::Day => Unit::Day,
        RateLimitUnit::Month => Unit::Month,
        RateLimitUnit::Year => Unit::Year,
    };
    let amount = u64::from(wire.requests_per_unit);
    Some(TokenBucket { amount, per, burst: amount })
}

/// Converts Envoy's `hits_addend` to a cost in tokens, clamped to [`COST_MAX`]. A `negative` cost is a
/// refund.
fn cost(hits: u64, negative: bool) -> i64 {
    let cost = i64::try_from(hits).unwrap_or(COST_MAX).min(COST_MAX);
    if negative { -cost } else { cost }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_limiter::Limiter;
    use quorate_store::AnyStore;

    fn size<A, F>(_: fn(A) -> F) -> usize {
        size_of::<F>()
    }

    /// Each call in flight has one such future. At 10 KiB, 200 of them overflow a core's cache and cost a
    /// tenth of the daemon's CPU time. A future is as large as its largest branch, so box rare branches.
    #[test]
    fn the_decision_future_stays_small() {
        type Arguments = (&'static RateLimitHandler<Limiter<AnyStore>>, &'static RateLimitRequest);
        let size = size(|(handler, message): Arguments| handler.decide(message, None));
        assert!(size <= 1_792, "{size} bytes");
    }

    #[test]
    fn parses_grpc_timeout_and_leaves_a_margin() {
        let parsed = |text: &str| {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-timeout", text.parse().unwrap());
            parse_grpc_timeout(&headers)
        };
        assert_eq!(parsed("20m"), Some(Duration::from_millis(20)));
        assert_eq!(parsed("99999999H"), Some(Duration::from_secs(99_999_999 * 3_600)));
        assert_eq!(parsed("1500u"), Some(Duration::from_micros(1_500)));
        for bad in ["", "m", "20", "-5m", "123456789m", "1.5S", "20ms"] {
            assert_eq!(parsed(bad), None, "{bad}");
        }
        assert_eq!(decision_timeout(Duration::from_millis(4)), Duration::from_millis(2));
        assert_eq!(decision_timeout(Duration::from_millis(20)), Duration::from_millis(15));
        assert_eq!(decision_timeout(Duration::from_millis(80)), Duration::from_millis(70));
        assert_eq!(decision_timeout(Duration::from_secs(1)), Duration::from_millis(950));
    }

    #[test]
    fn costs_saturate() {
        assert_eq!(cost(0, false), 0);
        assert_eq!(cost(7, true), -7);
        assert_eq!(cost(u64::MAX, false), COST_MAX);
        assert_eq!(cost(u64::MAX, true), -COST_MAX);
    }
}
