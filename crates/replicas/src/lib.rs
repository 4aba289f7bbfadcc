//! Several daemons in one region. The *member* is the main one: it votes in Raft and takes the region's
//! leases. Stateless *replicas* serve callers from the same buckets in Redis.
//!
//! They communicate only in the store, through [`ReplicaLink`](quorate_store::link::ReplicaLink). A replica
//! runs the same limiter as a member. This crate stands in for its lease loop:
//!
//! | what travels | the member's side ([`Host`]) | the replica's side ([`Follower`]) |
//! | --- | --- | --- |
//! | `edition`, the policies in force, and a bulletin with the time | `publisher` | `follower` |
//! | `customers`, in pieces | their `writer` | their `reader` |
//! | demand one way, news of leases the other | `inbox` | `reporter` |
//! | each replica's status and traffic | `roster` | `follower` |
//! | who may hold usage in memory | `unbilled` | `usage_watermark`, and on the same host `liveness_socket` |
//!
//! The global limit rests on two things. The store's [`ReplicaGate`](quorate_store::link::ReplicaGate)
//! refuses calls under outdated policies, and the member's `history` records on disk that replicas exist. The
//! `messages` may be lost or late. A standby's `takeover_monitor` decides when it runs the member's side.

mod customers;
mod edition;
mod follower;
mod history;
mod host;
mod inbox;
mod liveness_socket;
mod messages;
mod publisher;
mod reporter;
mod roster;
mod store;
mod takeover_monitor;
mod unbilled;
mod usage_watermark;

pub use follower::{Follower, ReplicaIdentity};
pub use history::{HistoryOnDisk, ReplicaHistory, ReplicaHistoryFile};
pub use host::Host;
pub use liveness_socket::LivenessSocket;
pub use publisher::HostConfig;
pub use roster::{KnownReplica, Roster, take_outcomes};
pub use store::ReplicaStore;
pub use takeover_monitor::{StandbyAction, StandbyReplicaHistory, TakeoverMonitor};
