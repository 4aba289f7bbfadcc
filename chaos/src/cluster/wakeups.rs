//! Detects an overloaded machine. If the harness wakes late, so do the daemons, and their timing proves
//! nothing.

use super::sync::lock;
use quorate_checks::oracle::LateWakeups;
use quorate_quota::amount::Micros;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

const SLEEP: Duration = Duration::from_millis(10);

/// Sleeps repeatedly and records how late it wakes.
#[derive(Debug, Default)]
pub struct WakeupMonitor(Mutex<LateWakeups>);

impl WakeupMonitor {
    pub fn spawn(tasks: &mut JoinSet<()>) -> Arc<Self> {
        let wakeups = Arc::<Self>::default();
        let monitor = Arc::clone(&wakeups);
        tasks.spawn(async move {
            loop {
                let began = Instant::now();
                tokio::time::sleep(SLEEP).await;
                monitor.record(Micros::from_duration(began.elapsed().saturating_sub(SLEEP)));
            }
        });
        wakeups
    }

    #[must_use]
    pub fn late_wakeups(&self) -> LateWakeups {
        *lock(&self.0)
    }

    fn record(&self, late: Micros) {
        lock(&self.0).add(late);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_blocked_thread_counts_as_a_late_wakeup() {
        let mut tasks = JoinSet::new();
        let wakeups = WakeupMonitor::spawn(&mut tasks);
        tokio::time::sleep(SLEEP).await;
        // The time passes at once, as it does for a thread that is blocked.
        tokio::time::advance(LateWakeups::LATE.to_duration() * 2).await;
        tokio::time::sleep(SLEEP).await;
        let late_wakeups = wakeups.late_wakeups();
        assert!(
            late_wakeups.late >= 1
                && late_wakeups.worst > LateWakeups::LATE
                && late_wakeups.lost > LateWakeups::LATE,
            "{late_wakeups:?}"
        );
        assert!(!late_wakeups.too_busy(), "one late wakeup is not overload");
    }
}
