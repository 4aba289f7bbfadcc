//! Simulates HTTP between regions: requests, responses and streams of frames.
//!
//! A call needs a connection, which takes a round trip to open and dies with its first lost message. A
//! request sent on a connection may have arrived. One that never got a connection has not.
//!
//! Streams keep their order: a lost frame is retransmitted for a while, and then the stream breaks. A process
//! that exits resets its connections.

use super::host::{SimHost, run_on};
use crate::network::client::{PeerCallError, PeerLane, Transport};
use crate::network::wire::path;
use crate::timing::Timing;
use axum::Router;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{Stream, StreamExt};
use http_body_util::BodyExt;
use quorate_quota::policy::RegionName;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tower::ServiceExt;

/// The first retransmission delay of a lost frame. It doubles with each attempt.
const RETRANSMIT_DELAY: Duration = Duration::from_millis(200);

/// Decides the delay, loss and duplication of messages between regions.
pub trait NetworkModel: Send + Sync + 'static {
    /// The delay of each copy of a message. No copy means loss, and two mean duplication.
    fn delivery_delays(&self, from: &RegionName, to: &RegionName) -> [Option<Duration>; 2];
}

/// All connections of one simulation.
pub struct SimTransport {
    network: Arc<dyn NetworkModel>,
    state: Mutex<TransportState>,
}

#[derive(Default)]
struct TransportState {
    processes: BTreeMap<RegionName, Process>,
    /// The open connections. Maps (client, server, kind of traffic) to the number of the server process that
    /// accepted the connection.
    connections: BTreeMap<(RegionName, RegionName, PeerLane), u64>,
    incarnations: u64,
}

/// One run of a region's daemon, from its start to its exit.
#[derive(Clone)]
struct Process {
    incarnation: u64,
    host: Arc<dyn SimHost>,
    /// Set once the process listens.
    router: Option<Router>,
    /// Closed when the process exits. A semaphore wakes its waiters in a deterministic order.
    alive: Arc<Semaphore>,
}

impl std::fmt::Debug for SimTransport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Wires").finish_non_exhaustive()
    }
}

impl SimTransport {
    /// Creates a transport that delays, drops and duplicates messages as `network` decides.
    #[must_use]
    pub fn new(network: Arc<dyn NetworkModel>) -> Arc<Self> {
        Arc::new(Self { network, state: Mutex::default() })
    }

    /// Simulates the exit of a region's process: resets its connections and closes its listener.
    pub fn disconnect(&self, region: &RegionName) {
        let mut state = self.state();
        state.connections.retain(|(from, to, _), _| from != region && to != region);
        if let Some(process) = state.processes.remove(region) {
            process.alive.close();
        }
    }

    /// Registers a new process for `region`, replacing any previous one.
    pub(super) fn register(&self, region: &RegionName, host: &Arc<dyn SimHost>) {
        self.disconnect(region);
        let mut state = self.state();
        state.incarnations = state.incarnations.saturating_add(1);
        let (incarnation, host) = (state.incarnations, Arc::clone(host));
        let process = Process { incarnation, host, router: None, alive: Arc::new(Semaphore::new(0)) };
        state.processes.insert(region.clone(), process);
    }

    /// Lets the region's process accept connections.
    pub(super) fn listen(&self, region: &RegionName, router: Router) {
        if let Some(process) = self.state().processes.get_mut(region) {
            process.router = Some(router);
        }
    }

    fn process(&self, region: &RegionName) -> Option<Process> {
        self.state().processes.get(region).cloned()
    }

    /// The region's process, if the one with this `incarnation` number is still running.
    fn running(&self, region: &RegionName, incarnation: u64) -> Option<Process> {
        self.process(region).filter(|process| process.incarnation == incarnation)
    }

    /// The delay of a message that is sent once, or `None` if it is lost.
    fn delay(&self, from: &RegionName, to: &RegionName) -> Option<Duration> {
        self.network.delivery_delays(from, to).into_iter().flatten().next()
    }

