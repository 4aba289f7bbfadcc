//! Plants a deliberate bug for one run.

use quorate_bugs::{Bug, plant};

/// Calls `act` with `bug` planted on this thread. The bug is gone afterwards, also after a panic.
///
/// # Errors
/// If this build has no deliberate bugs.
pub fn with_bug<T>(bug: Option<Bug>, act: impl FnOnce() -> T) -> anyhow::Result<T> {
    struct Planted;
    impl Drop for Planted {
        fn drop(&mut self) {
            // Every build can plant nothing.
            let _ = plant(None);
        }
    }
    plant(bug).map_err(anyhow::Error::msg)?;
    let _planted = Planted;
    Ok(act())
}
