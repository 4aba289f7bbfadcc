//! The HTTP front end: `POST /v1/check`, `/v1/report`, `/v1/progress`, `/v1/settle`, `/v1/acquire`,
//! `/v1/renew`, `/v1/release`, `/v1/pause` and `/v1/explain`, batches of them, `/v1/forward-auth` for
//! proxies, and their OpenAPI document.
//!
//! A *check* asks whether a request may pass, and charges it if so. A *report* charges usage afterwards. A
//! *settlement* replaces a check's estimated cost with the actual one. *Permits* are slots of a concurrency
//! limit, which callers acquire, renew and release. A *pause* blocks a bucket for a time.
//!
//! Every body is parsed as JSON regardless of its content type, so that a plain `curl -d` works.

mod answer;
mod batch;
pub(crate) mod forward_auth;
pub mod offline;
mod operations;
mod path;
mod reply;
mod request;
mod response;

use super::body_limits::{BODY_MAX, BodyReservation};
use super::browser;
use super::callers::ConnectionIdentity;
use super::openapi;
use super::problem::Problem;
use super::ratelimit::{self, Dialect};
use super::span::record_verdict;
use batch::BatchKind;
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Body as _, Incoming};
use quorate_config::ForwardAuth;
use quorate_limiter::Decide;
use quorate_limiter::calls::{Answer, Call, Operation};
use quorate_limiter::new_buckets::Caller;
use quorate_limiter::permits::PermitError;
use quorate_limiter::receipt::Settlement;
use quorate_quota::boxed;
use quorate_quota::matching::Audience;
use quorate_quota::verdict::{HeaderChoice, Verdict};
use quorate_telemetry::metrics::{Protocol, RequestOutcome};
use quorate_telemetry::trace_span;
use quorate_telemetry::{Metrics, trace};
use reply::Reply;
use request::{DecisionBody, PauseBody, PermitBody, SettleBody, parse, receipt_wanted};
use response::{
    forward_auth_response, forward_auth_timeout, json, paused_json, permit_json, permit_problem, too_large,
    undecided,
};
use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tracing::field::Empty;
use tracing::{Instrument as _, Span};

/// The most bytes of request headers if `/v1/forward-auth` is enabled. The limit is raised because proxies
/// pass on their clients' headers.
pub(super) const FORWARDED_HEAD_MAX: usize = 128 * 1024;
/// The most header fields in a request if `/v1/forward-auth` is enabled.
pub(super) const FORWARDED_FIELDS_MAX: usize = 1024;
/// An oversized body is read and discarded up to this many times its limit. Closing the connection while the
/// caller still sends would lose the response.
const BODY_DISCARD_FACTOR: usize = 16;
const USE_POST: &str = "use POST with a JSON body";
const NOTHING_HERE: &str = "there is nothing here; decisions are at POST /v1/check, /v1/checks and /v1/forward-auth, \
                            usage is reported to POST /v1/report, /v1/progress or /v1/settle, permits at POST \
                            /v1/acquire, /v1/renew and /v1/release, and pauses at POST /v1/pause";

/// Serves the connections of the HTTP listener.
#[derive(Clone, Debug)]
pub struct Http<D> {
    /// The handlers that decide on behalf of `caller`, the connection's identity. A request whose bearer
    /// token names another caller gets its own copy.
    endpoints: Arc<Endpoints<D>>,
    caller: Caller,
    identity: Option<ConnectionIdentity>,
}

/// The handlers of the HTTP endpoints, bound to one caller.
#[derive(Debug)]
struct Endpoints<D> {
    /// The rate limiter.
    decide: D,
    /// The client's IP address. It is a field and not an argument, because a future that captures an `IpAddr`
    /// is copied whole for each request, despite `boxed`.
    peer: IpAddr,
    /// Set if the listener emulates envoyproxy/ratelimit.
    dialect: Option<Arc<Dialect>>,
    forward_auth: Option<Arc<ForwardAuth>>,
    header_choice: HeaderChoice,
    timeout: Duration,
    metrics: Arc<Metrics>,
}

impl<D: Decide> Http<D> {
    /// Creates the service. `header_choice` selects the rate limit headers. `timeout` applies once to reading
    /// the body and once to the decision.
    #[must_use]
    pub fn new(
        decide: D,
        forward_auth: Option<Arc<ForwardAuth>>,
        header_choice: HeaderChoice,
        timeout: Duration,
        metrics: Arc<Metrics>,
    ) -> Self {
        let peer = Ipv4Addr::UNSPECIFIED.into();
        let endpoints =
            Endpoints { decide, peer, dialect: None, forward_auth, header_choice, timeout, metrics };
        Self { endpoints: Arc::new(endpoints), caller: Caller::ANYONE, identity: None }
    }

