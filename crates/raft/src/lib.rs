//! Replicates the [`Pool`](quorate_pool::Pool) between regions with openraft. [`Raft`] is the entry point.
//!
//! A proposal passes through these modules in order:
//!
//! 1. `propose` finds the leader. From a follower, `network` carries the proposal to the leader's `routes`.
//! 2. `batcher` combines proposals into an entry and stamps it with Raft time.
//! 3. openraft stores the entry in `log` and replicates it through `network`.
//! 4. `state_machine` applies the entry to the `local_pool`, and `changes` notifies its readers.
//!
//! `start` opens the `data_dir` and assembles a `node`. It then spawns the tasks in `founding`, `maintenance`
//! and `members`. The simulation substitutes its own `environment` and `observer`.

mod acknowledged;
mod batcher;
mod changes;
mod config;
mod data_dir;
mod disk;
mod environment;
mod erasure;
mod error;
mod founding;
pub mod fuzz;
mod gate;
mod handle;
mod listener;
mod local_pool;
mod log;
mod maintenance;
mod members;
mod network;
mod node;
mod node_id;
mod observer;
mod propose;
#[cfg(test)]
mod released_tests;
mod replay;
mod replicated_log;
mod routes;
mod save;
mod shared_pool;
pub mod sim;
mod slow_leader;
mod snapshot;
mod start;
mod state_machine;
mod status;
mod task;
mod timing;
mod types;
mod unfinished;
mod watermarks;

pub use changes::{ChangeFeed, PoolChanges};
pub use config::{LogLimits, PeerTls, RTT_MAX_DEFAULT, RaftConfig, UPGRADE_ADVICE};
pub use data_dir::{has_lost_log, is_data_dir};
pub use error::{MemberError, ProposeError, RaftError};
pub use handle::Raft;
pub use local_pool::{AppliedAt, LocalPool};
pub use members::VOTERS_MAX;
pub use node::QueryHandler;
pub use node_id::{add_command, find_node_id};
pub use replicated_log::Log;
pub use save::{SavedHeader, SavedPool, restore};
pub use shared_pool::{PoolGuard, SharedPool};
pub use status::{MemberStatus, PeerStatus, RaftRole, RaftStatus};
pub use types::{ENTRY_BYTES_MAX, OPS_MAX};
