//! Spawns a node's tasks: on tokio or, with `cfg(sim)`, on the region's simulated host.

#[cfg(not(sim))]
use std::io;

/// At this niceness, background work gets about a tenth of a contended core.
#[cfg(all(target_os = "linux", not(sim)))]
const NICENESS: i32 = 10;

/// Spawns a detached task.
pub(super) fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(on_current_host(task));
}

/// Prepares a task for a `JoinSet`. Outside the simulation it is only boxed, so that tokio's code for a task
/// is compiled once for all.
#[cfg(not(sim))]
pub(super) fn on_current_host(
    task: impl Future<Output = ()> + Send + 'static,
) -> futures::future::BoxFuture<'static, ()> {
    Box::pin(task)
}

/// Runs blocking work off the runtime. Fails if the work panics or is cancelled.
#[cfg(not(sim))]
pub(super) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)
}

/// Runs long work on its own low-priority thread, so that requests come first when all cores are busy.
#[cfg(not(sim))]
pub(super) async fn in_background<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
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

#[cfg(sim)]
pub(super) use simulated::{blocking, blocking as in_background, on_current_host};

#[cfg(sim)]
mod simulated {
    use crate::raft::sim::host::{current_host, is_simulated_outside_raft, run_on};
    use futures::future::Either;
    use std::io;

    /// Prepares a task for a `JoinSet` by binding it to the caller's host.
    pub fn on_current_host(
        task: impl Future<Output = ()> + Send + 'static,
    ) -> impl Future<Output = ()> + Send + 'static {
        match current_host() {
            Some(host) => Either::Left(run_on(&host, task)),
            None => Either::Right(task),
        }
    }

    /// Runs blocking work inline, after a simulated disk delay.
    pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        if is_simulated_outside_raft() {
            return Ok(work());
        }
        let Some(host) = current_host() else {
            return tokio::task::spawn_blocking(work).await.map_err(io::Error::other);
        };
        tokio::time::sleep(host.sync_latency()).await;
        Ok(work())
    }
}

#[cfg(all(test, target_os = "linux", not(sim)))]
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
