//! Compares the regions' wall clocks with *cluster time*, the clock that all regions share for quota windows.
//!
//! The Raft log has only the regions' [steady clocks](quorate_clock::SteadyClock), which hide a step of the
//! wall clock. So the comparison uses the status reports that regions send each other.

use super::overview::STALE_AFTER;
use crate::Admin;
use quorate_clock as clock;
use quorate_limiter::Core;
use quorate_logging::text::short_list;
use quorate_pool::MemberPhase;
use quorate_quota::amount::Micros;
use quorate_quota::calendar::CLOCK_MISMATCH_MIN;
use quorate_server::state::{ClockState, offset_text, span_text};
use std::collections::BTreeMap;

/// The offset of this region's wall clock from cluster time. `None` while the region does not know cluster
/// time.
#[must_use]
pub fn own_clock(core: &Core) -> Option<ClockState> {
    let time = core.time();
    // Read the count of set-backs before the time, so that an old offset is never paired with a newer count.
    let set_backs = time.set_backs();
    Some(ClockState { offset_ms: (clock::wall() - time.now()?).0 / 1_000, set_backs })
}

/// A warning if this region's wall clock is far from cluster time.
pub fn warning(own: Option<ClockState>) -> Option<String> {
    let offset =
        own.map(|own| own.offset_ms).filter(|ms| ms.saturating_abs() > CLOCK_MISMATCH_MIN.ceil_millis())?;
    Some(format!(
        "this region's wall clock differs from cluster time ({}); see docs/runbooks.md#quorateclockoff",
        offset_text(offset)
    ))
}

/// The wall clock of every region and witness, compared with cluster time.
pub struct WallClocks {
    /// How far each member's wall clock is ahead of cluster time, by region. `None` if the member has not
    /// answered lately.
    pub offsets_ms: BTreeMap<String, Option<i64>>,
    /// How often an operator has set cluster time back.
    pub set_backs: u64,
}

impl WallClocks {
    pub fn read(admin: &Admin) -> Self {
        let (names, set_backs): (Vec<_>, _) = {
            let pool = admin.raft().pool();
            let pool = pool.read();
            let active = pool.members().filter(|member| member.phase == MemberPhase::Active);
            (active.map(|member| member.name.to_string()).collect(), pool.set_backs().count())
        };
        let (own, overview) = (own_clock(admin.core()), admin.overview.data());
        let reported = |name: &str| {
            overview.peer_reports.get(name).filter(|(at, _)| at.elapsed() < STALE_AFTER)?.1.region.clock
        };
        let offset = |name: String| {
            let clock = if *name == *admin.config().region { own } else { reported(&name) };
            (name, clock.filter(|clock| clock.set_backs == set_backs).map(|clock| clock.offset_ms))
        };
        Self { offsets_ms: names.into_iter().map(offset).collect(), set_backs }
    }

    /// How far cluster time is ahead of the latest time that a majority of the wall clocks has reached.
    /// `None` if that is at most `CLOCK_MISMATCH_MIN`. A clock that is unknown counts as correct.
    pub fn time_ahead(&self) -> Option<Micros> {
        let mut leads: Vec<Micros> =
            self.offsets_ms.values().map(|ms| Micros::ZERO - Micros::millis(ms.unwrap_or(0))).collect();
        leads.sort_unstable();
        leads.get(leads.len() / 2).copied().filter(|lead| *lead > CLOCK_MISMATCH_MIN)
    }

    fn behind(&self) -> impl Iterator<Item = &String> {
        let is_behind = |ms: i64| ms < -CLOCK_MISMATCH_MIN.ceil_millis();
        self.offsets_ms.iter().filter(move |(_, ms)| ms.is_some_and(is_behind)).map(|(name, _)| name)
    }

    /// Whether more than half of the wall clocks are far behind cluster time. With exactly half, nobody knows
    /// which are right.
    pub fn is_majority_behind(&self) -> bool {
        self.behind().count() > self.offsets_ms.len() / 2
    }

    /// A message with the problem and its fix, if cluster time is far ahead of the wall clocks.
    pub fn problem(&self) -> Option<String> {
        let (lead, behind) = (span_text(self.time_ahead()?.ceil_millis()), short_list(self.behind())?);
        let fix = match self.is_majority_behind() {
            true => "if the clocks are right, run `quorate clock set-back --reason TEXT`",
            false => "the other half of the regions disagrees, so correct the wrong clocks first",
        };
        Some(format!(
            "cluster time is {lead} ahead of the wall clocks in {behind}, so usage may go to the wrong windows; {fix}; see docs/runbooks.md#quoratetimeahead"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_majority_that_is_far_behind_sets_the_time() {
        let verdict = |seconds: &[Option<i64>]| {
            let offsets = (0..).zip(seconds).map(|(at, s)| (format!("r{at}"), s.map(|s| s * 1_000)));
            let clocks = WallClocks { offsets_ms: offsets.collect(), set_backs: 0 };
            clocks.time_ahead().map(|lead| (lead.ceil_seconds(), clocks.is_majority_behind()))
        };
        assert_eq!(verdict(&[Some(-59)]), None);
        assert_eq!(verdict(&[Some(-900)]), Some((900, true)));
        assert_eq!(verdict(&[Some(-900), Some(0)]), Some((900, false)));
        assert_eq!(verdict(&[Some(-900), None, Some(900)]), None);
        assert_eq!(verdict(&[Some(-900), None, Some(-90_000)]), Some((900, true)));
    }
}