    /// If `dialect` is set, also serves envoyproxy/ratelimit's endpoints `/json` and `/healthcheck`.
    pub(super) fn with_dialect(self, dialect: Option<Arc<Dialect>>) -> Self {
        Self {
            endpoints: Arc::new(Endpoints { dialect, ..self.endpoints.on_behalf_of(self.caller) }),
            ..self
        }
    }

    /// Binds the service to one connection's identity.
    #[must_use]
    pub fn for_connection(self, identity: ConnectionIdentity) -> Self {
        let caller = identity.caller();
        let endpoints =
            Arc::new(Endpoints { peer: identity.address(), ..self.endpoints.on_behalf_of(caller) });
        Self { endpoints, caller, identity: Some(identity) }
    }
}

impl<D: Decide> hyper::service::Service<http::Request<Incoming>> for Http<D> {
    type Response = Response<Full<Bytes>>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn call(&self, mut request: http::Request<Incoming>) -> Self::Future {
        // Health probes carry no bearer token.
        if let Some(dialect) =
            self.endpoints.dialect.as_ref().filter(|_| request.uri().path() == "/healthcheck")
        {
            return std::future::ready(Ok(dialect.health())).boxed();
        }
        let caller = self.identity.as_ref().map_or(Ok(Caller::ANYONE), |c| c.authenticate(request.headers()));
        match caller {
            Ok(caller) => {
                let endpoints = if caller == self.caller {
                    Arc::clone(&self.endpoints)
                } else {
                    // Skip the check against cross-origin requests. A caller with a token is not a foreign
                    // web page, and may just be passing on its client's `Origin`.
                    if request.uri().path() != "/v1/forward-auth" {
                        request.headers_mut().remove(header::ORIGIN);
                    }
                    Arc::new(self.endpoints.on_behalf_of(caller))
                };
                boxed(|| async move { Ok(endpoints.route(request).await) })
            }
            Err(why) => {
                self.endpoints.metrics.unauthenticated(Protocol::Http);
                let mut response = Problem::new(StatusCode::UNAUTHORIZED, why).response();
                let bearer = HeaderValue::from_static("Bearer");
                response.headers_mut().insert(header::WWW_AUTHENTICATE, bearer);
                std::future::ready(Ok(response)).boxed()
            }
        }
    }
}

impl<D: Decide> Endpoints<D> {
    /// A copy of the handlers whose requests count as those of `caller`.
    fn on_behalf_of(&self, caller: Caller) -> Self {
        Self {
            decide: self.decide.on_behalf_of(caller),
            peer: self.peer,
            forward_auth: self.forward_auth.clone(),
            dialect: self.dialect.clone(),
            header_choice: self.header_choice.clone(),
            timeout: self.timeout,
            metrics: Arc::clone(&self.metrics),
        }
    }

