//! A region's usage accounting: reports the usage that its store has counted to the Raft log, and checks the
//! *books*, that each bucket's balance and usage add up to its limit.
//!
//! It has no task of its own. The lease loop owns an [`Accounting`], and calls [`Accounting::step`] after
//! every event. The accounting calls back into the loop through [`Leases`].
//!
//! | file | job |
//! | --- | --- |
//! | `reports.rs` | moves counts from the store to the log, one report at a time |
//! | `reports/pace.rs` | times and sizes the reports |
//! | `reports/copies.rs` | keeps on disk the counts that the log cannot take yet |
//! | `reports/estimates.rs` | reports open estimates |
//! | `reports/ended.rs` | deletes the store's keys of final windows |
//! | `reports/erasure.rs` | deletes the counts of erased customers |
//! | `reports/recount.rs` | reports again what a restored backup lacks |
//! | `reports/gaps.rs` | reports the times for which usage may be missing |
//! | `reports/last_totals.rs` | recovers the counts that a store has lost |
//! | `reports/of_replicas.rs` | keeps what the member knows of its replicas' usage |
//! | `books.rs` | checks each bucket against its usage, and has the pool correct it |

mod books;
mod reports;

pub use books::{StoreBalance, read_buckets};
pub use reports::{ANSWERED_WITHIN, ReplicaUsage, UsageReports};

use books::Reconciler;
use quorate_clock as clock;
use quorate_limiter::demand::BucketDemand;
use quorate_pool::Op;
use quorate_quota::amount::Micros;
use quorate_raft::Log;
use quorate_region::Region;
use quorate_store::RegionStore;
use reports::GapReports;
use std::sync::Arc;
use std::time::Duration;

/// What the check of buckets against their usage needs of the lease loop.
pub trait Leases {
    /// Whether the loop is overloaded, so that background work should wait.
    fn is_behind(&self, now: Micros) -> bool;

    /// Has the loop send a lease request for this bucket, unless one is in flight.
    fn renew(&mut self, demand: Arc<BucketDemand>, now: Micros);
}

/// One region's usage accounting: its reports of usage, its reports of times for which usage may be missing,
/// and the check of its buckets against their usage.
#[derive(Default)]
pub struct Accounting {
    pub reports: UsageReports,
    gaps: GapReports,
    reconciler: Reconciler,
}

impl Accounting {
    /// Does the work that is due. Calls `propose` with the operations of each proposal as soon as they are
    /// ready.
    pub async fn step(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        leases: &mut impl Leases,
        now: Micros,
        mut propose: impl FnMut(Vec<Op>),
    ) {
        if let Some(report) = self.gaps.next(region, &mut self.reports, clock::now()).await {
            propose(vec![report]);
        }
        if let Some(report) = self.reports.next(region, clock::now()).await {
            propose(report);
        }
        self.reconciler.suspect(self.reports.take_settled_after_loss(), now);
        if let Some(op) = self.reconciler.next(region, leases, clock::now()).await {
            propose(vec![op]);
        }
    }

    /// The handle through which the task that serves the region's replicas reports on their usage.
    #[must_use]
    pub fn replica_usage(&self) -> Arc<ReplicaUsage> {
        Arc::clone(&self.gaps.replicas)
    }

    /// Whether a region that is leaving has reported all its usage to the log, or reported it as missing, and
    /// no more can come.
    pub async fn has_reported_all(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        now: Micros,
    ) -> bool {
        self.gaps.has_reported_all(region, &self.reports, now).await
    }

    /// Sends the last reports of a daemon that serves no more callers. Reports of missing usage go first, and
    /// reports of usage get the `time_left` after that.
    pub async fn finish(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        time_left: impl FnOnce() -> Duration,
    ) {
        self.gaps.finish(region, &mut self.reports).await;
        self.reports.finish(region, time_left()).await;
    }
}
