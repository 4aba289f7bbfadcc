//! Incremental eviction of ledgers that are no longer needed: idle ones, and those of ended windows. A
//! *ledger* records which region holds how much of one bucket's pool.

use crate::capacity::PoolCapacity;
use crate::cluster::Cluster;
use crate::entry::LEVEL_KEEPS_FULLER_LEDGERS;
use crate::ledger::Ledger;
use crate::ledgers::Ledgers;
use crate::legacy::loans::BucketLoans;
use crate::limits::Limits;
use crate::policies::slot::LEVEL_KEEPS_POOL_TOKENS;
use crate::record::LeaseRecord;
use quorate_quota::amount::{Level, Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;

/// From this feature level on, the eviction scan of a large pool also advances with time, and not only with
/// each operation. Otherwise it would fall behind a stream of new buckets, and free nothing once that stream
/// ends.
const LEVEL_TIMED_EVICTION: u32 = 5;
/// A pool with at least this many ledgers is large.
const LARGE: usize = 1_000;
/// How long the eviction scan takes to examine every ledger of a large pool.
const SCAN_TIME: Micros = Micros::seconds(30);
/// The most ledgers that one log entry examines because time has passed.
const TIMED_STEP_MAX: usize = 4_096;
/// How many ledgers are measured to estimate the memory of all. Bucket ids are hashes, so the first ledgers
/// are a random sample.
const SAMPLE: usize = 256;
/// The memory of a ledger with one record, as `benches/pool_scale.rs` measures it.
const LEDGER_BYTES: usize = 209;
/// The memory of a quota ledger's window, in a B-tree whose nodes are two thirds full.
const WINDOW_BYTES: usize = 64;

impl Ledgers {
    /// Whether the eviction scan advances with time, and not only with each operation.
    pub(crate) fn scans_by_time(&self, cluster: &Cluster) -> bool {
        cluster.feature_level() >= LEVEL_TIMED_EVICTION && self.buckets.len() >= LARGE
    }

    /// The number of ledgers to examine for the Raft time that has `elapsed`.
    pub(crate) fn ledgers_due_for_scan(&self, cluster: &Cluster, elapsed: Micros) -> usize {
        let due = elapsed.mul_div(i64::try_from(self.buckets.len()).unwrap_or(0), SCAN_TIME.0).0;
        if self.scans_by_time(cluster) { usize::try_from(due).unwrap_or(0).min(TIMED_STEP_MAX) } else { 0 }
    }

    /// An estimate of the memory that all ledgers take.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let bytes = |(id, ledger): (&BucketId, &Ledger)| {
            let records =
                if ledger.records.spilled() { size_of_val::<[LeaseRecord]>(&ledger.records) } else { 0 };
            let slots = ledger.records.iter().map(|record| record.extra.bytes());
            slots
                .fold(LEDGER_BYTES, usize::saturating_add)
                .saturating_add(records)
                .saturating_add(self.windows.get(id).map_or(0, |_| WINDOW_BYTES))
        };
        let (count, sampled) =
            (self.buckets.len(), self.buckets.iter().take(SAMPLE).map(bytes).sum::<usize>());
        let ledgers = sampled.saturating_mul(count).checked_div(count.min(SAMPLE)).unwrap_or(0);
        ledgers.saturating_add(self.standing.bytes())
    }

    /// Examines the next `count` ledgers. Evicts idle ones that are as full as a new ledger, and
    /// those whose window has ended.
    pub(crate) fn evict(&mut self, limits: &mut Limits, cluster: &Cluster, count: usize) {
        let (now, mut idle) = (cluster.now().unwrap_or_default(), Vec::new());
        for (id, ledger) in self.buckets.after_mut(self.evict_after.take()).take(count) {
            self.evict_after = Some(*id);
            let advanced = super::advance((limits, cluster), (*id, ledger), self.windows.get_mut(id));
            let Some((capacity, window)) = advanced else { continue };
            let is_unused = ledger.records.is_empty() && !ledger.frozen;
            let is_idle = match window {
                // The window has ended: the pool refuses its requests, and regions cannot spend its tokens.
                Some(window) if window.end <= now => is_unused || cluster.allots_quotas(),
                _ if !is_unused => false,
                Some(_) => ledger.level.tokens >= capacity.burst && !limits.corrections.has_adjusted(id),
                None => is_as_full_as_new(ledger, capacity, cluster.raft_time),
            };
            idle.extend(is_idle.then_some(*id));
        }
        self.remove(limits, idle);
    }

    fn remove(&mut self, limits: &mut Limits, buckets: Vec<BucketId>) {
        for id in buckets {
            self.buckets.remove(&id);
            self.windows.remove(&id);
            self.lost.forget(&id);
            limits.corrections.forget(&id);
        }
    }

    /// Call this when cluster time is set back from `reached` to `now`. Drops the ledgers of windows that now
    /// lie in the future, if the stores' buckets for them expire before those windows begin again.
    pub(crate) fn drop_future_windows(&mut self, limits: &mut Limits, now: Micros, reached: Micros) {
        let is_gone = |window: Window| (window.end - reached).or_zero() < window.start - now;
        let gone = self.windows.iter().filter(|(_, open)| is_gone(open.window)).map(|(bucket, _)| *bucket);
        self.remove(limits, gone.collect());
    }

    /// Drops the ledgers of these policies, whose ids are sorted.
    pub(crate) fn drop_policies(&mut self, limits: &mut Limits, policies: &[u32]) {
        if !policies.is_empty() {
            limits.books.retain(|id| policies.binary_search(&id).is_err());
            let dropped = self.buckets_after(None).filter(|(_, of)| policies.binary_search(of).is_ok());
            self.remove(limits, dropped.map(|(bucket, _)| bucket).collect());
        }
    }
}

/// Whether a ledger without a window has about the tokens that a new ledger would, so that evicting it
/// changes nothing.
fn is_as_full_as_new(ledger: &Ledger, capacity: PoolCapacity<'_>, now: Micros) -> bool {
    let keeps_unspent =
        capacity.feature_level >= LEVEL_KEEPS_POOL_TOKENS && !capacity.permits && !capacity.has_layout();
    let keeps_fuller = capacity.feature_level >= LEVEL_KEEPS_FULLER_LEDGERS;
    let (slot, mut initial) =
        (capacity.slot, PoolCapacity { windowed: false, ..capacity.clone() }.new_ledger());
    initial.advance(&PoolCapacity { loans: BucketLoans::default(), ..capacity }, now);
    let amount = |level: Level| (level.tokens, level.remainder);
    let mut if_evicted = amount(initial.level);
    if keeps_unspent {
        // Evicting a ledger that an unsettled change has emptied would refill it.
        if_evicted = if_evicted.max(amount(slot.unspent(now)));
    }
    // While new ledgers refill after a change, a reset or a refund can make one fuller.
    let is_fuller = keeps_fuller && ledger.level.tokens >= if_evicted.0 + Tokens::whole(1);
    amount(ledger.level) >= if_evicted && !is_fuller
}