    async fn route(&self, request: http::Request<Incoming>) -> Response<Full<Bytes>> {
        let began = Instant::now();
        let result = match (request.uri().path(), request.method()) {
            ("/v1/check", &Method::POST) => {
                let span = span(request.headers(), "POST /v1/check");
                self.decision(request, Operation::Check).instrument(span).await
            }
            ("/v1/report", &Method::POST) => {
                let span = span(request.headers(), "POST /v1/report");
                self.decision(request, Operation::Report).instrument(span).await
            }
            ("/v1/forward-auth", _) => {
                let span = span(request.headers(), "/v1/forward-auth");
                self.forward_auth(request.headers()).instrument(span).await
            }
            ("/v1/acquire", &Method::POST) => {
                let span = span(request.headers(), "POST /v1/acquire");
                self.decision(request, Operation::Acquire).instrument(span).await
            }
            ("/json", _) if self.dialect.is_some() => {
                let span = span(request.headers(), "/json");
                Box::pin(self.envoy_json(request)).instrument(span).await
            }
            ("/v1/settle", &Method::POST) => {
                let span = span(request.headers(), "POST /v1/settle");
                Box::pin(self.settle(request)).instrument(span).await
            }
            ("/v1/progress", &Method::POST) => Box::pin(self.progress(request)).await,
            ("/v1/renew", &Method::POST) => self.renew(request).await,
            ("/v1/release", &Method::POST) => self.release(request).await,
            ("/v1/pause", &Method::POST) => self.pause(request).await,
            ("/v1/explain", &Method::POST) => Box::pin(self.explain(request)).await,
            (
                "/v1/check" | "/v1/report" | "/v1/progress" | "/v1/settle" | "/v1/acquire" | "/v1/renew"
                | "/v1/release" | "/v1/pause" | "/v1/explain",
                _,
            ) => return not_allowed("POST", USE_POST),
            (openapi::PATH, &Method::GET) => {
                Ok(json(Response::default(), operations::DOCUMENT.as_bytes().into()))
            }
            (openapi::PATH, _) => return not_allowed("GET", "use GET"),
            (path, method) => match BatchKind::at(path) {
                // Boxed, because it would enlarge the future of every request.
                Some(kind) if method == Method::POST => Box::pin(self.batch(request, kind)).await,
                Some(_) => return not_allowed("POST", USE_POST),
                None => Err(Problem::new(StatusCode::NOT_FOUND, NOTHING_HERE)),
            },
        };
        result.unwrap_or_else(|problem| {
            self.count_refusal(&problem, began);
            problem.response()
        })
    }

    /// Counts a client error in the metrics of bad requests, unless its status is 404 or 409.
    fn count_refusal(&self, problem: &Problem, began: Instant) {
        let lost = [StatusCode::NOT_FOUND, StatusCode::CONFLICT].contains(&problem.status());
        if problem.status().is_client_error() && !lost {
            self.metrics.bad_request(Protocol::Http);
            self.metrics.decided(Protocol::Http, RequestOutcome::Refused, began.elapsed());
        }
    }

    /// `POST /v1/check`, `/v1/report` and `/v1/acquire`.
    async fn decision(
        &self,
        request: http::Request<Incoming>,
        operation: Operation,
    ) -> Result<Response<Full<Bytes>>, Problem> {
        let receipt = receipt_wanted(request.uri().query())?;
        let bytes = self.read_body(request, BODY_MAX).await?;
        let began = Instant::now();
        let body: DecisionBody<'_> = parse(&bytes)?;
        // Pinned in place, because each wrapper would copy this large future.
        let answer = self.with_timeout(pin!(body.decide(&self.decide, operation, receipt))).await?;
        Ok(self.count_decision(body.domain(), operation, &answer, began)?.response(&self.header_choice))
    }

