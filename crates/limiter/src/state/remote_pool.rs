//! A replica's cache of the pool's levels. A replica has no copy of the pool, so it sends its member an
//! *inquiry* for each bucket, as part of its next periodic *report*.
//!
//! The *member* is the region's Raft node, and *replicas* are the region's other daemons. The *reach* is the
//! tokens that the region could get from the pool and from other regions. *Usage* is the count of tokens for
//! billing, which the store keeps beside the bucket and reports to the Raft log.

use crate::lock;
use quorate_clock as clock;
use quorate_pool::{Reach, ReachReading, SlotProspect};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_store::maps::BucketMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

/// The most buckets whose pool level is cached.
const LEVELS_MAX: usize = 28_000;
/// The most buckets that one report asks the member about.
const INQUIRIES_MAX: usize = 512;
/// The most buckets that a report asks about only to refresh the cache, with no request waiting. This bounds
/// the member's work for many quiet buckets.
const BACKGROUND_MAX: usize = 32;
/// The cached level of a bucket in use is refreshed this often.
const REFRESH_AFTER: Micros = Micros::millis(500);
/// A cached level expires after this time, unless the member is away. Presuming a full pool is then the
/// better guess.
const EXPIRE_AFTER: Micros = Micros::seconds(10);
/// The longest that a request waits for the member to send a pool's level.
const WAIT_MAX: Duration = Duration::from_millis(100);

/// A bucket's usage in the Raft log, without the count in this region's store.
#[derive(Clone, Copy, Debug, Default)]
pub struct UsageElsewhere {
    pub used: i64,
    /// The part of `used` that the pool has moved between a quota and its credit. It is negative for credit.
    pub repaid: i64,
    /// The part of the usage in all regions that is open estimates: charged, but not yet settled.
    pub held: i64,
    /// The usage in all regions, without open estimates. Unlike `used`, it includes what this region's store
    /// has reported.
    pub settled: i64,
}

/// A replica's cache of what its member has said about the pool, and its queue of inquiries.
#[derive(Debug, Default)]
pub struct RemotePool {
    state: Mutex<RemotePoolState>,
    answered: Notify,
    member_is_away: AtomicBool,
    /// Notified when the first inquiry is queued for the next report, and whenever a request begins to wait
    /// for an answer.
    pub inquired: Notify,
}

#[derive(Debug, Default)]
struct RemotePoolState {
    levels: BucketMap<CachedReading>,
    /// The pool's forecasts for the sliding limits among `levels`, each with the time of its arrival.
    prospects: BucketMap<(SlotProspect, Micros)>,
    inquiries: Vec<(u32, BucketId)>,
    is_awaited: bool,
    /// A lower bound on how long the member has been gone.
    absence: Micros,
    /// When the member's last answer about any bucket arrived.
    heard_at: Option<Micros>,
}

#[derive(Clone, Copy, Debug, Default)]
struct CachedReading {
    /// The pool's level, with the time of its arrival.
    level: Option<(Tokens, Micros)>,
    /// The reach that came with the level.
    reach: Option<Reach>,
    /// When an answer last arrived whose reach differed from the one before.
    changed_at: Micros,
    /// Whether the member's last lease request was granted nothing, whatever other regions seem to hold.
    was_granted_nothing: bool,
    usage: Option<UsageElsewhere>,
    asked_at: Option<Micros>,
    /// The size of the bucket's pool at its last request.
    capacity: Option<Tokens>,
}

impl RemotePoolState {
    fn entry(&mut self, bucket: BucketId) -> &mut CachedReading {
        if self.levels.len() >= LEVELS_MAX && !self.levels.contains_key(&bucket) {
            self.levels.clear();
            self.prospects.clear();
        }
        self.levels.entry(bucket).or_default()
    }
}

impl RemotePool {
    /// The last known level. Asks for a newer one in the background.
    pub fn level(&self, policy: u32, bucket: BucketId) -> Option<Tokens> {
        let (mut state, now) = (lock(&self.state), clock::now());
        let cached = state.levels.get(&bucket).copied();
        let is_due = cached.and_then(|cached| cached.asked_at).is_none_or(|at| now >= at + REFRESH_AFTER);
        if is_due && state.inquiries.len() < BACKGROUND_MAX {
            state.entry(bucket).asked_at = Some(now);
            state.inquiries.push((policy, bucket));
            if state.inquiries.len() == 1 {
                self.inquired.notify_one();
            }
        }
        cached?
            .level
            .filter(|(_, at)| now < *at + EXPIRE_AFTER || self.member_is_away())
            .map(|(level, _)| level)
    }

    /// Records the `capacity` of a bucket's pool. If that has changed, drops the cached reading and returns
    /// true.
    pub(crate) fn follow_capacity(&self, bucket: BucketId, capacity: Tokens) -> bool {
        let mut state = lock(&self.state);
        let cached = state.entry(bucket);
        let is_resized = cached.capacity.replace(capacity).is_some_and(|before| before != capacity);
        if is_resized {
            (cached.level, cached.reach, cached.asked_at) = (None, None, None);
            state.prospects.remove(&bucket);
        }
        is_resized
    }

