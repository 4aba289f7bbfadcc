//! Proposals that wait on their way to the leader, as in a stalled connection, and then arrive in order.
//!
//! Late messages alone hardly ever make this history. Each is late by itself, so a newer lease request
//! overtakes it, and the pool refuses the older one.

use super::cluster::SmallRaft;
use crate::lock::lock;
use crate::machine::sleep;
use quorate_pool::Op;
use quorate_quota::amount::Micros;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// By region.
#[derive(Debug, Default)]
pub(super) struct Stalls(Mutex<BTreeMap<usize, Stall>>);

#[derive(Debug, Default)]
struct Stall {
    /// The lease requests of token buckets, by proposal.
    waiting: Vec<Vec<Op>>,
    /// The region's other operations get through again, as on a new connection.
    has_reconnected: bool,
}

impl Stalls {
    /// Holds the lease requests of a stalled region back. Returns what travels on, unless that is lost.
    pub(super) fn pass(&self, region: usize, ops: Vec<Op>) -> Option<Vec<Op>> {
        let mut stalls = lock(&self.0);
        let Some(stall) = stalls.get_mut(&region) else { return Some(ops) };
        let (requests, rest): (Vec<_>, Vec<_>) =
            ops.into_iter().partition(|op| op.as_rate_request().is_some());
        if !requests.is_empty() {
            stall.waiting.push(requests);
        }
        (stall.has_reconnected && !rest.is_empty()).then_some(rest)
    }
}

impl SmallRaft {
    /// Loses the region's proposals for the time `silent`, but for its lease requests. Those arrive `later`
    /// than its first renewal can.
    pub async fn stall(self: &Arc<Self>, region: usize, silent: Micros, later: Micros) {
        lock(&self.stalls.0).insert(region, Stall::default());
        sleep(silent).await;
        lock(&self.stalls.0).entry(region).or_default().has_reconnected = true;
        sleep(later).await;
        let stall = lock(&self.stalls.0).remove(&region).unwrap_or_default();
        for requests in stall.waiting {
            self.deliver_late(requests).await;
        }
    }
}
