//! Emulates a wide-area link on one machine: a TCP proxy with delay, jitter, bandwidth limits, partitions and
//! resets.
//!
//! `quorate dev --wan-rtt`, the tests and `quorate-chaos` put such a proxy in front of each port on which
//! regions talk to each other. Like TCP, the proxy never loses or reorders bytes. Data in flight during a
//! partition arrives after the link heals.

use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

/// Connections that a link carries at once; more wait in the listener's backlog.
const CONNECTIONS_MAX: usize = 1_024;
/// The most bytes in one read.
const CHUNK_BYTES: usize = 16 * 1_024;
/// The most chunks in flight in one direction of a connection. Like a TCP window, this limits memory to 4 MiB
/// and throughput to 4 MiB per one-way delay.
const CHUNKS_IN_FLIGHT: usize = 256;
/// How long to wait for the target to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// One direction of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From the client of [`Link::addr`] to the target.
    ToTarget,
    /// From the target to the client.
    FromTarget,
}

/// A TCP proxy that emulates a wide-area link. Dropping it closes all its connections.
#[derive(Debug)]
pub struct Link {
    addr: SocketAddr,
    state: watch::Sender<LinkState>,
    task: AbortHandle,
}

/// The link's current settings.
#[derive(Clone, Copy, Debug)]
struct LinkState {
    target: SocketAddr,
    to_target: Conditions,
    from_target: Conditions,
    /// Incrementing this resets all open connections.
    generation: u64,
    /// Whether every new connection is reset.
    refuses: bool,
}

/// The emulated network conditions of one direction of the link.
#[derive(Clone, Copy, Debug, Default)]
struct Conditions {
    delay: Duration,
    jitter: Duration,
    bytes_per_second: Option<NonZeroU64>,
    partitioned: bool,
}

/// When each direction finishes transmitting its queued bytes. All connections share the link's bandwidth.
#[derive(Debug, Default)]
struct BusyUntil {
    to_target: Mutex<Option<Instant>>,
    from_target: Mutex<Option<Instant>>,
}

impl BusyUntil {
    /// Queues `bytes` for transmission and returns when the last of them leaves.
    fn transmit(&self, direction: Direction, bytes: usize, conditions: Conditions) -> Instant {
        let now = Instant::now();
        let Some(rate) = conditions.bytes_per_second else { return now };
        let slot = match direction {
            Direction::ToTarget => &self.to_target,
            Direction::FromTarget => &self.from_target,
        };
        let mut busy = slot.lock().unwrap_or_else(PoisonError::into_inner);
        let micros = u64::try_from(bytes).unwrap_or(u64::MAX).saturating_mul(1_000_000) / rate;
        let done = busy.map_or(now, |until| until.max(now)) + Duration::from_micros(micros);
        *busy = Some(done);
        done
    }
}

impl LinkState {
    fn conditions(&self, direction: Direction) -> Conditions {
        match direction {
            Direction::ToTarget => self.to_target,
            Direction::FromTarget => self.from_target,
        }
    }

    fn conditions_mut(&mut self, direction: Direction) -> &mut Conditions {
        match direction {
            Direction::ToTarget => &mut self.to_target,
            Direction::FromTarget => &mut self.from_target,
        }
    }
}

impl Link {
    /// Listens on a free loopback port and forwards connections to `target`, with `delay` in each direction.
    ///
    /// # Errors
    /// No port can be bound.
    pub async fn start(target: SocketAddr, delay: Duration) -> std::io::Result<Self> {
        Self::listen("127.0.0.1:0".parse().map_err(std::io::Error::other)?, target, delay).await
    }