    /// The delay of a message with retransmissions, or `None` if all attempts within `max_wait` are lost.
    fn delay_with_retries(&self, from: &RegionName, to: &RegionName, max_wait: Duration) -> Option<Duration> {
        let (mut waited, mut pause) = (Duration::ZERO, RETRANSMIT_DELAY);
        while waited < max_wait {
            if let Some(delay) = self.delay(from, to) {
                return Some(waited + delay);
            }
            waited += pause;
            pause *= 2;
        }
        None
    }

    fn state(&self) -> MutexGuard<'_, TransportState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One region's client side of the transport.
#[derive(Clone, Debug)]
pub(super) struct Endpoint {
    transport: Arc<SimTransport>,
    from: RegionName,
    timing: Timing,
}

impl Transport for Endpoint {
    fn send<'a>(
        &'a self,
        to: &'a RegionName,
        lane: PeerLane,
        request: reqwest::RequestBuilder,
    ) -> BoxFuture<'a, Result<reqwest::Response, PeerCallError>> {
        Box::pin(self.call(to, lane, request))
    }
}

impl Endpoint {
    pub fn new(transport: &Arc<SimTransport>, from: &RegionName, timing: Timing) -> Self {
        Self { transport: Arc::clone(transport), from: from.clone(), timing }
    }

    /// Connects if necessary and sends `request`, within the request's own timeout.
    async fn call(
        &self,
        to: &RegionName,
        lane: PeerLane,
        request: reqwest::RequestBuilder,
    ) -> Result<reqwest::Response, PeerCallError> {
        let request = request.build()?;
        let max_wait = request.timeout().copied();
        let request = http::Request::<reqwest::Body>::try_from(request)?;
        let sent = async {
            let server = self.connect(to, lane).await?;
            if request.uri().path() == path::APPEND_STREAM {
                self.stream(to, server, request).await
            } else {
                self.exchange(to, lane, server, request).await
            }
        };
        match max_wait {
            Some(max_wait) => timeout(max_wait, sent).await.unwrap_or(Err(PeerCallError::TimedOut)),
            None => sent.await,
        }
    }

    /// Reuses or opens a connection, and returns the process at its other end.
    async fn connect(&self, to: &RegionName, lane: PeerLane) -> Result<Process, PeerCallError> {
        let key = (self.from.clone(), to.clone(), lane);
        let connected = self.transport.state().connections.get(&key).copied();
        if let Some(server) = connected.and_then(|incarnation| self.transport.running(to, incarnation)) {
            return Ok(server);
        }
        let handshake = async {
            self.transmit(&self.from, to).await;
            let server = self.transport.process(to).filter(|process| process.router.is_some());
            self.transmit(to, &self.from).await;
            server
        };
        let refused = || PeerCallError::NotSent("connection refused".into());
        let opened = timeout(self.timing.connect_timeout(), handshake).await;
        let server = opened.map_err(|_| PeerCallError::NotSent("timed out".into()))?.ok_or_else(refused)?;
        self.transport.state().connections.insert(key, server.incarnation);
        Ok(server)
    }

    /// Sends one request and awaits its response.
    async fn exchange(
        &self,
        to: &RegionName,
        lane: PeerLane,
        server: Process,
        request: http::Request<reqwest::Body>,
    ) -> Result<reqwest::Response, PeerCallError> {
        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let (reply, response) = oneshot::channel();
        let mut reply = Some(reply);
        for delay in self.copy_delays(to, lane, head.uri.path()) {
            let request = http::Request::from_parts(head.clone(), axum::body::Body::from(body.clone()));
            // A message in flight arrives even if its sender crashes.
            tokio::spawn(self.clone().deliver(
                to.clone(),
                lane,
                server.clone(),
                delay,
                request,
                reply.take(),
            ));
        }
        if reply.take().is_some() {
            self.drop_connection(to, lane);
        }
        let responded = async {
            match response.await {
                Ok(response) => Ok(response.into()),
                // The request or its response was lost. Keep-alive pings eventually detect the dead
                // connection.
                Err(_) => {
                    sleep(self.dead_after()).await;
                    Err(PeerCallError::Lost("the connection is dead".into()))
                }
            }
        };
        let reset = async {
            let _ = server.alive.acquire().await;
            self.transmit(to, &self.from).await;
        };
        tokio::select! {
            biased;
            response = responded => response,
            () = reset => Err(PeerCallError::Lost("connection reset".into())),
        }
    }

