//! The *liveness* of regions: one deadline for all leases that a region holds of token buckets. The region
//! keeps renewing it, much as many keys depend on one lease in etcd (also: volume leases, Yin and others,
//! 1999).
//!
//! An [`Incarnation`] is one unbroken stretch of liveness, and a lease belongs to the one in which it was
//! granted. An incarnation ends when the deadline passes (it *lapses*), when the region's store loses its
//! data, and at a restore. Its leases then end at its last deadline, or once nobody can use the lost data.
//! Each bucket notices that when it is next used, so no scan is needed.
//!
//! The *kept part* of a lease stays usable while the region is cut off. It is tied in the same way to a *run*
//! of incarnations ([`IncarnationRun`]), which outlasts a lapse by an hour.

use super::entry::{RegionId, RenewLiveness};
use super::presence::Presence;
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::{DRIFT_PPM, Micros};
use quorate_quota::bucket::{Incarnation, Liveness};
use quorate_quota::lease_times::{KEPT_IN_POOL, LEASE_MAX};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The liveness of every region that has ever renewed it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LivenessTable {
    pub(super) lives: BTreeMap<RegionId, RegionLiveness>,
    /// Each region's run of incarnations, which says how long the kept parts of its leases last. Empty below
    /// feature level 7.
    runs: BTreeMap<RegionId, IncarnationRun>,
    /// Which regions are overdue to renew. It is serialized with the cluster, which knows the feature level.
    #[serde(skip)]
    pub(super) presence: Presence,
}

/// A series of a region's incarnations with no data loss, and with pauses shorter than [`KEPT_IN_POOL`]. The
/// kept parts of leases last as long as the run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct IncarnationRun {
    /// The run's first incarnation, and its deadline in Raft time. `None` once the run has ended.
    current: Option<(Incarnation, Micros)>,
    /// The Raft time by which the kept parts of all earlier runs have ended.
    former_until: Micros,
}

impl IncarnationRun {
    fn end(&mut self) {
        if let Some((_, until)) = self.current.take() {
            self.former_until = self.former_until.max(until);
        }
    }
}

/// Whether the leases of one incarnation are still valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaseValidity {
    Live,
    /// The leases shrink to their kept parts at the incarnation's [deadline](LivenessTable::deadline).
    Kept,
    /// The leases end, and so do their kept parts, by this Raft time.
    Ended {
        kept_until: Micros,
    },
}

/// One region's current incarnation and its deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RegionLiveness {
    incarnation: Incarnation,
    /// `None` until the incarnation's first renewal.
    renewed: Option<Renewal>,
    /// The Raft time by which the leases of all earlier incarnations have ended.
    former_until: Micros,
}

/// The newest renewal of an incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Renewal {
    epoch: u64,
    /// The deadline in Raft time.
    until: Micros,
    /// The deadline by the clock of the region's store, valid in `epoch`. It passes before the deadline in
    /// Raft time.
    store_until: Micros,
}

impl RegionLiveness {
    fn end_incarnation(&mut self) {
        if let Some(renewal) = self.renewed.take() {
            self.former_until = self.former_until.max(renewal.until);
            self.incarnation = self.incarnation.next();
        }
    }
}

impl LivenessTable {
    /// Applies a renewal of the region's current `epoch`.
    pub(super) fn renew(&mut self, op: &RenewLiveness, epoch: u64, raft_time: Micros) {
        // The first incarnation's number comes from the store's clock. So a newly founded cluster cannot
        // renew the leases that an earlier cluster left in the store.
        let incarnation = Incarnation::numbered(op.sent.ceil_seconds().unsigned_abs());
        let first = RegionLiveness { incarnation, renewed: None, former_until: Micros::ZERO };
        let life = self.lives.entry(op.region).or_insert(first);
        if op.distrusts_leases && life.renewed.is_some_and(|last| last.epoch != epoch) {
            life.end_incarnation();
        }
        let length = op.length.clamp(Micros::ZERO, LEASE_MAX);
        let (mut until, mut store_until) = (raft_time + length, op.sent + length.discount(DRIFT_PPM));
        if let Some(last) = life.renewed {
            until = until.max(last.until);
            store_until = if last.epoch == epoch { store_until.max(last.store_until) } else { store_until };
        }
        life.renewed = Some(Renewal { epoch, until, store_until });
    }

    /// Starts or extends the run of incarnations of a region that has just renewed its liveness.
    pub(super) fn extend_run(&mut self, region: RegionId) {
        let Some(incarnation) = self.incarnation(region) else { return };
        let until = self.deadline(region, incarnation) + KEPT_IN_POOL;
        let run = self.runs.entry(region).or_default();
        let (_, deadline) = run.current.get_or_insert((incarnation, until));
        *deadline = until.max(*deadline);
    }

