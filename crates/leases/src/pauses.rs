//! Passes callers' pauses to the log, and the log's to the limiter.

use quorate_pool::Op;
use quorate_raft::Log;
use quorate_region::Region;
use quorate_store::RegionStore;

#[derive(Debug, Default)]
pub(super) struct PauseExchange {
    /// The revision of the pool's pauses that the limiter was last given.
    revision: u64,
}

impl PauseExchange {
    pub(super) fn next(&mut self, region: &Region<impl Log, impl RegionStore>) -> Option<Op> {
        let (core, pool) = (region.core(), region.pool());
        if std::mem::replace(&mut self.revision, pool.pauses_revision()) != self.revision {
            core.pauses().follow(pool.pauses().clone());
        }
        core.pauses().next_batch()?;
        let due = core.pauses().take_due(&core.active(), core.time().now());
        (!due.is_empty() && !core.link().is_cut_off()).then_some(Op::Pause(due))
    }
}
