//! The deadline of a graceful shutdown. A daemon without a disk waits until then for Redis to take its
//! deferred charges.

use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The time from the stop signal to the deadline. The supervisors in `deploy` allow at least 30 s, which
/// leaves a few seconds for the exit.
const DEADLINE_AFTER_SIGNAL: Duration = Duration::from_secs(25);
/// The least time from the end of `drain_wait` to the deadline. systemd and the Helm chart allow at least 20
/// s.
const DEADLINE_AFTER_DRAIN_WAIT: Duration = Duration::from_secs(15);
/// How long a stopping member (a region's main daemon) waits for Redis to take its deferred charges. This is
/// short, since it can save the rest to disk and still has leases to return.
const MEMBER_CHARGES_WAIT: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(40);

/// The time at which a stopping daemon gives up on the charges that it has not sent to its store.
#[derive(Clone, Copy)]
pub struct StopDeadline(Instant);

impl StopDeadline {
    /// The deadline of a stop that begins now.
    pub fn new(drain_wait: Duration) -> Self {
        Self(Instant::now() + DEADLINE_AFTER_SIGNAL.max(drain_wait + DEADLINE_AFTER_DRAIN_WAIT))
    }

    pub fn remaining(self) -> Duration {
        self.0.saturating_duration_since(Instant::now())
    }

    /// Waits until no deferred charge is pending, or until the deadline. A member waits only briefly.
    pub async fn await_charges_sent(self, is_member: bool, is_pending: impl Fn() -> bool) {
        let until = if is_member { Instant::now() + MEMBER_CHARGES_WAIT } else { self.0 };
        while is_pending() && Instant::now() < until {
            sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stops a daemon whose store has all charges `sent` seconds after the signal. Returns the seconds at
    /// which the wait for them ends, and at which the deadline lies for the later steps.
    async fn stop(is_member: bool, drain_wait: u64, sent: u64) -> (u64, u64) {
        let (began, drain_wait) = (Instant::now(), Duration::from_secs(drain_wait));
        let deadline = StopDeadline::new(drain_wait);
        sleep(drain_wait).await;
        deadline.await_charges_sent(is_member, || began.elapsed().as_secs() < sent).await;
        (began.elapsed().as_secs(), (began.elapsed() + deadline.remaining()).as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn a_replica_sends_its_charges_if_the_store_returns_before_the_deadline() {
        for sent in [0, 1, 10, 24] {
            assert_eq!(stop(false, 0, sent).await, (sent, 25));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_store_that_stays_away_delays_the_stop_only_once() {
        for (drain_wait, deadline) in [(0, 25), (10, 25), (60, 75)] {
            assert_eq!(stop(false, drain_wait, 999).await, (deadline, deadline));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_keeps_its_time_for_returning_leases() {
        assert_eq!(stop(true, 2, 999).await, (6, 25));
    }
}
