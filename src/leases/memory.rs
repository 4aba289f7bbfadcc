//! Keeps the tracked buckets and the pool's ledgers within `caller_limits.lease_memory_mib`.
//!
//! When the demand table runs full, the region forgets the buckets that were used longest ago. Their leases
//! stay. It returns timed ones first, because the tokens of an expired lease count as spent.
//!
//! A ledger records spending, so it cannot be evicted early. Above half of their memory the region opens
//! fewer, and [returns old leases](super::sweep). When ledgers run full, it opens no more.

use super::borrowed::{BorrowedBucket, URGENT};
use super::state::LoopState;
use crate::limiter::demand::{DemandSample, DemandTable};
use crate::quota::amount::Micros;
use crate::raft::Log;
use crate::store::RegionStore;

/// The time between checks. Under pressure, each one reads all tracked buckets.
const CHECK_INTERVAL: Micros = Micros::millis(200);
/// Eviction keeps the demand table this full. The rest takes new buckets while leases are on their way back.
const FILL_PERCENT: usize = 75;
/// A bucket is in use this long after a request, so that a denied caller's retry finds the lease.
const IN_USE: Micros = Micros::millis(1_500);

/// Work that no caller waits for pauses while the demand table is this full. Eviction begins earlier, and
/// makes room.
const CHORES_PERCENT: usize = 80;

/// How much of their memory the ledgers took at the last check.
#[derive(Debug, Default)]
pub(super) struct LedgerMemory {
    checked_at: Option<Micros>,
    percent: usize,
}

impl LedgerMemory {
    pub(super) fn is_short(&self) -> bool {
        self.percent >= 50
    }

    pub(super) fn is_full(&self) -> bool {
        self.percent >= 100
    }
}

/// Whether the demand table has room for a bucket that no caller has flagged.
pub(super) fn has_room_for_chores(table: &DemandTable) -> bool {
    table.len() * 100 < table.capacity() * CHORES_PERCENT
}

/// Measures the ledgers, and marks buckets for eviction.
pub(super) fn check<L: Log, S: RegionStore>(state: &mut LoopState<L, S>, now: Micros) {
    if state.memory.checked_at.is_some_and(|at| now < at + CHECK_INTERVAL) {
        return;
    }
    let percent = state.core.ledger_percent(state.raft.pool().read().ledger_bytes());
    state.memory = LedgerMemory { checked_at: Some(now), percent };
    let (len, capacity) = (state.core.demand().len(), state.core.demand().capacity());
    let lacks_memory = state.memory.is_full() || len >= capacity;
    state.progress.send_if_modified(|p| std::mem::replace(&mut p.lacks_memory, lacks_memory) != lacks_memory);
    if lacks_memory {
        tracing::warn!(
            full = if state.memory.is_full() { "ledgers" } else { "tracked buckets" },
            "the memory for leases is full, so further buckets have only their reserve; raise caller_limits.lease_memory_mib"
        );
    }
    let excess = len.saturating_sub(capacity * FILL_PERCENT / 100);
    if excess == 0 {
        return;
    }
    let unused = state.borrowed.iter().filter(|tracked| may_evict(tracked, now));
    let mut unused: Vec<_> = unused.map(|tracked| (last_used(tracked), tracked.demand.bucket)).collect();
    if excess < unused.len() {
        unused.select_nth_unstable(excess);
        unused.truncate(excess);
    }
    for (_, bucket) in unused {
        if let Some(tracked) = state.borrowed.get_mut(&bucket) {
            tracked.evicting = true;
            state.borrowed.wake(bucket, URGENT);
        }
    }
}

/// A bucket without requests may have just been tracked because another region needs its tokens.
fn last_used(tracked: &BorrowedBucket) -> Micros {
    tracked.borrower.last_demand().max(tracked.tracked_at)
}

/// A lease of permits must stay, because their holders renew them.
fn may_evict(tracked: &BorrowedBucket, now: Micros) -> bool {
    let is_timed = tracked.borrower.has_timed_lease(now);
    last_used(tracked) + IN_USE < now
        && !tracked.borrower.owes_request()
        && !(tracked.demand.is_permits() && is_timed)
}

/// The next step in evicting a bucket.
pub(super) enum Eviction {
    Return,
    Forget,
}

/// Returns `None` if the bucket is not marked, is in use again, or awaits the pool or the store.
pub(super) fn next_step(
    tracked: &mut BorrowedBucket,
    sample: &DemandSample,
    now: Micros,
) -> Option<Eviction> {
    tracked.evicting = tracked.evicting && *sample == DemandSample::default() && may_evict(tracked, now);
    if !tracked.evicting || tracked.is_installing() || tracked.borrower.awaits_answer(now) {
        return None;
    }
    Some(if tracked.borrower.has_timed_lease(now) { Eviction::Return } else { Eviction::Forget })
}
