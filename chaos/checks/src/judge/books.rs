//! The least and the most that can be left of a bucket, each kept by one [`Reference`].
//!
//! They differ by what is not certain: calls that overlap or got no answer, and those that a region may not
//! have heard of yet. The least has every charge that may count, as late as possible, and only the refunds
//! that must count. The most has the opposite.

use super::bucket::{Bucket, Kind, Lean};
use super::history::{Action, Call, Change, Request, Span, Trouble};
use crate::reference::{Held, Reference};
use quorate_quota::amount::{DRIFT_PPM, Micros, Rate, Tokens};
use quorate_quota::lease_times::LEASE_IMBALANCE_TIME_MAX;
use quorate_quota::policy::{OnPartition, OnStoreFailure, Share};
use quorate_quota::verdict::Reason;
use std::cmp::Ordering;
use std::collections::BTreeMap;

/// Without a fault, every region knows of a quota's debt within this time.
const DEBT_SPREADS: Micros = Micros::seconds(2);
/// The same for a release of permits, beside the time for a lease.
const RELEASE_SPREADS: Micros = Micros::millis(400);
/// What rounding can take from a rate when it is divided.
const ROUNDING: Rate = Rate(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    Least,
    /// By the calls on which all regions agree.
    Most,
    /// Also by the region's own calls.
    MostHere,
    /// Also by every admission that the bound covers.
    MostByBound,
}

/// A bucket as one region should see it during one call.
pub struct Books<'a> {
    pub bucket: &'a Bucket<'a>,
    pub call: &'a Call,
    pub is_split: bool,
    /// Those of all regions together. A split bucket has none.
    pub reserves: Share,
    /// They count usage, which also has what did not fit a shadow.
    pub is_usage: bool,
}