    /// Waits briefly for a level that is at most `age_max` old.
    pub(crate) async fn refresh(&self, policy: u32, bucket: BucketId, age_max: Micros) {
        let now = clock::now();
        let is_fresh = || {
            lock(&self.state)
                .levels
                .get(&bucket)
                .and_then(|c| c.level)
                .is_some_and(|(_, at)| at + age_max >= now)
        };
        if self.member_is_away() || is_fresh() {
            return;
        }
        {
            let mut state = lock(&self.state);
            if state.inquiries.len() >= INQUIRIES_MAX {
                return;
            }
            if !state.inquiries.contains(&(policy, bucket)) {
                state.inquiries.push((policy, bucket));
            }
            state.entry(bucket).asked_at = Some(now);
        }
        self.request_early_report();
        let answered = async {
            loop {
                let answered = self.answered.notified();
                if is_fresh() {
                    return;
                }
                answered.await;
            }
        };
        // If the member does not answer in time, the last known level serves.
        let _ = tokio::time::timeout(WAIT_MAX, answered).await;
    }

    /// The last reach that the member has sent.
    pub(crate) fn reach_reading(&self, bucket: &BucketId) -> Option<ReachReading> {
        let cached = *lock(&self.state).levels.get(bucket)?;
        Some(ReachReading {
            reach: cached.reach?,
            age: clock::now() - cached.level?.1,
            was_granted_nothing: cached.was_granted_nothing,
        })
    }

    /// Whether the cached readings of these buckets may be inconsistent with each other. That is so if one
    /// has changed after the oldest of them arrived.
    pub(crate) fn are_readings_inconsistent(&self, buckets: impl Iterator<Item = BucketId> + Clone) -> bool {
        let state = lock(&self.state);
        let cached = buckets.filter_map(|bucket| state.levels.get(&bucket));
        let oldest = cached.clone().filter_map(|cached| Some(cached.level?.1)).min();
        oldest.is_some_and(|oldest| cached.clone().any(|cached| cached.changed_at > oldest))
    }

    /// The last forecast of a sliding limit's slots that the member has sent, and its age.
    pub(crate) fn prospect(&self, bucket: &BucketId) -> Option<(SlotProspect, Micros)> {
        let (prospect, at) = lock(&self.state).prospects.get(bucket).cloned()?;
        Some((prospect, clock::now() - at))
    }

    /// Stores the member's forecasts of sliding limits. Call this before [`Self::set_levels`], which wakes
    /// the requests that wait.
    pub fn set_prospects<'a>(&self, prospects: impl Iterator<Item = &'a (BucketId, SlotProspect)>) {
        let arrived = prospects.map(|(bucket, prospect)| (*bucket, (prospect.clone(), clock::now())));
        lock(&self.state).prospects.extend(arrived);
    }

    pub(crate) fn usage(&self, bucket: &BucketId) -> Option<UsageElsewhere> {
        lock(&self.state).levels.get(bucket)?.usage
    }

    /// Stores the usage that the member has sent. Call this before [`Self::set_levels`], which wakes the
    /// requests that wait.
    pub fn set_usage(&self, all: impl Iterator<Item = (BucketId, UsageElsewhere)>) {
        let mut state = lock(&self.state);
        all.for_each(|(bucket, usage)| state.entry(bucket).usage = Some(usage));
    }

    /// Whether a request may get a lease by waiting: the member is up, or has been away for no longer than
    /// `wait`.
    pub(crate) fn may_lease(&self, wait: Micros) -> bool {
        !self.member_is_away() || lock(&self.state).absence <= wait
    }

    /// Asks for the next report to leave soon.
    pub(crate) fn request_early_report(&self) {
        lock(&self.state).is_awaited = true;
        self.inquired.notify_one();
    }

    /// Whether a request waits for the next report.
    pub fn is_awaited(&self) -> bool {
        lock(&self.state).is_awaited
    }

    pub fn has_inquiries(&self) -> bool {
        !lock(&self.state).inquiries.is_empty()
    }

    /// Takes the policies and buckets to ask the member about.
    pub fn take_inquiries(&self) -> Vec<(u32, BucketId)> {
        let mut state = lock(&self.state);
        state.is_awaited = false;
        std::mem::take(&mut state.inquiries)
    }

    /// Stores the member's answers, and wakes the requests that wait. Each answer is a bucket, its pool's
    /// level, its reach, and whether its last lease request was granted nothing.
    pub fn set_levels(&self, levels: impl Iterator<Item = (BucketId, Tokens, Option<Reach>, bool)>) {
        let (mut state, now) = (lock(&self.state), clock::now());
        state.heard_at = Some(now);
        for (bucket, level, reach, was_granted_nothing) in levels {
            let cached = state.entry(bucket);
            if cached.reach != reach {
                cached.changed_at = now;
            }
            (cached.level, cached.reach, cached.was_granted_nothing) =
                (Some((level, now)), reach, was_granted_nothing);
        }
        drop(state);
        self.answered.notify_waiters();
    }

    /// The time since the member's last answer about any bucket.
    pub(crate) fn since_last_answer(&self) -> Option<Micros> {
        lock(&self.state).heard_at.map(|at| clock::now() - at)
    }

    /// Whether the member has stopped publishing.
    pub fn member_is_away(&self) -> bool {
        self.member_is_away.load(Ordering::Relaxed)
    }

    pub fn set_member_is_away(&self, is_away: bool, absence: Micros) {
        lock(&self.state).absence = absence;
        self.member_is_away.store(is_away, Ordering::Relaxed);
    }
}