    /// Like [`Self::start`], but listens on `addr`.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub async fn listen(addr: SocketAddr, target: SocketAddr, delay: Duration) -> std::io::Result<Self> {
        let listener = TcpListener::bind(addr).await?;
        let addr = listener.local_addr()?;
        let conditions = Conditions { delay, ..Conditions::default() };
        let state = LinkState {
            target,
            to_target: conditions,
            from_target: conditions,
            generation: 0,
            refuses: false,
        };
        let (state, receiver) = watch::channel(state);
        let task = tokio::spawn(accept(listener, receiver)).abort_handle();
        Ok(Self { addr, state, task })
    }

    /// The address that clients connect to.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Sets the delay of one direction. Data already in flight keeps its delay.
    pub fn set_delay_one_way(&self, direction: Direction, delay: Duration) {
        self.state.send_modify(|state| state.conditions_mut(direction).delay = delay);
    }

    /// Adds a random time up to `jitter` to the delay of each chunk of bytes; order is kept.
    pub fn set_jitter(&self, jitter: Duration) {
        self.set_jitter_one_way(Direction::ToTarget, jitter);
        self.set_jitter_one_way(Direction::FromTarget, jitter);
    }

    /// Sets the jitter of one direction.
    pub fn set_jitter_one_way(&self, direction: Direction, jitter: Duration) {
        self.state.send_modify(|state| state.conditions_mut(direction).jitter = jitter);
    }

    /// Limits the bandwidth of one direction, over all connections. `None` removes the limit.
    pub fn set_bandwidth_one_way(&self, direction: Direction, bytes_per_second: Option<NonZeroU64>) {
        self.state.send_modify(|state| state.conditions_mut(direction).bytes_per_second = bytes_per_second);
    }

    /// Forwards new connections to another target. Open connections keep theirs until [`Self::reset`].
    pub fn set_target(&self, target: SocketAddr) {
        self.state.send_modify(|state| state.target = target);
    }

    /// Starts a silent partition: connections stay open but carry nothing.
    ///
    /// The local kernel still accepts new connections, so they look open but dead. On a real WAN, connecting
    /// would hang instead.
    pub fn partition(&self) {
        self.partition_one_way(Direction::ToTarget);
        self.partition_one_way(Direction::FromTarget);
    }

    /// Partitions one direction.
    pub fn partition_one_way(&self, direction: Direction) {
        self.state.send_modify(|state| state.conditions_mut(direction).partitioned = true);
    }

    /// Ends a partition, and delivers the data that was in flight during it.
    pub fn heal(&self) {
        self.heal_one_way(Direction::ToTarget);
        self.heal_one_way(Direction::FromTarget);
    }

    /// Ends a partition of one direction.
    pub fn heal_one_way(&self, direction: Direction) {
        self.state.send_modify(|state| state.conditions_mut(direction).partitioned = false);
    }

    /// Resets every open connection with RST. New connections are unaffected.
    pub fn reset(&self) {
        self.state.send_modify(|state| state.generation = state.generation.wrapping_add(1));
    }

    /// Starts or ends a partition that clients notice: open and new connections are reset.
    pub fn set_refuses(&self, refuses: bool) {
        self.state.send_modify(|state| {
            state.refuses = refuses;
            state.generation = state.generation.wrapping_add(u64::from(refuses));
        });
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn accept(listener: TcpListener, state: watch::Receiver<LinkState>) {
    let busy = Arc::new(BusyUntil::default());
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let mut connections = JoinSet::new();
    loop {
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
        while connections.try_join_next().is_some() {}
        let Ok((client, _)) = listener.accept().await else {
            // Back off: the process may be out of file descriptors, or the client has already disconnected.
            tokio::time::sleep(Duration::from_millis(10)).await;
            continue;
        };
        let (state, busy) = (state.clone(), Arc::clone(&busy));
        connections.spawn(async move {
            proxy(client, state, &busy).await;
            drop(permit);
        });
    }
}

/// Proxies one connection until both sides close, one side fails, or the link is reset.
async fn proxy(mut client: TcpStream, mut state: watch::Receiver<LinkState>, busy: &BusyUntil) {
    let LinkState { generation, refuses, .. } = *state.borrow_and_update();
    if refuses {
        return reset_on_drop(&client);
    }
    let mut reset = state.clone();
    let reset = reset.wait_for(|state| state.generation != generation);
    tokio::pin!(reset);
    let connected = tokio::select! {
        server = connect(&mut state) => server,
        _ = &mut reset => None,
    };
    let Some(mut server) = connected else { return reset_on_drop(&client) };
    let _ = (client.set_nodelay(true), server.set_nodelay(true));
    let broken = tokio::select! {
        done = copy_both_ways(client.split(), server.split(), &state, busy) => done.is_err(),
        _ = reset => true,
    };
    if broken {
        reset_on_drop(&client);
        reset_on_drop(&server);
    }
}

async fn connect(state: &mut watch::Receiver<LinkState>) -> Option<TcpStream> {
    handshake(state).await;
    let target = state.borrow().target;
    tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(target)).await.ok()?.ok()
}

