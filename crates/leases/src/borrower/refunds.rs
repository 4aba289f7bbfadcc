//! Tracks tokens that are on their way from a region to the pool, until the pool confirms them. They are
//! refunds that did not fit into the region's bucket, or parts of a lease that it returns.
//!
//! The pool must count them at most once, but a lease request without an answer may have been applied. So the
//! region sends that same request again, ahead of its next one. The pool ignores a repeat.

use quorate_pool::{LeaseRecord, Op, REQUEST_AGE_MAX, RateRequest};
use quorate_quota::amount::{Micros, Tokens};

/// While this many lease requests with tokens are unconfirmed, further refunds are held back.
const UNCONFIRMED_MAX: usize = 4;

/// One bucket's refunded and returned tokens that the pool has not confirmed yet.
#[derive(Clone, Debug, Default)]
pub(super) struct Refunds {
    /// Refunded tokens that no request has carried yet, or only one that certainly had no effect.
    unsent: Tokens,
    /// The requests with tokens that the local pool does not show yet, oldest first.
    unconfirmed: Vec<Op>,
}

impl Refunds {
    pub(super) fn add(&mut self, tokens: Tokens) {
        self.unsent += tokens.or_zero();
    }

    /// Whether the pool has confirmed every refund. Returned parts of a lease do not count here, because the
    /// pool's record shows whether they were lost.
    pub(super) fn is_empty(&self) -> bool {
        !self.unsent.is_positive() && !self.unconfirmed.iter().any(|op| refund_in(op).is_positive())
    }

    /// The lease requests to send: the unconfirmed ones again, then a new one. `request` builds the new one
    /// from the refund that it should carry.
    pub(super) fn send(&mut self, request: impl FnOnce(Tokens) -> Op) -> Vec<Op> {
        let has_room = self.unconfirmed.len() < UNCONFIRMED_MAX;
        let refund = if has_room { std::mem::take(&mut self.unsent) } else { Tokens::ZERO };
        let (mut ops, next) = (self.unconfirmed.clone(), request(refund));
        // A quota's refund stays in its bucket, and only prompts the request.
        let returns = next.as_rate_request().is_some_and(|sent| sent.request.returned.is_positive());
        if refund_in(&next).is_positive() || returns && has_room {
            self.unconfirmed.push(next.clone());
        }
        ops.push(next);
        ops
    }

    /// Queues the refund of lease request `seq` again, because that request was refused or never sent. It
    /// must be the newest request.
    pub(super) fn void(&mut self, seq: u64) {
        let is_void = |sent: &RateRequest| sent.request.seq == seq && sent.refund.is_positive();
        let void = self.unconfirmed.pop_if(|op| op.as_rate_request().is_some_and(is_void));
        self.add(void.as_ref().map_or(Tokens::ZERO, refund_in));
    }

    /// Drops the lease requests that the pool's `record` confirms at `raft_time`. A request that is newer
    /// than the record, but by now too old to be applied, never arrived, so its refund is queued again.
    /// Without a record its fate is unknown, and its refund is dropped.
    pub(super) fn confirm(&mut self, record: Option<&LeaseRecord>, raft_time: Micros) {
        self.unconfirmed.retain(|op| {
            let Some(RateRequest { request, refund, .. }) = op.as_rate_request() else { return false };
            if record.is_some_and(|record| (record.epoch, record.seq) >= (request.epoch, request.seq)) {
                return false;
            }
            let is_too_old = raft_time - (request.seen.raft_time + request.age) > REQUEST_AGE_MAX;
            if is_too_old && record.is_some() {
                self.unsent += *refund;
            }
            !is_too_old
        });
        self.unconfirmed.shrink_to_fit();
    }
}

fn refund_in(op: &Op) -> Tokens {
    op.as_rate_request().map_or(Tokens::ZERO, |sent| sent.refund)
}
