//! The daemon's network servers: HTTP and gRPC for callers that ask for rate limit decisions, and the admin
//! listener for operators and health probes.
//!
//! One worker thread per core serves callers, each with its own runtime. A connection stays on its worker, so
//! a request never moves between threads. It passes through [`listen`], `worker` and [`connection`] to
//! [`http`] or [`grpc`]. The [`admin`] listener shares the connection code, but runs on the daemon's control
//! runtime and not on a worker.
//!
//! An endpoint's handler is in [`http`] or below [`admin`], and its entry of the OpenAPI document is in the
//! `operations.rs` there. The schemas are derived from the types of its bodies. A test says how to renew the
//! copies in `docs/reference/openapi`.

pub mod admin;
pub mod authority;
mod body_limits;
mod browser;
pub mod callers;
pub mod connection;
mod error;
pub mod grpc;
mod head_timer;
pub mod http;
mod json;
pub mod listen;
mod openapi;
pub mod problem;
pub mod ratelimit;
mod socket;
mod span;
pub mod state;
mod stream;
mod text;
mod worker;

pub use error::ServerError;
pub use quorate_limiter::Decide;

use ::http::{HeaderValue, Request, Response, Version, header};
use bytes::Bytes;
use callers::{AddressLimit, CallerAuth};
use connection::ConnectionLimits;
use futures::TryFutureExt as _;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::{Service, service_fn};
use listen::Acceptor;
use quorate_config::{ForwardAuth, LimitHeaders, RatelimitOptions};
use quorate_limiter::Core;
use quorate_telemetry::Metrics;
use quorate_telemetry::metrics::Protocol;
use std::convert::Infallible;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use worker::Worker;

/// The longest time for which a starting daemon delays accepting connections. See [`Options::can_decide`].
pub const FIRST_ACCEPT_DELAY_MAX: Duration = Duration::from_secs(2);
/// The listeners for callers; see [`listen::bind`].
#[derive(Debug)]
pub struct Listeners<L = TcpListener> {
    /// The listener for rate limit requests over HTTP.
    pub http: L,
    /// The listener for rate limit requests over gRPC.
    pub grpc: L,
}

/// The settings of the HTTP and gRPC front ends.
#[derive(Clone, Debug)]
pub struct Options {
    /// The number of worker threads.
    pub workers: usize,
    /// The most concurrent connections per listener. Further ones wait in the backlog.
    pub connections_max: usize,
    /// The most concurrent connections per client address and listener. Further ones are closed.
    pub connections_per_address_max: usize,
    /// How callers authenticate.
    pub callers: CallerAuth,
    /// Limits on each connection.
    pub connection: ConnectionLimits,
    /// How long a request may take, its body included.
    pub request_timeout: Duration,
    /// The configuration of `/v1/forward-auth`; `None` disables the endpoint.
    pub forward_auth: Option<Arc<ForwardAuth>>,
    /// The rate limit headers to send.
    pub limit_headers: LimitHeaders,
    /// If set, both listeners answer as envoyproxy/ratelimit does. The limiter's shared state, `Core`,
    /// supplies the policies that the debug port lists.
    pub ratelimit: Option<(Arc<RatelimitOptions>, Arc<Core>)>,
    /// If set, the first connections wait in the backlog until this is true, for at most
    /// [`FIRST_ACCEPT_DELAY_MAX`]. Callers then see a restart as a short delay instead of a burst of errors.
    pub can_decide: Option<watch::Receiver<bool>>,
    /// How long requests in flight may still take when the server stops.
    pub drain_timeout: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            workers: std::thread::available_parallelism().map_or(1, Into::into),
            connections_max: 16_384,
            connections_per_address_max: 16_384,
            callers: CallerAuth::default(),
            connection: ConnectionLimits::default(),
            request_timeout: Duration::from_secs(10),
            forward_auth: None,
            limit_headers: LimitHeaders::default(),
            ratelimit: None,
            can_decide: None,
            drain_timeout: Duration::from_secs(10),
        }
    }
}

