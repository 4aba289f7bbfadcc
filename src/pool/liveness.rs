//! The liveness of regions: one deadline for all leases that a region holds of token buckets, as keys hang on
//! one lease in etcd (also: volume leases, Yin and others, 1999).
//!
//! A lease belongs to the [`Incarnation`] in which it was granted. An incarnation ends when its liveness
//! lapses, when the store has other data, and at a restore. Its leases then end at its last deadline. Each
//! ledger finds that out when it is next advanced, so nothing walks over them.

use super::entry::{RegionId, RenewLiveness};
use crate::bugs::{Bug, planted};
use crate::quota::amount::{DRIFT_PPM, Micros};
use crate::quota::bucket::{Incarnation, Liveness};
use crate::quota::lease_times::LEASE_MAX;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The liveness of every region that has ever renewed it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Lives(BTreeMap<RegionId, Life>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Life {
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
    /// The same deadline in the store time of `epoch`. It comes first.
    store_until: Micros,
}

impl Life {
    fn end_incarnation(&mut self) {
        if let Some(renewal) = self.renewed.take() {
            self.former_until = self.former_until.max(renewal.until);
            self.incarnation = self.incarnation.next();
        }
    }
}

impl Lives {
    /// Applies a renewal of the region's current `epoch`.
    pub(super) fn renew(&mut self, op: &RenewLiveness, epoch: u64, raft_time: Micros) {
        // Counting on from the store's clock keeps a cluster that is founded anew from renewing the leases
        // that its predecessor left in the store.
        let incarnation = Incarnation::numbered(op.sent.ceil_seconds().unsigned_abs());
        let first = Life { incarnation, renewed: None, former_until: Micros::ZERO };
        let life = self.0.entry(op.region).or_insert(first);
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

    /// Ends the incarnations whose deadline has passed.
    pub(super) fn lapse(&mut self, raft_time: Micros) {
        for life in self.0.values_mut().filter(|life| life.renewed.is_some_and(|r| r.until <= raft_time)) {
            let incarnation = life.incarnation;
            life.end_incarnation();
            if planted(Bug::LapseForgotten) {
                life.incarnation = incarnation;
            }
        }
    }

    /// Ends the region's incarnation, because its store has other data.
    pub(super) fn lose(&mut self, region: RegionId) {
        if let Some(life) = self.0.get_mut(&region) {
            life.end_incarnation();
            if planted(Bug::LostLeasesEndAtOnce) {
                life.former_until = Micros::ZERO;
            }
        }
    }

    /// Ends every incarnation.
    pub(super) fn end_all(&mut self) {
        self.0.values_mut().for_each(Life::end_incarnation);
    }

    /// The region's incarnation, if it is live.
    pub(super) fn incarnation(&self, region: RegionId) -> Option<Incarnation> {
        self.0.get(&region).filter(|life| life.renewed.is_some()).map(|life| life.incarnation)
    }

    /// The deadline for the region's store, once the region has renewed in `epoch`.
    pub(super) fn for_store(&self, region: RegionId, epoch: u64) -> Option<Liveness> {
        let life = self.0.get(&region)?;
        let renewal = life.renewed.filter(|renewal| renewal.epoch == epoch)?;
        Some(Liveness { incarnation: life.incarnation, until: renewal.store_until })
    }

    /// The Raft time by which the region's leases of `incarnation` end, unless it renews them.
    pub(super) fn deadline(&self, region: RegionId, incarnation: Incarnation) -> Micros {
        let Some(life) = self.0.get(&region) else { return Micros::ZERO };
        let renewal = life.renewed.filter(|_| life.incarnation == incarnation);
        renewal.map_or(life.former_until, |renewal| renewal.until)
    }

    /// The Raft time by which the leases of the region's earlier incarnations have ended.
    pub(super) fn former_until(&self, region: RegionId) -> Micros {
        self.0.get(&region).map_or(Micros::ZERO, |life| life.former_until)
    }

    /// Whether some region is live, so that its renewals advance Raft time.
    pub(super) fn is_any_live(&self) -> bool {
        self.0.values().any(|life| life.renewed.is_some())
    }
}
