//! A cache of denials: a bucket that cannot have refilled since the store denied it is denied again without a
//! store call.
//!
//! The *store* is the region's Redis, or its in-memory substitute. The *lease loop* is the background task
//! that leases tokens from the pool. The *reserve* is the part of a limit that a region may spend without a
//! lease.
//!
//! Most requests to an empty bucket are immediate retries. The cache keeps the level of each recently denied
//! bucket. Until a request's cost could have refilled, at the fastest possible clocks and rates, the store
//! would deny it too. The cache accounts for every source of tokens:
//!
//! | source of tokens | handling |
//! | --- | --- |
//! | refill of reserve and lease | computed |
//! | a sliding limit's next free slot | ends the entry |
//! | a lease or a reset | the lease loop invalidates the bucket after the store call, then wakes waiters |
//! | a refund | the limiter invalidates the bucket after the store call |
//! | a change of policy or share | an entry matches only the same shape and initial level |
//! | a new store session, or news about absent buckets | everything is invalidated, as on a store error |
//!
//! An answer that was in flight during an invalidation is not cached. Any other charge of the bucket ends its
//! entry too, because a denial tells the caller what remains.
//!
//! The daemon cannot see another daemon during a takeover, store calls that finish after their timeout, a
//! store clock that steps forward, or evictions. Entries therefore expire after [`DENIAL_TTL`], and a store
//! outage may show that much later. The cache only denies, so it never widens a limit.

use crate::lock;
use quorate_quota::amount::{DRIFT_PPM, Micros, Rate, Tokens};
use quorate_quota::bucket::{AbsentBucket, BucketId, ReserveShape};
use quorate_store::{ChargeOutcome, TakeCharge, Taken, TakenCharge};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

/// The lifetime of a cached denial.
pub const DENIAL_TTL: Micros = Micros::millis(100);
/// The lifetime of a cached denial if other daemons use the same store, since this daemon does not see their
/// refunds. Even this short time absorbs a flood of retries.
const SHARED_DENIAL_TTL: Micros = Micros::millis(2);
const SHARDS: usize = 64;
/// Slots per shard; all 2,048 take 464 KiB. Buckets that share a slot evict each other.
const SLOTS: usize = 32;
/// The worst skew between a fast and a slow clock, plus a margin.
const SKEW_PPM: i64 = 3 * DRIFT_PPM;
/// A margin for the rounding of clock readings and token remainders.
const ROUNDING: Micros = Micros(10);

/// The store's latest denial per bucket.
#[derive(Debug)]
pub struct DenialCache {
    shards: Vec<Mutex<[CacheSlot; SLOTS]>>,
    /// Grows with each `invalidate_all`. Denials that were cached under an earlier value are invalid.
    epoch: AtomicU64,
    /// Whether other daemons use the same store, so that `SHARED_DENIAL_TTL` applies.
    is_shared: AtomicBool,
}

#[derive(Clone, Copy, Debug, Default)]
struct CacheSlot {
    /// How often this slot was invalidated.
    invalidations: u64,
    denial: Option<CachedDenial>,
}

#[derive(Clone, Copy, Debug)]
struct CachedDenial {
    bucket: BucketId,
    /// The denial applies only to a charge with the same shape and initial level.
    shape: ReserveShape,
    initial: AbsentBucket,
    cost: Tokens,
    /// The store's answer at store time `at`.
    result: TakenCharge,
    at: Micros,
    /// The daemon's clock before the store call. `answered` is that clock after the call.
    sent: Micros,
    answered: Micros,
    /// An upper bound on the bucket's refill rate.
    fastest: Rate,
    epoch: u64,
}

/// The result of a cache lookup.
#[derive(Debug)]
pub(crate) enum Lookup {
    /// The store would certainly answer with this denial.
    Denied(Taken),
    /// The store must decide.
    Miss(CacheGeneration),
}

/// The cache's state before a store call. An invalidation after it keeps the answer out of the cache.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CacheGeneration {
    sent: Micros,
    epoch: u64,
    invalidations: u64,
    /// Whether the cache has a denial for the bucket. An admission must drop that entry, since its level is
    /// then too high.
    has_entry: bool,
}

impl Default for DenialCache {
    fn default() -> Self {
        let shards = (0..SHARDS).map(|_| Mutex::default()).collect();
        Self { shards, epoch: AtomicU64::new(0), is_shared: AtomicBool::new(false) }
    }
}

impl DenialCache {
    /// Drops the bucket's cached denial, and keeps answers in flight out of the cache. Call this after the
    /// bucket may have gained tokens.
    pub fn invalidate(&self, bucket: &BucketId) {
        if let Some(slot) = self.shard(bucket).get_mut(slot_of(bucket)) {
            *slot = CacheSlot { invalidations: slot.invalidations.wrapping_add(1), denial: None };
        }
    }

    /// Drops all cached denials. Call this after any bucket may have gained tokens, or the store has failed.
    pub fn invalidate_all(&self) {
        self.epoch.fetch_add(1, Ordering::SeqCst);
    }