    /// Ends the incarnations and runs whose deadline has passed.
    pub(super) fn lapse(&mut self, raft_time: Micros) {
        let is_over = |run: &&mut IncarnationRun| run.current.is_some_and(|(_, until)| until <= raft_time);
        self.runs.values_mut().filter(is_over).for_each(IncarnationRun::end);
        for life in self.lives.values_mut().filter(|life| life.renewed.is_some_and(|r| r.until <= raft_time))
        {
            let incarnation = life.incarnation;
            life.end_incarnation();
            if planted(Bug::LapseForgotten) {
                life.incarnation = incarnation;
            }
        }
    }

    /// Ends the region's incarnation and run, because its store has lost its data.
    pub(super) fn lose(&mut self, region: RegionId) {
        self.end_run(region);
        if let Some(life) = self.lives.get_mut(&region) {
            life.end_incarnation();
            if planted(Bug::LostLeasesEndAtOnce) {
                life.former_until = Micros::ZERO;
            }
        }
    }

    /// Ends the kept parts of the region's earlier leases by the Raft time `last`, after which no daemon uses
    /// its lost data.
    pub(super) fn end_former_runs(&mut self, region: RegionId, last: Micros) {
        self.runs.entry(region).and_modify(|run| run.former_until = run.former_until.min(last));
    }

    /// Ends the leases in the region's former dataset by the Raft time `last`. Call this only if no
    /// incarnation has ended early since the loss.
    pub(super) fn end_former_leases(&mut self, region: RegionId, last: Micros) {
        self.lives.entry(region).and_modify(|life| life.former_until = life.former_until.min(last));
    }

    pub(super) fn end_run(&mut self, region: RegionId) {
        self.runs.entry(region).and_modify(IncarnationRun::end);
    }

    /// Whether the region's leases from this `incarnation` are valid, reduced to their kept parts, or ended.
    pub(super) fn fate(&self, region: RegionId, incarnation: Incarnation) -> LeaseValidity {
        if self.incarnation(region) == Some(incarnation) {
            return LeaseValidity::Live;
        }
        let run = self.runs.get(&region).copied().unwrap_or_default();
        match run.current.zip(self.lives.get(&region)) {
            Some(((first, _), life)) if incarnation.is_between(first, life.incarnation) => {
                LeaseValidity::Kept
            }
            _ => LeaseValidity::Ended { kept_until: run.former_until },
        }
    }

    /// Ends every incarnation and run, because all daemons have stopped.
    pub(super) fn end_all(&mut self) {
        self.runs.clear();
        self.presence.forget();
        self.lives.values_mut().for_each(RegionLiveness::end_incarnation);
    }

    /// The region's incarnation, if it is live.
    pub(super) fn incarnation(&self, region: RegionId) -> Option<Incarnation> {
        self.lives.get(&region).filter(|life| life.renewed.is_some()).map(|life| life.incarnation)
    }

    /// The Raft time at which the region's liveness has lapsed, if it has not renewed it since.
    pub(super) fn lapsed_at(&self, region: RegionId) -> Option<Micros> {
        self.lives.get(&region).filter(|life| life.renewed.is_none()).map(|life| life.former_until)
    }

    /// The deadline until which the region's store may use its leases. `None` until the region has renewed in
    /// `epoch`.
    pub(super) fn for_store(&self, region: RegionId, epoch: u64) -> Option<Liveness> {
        let life = self.lives.get(&region)?;
        let renewal = life.renewed.filter(|renewal| renewal.epoch == epoch)?;
        let first_kept_incarnation =
            self.runs.get(&region).and_then(|run| run.current).map(|(first, _)| first);
        Some(Liveness { incarnation: life.incarnation, until: renewal.store_until, first_kept_incarnation })
    }

    /// The Raft time by which the region's leases of `incarnation` end, unless it renews them.
    pub(super) fn deadline(&self, region: RegionId, incarnation: Incarnation) -> Micros {
        let Some(life) = self.lives.get(&region) else { return Micros::ZERO };
        let renewal = life.renewed.filter(|_| life.incarnation == incarnation);
        renewal.map_or(life.former_until, |renewal| renewal.until)
    }

    /// The Raft time at which the kept parts of the region's leases end, unless it renews its liveness.
    pub(super) fn run_end(&self, region: RegionId) -> Option<Micros> {
        Some(self.runs.get(&region)?.current?.1)
    }

    /// The Raft time by which the leases of the region's earlier incarnations and runs have all ended. The
    /// region can no longer return those.
    pub(super) fn former_until(&self, region: RegionId) -> Micros {
        let kept = self.runs.get(&region).map_or(Micros::ZERO, |run| run.former_until);
        self.lives.get(&region).map_or(Micros::ZERO, |life| life.former_until).max(kept)
    }

    /// Whether some region is live, so that its renewals advance Raft time.
    pub(super) fn is_any_live(&self) -> bool {
        self.lives.values().any(|life| life.renewed.is_some())
    }
}
