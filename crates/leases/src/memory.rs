//! Keeps two tables within `caller_limits.lease_memory_mib`: the *demand table* of buckets that this region
//! tracks, and the pool's *ledgers*, which record who holds what of each bucket.
//!
//! When the demand table runs full, the region forgets the buckets that were used longest ago. Their leases
//! stay. It returns timed ones first, because the tokens of an expired lease count as spent.
//!
//! A ledger records spending, so it cannot be evicted early. Once ledgers take half of their memory, the
//! region opens fewer, and [returns old leases](super::sweep). When they run full, it opens them only for
//! registered customers, whose additional keys share a [`KeyRoom`].

use super::borrowed::{Borrowed, BorrowedBucket};
use quorate_clock as clock;
use quorate_limiter::demand::DemandTable;
use quorate_limiter::faults::MEMORY_LACK_LASTS;
use quorate_limiter::room::KeyRoom;
use quorate_pool::Pool;
use quorate_quota::amount::Micros;
use quorate_quota::customers::Tenant;
use quorate_raft::Log;
use quorate_region::Region;
use quorate_region::pace::LastOccurrence;
use quorate_store::RegionStore;

/// The time between two checks of the memory use. When memory is short, each check reads all tracked buckets.
const CHECK_INTERVAL: Micros = Micros::millis(200);
/// Buckets are evicted while the demand table is fuller than this percentage. The rest of the table takes new
/// buckets while the evicted ones return their leases.
const FILL_PERCENT: usize = 75;
/// Work that no caller waits for pauses while the demand table is this full. Eviction begins earlier, and
/// makes room.
const MAINTENANCE_PERCENT: usize = 80;
/// Replicas are told that memory is lacking once the ledgers take this percentage of their allowance. It is
/// below 100, since replicas hear of it a second late.
const WARNING_PERCENT: usize = 98;
/// Once the ledgers' memory is full, customers' additional keys may still open one new ledger per this many
/// existing ones. That ends when ledgers take twice their memory.
const LEDGERS_PER_EXTRA_LEDGER: usize = 4;
/// How long a ledger without a window counts against the room that is allowed beyond the memory cap.
const EXTRA_LEDGER_COUNTS_FOR: Micros = Micros::seconds(3_600);

/// The memory use of ledgers and tracked buckets, as of the last check.
#[derive(Debug, Default)]
pub(super) struct LedgerMemory {
    checked: LastOccurrence,
    /// The ledgers' memory or their number, whichever is higher, as a percentage of its cap.
    percent: usize,
    /// When the ledgers or the demand table were last found full.
    last_lack: LastOccurrence,
    is_lacking: bool,
    /// Shares out the extra ledgers that customers' additional keys may open once memory is full.
    beyond_cap: KeyRoom,
}

impl LedgerMemory {
    /// Whether the ledgers take half of their memory or more.
    pub(super) fn is_short(&self) -> bool {
        self.percent >= 50
    }

    fn is_full(&self) -> bool {
        self.percent >= 100
    }

    /// Whether the bucket has a ledger, or may get one. `time` is the cluster time.
    pub(super) fn has_room_for(
        &self,
        tracked: &mut BorrowedBucket,
        pool: &Pool,
        time: Option<Micros>,
    ) -> bool {
        let (policy, bucket) = (tracked.demand.policy, tracked.demand.bucket);
        if !self.is_full() || tracked.has_room || pool.ledgers().policy_of(bucket).is_some() {
            return true;
        }
        match pool.tenant(policy, bucket) {
            Tenant::Stranger => false,
            Tenant::Customer => true,
            Tenant::FurtherKey(customer) => {
                let size =
                    if self.percent < 200 { pool.ledgers().count() / LEDGERS_PER_EXTRA_LEDGER } else { 0 };
                let lasts = tracked
                    .demand
                    .window
                    .zip(time)
                    .map_or(EXTRA_LEDGER_COUNTS_FOR, |(window, now)| window.end - now);
                tracked.has_room =
                    self.beyond_cap.take((customer, policy), size, lasts, clock::now()).is_ok();
                tracked.has_room
            }
        }
    }

    /// Whether the memory for leases is full, so that new buckets get no lease.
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
        self.percent = {
            let pool = region.pool();
            region
                .core()
                .ledger_percent(pool.ledgers().bytes())
                .max(pool.ledgers().count() * 100 / pool.ledgers_max())
        };
        if self.percent >= WARNING_PERCENT {
            region.core().faults().note_lack_of_memory();
        }
        let (len, capacity) = (region.core().demand().len(), region.core().demand().capacity());
        if region.core().demand().take_refusal() || len >= capacity || self.is_full() {
            self.last_lack.set(now);
            quorate_logging::warn!(
                full = if self.is_full() { "ledgers" } else { "tracked buckets" },
                "the memory for leases is full, so unregistered names get no more leases; raise caller_limits.lease_memory_mib"
            );
        }
        self.is_lacking = self.last_lack.is_within(MEMORY_LACK_LASTS, now);
        if let excess @ 1.. = len.saturating_sub(capacity * FILL_PERCENT / 100) {
            borrowed.evict_oldest(excess, now);
        }
    }
}

/// Whether the demand table has room for a bucket that no caller has flagged.
pub(super) fn has_room_for_maintenance(table: &DemandTable) -> bool {
    table.len() * 100 < table.capacity() * MAINTENANCE_PERCENT
}
