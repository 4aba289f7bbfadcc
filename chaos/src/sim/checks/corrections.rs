//! Checks of corrections, by which an operator sets how many tokens a bucket has left.
//!
//! - C1: a correction hands out at most the stated amount plus the overshoot, to the pool and the regions
//!   together.
//! - C2: a region fills its bucket at most once for each correction, and only to the level that the log gave
//!   it.
//!
//! The checks of token buckets and of quotas allow for the tokens that corrections create.

use super::meter::show;
use crate::sim::lock::lock;
use crate::sim::store::spent::Fill;
use crate::sim::violation::Violation;
use quorate::pool::{Pool, SetBucket};
use quorate::quota::amount::{Micros, Tokens};
use quorate::quota::bucket::BucketId;
use quorate::quota::policy::RegionName;
use std::collections::BTreeMap;
use std::sync::Mutex;

/// Follows the committed corrections and the regions' fills.
#[derive(Debug, Default)]
pub struct CorrectionChecker(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// The levels to which a region may still fill a bucket.
    unused: BTreeMap<(BucketId, RegionName), Vec<Tokens>>,
    accepted: u64,
    violation: Option<Violation>,
}

impl CorrectionChecker {
    /// Records a correction that left the pool as `after`, and checks C1.
    pub fn accepted(&self, now: Micros, set: &SetBucket, after: &Pool) {
        let (policy, bucket) = (set.reset.policy, set.reset.bucket);
        let (Some(reset), Some(division)) = (after.reset(&bucket), after.division(policy)) else { return };
        let mut inner = lock(&self.0);
        inner.accepted += 1;
        let (mut given, mut allowed) = (Tokens::ZERO, set.left.unwrap_or(division.burst));
        // A quota's pool also covers debts, so Q1 judges its part.
        if division.pooled && set.start.is_none() {
            given += after.free(policy, bucket, after.raft_time());
        }
        for member in after.members() {
            let Some(level) = reset.pending_for(member.id) else { continue };
            given += level;
            allowed += after.usable_reserve(policy, member.id).unwrap_or_default().overdraft;
            inner.unused.entry((bucket, member.name)).or_default().push(level);
        }
        if given > allowed {
            let message = format!("C1: a correction hands out {} of {}: {set:?}", show(given), show(allowed));
            inner.violation.get_or_insert(Violation { at: now, message });
        }
    }

    /// Checks C2. A fill that the store certainly did not run may be sent again.
    pub fn filled(&self, now: Micros, region: &RegionName, fill: &Fill) {
        let mut inner = lock(&self.0);
        let unused = inner.unused.entry((fill.bucket, region.clone())).or_default();
        if fill.is_refused {
            unused.push(fill.level);
        } else if let Some(at) = unused.iter().position(|level| *level == fill.level) {
            unused.swap_remove(at);
        } else {
            let message = format!("C2: {region} fills a bucket to {} without a correction", show(fill.level));
            inner.violation.get_or_insert(Violation { at: now, message });
        }
    }

    /// The corrections that the pool has accepted.
    #[must_use]
    pub fn count(&self) -> u64 {
        lock(&self.0).accepted
    }

    #[must_use]
    pub fn violation(&self) -> Option<Violation> {
        lock(&self.0).violation.clone()
    }
}
