//! One bucket as a plain counter, which is charged what was really admitted.

use crate::judge::bucket::{Bucket, Kind, MODE_NOTICE, size_of};
use crate::judge::history::{Action, Call, Change, Request, Span};
use crate::reference::{Held, Reference};
use quorate_quota::amount::{DRIFT_PPM, Micros, Rate, Tokens};
use quorate_quota::limit::{Algorithm, Limit, Quota};
use quorate_quota::policy::{Mode, Policy};
use quorate_quota::verdict::Reason;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

/// What rounding takes from the rates of the reserve and of the pool.
const ROUNDING: Rate = Rate(2);
/// A history knows the store's clock this well.
const STORE_CLOCK_ERROR: Micros = Micros::millis(10);
/// A pooled token bucket has the whole rate once it has a lease, which takes at most this long.
const LEASE_TIME: Micros = Micros::millis(50);
const DAY: Micros = Micros::seconds(86_400);

/// Which way a counter takes what clocks and steps leave open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    Least,
    Most,
}

/// Two outcomes of a change that are both right.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Choice {
    /// A corrected sliding limit frees its newest charges. A new window gets the policy's mode.
    Usual,
    /// The limit frees its oldest charges. The window keeps the former mode, since that change takes time.
    Alternative,
}

/// What a counter has for one call, in whole tokens.
#[derive(Clone, Copy, Debug)]
pub struct Outcome {
    pub is_suspended: bool,
    /// Before the call. Negative in debt.
    pub left: i64,
    pub remaining: i64,
    pub used: i64,
    pub not_refunded: i64,
    pub size: Tokens,
    pub rate: Rate,
}

#[derive(Clone)]
pub struct Counter<'a> {
    bucket: &'a Bucket<'a>,
    side: Side,
    reference: Reference,
    /// What a token bucket has refilled while it had a pool.
    refilled: Tokens,
    state: State<'a>,
}

/// All that a counter knows beside its tokens.
#[derive(Clone, PartialEq)]
struct State<'a> {
    now: Micros,
    policy: &'a Policy,
    /// When it has last changed to or from `split`.
    mode_since: Micros,
    /// The customer's own limit.
    plan: Option<&'a Limit>,
    is_suspended: bool,
    /// When the running fixed window ends.
    window_end: Micros,
    /// The last is running. A sliding limit begins one when it starts new counts.
    windows: Vec<Window>,
    /// The calls that are settled later, by their numbers.
    estimates: BTreeMap<usize, Estimate>,
}

#[derive(Clone, Copy, Default, PartialEq)]
struct Window {
    top_ups: i64,
    /// Charges less refunds, which no correction changes.
    charged: i64,
    /// The same, with what did not fit a shadow.
    used: i64,
    /// A fixed window keeps the mode that it began with.
    is_split: bool,
}

#[derive(Clone, Copy, PartialEq)]
struct Estimate {
    window: usize,
    /// It did not fit a shadow, so it counts only as usage.
    is_only_used: bool,
}

impl<'a> Counter<'a> {
    pub fn new(bucket: &'a Bucket<'a>, side: Side) -> Self {
        let state = State {
            now: Micros::ZERO,
            policy: bucket.policy,
            mode_since: Micros::ZERO,
            plan: None,
            is_suspended: false,
            window_end: end_of_window(bucket, Micros::ZERO),
            windows: vec![Window { is_split: bucket.policy.mode == Mode::Split, ..Window::default() }],
            estimates: BTreeMap::new(),
        };
        let mut counter =
            Self { bucket, side, reference: Reference::default(), refilled: Tokens::ZERO, state };
        counter.reference = Reference::new(counter.size(), counter.rate());
        counter
    }

    pub fn window_end(&self) -> Micros {
        self.state.window_end
    }

    pub fn billed(&self) -> i64 {
        self.state.windows.iter().map(|window| window.used).sum()
    }

    /// Whether `other` will never be further to their side.
    pub fn covers(&self, other: &Self) -> bool {
        let (own, others) = (self.reference.left(), other.reference.left());
        let has_tokens = match (self.bucket.kind, self.side) {
            (Kind::Bucket, Side::Least) => own <= others && self.refilled >= other.refilled,
            (Kind::Bucket, Side::Most) => own >= others,
            _ => own == others && self.charges().eq(other.charges()),
        };
        self.side == other.side && has_tokens && self.state == other.state
    }

