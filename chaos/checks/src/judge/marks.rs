//! The least and the most that a request must leave to others, under `yield` and `fair_by`.

use super::bucket::Bucket;
use super::history::{Action, Call, Change, Request, Span};
use crate::marks;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::limit::{Limit, TokenBucket};
use quorate_quota::policy::{Fraction, Mode, Sharing};
use quorate_quota::verdict::Reason;

/// A daemon may forget a bucket's users after a minute without a request.
const REMEMBERED_FOR: Micros = Micros::seconds(55);
/// In bursts, what a user's count may lack. It fades while a cost that is then denied counts as taken.
const COUNT_ERROR: f64 = 0.05;
/// Between the daemons of a region, news of a user's demand is late. That can make it seem this much larger.
const STALE_SPREAD: f64 = 1.5;

/// Parts of the burst. All are zero for a request without a mark.
#[derive(Clone, Copy, Debug, Default)]
pub struct Mark {
    /// That of its class, which no time lowers.
    pub fixed: f64,
    pub least: f64,
    pub most: f64,
    /// The most for its user's next request, which is what `remaining` is about.
    pub most_next: f64,
}

impl Bucket<'_> {
    /// "Reports and settlements ignore the mark", and so do refunds.
    pub fn mark(&self, call: &Call) -> Mark {
        let (Some(sharing), Limit::TokenBucket(limit), Some(_)) =
            (self.policy.floors(), self.limit_at(call.span.to), call.asked())
        else {
            return Mark::default();
        };
        let leave = leave(sharing, call);
        let is_same_user = |other: &&Call| {
            let is_earlier = other.number < call.number || other.span.from <= call.span.to;
            is_earlier
                && other.number != call.number
                && (self::leave(sharing, other), other.sender.user) == (leave, call.sender.user)
        };
        let own = Vec::from_iter(self.calls.iter().filter(is_same_user));
        let and_this = Vec::from_iter(own.iter().copied().chain(call.is_allowed().then_some(call)));
        let [most, most_next] = [&own, &and_this].map(|calls| self.most_use(call, calls, limit));
        let [fixed, least, most, most_next] = [0.0, self.least_use(call, &own, limit), most, most_next]
            .map(|lately| marks::part(sharing, leave, lately));
        let [most, most_next] =
            [most, most_next].map(|part| (part + self.most_behind(call, sharing, limit)).min(1.0));
        // A request that is denied regardless only reads the bucket.
        let is_void = call.is_told(Reason::Suspended) || call.is_told(Reason::Paused);
        if is_void {
            Mark { most, most_next, ..Mark::default() }
        } else {
            Mark { fixed, least, most, most_next }
        }
    }

    /// In bursts, the most that a call may leave for larger costs. It does so only under `fair_by`, once a
    /// bucket with several users has denied a request.
    fn most_behind(&self, call: &Call, sharing: &Sharing, limit: TokenBucket) -> f64 {
        let earlier = || {
            self.calls.iter().filter(|other| other.number != call.number && other.span.from <= call.span.to)
        };
        let who = |call: &Call| (leave(sharing, call), call.sender.user);
        let is_shared = earlier().any(|other| who(other) != who(call));
        if sharing.fair_by.is_none() || !is_shared || earlier().all(Call::is_allowed) {
            return 0.0;
        }
        let cost = |call: &Call| match call.request {
            Request::Check(cost) | Request::Acquire(cost) | Request::Report(cost) => cost,
            _ => 0,
        };
        // The largest cost of a user that floods, and that of one that does not.
        let first = earlier().max_by_key(|other| cost(other));
        let second =
            earlier().filter(|other| first.is_some_and(|first| who(other) != who(first))).map(cost).max();
        let larger = Tokens::whole(first.map_or(0, cost) + second.unwrap_or(0) - cost(call)).or_zero();
        let parts = if self.policy.mode == Mode::Split { self.history.regions.len() } else { 1 };
        parts as f64 * marks::lately(limit, larger, Micros::ZERO)
    }

    /// In bursts, what the call's daemon must count of its user's `own` earlier calls.
    fn least_use(&self, call: &Call, own: &[&Call], limit: TokenBucket) -> f64 {
        let counts = |other: &&&Call| {
            let since = Span { from: other.span.from, to: call.span.to };
            is_same_daemon(other, call)
                && other.is_allowed()
                && other.said(self.number).is_some_and(|said| said.reason == Reason::Ok)
                && other.span.to < call.span.from
                && since.to - since.from < REMEMBERED_FOR
                && !(self.history.is_disturbed(since) || self.may_change_limit(since))
        };
        let lately = |other: &&Call| {
            let age = (call.span.to - other.span.from).percent(105);
            marks::lately(limit, Tokens::whole(other.asked().unwrap_or(0)), age)
        };
        let has_refund =
            own.iter().any(|other| matches!(other.request, Request::Check(..0) | Request::Settle { .. }));
        if has_refund { 0.0 } else { own.iter().filter(counts).map(lately).sum::<f64>() - COUNT_ERROR }
    }

    /// The most that it may count. It scales its own count up by what the user asks of other daemons.
    fn most_use(&self, call: &Call, own: &[&Call], limit: TokenBucket) -> f64 {
        let lately = |other: &&Call| {
            let is_denied = other.answer.is_some() && !other.is_allowed() && other.span.to < call.span.from;
            let taken = match other.request {
                Request::Check(cost) | Request::Acquire(cost) if !is_denied => cost.max(0),
                Request::Report(cost) | Request::Settle { cost, .. } => cost,
                _ => 0,
            };
            marks::lately(limit, Tokens::whole(taken), (call.span.from - other.span.to).percent(95))
        };
        let here: f64 = own.iter().filter(|other| is_same_daemon(other, call)).map(lately).sum();
        let is_known =
            own.iter().all(|other| is_same_daemon(other, call)) && !self.may_change_limit(call.span);
        let spread = if self.history.replicas > 0 { STALE_SPREAD } else { 1.0 };
        if is_known || here == 0.0 { here * spread } else { 1.0 }
    }

    /// Whether a daemon may go by two limits in this time. It counts anew under each.
    fn may_change_limit(&self, during: Span) -> bool {
        self.actions_by(during.to).any(|Action { span, change, .. }| {
            matches!(change, Change::Plan(_) | Change::Apply(_))
                && self.history.agreed_at(span.to) > during.from
        })
    }
}

fn is_same_daemon(a: &Call, b: &Call) -> bool {
    (a.region, a.daemon) == (b.region, b.daemon)
}

/// What the call's class leaves. Of several entries that match, the largest counts.
fn leave(sharing: &Sharing, call: &Call) -> Fraction {
    let matching = sharing.yields.iter().filter(|rule| {
        call.sender.attributes().any(|(key, value)| *rule.when.key == *key && rule.when.value.accepts(&value))
    });
    matching.map(|rule| rule.leave).max().unwrap_or(Fraction::NONE)
}
