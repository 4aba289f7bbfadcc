//! Runs the real Raft node on a simulated network, disk, clock and random source.
//!
//! All regions share one current-thread tokio runtime with paused time. A seed replays exactly, because
//! nothing here starts a thread or has its own randomness.
//!
//! These parts are real: openraft, the state machine, proposal batching and forwarding, founding, pings,
//! message encoding and the peer routes. Snapshots are real files, so keep their directory in memory.
//!
//! [`SimTransport`] replaces sockets, HTTP/2 and TLS. [`SimDisk`] replaces the log's files and can lose
//! unsynced writes.

#![cfg_attr(
    not(feature = "sim"),
    allow(dead_code, reason = "compiled only for the unit tests of `disk` and `watch`")
)]

mod disk;
#[cfg(feature = "sim")]
mod environment;
pub(super) mod host;
#[cfg(feature = "sim")]
pub(super) mod runtime;
#[cfg(feature = "sim")]
mod transport;
mod watch;

#[cfg(feature = "sim")]
pub use disk::SimDisk;
#[cfg(feature = "sim")]
pub use environment::{SimEnvironment, digest};
#[cfg(feature = "sim")]
pub use host::SimHost;
#[cfg(feature = "sim")]
pub use transport::{NetworkModel, SimTransport};
