//! The rarely used fields of a lease record, which is the pool's note of one region's lease on one bucket.
//! There are millions of records, so these fields are boxed together behind one pointer.

use super::{Occupancy, OrphanedLease};
use crate::demand_mix::DemandMix;

/// The optional parts of a lease record: a former lease that may still be in use, the occupied slots of a
/// sliding limit, and the demand by tenant. Allocates nothing if the record has none of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecordExtension(Option<Box<ExtensionParts>>);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct ExtensionParts {
    orphan: Option<OrphanedLease>,
    slots: Option<Box<Occupancy>>,
    mix: Option<DemandMix>,
}

impl RecordExtension {
    pub(crate) fn of(orphan: Option<OrphanedLease>, slots: Option<Box<Occupancy>>) -> Self {
        let mut extra = Self::default();
        extra.change(|parts| (parts.orphan, parts.slots) = (orphan, slots));
        extra
    }

    fn change(&mut self, change: impl FnOnce(&mut ExtensionParts)) {
        let mut parts = self.0.take().map(|parts| *parts).unwrap_or_default();
        change(&mut parts);
        self.0 = (parts != ExtensionParts::default()).then(|| Box::new(parts));
    }

    /// The region's orphaned leases: former leases that it cannot return, and that have not expired yet.
    #[must_use]
    pub fn orphan(&self) -> Option<OrphanedLease> {
        self.0.as_ref()?.orphan
    }

    pub(crate) fn orphan_mut(&mut self) -> Option<&mut OrphanedLease> {
        self.0.as_mut()?.orphan.as_mut()
    }

    pub(crate) fn orphan_or_new(&mut self) -> &mut OrphanedLease {
        self.0.get_or_insert_default().orphan.get_or_insert_default()
    }

    pub(crate) fn set_orphan(&mut self, orphan: Option<OrphanedLease>) {
        self.change(|parts| parts.orphan = orphan);
    }

    /// The slots that the region has occupied. `None` unless the lease is of a sliding limit.
    pub(crate) fn slots(&self) -> Option<&Occupancy> {
        self.0.as_ref()?.slots.as_deref()
    }

    pub(crate) fn slots_mut(&mut self) -> Option<&mut Occupancy> {
        self.0.as_mut()?.slots.as_deref_mut()
    }

    pub(crate) fn set_slots(&mut self, slots: Option<Occupancy>) {
        self.change(|parts| parts.slots = slots.map(Box::new));
    }

    /// Advisory: how the record's demand divides among classes and tenants, if the bucket has `yield` or
    /// `fair_by`.
    pub(crate) fn mix(&self) -> Option<&DemandMix> {
        self.0.as_ref()?.mix.as_ref()
    }

    pub(crate) fn set_mix(&mut self, mix: Option<DemandMix>) {
        if self.mix() != mix.as_ref() {
            self.change(|parts| parts.mix = mix);
        }
    }

    /// The heap memory that a sliding limit's record uses. Orphaned leases and demand mixes are short-lived,
    /// and are not counted.
    pub(crate) fn bytes(&self) -> usize {
        let fixed = size_of::<(Option<OrphanedLease>, Occupancy, [usize; 3])>();
        let with_step = |all: usize, step| all.saturating_add(size_of_val(&step));
        self.slots().map_or(0, |slots| slots.forecast.steps().fold(fixed, with_step))
    }
}
