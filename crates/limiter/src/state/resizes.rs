//! A queue of *resizes* to propose to the pool. A resize is a new quota for one bucket, which an Envoy
//! descriptor has brought as its limit override.

use crate::lock;
use quorate_clock as clock;
use quorate_pool::Resize;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use std::collections::BTreeMap;
use std::sync::Mutex;

/// The most resizes that are queued, and the most that are remembered as recently proposed.
const RESIZES_MAX: usize = 4_096;
/// The same quota is not proposed again within this time.
const REPEAT_AFTER: Micros = Micros::seconds(1);

#[derive(Debug, Default)]
pub struct Resizes(Mutex<ResizeQueue>);

#[derive(Debug, Default)]
struct ResizeQueue {
    due: Vec<Resize>,
    /// For each recently resized bucket: the proposed quota, and when that may be proposed again.
    recent: BTreeMap<BucketId, (u64, Micros)>,
}

impl Resizes {
    /// Queues a new quota for the pool, unless it was proposed just before. Returns false if the queue is
    /// full.
    pub fn add(&self, resize: Resize) -> bool {
        let (mut queue, now) = (lock(&self.0), clock::now());
        if queue
            .recent
            .get(&resize.bucket)
            .is_some_and(|&(quota, until)| quota == resize.quota && now < until)
        {
            return true;
        }
        if queue.recent.len() >= RESIZES_MAX {
            queue.recent.retain(|_, (_, until)| now < *until);
        }
        let has_room = queue.recent.len().max(queue.due.len()) < RESIZES_MAX;
        if has_room {
            queue.recent.insert(resize.bucket, (resize.quota, now + REPEAT_AFTER));
            queue.due.push(resize);
        }
        has_room
    }

    pub fn are_due(&self) -> bool {
        !lock(&self.0).due.is_empty()
    }

    pub fn take(&self) -> Vec<Resize> {
        std::mem::take(&mut lock(&self.0).due)
    }
}
