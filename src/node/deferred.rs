//! How long a stopping daemon waits for its store to take the deferred charges.

use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a working store gets to take the deferred charges, including the part of them that credit pays.
pub const SENT_WITHIN: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(40);

/// Waits until nothing is pending, or for `grace`. A store that comes back within that time gets
/// [`SENT_WITHIN`] from its return.
pub async fn await_sent(grace: Duration, is_pending: impl Fn() -> bool, is_store_down: impl Fn() -> bool) {
    let (deadline, mut down_at) = (Instant::now() + grace, None);
    while is_pending() {
        let (now, is_down) = (Instant::now(), is_store_down());
        let is_catching_up = !is_down && down_at.is_some_and(|at| now < at + SENT_WITHIN);
        if now >= deadline && !is_catching_up {
            return;
        }
        down_at = is_down.then_some(now).or(down_at);
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_store_that_comes_back_late_still_gets_the_charges() {
        // The seconds at which the store is back, at which it has all charges, and at which the wait ends.
        for (back, sent, ends) in [(0, 1, 1), (0, 99, 8), (7, 10, 10), (7, 99, 11), (99, 99, 8)] {
            let began = Instant::now();
            let is_before = |second| began.elapsed() < Duration::from_secs(second);
            await_sent(Duration::from_secs(8), || is_before(sent), || is_before(back)).await;
            assert!(began.elapsed().abs_diff(Duration::from_secs(ends)) < 3 * POLL_INTERVAL, "{back} {sent}");
        }
    }
}
