//! P1: by their own clocks, holders never hold more permits than the largest limit recently in force.
//!
//! Once the policy has served through faults, that bound leaves out the regions that have lately been out of
//! touch, or have failed or lost their store. P2: under `on_partition: local` alone, each of those that has
//! its data holds at most the limit.

use crate::lock::lock;
use crate::policies::base::unsigned;
use crate::policies::permits::NAME;
use crate::violation::Violation;
use quorate_pool::Pool;
use quorate_quota::amount::Micros;
use quorate_quota::policy::{Policy, RegionName};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

/// A replaced limit still counts this long after the change settles: the longest `ttl` plus a margin for
/// drift.
const GRACE: Micros = Micros::seconds(22);
/// The grace after a time without the policy, when holders get the default `ttl`.
const GRACE_UNLIMITED: Micros = Micros::seconds(64);
/// A region's permits count again this long after its fault: the longest lease plus a margin for drift.
const EXCUSED_FOR: Micros = Micros::seconds(54);

/// Compares the permits held with the limits in force.
#[derive(Debug, Default)]
pub struct PermitChecker(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// Permits held, by region.
    held: BTreeMap<RegionName, i64>,
    /// Which halves of `on_fault: serve` the policy has ever had.
    was_local: bool,
    was_counted_later: bool,
    faults: BTreeMap<RegionName, Faults>,
    /// Each limit that counts, and until when. The current limit never expires.
    limits: Vec<(i64, Micros)>,
    taken: u64,
    violation: Option<Violation>,
}

/// Until when a region's faults excuse it.
#[derive(Debug, Default)]
struct Faults {
    any: Micros,
    loss: Micros,
    dataset: Option<u64>,
}

impl PermitChecker {
    /// Reads the limit from the pool after a commit.
    pub fn committed(&self, now: Micros, pool: &Pool) {
        let view = pool.policies().find(|view| &*view.policy.name == NAME);
        let division = view.and_then(|view| view.division);
        self.inner().note_faults(now, pool, view.map(|view| &**view.policy));
        // Without the policy there is no limit. Its return is an ordinary change.
        self.limit(now, division.map_or(i64::MAX, |division| division.burst.floor()), pool.is_settled());
    }

    /// Sets the current limit. Earlier limits count until the change settles, plus a grace period.
    fn limit(&self, now: Micros, whole: i64, settled: bool) {
        let mut inner = self.inner();
        for (limit, end) in &mut inner.limits {
            let grace = if *limit == i64::MAX { GRACE_UNLIMITED } else { GRACE };
            if *limit != whole && (*end == Micros::MAX || !settled) {
                *end = if settled { now + grace } else { Micros::MAX };
            }
        }
        inner.limits.retain(|(limit, end)| *limit != whole && *end > now);
        inner.limits.push((whole, Micros::MAX));
        inner.check(now);
    }

    /// Records that a holder in `region` gained permits, or lost them if `more` is negative.
    pub fn held(&self, now: Micros, region: &str, more: i64) {
        let mut inner = self.inner();
        *inner.held.entry(region.into()).or_default() += more;
        inner.taken += unsigned(more.max(0));
        inner.check(now);
    }

    /// Records that a daemon of `region` has answered without the pool, or without its store. With
    /// `has_replicas` it may have done so on a replaced primary.
    pub fn decided_alone(&self, now: Micros, region: &str, has_replicas: bool) {
        let mut inner = self.inner();
        let faults = inner.faults.entry(region.into()).or_default();
        faults.any = now + EXCUSED_FOR;
        if has_replicas {
            faults.loss = faults.any;
        }
    }

    #[must_use]
    pub fn violation(&self) -> Option<Violation> {
        self.inner().violation.clone()
    }

    /// The total number of permits acquired.
    #[must_use]
    pub fn taken(&self) -> u64 {
        self.inner().taken
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        lock(&self.0)
    }
}

