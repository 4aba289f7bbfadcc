//! What must be true of an answer.

mod money;
mod sharing;

use super::allowances::AGREE_WITHIN;
use super::books::{Books, Side};
use super::bucket::{Bucket, Kind, Lean, size_of};
use super::history::{Bill, Call, Request, Said, Span};
use super::marks::Mark;
use super::story;
use crate::reference::Reference;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::policy::Mode;
use quorate_quota::verdict::Reason;
use std::collections::BTreeSet;

/// `Retry-After` is at most this after `no_lease` and `withheld`, and for a customer in a cut-off region.
const FAULT_RETRY_MAX: Micros = Micros::seconds(60);
/// It is this where only the end of the fault can help by then.
const FAULT_RETRY: Micros = Micros::seconds(10);
/// A read that follows a denial within this time is beside it.
const BESIDE: Micros = Micros::millis(50);
/// Callers get times in whole seconds.
const SECOND: Micros = Micros::seconds(1);
const ONE: Tokens = Tokens::whole(1);

/// A way in which an answer is untrue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// The reference denies what was admitted.
    AdmittedOverLimit,
    /// In a calm, the region has admitted more than it knows to be left.
    NeedlessOvershoot,
    /// The customer's former, smaller plan admits what got `over_limit`.
    DeniedByUpgrade,
    /// The terms of `on_fault: serve` do not name this denial.
    NotServed,
    /// The reference admits what got `over_limit`, or `shadow` without a fault.
    FalseOverLimit,
    /// No fault, loss or short wait explains `no_lease`, `withheld` or `store_unavailable`.
    UnexplainedDenial,
    /// The region blames a fault, although it knows the tenant to be over its limit.
    HiddenOverLimit,
    /// A shadow has denied a request.
    ShadowDenied,
    /// An admission has left less than the request's mark.
    AdmittedBelowMark,
    /// A request got `yielded` although it has no mark, or the bucket had its cost above that.
    FalseYield,
    /// A request did not get `paused` during a pause that its daemon must know.
    PauseIgnored,
    /// A request got `paused` outside any pause.
    FalsePause,
    /// The retry of `paused` is before the pause's end, or after it although the cost fits by then.
    WrongPauseRetry,
    /// A lone caller has obeyed `Retry-After`, and is denied again.
    RetryDenied,
    /// The cost cannot fit by then.
    RetryEarly,
    RetryLate,
    /// There is a `Retry-After`, although the cost can never pass.
    RetryInVain,
    RetryMissing,
    RemainingHigh,
    RemainingLow,
    /// A denial's numbers are not those of a read beside it.
    DenialUnlikeRead,
    /// A quota's window has not kept the mode that it began with.
    WrongMode,
    WrongReset,
    WrongFull,
    WrongUsed,
    WrongNotRefunded,
    WrongBill,
    /// A call has failed without a fault.
    Unanswered,
}

impl Rule {
    /// Whether a breach gives tokens away, or bills wrongly.
    #[must_use]
    pub fn costs_money(self) -> bool {
        matches!(self, Self::AdmittedOverLimit | Self::NeedlessOvershoot | Self::WrongUsed | Self::WrongBill)
    }
}

/// An answer that breaks a rule.
pub struct Untrue {
    pub call: Call,
    pub rule: Rule,
    pub circumstance: String,
    pub truth: String,
}

/// What the judge would hold a bucket's next answer to, in whole tokens. Callers aim their costs at these.
#[derive(Clone, Copy, Debug)]
pub struct Edges {
    /// The limit, with its top-ups.
    pub size: i64,
    pub top_ups: i64,
    /// The most that can be in use.
    pub used: i64,
    /// The largest cost that must pass, and the same for the sum of a spike.
    pub alone: i64,
    pub at_once: i64,
    /// The largest cost that may pass. Negative in a certain debt.
    pub most: i64,
    pub is_split: bool,
}

/// A broken rule, with what would be true.
type Breach = Option<(Rule, String)>;

