//! Support for the black-box tests: real processes, real links and an exact meter.
//!
//! Every process has its own ports and folders, is killed by id on drop, and prints its log's tail if the
//! test failed. Waiting is by polling with a deadline.

pub mod browser;
pub mod client;
pub mod clock;
pub mod cluster;
pub mod daemon;
pub mod envoy;
pub mod guide;
pub mod load;
pub mod meter;
pub mod otlp;
pub mod process;
pub mod proxies;
pub mod redis;
pub mod sentinel;
pub mod tools;

use std::fs::File;
use std::future::Future;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// The polling interval.
const POLL: Duration = Duration::from_millis(50);
/// Test servers listen below the range that the kernel takes for outgoing connections, which could otherwise
/// sit on a port while its server is being restarted.
const PORTS: std::ops::Range<u16> = 15_000..32_000;

/// Polls `condition` until it gives a value; panics with `what` and the last reason once `deadline` has
/// passed.
pub async fn eventually<T, F>(what: &str, deadline: Duration, mut condition: impl FnMut() -> F) -> T
where
    F: Future<Output = Result<T, String>>,
{
    let end = Instant::now() + deadline;
    loop {
        let why = match condition().await {
            Ok(value) => return value,
            Err(why) => why,
        };
        assert!(Instant::now() < end, "{what}: not within {deadline:?}: {why}");
        tokio::time::sleep(POLL).await;
    }
}

/// `Ok` if it holds, else the reason: for the conditions of [`eventually`].
pub fn hold(it_holds: bool, why: impl FnOnce() -> String) -> Result<(), String> {
    if it_holds { Ok(()) } else { Err(why()) }
}

/// A free loopback address. A file lock reserves it for the lifetime of this process.
pub fn free_address() -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, free_ports(1)))
}

/// The first of `count` free ports in a row, which are reserved like a [`free_address`].
pub fn free_ports(count: u16) -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    static MINE: Mutex<Vec<File>> = Mutex::new(Vec::new());
    let locks = std::env::temp_dir().join("quorate-test-ports");
    std::fs::create_dir_all(&locks).expect("a folder for locks");
    let reserve = |port: u16| {
        let lock = File::create(locks.join(port.to_string())).ok()?;
        (lock.try_lock().is_ok() && TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()).then_some(lock)
    };
    let start = u16::try_from(std::process::id() % 997).unwrap_or(0).wrapping_mul(17);
    for _ in 0..PORTS.len() {
        let step = NEXT.fetch_add(1, Ordering::Relaxed);
        let offset = usize::from(start.wrapping_add(step)) % PORTS.len();
        let first = PORTS.start + u16::try_from(offset).unwrap_or(0);
        if let Some(locks) = (first..first + count).map(reserve).collect::<Option<Vec<File>>>() {
            MINE.lock().expect("no other test has panicked here").extend(locks);
            return first;
        }
    }
    panic!("no {count} free ports in {PORTS:?}");
}
