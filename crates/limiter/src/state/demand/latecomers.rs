//! Detects requests that begin to wait too late for the lease loop's sample.
//!
//! The lease loop has a thread of its own. A request may begin to wait after the loop has sampled its bucket,
//! and before the loop says that no lease is coming. That decision has not considered the request.

use std::sync::atomic::{AtomicU8, Ordering::SeqCst};

/// The loop has taken a sample, and has not yet made the bucket idle.
const SAMPLED: u8 = 1;
/// A request has begun to wait since the loop's last sample.
const LATE: u8 = 2;
/// The late request is in a newer sample, on which the loop has yet to decide.
const RESAMPLED: u8 = 3;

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
