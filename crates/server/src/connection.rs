//! Serves one connection: the TLS handshake, HTTP settings, idle timeouts and graceful shutdown.

use super::authority::AuthorityMask;
use super::callers::{BearerTokens, CallerTls, ConnectionIdentity};
use super::head_timer::HeadTimer;
use super::listen::Accepted;
use super::stream::HttpStream;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use hyper::body::{Body, Incoming};
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use quorate_telemetry::metrics::Protocol;
use std::convert::Infallible;
use std::error::Error;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;

/// The most HTTP/2 streams of one connection that the client may reset before the server has read them. A
/// proxy resets many when its timeouts fire while the daemon stalls. By default h2 treats more than 20 as an
/// attack, and ends the connection's other calls too.
const PENDING_RESET_STREAMS_MAX: usize = 10_000;
/// How many times per idle timeout a connection is checked for requests.
const IDLE_CHECKS: u32 = 20;
/// At shutdown, a connection is cut after this long without a request. A graceful HTTP/2 shutdown would wait
/// for the caller's reply, which a frozen or vanished caller never sends.
const STOP_GRACE: Duration = Duration::from_secs(1);
/// Like `STOP_GRACE`, for a connection that has never carried a request.
const STOP_GRACE_UNUSED: Duration = Duration::from_millis(250);
/// At shutdown, a connection to the HTTP listener stays open this long, so that a busy one can end with a
/// `Connection: close` response. HTTP/1 has no GOAWAY: a request that races with the close fails, and its
/// caller cannot tell whether it was charged.
const HTTP1_SHUTDOWN_LINGER: Duration = Duration::from_millis(250);

/// Limits on one connection.
#[derive(Clone, Debug)]
pub struct ConnectionLimits {
    /// The longest wait for a connection's first request. In HTTP/1, also the longest time from the first to
    /// the last byte of a request's headers.
    pub head_timeout: Duration,
    /// A connection without requests for this long is closed.
    pub idle_timeout: Duration,
    /// A connection of about this age is closed gracefully.
    pub age_max: Option<Duration>,
    /// The largest request head, in bytes.
    pub head_max: usize,
    /// The most header fields in a request (HTTP/1).
    pub fields_max: usize,
    /// The most concurrent requests (HTTP/2).
    pub streams_max: u32,
    /// The time between keep-alive pings to a silent peer (HTTP/2).
    pub ping_interval: Duration,
    /// The longest wait for the answer to a ping.
    pub ping_timeout: Duration,
}

impl Default for ConnectionLimits {
    fn default() -> Self {
        Self {
            head_timeout: Duration::from_secs(30),
            idle_timeout: Duration::from_secs(600),
            age_max: None,
            head_max: 16 * 1024,
            fields_max: 100,
            streams_max: 1024,
            ping_interval: Duration::from_secs(30),
            ping_timeout: Duration::from_secs(20),
        }
    }
}

/// Serves one connection until it closes, over TLS if configured. `service` receives the peer's identity.
pub async fn serve<S, B>(
    accepted: Accepted,
    (tls, tokens): (Option<&CallerTls>, Option<Arc<BearerTokens>>),
    service: impl FnOnce(ConnectionIdentity) -> S,
    limits: &ConnectionLimits,
    stopping: watch::Receiver<bool>,
) where
    S: Service<hyper::Request<Incoming>, Response = hyper::Response<B>, Error = Infallible> + Send + 'static,
    S::Future: Send + 'static,
    B: Body + Send + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    // The connection counts against the total limit and its address's limit until these two guards are
    // dropped.
    let Accepted { protocol, stream, peer, permit: _permit, slot: _slot } = accepted;
    let stream = match stream.register() {
        Ok(stream) => stream,
        Err(error) => {
            quorate_logging::warn!(%error, %peer, "cannot take a connection over");
            return;
        }
    };
    let Some(tls) = tls else {
        let service = service(ConnectionIdentity::new(peer.ip(), None, tokens));
        return serve_stream((protocol, peer), stream, service, limits, stopping).await;
    };
    let handshake = tokio::select! {
        handshake = tokio::time::timeout(limits.head_timeout, tls.acceptor(protocol).accept(stream)) => handshake,
        () = sleep_after_stop_signal(STOP_GRACE, stopping.clone()) => return,
    };
    match handshake {
        Ok(Ok(stream)) => {
            let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
            let service = service(ConnectionIdentity::new(peer.ip(), certificate.map(AsRef::as_ref), tokens));
            serve_stream((protocol, peer), stream, service, limits, stopping).await;
        }
        Ok(Err(error)) => {
            quorate_logging::debug!(%error, %peer, ?protocol, "a caller's TLS handshake failed")
        }
        Err(_) => quorate_logging::debug!(%peer, ?protocol, "a caller's TLS handshake took too long"),
    }
}

