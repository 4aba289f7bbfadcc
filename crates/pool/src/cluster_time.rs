//! Cluster time: the calendar time by which quota windows begin and end.
//!
//! Members report their wall clocks periodically, and Raft time extrapolates each report. Cluster time is the
//! latest time that **a majority of the clocks has reached**, and only an operator sets it back.
//!
//! - While a majority of clocks is right, a wrong clock cannot move a window boundary, even on the leader.
//! - After a leader change or a full outage, Raft time has lost time and cluster time lags. Members notice
//!   that their reports are off and report again, and a majority corrects it.
//! - Entries carry no wall time. An idle cluster writes only one report per member every ten minutes.
//!
//! Extrapolation undoes the deliberate 1% slowdown of Raft time. The remaining error is the leaders' clock
//! drift: typically a few parts per million, and at most 1% by assumption.
//!
//! A *member* is a region's Raft node, or a *witness*, which only votes. *Raft time* is the monotonic time
//! with which the leader stamps log entries.

use super::entry::RegionId;
use super::members::{MemberPhase, Members};
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::{DRIFT_PPM, Micros};
use quorate_quota::calendar::WALL_MAX;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The members' clock reports and the cluster time derived from them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WallClocks {
    /// Each member's latest clock report, indexed by region id.
    readings: Vec<Option<ClockSample>>,
    /// The highest cluster time so far, or `None` until a majority has reported.
    reached: Option<Micros>,
    /// The sample from which [`Self::unpaused_at`] extrapolates.
    unpaused: ClockSample,
}

/// A wall clock reading and the Raft time of the entry that reported it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockSample {
    pub wall_clock: Micros,
    pub raft_time: Micros,
}

impl ClockSample {
    /// Extrapolates the reading to `raft_time`.
    #[must_use]
    pub fn at(&self, raft_time: Micros) -> Micros {
        self.wall_clock
            + (raft_time - self.raft_time)
                .or_zero()
                .mul_div(1_000_000, 1_000_000_i64.saturating_sub(DRIFT_PPM))
    }
}

impl WallClocks {
    /// Records a member's clock report.
    pub(super) fn read(&mut self, region: RegionId, wall_clock: Micros, raft_time: Micros) {
        let at = usize::from(region.0);
        if at >= self.readings.len() {
            self.readings.resize(at.saturating_add(1), None);
        }
        if let Some(reading) = self.readings.get_mut(at) {
            *reading =
                Some(ClockSample { wall_clock: wall_clock.max(Micros::ZERO).min(WALL_MAX), raft_time });
        }
    }

    /// A member's latest report.
    pub(super) fn reading(&self, region: RegionId) -> Option<ClockSample> {
        self.readings.get(usize::from(region.0)).copied()?
    }

    /// Discards all reports. Cluster time still does not decrease.
    pub(super) fn forget(&mut self) {
        self.readings.clear();
    }

    /// Sets cluster time and all readings to `now`.
    pub(super) fn set_back(&mut self, now: Micros, raft_time: Micros) {
        let sample = ClockSample { wall_clock: now, raft_time };
        self.readings.iter_mut().flatten().for_each(|reading| *reading = sample);
        (self.reached, self.unpaused) = (Some(now), sample);
    }

    /// The cluster time at `raft_time`, or `None` until a majority has reported.
    pub(super) fn at(&self, members: &Members, raft_time: Micros) -> Option<Micros> {
        self.reached.max(self.agreed(members, raft_time))
    }

    /// The latest time that a majority of clocks has reached at `raft_time`, or `None` without a majority of
    /// reports.
    pub(super) fn agreed(&self, members: &Members, raft_time: Micros) -> Option<Micros> {
        let mut clocks: Vec<Micros> =
            present(members).filter_map(|member| Some(self.reading(member)?.at(raft_time))).collect();
        clocks.sort_unstable_by_key(|clock| std::cmp::Reverse(*clock));
        let nth = if planted(Bug::FirstClockCounts) { 0 } else { majority(members).saturating_sub(1) };
        clocks.get(nth).copied()
    }

    /// Like cluster time, but it keeps advancing while that pauses for wall clocks that have stepped back.
    /// Use it to measure elapsed time, such as the age of a window's buckets.
    pub(super) fn unpaused_at(&self, members: &Members, raft_time: Micros) -> Option<Micros> {
        self.reached?;
        Some(self.unpaused.at(raft_time).max(self.at(members, raft_time)?))
    }

    /// Records the cluster time at `raft_time`, so that later readings never fall below it.
    pub(super) fn advance(&mut self, members: &Members, raft_time: Micros) {
        if self.readings.is_empty() {
            return;
        }
        let now = self.at(members, raft_time);
        if let Some(now) = now {
            let unpaused = if self.reached.is_some() { self.unpaused.at(raft_time).max(now) } else { now };
            self.unpaused = ClockSample { wall_clock: unpaused, raft_time };
        }
        self.reached = now;
    }
}

/// How far regions' clocks may be ahead of cluster time. A region without a leader runs on by its own clock.
/// Cluster time instead lags after an election, and pauses when wall clocks step back.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RegionClocksAhead {
    /// The latest time that any region had reached when it acknowledged a policy version.
    acknowledged: Micros,
    /// The members that have reported their clocks in the current term.
    reported: BTreeSet<RegionId>,
}

impl RegionClocksAhead {
    pub(super) fn note_ack(&mut self, reached: Micros) {
        self.acknowledged = self.acknowledged.max(reached.min(WALL_MAX));
    }

    pub(super) fn note_report(&mut self, region: RegionId) {
        self.reported.insert(region);
    }

    /// Forgets which members have reported their clocks. Call this when Raft time has stood still, as in an
    /// election: extrapolating the earlier reports then gives too early a time.
    pub(super) fn forget_reports(&mut self) {
        self.reported.clear();
    }

    pub(super) fn has_reported(&self, region: RegionId) -> bool {
        self.reported.contains(&region)
    }

    /// Whether a majority has reported its clocks since the last election, so that cluster time no longer
    /// lags. Only then does it bound the clock of a region that has restarted or died, and cannot report its
    /// own.
    pub(super) fn has_caught_up(&self, members: &Members) -> bool {
        present(members).filter(|member| self.has_reported(*member)).count() >= majority(members)
    }

    /// The latest cluster time that any region had reached when it acknowledged a policy version.
    pub(super) fn acknowledged(&self) -> Micros {
        self.acknowledged
    }
}

/// The members whose clocks count.
fn present(members: &Members) -> impl Iterator<Item = RegionId> {
    members.all().filter(|member| member.phase == MemberPhase::Active).map(|member| member.id)
}

fn majority(members: &Members) -> usize {
    present(members).count().div_euclid(2).saturating_add(1)
}
