//! The interface through which the *lease loop*, a region's background task that takes and returns leases,
//! uses Raft.
//!
//! The *pool* is the state machine that Raft replicates: the policies, and every region's leases. A *stamp*
//! is the term and the *Raft time* (a monotonic clock that continues across leaders) that the leader writes
//! into each log entry. The *feature level* numbers the set of log operations that all Raft nodes support.

use super::changes::ChangeFeed;
use super::error::ProposeError;
use super::local_pool::AppliedAt;
use super::shared_pool::SharedPool;
use quorate_pool::{Applied, Op};
use tokio::time::Instant;

/// The replicated log. [`Raft`](super::Raft) implements it, and so does the simulation's model of Raft.
pub trait Log: Clone + Send + Sync + 'static {
    /// See [`Raft::propose`](super::Raft::propose).
    ///
    /// # Errors
    /// See [`ProposeError`].
    fn propose(
        &self,
        ops: Vec<Op>,
        deadline: Instant,
    ) -> impl Future<Output = Result<Applied, ProposeError>> + Send;

    /// This region's copy of the pool.
    fn pool(&self) -> SharedPool;

    /// Subscribes to changes of the local pool.
    fn changes(&self) -> ChangeFeed;

    /// The stamp of the newest entry applied to this region's copy of the pool, and when it was applied.
    fn applied_at(&self) -> AppliedAt;

    /// The newest policy version that this region has acknowledged. It survives restarts.
    fn acknowledged_version(&self) -> u64;

    /// Durably records that this region is about to acknowledge a policy version.
    ///
    /// # Errors
    /// The write failed. The region must then not acknowledge the version.
    fn acknowledge(&self, version: u64) -> impl Future<Output = std::io::Result<()>> + Send;

    /// Whether all members are known to support this feature level. One unsupported operation fails its whole
    /// proposal.
    fn all_members_support(&self, level: u32) -> bool;

    /// Whether this region believes that it is the leader.
    fn is_leader(&self) -> bool;

    /// The newest term that this region knows. It grows as soon as the region hears of a change of leader.
    fn term(&self) -> u64;

    /// Whether this region has just become leader, and no entry that it has stamped is applied yet.
    fn is_new_leader_without_entry(&self) -> bool;

    /// This region's node id, or `None` if it has yet to enter the Raft group, or if every peer that answers
    /// reports that the region was removed.
    fn node_id(&self) -> Option<u64>;
}
