//! Reports the region's wall clock to the cluster, and passes *cluster time* to the limiter. Cluster time is
//! the wall time that the pool derives from all regions' reports, and quota windows follow it. An operator
//! can *set it back* after a clock was wrong.

use quorate_clock as clock;
use quorate_limiter::cluster_time::Anchor;
use quorate_pool::{ClockReport, LEVEL_EXACT_SINGLE_REGION, Op};
use quorate_quota::amount::Micros;
use quorate_raft::Log;
use quorate_region::Region;
use quorate_region::pace::{LastOccurrence, RETRY_INTERVAL};
use quorate_store::RegionStore;
use std::collections::VecDeque;

/// The region reports its wall clock again if the pool's estimate of it is wrong by more than this plus a
/// round trip.
const TOLERANCE: Micros = Micros::millis(250);
/// The least time between two clock reports while the Raft leader stays the same.
const CORRECTION_GAP: Micros = Micros::seconds(5);
/// The report is repeated after this much Raft time, so that the leader's clock drift does not accumulate.
const REFRESH_AFTER: Micros = Micros::seconds(600);
/// How many of its latest clock reports the daemon remembers, since any of them may still be in flight.
const READINGS_MAX: usize = 8;

/// The wall clock readings that this daemon has proposed.
#[derive(Debug, Default)]
pub(super) struct ClockReports {
    readings: VecDeque<Micros>,
    reported: LastOccurrence,
    /// The Raft term at the last report. `set_backs` is how often cluster time had been set back by then.
    term: u64,
    set_backs: u64,
    /// The local pool has applied one of this daemon's readings. So the pool is up to date, and its time is
    /// not in a past quota window.
    confirmed: bool,
}

impl ClockReports {
    /// Updates the limiter's cluster time, and returns a clock report if one is due. Only quotas with windows
    /// need either, but a limit override may create such a quota at any time.
    pub(super) fn sync(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        rtt: Micros,
        now: Micros,
    ) -> Option<Op> {
        let (core, pool) = (region.core(), region.pool());
        let me = region.clock_id()?;
        let (sample, raft_time) = (pool.cluster().clock_sample(me), region.raft_time(&pool, now));
        let (cluster_time, unpaused) =
            (pool.cluster().time(raft_time), pool.cluster().unpaused_time(raft_time));
        let is_awaited = pool.cluster().awaits_clock(me);
        let (set_backs, level) = (pool.set_backs().count(), pool.cluster().feature_level());
        drop(pool);
        self.confirmed |= sample.is_some_and(|sample| self.readings.contains(&sample.wall_clock));
        // The pool ignores the clock reports of a region that is leaving, but that region may still need the
        // time to charge its backlog.
        if (self.confirmed || core.active().is_closed)
            && let Some((wall, unpaused)) = cluster_time.zip(unpaused)
        {
            core.time().set_anchor_after(set_backs, Anchor { wall, unpaused, mono: now });
        }
        let steady = core.time().steady_clock();
        // While the log is still being replayed, the local pool may lack a set-back of cluster time that this
        // daemon already knows of.
        if self.confirmed || set_backs > steady.state().set_backs() {
            steady.reset_if_time_was_set_back(set_backs);
        }
        let known = cluster_time.filter(|_| set_backs == steady.state().set_backs());
        let mono = clock::now();
        let wall = steady.watch(mono, clock::wall(), known.map(|time| time + (mono - now)));
        let is_off = |estimate: Micros| Micros((estimate - wall).0.saturating_abs()) > TOLERANCE + rtt;
        let is_stale = is_awaited
            || sample.is_none_or(|sample| {
                is_off(sample.at(raft_time)) || raft_time - sample.raft_time > REFRESH_AFTER
            });
        let term = region.raft().applied_at().stamp.term;
        let pause = if self.confirmed && (term, set_backs) == (self.term, self.set_backs) {
            CORRECTION_GAP
        } else {
            RETRY_INTERVAL
        };
        if self.reported.is_within(pause, now) || self.confirmed && !is_stale {
            return None;
        }
        self.reported.set(now);
        (self.term, self.set_backs) = (term, set_backs);
        self.readings.push_back(wall);
        if self.readings.len() > READINGS_MAX {
            self.readings.pop_front();
        }
        let report = ClockReport { region: me, wall_clock: wall };
        let is_steady = set_backs > 0 || steady.delays_clock_steps() && level >= LEVEL_EXACT_SINGLE_REGION;
        Some(Op::ReportClock { report, set_backs: is_steady.then_some(set_backs) })
    }
}
