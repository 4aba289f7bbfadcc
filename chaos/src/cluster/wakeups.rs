//! Detects an overloaded machine. If the harness wakes late, or threads queue for the cores, the daemons'
//! timing proves nothing.

use super::sync::lock;
use quorate_checks::oracle::LateWakeups;
use quorate_quota::amount::Micros;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

const SLEEP: Duration = Duration::from_millis(10);
const COUNT_EVERY: Duration = Duration::from_millis(500);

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
        let monitor = Arc::clone(&wakeups);
        tasks.spawn(async move {
            let mut sum = 0;
            for samples in 1..u64::MAX {
                tokio::time::sleep(COUNT_EVERY).await;
                let Some((running, cores)) =
                    std::fs::read_to_string("/proc/stat").ok().and_then(|all| load(&all))
                else {
                    return;
                };
                sum += running;
                lock(&monitor.0).queue = sum / (samples * cores);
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

/// The threads that are ready to run, and the cores, by Linux's `/proc/stat`.
fn load(stat: &str) -> Option<(u64, u64)> {
    let running = stat.lines().find_map(|line| line.strip_prefix("procs_running "))?.parse().ok()?;
    let cores = stat.lines().filter(|line| line.starts_with("cpu") && !line.starts_with("cpu ")).count();
    (cores > 0).then_some((running, cores as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_queue_for_the_cores_is_overload_without_any_late_wakeup() {
        assert_eq!(load("cpu  9 9\ncpu0 4 4\ncpu1 5 5\nprocs_running 16\nprocs_blocked 0\n"), Some((16, 2)));
        assert_eq!(
            [2, 8].map(|queue| LateWakeups { queue, ..LateWakeups::default() }.too_busy()),
            [false, true]
        );
    }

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
        assert!(!LateWakeups { queue: 0, ..late_wakeups }.too_busy(), "one late wakeup is not overload");
    }
}
