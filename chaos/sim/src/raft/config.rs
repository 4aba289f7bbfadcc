//! The timing and the injected misbehaviour of the small Raft.

use quorate_quota::amount::Micros;

#[derive(Clone, Copy, Debug)]
pub struct SmallRaftConfig {
    /// The longest that a leader keeps a batch open.
    pub batch_wait_max: Micros,
    /// Entries that are appended seconds after their stamp, possibly in a later term.
    pub late_append_percent: i64,
    /// The longest disk sync.
    pub sync_max: Micros,
    /// The leader announces a commit at once, as the daemon does, instead of with its next message.
    pub announce_commits: bool,
    /// Each link delivers its messages in the order of sending, like a healthy connection.
    pub in_order: bool,
    /// Entries in the log before it is compacted.
    pub log_max: usize,
    /// Lease requests that arrive a second time, much later.
    pub replay_percent: i64,
    /// Entries that a re-elected leader stamps with an earlier term's clock, like a task that missed the
    /// election.
    pub stale_stamp_percent: i64,
    /// The true time until which some member is not known to support the newest feature level. `None` if the
    /// cluster is founded at that level.
    pub upgraded_at: Option<Micros>,
}
