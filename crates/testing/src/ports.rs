//! Ports that no other test gets.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU16, Ordering};
use tokio::net::TcpSocket;

/// Test servers listen below the range that the kernel takes for outgoing connections, which could otherwise
/// sit on a port while its server is being restarted.
const PORTS: std::ops::Range<u16> = 15_000..32_000;

/// A free loopback address. A file lock reserves it for the lifetime of this process.
pub fn free_address() -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, free_ports(1)))
}

/// The first of `count` free ports in a row, which are reserved like a [`free_address`].
pub fn free_ports(count: u16) -> u16 {
    reserve(&Vec::from_iter(0..count))
}

/// A port from which all `offsets` lead to free ports. File locks reserve them until this process ends.
pub fn reserve(offsets: &[u16]) -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    static MINE: Mutex<Vec<File>> = Mutex::new(Vec::new());
    // Another user's folder would not be writable.
    let user = rustix::process::geteuid().as_raw();
    let locks = std::env::temp_dir().join(format!("quorate-test-ports-{user}"));
    std::fs::create_dir_all(&locks).expect("a folder for locks");
    let lock = |port: u16| {
        let lock = File::create(locks.join(port.to_string())).ok()?;
        (lock.try_lock().is_ok() && probe(port).is_ok()).then_some(lock)
    };
    let start = u16::try_from(std::process::id() % 997).unwrap_or(0).wrapping_mul(17);
    for _ in 0..PORTS.len() {
        let step = NEXT.fetch_add(1, Ordering::Relaxed);
        let place = usize::from(start.wrapping_add(step)) % PORTS.len();
        let first = PORTS.start + u16::try_from(place).unwrap_or(0);
        if let Some(locks) = offsets.iter().map(|offset| lock(first + offset)).collect::<Option<Vec<File>>>()
        {
            MINE.lock().expect("no other test has panicked here").extend(locks);
            return first;
        }
    }
    panic!("no free ports in {PORTS:?}");
}

/// Fails if a server listens on the port. It does not listen itself: a process that another thread is
/// starting would inherit the socket, and block the port for a moment.
fn probe(port: u16) -> std::io::Result<()> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv4Addr::LOCALHOST, port).into())
}
