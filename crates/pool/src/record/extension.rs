//! The rarely used fields of a lease record. There are millions of records, so these lie behind one pointer.

use super::{Occupancy, OrphanedLease};
use crate::demand_mix::DemandMix;

/// A record's orphaned lease, occupied slots and demand mix. `None` exactly if it has none of them.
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

    /// The unexpired leases of the region's earlier epochs.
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

    /// Set if the lease is of a sliding limit.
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

    /// The memory of a sliding limit's record. Orphans and mixes soon end, and do not count.
    pub(crate) fn bytes(&self) -> usize {
        let fixed = size_of::<(Option<OrphanedLease>, Occupancy, [usize; 3])>();
        let with_step = |all: usize, step| all.saturating_add(size_of_val(&step));
        self.slots().map_or(0, |slots| slots.forecast.steps().fold(fixed, with_step))
    }
}
