//! Incremental eviction of ledgers that carry no information.

use crate::pool::capacity::PoolCapacity;
use crate::pool::entry::StoreData;
use crate::pool::ledger::Ledger;
use crate::pool::legacy::loans::BucketLoans;
use crate::pool::policies::slot::KEEPS_UNSPENT;
use crate::pool::record::LeaseRecord;
use crate::pool::state::{PoolState, capacity_of};
use crate::pool::windows::Windows;
use crate::quota::amount::{Level, Micros};
use crate::quota::bucket::BucketId;

/// From this feature level on, the scan of a large pool also advances with time. Operations alone do not keep
/// up with a stream of new buckets, and would free nothing after it.
const SCANS_BY_TIME: u32 = 5;
/// A pool with at least this many ledgers is large.
const LARGE: usize = 1_000;
/// The time for one scan of a large pool.
const SCAN_TIME: Micros = Micros::seconds(30);
/// The most ledgers that elapsed time makes one entry examine.
const TIMED_STEP_MAX: usize = 4_096;
/// Bucket ids are hashes, so the first ledgers are a random sample.
const SAMPLE: usize = 256;
/// The memory of a ledger with one record, as `benches/pool_scale.rs` measures it.
const LEDGER_BYTES: usize = 193;
/// The memory of a quota ledger's window, in a B-tree whose nodes are two thirds full.
const WINDOW_BYTES: usize = 64;

pub(in crate::pool) fn scans_by_time(state: &PoolState) -> bool {
    state.feature_level() >= SCANS_BY_TIME && state.buckets.len() >= LARGE
}

/// The number of ledgers to examine for the Raft time that has passed since `previous`.
pub(super) fn due_since(state: &PoolState, previous: Micros) -> usize {
    let Some(count) = i64::try_from(state.buckets.len()).ok().filter(|_| scans_by_time(state)) else {
        return 0;
    };
    let due = (state.raft_time - previous).mul_div(count, SCAN_TIME.0).0;
    usize::try_from(due).unwrap_or(0).min(TIMED_STEP_MAX)
}

/// Implements [`Pool::ledger_bytes`](crate::pool::Pool::ledger_bytes).
pub(in crate::pool) fn ledger_bytes(state: &PoolState) -> usize {
    let bytes = |(id, ledger): (&BucketId, &Ledger)| {
        let records =
            if ledger.records.spilled() { size_of_val::<[LeaseRecord]>(&ledger.records) } else { 0 };
        LEDGER_BYTES
            .saturating_add(records)
            .saturating_add(state.windows.get(*id).map_or(0, |_| WINDOW_BYTES))
    };
    let (count, sampled) = (state.buckets.len(), state.buckets.iter().take(SAMPLE).map(bytes).sum::<usize>());
    let ledgers = sampled.saturating_mul(count).checked_div(count.min(SAMPLE)).unwrap_or(0);
    ledgers.saturating_add(state.standing.bytes())
}

/// Examines the next `count` ledgers. Evicts idle ones that are at least as full as a new ledger, and
/// those whose window has ended.
pub(super) fn evict(state: &mut PoolState, count: usize) {
    let (cluster_time, feature_level) =
        (state.cluster_time(state.raft_time).unwrap_or_default(), state.feature_level());
    let mut idle = Vec::new();
    let mut last = None;
    for (id, ledger) in state.buckets.after_mut(state.evict_after).take(count) {
        last = Some(*id);
        let Some(slot) = state.policies.slot(ledger.policy) else { continue };
        let capacity = capacity_of(
            &state.windows,
            &state.corrections,
            (&state.loans, state.term),
            &state.liveness,
            slot,
            *id,
        );
        let Some(capacity) = capacity else { continue };
        Windows::rebase(state.windows.get_mut(id), &capacity, ledger);
        ledger.advance(&capacity, state.raft_time);
        if let Some(open) = state.windows.get(*id) {
            let ended = open.window.end <= cluster_time;
            if ended {
                ledger.clear_debts();
            }
            let full = ledger.level.tokens >= capacity.burst && !state.corrections.has_adjusted(id);
            let over = ended || full;
            // After a window ends, the pool refuses its requests and regions cannot spend its tokens.
            let evict_immediately = ended && feature_level >= StoreData::FEATURE_LEVEL;
            if evict_immediately || ledger.records.is_empty() && over && !ledger.frozen {
                idle.push(*id);
            }
            continue;
        }
        let mut initial = slot.initial_ledger.clone();
        initial.advance(&PoolCapacity { loans: BucketLoans::default(), ..capacity }, state.raft_time);
        let amount = |level: Level| (level.tokens, level.remainder);
        let mut if_evicted = amount(initial.level);
        if feature_level >= KEEPS_UNSPENT && !capacity.permits {
            // Evicting a ledger that an unsettled change has emptied would refill it.
            if_evicted = if_evicted.max(amount(slot.unspent(state.raft_time)));
        }
        let full = amount(ledger.level) >= if_evicted;
        if ledger.records.is_empty() && full && !ledger.frozen {
            idle.push(*id);
        }
    }
    state.evict_after = last;
    for id in idle {
        state.buckets.remove(&id);
        state.windows.forget(&id);
        state.corrections.forget(&id);
    }
}
