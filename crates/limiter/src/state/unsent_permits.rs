//! The permits that were acquired, renewed or released while the store failed, in bounded memory.
//!
//! A *permit* is one slot of a concurrency limit. The *store* is the region's Redis, or its in-memory
//! substitute.
//!
//! Each permit has one *note*, which says what its holder did last. A note ends when the permit would have
//! expired.

use crate::lock;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::counted::PermitId;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::Notify;

/// The most permits whose changes are queued for the store. Beyond that, a held permit is counted only from
/// its next renewal, and a released one stays in the store until it expires.
const NOTES_MAX: usize = 100_000;
/// A release is sent to the store again after this time, and then at intervals that grow fourfold. It is
/// repeated because another daemon's note that the permit is held may arrive after it.
const REPEAT_AFTER: Micros = Micros::millis(200);

pub type PermitKey = (BucketId, PermitId);

/// The last thing that a permit's holder did while the store was down. Times are on the daemon's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnsentPermit {
    pub policy: u32,
    pub cost: Tokens,
    /// Whether the permit is held, and not released.
    pub is_held: bool,
    /// When the permit would have expired, after which the note is dropped.
    pub until: Micros,
    /// Set once this note has reached the store: when to send it again, and the interval that leads to that
    /// time.
    repeat: Option<(Micros, Micros)>,
}

impl UnsentPermit {
    pub fn new(policy: u32, cost: Tokens, is_held: bool, until: Micros) -> Self {
        Self { policy, cost, is_held, until, repeat: None }
    }
}

#[derive(Debug, Default)]
pub struct UnsentPermits {
    /// Whether `notes` has any entry. It lets requests skip the lock.
    has_any: AtomicBool,
    notes: Mutex<BTreeMap<PermitKey, UnsentPermit>>,
    has_grown: Notify,
}

impl UnsentPermits {
    pub fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Relaxed)
    }

    /// Resolves once there is a note.
    pub async fn any(&self) {
        while !self.has_any() {
            self.has_grown.notified().await;
        }
    }

    pub fn contains(&self, key: &PermitKey) -> bool {
        self.has_any() && lock(&self.notes).contains_key(key)
    }

    pub fn insert(&self, key: PermitKey, note: UnsentPermit) {
        let mut notes = lock(&self.notes);
        if notes.len() < NOTES_MAX || notes.contains_key(&key) {
            notes.insert(key, note);
            self.has_any.store(true, Ordering::Relaxed);
            self.has_grown.notify_one();
        }
    }

    /// Up to `count` of a bucket's notes that have not reached the store yet.
    pub fn of_bucket(&self, bucket: BucketId, count: usize) -> Vec<(PermitKey, UnsentPermit)> {
        let notes = lock(&self.notes);
        let own = notes.range((bucket, PermitId([0; 16]))..=(bucket, PermitId([u8::MAX; 16])));
        own.filter(|(_, note)| note.repeat.is_none()).take(count).map(|(key, note)| (*key, *note)).collect()
    }

    /// Reads the next `count` notes that follow the key `after`, and drops the expired ones. Returns the
    /// notes that are due to be sent, and the cursor for the next call, which is `None` at the end.
    pub fn page(
        &self,
        after: Option<PermitKey>,
        count: usize,
        now: Micros,
    ) -> (Vec<(PermitKey, UnsentPermit)>, Option<PermitKey>) {
        let mut notes = lock(&self.notes);
        let rest = notes.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        let mut page: Vec<_> = rest.take(count).map(|(key, note)| (*key, *note)).collect();
        let last = page.last().filter(|_| page.len() == count).map(|(key, _)| *key);
        for (key, _) in page.extract_if(.., |(_, note)| note.until <= now) {
            notes.remove(&key);
        }
        self.has_any.store(!notes.is_empty(), Ordering::Relaxed);
        page.retain(|(_, note)| note.repeat.is_none_or(|(due, _)| due <= now));
        (page, last)
    }

    /// Removes a note that the store has received, or schedules the repeat of a release. A newer note that
    /// has replaced it meanwhile stays.
    pub fn sent(&self, key: PermitKey, note: UnsentPermit, now: Micros) {
        let mut notes = lock(&self.notes);
        let Some(known) = notes.get_mut(&key).filter(|known| **known == note) else { return };
        let pause = note.repeat.map_or(REPEAT_AFTER, |(_, pause)| pause.mul_div(4, 1));
        if note.is_held || note.until <= now + pause {
            notes.remove(&key);
            self.has_any.store(!notes.is_empty(), Ordering::Relaxed);
        } else {
            known.repeat = Some((now + pause, pause));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_replaces_a_hold_in_flight_and_is_repeated_until_the_permit_would_have_ended() {
        let (unsent, key) = (UnsentPermits::default(), (BucketId([1; 16]), PermitId([2; 16])));
        let [held, released] =
            [true, false].map(|is| UnsentPermit::new(0, Tokens::whole(1), is, Micros::seconds(10)));
        unsent.insert(key, held);
        unsent.insert(key, released);
        unsent.sent(key, held, Micros::ZERO);
        assert_eq!(unsent.of_bucket(key.0, 9), [(key, released)]);
        let mut times = Vec::new();
        for now in (0..200).map(|tenths| Micros::millis(100 * tenths)) {
            for (key, note) in unsent.page(None, 9, now).0 {
                unsent.sent(key, note, now);
                times.push(now.ceil_millis());
            }
            assert_eq!(unsent.of_bucket(key.0, 9), []);
        }
        assert_eq!((times, unsent.has_any()), (vec![0, 200, 1_000, 4_200], false));
    }
}
