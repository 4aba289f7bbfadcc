//! Keeps the tracked buckets and the pool's ledgers within `caller_limits.lease_memory_mib`.
//!
//! When the demand table runs full, the region forgets the buckets that were used longest ago. Their leases
//! stay. It returns timed ones first, because the tokens of an expired lease count as spent.
//!
//! A ledger records spending, so it cannot be evicted early. Above half of their memory the region opens
//! fewer, and [returns old leases](super::sweep). When ledgers run full, it opens no more.

use super::borrowed::Borrowed;
use super::pace::Last;
use super::region::Region;
use crate::limiter::demand::DemandTable;
use crate::quota::amount::Micros;
use crate::raft::Log;
use crate::store::RegionStore;

/// The time between checks. Under pressure, each one reads all tracked buckets.
const CHECK_INTERVAL: Micros = Micros::millis(200);
/// Eviction keeps the demand table this full. The rest takes new buckets while leases are on their way back.
const FILL_PERCENT: usize = 75;
/// Work that no caller waits for pauses while the demand table is this full. Eviction begins earlier, and
/// makes room.
const CHORES_PERCENT: usize = 80;
/// Eviction frees a little at a time, so memory counts as lacking until it has sufficed for this long.
const LACK_LASTS: Micros = Micros::seconds(5);

/// The result of the last check.
#[derive(Debug, Default)]
pub(super) struct LedgerMemory {
    checked: Last,
    /// How much of their memory the ledgers took.
    percent: usize,
    lacked: Last,
    is_lacking: bool,
}

impl LedgerMemory {
    pub(super) fn is_short(&self) -> bool {
        self.percent >= 50
    }

    pub(super) fn is_full(&self) -> bool {
        self.percent >= 100
    }

    /// Whether further buckets get no lease.
    pub(super) fn is_lacking(&self) -> bool {
        self.is_lacking
    }

    /// Measures the ledgers, and marks buckets for eviction.
    pub(super) fn check(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        borrowed: &mut Borrowed,
        now: Micros,
    ) {
        if self.checked.is_within(CHECK_INTERVAL, now) {
            return;
        }
        self.checked.set(now);
        self.percent = region.core().ledger_percent(region.pool().ledgers().bytes());
        let (len, capacity) = (region.core().demand().len(), region.core().demand().capacity());
        if region.core().demand().take_refusal() || len >= capacity || self.is_full() {
            self.lacked.set(now);
            tracing::warn!(
                full = if self.is_full() { "ledgers" } else { "tracked buckets" },
                "the memory for leases is full, so further buckets have only their reserve; raise caller_limits.lease_memory_mib"
            );
        }
        self.is_lacking = self.lacked.is_within(LACK_LASTS, now);
        if let excess @ 1.. = len.saturating_sub(capacity * FILL_PERCENT / 100) {
            borrowed.evict_oldest(excess, now);
        }
    }
}

/// Whether the demand table has room for a bucket that no caller has flagged.
pub(super) fn has_room_for_chores(table: &DemandTable) -> bool {
    table.len() * 100 < table.capacity() * CHORES_PERCENT
}
