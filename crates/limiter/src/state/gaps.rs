//! Counts the gaps, the occasions on which a daemon of the region may have lost usage, until the log knows of
//! them.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// How many gaps were found, and how many the log knows of. Gaps are numbered from 1, and one report tells
/// the log of all up to a number.
#[derive(Debug, Default)]
pub struct FoundGaps {
    found: AtomicU64,
    logged: AtomicU64,
}

impl FoundGaps {
    /// Records a gap, and returns its number.
    pub fn add(&self) -> u64 {
        self.found.fetch_add(1, SeqCst) + 1
    }

    #[must_use]
    pub fn found(&self) -> u64 {
        self.found.load(SeqCst)
    }

    /// The number of the last gap, unless the log knows of it.
    #[must_use]
    pub fn unlogged(&self) -> Option<u64> {
        Some(self.found()).filter(|last| !self.is_logged(*last))
    }

    #[must_use]
    fn is_logged(&self, number: u64) -> bool {
        number <= self.logged.load(SeqCst)
    }

    pub fn set_logged(&self, up_to: u64) {
        self.logged.fetch_max(up_to, SeqCst);
    }
}
