//! What few records have. There are millions of records, so all of it lies behind one pointer.

use super::{Occupancy, OrphanedLease};

/// `None` exactly if it has neither part.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Extra(Option<Box<Parts>>);

type Parts = (Option<OrphanedLease>, Option<Box<Occupancy>>);

impl Extra {
    pub(crate) fn of(orphan: Option<OrphanedLease>, slots: Option<Box<Occupancy>>) -> Self {
        Self((orphan.is_some() || slots.is_some()).then(|| Box::new((orphan, slots))))
    }

    /// The unexpired leases of the region's earlier epochs.
    #[must_use]
    pub fn orphan(&self) -> Option<OrphanedLease> {
        self.0.as_ref()?.0
    }

    pub(crate) fn orphan_mut(&mut self) -> Option<&mut OrphanedLease> {
        self.0.as_mut()?.0.as_mut()
    }

    pub(crate) fn orphan_or_new(&mut self) -> &mut OrphanedLease {
        self.0.get_or_insert_default().0.get_or_insert_default()
    }

    pub(crate) fn set_orphan(&mut self, orphan: Option<OrphanedLease>) {
        *self = Self::of(orphan, self.0.take().and_then(|parts| parts.1));
    }

    /// Set if the lease is of a sliding limit.
    pub(crate) fn slots(&self) -> Option<&Occupancy> {
        self.0.as_ref()?.1.as_deref()
    }

    pub(crate) fn slots_mut(&mut self) -> Option<&mut Occupancy> {
        self.0.as_mut()?.1.as_deref_mut()
    }

    pub(crate) fn set_slots(&mut self, slots: Option<Occupancy>) {
        *self = Self::of(self.orphan(), slots.map(Box::new));
    }

    /// The memory of a sliding limit's record. Orphans soon end, and do not count.
    pub(crate) fn bytes(&self) -> usize {
        let fixed = size_of::<(Parts, Occupancy, [usize; 2])>();
        let with_step = |all: usize, step| all.saturating_add(size_of_val(&step));
        self.slots().map_or(0, |slots| slots.forecast.steps().fold(fixed, with_step))
    }
}
