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
//!
//! The daemon has this module too, so that it and the simulation are one build of this crate. The daemon uses
//! only the runtime, and without a simulated host it behaves like tokio.

mod disk;
mod environment;
pub(super) mod host;
pub(super) mod runtime;
mod transport;
mod watch;

pub use disk::SimDisk;
pub use environment::{SimEnvironment, digest};
pub use host::SimHost;
pub use transport::{NetworkModel, SimTransport};
