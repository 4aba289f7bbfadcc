//! How the lease loop differs on a *standby*: a daemon that has taken a region over from its *member*, the
//! region's main daemon.
//!
//! - It uses no policies until it has applied its own join, which follows all that the member acknowledged.
//! - It acknowledges nothing, so the member may return with whatever its own disk allows.
//! - It runs for one session, and ends without touching the leases once another daemon has the region.
//! - On a store that can fail over, it keeps replicas spending only as long as the log renews its liveness.

use quorate_pool::{MemberPhase, Pool, RegionId};
use quorate_quota::amount::Micros;
use quorate_store::Session;

/// A standby ends its takeover after this long without a session with Redis. A broken connection is usually
/// replaced sooner.
const DETACHED_MAX: Micros = Micros::seconds(3);

/// The state of a standby that runs the lease loop in place of the region's main daemon.
#[derive(Debug)]
pub struct Takeover {
    /// The Raft node id of the region's member.
    member: u64,
    /// The standby's own id, under which it reports its wall clock.
    own_id: RegionId,
    /// The takeover lasts only as long as the member's [offer](quorate_pool::OfferDataset) to go on with its
    /// Redis data.
    on_offer: bool,
    session: Option<Session>,
    /// When the standby was last seen to have a session with Redis.
    attached_at: Micros,
    has_joined: bool,
}

impl Takeover {
    #[must_use]
    pub fn new(member: u64, own_id: RegionId, on_offer: bool, now: Micros) -> Self {
        Self { member, own_id, on_offer, session: None, attached_at: now, has_joined: false }
    }

    pub(crate) fn member(&self) -> u64 {
        self.member
    }

    pub(crate) fn own_id(&self) -> RegionId {
        self.own_id
    }

    pub(crate) fn is_on_offer(&self) -> bool {
        self.on_offer
    }

    /// Why the takeover has ended, if it has.
    pub(crate) fn end(
        &mut self,
        pool: &Pool,
        region: Option<RegionId>,
        current: Option<Session>,
        now: Micros,
    ) -> Option<&'static str> {
        // A region's removal completes when a time has passed. No log entry then makes the loop read its
        // membership again.
        let region = region.filter(|id| pool.member(*id).is_some_and(|m| m.phase != MemberPhase::Removed));
        let Some(region) = region else { return Some("the region or its standby has left the cluster") };
        let Some(current) = current else {
            return (now > self.attached_at + DETACHED_MAX)
                .then_some("the member is back, or Redis has failed");
        };
        self.attached_at = now;
        if *self.session.get_or_insert(current) != current {
            return Some("its session with Redis has ended");
        }
        if self.on_offer && pool.cluster().offered_dataset(region) != Some(current.dataset_id) {
            return Some("the member is back");
        }
        let is_same_data = pool.cluster().dataset_id(region) == Some(current.dataset_id);
        self.has_joined |= is_same_data;
        (self.has_joined && !is_same_data).then_some("the member is back on another Redis server")
    }
}