impl Inner {
    fn note_faults(&mut self, now: Micros, pool: &Pool, policy: Option<&Policy>) {
        self.was_local |= policy.is_some_and(Policy::uses_all_permits_cut_off);
        self.was_counted_later |= policy.is_some_and(Policy::counts_permits_later);
        for member in pool.members() {
            let (faults, dataset) =
                (self.faults.entry(member.name).or_default(), pool.cluster().dataset_id(member.id));
            if std::mem::replace(&mut faults.dataset, dataset).is_some_and(|before| Some(before) != dataset) {
                (faults.any, faults.loss) = (now + EXCUSED_FOR, now + EXCUSED_FOR);
            }
            let is_away = pool.cluster().away(pool.raft_time()).any(|region| region == member.id);
            if self.was_local
                && (is_away || pool.cluster().liveness(member.id, pool.epoch(member.id).0).is_none())
            {
                faults.any = now + EXCUSED_FOR;
            }
        }
    }

    fn check(&mut self, now: Micros) {
        let Some(limit_max) = self.limits.iter().map(|(limit, _)| *limit).max() else { return };
        let (serves, mut all) = (self.was_local || self.was_counted_later, 0_i64);
        for (region, held) in &self.held {
            match self.faults.get(region).filter(|faults| serves && now < faults.any) {
                None => all += held,
                Some(faults) if *held > limit_max && !self.was_counted_later && now >= faults.loss => {
                    let message = format!("P2: {region} alone holds {held} of {limit_max} permits");
                    self.violation.get_or_insert(Violation { at: now, message });
                }
                Some(_) => {}
            }
        }
        if all > limit_max {
            let message =
                format!("P1: {all} of {limit_max} permits are held at once, by region {:?}", self.held);
            self.violation.get_or_insert(Violation { at: now, message });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_region_that_was_cut_off_adds_the_limit_for_a_while() {
        let violation = |is_local, (alone, at)| {
            let (checker, s) = (PermitChecker::default(), Micros::seconds);
            checker.inner().was_local = is_local;
            checker.limit(s(0), 3, true);
            checker.decided_alone(s(1), "r0", false);
            checker.held(s(1), "r0", alone);
            checker.held(s(at), "r1", 3);
            checker.violation().map(|violation| violation.message[..2].to_owned())
        };
        let found = [(3, 2), (4, 2), (3, 60)].map(|held| violation(true, held));
        assert_eq!(found.each_ref().map(Option::as_deref), [None, Some("P2"), Some("P1")]);
        assert_eq!(violation(false, (3, 2)).as_deref(), Some("P1"));
    }

    #[test]
    fn an_excess_permit_is_detected_once_the_old_limit_expires() {
        let (checker, s) = (PermitChecker::default(), Micros::seconds);
        checker.held(s(0), "r0", 9);
        checker.held(s(0), "r0", -9);
        checker.limit(s(1), 3, true);
        checker.held(s(1), "r0", 2);
        checker.held(s(1), "r1", 1);
        assert!(checker.violation().is_none(), "three permits fit a limit of three");
        checker.limit(s(2), 2, false);
        checker.limit(s(3), 2, true);
        checker.held(s(4), "r1", -1);
        checker.held(s(4), "r1", 1);
        assert!(checker.violation().is_none(), "the old limit counts during the grace period");
        let free = PermitChecker::default();
        free.limit(s(1), i64::MAX, true);
        free.held(s(1), "r0", 9);
        free.limit(s(2), 2, true);
        free.limit(s(1) + GRACE_UNLIMITED, 2, true);
        assert!(free.violation().is_none(), "no limit applies during the grace period");
        free.held(s(1) + GRACE_UNLIMITED, "r0", -7);
        free.limit(s(2) + GRACE_UNLIMITED, 2, true);
        free.held(s(3) + GRACE_UNLIMITED, "r1", 1);
        assert!(free.violation().is_some_and(|violation| violation.message.starts_with("P1: 3 of 2")));
        checker.limit(s(2) + GRACE, 2, true);
        assert!(checker.violation().is_none());
        checker.limit(s(3) + GRACE, 2, true);
        let violation = checker.violation().expect("three permits exceed a limit of two");
        assert!(violation.message.starts_with("P1: 3 of 2") && violation.at == s(3) + GRACE, "{violation:?}");
    }
}