/// Runs HTTP on a stream and closes it when idle. gRPC accepts only HTTP/2; the other listeners also accept
/// HTTP/1.1.
async fn serve_stream<S, B>(
    (protocol, peer): (Protocol, SocketAddr),
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    service: S,
    limits: &ConnectionLimits,
    stopping: watch::Receiver<bool>,
) where
    S: Service<hyper::Request<Incoming>, Response = hyper::Response<B>, Error = Infallible> + Send + 'static,
    S::Future: Send + 'static,
    B: Body + Send + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    let activity = Arc::new(Activity::new(HeadTimer::new(limits.head_timeout)));
    let counted = {
        let activity = Arc::clone(&activity);
        service_fn(move |request| {
            let running = RunningRequest::begin(&activity);
            service.call(request).inspect(move |_| drop(running))
        })
    };
    let builder = builder(protocol, limits, activity.head.clone());
    let mask = matches!(protocol, Protocol::Grpc).then(AuthorityMask::new);
    let stream = HttpStream::new(stream, mask, activity.head.clone());
    let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), counted));
    let (mut wait, mut seen, mut closing) = (limits.head_timeout, 0, false);
    let (mut quiet, mut is_stopping) = (Duration::ZERO, false);
    let linger = if protocol == Protocol::Http { HTTP1_SHUTDOWN_LINGER } else { Duration::ZERO };
    let stop = || sleep_after_stop_signal(linger, stopping.clone()).map(|()| ConnectionEvent::Stop).boxed();
    // The set polls only the futures that have woken, so these events cost a request next to nothing.
    let mut events = FuturesUnordered::from_iter([stop(), ConnectionEvent::IdleCheck.after(wait)]);
    // Ages vary, so that connections opened together do not all close together.
    events.extend(
        limits.age_max.map(|age| ConnectionEvent::Aged.after(rand::random_range(age - age / 10..=age))),
    );
    loop {
        let event = tokio::select! {
            biased;
            Some(event) = events.next() => event,
            result = connection.as_mut() => {
                if let Err(error) = result {
                    quorate_logging::debug!(%error, %peer, ?protocol, "a connection broke");
                }
                break;
            }
        };
        // A request that has arrived must be read first, or the connection would count as idle.
        if futures::poll!(connection.as_mut()).is_ready() {
            break;
        }
        let started = activity.started.load(Ordering::Relaxed);
        let running = activity.running.load(Ordering::Relaxed);
        match event {
            ConnectionEvent::Stop => {
                (closing, is_stopping, seen) = (true, true, started.saturating_sub(running));
                wait = if started == 0 { STOP_GRACE_UNUSED } else { STOP_GRACE };
                connection.as_mut().graceful_shutdown();
                events.clear();
            }
            ConnectionEvent::Aged if closing => continue,
            ConnectionEvent::Aged => {
                closing = true;
                connection.as_mut().graceful_shutdown();
                events = FuturesUnordered::from_iter([stop()]);
            }
            ConnectionEvent::IdleCheck => {
                quiet += wait;
                if started != seen || running > 0 {
                    (seen, quiet) = (started, Duration::ZERO);
                    wait = if is_stopping { STOP_GRACE } else { limits.idle_timeout / IDLE_CHECKS };
                } else if closing {
                    quorate_logging::debug!(%peer, ?protocol, "cutting an idle connection");
                    break;
                } else if started == 0 || quiet >= limits.idle_timeout {
                    (closing, wait) = (true, limits.head_timeout);
                    connection.as_mut().graceful_shutdown();
                }
            }
        }
        events.push(ConnectionEvent::IdleCheck.after(wait));
    }
}

