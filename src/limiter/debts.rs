//! Debts: usage that is known only afterwards is charged even if it does not fit, and takes the bucket below
//! zero.
//!
//! `POST /v1/report` charges one request this way, and `charge: always` every request under a policy. A
//! bucket in debt denies every check, even one of zero cost:
//!
//! | debtor | denied by | until |
//! | --- | --- | --- |
//! | this region, beyond the pool | its store: the level is negative | it refills or the window ends |
//! | this region, within the pool | nobody: a zero-cost check need not wait for the lease | |
//! | another region, beyond the pool | this store, unless it holds debt plus cost | cleared or refilled |
//!
//! Only `charge: always` charges a denied request. A retry after waiting for a lease is not charged again,
//! and passes if the debt is gone.

use super::lock;
use crate::clock;
use crate::pool::UncoveredDebt;
use crate::quota::amount::Micros;
use crate::quota::bucket::BucketId;
use crate::store::maps::BucketMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// Expired debts are swept whenever the map's size reaches a multiple of this.
const SWEEP_EVERY: usize = 1_024;

/// The debts of other regions that the pool does not cover, and the credit that debts have closed, according
/// to the local pool.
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
        UncoveredDebt { tokens: (self.uncovered.tokens - refilled).or_zero(), ..self.uncovered }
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

    /// Whether the region gives no credit on this bucket.
    pub fn closes_credit(&self, bucket: &BucketId) -> bool {
        self.get(bucket, clock::now()).is_some_and(|debt| debt.closed_credit.is_positive())
    }

    /// The time until the bucket's debt is gone.
    pub(super) fn time_left(&self, bucket: &BucketId, now: Micros) -> Micros {
        lock(&self.debts).get(bucket).map_or(Micros::ZERO, |debt| debt.expires - now)
    }

    /// What remains of the `max` newest debts.
    pub fn list(&self, max: usize) -> Vec<(BucketId, UncoveredDebt)> {
        let (debts, now) = (lock(&self.debts), clock::now());
        let mut running: Vec<_> = debts.iter().filter(|(_, debt)| debt.expires > now).collect();
        running.sort_unstable_by_key(|(id, debt)| (std::cmp::Reverse(debt.at), **id));
        running
            .into_iter()
            .take(max)
            .map(|(id, debt)| (*id, UncoveredDebt { lasts: debt.expires - now, ..debt.remaining(now) }))
            .collect()
    }

    /// The buckets that have a debt.
    pub fn buckets(&self) -> Vec<BucketId> {
        if self.is_empty() { Vec::new() } else { lock(&self.debts).keys().copied().collect() }
    }

    /// Whether no bucket has a debt.
    pub fn is_empty(&self) -> bool {
        self.len.load(Ordering::Acquire) == 0
    }

    pub(super) fn get(&self, bucket: &BucketId, now: Micros) -> Option<UncoveredDebt> {
        if self.is_empty() {
            return None;
        }
        let debt = lock(&self.debts).get(bucket).copied().filter(|debt| debt.expires > now)?;
        Some(debt.remaining(now)).filter(|debt| (debt.tokens + debt.closed_credit).is_positive())
    }
}

#[cfg(test)]
mod tests;
