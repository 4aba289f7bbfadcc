//! Counts the entries of all shared buckets, to bound their memory.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// The most buckets and tenants together. They take about 50 MiB. Further buckets keep their classes' floors,
/// but know no tenant's recent use.
pub(super) const ENTRIES_MAX: usize = 200_000;

#[derive(Debug, Default)]
pub(super) struct SharingRoom(AtomicUsize);

impl SharingRoom {
    pub(super) fn is_full(&self) -> bool {
        self.0.load(Relaxed) >= ENTRIES_MAX
    }

    pub(super) fn replace(&self, before: usize, after: usize) {
        self.0.fetch_add(after.wrapping_sub(before), Relaxed);
    }
}
