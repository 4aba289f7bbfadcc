//! Delays a batch of requests for Redis while its worker thread is still reading requests, so that batches
//! get larger.
//!
//! A call costs Redis as much as half a dozen requests. So while a worker still has requests to read, a
//! shard's batch waits for them. A worker that has none sends at once: no batch ever waits for a timer.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A batch of this many requests waits no longer.
const BATCH_SIZE_ENOUGH: usize = 32;
/// A batch stops waiting once the worker has queued this many requests for all shards together.
const ARRIVALS_MAX: usize = 192;

/// Counts the requests that one worker thread has queued, for all shards of Redis together.
#[derive(Clone, Default)]
pub(super) struct Arrivals(Arc<AtomicUsize>);

impl Arrivals {
    pub(super) fn add(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    fn count(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

/// Decides for one shard whether its next batch waits.
pub(super) struct BatchDelay {
    arrivals: Arrivals,
    /// The worker's count of queued requests when the batch began to wait.
    began: Option<usize>,
}

impl BatchDelay {
    pub(super) fn new(arrivals: Arrivals) -> Self {
        Self { arrivals, began: None }
    }

    /// Yields to the worker's other tasks, and returns whether the batch should go on waiting. `size` returns
    /// the batch's number of requests after the yield.
    pub(super) async fn waits(&mut self, size: impl FnOnce() -> usize) -> bool {
        let before = self.arrivals.count();
        tokio::task::yield_now().await;
        let (began, now) = (self.began.take().unwrap_or(before), self.arrivals.count());
        let waits = now != before && size() < BATCH_SIZE_ENOUGH && now.wrapping_sub(began) < ARRIVALS_MAX;
        self.began = waits.then_some(began);
        waits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How often a batch of this `size` waits, if the worker queues 10 requests in each of its first `turns`.
    async fn waits(size: usize, turns: usize) -> usize {
        let arrivals = Arrivals::default();
        let (mut batch_delay, mut waits) = (BatchDelay::new(arrivals.clone()), 0);
        loop {
            let worker = async { (0..if waits < turns { 10 } else { 0 }).for_each(|_| arrivals.add()) };
            if !futures::future::join(batch_delay.waits(|| size), worker).await.0 {
                return waits;
            }
            waits += 1;
        }
    }

    #[tokio::test]
    async fn a_batch_waits_only_for_a_busy_worker_and_not_for_ever() {
        assert_eq!([waits(1, 0).await, waits(1, 3).await, waits(1, 999).await], [0, 3, 19]);
        assert_eq!(waits(BATCH_SIZE_ENOUGH, 999).await, 0);
    }
}