/// A timer or signal that affects a connection, apart from its requests.
enum ConnectionEvent {
    /// The server is shutting down.
    Stop,
    /// The connection has reached its maximum age.
    Aged,
    /// It is time to check whether the connection is idle.
    IdleCheck,
}

impl ConnectionEvent {
    fn after(self, time: Duration) -> BoxFuture<'static, Self> {
        tokio::time::sleep(time).map(|()| self).boxed()
    }
}

/// Resolves `time` after the server's stop signal.
async fn sleep_after_stop_signal(time: Duration, mut stopping: watch::Receiver<bool>) {
    // A server that was dropped has stopped too.
    let _ = stopping.wait_for(|stop| *stop).await;
    if !time.is_zero() {
        tokio::time::sleep(time).await;
    }
}

fn builder(protocol: Protocol, limits: &ConnectionLimits, head: HeadTimer) -> auto::Builder<TokioExecutor> {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(head)
        .header_read_timeout(limits.head_timeout)
        .max_headers(limits.fields_max)
        .max_buf_size(limits.head_max.max(8 * 1024));
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(limits.streams_max)
        .max_pending_accept_reset_streams(PENDING_RESET_STREAMS_MAX)
        .max_header_list_size(u32::try_from(limits.head_max).unwrap_or(u32::MAX))
        .initial_connection_window_size(1 << 20)
        .keep_alive_interval(limits.ping_interval)
        .keep_alive_timeout(limits.ping_timeout);
    match protocol {
        Protocol::Grpc => {
            // No gRPC caller reads the `date` header.
            builder.http2().auto_date_header(false);
            builder.http2_only()
        }
        Protocol::Http | Protocol::Admin => builder,
    }
}

/// A connection's request counters, used to detect that it is idle.
#[derive(Debug)]
struct Activity {
    started: AtomicU64,
    running: AtomicU64,
    head: HeadTimer,
}

impl Activity {
    fn new(head: HeadTimer) -> Self {
        Self { started: AtomicU64::new(0), running: AtomicU64::new(0), head }
    }
}

/// Counts a request as running until dropped.
struct RunningRequest(Arc<Activity>);

impl RunningRequest {
    fn begin(activity: &Arc<Activity>) -> Self {
        activity.started.fetch_add(1, Ordering::Relaxed);
        activity.running.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(activity))
    }
}

