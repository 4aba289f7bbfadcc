//! Remembers how policies apply to recent buckets, so that a customer's limit and window are worked out once.
//!
//! An entry depends only on the policies and customers in force, and on the window. It holds for one
//! [`Revision`] of those, so nothing needs to invalidate it.

use crate::limiter::policy::active::{ActivePolicy, Revision};
use crate::quota::bucket::BucketId;
use crate::quota::calendar::Window;
use crate::store::maps::ProcessKeyed;
use bytes::Bytes;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

const SHARDS: usize = 64;
/// 16 MiB in all. A full shard starts afresh.
const SHARD_BYTES_MAX: usize = 256 * 1_024;
/// The memory of an entry with its label, and of its own policy if it has one.
const ENTRY_BYTES: usize = 320;
const OWN_POLICY_BYTES: usize = 1_024;

/// A policy as it applies to one bucket.
#[derive(Debug)]
pub struct Resolution {
    /// The bucket's id without a window.
    pub name: BucketId,
    /// The policy with the bucket's own limit or layout, if that differs.
    pub own: Option<Arc<ActivePolicy>>,
    /// A quota's window, and its bucket.
    pub window: Option<(Window, BucketId)>,
    pub is_suspended: bool,
    /// Of the window's usage. The first request that needs it sets it.
    pub label: OnceLock<Bytes>,
}

#[derive(Debug)]
pub struct Resolutions([Mutex<Shard>; SHARDS]);

#[derive(Debug, Default)]
struct Shard {
    revision: u64,
    bytes: usize,
    entries: HashMap<(u32, BucketId), Arc<Resolution>, ProcessKeyed>,
}

impl Default for Resolutions {
    fn default() -> Self {
        Self(std::array::from_fn(|_| Mutex::default()))
    }
}

impl Resolutions {
    /// The entry of a policy's bucket, if its window `is_current`. Otherwise a new one from `work_out`.
    pub(in crate::limiter) fn get(
        &self,
        revision: &Revision,
        key: (u32, BucketId),
        is_current: impl FnOnce(Window) -> bool,
        work_out: impl FnOnce() -> Option<Resolution>,
    ) -> Option<Arc<Resolution>> {
        let shard = &self.0[usize::from(key.1.0[1]) % SHARDS];
        let mut shard = shard.lock().unwrap_or_else(PoisonError::into_inner);
        if shard.revision == revision.number()
            && let Some(known) = shard.entries.get(&key)
            && known.window.is_none_or(|(window, _)| is_current(window))
        {
            return Some(Arc::clone(known));
        }
        let new = Arc::new(work_out()?);
        let bytes = ENTRY_BYTES + if new.own.is_some() { OWN_POLICY_BYTES } else { 0 };
        if shard.revision != revision.number() || shard.bytes + bytes > SHARD_BYTES_MAX {
            shard.entries.clear();
            (shard.revision, shard.bytes) = (revision.number(), 0);
        }
        shard.bytes += bytes;
        shard.entries.insert(key, Arc::clone(&new));
        Some(new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quota::amount::Micros;

    /// Asks for the bucket `number` in this second. Returns whether it was worked out.
    fn misses(all: &Resolutions, revision: &Revision, number: u32, second: i64) -> bool {
        let mut name = BucketId([0; 16]);
        name.0[..4].copy_from_slice(&number.to_le_bytes());
        let (start, mut has_missed) = (Micros::seconds(second), false);
        let work_out = || {
            has_missed = true;
            let window = Some((Window { start, end: start + Micros::seconds(1) }, name));
            Some(Resolution { name, own: None, window, is_suspended: false, label: OnceLock::new() })
        };
        all.get(revision, (1, name), |window| window.start == start, work_out);
        has_missed
    }

    #[test]
    fn an_entry_holds_for_one_revision_and_window() {
        let (all, first) = (Resolutions::default(), Revision::default());
        let copy = first.clone();
        let asked = [(&first, 0), (&first, 0), (&first, 1), (&first, 1), (&copy, 1), (&copy, 1)];
        let missed = asked.map(|(revision, second)| misses(&all, revision, 7, second));
        assert_eq!(missed, [true, false, true, false, true, false]);
    }

    #[test]
    fn a_flood_of_buckets_stays_within_the_memory() {
        let (all, revision) = (Resolutions::default(), Revision::default());
        assert!((0..200_000).all(|number| misses(&all, &revision, number, 0)));
        let entries: usize = all.0.iter().map(|shard| shard.lock().unwrap().entries.len()).sum();
        assert!(entries > 0 && entries * ENTRY_BYTES <= SHARDS * SHARD_BYTES_MAX, "{entries}");
    }
}