    /// The delay of each copy of a request. Proposals are never duplicated, because a second copy could
    /// commit after the first reported `NotSent`.
    fn copy_delays(&self, to: &RegionName, lane: PeerLane, request_path: &str) -> Vec<Duration> {
        match lane {
            // A file spans many packets, so a single loss is retransmitted.
            PeerLane::Bulk => {
                self.transport.delay_with_retries(&self.from, to, self.dead_after()).into_iter().collect()
            }
            _ if request_path == path::PROPOSE => self.transport.delay(&self.from, to).into_iter().collect(),
            _ => self.transport.network.delivery_delays(&self.from, to).into_iter().flatten().collect(),
        }
    }

    /// Delivers a request and carries its response back.
    async fn deliver(
        self,
        to: RegionName,
        lane: PeerLane,
        server: Process,
        delay: Duration,
        request: http::Request<axum::body::Body>,
        reply: Option<oneshot::Sender<http::Response<reqwest::Body>>>,
    ) {
        sleep(delay).await;
        let Some(router) = self.transport.running(&to, server.incarnation).and_then(|process| process.router)
        else {
            return;
        };
        let (done, response) = oneshot::channel();
        let handling = async move {
            // The router is infallible: it turns errors into responses.
            let Ok(response) = router.oneshot(request).await;
            let (head, body) = response.into_parts();
            if let Ok(body) = body.collect().await {
                let _ = done.send(http::Response::from_parts(head, reqwest::Body::from(body.to_bytes())));
            }
        };
        tokio::spawn(run_on(&server.host, handling));
        let (Ok(response), Some(reply)) = (response.await, reply) else { return };
        match self.transport.delay(&to, &self.from) {
            Some(delay) => {
                sleep(delay).await;
                // The caller may have stopped waiting.
                let _ = reply.send(response);
            }
            None => self.drop_connection(&to, lane),
        }
    }

    /// Sends a request whose body and response are both streams.
    async fn stream(
        &self,
        to: &RegionName,
        server: Process,
        request: http::Request<reqwest::Body>,
    ) -> Result<reqwest::Response, PeerCallError> {
        let client = self.transport.process(&self.from).ok_or(PeerCallError::Busy)?;
        let (head, body) = request.into_parts();
        let (up, arriving) = mpsc::unbounded_channel();
        let upward = self.clone().pump(body.into_data_stream(), up, (self.from.clone(), to.clone()));
        tokio::spawn(run_on(&client.host, upward));
        let body = axum::body::Body::from_stream(receive_stream(arriving, Arc::clone(&client.alive)));
        let request = http::Request::from_parts(head, body);
        let (reply, response) = oneshot::channel();
        let (down, returning) = mpsc::unbounded_channel();
        tokio::spawn(self.clone().open(to.clone(), server.clone(), request, reply, down));
        let responded = async {
            match response.await {
                Ok((at, head)) => {
                    sleep_until(at).await;
                    head
                }
                Err(_) => std::future::pending().await,
            }
        };
        let reset = async {
            let _ = server.alive.acquire().await;
            self.transmit(to, &self.from).await;
        };
        let head: http::response::Parts = tokio::select! {
            biased;
            head = responded => head,
            () = reset => return Err(PeerCallError::Lost("connection reset".into())),
        };
        let body = reqwest::Body::wrap_stream(receive_stream(returning, server.alive));
        Ok(http::Response::from_parts(head, body).into())
    }

