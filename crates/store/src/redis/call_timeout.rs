//! Decides when Redis has been silent for too long, without counting the daemon's own stalls.
//!
//! A daemon that gets no CPU sends late and reads late, and a Redis on the same host fares no better. So the
//! daemon checks several times during a timeout, and restarts the timeout if a check runs late. The timeout
//! also grows with the stalls of the last seconds, because the next stall may hit only Redis. Together these
//! add at most [`DAEMON_STALL_MAX`].

use super::timeouts::DAEMON_STALL_MAX;
use std::pin::pin;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How many times the daemon checks for its own stalls during one timeout.
const CHECKS: u32 = 4;
/// A timer that fires later than this shows that the daemon has stalled. Timers have a resolution of 1 ms.
const DELAY_MAX: Duration = Duration::from_millis(2);
/// The timeout grows by this multiple of the longest recent stall: a call waits for a CPU several times.
const STALL_FACTOR: u32 = 8;
/// How long a stall lengthens later timeouts.
const REMEMBERED_FOR: Duration = Duration::from_secs(5);

/// The longest recent stall of one thread, and when it ended.
#[derive(Default)]
pub(super) struct Stalls(Option<(Duration, Instant)>);

impl Stalls {
    /// Records the stall, if any, of a timer that was `due` and has fired `now`.
    pub(super) fn note(&mut self, due: Instant, now: Instant) {
        let delay = now.saturating_duration_since(due);
        if delay > DELAY_MAX.max(self.longest(now)) {
            self.0 = Some((delay, now));
        }
    }

    fn longest(&self, now: Instant) -> Duration {
        self.0.filter(|(_, at)| now < *at + REMEMBERED_FOR).map_or(Duration::ZERO, |(delay, _)| delay)
    }
}

/// The timeout of one call.
pub(super) struct CallTimeout {
    timeout: Duration,
    /// When the call was sent, or the daemon's last stall ended.
    listens_since: Instant,
    /// The latest time to which stalls can extend the timeout.
    busy_until: Instant,
    next_check: Instant,
}

impl CallTimeout {
    pub(super) fn new(timeout: Duration, now: Instant) -> Self {
        Self {
            timeout,
            listens_since: now,
            busy_until: now + timeout + DAEMON_STALL_MAX,
            next_check: now + timeout / CHECKS,
        }
    }

    pub(super) fn next_check(&self) -> Instant {
        self.next_check
    }

    /// Returns whether the call has timed out. Restarts the timeout if the daemon itself has stalled. Does
    /// nothing before `next_check`.
    pub(super) fn runs_out(&mut self, stalls: &Stalls, now: Instant) -> bool {
        let due = self.next_check;
        if now < due {
            return false;
        }
        self.next_check = now + self.timeout / CHECKS;
        if now > due + DELAY_MAX && due < self.busy_until {
            // However long the stall was, the answer gets one more check to be read.
            self.listens_since = now;
            return false;
        }
        let until =
            (self.listens_since + self.timeout + stalls.longest(now) * STALL_FACTOR).min(self.busy_until);
        if now < until {
            self.next_check = self.next_check.min(until);
        }
        now >= until
    }
}

/// Waits for the answer of a single call. `None` if it times out.
pub(super) async fn wait<T>(timeout: Duration, answer: impl Future<Output = T>) -> Option<T> {
    let (mut call_timeout, mut stalls) = (CallTimeout::new(timeout, Instant::now()), Stalls::default());
    let mut answer = pin!(answer);
    loop {
        if let Ok(answer) = timeout_at(call_timeout.next_check, &mut answer).await {
            return Some(answer);
        }
        stalls.note(call_timeout.next_check, Instant::now());
        if call_timeout.runs_out(&stalls, Instant::now()) {
            return None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// When a call of 20 ms times out, if its first checks run late by these milliseconds.
    fn gives_up_after(stalls: &mut Stalls, sent: Instant, delays: &[u64]) -> u128 {
        let (mut call_timeout, mut delays) =
            (CallTimeout::new(Duration::from_millis(20), sent), delays.iter());
        loop {
            let now = call_timeout.next_check + Duration::from_millis(*delays.next().unwrap_or(&0));
            stalls.note(call_timeout.next_check, now);
            if call_timeout.runs_out(stalls, now) {
                return (now - sent).as_millis();
            }
        }
    }

    #[test]
    fn stalls_do_not_count_as_silence() {
        let after = |delays: &[u64]| gives_up_after(&mut Stalls::default(), Instant::now(), delays);
        assert_eq!(after(&[1, 1]), 20);
        assert_eq!(after(&[0, 0, 0, 10]), 30 + 20 + 80);
        assert_eq!(after(&[0, 0, 0, 3_000]), 3_025, "an answer that waits in the socket is read");
        assert_eq!(after(&[45; 99]), 600, "a daemon that is always busy still gives up");
    }

    #[test]
    fn a_stall_is_remembered_for_seconds() {
        let (mut stalls, start) = (Stalls::default(), Instant::now());
        gives_up_after(&mut stalls, start, &[10]);
        let later =
            [1, 6].map(|seconds| gives_up_after(&mut stalls, start + Duration::from_secs(seconds), &[]));
        assert_eq!(later, [100, 20]);
    }
}