/// Waits for one round trip over the link, to emulate the TCP handshake.
async fn handshake(state: &mut watch::Receiver<LinkState>) {
    for direction in [Direction::ToTarget, Direction::FromTarget] {
        let due = Instant::now() + delay(state.borrow().conditions(direction));
        wait_for_delivery(state, direction, due).await;
    }
}

/// Copies both directions between the halves of two streams.
async fn copy_both_ways<R: AsyncRead + Unpin, W: AsyncWrite + Unpin>(
    client: (R, W),
    server: (R, W),
    state: &watch::Receiver<LinkState>,
    busy: &BusyUntil,
) -> std::io::Result<((), ())> {
    tokio::try_join!(
        copy_one_way(client.0, server.1, state.clone(), Direction::ToTarget, busy),
        copy_one_way(server.0, client.1, state.clone(), Direction::FromTarget, busy),
    )
}

/// Makes the stream send RST when it is dropped.
fn reset_on_drop(stream: &TcpStream) {
    let _ = socket2::SockRef::from(stream).set_linger(Some(Duration::ZERO));
}

/// Copies one direction until the source ends, then shuts the sink down after the last byte. Fails if either
/// side breaks.
async fn copy_one_way(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    state: watch::Receiver<LinkState>,
    direction: Direction,
    busy: &BusyUntil,
) -> std::io::Result<()> {
    let (tx, mut rx) = mpsc::channel::<(Instant, Vec<u8>)>(CHUNKS_IN_FLIGHT);
    let mut reading = state.clone();
    let read = async move {
        let mut buffer = vec![0_u8; CHUNK_BYTES];
        loop {
            let read = from.read(&mut buffer).await?;
            let conditions = reading.borrow().conditions(direction);
            let due = busy.transmit(direction, read, conditions) + delay(conditions);
            let chunk = buffer.get(..read).map(<[u8]>::to_vec).unwrap_or_default();
            if tx.send((due, chunk)).await.is_err() || read == 0 {
                return Ok(());
            }
            // During a partition, further bytes wait at the sender, as unacknowledged data does.
            let _ = reading.wait_for(|state| !state.conditions(direction).partitioned).await;
        }
    };
    let mut writing = state;
    let write = async move {
        let mut last = Instant::now();
        while let Some((due, chunk)) = rx.recv().await {
            last = last.max(due);
            wait_for_delivery(&mut writing, direction, last).await;
            if chunk.is_empty() {
                return to.shutdown().await;
            }
            to.write_all(&chunk).await?;
        }
        Ok(())
    };
    tokio::try_join!(read, write).map(|_| ())
}

/// Waits until `due`, and then until the direction is not partitioned.
async fn wait_for_delivery(state: &mut watch::Receiver<LinkState>, direction: Direction, due: Instant) {
    tokio::time::sleep_until(due).await;
    // If the link has been dropped, this task is being aborted.
    let _ = state.wait_for(|state| !state.conditions(direction).partitioned).await;
}