/// What one limit said, beside its books before the call.
struct Case<'a> {
    books: Books<'a>,
    said: &'a Said,
    least: Reference,
    most: Reference,
    /// What the region may be unable to get, even without a fault.
    reserves: Tokens,
    overshoot: Tokens,
    missing: Tokens,
    is_disturbed: bool,
    mark: Mark,
}

/// The first breach of each rule.
pub fn check(bucket: &Bucket<'_>) -> Vec<Untrue> {
    let mut findings = Vec::<Untrue>::new();
    let mut note = |books: &Books<'_>, (rule, truth): (Rule, String)| {
        if findings.iter().all(|known| known.rule != rule) {
            findings.push(Untrue {
                call: books.call.clone(),
                rule,
                circumstance: format!("{:?}", books.circumstance()),
                truth,
            });
        }
    };
    for call in &bucket.calls {
        // A receipt may be of data that an earlier fault has lost.
        let from = if call.asked().is_some() { call.span.from } else { Micros::ZERO };
        let is_well = !bucket.history.is_disturbed(Span { from, ..call.span });
        if let Some(lack) = unanswered(bucket, call).filter(|_| is_well) {
            note(&Books::new(bucket, call), (Rule::Unanswered, lack.into()));
        }
        let Some(said) = call.said(bucket.number) else { continue };
        let case = Case::new(Books::new(bucket, call), said);
        case.breaches().into_iter().flatten().for_each(|breach| note(&case.books, breach));
    }
    for (call, used) in bills(bucket) {
        let books = Books::new(bucket, &call);
        usage(&books, used, Micros(i64::MIN))
            .into_iter()
            .for_each(|truth| note(&books, (Rule::WrongBill, truth)));
    }
    findings
}

