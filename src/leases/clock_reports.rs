//! Reports the region's wall clock to the cluster, and passes cluster time to the limiter.

use crate::clock;
use crate::limiter::Core;
use crate::limiter::cluster_time::Anchor;
use crate::pool::{ClockReport, Op, RegionId};
use crate::quota::amount::Micros;
use crate::raft::Log;
use std::collections::VecDeque;

/// The pool's estimate of the region's wall clock may be off by this plus a round trip.
const TOLERANCE: Micros = Micros::millis(250);
/// The retry interval until the local pool has applied a report.
const RETRY: Micros = Micros::millis(500);
/// The least time between corrections under one leader.
const CORRECTION_GAP: Micros = Micros::seconds(5);
/// The report is repeated after this much Raft time, so that the leader's clock drift does not accumulate.
const REFRESH_AFTER: Micros = Micros::seconds(600);
/// The most reports that may still be in flight.
const READINGS_MAX: usize = 8;

/// The wall clock readings that this daemon has proposed.
#[derive(Debug, Default)]
pub(super) struct ClockReports {
    readings: VecDeque<Micros>,
    at: Option<Micros>,
    /// The newest term at the last report.
    term: u64,
    /// The local pool has applied one of the readings, so it is not stale, with past windows open.
    confirmed: bool,
}

impl ClockReports {
    /// Updates the limiter's cluster time, and returns a clock report if one is due. Only quotas with windows
    /// need either.
    pub(super) fn sync(
        &mut self,
        raft: &impl Log,
        core: &Core,
        me: RegionId,
        rtt: Micros,
        now: Micros,
    ) -> Option<Op> {
        if !core.active().has_windows {
            return None;
        }
        let (sample, cluster_time, unpaused, raft_time) = {
            let pool = raft.pool();
            let pool = pool.read();
            let raft_time = raft.applied_at().raft_time(&pool, now);
            (
                pool.clock_sample(me),
                pool.cluster_time(raft_time),
                pool.unpaused_cluster_time(raft_time),
                raft_time,
            )
        };
        self.confirmed |= sample.is_some_and(|sample| self.readings.contains(&sample.wall_clock));
        let anchor = cluster_time.zip(unpaused).filter(|_| self.confirmed);
        let anchor = anchor.map(|(wall, unpaused)| Anchor { wall, unpaused, mono: now });
        core.time().set_anchor(anchor);
        let wall = clock::wall();
        let is_off = |estimate: Micros| Micros((estimate - wall).0.saturating_abs()) > TOLERANCE + rtt;
        let is_stale = sample.is_none_or(|sample| {
            is_off(sample.at(raft_time)) || raft_time - sample.raft_time > REFRESH_AFTER
        });
        let term = raft.applied_at().stamp.term;
        let pause = if self.confirmed && term == self.term { CORRECTION_GAP } else { RETRY };
        let due = self.at.is_none_or(|at| now >= at + pause);
        if !due || self.confirmed && !is_stale {
            return None;
        }
        (self.at, self.term) = (Some(now), term);
        self.readings.push_back(wall);
        if self.readings.len() > READINGS_MAX {
            self.readings.pop_front();
        }
        Some(Op::ReportClock(ClockReport { region: me, wall_clock: wall }))
    }
}
