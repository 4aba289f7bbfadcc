//! How much the lease loop and its parts do at a time, and how soon they try again.

use quorate_quota::amount::Micros;
use quorate_quota::lease_times::LOOP_PAUSE_MAX;
use std::time::Duration;

/// The least time between two batches of lease planning, so that concurrent demand shares a proposal.
pub const ROUND_GAP: Micros = Micros::millis(10);
/// The most buckets that one iteration of the lease loop plans or installs. The rest wait for the next.
pub const ROUND_MAX: usize = 512;
/// The most buckets per store call, because the store serves no requests during the call.
pub const STORE_BATCH_MAX: usize = 64;
/// The retry interval for an operation that has not taken effect.
pub const RETRY_INTERVAL: Micros = LOOP_PAUSE_MAX;
/// The retry interval for a failed store call that shrinks or installs a lease.
pub const RETRY_STORE: Micros = Micros::millis(20);
/// The timeout of a proposal.
pub const PROPOSE_WITHIN: Duration = Duration::from_secs(3);

/// When something last happened, if ever, on the daemon's monotonic clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct LastOccurrence(Option<Micros>);

impl LastOccurrence {
    pub fn set(&mut self, now: Micros) {
        self.0 = Some(now);
    }

    #[must_use]
    pub fn is_within(self, span: Micros, now: Micros) -> bool {
        self.0.is_some_and(|at| now < at + span)
    }

    /// Counts an attempt and returns true, unless the last one was within [`RETRY_INTERVAL`].
    pub fn retry(&mut self, now: Micros) -> bool {
        let is_due = !self.is_within(RETRY_INTERVAL, now);
        if is_due {
            self.set(now);
        }
        is_due
    }
}
