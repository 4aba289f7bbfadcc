//! Tracks which regions are *away*: overdue to renew their *liveness* (the deadline of all their leases),
//! although another region still renews its own.
//!
//! A region is away seconds before its deadline passes, and its store may still be spending its leases. So
//! this matters only to [policies](quorate_quota::policy::Policy::reuses_away_regions_parts) that already
//! allow an unreachable region to admit requests beyond the limit.

use super::entry::RegionId;
use quorate_quota::amount::Micros;
use quorate_quota::lease_times::{AWAY_AFTER, LEASE_MAX, RENEWALS_PER_LIVENESS};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// When each region is due to renew its liveness. Empty below feature level 10.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Presence {
    /// The Raft time by which each region must be heard again.
    due: BTreeMap<RegionId, Micros>,
    /// How often a region that was away has come back.
    returns: u64,
}

impl Presence {
    /// Records that a region has renewed its liveness for this `length`, and sets when its next renewal is
    /// due. The other regions (`holders`) get as much time if they have never been due, or if all regions
    /// were overdue. In that case the log has stalled, or no policy has needed renewals.
    pub(super) fn note_renewal(
        &mut self,
        (region, length): (RegionId, Micros),
        holders: impl Iterator<Item = RegionId>,
        now: Micros,
    ) {
        let due = now + length.clamp(Micros::ZERO, LEASE_MAX).mul_div(1, RENEWALS_PER_LIVENESS) + AWAY_AFTER;
        let was_quiet = self.due.values().all(|due| *due <= now);
        self.postpone(region, due, now);
        for holder in holders {
            if was_quiet || !self.due.contains_key(&holder) {
                self.postpone(holder, due, now);
            }
        }
    }

    /// Records a lease request, after which the region is not away for a while. The pool must count all of
    /// the region's leases again before it answers.
    pub(super) fn note_request(&mut self, region: RegionId, now: Micros) {
        if self.due.contains_key(&region) {
            self.postpone(region, now + AWAY_AFTER, now);
        }
    }

    /// Makes the region due no earlier than `until`, and counts its return if it was away.
    fn postpone(&mut self, region: RegionId, until: Micros, now: Micros) {
        self.returns = self.returns.wrapping_add(self.is_away(region, now).into());
        let due = self.due.entry(region).or_insert(until);
        *due = until.max(*due);
    }

    /// The Raft time from which the region is away, unless it is heard first.
    pub(super) fn away_from(&self, region: RegionId) -> Option<Micros> {
        self.due.get(&region).copied().filter(|own| self.due.values().any(|other| other > own))
    }

    pub(super) fn is_away(&self, region: RegionId, raft_time: Micros) -> bool {
        self.away_from(region).is_some_and(|from| from <= raft_time)
    }

    /// How often a region that was away has come back.
    pub(super) fn returns(&self) -> u64 {
        self.returns
    }

    /// Forgets when regions are due, because all daemons have stopped.
    pub(super) fn forget(&mut self) {
        self.due.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: [RegionId; 3] = [RegionId(0), RegionId(1), RegionId(2)];

    fn renew(presence: &mut Presence, region: usize, length: i64, at: i64) {
        presence.note_renewal((ALL[region], Micros::seconds(length)), ALL.into_iter(), Micros::seconds(at));
    }

    fn away(presence: &Presence, at: i64) -> [bool; 3] {
        ALL.map(|region| presence.is_away(region, Micros::seconds(at)))
    }

    #[test]
    fn each_region_is_due_by_its_own_liveness() {
        let mut presence = Presence::default();
        renew(&mut presence, 0, 12, 0);
        renew(&mut presence, 1, 60, 0);
        (2..=10).step_by(2).for_each(|at| renew(&mut presence, 0, 12, at));
        assert_eq!([3, 4, 11].map(|at| away(&presence, at)[2]), [false, true, true]);
        assert_eq!(away(&presence, 11), [false, false, true]);
        assert_eq!((away(&presence, 12), presence.returns()), ([false, true, true], 0));
        presence.note_request(ALL[2], Micros::seconds(12));
        assert_eq!((away(&presence, 12), presence.returns()), ([false, true, false], 1));
    }

    #[test]
    fn nobody_is_away_after_a_time_without_any_renewal() {
        let mut presence = Presence::default();
        (0..3).for_each(|region| renew(&mut presence, region, 12, region as i64));
        renew(&mut presence, 1, 12, 100);
        assert_eq!(away(&presence, 103), [false; 3]);
    }
}
