//! The HTTP client for calls to peers. It identifies this node in every request and verifies every reply's
//! sender.
//!
//! A *suspended* node takes no part in Raft, because its log is unwritable or its data directory is an old
//! copy. An *instance* is the random number that identifies one data directory.

use super::certificate::PeerCertificate;
use super::peers::{Peer, Peers};
use super::wire::{self, Hello, HelloReply, PeerRefusal, WireError, header, path};
use crate::config::PeerTls;
use crate::disk::Disk;
use crate::error::RaftError;
use crate::gate::ShutdownGate;
use crate::timing::Timing;
use crate::watermarks::Watermarks;
use arc_swap::ArcSwap;
use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use quorate_quota::policy::RegionName;
use quorate_telemetry::repeats::REFUSAL_EVENT;
use quorate_telemetry::trace;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// The HTTP/2 flow control window of one stream. A connection's window is twice as large.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 8 * 1_024 * 1_024;

const TOO_OLD: &str = "it runs 0.6.0 or older, which is too old for this release";

/// Calls other regions. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    pub peers: Arc<Peers>,
    pub timing: Timing,
    /// Closed once this node stops.
    pub gate: ShutdownGate,
    pub disk: Arc<Disk>,
    /// The commit index that each node has synced to disk, by which an old copy of a data directory is
    /// detected.
    pub watermarks: Arc<Watermarks>,
    lanes: Arc<ArcSwap<Lanes>>,
    /// Replaces the HTTP connections, if set.
    transport: Option<Arc<dyn Transport>>,
}

/// Carries requests in place of sockets. The simulation implements it.
pub(crate) trait Transport: std::fmt::Debug + Send + Sync {
    /// The counterpart of [`reqwest::RequestBuilder::send`].
    fn send<'a>(
        &'a self,
        to: &'a RegionName,
        lane: PeerLane,
        request: reqwest::RequestBuilder,
    ) -> BoxFuture<'a, Result<reqwest::Response, PeerCallError>>;
}

/// One HTTP client for each kind of traffic. Each has its own connection to a peer, so that a heartbeat never
/// queues behind a snapshot.
#[derive(Debug)]
struct Lanes {
    control: reqwest::Client,
    entries: reqwest::Client,
    bulk: reqwest::Client,
}

/// Selects the connection for a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PeerLane {
    /// Votes, heartbeats, pings: small and urgent.
    Control,
    /// Log entries and proposals.
    Entries,
    /// Snapshots and queries.
    Bulk,
}

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerCallError {
    /// No connection was made, so the peer never saw the request.
    #[error("cannot connect: {0}")]
    NotSent(String),
    /// One side failed the other's identity checks.
    #[error("refused: {}", .0.name())]
    Refused(PeerRefusal),
    /// The peer is overloaded or stopping, and did not start on the request.
    #[error("the peer is busy or stopping")]
    Busy,
    /// The request was sent, but no reply came in time.
    #[error("no answer in time")]
    TimedOut,
    /// The request was sent, but the connection broke or the reply was malformed.
    #[error("no usable answer: {0}")]
    Lost(String),
}

impl PeerCallError {
    /// The cause in a few words, for operators.
    pub fn summary(&self) -> String {
        match self {
            Self::Refused(refusal) => refusal.explanation().to_owned(),
            // hyper cancels the calls that wait for a connection when another one's attempt times out.
            Self::NotSent(text) if text.ends_with("canceled") => Self::TimedOut.to_string(),
            // reqwest puts the URL and its own layers before the cause.
            Self::NotSent(text) | Self::Lost(text) => text.rsplit("): ").next().unwrap_or(text).to_owned(),
            Self::Busy | Self::TimedOut => self.to_string(),
        }
    }

    /// Whether the peer certainly did not act on the request.
    pub fn had_no_effect(&self) -> bool {
        matches!(self, Self::NotSent(_) | Self::Refused(_) | Self::Busy)
    }
}

