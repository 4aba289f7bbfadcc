//! Accepts peers' connections and serves the peer routes over HTTP/2, with mutual TLS if configured.

use super::network::certificate::PeerCertificate;
use super::network::client::STREAM_WINDOW_BYTES;
use super::node::RaftNode;
use super::routes::router;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use quorate_telemetry::repeats::REFUSAL_EVENT;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;

/// The most open connections: a few per region, plus headroom for reconnecting.
const CONNECTIONS_MAX: usize = 256;
/// The most concurrent streams on one connection.
const STREAMS_MAX: u32 = 512;
/// How long a TLS handshake may take.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long connections may take to finish at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// An open connection.
struct OpenConnection {
    task: AbortHandle,
    /// Set by the first request. With TLS, only a holder of a certificate gets that far.
    has_called: Arc<AtomicBool>,
}

impl OpenConnection {
    /// Whether the connection has made no request yet.
    fn is_silent(&self) -> bool {
        !self.has_called.load(Ordering::Relaxed)
    }
}

/// Accepts connections until the node stops. At the connection limit, it closes the oldest one that has made
/// no request, so that port scans and health checks cannot keep peers out.
pub(super) async fn serve(node: Arc<RaftNode>, listener: TcpListener) {
    let mut stopping = node.stopping();
    let mut tasks = JoinSet::new();
    let mut open: Vec<OpenConnection> = Vec::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            _ = stopping.wait_for(|stop| *stop) => break,
        };
        let Ok((stream, peer)) = accepted else {
            // Back off: the process may be out of file descriptors, or the peer has already disconnected.
            tokio::time::sleep(Duration::from_millis(10)).await;
            continue;
        };
        while tasks.try_join_next().is_some() {}
        open.retain(|connection| !connection.task.is_finished());
        if open.len() >= CONNECTIONS_MAX {
            let Some(oldest) = open.iter().position(OpenConnection::is_silent) else {
                quorate_logging::warn!(name: REFUSAL_EVENT, %peer, "refused a peer: too many connections are open");
                continue;
            };
            open.remove(oldest).task.abort();
        }
        let has_called = Arc::<AtomicBool>::default();
        let task = tasks.spawn(connection(Arc::clone(&node), stream, peer, Arc::clone(&has_called)));
        open.push(OpenConnection { task, has_called });
    }
    open.iter().filter(|connection| connection.is_silent()).for_each(|connection| connection.task.abort());
    let _ = timeout(DRAIN_TIMEOUT, async { while tasks.join_next().await.is_some() {} }).await;
}

async fn connection(node: Arc<RaftNode>, stream: TcpStream, peer: SocketAddr, has_called: Arc<AtomicBool>) {
    let _ = stream.set_nodelay(true);
    match node.tls() {
        Some(config) => {
            match timeout(HANDSHAKE_TIMEOUT, tokio_rustls::TlsAcceptor::from(config).accept(stream)).await {
                Ok(Ok(stream)) => {
                    let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
                    let certificate =
                        certificate.map(|leaf| Arc::new(PeerCertificate::new(leaf.clone().into_owned())));
                    http2(node, stream, certificate, has_called).await;
                }
                Ok(Err(error)) if is_refusal(&error) => {
                    quorate_logging::error!(name: REFUSAL_EVENT, %peer, fault = %error, "a peer's TLS handshake failed");
                }
                Ok(Err(error)) => {
                    quorate_logging::debug!(%peer, fault = %error, "a peer disconnected during the TLS handshake")
                }
                Err(_) => quorate_logging::debug!(%peer, "a peer's TLS handshake took too long"),
            }
        }
        None if peer.ip().to_canonical().is_loopback() => http2(node, stream, None, has_called).await,
        None => {
            quorate_logging::error!(name: REFUSAL_EVENT, %peer, "refused a peer: without peer_tls only loopback peers are let in");
        }
    }
}

/// Whether TLS itself rejected the peer, for an untrusted certificate or for plaintext. That needs an
/// operator's attention, unlike a broken connection.
fn is_refusal(error: &std::io::Error) -> bool {
    error.kind() == std::io::ErrorKind::InvalidData
}

async fn http2(
    node: Arc<RaftNode>,
    stream: impl AsyncRead + AsyncWrite + Unpin,
    certificate: Option<Arc<PeerCertificate>>,
    has_called: Arc<AtomicBool>,
) {
    let mut stopping = node.stopping();
    let timing = node.client.timing;
    let service = TowerToHyperService::new(router(node).layer(axum::Extension(certificate)));
    let service = service_fn(move |request: hyper::Request<hyper::body::Incoming>| {
        has_called.store(true, Ordering::Relaxed);
        service.call(request)
    });
    let connection = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(STREAM_WINDOW_BYTES * 2)
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(16 * 1_024)
        .keep_alive_interval(timing.ping_interval() * 5)
        .keep_alive_timeout(timing.keep_alive_timeout() * 2)
        .serve_connection(TokioIo::new(stream), service);
    tokio::pin!(connection);
    tokio::select! {
        ended = connection.as_mut() => {
            if let Err(error) = ended {
                quorate_logging::debug!(fault = %error, "a peer's connection ended");
            }
            return;
        }
        _ = stopping.wait_for(|stop| *stop) => connection.as_mut().graceful_shutdown(),
    }
    let _ = timeout(DRAIN_TIMEOUT, connection).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt as _;

    /// The TLS acceptor's error for a client that sends `bytes` and disconnects.
    async fn handshake_error(bytes: &[u8]) -> std::io::Error {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let key = rcgen::generate_simple_self_signed(vec!["peer".to_owned()]).unwrap();
        let private = rustls::pki_types::PrivateKeyDer::try_from(key.signing_key.serialize_der()).unwrap();
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![key.cert.der().clone()], private)
            .unwrap();
        let (mut caller, stream) = tokio::io::duplex(1_024);
        caller.write_all(bytes).await.unwrap();
        drop(caller);
        tokio_rustls::TlsAcceptor::from(Arc::new(config)).accept(stream).await.unwrap_err()
    }

    #[tokio::test]
    async fn plaintext_is_a_tls_refusal_but_a_disconnect_is_not() {
        assert!(!is_refusal(&handshake_error(b"").await));
        assert!(is_refusal(&handshake_error(b"GET / HTTP/1.1\r\n\r\n").await));
    }
}
