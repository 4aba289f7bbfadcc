//! Replaces a Raft leader that stays slow.

use super::health::LATE_LEASES_DEGRADE_AFTER;
use super::member::MemberDaemon;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The shortest pause after a handover of leadership. It doubles with each further handover, in case they do
/// not help.
const PAUSE_MIN: Duration = Duration::from_secs(60);
const PAUSE_MAX: Duration = Duration::from_secs(1_800);

pub async fn run(daemon: Arc<MemberDaemon>) {
    let mut progress = daemon.progress().clone();
    let (mut pause, mut handed_over) = (PAUSE_MIN, None::<Instant>);
    while progress.wait_for(|progress| progress.is_slow).await.is_ok() {
        let recovery = async { progress.wait_for(|progress| !progress.is_slow).await.is_ok() };
        match timeout(LATE_LEASES_DEGRADE_AFTER, recovery).await {
            Ok(true) => continue,
            // The lease loop has ended.
            Ok(false) => return,
            Err(_) => {}
        }
        match daemon.raft().replace_slow_leader().await {
            Ok(Some((from, to))) => {
                quorate_logging::warn!(%from, %to, "the leader stayed slow, and has handed over");
                let is_repeated =
                    handed_over.replace(Instant::now()).is_some_and(|at| at.elapsed() < PAUSE_MAX * 2);
                pause = if is_repeated { (pause * 2).min(PAUSE_MAX) } else { PAUSE_MIN };
                sleep(pause).await;
            }
            Ok(None) => {}
            Err(error) => quorate_logging::info!(%error, "the slow leader has not confirmed a handover"),
        }
    }
}
