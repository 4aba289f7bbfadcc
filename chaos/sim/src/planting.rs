//! Plants a deliberate bug for one run.
//!
//! Three plausible mistakes have no deliberate bug:
//!
//! - Counting a lease from a resent request. A retry is a new request with a new number, and the pool ignores
//!   a repeat.
//! - A new member that uses its reserve at once. Adding a member creates a policy version, so `raise-at-once`
//!   disables the rule for both.
//! - Accepting a lease request of any age, which is harmless. If the record still exists, its sequence number
//!   refuses the request. Otherwise the request returns nothing, and the pool counts a grant that no region
//!   reads.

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
