//! Extends the expiry of idle token buckets' keys after their rate has been lowered, in a cluster where only
//! one region serves. A bucket without a key counts as full, so a key must not expire before its bucket has
//! refilled.
//!
//! A key lasts for 6 s or more after the former rate would have filled its bucket. The member (the region's
//! main daemon) has that long to extend it.
//!
//! | after a change of | the member |
//! | --- | --- |
//! | a policy | has the store [search](RegionStore::prolong) for its buckets: at once, and again when no daemon writes them under the former limit |
//! | a customer | reads its bucket, which the store then writes under the new limit |
//!
//! The recovery from a Redis failover does not resend those calls, so the member then repeats them for its
//! last changes.

use super::absent::IN_FLIGHT_MAX;
use futures::future::join_all;
use quorate_clock as clock;
use quorate_limiter::active::ActivePolicies;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{BucketId, Slowdowns};
use quorate_raft::Log;
use quorate_region::Region;
use quorate_region::pace::{RETRY_INTERVAL, STORE_BATCH_MAX};
use quorate_store::{KeyCursor, RegionStore};
use std::collections::VecDeque;
use std::sync::Arc;

/// How long extending keys may hold up the lease loop at a time.
const ROUND_TIME: Micros = Micros::millis(20);
/// The most customers' buckets that wait to be read.
const READS_MAX: usize = 65_536;
/// How long a lowered rate is remembered, so that its keys can be extended again after a Redis failover. No
/// recovery uses a Redis replica that lags by over a minute, and a scan takes some time.
const REPEATED_FOR: Micros = Micros::seconds(120);
/// Of several rate changes within this time, only the first is remembered. Repeating the work for it covers
/// the others too.
const MERGED_WITHIN: Micros = Micros::seconds(5);

/// Extends the store's keys of token buckets whose rate has been lowered.
#[derive(Debug, Default)]
pub(super) struct SlowedBuckets {
    /// The active policies at the last check.
    seen: Option<Arc<ActivePolicies>>,
    /// For each recent change that has slowed a bucket: when it came, and the policies before it.
    recent_changes: VecDeque<(Micros, Arc<ActivePolicies>)>,
    /// The store's generation at the last check, which a recovery changes: see [`RegionStore::generation`].
    generation: u64,
    search: Option<ProlongSearch>,
    /// The customers' buckets to read, each as its due time, its policy's id and its own id.
    reads: VecDeque<(Micros, u32, BucketId)>,
    /// After a failure of the store, the time of the next attempt.
    retry_at: Micros,
}

/// A scan of the store that extends the keys of slowed buckets.
#[derive(Debug, Default)]
struct ProlongSearch {
    slowdowns: Slowdowns,
    due: Micros,
    cursor: KeyCursor,
    /// When the scan is repeated, to catch keys that were still being written under the former rate.
    again_at: Option<Micros>,
}

impl SlowedBuckets {
    /// When [`Self::run`] has work.
    pub(super) fn next_at(&self) -> Micros {
        let due = self.search.iter().map(|search| search.due).chain(self.reads.front().map(|read| read.0));
        due.min().map_or(Micros::MAX, |due| due.max(self.retry_at))
    }

    pub(super) async fn run(&mut self, region: &Region<impl Log, impl RegionStore>) {
        let (active, began) = (region.core().active(), clock::now());
        if let Some(before) =
            self.seen.replace(Arc::clone(&active)).filter(|seen| !Arc::ptr_eq(seen, &active))
            && self.follow(&before, &active, began)
            && self.recent_changes.back().is_none_or(|(at, _)| began >= *at + MERGED_WITHIN)
        {
            self.recent_changes.push_back((began, before));
        }
        if region.is_attached() {
            self.repeat(region.store().generation(), &active, began);
        }
        while self.next_at() <= began && clock::now() < began + ROUND_TIME {
            if active.awaits_store || !(self.read(region, &active).await && self.search(region).await) {
                self.retry_at = clock::now() + RETRY_INTERVAL;
            }
        }
    }

    /// Repeats the work for the recent changes if the store has another `generation`, as after a recovery.
    fn repeat(&mut self, generation: u64, active: &ActivePolicies, now: Micros) {
        let mut recent_changes = std::mem::take(&mut self.recent_changes);
        if std::mem::replace(&mut self.generation, generation) != generation {
            self.search.iter_mut().for_each(|search| search.cursor = KeyCursor::default());
            for (at, before) in &mut recent_changes {
                self.follow(before, active, now);
                *at = now;
            }
        }
        recent_changes.retain(|(at, _)| now < *at + REPEATED_FOR);
        self.recent_changes = recent_changes;
    }

    /// Schedules the search and the reads for the change from `before` to `active`. Returns whether it has
    /// slowed a bucket.
    fn follow(&mut self, before: &ActivePolicies, active: &ActivePolicies, now: Micros) -> bool {
        let waiting = self.reads.len();
        let customers = active.slowed_customers_since(before).into_iter().take(READS_MAX - waiting);
        self.reads.extend(customers.map(|(policy, bucket)| (now + IN_FLIGHT_MAX, policy, bucket)));
        let slowdowns = active.slowdowns_since(before);
        if !slowdowns.is_empty() {
            let search = self.search.get_or_insert_default();
            search.slowdowns.extend(&slowdowns);
            (search.due, search.again_at) = (now, Some(now + IN_FLIGHT_MAX));
        }
        !slowdowns.is_empty() || self.reads.len() > waiting
    }

    /// Takes the search's next step, if that is due. Returns false if the store has failed.
    async fn search(&mut self, region: &Region<impl Log, impl RegionStore>) -> bool {
        let Some(search) = self.search.as_mut().filter(|search| search.due <= clock::now()) else {
            return true;
        };
        let Ok(next) = region.store().prolong(&search.slowdowns, search.cursor).await else { return false };
        search.cursor = next.unwrap_or_default();
        if next.is_none() {
            match search.again_at.take() {
                Some(at) => search.due = at,
                None => self.search = None,
            }
        }
        true
    }

    /// Reads the next buckets that are due. Returns false if the store has failed for all of them.
    async fn read(&mut self, region: &Region<impl Log, impl RegionStore>, active: &ActivePolicies) -> bool {
        let due = self.reads.iter().take(STORE_BATCH_MAX).take_while(|(at, ..)| *at <= clock::now()).count();
        let read = |&(_, id, bucket): &(Micros, u32, BucketId)| async move {
            let policy = active.policy_of(id, bucket, None).filter(|of| of.policy.is_token_bucket());
            let Some(take) = policy.map(|policy| policy.take(bucket, Tokens::ZERO)) else { return true };
            let Ok(taken) = region.store().take(take).await else { return false };
            for found in taken.outcomes.iter().filter_map(|outcome| outcome.as_bucket()) {
                region.core().note_reading(id, bucket, &found, taken.now);
            }
            true
        };
        let page = Vec::from_iter(self.reads.drain(..due));
        let are_read = join_all(page.iter().map(read)).await;
        // Failed reads go to the end of the queue, so that an unreachable shard does not hold up the others.
        self.reads
            .extend(page.iter().zip(&are_read).filter(|(_, is_read)| !**is_read).map(|(read, _)| *read));
        page.is_empty() || are_read.contains(&true)
    }
}