enum Event<'a> {
    /// With what it adds to the tokens in use.
    Call(&'a Call, Tokens),
    Action(&'a Action),
    /// Every region has applied an action.
    Agreed,
}

impl<'a> Books<'a> {
    pub fn new(bucket: &'a Bucket<'a>, call: &'a Call) -> Self {
        let is_split = call.said(bucket.number).is_some_and(|said| said.is_split);
        Self { bucket, call, is_split, reserves: bucket.reserves(call.span.to, is_split), is_usage: false }
    }

    /// The bucket without this call.
    pub fn reference(&self, side: Side) -> Reference {
        let Span { from, to } = self.call.span;
        let now = if side == Side::Least { from } else { to };
        let actions = self.bucket.actions_by(to).map(|action| (action.span.from, Event::Action(action)));
        let calls = self.entries(side).filter(|(call, cost)| self.is_counted_here(call, lean(side, *cost)));
        let calls = calls.filter_map(|(call, cost)| {
            let at = self.time_of(call, lean(side, cost))?;
            Some((at.max(self.in_pool_at(call, side, cost)), Event::Call(call, cost)))
        });
        let agreed = self.bucket.actions_by(to).map(|action| self.bucket.history.agreed_at(action.span.to));
        let agreed = agreed.filter(|at| *at <= now).map(|at| (at, Event::Agreed));
        let mut events = Vec::from_iter(actions.chain(agreed).chain(calls));
        events.sort_by_key(|(at, _)| *at);
        let mut reference = Reference::new(self.share_at(Micros::ZERO).0, self.rate_at(side, Micros::ZERO));
        for (at, event) in events {
            reference.advance(at.min(now));
            match event {
                Event::Call(call, cost) => self.enter(&mut reference, side, call, cost),
                Event::Action(action) => {
                    reference.rate = self.rate_from(side, at);
                    self.act(&mut reference, side, action);
                }
                Event::Agreed => reference.rate = self.rate_from(side, at),
            }
        }
        reference.advance(now).size = self.share_at(to).0;
        reference
    }

    /// The usage of all regions in the windows that end `after` this time. No correction changes it.
    pub fn used(&self, side: Side, after: Micros) -> Tokens {
        let all = Self { is_split: false, is_usage: true, ..*self };
        let counts = |(call, cost): &(&Call, Tokens)| all.until(call, lean(side, *cost)) > Some(after);
        let mut by_window = BTreeMap::<_, Tokens>::new();
        for (call, cost) in all.entries(side).filter(counts) {
            let used = by_window.entry((call.region, all.until(call, Lean::Early))).or_default();
            // "A region refunds only what it has charged", which a deferred refund's answer cannot tell.
            *used += cost;
            if *used < Tokens::ZERO && (side == Side::Least || self.is_in_order(call)) {
                *used = Tokens::ZERO;
            }
        }
        by_window.into_values().sum()
    }

    /// What this region has charged in the running window, less its refunds.
    pub fn charged_here(&self, side: Side) -> Tokens {
        let counts = |(call, cost): &(&Call, Tokens)| {
            call.region == self.call.region && self.until(call, lean(side, *cost)) > Some(self.call.span.to)
        };
        self.entries(side).filter(counts).map(|(_, cost)| cost).sum()
    }

    /// Whether it is certain which calls came before this one, and in which windows.
    fn is_in_order(&self, call: &Call) -> bool {
        let then = Books { call, ..*self };
        let has_one_window = |call| self.until(call, Lean::Early) == self.until(call, Lean::Late);
        self.bucket.history.is_faultless_until(call.span.to)
            && !then.is_overlapped()
            && then.earlier().chain([call]).all(has_one_window)
    }

    /// The other calls that began before this one ended.
    pub fn earlier(&self) -> impl DoubleEndedIterator<Item = &'a Call> {
        let Call { number, span, .. } = *self.call;
        let is_earlier = move |other: &&Call| match other.number.cmp(&number) {
            // A bill has the last number, whenever it was read.
            Ordering::Less => other.span.from <= span.to,
            Ordering::Equal => false,
            Ordering::Greater => other.span.from < span.to,
        };
        self.bucket.calls.iter().filter(is_earlier)
    }

    /// The size and the rate of what the region counts in.
    pub fn share_at(&self, at: Micros) -> (Tokens, Rate) {
        if self.is_split {
            let share = self.bucket.division_at(at, true).share(self.call.region);
            return (share.burst, share.rate);
        }
        (self.bucket.size_at(at), self.bucket.rate_at(at))
    }

    pub fn rate(&self, side: Side) -> Rate {
        self.rate_at(side, self.call.span.to)
    }

    /// Of the rates that any region may have from this time on, the one on this side.
    fn rate_from(&self, side: Side, at: Micros) -> Rate {
        let Bucket { history, kind, .. } = *self.bucket;
        if kind != Kind::Bucket {
            return Rate::ZERO;
        }
        let open = self.bucket.actions_by(at).filter(|action| history.agreed_at(action.span.to) > at);
        let former = open.map(|action| self.rate_at(side, action.span.from - Micros(1)));
        former.fold(self.rate_at(side, at), if side == Side::Least { Rate::min } else { Rate::max })
    }

    /// "Rates are enforced 1% low", and reserves refill only themselves.
    fn rate_at(&self, side: Side, at: Micros) -> Rate {
        let rate = self.share_at(at).1;
        if side == Side::Least {
            let reserved = self.reserves.rate.mul_div_up(rate.0, self.share_at(self.call.span.to).1.0.max(1));
            (rate - reserved - ROUNDING).or_zero().discount(2 * DRIFT_PPM)
        } else {
            rate
        }
    }

    /// The calls that count on this side, with their costs.
    pub fn entries(&self, side: Side) -> impl Iterator<Item = (&'a Call, Tokens)> {
        let costs = self.earlier().map(move |call| (call, self.cost_of(call, side)));
        costs.filter(move |&(call, cost)| {
            cost != Tokens::ZERO && (lean(side, cost) == Lean::Late || self.knows(call, cost, side))
        })
    }

    /// "Under `split` each region counts its own share." What a call did under another mode is not certain.
    fn is_counted_here(&self, call: &Call, lean: Lean) -> bool {
        let was_split = call.said(self.bucket.number).map_or(self.is_split, |said| said.is_split);
        let is_here = !self.is_split || call.region == self.call.region;
        if lean == Lean::Late { is_here || !was_split } else { is_here && was_split == self.is_split }
    }

    /// What a call may have added to the tokens in use.
    fn cost_of(&self, call: &Call, side: Side) -> Tokens {
        let Bucket { kind, number, .. } = *self.bucket;
        let estimate = |call: usize| self.bucket.call(call).asked().unwrap_or(0);
        let cost = match (call.request, kind) {
            (Request::Report(cost), _) => cost,
            _ if call.answer.is_some() && !call.is_allowed() && !self.is_in_outage(call) => 0,
            (Request::Acquire(_) | Request::Check(0..), _) if call.answer.is_some() && !call.is_allowed() => {
                0
            }
            (Request::Acquire(cost), _) => cost,
            (Request::Release { call }, Kind::Permits) => -estimate(call),
            (Request::Release { .. }, _) | (_, Kind::Permits) => 0,
            (Request::Check(cost), _) => cost,
            (Request::Settle { call, cost }, _) => cost - estimate(call),
        };
        if !self.is_usage && self.is_shadowed(call) {
            // A shadow charges a billed quota that has the cost left, even without a lease. It also charges a
            // suspended customer.
            let is_billed = self.bucket.policy.keeps_usage.is_some() || kind == Kind::Prepaid;
            let was_suspended = self
                .bucket
                .actions_by(call.span.to)
                .any(|action| matches!(action.change, Change::Suspend(_)));
            let may_count = (is_billed || was_suspended) && lean(side, Tokens::whole(cost)) == Lean::Late;
            return Tokens::whole(if may_count { cost } else { 0 });
        }
        let not_refunded = call.said(number).map_or(0, |said| said.not_refunded);
        match (cost, kind, side) {
            (0.., ..) => Tokens::whole(cost),
            // Its counters do not know which part of the estimate a refund should free.
            (_, _, Side::Least) if self.is_split_window() && !self.is_usage => Tokens::ZERO,
            // A settlement corrects the usage even if the bucket has no room for its refund.
            _ if self.is_usage && matches!(call.request, Request::Settle { .. }) => Tokens::whole(cost),
            // A shadow's usage also has what did not fit its bucket, and a refund can take that back.
            (_, _, Side::Most) if self.is_usage && self.bucket.policy.shadow => Tokens::whole(cost),
            (_, Kind::Bucket, Side::Least) if !self.is_split => {
                (Tokens::whole(cost + not_refunded) + self.missed_by(call)).min(Tokens::ZERO)
            }
            // `not_refunded` is rounded down, and only an estimate in a pool.
            (_, Kind::Bucket, Side::Least) => Tokens::whole((cost + not_refunded + 1).min(0)),
            (_, Kind::Bucket, _) => Tokens::whole(cost),
            _ => Tokens::whole(cost + not_refunded),
        }
    }

    /// Whether a shadow would have denied the call, or the request that it settles or releases.
    fn is_shadowed(&self, call: &Call) -> bool {
        let first = match call.request {
            Request::Settle { call, .. } | Request::Release { call } => self.bucket.call(call),
            _ => call,
        };
        first.asked().is_some()
            && first.said(self.bucket.number).is_some_and(|said| said.reason == Reason::Shadow)
    }

    fn is_in_outage(&self, call: &Call) -> bool {
        // A replica's store stays closed while its member is down.
        let closes_store = |trouble| match trouble {
            Trouble::StoreDown | Trouble::DataLoss => true,
            Trouble::DaemonDown => {
                call.said(self.bucket.number).is_some_and(|said| said.reason == Reason::StoreUnavailable)
            }
            _ => false,
        };
        let mut faults = self.bucket.history.faults_during(call.span);
        faults.any(|fault| fault.region == call.region && closes_store(fault.trouble))
    }

    /// Whether the region must count this call by now.
    fn knows(&self, call: &Call, cost: Tokens, side: Side) -> bool {
        let (Bucket { history, policy, kind, .. }, now) = (self.bucket, self.call.span.from);
        let began = match call.request {
            // After data loss "the estimate stays", although a lower cost still corrects the usage.
            Request::Settle { call, .. } if side == Side::Least && !self.is_usage => self.bucket.call(call),
            _ => call,
        };
        let since = Span { from: began.span.from, to: self.call.span.to };
        let has_had =
            |trouble| history.faults_during(since).any(|f| (f.region, f.trouble) == (call.region, trouble));
        let is_agreed = history.agreed_at(call.span.to) <= now;
        if call.answer.is_none() || call.span.to > now {
            return false;
        }
        let may_be_free = || {
            !kind.has_windows() && self.may_be_waived(call)
                || self.may_be_forgiven(call, side)
                || self.may_be_uncounted(call)
        };
        if cost.is_positive() && !self.is_usage && may_be_free() {
            return false;
        }
        if self.is_in_outage(call) {
            let counts = policy.on_store_failure == OnStoreFailure::AllowAndCount && call.is_allowed();
            return counts && is_agreed && !has_had(Trouble::DaemonDown) && !has_had(Trouble::DataLoss);
        }
        if has_had(Trouble::DataLoss) {
            let loss = history
                .faults_during(since)
                .find(|fault| (fault.region, fault.trouble) == (call.region, Trouble::DataLoss));
            let was_reported = loss.is_some_and(|loss| history.agreed_at(call.span.to) <= loss.span.from);
            return policy.keeps_usage.is_some() && was_reported && !self.is_split;
        }
        let is_here = call.region == self.call.region;
        let may_pass_twice = policy.on_partition == Some(OnPartition::Local) && history.is_disturbed(since);
        let has_spread =
            |within| !self.is_split && call.span.to + within <= now && !history.is_disturbed(since);
        is_agreed
            || match side {
                Side::Least
                    if *kind == Kind::Permits && has_spread(history.lease_time() + RELEASE_SPREADS) =>
                {
                    true
                }
                // A refund may have to go to the pool and back.
                Side::Least => is_here && (self.is_split || history.applied_at(call.span) <= now),
                Side::Most => false,
                Side::MostHere => is_here,
                // A debt takes time to spread, and a token bucket's may be forgiven.
                Side::MostByBound if call.asked().is_none() => {
                    (is_here || has_spread(DEBT_SPREADS)) && kind.has_windows() && cost.is_positive()
                }
                Side::MostByBound => is_here || !may_pass_twice,
            }
    }

    /// When a call takes effect. `None` if a correction may have replaced it.
    fn time_of(&self, call: &Call, lean: Lean) -> Option<Micros> {
        let Bucket { history, number, kind, .. } = *self.bucket;
        let mut actions = self.bucket.actions_by(self.call.span.to);
        if lean == Lean::Early {
            let is_replaced = actions.any(|Action { span, change, .. }| {
                let correcting = Span { from: span.from, to: history.applied_at(*span) };
                matches!(change, Change::Correct(_)) && correcting.overlaps(call.span)
            });
            return (!is_replaced).then_some(call.span.from);
        }
        // Under another mode, a token bucket had another rate.
        let had_other_mode = call.said(number).is_some_and(|said| said.is_split != self.is_split);
        let change = actions.rfind(|action| matches!(action.change, Change::Apply(_)));
        let change = change.filter(|_| had_other_mode && kind == Kind::Bucket);
        Some(self.latest(call).max(change.map_or(Micros::ZERO, |change| change.span.to)))
    }

    /// A token bucket "may lack 2 s of refill", and "a refund fills the room that it finds
    /// within a round trip". Neither outlasts a correction.
    pub fn in_pool_at(&self, call: &Call, side: Side, cost: Tokens) -> Micros {
        let Bucket { history, kind, .. } = *self.bucket;
        if kind != Kind::Bucket || self.is_split || (side == Side::Least) != cost.is_positive() {
            return Micros::ZERO;
        }
        let corrections =
            self.bucket.actions.iter().filter(|action| {
                matches!(action.change, Change::Correct(_)) && action.span.from > call.span.to
            });
        let known = history.applied_at(call.span)
            + if cost.is_positive() { LEASE_IMBALANCE_TIME_MAX } else { Micros::ZERO };
        corrections.map(|action| action.span.from - Micros(1)).fold(known, Micros::min)
    }

    /// What passes without a store is charged when that is back.
    fn latest(&self, call: &Call) -> Micros {
        if self.is_in_outage(call) { self.bucket.history.agreed_at(call.span.to) } else { call.span.to }
    }

    /// When a call's cost comes back. A settlement counts in the window of its estimate.
    fn until(&self, call: &Call, lean: Lean) -> Option<Micros> {
        let kind = self.bucket.kind;
        let call = match call.request {
            Request::Settle { call, .. } if kind.has_windows() => self.bucket.call(call),
            _ => call,
        };
        let at = if lean == Lean::Late { self.latest(call) } else { call.span.from };
        let expires = call.answer.as_ref().and_then(|answer| answer.expires);
        match expires.filter(|_| kind == Kind::Permits && lean == Lean::Early) {
            Some(expires) => Some(at + expires),
            None => self.until_from(at, lean),
        }
    }

    fn until_from(&self, at: Micros, lean: Lean) -> Option<Micros> {
        let (span, now) = (self.bucket.span(), self.call.span.to);
        Some(match (self.bucket.kind, lean) {
            (Kind::Bucket, _) => return None,
            (Kind::Quota | Kind::Prepaid, _) => self.bucket.window_end(at, lean, now),
            (_, Lean::Early) if self.is_split_window() => at,
            (_, Lean::Late) if self.is_split_window() => at + span + span,
            (_, Lean::Early) => at + span,
            // Slots and permits count up to 3% longer, and the Raft clock may have stood still.
            (_, Lean::Late) => at + span.percent(103) + self.late_by(Span { from: at, to: now }),
        })
    }

    fn enter(&self, reference: &mut Reference, side: Side, call: &Call, cost: Tokens) {
        let (region, until) = (Some(call.region), self.until(call, lean(side, cost)));
        let Some(until) = until else {
            // "A token bucket owes at most one more burst", so any part of a debt may be forgiven.
            let cost = if side == Side::Least { cost } else { cost.min(reference.left().or_zero()) };
            return reference.charge(cost, None);
        };
        if cost.is_positive() || self.bucket.kind.has_windows() {
            // "A sliding limit in `split` owes at most the region's share."
            let is_capped = self.bucket.kind == Kind::Sliding && self.is_split && side != Side::Least;
            let cost = if is_capped { cost.min((reference.left() + reference.size).or_zero()) } else { cost };
            // "Sliding limits are charged what has not refilled meanwhile, without a debt."
            let is_spared =
                self.bucket.kind == Kind::Sliding && self.is_in_outage(call) && side != Side::Least;
            let away = self.latest(call) - call.span.from;
            let refilled = (reference.size + self.reserves.overdraft).mul_div(away.0, self.bucket.span().0);
            let cost = if is_spared { (cost - refilled).min(reference.left()).or_zero() } else { cost };
            // "A region refunds only what it has charged", which a deferred refund's answer cannot tell.
            let is_deferred =
                call.said(self.bucket.number).is_some_and(|said| said.reason == Reason::StoreUnavailable);
            let charged =
                || reference.held().filter(|held| held.region == region).map(|held| held.cost).sum();
            let cost =
                if is_deferred && side == Side::Least { cost.max(-Tokens::or_zero(charged())) } else { cost };
            return reference.hold(Held { cost, until, region });
        }
        // A refund cancels the region's newest use, and a settlement or a release its own request.
        let own = match call.request {
            Request::Settle { .. } if self.is_split => None,
            Request::Settle { call, .. } | Request::Release { call } => {
                self.until(self.bucket.call(call), lean(side, -cost))
            }
            _ => None,
        };
        reference.cancel(-cost, |held| match held.region {
            Some(_) => held.region == region && own.is_none_or(|own| held.until == own),
            None => side != Side::Least,
        });
    }

    fn act(&self, reference: &mut Reference, side: Side, action: &Action) {
        let (history, Span { from, .. }) = (self.bucket.history, action.span);
        let (before, size) = (reference.size, self.share_at(from).0);
        reference.size = size;
        if self.bucket.kind == Kind::Bucket && (size > before) == (side == Side::Least) {
            // A larger burst may add only room, and a smaller one may take only room.
            reference.charge(size - before, None);
        }
        let Change::Correct(left) = action.change else { return };
        let (whole, applied) = (self.bucket.size_at(from), history.applied_at(action.span));
        let left = left.map_or(size, |left| Tokens::whole(left).mul_div(size.0, whole.0));
        let rounding = Tokens::whole(i64::from(left != size && left != left.ceil_to_whole()));
        if side == Side::Least {
            let refill = if left < size { reference.rate.during(applied - from) } else { Tokens::ZERO };
            // A correction assumes that a cut-off region holds all that it could have, and misses its debts.
            let unknown = size.max(reference.used());
            let assumed =
                if history.is_disturbed(Span { from, to: applied }) { unknown } else { Tokens::ZERO };
            reference.set_left(left - rounding - refill - assumed, self.until_from(applied, Lean::Late));
        } else if self.has_lost_share_since(from) {
            reference.set_left(size, None);
        } else {
            reference.set_left(left + rounding, self.corrected_until(from));
        }
    }

    /// The soonest time at which a correction's charge comes back. A sliding limit may keep its oldest slots.
    fn corrected_until(&self, at: Micros) -> Option<Micros> {
        let of_calls =
            self.entries(Side::Least).filter(|(_, cost)| cost.is_positive()).map(|(call, _)| call.span);
        let is_kept = |span: &Span| span.from < at && self.until_from(span.to, Lean::Late) > Some(at);
        let mut corrections =
            self.bucket.actions_by(at).filter(|action| matches!(action.change, Change::Correct(Some(_))));
        match self.bucket.kind {
            Kind::Sliding if corrections.any(|action| is_kept(&action.span)) => Some(at),
            Kind::Sliding => self
                .until_from(of_calls.filter(is_kept).map(|span| span.from).min().unwrap_or(at), Lean::Early),
            _ => self.until_from(at, Lean::Early),
        }
    }
}

/// A cost that moves the books towards this side is taken late, and any other early.
fn lean(side: Side, cost: Tokens) -> Lean {
    if (side == Side::Least) == cost.is_positive() { Lean::Late } else { Lean::Early }
}
