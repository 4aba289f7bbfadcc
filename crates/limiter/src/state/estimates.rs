//! The open estimates that this daemon has just admitted, which the Raft log may not have yet.

use crate::lock;
use quorate_clock as clock;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// The length of a generation. The log has normally heard of an estimate after this time, and the daemon
/// remembers the estimate for up to twice as long.
const GENERATION: Micros = Micros::seconds(2);
/// The most buckets in each of two generations.
const GENERATION_MAX: usize = 100_000;

#[derive(Debug, Default)]
pub struct RecentEstimates {
    are_held: AtomicBool,
    /// The last two generations: each one's number, and its tokens by bucket id without a window.
    tokens: Mutex<[(i64, BTreeMap<BucketId, i64>); 2]>,
}

impl RecentEstimates {
    /// Whether the log keeps estimates open. False until an upgrade from 0.7.0 is finished.
    pub fn are_held(&self) -> bool {
        self.are_held.load(Relaxed)
    }

    pub fn set_held(&self, are_held: bool) {
        self.are_held.store(are_held, Relaxed);
    }

    /// Adds whole tokens to buckets, for an estimate of this `age`. A settlement passes negative tokens.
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
