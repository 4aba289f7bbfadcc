//! Decides when a *standby* daemon takes its region over from the *member*, the region's main daemon.
//!
//! The store refuses further writes from a member that was only slow. So a takeover is safe if the member can
//! have no other store, or has [offered](quorate_pool::OfferDataset) the standby this store's data. Otherwise
//! it needs an operator's confirmation.

use super::history::{ReplicaHistory, ReplicaHistoryFile};
use quorate_pool::{MemberPhase, Pool};
use quorate_quota::amount::Micros;
use quorate_store::link::FAILOVER_GRACE;
use quorate_store::{SessionOwner, TAKEOVER_AFTER};

/// If the standby could not read the store for longer than this, it restarts its count of the member's
/// silence. The store may have been down for the member too.
const POLL_GAP_MAX: Micros = Micros::seconds(2);

/// What a standby should do. `node` is the Raft node id of the region's member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StandbyAction {
    /// The member is alive, or has not been silent for long.
    Wait,
    TakeOver {
        node: u64,
        /// The store can fail over, so the takeover lasts only as long as the member's offer of its data.
        on_offer: bool,
    },
    /// Take over if an operator promises that the member has stopped.
    AskOperator { node: u64, why: &'static str },
    /// The member is silent, and a takeover is impossible or useless.
    Unable(&'static str),
}

/// Watches the member's heartbeat in the store, on behalf of a standby.
#[derive(Debug)]
pub struct TakeoverMonitor {
    polled_at: Micros,
    /// Since when the standby has watched the store without a gap.
    watched_since: Micros,
    /// The time of the member's last heartbeat, on the standby's clock.
    heard_at: Micros,
}

impl TakeoverMonitor {
    #[must_use]
    pub fn new(now: Micros) -> Self {
        Self { polled_at: now, watched_since: now, heard_at: now }
    }

    /// Decides what the standby should do, after a successful reading of the store. `owner` describes the
    /// daemon whose session the store has. It is `None` if the store's data is not valid.
    pub fn judge(
        &mut self,
        owner: Option<SessionOwner>,
        pool: &Pool,
        region: &str,
        now: Micros,
    ) -> StandbyAction {
        if now > std::mem::replace(&mut self.polled_at, now) + POLL_GAP_MAX {
            self.watched_since = now;
        }
        self.heard_at = owner.map_or(self.heard_at, |owner| now - owner.silent_for);
        if now < self.heard_at.max(self.watched_since) + TAKEOVER_AFTER {
            return StandbyAction::Wait;
        }
        let member = pool.region(region).and_then(|id| pool.member(id));
        let Some(member) = member.filter(|member| member.phase == MemberPhase::Active) else {
            return StandbyAction::Unable("the region is not in the cluster");
        };
        let (node, Some(dataset_id)) = (member.node, pool.cluster().dataset_id(member.id)) else {
            return StandbyAction::Unable(
                "it must first join a cluster in which every region runs this version",
            );
        };
        let ask = |why| StandbyAction::AskOperator { node, why };
        match owner.filter(|owner| owner.dataset_id == dataset_id).map(|owner| owner.replica_gate_open_for) {
            None => ask("this Redis lacks the member's last data, or its clock disagrees"),
            Some(None) => StandbyAction::Unable("the region has no replicas to serve callers"),
            Some(Some(time)) if time > FAILOVER_GRACE => StandbyAction::TakeOver { node, on_offer: false },
            Some(Some(_)) if pool.cluster().offered_dataset(member.id).is_some() => {
                StandbyAction::TakeOver { node, on_offer: true }
            }
            Some(Some(_)) => ask("this Redis can fail over, and the member may be using another primary"),
        }
    }
}

/// A standby's record of whether the region has replicas: it always presumes so, and saves nothing.
#[derive(Clone, Copy, Debug)]
pub struct StandbyReplicaHistory;

impl ReplicaHistoryFile for StandbyReplicaHistory {
    fn read(&self) -> ReplicaHistory {
        ReplicaHistory::Present
    }

    async fn write(&self, _: ReplicaHistory) -> std::io::Result<()> {
        Ok(())
    }
}
