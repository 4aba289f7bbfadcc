//! Saves a daemon's *steady clock* in its data folder. That clock follows the wall clock, but ignores a
//! sudden step for a while. Saving it keeps a restart from accepting such a step early.

use quorate_clock::{self as clock, SteadyState};
use quorate_limiter::Core;
use quorate_os::durable;
use quorate_store::AnyStore;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const FILE: &str = "clock.json";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The pause after a write that failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Serialize, Deserialize)]
struct SavedClocks {
    boot: Option<u128>,
    clock: SteadyState,
}

/// Resumes the steady clock that an earlier daemon has saved since the machine booted, and returns the task
/// that keeps saving it. When an operator sets cluster time back, that task also tells the store's accounts
/// of spent tokens.
pub fn restore_and_keep_saving(
    core: Arc<Core>,
    store: AnyStore,
    data_dir: &Path,
) -> impl Future<Output = ()> + use<> {
    let (path, boot, steady) = (data_dir.join(FILE), clock::boot_id(), core.time().steady_clock());
    let found =
        std::fs::read(&path).ok().and_then(|bytes| serde_json::from_slice::<SavedClocks>(&bytes).ok());
    let mut set_backs = found.as_ref().map_or(0, |found| found.clock.set_backs());
    let mut saved = found.filter(|found| boot.is_some() && found.boot == boot).map(|found| found.clock);
    match saved {
        Some(state) => steady.resume(state),
        None => steady.reset_if_time_was_set_back(set_backs),
    }
    async move {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let state = steady.state();
            if state.set_backs() != set_backs {
                let is_set_back = core.time().set_backs() == state.set_backs();
                let Some(now) = core.time().now().filter(|_| is_set_back) else { continue };
                let accounts = match &store {
                    AnyStore::Memory(store) => store.accounts(),
                    AnyStore::Redis(store) => store.accounts(),
                };
                accounts.inspect(|accounts| accounts.set_back(now));
                set_backs = state.set_backs();
            }
            if saved.is_some_and(|saved| saved.is_like(&state)) {
                continue;
            }
            let path = path.clone();
            let write =
                move || durable::replace(&path, &serde_json::to_vec(&SavedClocks { boot, clock: state })?);
            if let Ok(Err(error)) = tokio::task::spawn_blocking(write).await {
                quorate_logging::debug!(%error, "the wall clock's offset cannot be saved");
                tokio::time::sleep(RETRY_INTERVAL).await;
            } else {
                saved = Some(state);
            }
        }
    }
}