impl From<reqwest::Error> for PeerCallError {
    fn from(error: reqwest::Error) -> Self {
        if error.is_connect() || error.is_builder() {
            Self::NotSent(with_sources(&error))
        } else if error.is_timeout() {
            Self::TimedOut
        } else {
            Self::Lost(with_sources(&error))
        }
    }
}

impl From<WireError> for PeerCallError {
    fn from(error: WireError) -> Self {
        Self::Lost(error.to_string())
    }
}

/// Formats an error with its sources, because reqwest reports the cause only there.
fn with_sources(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text = format!("{text}: {cause}");
        source = cause.source();
    }
    text
}

impl Client {
    pub fn new(peers: Arc<Peers>, timing: Timing, tls: Option<&PeerTls>) -> Result<Self, RaftError> {
        let lanes = Arc::new(ArcSwap::from_pointee(Lanes::new(&timing, tls)?));
        let (gate, disk, watermarks) = Default::default();
        Ok(Self { peers, timing, gate, disk, watermarks, lanes, transport: None })
    }

    /// Whether this node must stay out of Raft, because its log is unwritable or its data directory is an old
    /// copy.
    pub fn is_suspended(&self) -> bool {
        self.disk.is_log_unusable() || self.watermarks.is_old_copy()
    }

    /// Sends all requests through `transport` instead of sockets.
    pub fn with_transport(self, transport: Arc<dyn Transport>) -> Self {
        Self { transport: Some(transport), ..self }
    }

    /// Reloads the TLS files for new connections.
    pub fn reload(&self, tls: Option<&PeerTls>) -> Result<(), RaftError> {
        self.lanes.store(Arc::new(Lanes::new(&self.timing, tls)?));
        Ok(())
    }

    /// Sends one request and decodes the reply. `limits` holds the timeout and the reply's largest size in
    /// bytes.
    pub async fn call<Q: Serialize, A: DeserializeOwned>(
        &self,
        peer: &Peer,
        lane: PeerLane,
        path: &str,
        request: &Q,
        limits: (Duration, usize),
    ) -> Result<A, PeerCallError> {
        let (timeout, reply_bytes_max) = limits;
        let body = wire::encode(request)?;
        // The body is polled only once a connection exists. Until then, any error means that the peer saw
        // nothing.
        let polled = Arc::new(AtomicBool::new(false));
        let mark_polled = Arc::clone(&polled);
        let body = futures::stream::once(async move {
            mark_polled.store(true, Ordering::Release);
            Ok::<_, Infallible>(body)
        });
        let body = reqwest::Body::wrap_stream(body);
        let sent = self.send(peer, lane, self.post(peer, lane, path).timeout(timeout).body(body)).await;
        let reply = sent.map_err(|error| {
            if polled.load(Ordering::Acquire) { error } else { PeerCallError::NotSent(error.to_string()) }
        })?;
        // Accept a membership reply even from a peer whose release is too old. Otherwise this node would not
        // learn that the cluster exists, and would found a second one.
        let reply = if path == path::WHO {
            self.verify_sender(peer, reply)
        } else {
            self.verify_response(peer, reply)
        }?;
        Ok(wire::decode(&read_body(reply, reply_bytes_max).await?)?)
    }

    /// Pings a peer. A reply updates its health and shows that it accepts this node as a member.
    pub async fn hello(&self, peer: &Peer, voters_digest: u32) -> Result<HelloReply, PeerCallError> {
        self.hello_within(peer, voters_digest, self.timing.call_timeout()).await
    }

    /// Pings a peer like [`Self::hello`], but with the given timeout.
    pub async fn hello_within(
        &self,
        peer: &Peer,
        voters_digest: u32,
        timeout: Duration,
    ) -> Result<HelloReply, PeerCallError> {
        let limits = (timeout, wire::CALL_BYTES_MAX);
        let sent = Instant::now();
        let reply = self.call(peer, PeerLane::Control, path::HELLO, &Hello { voters_digest }, limits).await?;
        peer.record_ping(sent.elapsed());
        self.peers.accepted_by(&peer.region);
        Ok(reply)
    }

