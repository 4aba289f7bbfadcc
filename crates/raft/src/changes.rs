//! Notifies readers of what applied log entries have changed in the pool. Each reader has a *feed*, which
//! coalesces changes so that the reader may be slow.

use quorate_pool::{Applied, Entry, Op, PolicyOutcome, RateRequest, RegionId};
use quorate_quota::amount::Tokens;
use quorate_quota::bucket::BucketId;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use tokio::sync::Notify;

/// The most changed lease records that a feed lists. Beyond that, it sets [`PoolChanges::everything`].
pub const RECORDS_MAX: usize = 65_536;

/// The changes since the reader's previous call of [`ChangeFeed::next`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PoolChanges {
    /// The reader must rescan the pool, because a snapshot was installed or the changes were too many to
    /// list.
    pub everything: bool,
    /// The region and bucket of each lease record that was written.
    pub records: BTreeSet<(RegionId, BucketId)>,
    /// The regions that have begun a new epoch (a new session of a daemon with the region's store).
    pub joined: BTreeSet<RegionId>,
    /// The cluster was founded, or the policies changed.
    pub policies: bool,
    /// The pool accepted a region's acknowledgement of a policy version or a reset.
    pub acknowledged: bool,
    /// The buckets whose leases failed a consistency check, so that the pool grants nothing from them.
    pub breached: BTreeSet<BucketId>,
    /// A bucket was reset.
    pub resets: bool,
    /// The refunds that regions have passed to the pool, each with the policy's id. A repeated request counts
    /// again.
    pub refunds: Vec<(RegionId, u32, BucketId, Tokens)>,
}

impl PoolChanges {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    fn add(&mut self, applied: &Applied) {
        self.policies |= matches!(applied.policies, Some(PolicyOutcome::Set(_)));
        self.acknowledged |= applied.acknowledged;
        self.resets |= matches!(applied.policies, Some(PolicyOutcome::Reset(_)));
        if self.everything {
            return;
        }
        self.records.extend(&applied.records);
        self.joined.extend(&applied.joined);
        self.breached.extend(&applied.breached);
        if self.records.len() > RECORDS_MAX || self.breached.len() > RECORDS_MAX {
            self.add_everything();
        }
    }

    fn add_everything(&mut self) {
        *self =
            Self { everything: true, policies: true, acknowledged: true, resets: true, ..Self::default() };
    }
}

/// The reading end of a subscription.
#[derive(Debug)]
pub struct ChangeFeed(Arc<Subscription>);

#[derive(Debug, Default)]
struct Subscription {
    pending: Mutex<PoolChanges>,
    changed: Notify,
}

impl ChangeFeed {
    /// Waits for changes and takes all that are pending. Cancel-safe.
    pub async fn next(&mut self) -> PoolChanges {
        loop {
            let changed = self.0.changed.notified();
            let changes = std::mem::take(&mut *lock(&self.0.pending));
            if !changes.is_empty() {
                return changes;
            }
            changed.await;
        }
    }
}

/// The writing end: all feeds of one pool.
#[derive(Debug, Default)]
pub(super) struct Feeds(Mutex<Vec<Weak<Subscription>>>);

impl Feeds {
    pub fn subscribe(&self) -> ChangeFeed {
        let subscription = Arc::<Subscription>::default();
        let mut feeds = lock(&self.0);
        feeds.retain(|feed| feed.strong_count() > 0);
        feeds.push(Arc::downgrade(&subscription));
        ChangeFeed(subscription)
    }

    pub fn applied(&self, applied: &Applied) {
        self.publish(|changes| changes.add(applied));
    }

    pub fn note_refunds(&self, entry: &Entry) {
        for RateRequest { request, refund, .. } in entry.ops.iter().filter_map(Op::as_rate_request) {
            if refund.is_positive() {
                let refund = (request.region, request.policy, request.bucket, *refund);
                self.publish(|all| all.refunds.extend((all.refunds.len() < RECORDS_MAX).then_some(refund)));
            }
        }
    }

    pub fn everything(&self) {
        self.publish(PoolChanges::add_everything);
    }

    fn publish(&self, change: impl Fn(&mut PoolChanges)) {
        for subscription in lock(&self.0).iter().filter_map(Weak::upgrade) {
            let empty = {
                let mut pending = lock(&subscription.pending);
                change(&mut pending);
                pending.is_empty()
            };
            if !empty {
                subscription.changed.notify_one();
            }
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(n: u64) -> (RegionId, BucketId) {
        (RegionId(0), BucketId(u128::from(n).to_be_bytes()))
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_reader_sees_each_change_once() {
        let feeds = Feeds::default();
        let (mut a, mut b) = (feeds.subscribe(), feeds.subscribe());
        for n in [1, 2, 1] {
            feeds.applied(&Applied { records: vec![record(n)], ..Applied::default() });
        }
        feeds.applied(&Applied::default());
        for feed in [&mut a, &mut b] {
            let changes = feed.next().await;
            assert_eq!(changes.records, BTreeSet::from([record(1), record(2)]));
            assert!(!changes.everything);
        }
        let nothing = tokio::time::timeout(std::time::Duration::from_millis(10), a.next()).await;
        assert!(nothing.is_err());
    }

    #[tokio::test]
    async fn a_slow_reader_costs_bounded_memory() {
        let feeds = Feeds::default();
        let mut feed = feeds.subscribe();
        for n in 0..u64::try_from(RECORDS_MAX).unwrap() + 10 {
            feeds.applied(&Applied { records: vec![record(n)], ..Applied::default() });
        }
        let changes = feed.next().await;
        assert!(changes.everything && changes.records.is_empty());
        feeds.everything();
        assert!(feed.next().await.everything);
        drop(feed);
        feeds.subscribe();
        assert_eq!(lock(&feeds.0).len(), 1, "dropped feeds are removed");
    }
}
