//! The open estimates that this daemon has just admitted, which the Raft log may not have yet.
//!
//! An *open estimate* is a charge that counts against its limits, but is not billed until it is settled.

use crate::lock;
use quorate_clock as clock;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// Estimates are summed in time slices (generations) of this length, and the last two slices are kept. The
/// Raft log has normally heard of an estimate after this time.
const GENERATION: Micros = Micros::seconds(2);
/// The most buckets whose estimates are summed in each of the two time slices.
const GENERATION_MAX: usize = 100_000;

/// The tokens of this daemon's open estimates of the last few seconds, by bucket.
#[derive(Debug, Default)]
pub struct RecentEstimates {
    are_held: AtomicBool,
    /// The last two generations: each one's number, and its tokens by bucket id without a window.
    tokens: Mutex<[(i64, BTreeMap<BucketId, i64>); 2]>,
}

impl RecentEstimates {
    /// Whether the cluster supports open estimates. False until an upgrade from 0.7.0 is finished.
    pub fn are_held(&self) -> bool {
        self.are_held.load(Relaxed)
    }

    pub fn set_held(&self, are_held: bool) {
        self.are_held.store(are_held, Relaxed);
    }

    /// Adds an estimate's `charges`, in whole tokens, to the time slice of `age` ago. A settlement passes
    /// negative tokens.
    pub(crate) fn add(&self, charges: impl Iterator<Item = (BucketId, i64)>, age: Micros) {
        let (mut generations, now) = (lock(&self.tokens), generation_at(clock::now()));
        let number = generation_at(clock::now() - age.or_zero());
        let (of, tokens) = &mut generations[usize::from(number % 2 == 0)];
        if number + 1 < now {
            return;
        } else if std::mem::replace(of, number) != number {
            tokens.clear();
        }
        for (name, more) in charges.take(GENERATION_MAX.saturating_sub(tokens.len())) {
            let sum = tokens.entry(name).or_default();
            *sum = sum.saturating_add(more);
        }
    }

    /// What this daemon's open estimates of the last seconds have charged to a bucket.
    pub(crate) fn of(&self, name: BucketId) -> i64 {
        let (generations, now) = (lock(&self.tokens), generation_at(clock::now()));
        let recent = generations.iter().filter(|(number, _)| number + 1 >= now);
        recent.filter_map(|(_, tokens)| tokens.get(&name).copied()).fold(0, i64::saturating_add).max(0)
    }
}

fn generation_at(time: Micros) -> i64 {
    time.0.div_euclid(GENERATION.0)
}
