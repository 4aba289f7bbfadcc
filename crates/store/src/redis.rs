//! Buckets in a region's Redis, read and written by atomic Lua scripts. Below, the words in backticks are
//! submodules.
//!
//! The *member* is the region's main daemon, which votes in Raft. A *replica* is a further daemon that uses
//! the same Redis. A *dataset* is the store's data since it was last empty, and a *session* is one daemon's
//! exclusive use of it.
//!
//! **Requests** pass through `handle`, `shards` (for a Redis Cluster only), `lane` and `batcher`, which
//! batches concurrent requests into one call. `wire` encodes the call and `scripts` runs it. A call times out
//! by its `call_timeout`, and an answer that comes `late` is refunded.
//!
//! **Sessions.** A meta key records which daemon owns the buckets, on which run of which server, and when the
//! data began. Every script checks it first. The `control` task claims the key (`attach`). If the data is
//! lost, a new session starts with empty buckets and never reads the old ones. A member first checks that the
//! data is of its own `installation`.
//!
//! **Maintenance.** A daemon's `writers` number and remember its calls. Each shard's `keeper` watches it
//! (`heartbeat`), and finds it again after a fault. On another server, or one that lacks calls, the member
//! runs a `recovery`, and sends the lost calls again (`resending`). A daemon that ends (`stop`) leaves its
//! calls in a `handover`, with which the next member goes on (`succession`).
//!
//! **Replicas** open no session: they `follow` the member's dataset, behind a gate that it sets (`link`).
//!
//! **Connections.** The control task has one, and each `worker` thread has one on its own runtime. A lost
//! connection is replaced, never resumed (`connection`). Each `sentinel` has one too, which tells when the
//! `primary` moves. Each comes from the `dialer`, and takes a new `login` while it is open.
//!
//! **Shards.** A Redis Cluster holds the buckets in a fixed number of shards (`slots`). Each has its own
//! connections, and a meta key in the slot of its buckets. All shards share one session. A single server is
//! one shard. A bucket's shard follows from the dataset's `placement`, which an operator can `switch`.
//!
//! **Time** is Redis' own. Each call carries the time range in which it must run (`clock`). Outside that
//! range, after a freeze or a clock step, the call changes nothing. A `checkpoint` in the meta key reveals
//! steps that happen while no daemon runs.

mod attach;
mod backoff;
mod batch_delay;
mod batcher;
mod call_timeout;
mod checkpoint;
mod clock;
mod cluster_nodes;
mod config;
mod connection;
mod constants;
mod control;
mod deployment;
mod dialer;
mod error;
mod exchange;
mod follow;
mod former_counts;
mod handle;
mod handover;
mod heartbeat;
mod installation;
mod keeper;
mod lane;
mod late;
mod lifetimes;
mod link;
mod location;
mod login;
mod memo;
mod migration;
mod owner;
mod placement;
mod primary;
mod probe;
mod prolong;
mod receipt_room;
mod recovery;
mod resending;
mod salvage;
mod sample;
mod scripts;
mod sent;
mod sentinel;
mod server_info;
mod shard_clock;
mod shards;
mod slot_map;
mod slots;
mod split;
mod standby_promise;
mod state;
mod stop;
mod succession;
mod switch;
mod timeouts;
mod tls_names;
#[cfg(test)]
mod twin_tests;
mod wire;
mod worker;
mod writers;

pub use config::{RedisConfig, RedisConfigError, STANDALONE_REGION, UrlSource};
pub use handle::RedisStore;
pub use owner::{OwnerObservation, OwnerWatch};
pub use placement::{Placement, PlacementRule};