fn delay(conditions: Conditions) -> Duration {
    if conditions.jitter.is_zero() {
        conditions.delay
    } else {
        conditions.delay + conditions.jitter.mul_f64(rand::random::<f64>())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{DuplexStream, duplex, split};
    use tokio::time::timeout;

    const SILENCE: Duration = Duration::from_secs(60);

    /// A link whose connections are pipes in memory, so that it can run in paused time.
    struct Piped {
        link: Link,
        busy: Arc<BusyUntil>,
    }

    impl Piped {
        async fn new(delay: Duration) -> Self {
            Self { link: Link::start(echo().await, delay).await.unwrap(), busy: Arc::default() }
        }

        /// The caller's end and the target's.
        fn connect(&self) -> (DuplexStream, DuplexStream) {
            let ((caller, client), (server, target)) = (duplex(1 << 16), duplex(1 << 16));
            let (mut state, busy) = (self.link.state.subscribe(), Arc::clone(&self.busy));
            tokio::spawn(async move {
                handshake(&mut state).await;
                copy_both_ways(split(client), split(server), &state, &busy).await
            });
            (caller, target)
        }

        fn connect_to_echo(&self) -> DuplexStream {
            let (caller, target) = self.connect();
            tokio::spawn(send_back(target));
            caller
        }
    }

    async fn send_back(stream: impl AsyncRead + AsyncWrite) {
        let (mut from, mut to) = split(stream);
        let _ = tokio::io::copy(&mut from, &mut to).await;
    }

    async fn echo() -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(send_back(stream));
            }
        });
        addr
    }

    async fn ping(stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> std::io::Result<()> {
        stream.write_all(b"ping").await?;
        let mut back = [0; 4];
        stream.read_exact(&mut back).await?;
        assert_eq!(&back, b"ping");
        Ok(())
    }

    async fn millis_of(work: impl Future<Output = std::io::Result<()>>) -> u128 {
        let began = Instant::now();
        work.await.unwrap();
        began.elapsed().as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn delays_both_ways() {
        let piped = Piped::new(Duration::from_millis(20)).await;
        let mut stream = piped.connect_to_echo();
        assert_eq!(millis_of(ping(&mut stream)).await, 80, "with the handshake");
        assert_eq!(millis_of(ping(&mut stream)).await, 40);
        piped.link.set_delay_one_way(Direction::ToTarget, Duration::ZERO);
        piped.link.set_delay_one_way(Direction::FromTarget, Duration::ZERO);
        assert_eq!(millis_of(ping(&mut stream)).await, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_partition_loses_nothing() {
        let piped = Piped::new(Duration::ZERO).await;
        let mut stream = piped.connect_to_echo();
        ping(&mut stream).await.unwrap();
        piped.link.partition();
        stream.write_all(b"held").await.unwrap();
        let mut back = [0; 4];
        assert!(timeout(SILENCE, stream.read_exact(&mut back)).await.is_err(), "the partition is silent");
        piped.link.heal();
        stream.read_exact(&mut back).await.unwrap();
        assert_eq!(&back, b"held");
    }

    #[tokio::test]
    async fn a_reset_is_reported() {
        let link = Link::start(echo().await, Duration::ZERO).await.unwrap();
        let mut stream = TcpStream::connect(link.addr()).await.unwrap();
        ping(&mut stream).await.unwrap();
        link.reset();
        let gone = stream.read_exact(&mut [0; 4]).await.unwrap_err();
        assert_eq!(gone.kind(), std::io::ErrorKind::ConnectionReset);
        let mut stream = TcpStream::connect(link.addr()).await.unwrap();
        ping(&mut stream).await.unwrap();
    }

    #[tokio::test]
    async fn an_end_of_stream_passes_after_the_last_byte() {
        let link = Link::start(echo().await, Duration::from_millis(5)).await.unwrap();
        let mut stream = TcpStream::connect(link.addr()).await.unwrap();
        let sent = vec![7; 300_000];
        let (mut from, mut to) = stream.split();
        let mut got = Vec::new();
        let write = async {
            to.write_all(&sent).await.unwrap();
            to.shutdown().await.unwrap();
        };
        let (_, read) = tokio::join!(write, from.read_to_end(&mut got));
        read.unwrap();
        assert_eq!(got, sent);
    }

    #[tokio::test(start_paused = true)]
    async fn each_direction_has_its_own_conditions() {
        let piped = Piped::new(Duration::ZERO).await;
        let (link, mut stream) = (&piped.link, piped.connect_to_echo());
        ping(&mut stream).await.unwrap();
        link.set_delay_one_way(Direction::FromTarget, Duration::from_millis(100));
        assert_eq!(millis_of(ping(&mut stream)).await, 100, "one way");

        // The request is held, so the target has nothing to echo.
        link.set_delay_one_way(Direction::FromTarget, Duration::ZERO);
        link.partition_one_way(Direction::ToTarget);
        assert!(timeout(SILENCE, ping(&mut stream)).await.is_err());
        link.heal_one_way(Direction::ToTarget);
        let mut back = [0; 4];
        stream.read_exact(&mut back).await.unwrap();
        assert_eq!(&back, b"ping");
    }

    #[tokio::test(start_paused = true)]
    async fn a_one_way_partition_holds_only_the_reply() {
        let piped = Piped::new(Duration::ZERO).await;
        let (mut caller, mut target) = piped.connect();
        let mut four = [0; 4];
        caller.write_all(b"open").await.unwrap();
        target.read_exact(&mut four).await.unwrap();
        piped.link.partition_one_way(Direction::FromTarget);
        caller.write_all(b"ping").await.unwrap();
        target.read_exact(&mut four).await.unwrap();
        target.write_all(b"pong").await.unwrap();
        assert!(timeout(SILENCE, caller.read_exact(&mut four)).await.is_err(), "the answer is held");
        piped.link.heal();
        caller.read_exact(&mut four).await.unwrap();
        assert_eq!(&four, b"pong");
    }

    #[tokio::test(start_paused = true)]
    async fn connections_share_the_bandwidth() {
        let piped = Piped::new(Duration::ZERO).await;
        piped.link.set_bandwidth_one_way(Direction::ToTarget, NonZeroU64::new(100_000));
        let (mut a, mut b) = (piped.connect_to_echo(), piped.connect_to_echo());
        let echo_10_kb = async |stream: &mut DuplexStream| {
            stream.write_all(&[1; 10_000]).await?;
            stream.read_exact(&mut [0; 10_000]).await.map(drop)
        };
        let both = async { tokio::try_join!(echo_10_kb(&mut a), echo_10_kb(&mut b)).map(drop) };
        assert_eq!(millis_of(both).await, 200, "20 kB at 100 kB/s");
        piped.link.set_bandwidth_one_way(Direction::ToTarget, None);
        assert_eq!(millis_of(echo_10_kb(&mut a)).await, 0);
    }

    #[tokio::test]
    async fn a_link_that_refuses_resets_old_and_new_connections() {
        let link = Link::start(echo().await, Duration::ZERO).await.unwrap();
        let mut old = TcpStream::connect(link.addr()).await.unwrap();
        ping(&mut old).await.unwrap();
        link.set_refuses(true);
        assert_eq!(ping(&mut old).await.unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
        // Either the connect or the ping fails, depending on when the reset arrives.
        let new = async { ping(&mut TcpStream::connect(link.addr()).await?).await };
        assert!(new.await.is_err());
        link.set_refuses(false);
        ping(&mut TcpStream::connect(link.addr()).await.unwrap()).await.unwrap();
    }

    #[tokio::test]
    async fn new_connections_go_to_the_new_target() {
        let first = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let link = Link::start(first.local_addr().unwrap(), Duration::ZERO).await.unwrap();
        let _old = TcpStream::connect(link.addr()).await.unwrap();
        first.accept().await.unwrap();
        link.set_target(echo().await);
        ping(&mut TcpStream::connect(link.addr()).await.unwrap()).await.unwrap();
    }
}
