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
pub mod masters;
pub mod meter;
pub mod otlp;
mod ports;
pub mod process;
pub mod proxies;
pub mod redis;
pub mod sentinel;
pub mod tools;

use std::future::Future;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;
use tokio::time::Instant;

/// The polling interval.
const POLL: Duration = Duration::from_millis(50);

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
    ports::reserve(&Vec::from_iter(0..count))
}
