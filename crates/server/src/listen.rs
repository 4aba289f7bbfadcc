//! Binds listeners and accepts connections, within a total limit and a limit per client address.

pub use super::socket::Listener;

use super::callers::{AddressLimit, AddressSlot};
use super::error::ServerError;
use super::socket::{RegisteredListener, Stream};
use prometheus_client::metrics::counter::Counter;
use quorate_config::CallerAddress;
use quorate_telemetry::metrics::Protocol;
use rustix::io::Errno;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::Instant;

/// The length of the kernel's accept queue.
const BACKLOG: i32 = 1024;
/// The pause after `accept` fails, usually because the process is out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The least time between two warnings about refused connections. The log's filter for repeated lines cannot
/// limit these warnings, because each names a different address.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Listens on an address; port 0 takes a free one. `[::]` includes IPv4, also on a kernel without IPv6.
///
/// # Errors
/// [`ServerError::Bind`]
pub fn bind(address: SocketAddr) -> Result<TcpListener, ServerError> {
    let is_dual_stack = address.is_ipv6() && address.ip().is_unspecified();
    let listen = || {
        let kind = socket2::Type::STREAM;
        let socket = socket2::Socket::new(socket2::Domain::for_address(address), kind, None)?;
        if is_dual_stack {
            socket.set_only_v6(false)?;
        }
        // A restarted daemon must not wait for its predecessor's sockets to leave TIME_WAIT.
        socket.set_reuse_address(true)?;
        socket.set_nonblocking(true)?;
        socket.bind(&address.into())?;
        socket.listen(BACKLOG)?;
        Ok(socket.into())
    };
    listen().or_else(|source: io::Error| match Errno::from_io_error(&source) {
        Some(Errno::AFNOSUPPORT) if is_dual_stack => bind((Ipv4Addr::UNSPECIFIED, address.port()).into()),
        _ => Err(ServerError::Bind { address, source }),
    })
}

/// Like [`bind`], for an address that may also be a Unix socket. Fails if the address cannot be bound.
pub fn bind_for_callers(address: &CallerAddress) -> Result<Listener, ServerError> {
    match address {
        CallerAddress::Tcp(address) => bind(*address).map(Listener::Tcp),
        CallerAddress::Unix(path) => {
            Listener::bind_unix(path).map_err(|source| ServerError::BindUnix { path: path.clone(), source })
        }
    }
}

/// An accepted connection that is not registered with any runtime.
#[derive(Debug)]
pub struct Accepted {
    /// The listener's protocol.
    pub protocol: Protocol,
    /// The remote address.
    pub peer: SocketAddr,
    pub(super) stream: Stream,
    /// Counts the connection against the listener's total limit, until dropped.
    pub(super) permit: OwnedSemaphorePermit,
    /// Counts the connection against its client address's limit, until dropped.
    pub(super) slot: Option<AddressSlot>,
}

/// Accepts connections from a listener while the connection limit allows.
#[derive(Debug)]
pub struct Acceptor {
    listener: RegisteredListener,
    protocol: Protocol,
    permits: Arc<Semaphore>,
    stopping: watch::Receiver<bool>,
    /// The connection limit per client address, and the counter of the connections that it has refused.
    addresses: Option<(Arc<AddressLimit>, Counter)>,
    /// When a refused connection was last logged.
    warned_at: Option<Instant>,
}

impl Acceptor {
    /// An acceptor on the current runtime.
    ///
    /// # Errors
    /// The listener cannot be used.
    pub fn new(
        listener: impl Into<Listener>,
        protocol: Protocol,
        permits: Arc<Semaphore>,
        stopping: watch::Receiver<bool>,
    ) -> io::Result<Self> {
        let listener = listener.into().register()?;
        Ok(Self { listener, protocol, permits, stopping, addresses: None, warned_at: None })
    }

