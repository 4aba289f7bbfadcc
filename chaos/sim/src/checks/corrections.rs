//! Checks of corrections, by which an operator sets how many tokens a bucket has left.
//!
//! - C1: a correction hands out at most the stated amount plus the overshoot, to the pool and the regions
//!   together.
//! - C2: a region fills its bucket at most once for each correction, and only to the level that the log gave
//!   it.
//!
//! The checks of token buckets and of quotas allow for the tokens that corrections create.

use super::meter::show;
use crate::lock::lock;
use crate::store::spent::Fill;
use crate::violation::Violation;
use quorate_pool::{Pool, SetBucket};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::policy::RegionName;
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
        // It hands out no slots, so W1 and W2 judge it.
        if after.leases_slots(policy) {
            return;
        }
        let has_customers = after.policies().any(|view| view.id == policy && view.policy.plans.is_some());
        let own = after.division_of(policy, bucket).filter(|_| has_customers);
        let whole = own.as_ref().map_or(division.burst, |own| own.burst);
        let (mut given, mut allowed) = (Tokens::ZERO, set.left.unwrap_or(whole));
        // A quota's pool also covers debts, so Q1 judges its part.
        if division.pooled && set.start.is_none() {
            given += after.free(policy, bucket, after.raft_time());
        }
        for member in after.members() {
            let Some(level) = reset.pending_for(member.id) else { continue };
            given += level;
            let usual = after.limits().usable_reserve(policy, member.id).unwrap_or_default();
            allowed += own.as_ref().map_or(usual, |own| own.share(member.id.0.into())).overdraft;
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
        let exact = unused.iter().position(|level| *level == fill.level);
        // A share that has been lowered since is filled only to its new size.
        let larger = || unused.iter().position(|level| *level > fill.level).filter(|_| fill.is_full);
        if fill.is_refused {
            unused.push(fill.level);
        } else if let Some(at) = exact.or_else(larger) {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policies::base::base_policy;
    use quorate_pool::{Entry, FEATURE_LEVEL, Op, ResetBucket, Stamp};
    use quorate_quota::limit::{Limit, TokenBucket, Unit};
    use quorate_quota::policy::Mode;

    /// A pool in which a `split` bucket of two regions has been set to 10.
    fn corrected() -> (SetBucket, Pool) {
        let limit = Limit::TokenBucket(TokenBucket { amount: 1, per: Unit::Second, burst: 20 });
        let (regions, policies) = (vec!["a".into(), "b".into()], vec![base_policy("p", limit, Mode::Split)]);
        let (mut pool, stamp) = (Pool::default(), Stamp { term: 1, raft_time: Micros::ZERO });
        let ops = vec![
            Op::Found { regions, witnesses: Vec::new(), policies },
            Op::RaiseFeatureLevel(FEATURE_LEVEL),
        ];
        pool.apply(1, &Entry { stamp, ops });
        let policy = pool.policies().next().expect("a policy").id;
        let reset = ResetBucket { policy, bucket: BucketId([1; 16]), by: "a".into(), reason: "b".into() };
        let set = SetBucket { reset, start: None, left: Some(Tokens::whole(10)), spent: Vec::new() };
        pool.apply(1, &Entry { stamp, ops: vec![Op::SetBucket(set.clone())] });
        (set, pool)
    }

    #[test]
    fn handing_out_more_than_the_stated_amount_is_detected() {
        let ((set, pool), checker) = (corrected(), CorrectionChecker::default());
        checker.accepted(Micros::ZERO, &set, &pool);
        assert!(checker.violation().is_none());
        checker.accepted(Micros::ZERO, &SetBucket { left: Some(Tokens::whole(9)), ..set }, &pool);
        assert!(checker.violation().is_some_and(|violation| violation.message.starts_with("C1")));
    }

    #[test]
    fn a_second_fill_is_detected() {
        let ((set, pool), checker) = (corrected(), CorrectionChecker::default());
        checker.accepted(Micros::ZERO, &set, &pool);
        let (bucket, level) = (set.reset.bucket, Tokens::whole(5));
        let fill = |region: &str, is_refused| {
            let fill = Fill { bucket, level, is_full: false, tokens: level, data: 1, is_refused };
            checker.filled(Micros::ZERO, &region.into(), &fill);
        };
        for (region, is_refused) in [("a", false), ("b", false), ("b", true), ("b", false)] {
            fill(region, is_refused);
        }
        assert!(checker.violation().is_none());
        fill("a", false);
        assert!(checker.violation().is_some_and(|violation| violation.message.starts_with("C2: a")));
    }
}
