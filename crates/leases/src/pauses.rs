//! Replicates *pauses*, by which a caller stops a bucket from admitting requests for a time. It proposes this
//! region's new pauses to the log, and gives the limiter those of all regions.

use quorate_pool::Op;
use quorate_raft::Log;
use quorate_region::Region;
use quorate_store::RegionStore;

/// Keeps the limiter's paused buckets in step with the pool's.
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
