//! The state and the limits that the steps of the lease loop share.

use super::absent::AbsentLevels;
use super::borrowed::Borrowed;
use super::clock_reports::ClockReports;
use super::liveness::Renewals;
use super::memory::LedgerMemory;
use super::reset_progress::ResetProgress;
use super::standby::Takeover;
use super::sweep::Sweep;
use crate::bugs::{Bug, planted};
use crate::clock;
use crate::limiter::Core;
use crate::pool::{Applied, RegionId};
use crate::quota::amount::Micros;
use crate::quota::bucket::BucketId;
use crate::quota::lease_times::LIVENESS_DEFAULT;
use crate::quota::policy::RegionName;
use crate::raft::{Log, ProposeError};
use crate::store::{RegionStore, Session};
use std::sync::Arc;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// The least time between rounds, so that concurrent demand shares a proposal.
pub(super) const ROUND_GAP: Micros = Micros::millis(10);
/// The retry interval for a join, acknowledgement or tick that has not taken effect.
pub(super) const RETRY_INTERVAL: Micros = Micros::millis(500);
/// The retry interval for a failed prepare or install.
pub(super) const RETRY_STORE: Micros = Micros::millis(20);
/// The most buckets per store call, because the store serves no requests during the call.
pub(super) const BATCH: usize = 64;
/// The most buckets that one round considers or installs. The rest wait for the next round.
pub(super) const ROUND_MAX: usize = 512;
/// A timestamp old enough that every retry interval has passed.
pub(super) const LONG_AGO: Micros = Micros::seconds(-3_600);

/// The lease loop's condition, for readiness and health.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The policy version in use, or 0 until the cluster is founded and its policies are read.
    pub policies: u64,
    /// The region's epoch, once it has joined under the current store session.
    pub epoch: Option<u64>,
    /// The memory for leases is full, so further buckets get no lease.
    pub lacks_memory: bool,
}

/// A finished proposal, with the bucket and sequence number of each lease request in it.
pub(super) struct Proposed {
    pub(super) requests: Vec<(BucketId, u64)>,
    pub(super) result: Result<Applied, ProposeError>,
}

/// Everything that the lease loop knows. Times are on the daemon's monotonic clock.
pub(super) struct LoopState<L, S> {
    pub(super) raft: L,
    pub(super) store: S,
    pub(super) core: Arc<Core>,
    pub(super) region: RegionName,
    pub(super) unmatched_allowed: bool,
    pub(super) progress: watch::Sender<Progress>,
    /// Set on a standby.
    pub(super) takeover: Option<Takeover>,

    /// The region's id in the pool, while it is a member.
    pub(super) me: Option<RegionId>,
    /// The Raft node id for which `me` was looked up.
    pub(super) node: Option<u64>,
    pub(super) session: Option<Session>,
    /// The region's epoch, once it has joined under `session`.
    pub(super) epoch: Option<u64>,
    /// The epoch in which the loop last resumed the leases of earlier ones.
    pub(super) resumed_in: Option<u64>,
    /// Absent buckets are marked as full, or must not be.
    pub(super) marked_full: bool,
    /// The store knows that none of its reserves is on loan.
    pub(super) marked_known: bool,

    pub(super) borrowed: Borrowed,
    pub(super) proposals: JoinSet<Proposed>,
    pub(super) last_round: Micros,
    pub(super) memory: LedgerMemory,
    pub(super) liveness: Renewals,
    pub(super) sweep: Sweep,
    /// A moving average of the time from a lease request to its record.
    pub(super) rtt: Micros,

    /// A policy change was settling in the previous iteration.
    pub(super) settling: bool,
    /// When reading the pool's policies last changed the active ones.
    pub(super) activated_at: Micros,
    pub(super) absent: AbsentLevels,
    pub(super) resets: ResetProgress,
    pub(super) clock_reports: ClockReports,

    // When each repeated operation was last proposed.
    pub(super) joined_at: Micros,
    pub(super) data_reported_at: Micros,
    pub(super) acked_at: Micros,
    pub(super) ticked_at: Micros,
    pub(super) level_raised_at: Micros,
}

impl<L: Log, S: RegionStore> LoopState<L, S> {
    pub(super) fn new(
        raft: L,
        store: S,
        core: Arc<Core>,
        region: RegionName,
        unmatched_allowed: bool,
    ) -> Self {
        Self {
            raft,
            store,
            core,
            region,
            unmatched_allowed,
            takeover: None,
            me: None,
            node: None,
            session: None,
            epoch: None,
            resumed_in: None,
            marked_full: false,
            marked_known: false,
            settling: false,
            borrowed: Borrowed::default(),
            proposals: JoinSet::new(),
            last_round: LONG_AGO,
            memory: LedgerMemory::default(),
            liveness: Renewals::new(LIVENESS_DEFAULT),
            sweep: Sweep::default(),
            joined_at: LONG_AGO,
            acked_at: LONG_AGO,
            resets: ResetProgress::default(),
            ticked_at: LONG_AGO,
            level_raised_at: LONG_AGO,
            data_reported_at: LONG_AGO,
            activated_at: LONG_AGO,
            absent: AbsentLevels::default(),
            clock_reports: ClockReports::default(),
            rtt: Micros::millis(300),

            progress: watch::Sender::new(Progress::default()),
        }
    }

    /// Until the store's generation starts, replicas on a replaced server may use the region's reserves.
    pub(super) fn has_generation_started(&self) -> bool {
        self.store.generation().start <= self.store.now()
    }

    /// Whether the region may hold leases that stay.
    pub(super) fn needs_liveness(&self) -> bool {
        self.core.active().needs_liveness && self.raft.pool().read().leases_stay()
    }

    /// The store, restricted to the session that the loop knows.
    pub(super) fn session_store(&self) -> S {
        self.session.map_or_else(|| self.store.clone(), |session| self.store.only_in(session))
    }

    pub(super) fn set_epoch(&mut self, epoch: Option<u64>) {
        if self.epoch != epoch {
            self.epoch = epoch;
            self.borrowed.restart(clock::now());
            self.progress.send_modify(|p| p.epoch = epoch);
        }
    }

    /// Adopts the pool's epoch for this region if it belongs to the current session.
    pub(super) fn read_epoch(&mut self) {
        let (Some(me), Some(session)) = (self.me, self.session) else { return };
        if (planted(Bug::NoEpoch) || planted(Bug::TwoSessions)) && self.epoch.is_some() {
            return;
        }
        let (epoch, nonce) = self.raft.pool().read().epoch(me);
        let joined = (nonce == session.nonce && epoch > 0).then_some(epoch);
        // A region has no data to lose before its first epoch.
        if joined != self.epoch && joined > Some(1) && !session.kept {
            self.core.metrics().store_data_losses.inc();
        }
        self.set_epoch(joined);
    }
}