    /// Delivers a streaming request, then carries back the response's headers and frames.
    async fn open(
        self,
        to: RegionName,
        server: Process,
        request: http::Request<axum::body::Body>,
        reply: oneshot::Sender<(Instant, http::response::Parts)>,
        down: mpsc::UnboundedSender<Packet>,
    ) {
        let Some(delay) = self.transport.delay_with_retries(&self.from, &to, self.dead_after()) else {
            return;
        };
        sleep(delay).await;
        let Some(router) = self.transport.running(&to, server.incarnation).and_then(|process| process.router)
        else {
            return;
        };
        tokio::spawn(run_on(&server.host, async move {
            let Ok(response) = router.oneshot(request).await;
            let (head, body) = response.into_parts();
            if let Some(delay) = self.transport.delay_with_retries(&to, &self.from, self.dead_after()) {
                // The caller may have stopped waiting.
                let _ = reply.send((Instant::now() + delay, head));
                let back = (to, self.from.clone());
                self.pump(body.into_data_stream(), down, back).await;
            }
        }));
    }

    /// Forwards `frames` in order, each with its arrival time.
    async fn pump<E>(
        self,
        frames: impl Stream<Item = Result<Bytes, E>>,
        pipe: mpsc::UnboundedSender<Packet>,
        (from, to): (RegionName, RegionName),
    ) {
        let mut frames = std::pin::pin!(frames);
        let mut last = Instant::now();
        loop {
            let frame = tokio::select! {
                biased;
                () = pipe.closed() => return,
                frame = frames.next() => frame,
            };
            let mut content = match frame {
                Some(Ok(bytes)) => Content::Frame(bytes),
                Some(Err(_)) => Content::Broken,
                None => Content::End,
            };
            let delay = self.transport.delay_with_retries(&from, &to, self.dead_after());
            if delay.is_none() {
                content = Content::Broken;
            }
            last = last.max(Instant::now() + delay.unwrap_or(self.dead_after()));
            let is_last = !matches!(content, Content::Frame(_));
            if pipe.send(Packet { at: last, content }).is_err() || is_last {
                return;
            }
        }
    }

    /// How long keep-alive pings take to detect a dead connection.
    fn dead_after(&self) -> Duration {
        self.timing.ping_interval() + self.timing.keep_alive_timeout()
    }

    /// Waits for one message to arrive. Never completes if it is lost.
    async fn transmit(&self, from: &RegionName, to: &RegionName) {
        match self.transport.delay(from, to) {
            Some(delay) => sleep(delay).await,
            None => std::future::pending().await,
        }
    }

    fn drop_connection(&self, to: &RegionName, lane: PeerLane) {
        self.transport.state().connections.remove(&(self.from.clone(), to.clone(), lane));
    }
}

/// A stream item in flight.
struct Packet {
    at: Instant,
    content: Content,
}

enum Content {
    Frame(Bytes),
    End,
    Broken,
}

/// The receiving end of a stream. It breaks when the sender's process closes `alive`.
fn receive_stream(
    pipe: mpsc::UnboundedReceiver<Packet>,
    alive: Arc<Semaphore>,
) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
    futures::stream::unfold(Some((pipe, alive)), |open| async {
        let (mut pipe, alive) = open?;
        let packet = tokio::select! {
            biased;
            Some(packet) = pipe.recv() => packet,
            _ = alive.acquire() => Packet { at: Instant::now(), content: Content::Broken },
        };
        sleep_until(packet.at).await;
        match packet.content {
            Content::Frame(bytes) => Some((Ok(bytes), Some((pipe, alive)))),
            Content::End => None,
            Content::Broken => Some((Err(io::ErrorKind::ConnectionReset.into()), None)),
        }
    })
}