    /// Builds a request with the headers that identify this node and the intended receiver.
    pub fn post(&self, peer: &Peer, lane: PeerLane, path: &str) -> reqwest::RequestBuilder {
        let lanes = self.lanes.load();
        let client = match lane {
            PeerLane::Control => &lanes.control,
            PeerLane::Entries => &lanes.entries,
            PeerLane::Bulk => &lanes.bulk,
        };
        let me = &self.peers.me;
        let request = client
            .post(format!("{}{path}", peer.url))
            .header(header::PROTOCOL, wire::PROTOCOL)
            .header(header::CLUSTER, &me.cluster)
            .header(header::REGION, &*me.region)
            .header(header::INSTANCE, me.instance)
            .header(header::NODE, me.node_id)
            .header(header::TO, &*peer.region);
        let request = match self.peers.feature_level {
            1 => request,
            level => request.header(header::LEVEL, level),
        };
        let request = match self.peers.redaction {
            Some(digest) => request.header(header::REDACTION, digest.to_string()),
            None => request,
        };
        let request = match trace::traceparent() {
            Some(parent) => request.header(trace::PARENT_HEADER, parent),
            None => request,
        };
        let request = match self.peers.target_node_id(&peer.region) {
            Some(node) => request.header(header::TO_NODE, node),
            None => request,
        };
        match self.peers.instance(&peer.region) {
            Some(instance) => {
                request.header(header::TO_INSTANCE, instance).headers(self.watermarks.headers(Some(instance)))
            }
            None => request,
        }
    }

    /// Sends a request built by [`Self::post`], and waits for the response headers.
    pub async fn send(
        &self,
        peer: &Peer,
        lane: PeerLane,
        request: reqwest::RequestBuilder,
    ) -> Result<reqwest::Response, PeerCallError> {
        // Pings still go to a peer that is too old, to notice its upgrade.
        if lane != PeerLane::Control && peer.is_too_old() {
            return Err(PeerCallError::NotSent(TOO_OLD.into()));
        }
        if let Some(transport) = &self.transport {
            return transport.send(&peer.region, lane, request).await;
        }
        request.send().await.map_err(|error| {
            let message = with_sources(&error);
            // These are rustls' messages when this side or the other rejects a certificate.
            let tls = message.contains("certificate") || message.contains("received fatal alert");
            if error.is_connect() && tls {
                quorate_logging::error!(name: REFUSAL_EVENT, region = %peer.region, url = %peer.url, fault = message, "TLS with a peer failed: one side rejects the other's certificate");
            }
            error.into()
        })
    }

    /// Checks the URI names in the peer's certificate. TLS has checked only the host.
    fn verify_certificate(&self, peer: &Peer, reply: &reqwest::Response) -> Result<(), PeerCallError> {
        let tls = reply.extensions().get::<reqwest::tls::TlsInfo>();
        let Some(leaf) = tls.and_then(|tls| tls.peer_certificate()) else { return Ok(()) };
        let certificate = PeerCertificate::new(leaf.to_vec().into());
        certificate.verify_region(&self.peers.me.cluster, &peer.region, None).map_err(|why| {
            quorate_logging::error!(name: REFUSAL_EVENT, region = %peer.region, url = %peer.url, why, "refused a peer's answer");
            PeerCallError::Lost(why)
        })
    }

    /// Verifies a response: who sent it, that the sender's release is recent enough, and its HTTP status.
    pub fn verify_response(
        &self,
        peer: &Peer,
        reply: reqwest::Response,
    ) -> Result<reqwest::Response, PeerCallError> {
        let reply = self.verify_sender(peer, reply)?;
        // The peer has acted on the request, so this is no refusal.
        if peer.is_too_old() { Err(PeerCallError::Lost(TOO_OLD.into())) } else { Ok(reply) }
    }

