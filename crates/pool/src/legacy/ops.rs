//! The operations that only earlier releases proposed, and that apply differently from today's.

use crate::Pool;
use crate::apply::reset_outcome;
use crate::entry::{
    Applied, ChangeNote, LeaseRetention, LendReserve, RateRequest, ResetBucket, SetPolicies,
    TokenLeaseOptions, TurnBooking, WindowLeaseRequest,
};

/// An operation in the log of an earlier release.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LegacyOp {
    /// Replaces all policies, without a note for the audit trail. Unlike today's operation, it does not raise
    /// the feature level.
    SetPolicies(SetPolicies),
    /// An operator refills a token bucket.
    ResetBucket(ResetBucket),
    /// A region requests, renews or returns a timed lease on a quota. Ignored once the pool allots quotas.
    RequestWindowLease(WindowLeaseRequest),
    /// A region of 0.2.0 lends idle reserve along with a lease request.
    LendReserve(LendReserve),
    /// A request for a lease of a token bucket. It may say how much to keep in a partition, and book a turn.
    /// It does not name the incarnation (stretch of liveness) of the lease, so the pool assumes that of the
    /// region's record.
    RequestTokens(RateRequest, Option<Box<(LeaseRetention, Option<TurnBooking>)>>),
}

impl Pool {
    pub(crate) fn apply_legacy(&mut self, op: &LegacyOp, applied: &mut Applied) {
        match op {
            LegacyOp::SetPolicies(set) => self.change_policies(set, &ChangeNote::default(), applied),
            LegacyOp::ResetBucket(reset) => {
                applied.policies = Some(reset_outcome(self.reset_bucket(reset, applied)));
            }
            LegacyOp::RequestWindowLease(_) if self.cluster.allots_quotas() => {}
            LegacyOp::RequestWindowLease(WindowLeaseRequest { start, request }) => {
                self.request_timed_lease(request, Some(*start), applied);
            }
            LegacyOp::LendReserve(lend) => {
                self.lend_reserve(lend);
                self.request_timed_lease(&lend.request, None, applied);
            }
            LegacyOp::RequestTokens(op, terms) => {
                let (keeping, booking) = terms.as_deref().copied().unwrap_or_default();
                let held_in = self.record_incarnation(op.request.bucket, op.request.region);
                self.request_rate(op, (TokenLeaseOptions { held_in, keeping, booking }, None), applied);
            }
        }
    }
}
