//! What tests share: waiting for a condition, clocks, free ports, child processes and the repository's files.

pub mod clock;
pub mod ports;
pub mod process;
pub mod proxy;
pub mod repository;
pub mod step_clock;

use std::time::Duration;
use tokio::time::Instant;

/// A deadline that only a hang reaches, even on a machine that is many times slower than a laptop.
pub const HANG: Duration = Duration::from_secs(180);

/// The polling interval.
const POLL: Duration = Duration::from_millis(50);

/// Polls `condition` until it gives a value; panics with `what` and the last reason once `deadline` has
/// passed.
pub async fn eventually<T, F>(what: &str, deadline: Duration, mut condition: impl FnMut() -> F) -> T
where
    F: Future<Output = Result<T, String>>,
{
    let end = Instant::now() + deadline;
    loop {
        let why = match condition().await {
            Ok(value) => return value,
            Err(why) => why,
        };
        assert!(Instant::now() < end, "{what}: not within {deadline:?}: {why}");
        tokio::time::sleep(POLL).await;
    }
}

/// `Ok` if it holds, else the reason: for the conditions of [`eventually`].
pub fn hold(it_holds: bool, why: impl FnOnce() -> String) -> Result<(), String> {
    if it_holds { Ok(()) } else { Err(why()) }
}

/// Runs `work` with real sockets or files while Tokio's time stands still, so that no timeout ends it however
/// slow the machine is. Only `tokio::time::advance` moves the time, so `work` must not sleep. It needs a
/// runtime with one thread.
pub async fn untimed<T>(work: impl Future<Output = T>) -> T {
    // Paused time leaps to the next timer whenever the runtime is idle, unless a blocking task is running.
    let (_working, ended) = std::sync::mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || ended.recv_timeout(HANG));
    tokio::time::pause();
    let output = work.await;
    tokio::time::resume();
    output
}