    /// Records the limiter's answer in the metrics and the trace, and returns the reply. Fails if the region
    /// could not decide yet.
    fn count_decision<'a>(
        &self,
        domain: &str,
        operation: Operation,
        answer: &'a Answer,
        began: Instant,
    ) -> Result<Reply<'a>, Problem> {
        let verdict = &answer.verdict;
        record_verdict(domain, verdict);
        match operation {
            Operation::Acquire if verdict.undecided => Err(permit_problem(&PermitError::Undecided)),
            _ if verdict.undecided => Err(undecided()),
            Operation::Report => {
                self.metrics.decided(Protocol::Http, RequestOutcome::Allowed, began.elapsed());
                Ok(Reply::Report(answer))
            }
            Operation::Check | Operation::Acquire => {
                self.record_decision(verdict, began);
                Ok(Reply::Decision(answer))
            }
        }
    }

    /// `POST /v1/settle`: replaces the estimated cost of an admitted request with its actual cost.
    async fn settle(&self, request: http::Request<Incoming>) -> Result<Response<Full<Bytes>>, Problem> {
        let bytes = self.read_body(request, BODY_MAX).await?;
        let began = Instant::now();
        let body: SettleBody<'_> = parse(&bytes)?;
        let settlement = self.with_timeout(body.settle(&self.decide)).await?;
        Ok(self.count_settlement(&settlement, began).response(&self.header_choice))
    }

    fn count_settlement<'a>(&self, settlement: &'a Settlement, began: Instant) -> Reply<'a> {
        self.metrics.decided(Protocol::Http, RequestOutcome::Allowed, began.elapsed());
        Reply::Settlement(settlement)
    }

    /// `POST /v1/progress`: records the cost so far of a request that was admitted with an estimated cost,
    /// and extends the deadline for settling it.
    async fn progress(&self, request: http::Request<Incoming>) -> Result<Response<Full<Bytes>>, Problem> {
        let bytes = self.read_body(request, BODY_MAX).await?;
        let open_for = self.with_timeout(parse::<SettleBody<'_>>(&bytes)?.keep_open(&self.decide)).await?;
        Ok(json(Response::default(), response::estimate_extended_json(open_for)))
    }

    /// `/json`: envoyproxy/ratelimit's endpoint, which takes Envoy's gRPC request as JSON.
    async fn envoy_json(&self, request: http::Request<Incoming>) -> Result<Response<Full<Bytes>>, Problem> {
        let dialect = self.dialect.as_ref().ok_or_else(undecided)?;
        let bytes = self.read_body(request, BODY_MAX).await?;
        let began = Instant::now();
        let (verdict, status, body) =
            self.with_timeout(ratelimit::json::decide(dialect, &self.decide, &bytes)).await?;
        self.record_decision(&verdict, began);
        let mut response = json(Response::default(), body);
        *response.status_mut() = status;
        Ok(response)
    }

    async fn renew(&self, request: http::Request<Incoming>) -> Result<Response<Full<Bytes>>, Problem> {
        let bytes = self.read_body(request, BODY_MAX).await?;
        let PermitBody { lease } = parse(&bytes)?;
        let renewed =
            async { self.decide.renew(lease.as_str()).await.map_err(|error| permit_problem(&error)) };
        let expires = self.with_timeout(renewed).await?;
        Ok(json(Response::default(), permit_json(lease.as_str(), expires)))
    }

    async fn release(&self, request: http::Request<Incoming>) -> Result<Response<Full<Bytes>>, Problem> {
        let bytes = self.read_body(request, BODY_MAX).await?;
        self.with_timeout(parse::<PermitBody<'_>>(&bytes)?.release(&self.decide)).await?;
        Ok(Reply::Released.response(&self.header_choice))
    }

    async fn pause(&self, request: http::Request<Incoming>) -> Result<Response<Full<Bytes>>, Problem> {
        let bytes = self.read_body(request, BODY_MAX).await?;
        let paused = parse::<PauseBody<'_>>(&bytes)?.pause(&self.decide)?;
        Ok(json(Response::default(), paused_json(&paused)))
    }

    /// `POST /v1/explain`: says why each policy applies to a request, or why not.
    async fn explain(&self, request: http::Request<Incoming>) -> Result<Response<Full<Bytes>>, Problem> {
        let bytes = self.read_body(request, BODY_MAX).await?;
        let reasons = parse::<DecisionBody<'_>>(&bytes)?.explain(&self.decide, Audience::Caller)?;
        Ok(json(Response::default(), response::reasons_json(&reasons)))
    }

    /// Handles `/v1/forward-auth`. Does not read the body, because nginx announces one but never sends it.
    async fn forward_auth(&self, headers: &HeaderMap) -> Result<Response<Full<Bytes>>, Problem> {
        let began = Instant::now();
        let Some(config) = &self.forward_auth else {
            let hint = "set `forward_auth: { domain: …, attributes: { … } }` in the region file: it says what to ask about";
            return Err(Problem::new(
                StatusCode::NOT_FOUND,
                format!("/v1/forward-auth is not served here; {hint}"),
            ));
        };
        let attributes = forward_auth::attributes(config, headers, self.peer)?;
        let entries = forward_auth::entries(&attributes);
        let request = forward_auth::request(config, &entries);
        let decided = pin!(self.decide.call(&request, Call::CHECK));
        let decided = decided.map(|decided| decided.map_err(forward_auth::refused));
        let verdict = match self.with_timeout(decided).await {
            Ok(answer) => answer.verdict,
            Err(problem) if problem.status() == StatusCode::SERVICE_UNAVAILABLE => {
                return Ok(forward_auth_timeout());
            }
            Err(problem) => return Err(problem),
        };
        record_verdict(&config.domain, &verdict);
        let response = forward_auth_response(&verdict, &self.header_choice);
        self.record_decision(&verdict, began);
        Ok(response)
    }

    fn record_decision(&self, verdict: &Verdict, began: Instant) {
        let outcome = if verdict.allowed { RequestOutcome::Allowed } else { RequestOutcome::Denied };
        self.metrics.decided(Protocol::Http, outcome, began.elapsed());
    }

    fn with_timeout<T>(
        &self,
        decided: impl Future<Output = Result<T, Problem>>,
    ) -> impl Future<Output = Result<T, Problem>> {
        tokio::time::timeout(self.timeout, decided)
            .map(|decided| decided.unwrap_or_else(|_| Err(self.timed_out())))
    }

    /// Counts a decision that took too long, and returns its 503 error.
    fn timed_out(&self) -> Problem {
        self.metrics.timed_out(Protocol::Http);
        Problem::new(StatusCode::SERVICE_UNAVAILABLE, "no decision in time; try again")
    }

    async fn read_body(&self, request: http::Request<Incoming>, limit: usize) -> Result<Bytes, Problem> {
        refuse_cross_origin(request.headers())?;
        let expects_continue = request.headers().contains_key(header::EXPECT);
        let mut body = request.into_body();
        let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
        if announced > BODY_DISCARD_FACTOR * limit || (announced > limit && expects_continue) {
            return Err(too_large(limit));
        }
        let all = async {
            let mut all = Vec::new();
            let mut length = 0_usize;
            let mut reservation = BodyReservation::empty();
            while let Some(frame) = body.frame().await {
                let broken = |_| Problem::new(StatusCode::BAD_REQUEST, "the body broke off");
                let Ok(data) = frame.map_err(broken)?.into_data() else { continue };
                length = length.saturating_add(data.len());
                if length > BODY_DISCARD_FACTOR * limit {
                    break;
                }
                if length <= limit {
                    if all.is_empty() && body.is_end_stream() {
                        return Ok(data);
                    }
                    if !body.is_end_stream() && !reservation.grow(data.len()) {
                        return Err(Problem::new(
                            StatusCode::SERVICE_UNAVAILABLE,
                            "too many bodies arrive in pieces; try again",
                        ));
                    }
                    all.extend_from_slice(&data);
                }
            }
            if length > limit { Err(too_large(limit)) } else { Ok(Bytes::from(all)) }
        };
        tokio::time::timeout(self.timeout, all).await.unwrap_or_else(|_| {
            self.metrics.timed_out(Protocol::Http);
            Err(Problem::new(StatusCode::REQUEST_TIMEOUT, "the body did not arrive in time"))
        })
    }
}

fn not_allowed(method: &'static str, detail: &str) -> Response<Full<Bytes>> {
    let mut response = Problem::new(StatusCode::METHOD_NOT_ALLOWED, detail).response();
    response.headers_mut().insert(header::ALLOW, HeaderValue::from_static(method));
    response
}

/// Refuses cross-origin requests, since any web page can make its visitor's browser send a POST. Forward-auth
/// is not checked, because there the `Origin` belongs to the proxy's client.
fn refuse_cross_origin(headers: &HeaderMap) -> Result<(), Problem> {
    let is_own = || browser::is_same_origin(headers) && browser::host_is(headers, browser::is_private);
    if !headers.contains_key(header::ORIGIN) || is_own() {
        return Ok(());
    }
    let detail = "Origin: web pages may not ask for decisions; ask from a server, without this header";
    Err(Problem::new(StatusCode::FORBIDDEN, detail))
}

/// The span of a request, if it is traced.
fn span(headers: &HeaderMap, name: &'static str) -> Span {
    trace::request(headers, || verdict_span(name, "server"))
}

/// A span with empty fields for [`record_verdict`] to fill. `kind` is the OpenTelemetry span kind.
fn verdict_span(name: &'static str, kind: &'static str) -> Span {
    trace_span!(
        "http",
        "otel.name" = name,
        "otel.kind" = kind,
        "otel.status_code" = Empty,
        domain = Empty,
        allowed = Empty,
        policy = Empty,
        reason = Empty,
    )
}

/// Parses and decides an arbitrary body, for fuzzing.
pub async fn fuzz<D: Decide>(bytes: &[u8], decide: &D) -> Response<Full<Bytes>> {
    // The same bytes also serve as a forwarded path.
    drop(path::spellings(&super::text::from_bytes(bytes)));
    batch::fuzz(bytes, decide);
    drop(parse::<PauseBody<'_>>(bytes).and_then(|body| body.pause(decide)));
    let decided = match parse::<DecisionBody<'_>>(bytes) {
        Ok(body) => body.decide(decide, Operation::Check, Call::CHECK.receipt).await,
        Err(problem) => Err(problem),
    };
    decided.map_or_else(
        |problem| problem.response(),
        |answer| Reply::Decision(&answer).response(&HeaderChoice::default()),
    )
}