    fn verify_sender(
        &self,
        peer: &Peer,
        reply: reqwest::Response,
    ) -> Result<reqwest::Response, PeerCallError> {
        self.verify_certificate(peer, &reply)?;
        let get = |name| reply.headers().get(name).and_then(|value| value.to_str().ok());
        if let Some(refusal) = get(header::REFUSED).and_then(PeerRefusal::from_name) {
            self.peers.refused_by(&peer.region, refusal);
            if refusal != PeerRefusal::Removed {
                quorate_logging::error!(region = %peer.region, url = %peer.url, refusal = refusal.name(), why = refusal.explanation(), "a peer refuses this node");
            }
            return Err(PeerCallError::Refused(refusal));
        }
        let region = get(header::REGION);
        let instance = get(header::INSTANCE).and_then(|n| n.parse().ok());
        let node = get(header::NODE).and_then(|n| n.parse().ok());
        let (Some(region), Some(instance)) = (region, instance) else {
            return Err(PeerCallError::Lost(format!("{} is not a peer of this cluster", peer.url)));
        };
        if region != &*peer.region {
            return Err(PeerCallError::Refused(PeerRefusal::Target));
        }
        if !self.peers.has_same_redaction(reply.headers()) {
            let refusal = PeerRefusal::Redaction;
            quorate_logging::error!(region = %peer.region, url = %peer.url, refusal = refusal.name(), why = refusal.explanation(), "refused a peer's answer");
            return Err(PeerCallError::Refused(refusal));
        }
        if !self.peers.verify_or_record(&peer.region, node, instance) {
            quorate_logging::error!(region = %peer.region, url = %peer.url, "ignoring a peer whose data_dir has been replaced");
            return Err(PeerCallError::Refused(PeerRefusal::TargetInstance));
        }
        peer.record_feature_level(reply.headers());
        self.watermarks.receive(reply.headers());
        if self.watermarks.is_old_copy() {
            return Err(PeerCallError::Lost("this node's data_dir is an old copy".into()));
        }
        match reply.status() {
            status if status.is_success() => Ok(reply),
            http::StatusCode::SERVICE_UNAVAILABLE => Err(PeerCallError::Busy),
            http::StatusCode::INSUFFICIENT_STORAGE => {
                Err(PeerCallError::Lost("it cannot use its data_dir".into()))
            }
            status => Err(PeerCallError::Lost(format!("it answers {status}"))),
        }
    }
}

impl Lanes {
    fn new(timing: &Timing, tls: Option<&PeerTls>) -> Result<Self, RaftError> {
        let config = quorate_os::tls::client(tls.map(PeerTls::files).as_ref())?;
        let client = || {
            reqwest::Client::builder()
                .tls_backend_preconfigured(config.clone())
                .http2_prior_knowledge()
                .tls_info(true)
                .no_proxy()
                .dns_resolver(Arc::new(Resolver))
                .redirect(reqwest::redirect::Policy::none())
                .connect_timeout(timing.connect_timeout())
                .pool_idle_timeout(None)
                .tcp_nodelay(true)
                .http2_initial_stream_window_size(STREAM_WINDOW_BYTES)
                .http2_initial_connection_window_size(STREAM_WINDOW_BYTES * 2)
                .http2_keep_alive_interval(timing.ping_interval())
                .http2_keep_alive_timeout(timing.keep_alive_timeout())
                .http2_keep_alive_while_idle(true)
                .build()
                .map_err(|e| {
                    RaftError::Config(format!("the HTTP client cannot be made: {}", with_sources(&e)))
                })
        };
        Ok(Self { control: client()?, entries: client()?, bulk: client()? })
    }
}

/// A DNS resolver whose look-ups continue after a call's timeout, which they may exceed.
struct Resolver;

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            let found = quorate_os::dns::resolve(name.as_str()).await?;
            // reqwest puts the URL's port in place of 0.
            Ok(Box::new(found.into_iter().map(|address| SocketAddr::new(address, 0))) as Addrs)
        })
    }
}

/// Reads a response body of at most `max` bytes.
pub(super) async fn read_body(mut reply: reqwest::Response, max: usize) -> Result<Bytes, PeerCallError> {
    let mut body = BytesMut::new();
    while let Some(chunk) = reply.chunk().await? {
        if body.len().saturating_add(chunk.len()) > max {
            return Err(WireError::TooLarge(body.len().saturating_add(chunk.len()), max).into());
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body.freeze())
}
