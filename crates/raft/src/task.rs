//! Spawns a node's tasks: on tokio or, in the simulation, on the region's simulated host.

use super::sim::host::{current_host, is_simulated_outside_raft, run_on};
use std::io;

/// At this niceness, background work gets about a tenth of a contended core.
#[cfg(target_os = "linux")]
const NICENESS: i32 = 10;

/// Spawns a detached task.
pub(super) fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(on_current_host(task));
}

/// Prepares a task for a `JoinSet`, by binding it to the caller's simulated host, if any. The task is boxed,
/// so that tokio's generic task code is compiled only once.
pub(super) fn on_current_host(
    task: impl Future<Output = ()> + Send + 'static,
) -> futures::future::BoxFuture<'static, ()> {
    if let Some(host) = current_host() {
        return run_on(&host, task);
    }
    Box::pin(task)
}

/// Runs blocking work off the runtime. Fails if the work panics or is cancelled.
pub(super) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    if has_waited_for_simulated_disk().await {
        return Ok(work());
    }
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)
}

/// Runs long work on its own low-priority thread, so that requests come first when all cores are busy.
pub(super) async fn in_background<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    if has_waited_for_simulated_disk().await {
        return Ok(work());
    }
    let (done, result) = tokio::sync::oneshot::channel();
    let work = move || {
        // On Linux this affects only the calling thread. Elsewhere it would affect the whole process.
        #[cfg(target_os = "linux")]
        let _ = rustix::process::nice(NICENESS);
        // The caller may have stopped waiting.
        let _ = done.send(work());
    };
    std::thread::Builder::new().name("background".into()).spawn(work)?;
    result.await.map_err(io::Error::other)
}

/// In the simulation, waits for one disk sync and returns `true`: the caller then runs its work inline.
/// Returns `false` outside the simulation.
async fn has_waited_for_simulated_disk() -> bool {
    if is_simulated_outside_raft() {
        return true;
    }
    let Some(host) = current_host() else { return false };
    tokio::time::sleep(host.sync_latency()).await;
    true
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use rustix::process::getpriority_process;

    #[tokio::test]
    async fn only_the_background_thread_gets_a_lower_priority() {
        let own_niceness = getpriority_process(None).unwrap();
        let background_niceness = in_background(|| getpriority_process(None).unwrap()).await.unwrap();
        assert_eq!(background_niceness, (own_niceness + NICENESS).min(19));
        assert_eq!(getpriority_process(None).unwrap(), own_niceness);
        assert!(in_background(|| panic!("on purpose")).await.map(|()| "done").is_err());
    }
}
