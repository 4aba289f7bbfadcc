//! Counts the tracked buckets with `yield` or `fair_by`, and their tenants, to bound their memory.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// The most buckets and tenants that are tracked, counted together. They take about 50 MiB. Further buckets
/// still enforce `yield`, but know no tenant's recent use.
pub(super) const ENTRIES_MAX: usize = 200_000;

/// The number of tracked buckets and tenants.
#[derive(Debug, Default)]
pub(super) struct SharingRoom(AtomicUsize);

impl SharingRoom {
    pub(super) fn is_full(&self) -> bool {
        self.0.load(Relaxed) >= ENTRIES_MAX
    }

    /// Updates the count after one bucket's number of entries has changed from `before` to `after`.
    pub(super) fn replace(&self, before: usize, after: usize) {
        self.0.fetch_add(after.wrapping_sub(before), Relaxed);
    }
}