    /// Closes new connections from addresses that are at their limit, and counts them in `refused`.
    #[must_use]
    pub fn with_address_limit(self, addresses: Arc<AddressLimit>, refused: Counter) -> Self {
        Self { addresses: Some((addresses, refused)), ..self }
    }

    /// The local address.
    ///
    /// # Errors
    /// The system call fails.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Distributes connections to the workers round-robin, until the server stops and the backlog is empty.
    pub async fn dispatch(mut self, queues: Vec<mpsc::Sender<Accepted>>) {
        let mut queues = queues.iter().cycle();
        while let Some(accepted) = self.next().await {
            hand_over(accepted, queues.next()).await;
        }
        for accepted in self.close() {
            hand_over(accepted, queues.next()).await;
        }
    }

    /// Closes the listener and returns the connections in its backlog, as far as the connection limits allow.
    /// They must still be served: a caller that has sent a request and gets a TCP reset must presume that it
    /// was charged.
    fn close(self) -> Vec<Accepted> {
        let Self { listener, protocol, permits, addresses, .. } = self;
        let waiting = listener.close(permits.available_permits()).unwrap_or_default();
        let admit = |(stream, peer): (Stream, SocketAddr)| {
            let slot = match &addresses {
                Some((addresses, _)) => Some(addresses.try_acquire(peer.ip())?),
                None => None,
            };
            let permit = Arc::clone(&permits).try_acquire_owned().ok()?;
            Some(Accepted { protocol, peer, stream, permit, slot })
        };
        waiting.into_iter().filter_map(admit).collect()
    }

    /// The next connection, or `None` once the server stops.
    pub async fn next(&mut self) -> Option<Accepted> {
        let Self { listener, protocol, permits, stopping, addresses, warned_at } = self;
        let next = async {
            // Take the permit first, so that a connection over the limit waits in the backlog.
            let permit = Arc::clone(permits).acquire_owned().await.ok()?;
            loop {
                match listener.accept().await {
                    Ok((stream, peer)) => {
                        let slot = match addresses {
                            None => None,
                            Some((addresses, refused)) => match addresses.try_acquire(peer.ip()) {
                                Some(slot) => Some(slot),
                                None => {
                                    refused.inc();
                                    if is_due(warned_at) {
                                        quorate_logging::warn!(address = %peer.ip(), ?protocol, "closing a connection: its address has reached caller_limits.connections_per_address");
                                    }
                                    continue;
                                }
                            },
                        };
                        return Some(Accepted { protocol: *protocol, peer, stream, permit, slot });
                    }
                    Err(error) => {
                        quorate_logging::warn!(%error, ?protocol, "cannot accept connections; raise the limit of open files?");
                        tokio::time::sleep(ACCEPT_PAUSE).await;
                    }
                }
            }
        };
        tokio::select! {
            biased;
            _ = stopping.wait_for(|stop| *stop) => None,
            accepted = next => accepted,
        }
    }
}

async fn hand_over(accepted: Accepted, queue: Option<&mpsc::Sender<Accepted>>) {
    if let Some(queue) = queue
        && queue.send(accepted).await.is_err()
    {
        quorate_logging::error!("a worker thread is gone: its connections are refused");
    }
}

/// Whether a warning may be logged now, which is true at most once per [`WARNING_INTERVAL`]. Updates
/// `warned_at`.
fn is_due(warned_at: &mut Option<Instant>) -> bool {
    let due = warned_at.is_none_or(|at| at.elapsed() > WARNING_INTERVAL);
    if due {
        *warned_at = Some(Instant::now());
    }
    due
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{Ipv6Addr, TcpStream};

    #[test]
    fn the_unspecified_ipv6_address_includes_ipv4() {
        let listener = bind((Ipv6Addr::UNSPECIFIED, 0).into()).unwrap();
        TcpStream::connect((Ipv4Addr::LOCALHOST, listener.local_addr().unwrap().port())).unwrap();
    }
}
