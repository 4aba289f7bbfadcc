//! A cache of each recent bucket's limit and current window, so that they are not worked out for every
//! request.
//!
//! A cache entry depends only on the policies and customers in force, and on the window. It is tied to one
//! [`Revision`] of the policies and customers, so nothing needs to invalidate it.

use crate::policy::active::{ActivePolicy, Revision};
use bytes::Bytes;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_store::maps::ProcessKeyedHasher;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

const SHARDS: usize = 64;
/// The most bytes of one shard, which makes 16 MiB in all. A full shard is emptied.
const SHARD_BYTES_MAX: usize = 256 * 1_024;
/// The longest usage label that is cached. A longer one is encoded for each request.
const LABEL_BYTES_MAX: usize = 256;
/// The size of the reference counts of an `Arc`, or of shared `Bytes`.
const HEADER_BYTES: usize = 32;
/// The memory of an entry with the longest label, allowing for a map that is half empty.
const ENTRY_BYTES: usize = 2 * size_of::<(ResolvedKey, Arc<Resolved>)>()
    + size_of::<Resolved>()
    + LABEL_BYTES_MAX
    + 2 * HEADER_BYTES;
/// The memory of a copy of a policy that has one bucket's own limit.
const OWN_POLICY_BYTES: usize = 1_024;

/// A policy's id, and the bucket that was matched.
type ResolvedKey = (u32, BucketId);

/// A policy as it applies to one bucket: the bucket's own limit, and its current window.
#[derive(Debug)]
pub struct Resolved {
    /// The bucket's id without a window.
    pub name: BucketId,
    /// A copy of the policy with the bucket's own limit, or with its own division among the regions. `None`
    /// if the policy applies as it is.
    pub own: Option<Arc<ActivePolicy>>,
    /// The window of a quota or meter, and its bucket.
    pub window: Option<(Window, BucketId)>,
    pub is_suspended: bool,
    /// The cached label of the bucket's usage count. See [`Self::label`].
    label: OnceLock<Bytes>,
    used_up: Mutex<Option<UsedUp>>,
}

/// The store's last answer for a used-up quota whose `then` names prepaid credit. Later requests take it as a
/// hint to charge the credit at once.
#[derive(Clone, Copy, Debug)]
pub struct UsedUp {
    pub level: Tokens,
    pub cap: Tokens,
    /// The time of the answer, on the store's clock.
    pub at: Micros,
    /// Until this time on the daemon's clock, the tokens in other regions are presumed out of reach.
    pub unreachable_until: Micros,
}

impl Resolved {
    pub fn new(
        name: BucketId,
        own: Option<Arc<ActivePolicy>>,
        window: Option<(Window, BucketId)>,
        is_suspended: bool,
    ) -> Self {
        Self { name, own, window, is_suspended, label: OnceLock::new(), used_up: Mutex::default() }
    }

    pub fn used_up(&self) -> Option<UsedUp> {
        *self.used_up.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn set_used_up(&self, used_up: Option<UsedUp>) {
        *self.used_up.lock().unwrap_or_else(PoisonError::into_inner) = used_up;
    }

    /// The encoded label (policy, window and descriptor values) of the bucket's usage count. `encode` is
    /// called only if none is cached.
    pub fn label(&self, encode: impl FnOnce() -> Bytes) -> Bytes {
        self.label.get().cloned().unwrap_or_else(|| match encode() {
            long if long.len() > LABEL_BYTES_MAX => long,
            // Cache a copy, which has no spare capacity.
            short => self.label.get_or_init(|| Bytes::copy_from_slice(&short)).clone(),
        })
    }
}

#[derive(Debug)]
pub struct ResolvedCache([Mutex<ResolvedShard>; SHARDS]);

#[derive(Debug, Default)]
struct ResolvedShard {
    revision: u64,
    bytes: usize,
    entries: HashMap<ResolvedKey, Arc<Resolved>, ProcessKeyedHasher>,
    /// The latest [`Resolved::own`] for each policy and limit size. Customers on the same plan share that
    /// copy, which keeps it in the processor's cache.
    own: HashMap<(u32, Tokens, Tokens), Arc<ActivePolicy>, ProcessKeyedHasher>,
}

impl Default for ResolvedCache {
    fn default() -> Self {
        Self(std::array::from_fn(|_| Mutex::default()))
    }
}

impl ResolvedCache {
    /// The entry of a policy's bucket, if its window `is_current`. Otherwise a new one from `compute`.
    pub(crate) fn get(
        &self,
        revision: &Revision,
        key: ResolvedKey,
        is_current: impl FnOnce(Window) -> bool,
        compute: impl FnOnce() -> Option<Resolved>,
    ) -> Option<Arc<Resolved>> {
        let shard = &self.0[usize::from(key.1.0[1]) % SHARDS];
        let lock = || shard.lock().unwrap_or_else(PoisonError::into_inner);
        let known = lock().get(revision, key);
        if known.as_ref().is_some_and(|known| known.window.is_none_or(|(window, _)| is_current(window))) {
            return known;
        }
        let new = compute()?;
        // The replaced shard is dropped only after the lock is released.
        let (new, _replaced) = lock().insert(revision, key, new);
        Some(new)
    }
}

impl ResolvedShard {
    fn get(&self, revision: &Revision, key: ResolvedKey) -> Option<Arc<Resolved>> {
        self.entries.get(&key).filter(|_| self.revision == revision.number()).cloned()
    }

