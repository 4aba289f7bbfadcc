//! Counts *gaps*: the occasions on which a daemon of the region may have lost billable usage. Each must be
//! recorded in the Raft log.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// How many gaps in usage were found, and how many of them the Raft log has recorded. Gaps are numbered from
/// 1, and one log entry covers all gaps up to a number.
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

    /// The number of the newest gap, if the Raft log has not recorded it yet.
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
