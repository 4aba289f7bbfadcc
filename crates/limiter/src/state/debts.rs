//! The debts that other regions have run up on buckets, as last read from the pool. A debt is tokens that
//! were charged beyond what a bucket held.

use crate::lock;
use quorate_clock as clock;
use quorate_pool::UncoveredDebt;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_store::maps::BucketMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// Expired debts are swept whenever the map's size reaches a multiple of this.
const SWEEP_EVERY: usize = 1_024;

/// For each bucket, the debt of other regions that the pool's tokens do not cover, according to this region's
/// copy of the pool.
#[derive(Debug, Default)]
pub struct RemoteDebts {
    /// The size of the map. It is usually zero, which lets readers skip the lock.
    len: AtomicUsize,
    changes: AtomicU64,
    debts: Mutex<BucketMap<RemoteDebt>>,
}

#[derive(Clone, Copy, Debug)]
struct RemoteDebt {
    uncovered: UncoveredDebt,
    /// When the debt was read, on the daemon's clock.
    at: Micros,
    /// When the debt is gone, on the daemon's clock.
    expires: Micros,
}

impl RemoteDebt {
    fn remaining(&self, now: Micros) -> UncoveredDebt {
        let refilled = self.uncovered.rate.during((now - self.at).or_zero());
        let tokens = (self.uncovered.tokens - refilled).or_zero();
        UncoveredDebt { tokens, lasts: self.expires - now, ..self.uncovered }
    }
}

impl RemoteDebts {
    /// Sets or clears the debt of other regions on a bucket.
    pub fn set(&self, bucket: BucketId, uncovered: Option<UncoveredDebt>) {
        if uncovered.is_none() && self.is_empty() {
            return;
        }
        let now = clock::now();
        let mut debts = lock(&self.debts);
        match uncovered {
            Some(uncovered) => {
                debts.insert(bucket, RemoteDebt { uncovered, at: now, expires: now + uncovered.lasts });
                if debts.len().is_multiple_of(SWEEP_EVERY) {
                    debts.retain(|_, debt| debt.expires > now);
                }
            }
            None => drop(debts.remove(&bucket)),
        }
        if self.len.swap(debts.len(), Ordering::Release) != debts.len() {
            self.changes.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// How often a debt has begun or ended.
    pub fn changes(&self) -> u64 {
        self.changes.load(Ordering::Relaxed)
    }

    /// The remaining amounts of the newest debts, for at most `max` buckets.
    pub fn list(&self, max: usize) -> Vec<(BucketId, UncoveredDebt)> {
        let (debts, now) = (lock(&self.debts), clock::now());
        let mut running: Vec<_> = debts.iter().filter(|(_, debt)| debt.expires > now).collect();
        running.sort_unstable_by_key(|(id, debt)| (std::cmp::Reverse(debt.at), **id));
        running.into_iter().take(max).map(|(id, debt)| (*id, debt.remaining(now))).collect()
    }

    /// The buckets that have a debt.
    pub fn buckets(&self) -> Vec<BucketId> {
        if self.is_empty() { Vec::new() } else { lock(&self.debts).keys().copied().collect() }
    }

    /// Whether no bucket has a debt.
    pub fn is_empty(&self) -> bool {
        self.len.load(Ordering::Acquire) == 0
    }

    pub(crate) fn get(&self, bucket: &BucketId, now: Micros) -> Option<UncoveredDebt> {
        if self.is_empty() {
            return None;
        }
        let debt = lock(&self.debts).get(bucket).copied().filter(|debt| debt.expires > now)?;
        Some(debt.remaining(now)).filter(|debt| debt.tokens.is_positive())
    }
}
