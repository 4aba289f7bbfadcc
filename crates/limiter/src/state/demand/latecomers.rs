//! Detects requests that begin to wait for a lease just after the lease loop has sampled their bucket's
//! demand.
//!
//! The *lease loop* is the background task that leases tokens from the pool.
//!
//! The lease loop has a thread of its own. A request may begin to wait after the loop has sampled its bucket,
//! and before the loop says that no lease is coming. That decision has not considered the request.

use std::sync::atomic::{AtomicU8, Ordering::SeqCst};

/// State: the lease loop has sampled the bucket's demand, and has not yet said that no lease is coming.
const SAMPLED: u8 = 1;
/// State: a request has begun to wait since the lease loop's last sample.
const LATE: u8 = 2;
/// State: the lease loop has taken a new sample that includes the late request, and has yet to decide on it.
const RESAMPLED: u8 = 3;

/// A state machine that says whether the lease loop has overlooked a waiting request.
#[derive(Debug, Default)]
pub(super) struct Latecomers(AtomicU8);

impl Latecomers {
    /// Notes that the lease loop takes a sample. Call this before the waiting requests are counted.
    pub(super) fn note_sample(&self) {
        self.change(|state| Some(if state == LATE { RESAMPLED } else { SAMPLED }));
    }

    /// Notes that a request has begun to wait. Call this once it counts as waiting.
    pub(super) fn note_wait(&self) {
        self.change(|state| matches!(state, SAMPLED | RESAMPLED).then_some(LATE));
    }

    pub(super) fn note_idle(&self) {
        self.change(|state| (state != LATE).then_some(0));
    }

    pub(super) fn has_any(&self) -> bool {
        matches!(self.0.load(SeqCst), LATE | RESAMPLED)
    }

    fn change(&self, next: impl FnMut(u8) -> Option<u8>) {
        let _ = self.0.fetch_update(SeqCst, SeqCst, next);
    }
}
