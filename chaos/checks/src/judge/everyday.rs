//! Where the [allowances](super::allowances) do not apply: to callers that stay in one region, and to a
//! cluster that has had time to recover.

use super::books::{Books, Side};
use super::bucket::{Bucket, Kind};
use super::history::{Call, Change, Fault, History, Request, Span, Trouble};
use crate::reference::Reference;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::lease_times::LEASE_MAX;
use quorate_quota::policy::Policy;

/// A caller that pauses this long between requests gets even the last tokens of a quota.
const SLOW_GAP: Micros = Micros::millis(500);
/// Regions that are well have acknowledged a new size within this time.
const ACKNOWLEDGED_WITHIN: Micros = Micros::seconds(8);
/// A region's accounts have all that it spent this long ago.
const ACCOUNTED_WITHIN: Micros = Micros::seconds(1);

impl History {
    /// How long a region may hold a bucket's tokens for its last caller.
    #[must_use]
    pub fn held_for(&self, kind: Kind) -> Micros {
        match kind {
            // A slow rate stays leased until its leases expire.
            Kind::Bucket => LEASE_MAX + LEASE_MAX,
            Kind::Quota | Kind::Prepaid => Micros::seconds(8),
            Kind::Sliding | Kind::Permits => self.lease_time(),
        }
    }
}

impl Books<'_> {
    /// If no other region holds tokens, all requests of a spike get theirs within five round trips. Returns
    /// what the others ask for in vain, or `None` if this request cannot count on that.
    pub fn denied_in_spike(&self) -> Option<Tokens> {
        let Bucket { history, kind, .. } = *self.bucket;
        let time = history.round_trip.mul_div(5, 1).max(Micros::millis(250));
        if self.waits_less_than(time) || self.is_used_elsewhere(history.held_for(kind)) {
            return None;
        }
        let others = self.earlier().filter(|call| call.span.to >= self.call.span.from);
        others
            .map(|call| call.asked().map(|cost| Tokens::whole(if call.is_allowed() { 0 } else { cost })))
            .sum()
    }

    /// Whether it asks for one token, at a pace at which other regions can return their reserves.
    pub fn is_slow(&self) -> bool {
        let (Bucket { history, kind, .. }, Call { span, request, .. }) = (self.bucket, self.call);
        *request == Request::Check(1)
            && self.earlier().all(|call| call.span.to + SLOW_GAP <= span.from)
            && !(history.is_disturbed(*span) || self.is_used_elsewhere(history.held_for(*kind)))
    }

    /// Whether the last thing that has happened to a quota is a report, without a fault.
    pub fn follows_report(&self) -> bool {
        let (bucket, now) = (self.bucket, self.call.span.to);
        let last = self.earlier().rfind(|call| !call.is_read());
        bucket.kind.has_windows()
            && last.is_some_and(|last| {
                matches!(last.request, Request::Report(_))
                    && !bucket.history.is_disturbed(Span { to: now, ..last.span })
                    && bucket
                        .actions_by(now)
                        .all(|one| bucket.history.agreed_at(one.span.to) <= last.span.from)
            })
    }

    /// What a token bucket has again, whatever faults and changes of its burst have taken. One that was in
    /// use refills from nothing once its leases have ended, up to the smallest burst that it has had.
    pub fn recovered(&self) -> Option<Tokens> {
        let (bucket, Span { from, to }) = (self.bucket, self.call.span);
        let is_resized =
            |next: &Policy| Policy { limit: bucket.policy.limit.clone(), ..next.clone() } == *bucket.policy;
        let is_simple = bucket.kind == Kind::Bucket
            && !bucket.plans_to_keep()
            && self.earlier().all(|call| matches!(call.request, Request::Check(_)))
            && bucket.actions_by(to).all(|action| {
                matches!(&action.change, Change::Apply(next) if is_resized(next))
                    && bucket.rate_at(action.span.from) == bucket.rate_at(Micros::ZERO)
            });
        let changes = bucket.actions_by(to).map(|action| action.span.to + ACKNOWLEDGED_WITHIN);
        let faults = bucket.history.faults.iter().filter(|fault| fault.span.from <= to);
        let ended = changes.chain(faults.map(|fault| fault.span.to)).max().filter(|_| is_simple)?;
        let healed = bucket.history.agreed_at(ended);
        let (is_emptied, refills_from) = match self.is_split {
            true if !self.has_lost_data_since(Micros::ZERO) => (false, healed),
            // After a change, shares that are not full yet pause until the worst of them has caught up.
            true if bucket.actions_by(to).next().is_some() => return None,
            true => (true, healed),
            false => (self.earlier().any(|call| call.span.from <= healed), ended + LEASE_MAX),
        };
        let times = bucket.actions_by(to).map(|action| action.span.from).chain([Micros::ZERO]);
        let mut reference =
            Reference::new(times.map(|at| self.share_at(at).0).min()?, self.rate(Side::Least));
        if is_emptied {
            reference.advance(refills_from).set_left(Tokens::ZERO, None);
        }
        for (call, cost) in self.entries(Side::Least).filter(|(call, _)| !is_emptied || call.span.to > healed)
        {
            reference
                .advance(self.in_pool_at(call, Side::Least, cost).max(call.span.to).min(from))
                .charge(cost, None);
        }
        (from >= if is_emptied { refills_from } else { healed }).then(|| reference.advance(from).left())
    }

    /// A `split` quota is restored from the region's accounts, at most 1% of its share ahead of quiet
    /// callers.
    pub fn lost_of_share(&self, loss: &Fault) -> Option<Tokens> {
        let (bucket, now) = (self.bucket, self.call.span.to);
        let is_quiet = |call: &Call| {
            let is_beside = call.span.overlaps(Span { from: loss.span.from - ACCOUNTED_WITHIN, ..loss.span });
            !is_beside
                && (call.span.from > loss.span.to
                    || call.is_allowed() && matches!(call.request, Request::Check(_)))
        };
        let is_known = bucket.kind == Kind::Quota
            && bucket.history.replicas == 0
            && bucket.history.faults.iter().all(|fault| fault.trouble != Trouble::StoreDown)
            && bucket.actions_by(now).all(|action| matches!(action.change, Change::Apply(_)))
            && self.earlier().filter(|call| call.region == loss.region).all(is_quiet);
        let times = bucket.actions_by(now).map(|action| action.span.from).chain([Micros::ZERO]);
        times.map(|at| self.share_at(at).0.percent(1).ceil_to_whole()).max().filter(|_| is_known)
    }
}