impl Drop for RunningRequest {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Ordering::Relaxed);
        self.0.head.request_ended();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::{BodyExt as _, Empty, Full};
    use hyper::body::Bytes;
    use hyper::client::conn::http2;
    use std::io;
    use std::net::Ipv4Addr;
    use std::pin::Pin;
    use std::task::{Context, Poll};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, ReadBuf};
    use tokio::sync::Barrier;
    use tokio::time::{Instant, sleep};

    const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nhost: x\r\n\r\n";

    /// Sends `first`, and then a byte of `slowly` each second. Returns what the server has sent, and after
    /// how many seconds it has hung up.
    async fn call(limits: &ConnectionLimits, first: &[u8], slowly: &[u8]) -> (String, u64) {
        let (client, server) = tokio::io::duplex(1 << 16);
        let ((mut from, mut to), (_running, stopping)) = (tokio::io::split(client), watch::channel(false));
        let service = service_fn(|_| std::future::ready(Ok(hyper::Response::new(Empty::<Bytes>::new()))));
        let (peer, began) = ((Protocol::Http, (Ipv4Addr::LOCALHOST, 1).into()), Instant::now());
        let sending = async {
            to.write_all(first).await.unwrap();
            for byte in slowly {
                sleep(Duration::from_secs(1)).await;
                to.write_all(&[*byte]).await.unwrap();
            }
            sleep(limits.idle_timeout * 2).await;
        };
        tokio::select! {
            biased;
            () = serve_stream(peer, server, service, limits, stopping) => {}
            () = sending => panic!("the connection stays open"),
        }
        let mut answer = String::new();
        from.read_to_string(&mut answer).await.unwrap();
        (answer, began.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_without_requests_is_closed() {
        let limits = ConnectionLimits::default();
        assert_eq!(call(&limits, b"", b"").await, (String::new(), 30));
        let (answer, seconds) = call(&limits, REQUEST, b"").await;
        assert!(answer.starts_with("HTTP/1.1 200") && (600..=630).contains(&seconds), "{seconds}: {answer}");
    }

    #[tokio::test(start_paused = true)]
    async fn an_old_connection_is_closed_long_before_it_is_idle() {
        let limits = ConnectionLimits { age_max: Some(Duration::from_secs(100)), ..Default::default() };
        let (answer, seconds) = call(&limits, REQUEST, b"").await;
        assert!(answer.starts_with("HTTP/1.1 200") && (90..=100).contains(&seconds), "{seconds}: {answer}");
    }

    /// A trickle of bytes keeps the socket active without ever completing a request.
    #[tokio::test(start_paused = true)]
    async fn trickling_connections_are_closed() {
        let endless = [&b"POST /v1/check HTTP/1.1\r\nx: "[..], &[b'y'; 1_000]].concat();
        // The 30 s of a head begin with its first byte, or with the one that rules HTTP/2 out.
        for (first, answers, closed_after) in [(&b""[..], 0, 32), (REQUEST, 1, 31)] {
            let (answer, seconds) = call(&ConnectionLimits::default(), first, &endless).await;
            assert_eq!(answer.matches("HTTP/1.1 200").count(), answers, "{answer}");
            assert_eq!(seconds, closed_after);
        }
    }

    /// A stream that counts writes and, like a socket, claims to support vectored ones.
    struct Counted(DuplexStream, Arc<AtomicU64>);

    impl AsyncRead for Counted {
        fn poll_read(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
            to: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_read(cx, to)
        }
    }

    impl AsyncWrite for Counted {
        fn poll_write(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
            from: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.1.fetch_add(1, Ordering::Relaxed);
            Pin::new(&mut self.0).poll_write(cx, from)
        }

        fn is_write_vectored(&self) -> bool {
            true
        }

        // An in-memory stream needs no flush or shutdown.
        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[tokio::test]
    async fn responses_that_are_ready_together_share_writes() {
        const CALLS: usize = 16;
        let (client, server) = tokio::io::duplex(1 << 16);
        let (writes, ready) = (Arc::<AtomicU64>::default(), Arc::new(Barrier::new(CALLS + 1)));
        let stream = Counted(server, Arc::clone(&writes));
        let (_running, stopping) = watch::channel(false);
        let all = Arc::clone(&ready);
        tokio::spawn(async move {
            let service = service_fn(move |_: hyper::Request<Incoming>| {
                let all = Arc::clone(&all);
                async move {
                    all.wait().await;
                    Ok::<_, Infallible>(hyper::Response::new(Full::<Bytes>::from(vec![7; 300])))
                }
            });
            let peer = (Protocol::Grpc, (Ipv4Addr::LOCALHOST, 1).into());
            serve_stream(peer, stream, service, &ConnectionLimits::default(), stopping).await;
        });
        let (sender, connection) =
            http2::handshake(TokioExecutor::new(), TokioIo::new(client)).await.unwrap();
        tokio::spawn(connection);
        let calls: Vec<_> = (0..CALLS)
            .map(|_| {
                let mut sender = sender.clone();
                tokio::spawn(async move {
                    let answer =
                        sender.send_request(hyper::Request::new(Empty::<Bytes>::new())).await.unwrap();
                    answer.into_body().collect().await.unwrap().to_bytes().len()
                })
            })
            .collect();
        let before = writes.load(Ordering::Relaxed);
        ready.wait().await;
        for call in calls {
            assert_eq!(call.await.unwrap(), 300);
        }
        let writes = writes.load(Ordering::Relaxed) - before;
        assert!(writes <= 4, "{CALLS} answers took {writes} writes");
    }
}
