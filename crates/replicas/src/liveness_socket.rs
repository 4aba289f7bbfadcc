//! Tells the region's main daemon (the *member*), if it is on the same Linux host, that a replica has ended,
//! and whether usage that was only in its memory was lost with it.
//!
//! The store cannot tell a replica that was killed from one that is cut off and goes on admitting. So each
//! replica also listens on an abstract Unix socket. Before it admits a request without the store, it writes
//! there that it may hold usage. It reads nothing. The kernel closes the socket when the process ends.
//!
//! The socket's name comes from the replica's id:
//!
//! | bits | tell |
//! | --- | --- |
//! | 20 | its boot and network namespace, or nothing |
//! | 20 | its *place*: its host name and address, which a successor has too |
//! | 24 | nothing |

use quorate_clock as clock;
use quorate_quota::amount::Micros;
use socket2::{Domain, SockAddr, Socket, Type};
use std::convert::Infallible;
use std::io::{self, Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

const RANDOM_BITS: u32 = 24;
const HASH_BITS: u32 = 20;
const HASH_MASK: u64 = (1 << HASH_BITS) - 1;
/// The size of a message: the replica's id, and a byte that is 1 while it may hold usage that the store
/// lacks.
const MESSAGE_BYTES: usize = 9;
/// The most daemons that may be connected to one replica's socket: enough for a member, a standby and their
/// successors.
const WATCHERS_MAX: usize = 8;
/// The most connections that wait to be accepted.
const QUEUE_MAX: i32 = 16;
/// After a failed store call, the request's charge is in the replica's in-memory backlog within this time.
const DEFERRED_WITHIN: Micros = Micros::millis(500);

fn hash(text: &str) -> u64 {
    let [a, b, c, ..] = *blake3::hash(text.as_bytes()).as_bytes();
    u64::from_le_bytes([a, b, c, 0, 0, 0, 0, 0]) & HASH_MASK
}

/// A hash of the boot and network namespace, which is the same for all processes that share abstract sockets.
fn own_host() -> Option<u64> {
    let namespace = std::fs::read_link("/proc/self/ns/net").ok()?;
    Some(hash(&format!("{:x} {}", clock::boot_id()?, namespace.display())))
}

/// Whether two replicas have the same host name and address, so that they cannot both be running.
pub(super) fn have_same_host_and_address(id: u64, other: u64) -> bool {
    ((id ^ other) >> RANDOM_BITS) & HASH_MASK == 0
}

/// The socket name of the replica `id`. Its leading zero byte makes it abstract.
fn address(id: u64) -> io::Result<String> {
    match cfg!(target_os = "linux") && !clock::is_simulated() {
        true => Ok(format!("\0quorate-replica-{:010x}", id >> RANDOM_BITS)),
        false => Err(io::ErrorKind::Unsupported.into()),
    }
}

/// A replica's Unix socket, on which it tells its member whether it may hold usage that the store lacks.
#[derive(Debug)]
pub struct LivenessSocket {
    id: u64,
    listener: Option<UnixListener>,
    state: Mutex<SocketState>,
}

#[derive(Debug, Default)]
struct SocketState {
    watchers: Vec<UnixStream>,
    may_hold_usage: bool,
    failed_at: Micros,
}

impl LivenessSocket {
    /// Chooses an id for the replica with this `place` (its host name and address), and listens on that id's
    /// socket.
    #[must_use]
    pub fn new(place: &str) -> Self {
        // Leave room above the id: the replica's entries on the list of replicas with unbilled usage count up
        // from it.
        let own = (hash(place) << RANDOM_BITS) | rand::random_range(0..1_u64 << (RANDOM_BITS - 1));
        let on = |host: u64| (host << (HASH_BITS + RANDOM_BITS)) | own;
        let id = on(own_host().unwrap_or_else(|| rand::random::<u64>() & HASH_MASK));
        let listener = address(id).and_then(|address| listen(&address));
        let id = match listener.as_ref().map_err(io::Error::kind) {
            Ok(_) => id,
            Err(io::ErrorKind::AddrInUse) => rand::random(),
            Err(_) => on(rand::random::<u64>() & HASH_MASK),
        };
        Self { id, listener: listener.ok(), state: Mutex::default() }
    }

    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Tells the connected daemons that the replica may hold usage that the store lacks. Call this when a
    /// store call for a request fails, before the request is admitted.
    pub fn note_failure(&self) {
        let mut state = self.state();
        state.failed_at = clock::now();
        self.tell(&mut state, true);
    }

    /// Tells the connected daemons whether the replica may hold usage that the store lacks. It may if it
    /// `has_backlog`, or a store call has just failed.
    pub(super) fn update(&self, has_backlog: impl FnOnce() -> bool) {
        let mut state = self.state();
        let may_hold_usage = clock::now() < state.failed_at + DEFERRED_WITHIN || has_backlog();
        self.tell(&mut state, may_hold_usage);
    }

    /// Tells watchers that the replica serves no more callers, and has no backlog.
    pub(super) fn finish(&self) {
        self.tell(&mut self.state(), false);
    }

    fn tell(&self, state: &mut SocketState, may_hold_usage: bool) {
        if std::mem::replace(&mut state.may_hold_usage, may_hold_usage) != may_hold_usage {
            state.watchers.retain(|watcher| self.write(watcher, may_hold_usage));
        }
    }

    fn write(&self, mut watcher: &UnixStream, may_hold_usage: bool) -> bool {
        let mut message = [may_hold_usage.into(); MESSAGE_BYTES];
        message[..MESSAGE_BYTES - 1].copy_from_slice(&self.id.to_le_bytes());
        watcher.write_all(&message).is_ok()
    }

    /// Accepts watchers until it is dropped.
    pub(super) async fn run(&self) -> Infallible {
        let listen = |listener: &UnixListener| tokio::net::UnixListener::from_std(listener.try_clone()?);
        let Some(Ok(listener)) = self.listener.as_ref().map(listen) else {
            return std::future::pending().await;
        };
        loop {
            match listener.accept().await.and_then(|(watcher, _)| watcher.into_std()) {
                Ok(watcher) => self.add(watcher),
                Err(_) => tokio::time::sleep(Duration::from_secs(1)).await,
            }
        }
    }

    fn add(&self, watcher: UnixStream) {
        let mut state = self.state();
        if state.watchers.len() >= WATCHERS_MAX {
            // The evicted watcher will hear of no change, so it must presume the worst.
            self.write(&state.watchers.remove(0), true);
        }
        if self.write(&watcher, state.may_hold_usage) {
            state.watchers.push(watcher);
        }
    }

    fn state(&self) -> MutexGuard<'_, SocketState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether the replica `id` ran on this host, and nothing listens on its socket now.
pub(super) fn is_gone(id: u64) -> bool {
    let Ok(address) = address(id) else { return false };
    own_host() == Some(id >> (HASH_BITS + RANDOM_BITS))
        && connect(&address).is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Connects without blocking, since a frozen replica's queue of connections may be full.
fn connect(name: &str) -> io::Result<UnixStream> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    socket.connect(&SockAddr::unix(name)?)?;
    Ok(OwnedFd::from(socket).into())
}

fn listen(name: &str) -> io::Result<UnixListener> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    socket.bind(&SockAddr::unix(name)?)?;
    socket.listen(QUEUE_MAX)?;
    Ok(OwnedFd::from(socket).into())
}

/// A member's connection to one replica's liveness socket.
#[derive(Debug)]
pub(super) struct SocketWatcher {
    id: u64,
    stream: UnixStream,
    /// The last message, and the beginning of the next.
    read: Vec<u8>,
}

impl SocketWatcher {
    /// Connects to the replica `id`. `None` unless it runs on this host.
    pub(super) fn of(id: u64) -> Option<Self> {
        Some(Self { id, stream: connect(&address(id).ok()?).ok()?, read: Vec::new() })
    }

    /// Polls the socket. `None` while the replica runs; once it has ended, whether it may have held usage.
    pub(super) fn end(&mut self) -> Option<bool> {
        let mut buffer = [0; 64 * MESSAGE_BYTES];
        let outcome = loop {
            match self.stream.read(&mut buffer) {
                Ok(bytes @ 1..) => self.read.extend_from_slice(&buffer[..bytes]),
                outcome => break outcome,
            }
            let whole = self.read.len() / MESSAGE_BYTES;
            self.read.drain(..whole.saturating_sub(1) * MESSAGE_BYTES);
        };
        let is_running =
            |error: io::Error| matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted);
        let id = self.id.to_le_bytes();
        let is_successor = self.read.len() >= MESSAGE_BYTES && !self.read.starts_with(&id);
        (is_successor || !outcome.is_err_and(is_running)).then(|| self.read != [&id[..], &[0]].concat())
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use quorate_testing::{HANG, eventually, hold};

    #[tokio::test]
    async fn a_watcher_learns_of_the_end_and_of_usage_that_ends_with_it() {
        for has_failed in [false, true] {
            let place = format!("test {}", rand::random::<u64>());
            let liveness_socket = LivenessSocket::new(&place);
            let (id, mut watcher) = (liveness_socket.id(), SocketWatcher::of(liveness_socket.id()).unwrap());
            let is_watched = async {
                while liveness_socket.state().watchers.is_empty() {
                    tokio::task::yield_now().await;
                }
            };
            tokio::select! {
                () = is_watched => {}
                never = liveness_socket.run() => match never {},
            }
            if has_failed {
                liveness_socket.note_failure();
                liveness_socket.update(|| false);
            }
            assert!(watcher.end().is_none() && !is_gone(id));
            assert!(
                !have_same_host_and_address(id, LivenessSocket::new(&place).id()),
                "two cannot run at one place"
            );
            drop(liveness_socket);
            // A child that another test has forked may hold the socket until it executes its program.
            let has_ended = || std::future::ready(hold(watcher.end().is_some() && is_gone(id), String::new));
            eventually("the pulse to end", HANG, has_ended).await;
            assert_eq!(watcher.end(), Some(has_failed));
            assert!(have_same_host_and_address(id, LivenessSocket::new(&place).id()));
        }
    }
}