    /// Adds an entry. Also returns the shard's former content, if it was emptied because it was full or of
    /// another revision.
    fn insert(
        &mut self,
        revision: &Revision,
        key: ResolvedKey,
        mut entry: Resolved,
    ) -> (Arc<Resolved>, Option<Self>) {
        let own_bytes = |own: &ActivePolicy| {
            OWN_POLICY_BYTES + own.history().map_or(0, |history| size_of_val(&**history.steps()))
        };
        let most = ENTRY_BYTES + entry.own.as_deref().map_or(0, own_bytes);
        let is_over = self.revision != revision.number() || self.bytes + most > SHARD_BYTES_MAX;
        let former = is_over.then(|| std::mem::take(self));
        let is_shared = entry.own.as_mut().is_some_and(|own| self.share(own));
        self.revision = revision.number();
        self.bytes += if is_shared { ENTRY_BYTES } else { most };
        let entry = Arc::new(entry);
        self.entries.insert(key, Arc::clone(&entry));
        (entry, former)
    }

    /// Replaces the policy copy `own` with an equal one that the shard has already. Returns whether there was
    /// one.
    fn share(&mut self, own: &mut Arc<ActivePolicy>) -> bool {
        let size = (own.id, own.pool_capacity, own.share.burst);
        let Some(earlier) = self.own.get(&size).filter(|earlier| earlier.is_like(own)) else {
            self.own.insert(size, Arc::clone(own));
            return false;
        };
        *own = Arc::clone(earlier);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::policy;
    use quorate_quota::policy::{Mode, Share};
    use quorate_telemetry::Metrics;

    /// Asks for the bucket `number` in this second. Returns whether it was worked out.
    fn misses(all: &ResolvedCache, revision: &Revision, number: u32, second: i64) -> bool {
        let mut name = BucketId([0; 16]);
        name.0[..4].copy_from_slice(&number.to_le_bytes());
        let (start, mut has_missed) = (Micros::seconds(second), false);
        let compute = || {
            has_missed = true;
            let window = Some((Window { start, end: start + Micros::seconds(1) }, name));
            Some(Resolved::new(name, None, window, false))
        };
        all.get(revision, (1, name), |window| window.start == start, compute);
        has_missed
    }

    #[test]
    fn an_entry_holds_for_one_revision_and_window() {
        let (all, first) = (ResolvedCache::default(), Revision::default());
        let copy = first.clone();
        let asked = [(&first, 0), (&first, 0), (&first, 1), (&first, 1), (&copy, 1), (&copy, 1)];
        let missed = asked.map(|(revision, second)| misses(&all, revision, 7, second));
        assert_eq!(missed, [true, false, true, false, true, false]);
    }

    #[test]
    fn buckets_share_their_own_policy_only_if_all_of_it_is_the_same() {
        let (all, revision, metrics) = (ResolvedCache::default(), Revision::default(), Metrics::new("here"));
        let policy = Arc::new(policy("a", Mode::Split, Micros::ZERO));
        let new = || ActivePolicy::new(1, Arc::clone(&policy), None, Share::default(), None, &metrics);
        let counters = new().metrics;
        let [a, b, c] = [(1, 0), (2, 0), (3, 5)].map(|(number, topped_up)| {
            let (mut name, mut own) = (BucketId([0; 16]), new());
            (name.0[0], own.topped_up, own.metrics) = (number, Tokens(topped_up), Arc::clone(&counters));
            let compute = || Some(Resolved::new(name, Some(Arc::new(own)), None, false));
            all.get(&revision, (1, name), |_| true, compute).unwrap().own.clone().unwrap()
        });
        assert!(Arc::ptr_eq(&a, &b));
        assert_eq!((a.topped_up, c.topped_up), (Tokens::ZERO, Tokens(5)));
    }

    #[test]
    fn only_a_short_label_is_kept() {
        let kept = [LABEL_BYTES_MAX, LABEL_BYTES_MAX + 1].map(|length| {
            let (name, label) = (BucketId([0; 16]), Bytes::from(vec![7; length]));
            let entry = Resolved::new(name, None, None, false);
            assert_eq!(entry.label(|| label.clone()), label);
            entry.label(Bytes::new) == label
        });
        assert_eq!(kept, [true, false]);
    }

    #[test]
    fn a_flood_of_buckets_stays_within_the_memory() {
        let (all, revision) = (ResolvedCache::default(), Revision::default());
        assert!((0..200_000).all(|number| misses(&all, &revision, number, 0)));
        let entries: usize = all.0.iter().map(|shard| shard.lock().unwrap().entries.len()).sum();
        assert!(entries > 0 && entries * ENTRY_BYTES <= SHARDS * SHARD_BYTES_MAX, "{entries}");
    }
}