/// A handle to the running HTTP and gRPC listeners and their worker threads.
#[derive(Debug)]
pub struct Server {
    http: SocketAddr,
    grpc: SocketAddr,
    drain_timeout: Duration,
    /// Set once shutdown has begun. HTTP/1 responses then carry `Connection: close`.
    draining: Arc<AtomicBool>,
    /// The signal that ends the `acceptors`.
    close: watch::Sender<bool>,
    /// The signal that ends the `workers`.
    stop: watch::Sender<bool>,
    acceptors: Vec<tokio::task::JoinHandle<()>>,
    workers: Vec<Worker>,
}

/// Starts the workers and acceptors. `build` runs inside each worker's runtime and creates its limiter.
/// `ready` drives the gRPC health service.
///
/// # Errors
/// See [`ServerError`].
pub async fn start<D: Decide>(
    listeners: Listeners<impl Into<listen::Listener>>,
    options: Options,
    metrics: Arc<Metrics>,
    ready: watch::Receiver<bool>,
    build: impl Fn(usize) -> D + Send + Sync + 'static,
) -> Result<Server, ServerError> {
    let ((close, closing), (stop, stopping)) = (watch::channel(false), watch::channel(false));
    let draining = Arc::new(AtomicBool::new(false));
    let (mut acceptors, mut dialect) = (Vec::new(), None);
    if let Some((options, core)) = &options.ratelimit {
        let values = Arc::new(ratelimit::DescriptorValueStats::new(core.redaction().clone()));
        acceptors = ratelimit::debug::start(options, core, &values, &closing)?;
        let (options, draining) = (Arc::clone(options), Arc::clone(&draining));
        dialect = Some(Arc::new(ratelimit::Dialect::new(options, ready.clone(), draining, values)));
    }
    let routes = grpc::health_and_reflection(ready, stopping.clone()).await?;
    let (build, options) = (Arc::new(build), Arc::new(options));
    let connections_max = options.connections_max.clamp(1, Semaphore::MAX_PERMITS);
    let mut workers = Vec::new();
    for index in 0..options.workers.max(1) {
        let (build, routes, options, metrics) =
            (Arc::clone(&build), routes.clone(), Arc::clone(&options), Arc::clone(&metrics));
        let (drain, draining) = ((stopping.clone(), options.drain_timeout), Arc::clone(&draining));
        let dialect = dialect.clone();
        let worker = Worker::start(index, drain, move || {
            let decide = build(index);
            let (forward_auth, timeout) = (options.forward_auth.clone(), options.request_timeout);
            let [http, grpc] = options.limit_headers.choices();
            let http = http::Http::new(decide.clone(), forward_auth, http, timeout, Arc::clone(&metrics));
            let grpc = grpc::Grpc::new(decide, routes, grpc, timeout, Arc::clone(&metrics));
            let (http, grpc) = (http.with_dialect(dialect.clone()), grpc.with_dialect(dialect));
            move |accepted, stopping| {
                let (options, http) = (Arc::clone(&options), (http.clone(), Arc::clone(&draining)));
                serve(accepted, http, grpc.clone(), options, Arc::clone(&metrics), stopping)
            }
        });
        workers.push(worker.map_err(|source| ServerError::Worker { worker: index, source })?);
    }
    let accept = |listener, protocol| -> Result<_, ServerError> {
        let permits = Arc::new(Semaphore::new(connections_max));
        let addresses = AddressLimit::new(options.connections_per_address_max.max(1));
        let refused = metrics.connections_refused(protocol).clone();
        let acceptor = Acceptor::new(listener, protocol, permits, closing.clone())?;
        let acceptor = acceptor.with_address_limit(addresses, refused);
        let address = acceptor.address()?;
        let queues = workers.iter().map(Worker::queue).collect();
        let (can_decide, mut closing) = (options.can_decide.clone(), closing.clone());
        let serve = async move {
            if let Some(mut can_decide) = can_decide {
                tokio::select! {
                    _ = tokio::time::timeout(FIRST_ACCEPT_DELAY_MAX, can_decide.wait_for(|can_decide| *can_decide)) => {}
                    _ = closing.wait_for(|close| *close) => return,
                }
            }
            acceptor.dispatch(queues).await;
        };
        Ok((address, tokio::spawn(serve)))
    };
    let (http, http_acceptor) = accept(listeners.http, Protocol::Http)?;
    let (grpc, grpc_acceptor) = accept(listeners.grpc, Protocol::Grpc)?;
    acceptors.extend([http_acceptor, grpc_acceptor]);
    Ok(Server { http, grpc, drain_timeout: options.drain_timeout, draining, close, stop, acceptors, workers })
}

