//! What the pool remembers of wrong clocks: the forward jumps of cluster time, and its set-backs. *Cluster
//! time* is the wall-clock time that a majority of the regions' clocks has reached. In a *set-back*, an
//! operator sets cluster time back after the clocks were wrongly ahead.
//!
//! The pool cannot tell a wrong clock from an outage of all regions. So every jump is *in doubt* for a week.

use super::entry::RegionId;
use quorate_quota::amount::Micros;
use quorate_quota::calendar::{CLOCK_MISMATCH_MIN, Window};
use quorate_quota::policy::RegionName;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// How long a jump of cluster time stays in doubt, in Raft time. Meanwhile the pool ignores the jump when it
/// decides what data has expired.
const CLOCK_JUMP_DOUBTED_FOR: Micros = Micros::seconds(7 * 86_400);
/// The longest reboot that is assumed. A clock that comes up wrong jumps by its error plus the time of the
/// reboot.
const REBOOT_MAX: Micros = Micros::seconds(600);
/// Operations that a region proposed before it heard of a set-back reach the log within this time.
const IN_FLIGHT_MAX: Micros = Micros::seconds(30);
/// A region's other daemons (replicas) hear of a set-back within this time after its Raft node does.
const REPLICAS_WITHIN: Micros = Micros::seconds(2);
/// The most jumps that are remembered, and also the most spans of wrong time.
const KEPT_MAX: usize = 64;

/// The jumps and set-backs of cluster time. Empty below feature level 9.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetBacks {
    count: u64,
    /// The jumps of cluster time, oldest first. `wrong_times` has the same order.
    jumps: Vec<ClockJump>,
    wrong_times: Vec<WrongClockPeriod>,
    /// For each region: the Raft time until which its operations may still carry the wrong times from before
    /// the last set-back.
    unaware_until: BTreeMap<RegionId, Micros>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ClockJump {
    from: Micros,
    to: Micros,
    raft_time: Micros,
}

/// A period during which cluster time was ahead of the real time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrongClockPeriod {
    /// The real time span. It starts at zero if no jump is known.
    pub real: Window,
    /// What cluster time showed meanwhile.
    pub shown: Window,
    /// The regions that counted usage.
    pub regions: Vec<RegionName>,
}

impl WrongClockPeriod {
    /// Whether the wrong time may have moved usage into or out of this window.
    #[must_use]
    pub fn concerns(&self, window: Window) -> bool {
        let overlaps = |span: Window| span.start < window.end && window.start <= span.end;
        let has_both = window.start <= self.real.start && self.shown.end < window.end;
        (overlaps(self.real) || overlaps(self.shown)) && !has_both
    }

    fn ahead_by(&self) -> Micros {
        self.shown.end - self.real.end
    }

    /// Extends this period to the real time `now`.
    fn last_until(&mut self, now: Micros) {
        let end = self.real.end.max(now);
        (self.real.end, self.shown.end) = (end, end + self.ahead_by());
    }
}

impl SetBacks {
    /// How often cluster time has been set back.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count
    }

    /// The periods of wrong cluster time that may have moved usage into or out of this window.
    pub fn concerning(&self, window: Window) -> impl Iterator<Item = &WrongClockPeriod> {
        self.wrong_times.iter().filter(move |wrong| wrong.concerns(window))
    }

    /// Records a step of cluster time as a jump, if it is large.
    pub(super) fn note_time(&mut self, from: Micros, to: Micros, raft_time: Micros) {
        if from + CLOCK_MISMATCH_MIN < to {
            self.jumps.push(ClockJump { from, to, raft_time });
            self.jumps.drain(..self.jumps.len().saturating_sub(KEPT_MAX));
        }
    }

    /// The cluster time `now` minus the jumps that are in doubt. Recorded usage and top-ups expire by this
    /// time.
    pub(super) fn trusted_time(&self, now: Micros, raft_time: Micros) -> Micros {
        let doubted = self.jumps.iter().filter(|jump| raft_time < jump.raft_time + CLOCK_JUMP_DOUBTED_FOR);
        doubted.fold(now, |time, jump| time - (jump.to - jump.from))
    }

    /// The jump that a set-back `by` this much undoes: the latest jump of about that size, or else the first
    /// larger one.
    pub(super) fn jump_undone_by(&self, by: Micros) -> Option<Window> {
        let large = || self.jumps.iter().filter(|jump| by <= jump.to - jump.from + CLOCK_MISMATCH_MIN);
        let jump = large().rfind(|jump| jump.to - jump.from <= by + REBOOT_MAX).or_else(|| large().next())?;
        Some(Window { start: jump.from, end: jump.to })
    }

    /// Notes a set-back, of which these `regions` have yet to hear.
    pub(super) fn add(&mut self, wrong: WrongClockPeriod, regions: impl Iterator<Item = RegionId>) {
        self.count = self.count.saturating_add(1);
        self.jumps.retain(|jump| jump.from < wrong.real.start);
        self.unaware_until = regions.map(|region| (region, Micros::MAX)).collect();
        self.wrong_times.push(wrong);
        if self.wrong_times.len() > KEPT_MAX {
            let oldest = self.wrong_times.remove(0);
            let both = |a: Window, b: Window| Window { start: a.start.min(b.start), end: a.end.max(b.end) };
            if let Some(next) = self.wrong_times.first_mut() {
                (next.real, next.shown) = (both(oldest.real, next.real), both(oldest.shown, next.shown));
            }
        }
    }

    /// Records that a region has learnt of the last set-back. Until cluster time `now` it still used the
    /// wrong time.
    pub(super) fn note_set_back_heard(&mut self, region: RegionId, now: Micros, raft_time: Micros) {
        if let Some(until) = self.unaware_until.get_mut(&region).filter(|until| **until == Micros::MAX) {
            *until = raft_time + IN_FLIGHT_MAX;
            self.wrong_times.last_mut().into_iter().for_each(|last| last.last_until(now + REPLICAS_WITHIN));
        }
    }

    /// Whether the region's operations may still carry the wrong times from before the last set-back.
    pub(super) fn may_have_missed_set_back(&self, region: RegionId, raft_time: Micros) -> bool {
        self.unaware_until.get(&region).is_some_and(|until| raft_time < *until)
    }
}
