//! Incremental eviction of ledgers that carry no information.

use crate::pool::Pool;
use crate::pool::capacity::PoolCapacity;
use crate::pool::entry::NameDataset;
use crate::pool::ledger::Ledger;
use crate::pool::legacy::loans::BucketLoans;
use crate::pool::policies::slot::{KEEPS_UNSPENT, PolicySlot};
use crate::pool::record::LeaseRecord;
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
const LEDGER_BYTES: usize = 209;
/// The memory of a quota ledger's window, in a B-tree whose nodes are two thirds full.
const WINDOW_BYTES: usize = 64;

impl Pool {
    pub(in crate::pool) fn scans_by_time(&self) -> bool {
        self.feature_level() >= SCANS_BY_TIME && self.buckets.len() >= LARGE
    }

    /// The number of ledgers to examine for the Raft time that has passed since `previous`.
    pub(super) fn evictions_due_since(&self, previous: Micros) -> usize {
        let Some(count) = i64::try_from(self.buckets.len()).ok().filter(|_| self.scans_by_time()) else {
            return 0;
        };
        let due = (self.raft_time - previous).mul_div(count, SCAN_TIME.0).0;
        usize::try_from(due).unwrap_or(0).min(TIMED_STEP_MAX)
    }

    /// An estimate of the memory that all ledgers take.
    #[must_use]
    pub fn ledger_bytes(&self) -> usize {
        let bytes = |(id, ledger): (&BucketId, &Ledger)| {
            let records =
                if ledger.records.spilled() { size_of_val::<[LeaseRecord]>(&ledger.records) } else { 0 };
            LEDGER_BYTES
                .saturating_add(records)
                .saturating_add(self.windows.get(*id).map_or(0, |_| WINDOW_BYTES))
        };
        let (count, sampled) =
            (self.buckets.len(), self.buckets.iter().take(SAMPLE).map(bytes).sum::<usize>());
        let ledgers = sampled.saturating_mul(count).checked_div(count.min(SAMPLE)).unwrap_or(0);
        ledgers.saturating_add(self.standing.bytes())
    }

    /// Examines the next `count` ledgers. Evicts idle ones that are at least as full as a new ledger, and
    /// those whose window has ended.
    pub(super) fn evict(&mut self, count: usize) {
        let (now, after, feature_level) = (self.raft_time, self.evict_after, self.feature_level());
        let cluster_time = self.cluster_time(now).unwrap_or_default();
        let (mut idle, mut last) = (Vec::new(), None);
        let (ledgers, windows, capacities) = self.ledgers_mut();
        for (id, ledger) in ledgers.after_mut(after).take(count) {
            last = Some(*id);
            let slot = capacities.policies.slot(ledger.policy);
            let Some((slot, capacity)) =
                slot.and_then(|slot| Some((slot, capacities.under(windows, slot, *id)?)))
            else {
                continue;
            };
            Windows::rebase(windows.get_mut(id), &capacity, ledger);
            ledger.advance(&capacity, now);
            let has_ended = windows.get(*id).map(|open| open.has_ended(cluster_time));
            if has_ended == Some(true) {
                ledger.clear_debts();
            }
            let is_as_new = match has_ended {
                Some(true) => true,
                Some(false) => {
                    ledger.level.tokens >= capacity.burst && !capacities.corrections.has_adjusted(id)
                }
                None => is_as_full_as_new(ledger, slot, capacity, (now, feature_level)),
            };
            // After a window ends, the pool refuses its requests and regions cannot spend its tokens.
            let is_over = has_ended == Some(true) && feature_level >= NameDataset::FEATURE_LEVEL;
            if is_over || is_as_new && ledger.records.is_empty() && !ledger.frozen {
                idle.push(*id);
            }
        }
        self.evict_after = last;
        for id in idle {
            self.buckets.remove(&id);
            self.windows.forget(&id);
            self.corrections.forget(&id);
        }
    }
}

/// Whether a ledger without a window holds at least what a new one would.
fn is_as_full_as_new(
    ledger: &Ledger,
    slot: &PolicySlot,
    capacity: PoolCapacity<'_>,
    (now, feature_level): (Micros, u32),
) -> bool {
    let (mut initial, is_own) = (slot.new_ledger(&capacity), capacity.is_own());
    let keeps_unspent = feature_level >= KEEPS_UNSPENT && !capacity.permits && !is_own;
    initial.advance(&PoolCapacity { loans: BucketLoans::default(), ..capacity }, now);
    let amount = |level: Level| (level.tokens, level.remainder);
    let mut if_evicted = amount(initial.level);
    if keeps_unspent {
        // Evicting a ledger that an unsettled change has emptied would refill it.
        if_evicted = if_evicted.max(amount(slot.unspent(now)));
    }
    amount(ledger.level) >= if_evicted
}