    /// Drops the bucket's cached denial, and leaves other buckets' entries alone. Call this after the bucket
    /// may have lost tokens.
    pub(crate) fn forget(&self, bucket: &BucketId) {
        if let Some(slot) = self.shard(bucket).get_mut(slot_of(bucket)) {
            slot.denial.take_if(|denial| denial.bucket == *bucket);
        }
    }

    pub(crate) fn set_shared(&self, is_shared: bool) {
        self.is_shared.store(is_shared, Ordering::Relaxed);
    }

    pub(crate) fn lookup(&self, charge: &TakeCharge, now: Micros) -> Lookup {
        let epoch = self.epoch.load(Ordering::SeqCst);
        let slot = self.shard(&charge.bucket).get(slot_of(&charge.bucket)).copied().unwrap_or_default();
        let is_recent =
            |d: &CachedDenial| now - d.sent <= SHARED_DENIAL_TTL || !self.is_shared.load(Ordering::Relaxed);
        let denied =
            slot.denial.filter(|d| d.epoch == epoch && is_recent(d)).and_then(|d| d.replay(charge, now));
        let has_entry = slot.denial.is_some_and(|denial| denial.bucket == charge.bucket);
        let generation = CacheGeneration { sent: now, epoch, invalidations: slot.invalidations, has_entry };
        denied.map_or(Lookup::Miss(generation), Lookup::Denied)
    }

    /// Caches the store's answer if it is a denial. An admission ends the bucket's entry.
    pub(crate) fn insert(
        &self,
        generation: CacheGeneration,
        charge: &TakeCharge,
        taken: &Taken,
        answered: Micros,
    ) {
        let [ChargeOutcome::Bucket(result)] = taken.outcomes[..] else { return };
        if taken.allowed || result.fits {
            if generation.has_entry {
                self.invalidate(&charge.bucket);
            }
            return;
        }
        let (bucket, shape, initial) = (charge.bucket, charge.shape, charge.initial);
        let fastest = result.rate.max(shape.rate());
        let CacheGeneration { sent, epoch, invalidations, .. } = generation;
        let at = taken.now;
        let denial = CachedDenial {
            bucket,
            shape,
            initial,
            cost: charge.cost,
            result,
            at,
            sent,
            answered,
            fastest,
            epoch,
        };
        let mut shard = self.shard(&bucket);
        if let Some(slot) = shard.get_mut(slot_of(&bucket)).filter(|slot| slot.invalidations == invalidations)
        {
            slot.denial = Some(denial);
        }
    }

    fn shard(&self, bucket: &BucketId) -> MutexGuard<'_, [CacheSlot; SLOTS]> {
        let at = usize::from(bucket.0[0]) % SHARDS;
        lock(&self.shards[at])
    }
}

fn slot_of(bucket: &BucketId) -> usize {
    usize::from(bucket.0[1]) % SLOTS
}

impl CachedDenial {
    /// The store's answer to this charge, if it is certain to be a denial.
    fn replay(&self, charge: &TakeCharge, now: Micros) -> Option<Taken> {
        let same = (self.bucket, self.shape, self.initial) == (charge.bucket, charge.shape, charge.initial);
        let age = (now - self.sent).or_zero();
        if !same || age > DENIAL_TTL {
            return None;
        }
        let age_max = age.mul_div(1_000_000 + SKEW_PPM, 1_000_000) + ROUNDING;
        if self.shape.slide().is_some() {
            return self.replay_slots(charge, age_max, now);
        }
        let level_max = self.result.level + self.fastest.during(age_max) + Tokens(ROUNDING.0);
        let least = charge.debt.must_leave - charge.debt.overdraw.map_or(Tokens::ZERO, |of| of.tokens);
        if charge.cost + least <= level_max {
            return None;
        }
        // Count the refill from the answer's arrival, so that no retry hint is too early.
        let since = (now - self.answered).or_zero();
        let level = (self.result.level + self.result.rate.during(since)).min(self.result.cap);
        Some(self.answer(TakenCharge { level, ..self.result }, since))
    }

    /// Replays the cached denial of a sliding limit, but only for the same cost: the store's answer gives the
    /// wait for that cost alone.
    fn replay_slots(&self, charge: &TakeCharge, age_max: Micros, now: Micros) -> Option<Taken> {
        let (mut result, since) = (self.result, (now - self.answered).or_zero());
        if charge.cost != self.cost
            || result.slots.next_free.is_positive() && result.slots.next_free <= age_max
        {
            return None;
        }
        let slots = &mut result.slots;
        for time in [&mut slots.next_free, &mut slots.until_fits, &mut slots.until_empty] {
            *time = (*time - since).or_zero();
        }
        Some(self.answer(result, since))
    }

    fn answer(&self, result: TakenCharge, since: Micros) -> Taken {
        Taken { now: self.at + since, outcomes: vec![ChargeOutcome::Bucket(result)], ..Taken::default() }
    }
}

#[cfg(test)]
mod tests;
