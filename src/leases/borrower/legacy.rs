//! Timed leases of token buckets, while a member of 0.2.0 is in the cluster. The planner is the usual one,
//! and this adds renewals.

use super::outlook::Outlook;
use super::types::{Holding, LeasePlan};
use crate::pool::{LeaseRequest, Op};
use crate::quota::amount::{Rate, Tokens};
use crate::quota::bucket::Hold;

/// Renews a lease that is half over if it is in use, and returns it otherwise.
pub(super) fn renewal(o: &Outlook<'_>, keep: LeasePlan) -> Option<LeasePlan> {
    o.exchange.renew_at(o.s.now).filter(|at| *at <= o.s.now)?;
    let is_used = o.is_used_since_request() || o.chore.is_some();
    Some(if is_used { keep } else { o.plan(Holding::Rate(Hold::RESERVE), Rate::ZERO) })
}

/// The request as those members read it, with the debt and the refund packed into signs.
pub(super) fn timed_request(request: LeaseRequest, debt: Tokens, refund: Tokens) -> Op {
    Op::RequestLease(LeaseRequest {
        // They grant nothing without demand.
        demand: request.demand.max(Rate(request.want.is_positive().into())),
        want: if debt.is_positive() { -debt } else { request.want },
        shortfall: if refund.is_positive() { -refund } else { request.shortfall },
        ..request
    })
}