/// Without a fault, only the release of permits that have ended may fail.
pub fn unanswered(bucket: &Bucket<'_>, call: &Call) -> Option<&'static str> {
    match call.request {
        Request::Release { .. } => None,
        _ if call.answer.is_none() => Some("it must be answered"),
        Request::Settle { .. } => (!call.is_allowed()).then_some("it must be settled"),
        _ => {
            (call.asked().is_some() && call.said(bucket.number).is_none()).then_some("it must name the limit")
        }
    }
}

/// The edges of a bucket for a call that is about to be sent.
pub fn edges(bucket: &Bucket<'_>, call: &Call) -> Edges {
    let now = call.span.to;
    let is_split = bucket.layouts_at(now)[0].mode == Mode::Split;
    let books = Books { is_split, reserves: bucket.reserves(now, is_split), ..Books::new(bucket, call) };
    let case = Case::new(books, &Said::NONE);
    let must_pass = |lawful: Tokens| (lawful - case.unavailable()).min(case.books.largest_cost()).floor();
    Edges {
        size: bucket.size_at(now).floor(),
        top_ups: bucket.size_at(now).floor() - size_of(&bucket.limit_at(now)),
        used: case.least.used().floor(),
        alone: must_pass(case.lawful()),
        at_once: must_pass(case.least.left().min(case.least.size) - case.reserves),
        most: case.possible(Side::MostByBound).floor(),
        is_split,
    }
}

/// What the bucket is billed, with a read that stands for the bill in a story.
pub fn bills(bucket: &Bucket<'_>) -> impl Iterator<Item = (Call, i64)> {
    let is_own = |bill: &&Bill| (bill.tenant, bill.policy) == (bucket.tenant, bucket.number);
    bucket.history.bills.iter().filter(is_own).map(|&Bill { at, tenant, used, .. }| {
        (Call { number: usize::MAX, span: Span { from: at, to: at }, tenant, ..Call::default() }, used)
    })
}

/// What is wrong with a call's decision and its reason, whatever its numbers are.
pub fn reason(bucket: &Bucket<'_>, call: &Call) -> Option<(Rule, String)> {
    let books = Some(Books::new(bucket, call)).filter(|books| !books.is_in_transition())?;
    let (case, cost) = (Case::new(books, call.said(bucket.number)?), Tokens::whole(call.asked()?));
    if case.said.reason == Reason::Paused { case.pause() } else { case.decision(cost) }
}

/// What is wrong with `used`, of the windows that end `after` this time.
fn usage(books: &Books<'_>, used: i64, after: Micros) -> Option<String> {
    let [least, most] = [Side::Most, Side::Least].map(|side| books.used(side, after).floor());
    (!(least..=most).contains(&used)).then(|| format!("{least} to {most} are used, not {used}"))
}

fn breach(is_broken: bool, rule: Rule, truth: impl FnOnce() -> String) -> Breach {
    is_broken.then(|| (rule, truth()))
}

impl<'a> Case<'a> {
    fn new(books: Books<'a>, said: &'a Said) -> Self {
        let (least, mut most, reserves) =
            (books.reference(Side::Least), books.reference(Side::Most), books.reserves);
        most.size += books.overlooked();
        let (missing, is_disturbed) = (books.missing(), books.bucket.history.is_disturbed(books.call.span));
        Self {
            reserves: reserves.burst + books.uneven(),
            mark: books.bucket.mark(books.call),
            books,
            said,
            least,
            most,
            overshoot: reserves.overdraft,
            missing,
            is_disturbed,
        }
    }

    fn breaches(&self) -> Vec<Breach> {
        let is_denied_by_shadow = self.books.bucket.policy.shadow && !self.said.allowed;
        let shadow = breach(is_denied_by_shadow, Rule::ShadowDenied, || "a shadow never denies".into());
        if self.books.bucket.is_suspended_at(self.books.call.span.to) {
            return vec![shadow, self.suspension()];
        }
        if self.said.reason == Reason::Paused {
            return vec![shadow, self.pause()];
        }
        let mut breaches = vec![
            shadow,
            self.pause(),
            self.retry_passes(),
            self.agrees_with_denial(),
            self.upgrade(),
            self.service(),
        ];
        if self.said.reason == Reason::StoreUnavailable {
            breaches.push(breach(!self.is_disturbed, Rule::UnexplainedDenial, || "the store is well".into()));
        } else if self.said.reason == Reason::Suspended {
            let is_over = !self.books.is_in_transition();
            breaches.push(breach(is_over, Rule::UnexplainedDenial, || "it is not suspended".into()));
        } else if !self.books.is_in_transition() {
            if let Some(cost) = self.books.call.asked().map(Tokens::whole) {
                let decision = self.decision(cost).or_else(|| self.overshoot_in_calm(cost));
                breaches.extend([decision, self.retry_time(cost), self.mode()]);
            }
            breaches.extend([self.remaining(), self.used(), self.not_refunded()]);
            breaches.extend([self.reset_time(), self.full_time()]);
        }
        breaches
    }

    /// The largest cost that must pass, if nothing is missing. Regions return even their reserves of a quota,
    /// though "the last tokens" may take a second try.
    fn lawful(&self) -> Tokens {
        let Self { books, said, .. } = self;
        let last =
            books.earlier().rfind(|call| !call.is_read()).and_then(|call| call.said(books.bucket.number));
        let is_second_try = last.is_some_and(|last| [last.reason, said.reason] == [Reason::NoLease; 2]);
        let gets_all =
            books.bucket.kind.has_windows() && (books.is_calm() || is_second_try || books.is_slow());
        self.least.left().min(self.least.size) - if gets_all { Tokens::ZERO } else { self.reserves }
    }

    /// What a fault or a change may still keep from callers.
    fn unavailable(&self) -> Tokens {
        let recovered = self.missing.is_positive().then(|| self.books.recovered()).flatten();
        recovered.map_or(self.missing, |left| (self.least.left() - left).clamp(Tokens::ZERO, self.missing))
    }

    fn mode(&self) -> Breach {
        let (bucket, now) = (self.books.bucket, self.books.call.span.to);
        let is_wrong = bucket.kind == Kind::Quota
            && bucket.history.is_faultless_until(now)
            && bucket.layouts_at(now).iter().all(|layout| (layout.mode == Mode::Split) != self.said.is_split);
        breach(is_wrong, Rule::WrongMode, || "the window keeps its mode".into())
    }

    /// The most that can be left on this side, with the overshoot.
    fn possible(&self, side: Side) -> Tokens {
        self.books.reference(side).left()
            + self.books.overlooked()
            + self.books.refilled_by_change()
            + self.overshoot
    }

    fn decision(&self, cost: Tokens) -> Breach {
        let fits = || format!("{} must pass", self.lawful().floor());
        let is_lawful = |missing: Tokens| cost.max(ONE) <= self.lawful() - missing;
        if matches!(self.said.reason, Reason::OverLimit | Reason::Yielded) {
            let is_soon = self.said.retry.is_some_and(|retry| retry <= AGREE_WITHIN);
            let in_doubt = if is_soon { self.books.in_motion() } else { Tokens::ZERO };
            return match self.said.reason {
                Reason::Yielded => self.has_to_yield(cost, in_doubt),
                _ => breach(is_lawful(in_doubt), Rule::FalseOverLimit, fits),
            };
        }
        let is_lawful = |missing: Tokens| is_lawful(missing + self.most_kept());
        if self.said.reason == Reason::Shadow {
            // It stands for any reason of a denial.
            let is_certain =
                !(self.is_disturbed || self.books.could_not_wait() || self.books.is_shadow_estimated());
            return breach(is_certain && is_lawful(self.missing), Rule::FalseOverLimit, fits);
        }
        let possible = self.possible(if self.said.allowed { Side::MostByBound } else { Side::MostHere });
        let is_over = cost > possible && cost.is_positive();
        let exceeds = || format!("at most {} can pass", possible.floor());
        if self.said.allowed {
            let is_bound = self.books.call.is_allowed()
                && !self.books.may_be_alone()
                && !self.books.is_shadow_estimated();
            // A reported debt denies even a cost of 0.
            let is_over = is_over || cost > possible && self.books.follows_report();
            return breach(is_over && is_bound, Rule::AdmittedOverLimit, exceeds)
                .or_else(|| self.leaves_mark(cost).filter(|_| is_bound));
        }
        let missing = self.unavailable();
        let fits_in_spike = || self.books.denied_in_spike().is_some_and(|denied| is_lawful(missing + denied));
        let is_explained = self.is_disturbed
            || match self.said.reason {
                Reason::NoLease => !is_lawful(missing) || self.books.could_not_wait() && !fits_in_spike(),
                _ => !is_lawful(missing) && self.missing.is_positive(),
            };
        let is_known = cost > possible + self.books.unknown_use(self.said.reason);
        breach(is_over && is_known, Rule::HiddenOverLimit, exceeds)
            .or_else(|| breach(!is_explained, Rule::UnexplainedDenial, fits))
    }

    /// The latest time at which a `cost` fits, if there is one.
    fn latest_fit(&self, cost: Tokens) -> Option<Micros> {
        let Self { books, said, least, .. } = self;
        let needed = cost.max(ONE) + self.most_kept();
        let latest = least.time_to_fit(needed + books.reserves.burst).filter(|time| time.0 < i64::MAX / 2);
        // Only a lack that `remaining` shows may put the retry off.
        let lack = (least.left() - Tokens::whole(said.remaining)).or_zero().min(books.uneven());
        let uneven = books.rate(Side::Least).time_for(lack).unwrap_or_default();
        latest
            .filter(|_| !self.missing.is_positive() && cost <= least.size)
            .map(|time| (time + uneven).max(books.kept_part_fills(cost + self.most_kept())))
    }

    fn retry_time(&self, cost: Tokens) -> Breach {
        let Self { books, said, most, .. } = self;
        if said.allowed || books.bucket.kind == Kind::Permits && cost == Tokens::ZERO {
            return None;
        }
        let needed = cost + self.surely_kept(self.mark.fixed) - self.overshoot;
        let (soonest, latest) =
            (most.time_to_fit(needed).filter(|time| time.0 < i64::MAX / 2), self.latest_fit(cost));
        let fits = || format!("it fits in {} to {}", story::time(soonest), story::time(latest));
        let is_due = latest.is_some() && !books.exceeds_next_share(cost) && !books.needs_top_up(cost);
        // A region that is cut off cannot know what a customer has bought meanwhile. One that renews
        // its liveness notices the cut even without callers.
        let policy = books.bucket.policy;
        let has_customers = policy.plans.is_some();
        let has_noticed =
            books.must_be_alone() && (policy.needs_liveness() || policy.reuses_away_regions_parts());
        let cannot_know = has_customers && said.reason == Reason::OverLimit && has_noticed;
        let Some(retry) = said.retry else { return breach(is_due || cannot_know, Rule::RetryMissing, fits) };
        let is_by_limit = matches!(said.reason, Reason::OverLimit | Reason::Yielded);
        if !is_by_limit || cannot_know && retry > FAULT_RETRY_MAX {
            return breach(retry > FAULT_RETRY_MAX, Rule::RetryLate, || "it is a minute at most".into());
        }
        if has_customers && self.is_disturbed && retry == FAULT_RETRY {
            return None;
        }
        let is_too_large = cost > books.largest_cost() && !books.may_be_alone() || books.needs_top_up(cost);
        // A split bucket is judged by its largest cost alone, since its next window may have a pool.
        if (soonest.is_none() && !said.is_split || is_too_large) && !self.missing.is_positive() {
            return Some((Rule::RetryInVain, "it can never pass".into()));
        }
        // Holders may release permits at any time.
        let may_be_early = books.bucket.kind == Kind::Permits || books.has_short_slide();
        let is_early = !may_be_early && soonest.is_some_and(|soonest| retry + SECOND < soonest);
        let is_late = latest.is_some_and(|latest| retry > latest + AGREE_WITHIN);
        breach(is_early, Rule::RetryEarly, fits).or_else(|| breach(is_late, Rule::RetryLate, fits))
    }

    /// Judges the denial that this call repeats.
    fn retry_passes(&self) -> Breach {
        let Self { books, said, .. } = self;
        let (bucket, history) = (books.bucket, books.bucket.history);
        let mut earlier = books.earlier().filter(|other| !other.is_read());
        let denial = earlier.next_back().filter(|denial| repeats(books.call, denial) && !said.allowed)?;
        let first = denial.said(bucket.number).filter(|first| !first.allowed)?;
        let (then, since) = (Books::new(bucket, denial), Span { from: denial.span.from, ..books.call.span });
        let has_changed = history.is_disturbed(since)
            || self.missing.is_positive()
            || bucket.actions_by(since.to).any(|action| history.agreed_at(action.span.to) > since.from);
        let is_alone = then.earlier().all(|other| other.is_read() || other.span.to <= since.from)
            && !(bucket.kind == Kind::Permits && then.reference(Side::Least).used().is_positive());
        let is_second = earlier.next_back().is_some_and(|before| repeats(denial, before));
        // Only a region that has a short window to itself leaves its last slots unreported.
        let is_recent = |other: &&Call| {
            other.is_allowed() && !other.is_read() && other.span.from + bucket.span() > since.from
        };
        let users = BTreeSet::from_iter(then.earlier().filter(is_recent).map(|other| other.region));
        let is_unreported = books.has_short_slide() && users.len() < 2 && !is_second;
        let could_not_know = then.is_used_elsewhere(history.lease_time()) || is_unreported;
        let has_turned = bucket.window_end(since.from, Lean::Early, since.to) <= since.to + SECOND;
        let is_prompt =
            denial.retry_header().is_some_and(|after| since.to <= denial.span.to + after + SECOND);
        let is_next_step = match (first.reason, said.reason) {
            // A new window needs a new lease.
            (_, Reason::NoLease) if has_turned => books.could_not_wait(),
            // "The region still asks, so a retry finds the lease."
            (Reason::NoLease, Reason::NoLease) if first.retry == denial.retry_after() && is_prompt => false,
            (_, Reason::NoLease) => books.could_not_wait(),
            // The tenant only seemed to have the tokens.
            (Reason::NoLease, Reason::OverLimit) => {
                !then.is_calm() || then.unknown_use(Reason::NoLease).is_positive()
            }
            _ => false,
        };
        let must_pass = is_alone && !(has_changed || could_not_know || is_next_step);
        breach(must_pass, Rule::RetryDenied, || "the retry must pass".into())
    }

    /// Judges the denial that this read follows.
    fn agrees_with_denial(&self) -> Breach {
        let (Books { bucket, call, .. }, read) = (&self.books, self.said);
        let denial = self.books.earlier().next_back().filter(|denial| {
            let is_beside = (denial.region, denial.daemon) == (call.region, call.daemon)
                && (denial.span.to..denial.span.to + BESIDE).contains(&call.span.to);
            is_beside && call.is_read() && denial.asked().is_some() && !denial.is_allowed()
        })?;
        let (said, then) = (denial.said(bucket.number)?, Books::new(bucket, denial));
        let (elapsed, partial) =
            (call.span.to - denial.span.from, [Reason::NoLease, Reason::StoreUnavailable]);
        // A mark depends on the cost, and a pause hides the numbers.
        let is_partial = partial.contains(&said.reason)
            || partial.contains(&read.reason)
            || self.mark.most > 0.0
            || said.reason == Reason::Paused;
        let may_have_changed = then.is_used_elsewhere(AGREE_WITHIN)
            || then.is_in_transition()
            || self.books.is_in_transition()
            || then.is_healing() && read.remaining > said.remaining
            || (Micros(1)..=elapsed).contains(&said.reset);
        // A token may come in between, which moves the times.
        let gained = self.books.rate(Side::Most).during(elapsed).ceil_to_whole().floor();
        let are_close = |a: Micros, b: Micros| (a - b).0.abs() <= (SECOND + a.percent(2)).0;
        let is_same = (0..=gained).contains(&(read.remaining - said.remaining))
            && (read.remaining != said.remaining || are_close(read.reset, said.reset))
            && are_close(read.full.unwrap_or_default(), said.full.unwrap_or_default());
        breach(!(is_same || is_partial || may_have_changed), Rule::DenialUnlikeRead, || {
            "the denial must have these numbers".into()
        })
    }

    /// Whether the numbers are the bucket's own, and not an estimate or the region's part.
    fn is_exact(&self) -> bool {
        let Self { books, said, .. } = self;
        books.call.asked().is_some_and(|cost| cost == 0 || !books.call.is_allowed())
            && said.reason != Reason::NoLease
            && books.is_calm()
            && !books.is_remaining_estimated()
    }

    fn remaining(&self) -> Breach {
        let Self { books, said, most, .. } = self;
        let (kind, size, remaining) = (books.bucket.kind, most.size, Tokens::whole(said.remaining));
        let has_usage = books.bucket.policy.keeps_usage.is_some();
        let spent = books
            .call
            .asked()
            .filter(|_| books.call.is_allowed() && said.reason == Reason::Ok)
            .map(Tokens::whole)
            .unwrap_or_default();
        let unreported = if books.has_short_slide() { size.percent(10) } else { Tokens::ZERO };
        let highest = match books.call.asked() {
            Some(_)
                if !(books.is_remaining_estimated()
                    || books.is_guessed_by_replica()
                    || books.may_be_alone()) =>
            {
                let kept = self.surely_kept(self.mark.least);
                (most.left() + unreported + books.refilled_by_change() - spent - kept)
                    .clamp(Tokens::ZERO, size)
            }
            _ => size,
        };
        let out_of_reach = if has_usage && kind.has_windows() {
            Tokens::ZERO
        } else {
            books.unshown().unwrap_or(self.reserves)
        };
        let lowest = (self.least.left() - out_of_reach - self.missing).min(self.least.size);
        let lowest = (lowest - self.most_kept_next()).floor();
        let truth = || format!("{} to {} remain", lowest.max(0), highest.floor());
        breach(remaining > highest, Rule::RemainingHigh, truth)
            .or_else(|| breach(self.is_exact() && said.remaining < lowest, Rule::RemainingLow, truth))
    }

    fn used(&self) -> Breach {
        let used = self.said.used.filter(|_| self.is_exact())?;
        Some((Rule::WrongUsed, usage(&self.books, used, self.books.call.span.to)?))
    }

    /// The time until the window ends, if it does.
    fn window_left(&self) -> Option<Micros> {
        let (bucket, now) = (self.books.bucket, self.books.call.span.to);
        (bucket.kind == Kind::Quota).then(|| bucket.window_end(now, Lean::Late, now) - now)
    }

    /// The soonest and the latest time at which a token bucket has this `level`, by what the answer says
    /// remains. A debt does not show in that, nor what the request must leave.
    fn times_to_refill(&self, level: Tokens) -> (Option<Micros>, Option<Micros>) {
        let lacking = level - Tokens::whole(self.said.remaining);
        let is_known = !self.is_disturbed && !self.books.is_overlapped() && !self.missing.is_positive();
        let is_solvent = self.said.remaining > 0 && is_known;
        let latest = self.books.rate(Side::Least).time_for(lacking).filter(|_| is_solvent);
        let soonest = self.books.rate(Side::Most).time_for((lacking - ONE - self.most_kept_next()).or_zero());
        (soonest.filter(|_| is_known), latest)
    }

    fn reset_time(&self) -> Breach {
        let next = Tokens::whole(self.said.remaining) + ONE;
        let range = match self.books.bucket.kind {
            _ if self.said.reason == Reason::NoLease || next > self.least.size - self.reserves => {
                return None;
            }
            // A request with a mark is told when it can pass.
            Kind::Bucket if self.mark.most > 0.0 && self.said.retry == Some(self.said.reset) => return None,
            Kind::Bucket => self.times_to_refill(next),
            Kind::Quota if self.said.reason != Reason::Withheld => (self.window_left(), self.window_left()),
            Kind::Sliding | Kind::Permits if self.is_exact() && !self.missing.is_positive() => {
                // A `remaining` that is too high is a breach of its own, where it is not allowed.
                let is_known = self.books.bucket.kind == Kind::Sliding && next - ONE <= self.most.left();
                let soonest = self.most.time_to_fit(next).filter(|_| is_known);
                (soonest, self.least.time_to_fit(next + self.reserves).filter(|time| time.is_positive()))
            }
            _ => return None,
        };
        time_breach(Rule::WrongReset, self.said.reset, range)
    }

    fn full_time(&self) -> Breach {
        let range = match self.books.bucket.kind {
            _ if self.said.reason == Reason::NoLease => return None,
            Kind::Bucket => self.times_to_refill(self.least.size),
            Kind::Quota => (self.window_left(), self.window_left()),
            _ => return None,
        };
        time_breach(Rule::WrongFull, self.said.full.unwrap_or_default(), range)
    }
}

/// Whether a call is the same as a denied one, after its retry. The time for a lease is a guess, so there
/// only the whole seconds of `Retry-After` count.
fn repeats(call: &Call, denial: &Call) -> bool {
    let mut limits = denial.answer.iter().flat_map(|answer| &answer.limits);
    let awaits_lease = limits.any(|said| said.reason == Reason::NoLease);
    let retry = if awaits_lease { denial.retry_header() } else { denial.retry_after() };
    (call.region, call.request, &call.policies) == (denial.region, denial.request, &denial.policies)
        && call.sender == denial.sender
        && call.asked().is_some()
        && retry.is_some_and(|retry| denial.span.to + retry <= call.span.from)
}

fn time_breach(rule: Rule, time: Micros, (soonest, latest): (Option<Micros>, Option<Micros>)) -> Breach {
    let is_wrong = soonest.is_some_and(|soonest| time + AGREE_WITHIN < soonest)
        || latest.is_some_and(|latest| time > latest + AGREE_WITHIN);
    breach(is_wrong, rule, || format!("it takes {} to {}", story::time(soonest), story::time(latest)))
}
