//! Hooks through which the simulation checks a node's copy of the pool, and the *stamps* (term and time) that
//! it gives log entries as leader.

use super::local_pool::LocalPool;
use super::types::{LogEntry, LogId};
use quorate_pool::Stamp;

/// Receives a node's events synchronously, while the pool is not locked.
pub(super) trait Observer: std::fmt::Debug + Send + Sync {
    /// The leader has stamped an entry and is about to append it.
    fn stamped(&self, _stamp: Stamp) {}

    /// The state machine has applied `entry` to `local`.
    fn applied(&self, _entry: &LogEntry, _local: &LocalPool) {}

    /// The state machine has installed a snapshot that ends at entry `last`.
    fn restored(&self, _last: LogId, _local: &LocalPool) {}
}

/// The daemon's observer, which ignores all events.
#[derive(Debug)]
pub(super) struct NoObserver;

impl Observer for NoObserver {}
