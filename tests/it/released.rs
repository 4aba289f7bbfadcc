//! This build against what releases stored and answered. `tests/released/README.md` describes the inputs.

mod answers;
mod clients;
mod facts;
mod sales;
mod script;
mod stored;

/// The last release.
pub const RELEASE: &str = "0.7.0";
/// Its feature level.
pub const RELEASE_LEVEL: u32 = 10;
