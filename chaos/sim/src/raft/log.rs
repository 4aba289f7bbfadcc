//! The lease loop's [`Log`], implemented on the small Raft.

use super::cluster::SmallRaft;
use super::entry::ProposeResult;
use super::node::{Message, Reply};
use crate::lock::lock;
use crate::machine::sleep;
use quorate_bugs::{Bug, planted};
use quorate_pool::{Applied, FEATURE_LEVEL, Op};
use quorate_quota::amount::Micros;
use quorate_raft::{AppliedAt, ChangeFeed, LocalPool, Log, ProposeError, SharedPool};
use std::sync::Arc;
use tokio::time::{Instant, sleep_until, timeout_at};

/// The pause between attempts to reach a leader.
const RETRY: Micros = Micros::millis(50);

/// A handle for one incarnation of a region's daemon.
#[derive(Clone, Debug)]
pub struct SimLog {
    cluster: Arc<SmallRaft>,
    region: usize,
    node: u64,
    local: Arc<LocalPool>,
}

impl SimLog {
    pub fn new(cluster: Arc<SmallRaft>, region: usize, node: u64) -> Self {
        let local = cluster.local(region);
        Self { cluster, region, node, local }
    }

    pub fn local_pool(&self) -> Arc<LocalPool> {
        Arc::clone(&self.local)
    }

    async fn try_until(&self, ops: Vec<Op>, deadline: Instant) -> ProposeResult {
        let Some(ops) = self.cluster.stalls.pass(self.region, ops) else {
            sleep_until(deadline).await;
            return Err(ProposeError::Unknown);
        };
        loop {
            let outcome = self.try_once(ops.clone(), deadline).await;
            let retry = matches!(outcome, Err(ProposeError::NotSent { retry: true }));
            if !retry || Instant::now() >= deadline {
                return outcome;
            }
            sleep(RETRY).await;
        }
    }

    async fn try_once(&self, ops: Vec<Op>, deadline: Instant) -> ProposeResult {
        let known = self.cluster.node(self.region).leader;
        let Some(leader) = known else { return Err(ProposeError::NotSent { retry: true }) };
        let (id, outcome) = self.cluster.call();
        self.cluster.replay_later(&ops);
        if leader == self.region {
            self.cluster.enqueue(self.region, ops, Reply::Here { id });
        } else if self.cluster.net.link(self.region, leader).down {
            lock(&self.cluster.calls).1.remove(&id);
            return Err(ProposeError::NotSent { retry: true });
        } else {
            self.cluster.send(self.region, leader, Message::Propose { id, ops });
        }
        match timeout_at(deadline, outcome).await {
            Ok(Ok(outcome)) => outcome,
            _ => {
                lock(&self.cluster.calls).1.remove(&id);
                Err(ProposeError::Unknown)
            }
        }
    }
}

impl Log for SimLog {
    async fn propose(&self, mut ops: Vec<Op>, deadline: Instant) -> Result<Applied, ProposeError> {
        ops.iter_mut().for_each(apply_planted_bug);
        let machine = Arc::clone(&self.cluster.machines[self.region]);
        // A crashed daemon gets no answer.
        machine.run(self.try_until(ops, deadline)).await.unwrap_or(Err(ProposeError::Unknown))
    }

    fn pool(&self) -> SharedPool {
        self.local.pool()
    }

    fn changes(&self) -> ChangeFeed {
        self.local.changes()
    }

    fn applied_at(&self) -> AppliedAt {
        self.local.applied_at()
    }

    fn acknowledged_version(&self) -> u64 {
        self.cluster.node(self.region).acknowledged
    }

    async fn acknowledge(&self, version: u64) -> std::io::Result<()> {
        let mut node = self.cluster.node(self.region);
        node.acknowledged = node.acknowledged.max(version);
        Ok(())
    }

    fn all_members_support(&self, level: u32) -> bool {
        level < FEATURE_LEVEL || self.cluster.is_upgraded()
    }

    /// Without pre-votes, a node's own term would grow while it is cut off.
    fn term(&self) -> u64 {
        self.local.applied_at().stamp.term
    }

    fn is_new_leader_without_entry(&self) -> bool {
        self.local.is_new_leader_without_entry()
    }

    fn is_leader(&self) -> bool {
        self.cluster.leads(self.region)
    }

    fn node_id(&self) -> Option<u64> {
        if planted(Bug::FormerIncarnation) {
            let pool = self.local.pool();
            let pool = pool.read();
            return Some(pool.member(pool.region(&format!("r{}", self.region))?)?.node);
        }
        Some(self.node)
    }
}

/// Corrupts an operation as a proposer with the planted bug would.
fn apply_planted_bug(op: &mut Op) {
    if let Op::RemoveRegion(remove) = op {
        remove.presume_dead |= planted(Bug::RemovedUnacknowledged);
    }
}