impl Server {
    /// The HTTP listener's address.
    #[must_use]
    pub fn http(&self) -> SocketAddr {
        self.http
    }

    /// The gRPC listener's address.
    #[must_use]
    pub fn grpc(&self) -> SocketAddr {
        self.grpc
    }

    /// Keeps serving, but makes each HTTP/1 response close its connection (RFC 9112, section 9.6).
    ///
    /// Call this before shutdown, because closing an idle HTTP/1 connection could race with a request. HTTP/2
    /// has GOAWAY for that.
    pub fn stop_keep_alive(&self) {
        self.draining.store(true, Ordering::Relaxed);
    }

    /// Stops accepting and lets requests in flight finish, for at most [`Options::drain_timeout`]. Returns
    /// false if it had to abort connections.
    pub async fn drain(self) -> bool {
        // The listeners close first, so that a caller who reconnects is refused and may go elsewhere.
        self.close.send_replace(true);
        // The wait is bounded because a worker that hangs blocks its acceptor. Join errors are ignored, since
        // the panic hook has already reported any panic.
        let _ = tokio::time::timeout(self.drain_timeout, futures::future::join_all(self.acceptors)).await;
        self.draining.store(true, Ordering::Relaxed);
        self.stop.send_replace(true);
        let mut clean = true;
        let all = async {
            for worker in self.workers {
                clean &= worker.finished().await;
            }
        };
        // Workers enforce the drain timeout themselves; this one covers a worker that hangs.
        let in_time = tokio::time::timeout(self.drain_timeout + Duration::from_secs(1), all).await;
        in_time.is_ok() && clean
    }
}

/// Serves one caller's connection until it closes.
async fn serve<D: Decide>(
    accepted: listen::Accepted,
    (http, draining): (http::Http<D>, Arc<AtomicBool>),
    grpc: grpc::Grpc<D>,
    options: Arc<Options>,
    metrics: Arc<Metrics>,
    stopping: watch::Receiver<bool>,
) {
    let protocol = accepted.protocol;
    let open = metrics.connections(protocol);
    open.inc();
    let limits = &match (protocol, &options.forward_auth) {
        (Protocol::Http, Some(_)) => ConnectionLimits {
            head_max: http::FORWARDED_HEAD_MAX,
            fields_max: http::FORWARDED_FIELDS_MAX,
            ..options.connection
        },
        _ => options.connection.clone(),
    };
    let is_plain =
        protocol == Protocol::Http && options.ratelimit.as_ref().is_some_and(|(o, _)| o.plain_http);
    let auth = (options.callers.tls.as_deref().filter(|_| !is_plain), options.callers.tokens.clone());
    match protocol {
        Protocol::Grpc => {
            connection::serve(accepted, auth, |c| grpc.for_connection(c), limits, stopping).await
        }
        Protocol::Http | Protocol::Admin => {
            let service = |c| close_when_draining(http.for_connection(c), draining);
            connection::serve(accepted, auth, service, limits, stopping).await;
        }
    }
    open.dec();
}

/// Wraps `http` to add `Connection: close` once `draining` is set.
fn close_when_draining<D: Decide>(
    http: http::Http<D>,
    draining: Arc<AtomicBool>,
) -> impl Service<Request<Incoming>, Response = Response<Full<Bytes>>, Error = Infallible, Future: Send> {
    service_fn(move |request: Request<Incoming>| {
        let draining = Arc::clone(&draining);
        let has_connection_fields = request.version() < Version::HTTP_2;
        http.call(request).map_ok(move |mut response| {
            if has_connection_fields && draining.load(Ordering::Relaxed) {
                response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            response
        })
    })
}