    /// It is the same for two counters of which one [covers](Self::covers) the other.
    pub fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.charges().for_each(|held| (held.cost.0, held.until.0).hash(&mut hasher));
        hasher.finish()
    }

    fn charges(&self) -> impl Iterator<Item = &Held> {
        self.reference.held().filter(|held| held.cost != Tokens::ZERO)
    }

    pub fn advance(&mut self, now: Micros) {
        self.state.now = self.state.now.max(now);
        let (before, after) = (self.reference.left(), self.reference.advance(self.state.now).left());
        if self.bucket.kind == Kind::Bucket && !self.is_split() {
            self.refilled += after - before;
        }
    }

    pub fn turn(&mut self, choice: Choice) {
        let is_noticed = self.state.window_end > self.state.mode_since + MODE_NOTICE;
        let end = end_of_window(self.bucket, self.state.window_end);
        self.start_anew(end, if is_noticed { Choice::Usual } else { choice });
    }

    pub fn apply(&mut self, action: &'a Action, choice: Choice) {
        match &action.change {
            Change::Correct(left) => self.correct(left.map_or(Tokens::MAX, Tokens::whole), choice),
            Change::TopUp(amount) => self.window().top_ups += amount,
            Change::Plan(limit) => self.state.plan = limit.as_ref(),
            Change::Suspend(is_suspended) => self.state.is_suspended = *is_suspended,
            // The new day outlasts every history.
            Change::Restart => self.start_anew(action.span.from + DAY, choice),
            Change::Apply(next) => {
                let was_split = self.is_split();
                self.state.policy = next;
                if self.is_split() != was_split {
                    self.state.mode_since = action.span.to;
                    if self.bucket.kind == Kind::Sliding {
                        self.start_anew(Micros::MAX, Choice::Usual);
                    }
                }
            }
            Change::GiveBack => {}
        }
        let (left, size) = (self.reference.left(), self.size());
        (self.reference.size, self.reference.rate) = (size, self.rate());
        if self.bucket.kind == Kind::Bucket {
            // It keeps its tokens. A full one is not stored, and so gets a larger burst at once.
            let most = left.max(self.reference.left()).max(-size);
            self.reference.set_left(if self.side == Side::Least { left } else { most }, None);
        }
    }

    /// The call takes effect at some time in its span.
    pub fn answer(&mut self, call: &Call) -> Outcome {
        let mut seen = self.seen_during(call.span);
        let left = seen.left();
        // Permits have no debts, even under a lowered limit.
        let left = if self.bucket.kind == Kind::Permits { left.or_zero() } else { left };
        let is_short = call.asked().is_some_and(|cost| Tokens::whole(cost) > left);
        let not_refunded = seen.enter(call, is_short);
        // A charge leaves the least if it comes late, and a refund if it comes early.
        if (self.side == Side::Least) == (self.cost_of(call) > 0) {
            self.advance(call.span.to);
        }
        self.enter(call, is_short);
        let size = self.reference.size;
        Outcome {
            is_suspended: self.state.is_suspended,
            left: if self.side == Side::Least { left.min(size) } else { left }.floor(),
            remaining: seen.left().clamp(Tokens::ZERO, size).floor(),
            used: self.window().used,
            not_refunded: not_refunded.floor(),
            size,
            rate: self.reference.rate,
        }
    }

    fn seen_during(&self, span: Span) -> Self {
        let mut seen = self.clone();
        seen.advance(if self.side == Side::Least { span.from } else { span.to });
        if self.side == Side::Least && seen.refilled.is_positive() {
            seen.reference.charge(seen.refill_before_lease(), None);
        }
        seen
    }

    /// The refill that a token bucket may miss: it asks for the whole rate only once it lacks over 1% of its
    /// burst.
    fn refill_before_lease(&self) -> Tokens {
        let unleased = Tokens::whole(self.reference.size.percent(1).floor());
        self.refilled.min(unleased + self.reference.rate.during(LEASE_TIME))
    }

    /// What a call adds to the tokens in use.
    fn cost_of(&self, call: &Call) -> i64 {
        let estimate = |call: usize| self.bucket.call(call).asked().unwrap_or(0);
        match (call.request, self.bucket.kind) {
            (Request::Acquire(cost), _) if call.is_allowed() => cost,
            (Request::Release { call: of }, Kind::Permits)
                if call.is_allowed() || self.side == Side::Most =>
            {
                -estimate(of)
            }
            (_, Kind::Permits) => 0,
            (Request::Check(cost), _) if call.is_allowed() => cost,
            (Request::Report(cost), _) => cost,
            (Request::Settle { call, cost }, _) => cost - estimate(call),
            _ => 0,
        }
    }

    /// Returns what is not refunded.
    fn enter(&mut self, call: &Call, is_short: bool) -> Tokens {
        let (cost, running) = (self.cost_of(call), self.state.windows.len() - 1);
        let is_shadowed = call.asked().is_some()
            && call.said(self.bucket.number).is_some_and(|said| said.reason == Reason::Shadow)
            && (is_short || !self.state.is_suspended);
        let (first, estimate) = match call.request {
            Request::Settle { call, .. } | Request::Release { call } => {
                (Some(self.bucket.call(call)), self.state.estimates.remove(&call))
            }
            _ => (None, None),
        };
        let estimate = estimate.unwrap_or(Estimate { window: running, is_only_used: is_shadowed });
        if self.bucket.calls.iter().any(|later| later.first() == Some(call.number)) {
            self.state.estimates.insert(call.number, estimate);
        }
        let window = &mut self.state.windows[estimate.window];
        let (used, is_split) = (window.used, window.is_split);
        window.used = (used + cost).max(0);
        if estimate.is_only_used || estimate.window != running {
            return Tokens::ZERO;
        }
        let charged = window.charged;
        window.charged = (charged + cost).max(0);
        match cost {
            0 => Tokens::ZERO,
            1.. => {
                self.charge(call, Tokens::whole(cost));
                Tokens::ZERO
            }
            _ => {
                let dropped = self.refund(Tokens::whole(-cost), first, Tokens::whole(charged));
                // A `split` share bills what it says that it has not refunded. A settlement counts in full,
                // and so does a refund of what did not fit a shadow.
                if is_split && first.is_none() && !self.state.policy.shadow {
                    self.window().used = (used + cost + dropped.floor()).max(0);
                }
                dropped
            }
        }
    }

    fn charge(&mut self, call: &Call, cost: Tokens) {
        let is_sliding_share = self.bucket.kind == Kind::Sliding && self.is_split();
        let is_capped = (self.bucket.kind == Kind::Bucket || is_sliding_share) && call.asked().is_none();
        // They owe at most their size.
        let room = (self.left() + self.reference.size).or_zero();
        let room = match self.side {
            _ if !is_sliding_share => room,
            Side::Least => rounded_up(room),
            Side::Most => Tokens::whole(room.floor()),
        };
        self.reference.charge(if is_capped { cost.min(room) } else { cost }, self.until(call));
    }

    /// A settlement or a release has a `first` call. Returns what is not refunded.
    fn refund(&mut self, amount: Tokens, first: Option<&Call>, charged: Tokens) -> Tokens {
        let (used, now) = (self.reference.used(), self.state.now);
        match self.bucket.kind {
            Kind::Bucket => self.reference.charge(-amount, None),
            // A correction sets the one counter of a `split` share. In a pool, a refund comes on top of it.
            Kind::Quota if self.state.windows.last().is_some_and(|window| window.is_split) => {
                self.reference.charge(-amount.min(used.or_zero()), None)
            }
            Kind::Quota | Kind::Prepaid => self.reference.charge(-amount.min(charged), None),
            // In `split` every refund frees the newest use, though not that of a window which has ended.
            Kind::Sliding if self.is_split() => {
                let counts_until =
                    self.until_from(Span { from: now, to: now }).filter(|_| self.has_two_counters());
                self.reference.cancel(amount, |held| counts_until.is_none_or(|until| held.until >= until));
            }
            Kind::Sliding | Kind::Permits => {
                let own = first.and_then(|first| self.until(first));
                if own.is_some_and(|own| own <= now) {
                    return Tokens::ZERO;
                }
                self.reference.cancel(amount, |held| own.is_none_or(|own| held.until == own));
            }
        }
        amount - (used - self.reference.used())
    }

    /// A sliding limit counts what is taken away from now on. It may keep its oldest charges or its newest.
    fn correct(&mut self, left: Tokens, choice: Choice) {
        let (left, now) = (left.min(self.reference.size), self.state.now);
        let until = self.until_from(Span { from: now, to: now });
        if self.bucket.kind != Kind::Sliding || self.side == Side::Least {
            return self.reference.set_left(left, until);
        }
        // The less the store has found left, the more whole tokens it frees.
        let freed = rounded_up((left - self.left_on(Side::Least)).or_zero());
        match choice {
            Choice::Usual => self.reference.cancel(freed, |_| true),
            Choice::Alternative => self.reference.cancel_oldest(freed),
        }
        self.reference.charge(Tokens::whole((self.left_on(Side::Least) - left).or_zero().floor()), until);
    }

    fn start_anew(&mut self, window_end: Micros, choice: Choice) {
        let is_split = if choice == Choice::Usual { self.is_split() } else { self.window().is_split };
        self.state.window_end = window_end;
        self.state.windows.push(Window { is_split, ..Window::default() });
        self.reference.size = self.size();
        self.reference.set_left(self.reference.size, None);
    }

    fn left(&self) -> Tokens {
        self.left_on(self.side)
    }

    /// Of two counters, the previous window's weighs less as the running one goes on.
    fn left_on(&self, side: Side) -> Tokens {
        if !self.has_two_counters() {
            return self.reference.left();
        }
        let error = if side == Side::Least { -STORE_CLOCK_ERROR } else { STORE_CLOCK_ERROR };
        let (span, now) = (self.bucket.span(), self.state.now + error);
        let weighed = |held: &Held| held.cost.mul_div_up((held.until - now).or_zero().min(span).0, span.0);
        self.reference.size - self.reference.held().map(weighed).sum::<Tokens>()
    }

    /// When a call's charge comes back.
    fn until(&self, call: &Call) -> Option<Micros> {
        let expires = call.answer.as_ref().and_then(|answer| answer.expires);
        match expires.filter(|_| self.bucket.kind == Kind::Permits && self.side == Side::Most) {
            Some(expires) => Some(call.span.from + expires),
            None => self.until_from(call.span),
        }
    }

    fn until_from(&self, Span { from, to }: Span) -> Option<Micros> {
        let span = self.bucket.span();
        let longer_by_permille = match self.limit() {
            _ if self.has_two_counters() => {
                let at =
                    if self.side == Side::Least { to + STORE_CLOCK_ERROR } else { from - STORE_CLOCK_ERROR };
                let elapsed = (self.bucket.history.store_start + at).0.rem_euclid(span.0);
                return Some(at - Micros(elapsed) + span + span);
            }
            Limit::Concurrent(_) => 30,
            _ if self.bucket.kind != Kind::Sliding => return None,
            _ if self.is_split() => 0,
            Limit::Quota(Quota { algorithm: Algorithm::SlidingLog, .. }) => 11,
            _ => 27,
        };
        Some(match self.side {
            Side::Least => to + span.mul_div_up(1_000 + longer_by_permille, 1_000),
            Side::Most => from + span,
        })
    }

    fn window(&mut self) -> &mut Window {
        self.state.windows.last_mut().expect("a counter begins with a window")
    }

    fn limit(&self) -> &'a Limit {
        self.state.plan.unwrap_or(&self.state.policy.limit)
    }

    fn size(&self) -> Tokens {
        Tokens::whole(size_of(self.limit()) + self.state.windows.last().map_or(0, |window| window.top_ups))
    }

    /// The store's clock and the Raft clock are each discounted by 1%.
    fn rate(&self) -> Rate {
        match (self.limit(), self.side) {
            (Limit::TokenBucket(bucket), Side::Least) => bucket.rate().discount(2 * DRIFT_PPM) - ROUNDING,
            (Limit::TokenBucket(bucket), Side::Most) => bucket.rate(),
            _ => Rate::ZERO,
        }
    }

    fn is_split(&self) -> bool {
        self.state.policy.mode == Mode::Split
    }

    fn has_two_counters(&self) -> bool {
        self.is_split()
            && matches!(self.limit(), Limit::Quota(Quota { algorithm: Algorithm::SlidingWindow, .. }))
    }
}

/// The two counters of a sliding window hold whole tokens, although the previous one weighs a fraction.
fn rounded_up(tokens: Tokens) -> Tokens {
    -Tokens::whole((-tokens).floor())
}

/// The end of the fixed window that runs `at` this time.
fn end_of_window(bucket: &Bucket<'_>, at: Micros) -> Micros {
    let wall_start = bucket.history.wall_start;
    let window = bucket.policy.window_at(wall_start + at).filter(|_| bucket.kind == Kind::Quota);
    window.map_or(Micros::MAX, |window| window.end - wall_start)
}
