//! Tracks the tokens that a region owes the pool, from overflowing refunds or returns, until the pool has
//! them.
//!
//! They must count at most once, and a lease request without an answer may have been applied. So the
//! region sends that same request again, ahead of its next one. The pool ignores a repeat.

use quorate_pool::{LeaseRecord, Op, REQUEST_AGE_MAX, RateRequest};
use quorate_quota::amount::{Micros, Tokens};

/// While this many requests are unconfirmed, further refunds wait.
const UNCONFIRMED_MAX: usize = 4;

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

    /// Whether no refund is left. A return needs no request of its own: the pool's record shows if it was
    /// lost.
    pub(super) fn is_empty(&self) -> bool {
        !self.unsent.is_positive() && !self.unconfirmed.iter().any(|op| refund_in(op).is_positive())
    }

    /// The requests to repeat, and the next one, which `request` builds from its refund.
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

    /// Takes back the refund of the newest request, `seq`, which certainly has no effect.
    pub(super) fn void(&mut self, seq: u64) {
        let is_void = |sent: &RateRequest| sent.request.seq == seq && sent.refund.is_positive();
        let void = self.unconfirmed.pop_if(|op| op.as_rate_request().is_some_and(is_void));
        self.add(void.as_ref().map_or(Tokens::ZERO, refund_in));
    }

    /// Drops the requests that the region's `record` confirms at `raft_time`. One that is too old to apply
    /// and later than the record never arrived, so its refund is queued again. Without a record nobody knows,
    /// and its refund is dropped.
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
