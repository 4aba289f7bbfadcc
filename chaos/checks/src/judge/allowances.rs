//! The differences from one counter that are allowed. Quotations are from `docs/guarantees.md` and
//! `docs/design/rare-cases.md`.

use super::books::{Books, Side};
use super::bucket::{BOUNDARY, Bucket, Kind, Lean, MODE_NOTICE, size_of};
use super::history::{Action, Call, Change, Fault, History, Span, Trouble};
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::lease_times::{LEASE_IMBALANCE_PERCENT, LEASE_IMBALANCE_TIME_MAX, LIVENESS_DEFAULT};
use quorate_quota::limit::{Algorithm, Limit, Quota};
use quorate_quota::policy::{
    Division, KEPT_PERCENT, Mode, OnPartition, OnStoreFailure, SHORT_WINDOW_MAX, Share,
};
use quorate_quota::verdict::Reason;

/// "Five seconds after the last call, every region has the `remaining` and `used` that a single counter would
/// have." That is the time for two reports in a row, with their round trips. A fault explains nothing this
/// long after its end.
pub const AGREE_WITHIN: Micros = Micros::seconds(5);
/// "A policy has just changed: waiting a minute." That needs every region.
const CHANGE_TAKES: Micros = Micros::seconds(60);
/// "A token bucket goes on alone for up to a minute after the partition."
const ALONE_MAX: Micros = Micros::seconds(60);
/// A fault of this length may end a region's liveness: 12 s, renewed every 2 s, less an election.
const LIVENESS_LASTS: Micros = Micros::seconds(5);

/// A region is idle after a minute, by a clock that may be fast.
const IDLE_AFTER: Micros = Micros::seconds(55);
/// `local` "begins once a lease request takes about a second", and a replica hears of that.
const ALONE_WITHIN: Micros = Micros::seconds(5);

/// The gravest thing that has happened to a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Circumstance {
    OnlyCalls,
    AfterAction,
    AfterPolicyChange,
    AfterFault,
    AfterDataLoss,
    InFault,
}

impl History {
    /// The time to get tokens that another region must return: two round trips to the leader, each of which
    /// waits for a quorum, and the 200 ms between two lease requests.
    #[must_use]
    pub fn lease_time(&self) -> Micros {
        self.round_trip.mul_div(4, 1) + Micros::millis(200)
    }

    /// The faults that last into this span, or that ended less than [`AGREE_WITHIN`] before it.
    pub(super) fn faults_during(&self, span: Span) -> impl Iterator<Item = &Fault> {
        let span = Span { from: span.from - AGREE_WITHIN, ..span };
        self.faults.iter().filter(move |fault| fault.span.overlaps(span))
    }

    pub(super) fn is_disturbed(&self, span: Span) -> bool {
        self.faults_during(span).next().is_some()
    }

    pub(super) fn is_faultless_until(&self, to: Micros) -> bool {
        !self.is_disturbed(Span { from: Micros::ZERO, to })
    }

    /// When all regions agree on what happened `at` this time.
    pub(super) fn agreed_at(&self, at: Micros) -> Micros {
        self.well_for(AGREE_WITHIN, at)
    }

    /// When the cluster has first been without a fault for this `time`, counted `from` then.
    fn well_for(&self, time: Micros, from: Micros) -> Micros {
        let healed = |from: Micros, Fault { span, .. }: &Fault| {
            if span.from < from + time { from.max(span.to) } else { from }
        };
        self.faults.iter().fold(from, healed) + time
    }

    /// When a change of a policy is complete. That takes "longer for permits", and changes complete in order.
    fn changed_at(&self, at: Micros) -> Micros {
        let ttls = self.actions.iter().filter_map(|action| match &action.change {
            Change::Apply(policy) if action.span.from <= at => Some(policy.permits()?.ttl),
            _ => None,
        });
        self.well_for(CHANGE_TAKES + ttls.max().unwrap_or_default(), at)
    }

    /// When every region has applied an action.
    pub(super) fn applied_at(&self, span: Span) -> Micros {
        let to = span.to + self.lease_time();
        if self.is_disturbed(Span { to, ..span }) { self.agreed_at(span.to) } else { to }
    }
}

impl Bucket<'_> {
    /// "What can be spent, and `remaining`, may lack the reserves." A change leaves the former ones in use.
    pub fn reserves(&self, now: Micros, is_split: bool) -> Share {
        // A former reserve takes the same part of the present rate.
        let rescaled = |rate: Rate, at| rate.mul_div(self.rate_at(now).0, self.rate_at(at).0.max(1));
        self.pooled_divisions(now, is_split).fold(Share::default(), |most, (at, division)| Share {
            rate: most.rate.max(rescaled(division.shares.iter().map(|share| share.rate).sum(), at)),
            burst: most.burst.max(division.shares.iter().map(|share| share.burst).sum()),
            overdraft: most.overdraft.max(division.overshoot()),
        })
    }

    /// Those that it has had by `now`, each with its beginning. Without a fault, a quota's window has nothing
    /// of the windows before it.
    fn pooled_divisions(&self, now: Micros, is_split: bool) -> impl Iterator<Item = (Micros, Division)> {
        let is_quota = self.kind == Kind::Quota;
        let since = match is_quota && self.history.is_faultless_until(now) {
            true => (self.layout_since(now - BOUNDARY) - MODE_NOTICE).or_zero(),
            false => Micros::ZERO,
        };
        let times = self.actions_by(now).map(|action| action.span.from).filter(move |at| *at > since);
        let layout = self.layouts_at(now)[0];
        let divisions = times.chain([since]).flat_map(move |at| {
            let version = self.version_at(at);
            let kept = (is_quota && !std::ptr::eq(layout, version)).then_some(layout);
            kept.into_iter().chain([version]).map(move |of| (at, self.divided(of, at, is_split)))
        });
        divisions.filter(|(_, division)| division.pooled)
    }
}

impl Books<'_> {
    pub fn circumstance(&self) -> Circumstance {
        let (history, now) = (self.bucket.history, self.call.span.to);
        let faults =
            history.faults_during(Span { from: Micros::ZERO, to: now }).map(|fault| match fault.trouble {
                _ if history.is_disturbed(self.call.span) => Circumstance::InFault,
                Trouble::DataLoss => Circumstance::AfterDataLoss,
                _ => Circumstance::AfterFault,
            });
        let actions = self.bucket.actions_by(now).map(|action| match action.change {
            Change::Apply(_) => Circumstance::AfterPolicyChange,
            _ => Circumstance::AfterAction,
        });
        faults.chain(actions).max().unwrap_or(Circumstance::OnlyCalls)
    }

    /// Whether the region may have either of two limits, corrections or windows.
    pub fn is_in_transition(&self) -> bool {
        let (bucket, Span { from, to }) = (self.bucket, self.call.span);
        let is_open = |Span { from: early, to: late }| {
            let [early, late] =
                [(early, Lean::Early), (late, Lean::Late)].map(|(at, lean)| bucket.window_end(at, lean, to));
            late - early > AGREE_WITHIN && from < late
        };
        is_open(self.call.span)
            || bucket.actions_by(to).any(|Action { span, change, .. }| {
                let is_of_window = matches!(change, Change::Correct(_) | Change::TopUp(_));
                from < bucket.history.agreed_at(span.to) || is_of_window && is_open(*span)
            })
    }

    /// Whether all regions must agree: no other call has moved tokens lately.
    pub fn is_calm(&self) -> bool {
        let history = self.bucket.history;
        !history.is_disturbed(self.call.span)
            && self
                .earlier()
                .all(|call| call.is_read() || history.agreed_at(call.span.to) <= self.call.span.from)
    }

    /// Whether a fault has just ended. The region's own tokens, which alone it counts, grow with its first
    /// lease.
    pub fn is_healing(&self) -> bool {
        self.bucket.history.faults_during(self.call.span).any(|fault| fault.span.to <= self.call.span.from)
    }

    /// Whether the region's `split` share has been lost since this time, with the corrections that it had.
    pub fn has_lost_share_since(&self, from: Micros) -> bool {
        self.is_split && self.has_lost_data_since(from)
    }

    /// Whether the region's store has lost its data since this time, and presumes its reserve to be spent.
    pub fn has_lost_data_since(&self, from: Micros) -> bool {
        let mut faults = self.bucket.history.faults_during(Span { from, to: self.call.span.to });
        faults.any(|fault| (fault.region, fault.trouble) == (self.call.region, Trouble::DataLoss))
    }

    /// A token bucket may lack "the refill of a kept part". A `cost` that needs that part may wait until it
    /// has enough, at half of the rate.
    pub fn kept_part_fills(&self, cost: Tokens) -> Micros {
        let (size, rate) = self.share_at(self.call.span.to);
        let is_kept = self.bucket.plans_to_keep() && !self.is_split;
        let kept = size.percent(KEPT_PERCENT);
        let of_kept = (cost + self.reserves.burst - size + kept).min(kept);
        let fills = rate.percent(KEPT_PERCENT).time_for(of_kept).filter(|_| is_kept && of_kept.is_positive());
        fills.unwrap_or_default().percent(105)
    }

    /// Whether another region has had a call within this time before this one.
    pub fn is_used_elsewhere(&self, within: Micros) -> bool {
        let is_recent = |call: &Call| call.span.to + within >= self.call.span.from;
        self.earlier().any(|call| call.region != self.call.region && !call.is_read() && is_recent(call))
    }

    /// Whether the request could not wait for a lease. "Spikes hit several regions at once" counts too, since
    /// tokens then move more than once.
    pub fn could_not_wait(&self) -> bool {
        self.waits_less_than(self.bucket.history.lease_time()) || self.is_overlapped()
    }

    /// Whether one of the request's policies has a shorter `wait`, or another limit has ended it.
    pub fn waits_less_than(&self, time: Micros) -> bool {
        let is_short = |policy: &usize| self.bucket.history.policies[*policy].wait < time;
        let mut limits = self.call.answer.iter().flat_map(|answer| &answer.limits);
        self.call.policies.iter().any(is_short)
            || limits.any(|said| {
                !said.allowed && said.policy != self.bucket.number && said.reason != Reason::NoLease
            })
    }

    /// The largest cost that can pass: "no region can use another's reserve", except of a quota.
    pub fn largest_cost(&self) -> Tokens {
        let (now, region) = (self.call.span.to, self.call.region);
        let division = self.bucket.division_at(now, self.is_split);
        match self.bucket.kind {
            // The next window may have another mode.
            Kind::Quota | Kind::Prepaid if !self.is_split || self.has_changed() => Tokens::MAX,
            _ => division.pool().1 + division.share(region).cap(),
        }
    }

    /// Whether a quota's next window is `split`, and leaves the region less than this `cost`. It has no
    /// top-up.
    pub fn exceeds_next_share(&self, cost: Tokens) -> bool {
        let (bucket, now) = (self.bucket, self.call.span.to);
        let division = bucket.division_at(now, false);
        let share = division.share(self.call.region).cap();
        let next = || share.mul_div(size_of(&bucket.limit_at(now)), bucket.size_at(now).floor());
        bucket.kind == Kind::Quota && !division.pooled && cost > next()
    }

    /// Whether this `cost` needs a top-up of a quota, which ends with its window.
    pub fn needs_top_up(&self, cost: Tokens) -> bool {
        self.bucket.kind == Kind::Quota && cost.floor() > size_of(&self.bucket.limit_at(self.call.span.to))
    }

    /// A refund "can miss 1% of the burst for each region that has been idle for a minute", and
    /// `not_refunded` is rounded.
    pub fn missed_by(&self, refund: &Call) -> Tokens {
        let (Bucket { history, calls, .. }, at) = (self.bucket, refund.span.to);
        let may_be_idle = calls.first().is_some_and(|first| first.span.from + IDLE_AFTER < at);
        let idle = if may_be_idle || !history.is_faultless_until(at) { history.regions.len() - 1 } else { 0 };
        self.bucket.size_at(self.call.span.to).percent(idle as i64) + Tokens::whole(1)
    }

    /// A token bucket may lack "one request for each region that has used it, from 2% to 10% of the burst".
    /// That is refill which it has missed, so under one limit it is at most all the refill so far.
    pub fn uneven(&self) -> Tokens {
        let (Bucket { history, kind, .. }, Span { from, to }) = (self.bucket, self.call.span);
        let (size, (low, high)) = (self.bucket.size_at(to), LEASE_IMBALANCE_PERCENT);
        let of_region = |region| {
            let costs = self.earlier().filter(|call| call.region == region && !call.is_read());
            let largest = costs.map(|call| call.asked().unwrap_or(0)).max();
            largest.map(|cost| Tokens::whole(cost).min(size.percent(high)).max(size.percent(low)))
        };
        let is_leased = *kind == Kind::Bucket && !self.is_split;
        let all: Tokens = (0..history.regions.len()).filter(|_| is_leased).filter_map(of_region).sum();
        all.min(self.refill_until(from - LEASE_IMBALANCE_TIME_MAX))
    }

    /// The most that a token bucket has gained since its first call. It is unknown after a change.
    pub fn refill_until(&self, at: Micros) -> Tokens {
        let mut actions = self.bucket.actions_by(self.call.span.to);
        let is_unchanged = actions.all(|action| matches!(action.change, Change::Correct(_)));
        let refill =
            |first: &Call| self.rate(Side::Most).during((at - first.span.from).or_zero()).ceil_to_whole();
        self.earlier().next().filter(|_| is_unchanged).map_or(Tokens::MAX, refill)
    }

    /// How much later a slot or permit may seem free. "The Raft clock stops without a leader."
    pub fn late_by(&self, held: Span) -> Micros {
        let history = self.bucket.history;
        let stalls = history.faults_during(held).map(|fault| fault.span.to - fault.span.from + AGREE_WITHIN);
        // Another region hears of an expired permit as of a call.
        let told = if self.bucket.kind == Kind::Permits { AGREE_WITHIN } else { history.lease_time() };
        if self.is_split { Micros::ZERO } else { stalls.sum::<Micros>() + told }
    }

    /// Whether the guarantees call `remaining` an estimate, even in a calm.
    pub fn is_remaining_estimated(&self) -> bool {
        !self.is_split
            && match self.bucket.limit_at(self.call.span.to) {
                Limit::TokenBucket(bucket) => bucket.rate().during(Micros::seconds(120)) >= bucket.burst(),
                _ => self.bucket.policy.has_short_windows(),
            }
    }

    /// "A check with a cost of 0 reads them. In other answers, `remaining` is an estimate." Only a replica
    /// needs that, since it admits without asking its member for the pool's level.
    pub fn is_guessed_by_replica(&self) -> bool {
        let fits = self.call.said(self.bucket.number).is_some_and(|said| said.reason == Reason::Ok);
        self.call.daemon > 0 && fits && !self.call.is_read() && !self.is_split
    }

    /// Whether another call moves tokens meanwhile.
    pub fn is_overlapped(&self) -> bool {
        self.earlier().any(|call| !call.is_read() && call.span.to > self.call.span.from)
    }

    /// What other requests may hold without having spent it: the cost of those that wait meanwhile, and as
    /// much again of those that another region has just served. Spare permits are reported later. It explains
    /// an `over_limit` with a short retry.
    pub fn in_motion(&self) -> Tokens {
        let (Bucket { history, kind, .. }, Call { span, region, .. }) = (self.bucket, self.call);
        let told = if *kind == Kind::Permits { AGREE_WITHIN } else { history.lease_time() };
        let is_recent = |call: &&Call| {
            call.span.to + if call.region == *region { Micros::ZERO } else { told } > span.from
        };
        self.earlier().filter(is_recent).filter_map(Call::asked).map(Tokens::whole).sum()
    }

    /// The use that a region may take for tokens that it lacks for this `reason`. Without `usage` nobody
    /// knows whether what is missing was spent. Other regions do not report what they spend of a short
    /// window, a cut-off region does not hear of their releases, and nobody knows what a lost lease had left.
    pub fn unknown_use(&self, reason: Reason) -> Tokens {
        let Bucket { history, policy, kind, .. } = *self.bucket;
        let is_unreported = policy.has_short_windows() && self.could_not_wait();
        let may_be_released = kind == Kind::Permits && history.is_disturbed(self.call.span);
        match reason {
            Reason::Withheld if policy.keeps_usage.is_none() => self.missing(),
            Reason::NoLease if is_unreported || may_be_released => self.bucket.size_at(self.call.span.to),
            Reason::NoLease if kind == Kind::Bucket => self.missing(),
            _ => Tokens::ZERO,
        }
    }

    /// A shadow's "count is an estimate for tenants that call several regions at once".
    pub fn is_shadow_estimated(&self) -> bool {
        self.bucket.policy.shadow && self.is_used_elsewhere(AGREE_WITHIN)
    }

    /// "In windows of a minute or less, `remaining` may be a tenth too high", and a first retry early.
    pub fn has_short_slide(&self) -> bool {
        self.bucket.kind == Kind::Sliding && !self.is_split && self.bucket.span() <= SHORT_WINDOW_MAX
    }

    /// In `split`, a sliding window is "an estimate, at worst twice the quota".
    pub fn is_split_window(&self) -> bool {
        let is_window = |quota: Quota| quota.algorithm == Algorithm::SlidingWindow;
        self.is_split && matches!(self.bucket.policy.limit, Limit::Quota(quota) if is_window(quota))
    }

    /// What the regions may overlook: "Only a region's store knows what it has spent of its reserve." The
    /// others learn it "at the tenant's next request there".
    pub fn overlooked(&self) -> Tokens {
        let (Bucket { history, policy, kind, .. }, Span { from, to }) = (self.bucket, self.call.span);
        let size = |at| self.bucket.size_at(at);
        let mut actions = self.bucket.actions_by(to).map(|action| action.span);
        let lowered = actions.rfind(|span| size(span.from) < size(span.from - Micros(1)));
        let Some(lowered) = lowered.filter(|_| policy.keeps_usage.is_none() && *kind != Kind::Bucket) else {
            return Tokens::ZERO;
        };
        let tells = |call: &&Call| {
            history.agreed_at(lowered.to) <= call.span.from && history.agreed_at(call.span.to) <= from
        };
        let has_told = |region| self.earlier().filter(tells).any(|call| call.region == region);
        let is_known = history.is_faultless_until(to) && (0..history.regions.len()).all(has_told);
        if is_known { Tokens::ZERO } else { self.reserves.burst }
    }

    /// Without a fault, the `remaining` of a quota or a sliding limit lacks only "the other regions'
    /// reserves" of the layout in force.
    pub fn unshown(&self) -> Option<Tokens> {
        let (bucket, now) = (self.bucket, self.call.span.to);
        let is_known = matches!(bucket.kind, Kind::Quota | Kind::Sliding) && !self.is_split;
        let layouts = bucket.layouts_at(now).into_iter();
        let layouts = layouts.filter(|_| is_known && bucket.history.is_faultless_until(now));
        layouts.map(|layout| self.elsewhere(&bucket.divided(layout, now, false))).max()
    }

    /// What the other regions' reserves can hold. A region presumes that unspent until it hears otherwise.
    pub fn reserves_elsewhere(&self) -> Tokens {
        let divisions = self.bucket.pooled_divisions(self.call.span.to, self.is_split);
        divisions.map(|(_, division)| self.elsewhere(&division)).max().unwrap_or_default()
    }

    fn elsewhere(&self, division: &Division) -> Tokens {
        division.shares.iter().map(|share| share.burst).sum::<Tokens>()
            - division.share(self.call.region).burst
    }

    /// "New shares for a policy with customers" may fill a token bucket once more.
    pub fn refilled_by_change(&self) -> Tokens {
        let (Bucket { policy, kind, .. }, now) = (self.bucket, self.call.span.to);
        let moves = |action: &Action| match &action.change {
            Change::Apply(next) => {
                (next.mode == Mode::Split, next.reserve) != (policy.mode == Mode::Split, policy.reserve)
            }
            _ => false,
        };
        let is_refilled =
            *kind == Kind::Bucket && policy.plans.is_some() && self.bucket.actions_by(now).any(moves);
        if is_refilled { self.share_at(now).0 } else { Tokens::ZERO }
    }

    /// Whether a token bucket under `local` may have forgiven a call. Of what two sides have used, "the
    /// larger use counts", so only that of the busiest region is certain, by the calls that are known.
    pub fn may_be_forgiven(&self, call: &Call, side: Side) -> bool {
        let Bucket { history, policy, kind, .. } = *self.bucket;
        let was_apart = |call: &Call| {
            let span = Span { from: call.span.from - ALONE_MAX, to: call.span.to + AGREE_WITHIN };
            let is_of_store = |fault: &Fault| matches!(fault.trouble, Trouble::StoreDown | Trouble::DataLoss);
            !history.faults_during(span).all(is_of_store)
        };
        let is_known = |call: &Call| {
            history.agreed_at(call.span.to) <= self.call.span.from
                || side != Side::Most && call.region == self.call.region
        };
        let use_of = |region: &usize| -> i64 {
            let apart = self.earlier().filter(|call| call.region == *region && was_apart(call));
            apart.filter(|call| call.is_allowed() && is_known(call)).filter_map(Call::asked).sum()
        };
        kind == Kind::Bucket
            && !self.is_split
            && policy.on_partition == Some(OnPartition::Local)
            && was_apart(call)
            && (0..history.regions.len()).max_by_key(use_of) != Some(call.region)
    }

    /// Whether the region may decide alone, with the whole limit. `allow_and_count` admits "briefly the
    /// limit" after data loss.
    pub fn may_be_alone(&self) -> bool {
        let Bucket { history, policy, kind, .. } = *self.bucket;
        let minute = Span { from: self.call.span.from - ALONE_MAX, ..self.call.span };
        let is_cut_off = history.is_disturbed(if kind == Kind::Bucket { minute } else { self.call.span });
        policy.on_partition == Some(OnPartition::Local) && is_cut_off || self.may_be_waived(self.call)
    }

    /// Whether the region has been cut off for so long that it must know.
    pub fn must_be_alone(&self) -> bool {
        let (history, Span { from, to }) = (self.bucket.history, self.call.span);
        let is_on = |Fault { span, region, trouble }: &Fault| {
            (*region, *trouble) == (self.call.region, Trouble::CutOff)
                && span.from + ALONE_WITHIN <= from
                && to <= span.to
        };
        history.regions.len() > 1 && history.faults.iter().any(is_on)
    }

    /// Whether a fault since this call may have left its permits uncounted, because the policy serves through
    /// it.
    pub fn may_be_uncounted(&self, call: &Call) -> bool {
        let Bucket { history, policy, kind, .. } = *self.bucket;
        let is_lenient = policy.on_partition == Some(OnPartition::Local)
            || policy.on_store_failure == OnStoreFailure::AllowAndCount;
        kind == Kind::Permits
            && is_lenient
            && history.is_disturbed(Span { from: call.span.from, ..self.call.span })
    }

    /// Whether `allow_and_count` may have admitted a call after data loss, and charged nothing.
    pub fn may_be_waived(&self, call: &Call) -> bool {
        let minute = Span { from: call.span.from - Micros::seconds(60), ..call.span };
        self.bucket.policy.on_store_failure == OnStoreFailure::AllowAndCount
            && self.bucket.history.faults_during(minute).any(|fault| fault.trouble == Trouble::DataLoss)
    }

    /// The tokens that may be missing after a fault or a change. They explain `withheld` and `no_lease`.
    pub fn missing(&self) -> Tokens {
        self.missing_by(|fault| self.lost_in(fault))
    }

    /// The same under `on_fault: serve`. A region that is cut off "serves whatever it knows to be left", and
    /// what data loss withholds of a quota is given back. But "the last tokens" may be in a region that has a
    /// fault.
    pub fn missing_despite_serve(&self) -> Tokens {
        let (bucket, Call { span, region, .. }) = (self.bucket, self.call);
        let has_used = |region| self.earlier().any(|call| call.region == region && !call.is_read());
        self.missing_by(|fault| {
            let is_on = span.from <= fault.span.to + AGREE_WITHIN;
            match fault.trouble {
                Trouble::Election => Tokens::ZERO,
                _ if is_on && fault.region != *region && has_used(fault.region) => bucket.size_at(span.to),
                _ if is_on && fault.region != *region => self.reserves.cap(),
                Trouble::CutOff if fault.region == *region && span.to <= fault.span.to => Tokens::ZERO,
                Trouble::DataLoss if bucket.kind.has_windows() => Tokens::ZERO,
                _ => self.lost_in(fault),
            }
        })
    }

    fn missing_by(&self, lost_in: impl Fn(&Fault) -> Tokens) -> Tokens {
        let (history, Span { from, to }) = (self.bucket.history, self.call.span);
        let faults = history.faults.iter().filter(|fault| fault.span.from <= to);
        let is_changing = self.bucket.actions_by(to).any(|Action { span, change, .. }| {
            matches!(change, Change::Apply(_))
                && !self.bucket.kind.has_windows()
                && from < history.changed_at(span.to) + AGREE_WITHIN + self.recovery_time()
        });
        if is_changing { self.bucket.size_at(to) } else { faults.map(lost_in).sum() }
    }

    fn has_changed(&self) -> bool {
        self.bucket.actions_by(self.call.span.to).any(|action| matches!(action.change, Change::Apply(_)))
    }

    /// What a bucket may still lack of a lost store's tokens, or of a lease that a fault has ended.
    fn lost_in(&self, fault: &Fault) -> Tokens {
        let (bucket, history, now) = (self.bucket, self.bucket.history, self.call.span.from);
        let healed = history.agreed_at(fault.span.to);
        let has_leased = self.earlier().any(|call| call.span.from <= healed && !call.is_read())
            || bucket.kind == Kind::Sliding
                && bucket.actions_by(healed).any(|action| matches!(action.change, Change::Correct(Some(_))));
        let is_given_back = bucket.actions_by(now).any(|Action { span, change, .. }| {
            matches!(change, Change::GiveBack) && span.from >= fault.span.to && bucket.kind.has_windows()
        });
        let lasts_until = match bucket.kind {
            Kind::Quota | Kind::Prepaid => bucket.window_end(healed, Lean::Late, now),
            // A lost lease counts as used for "up to 12 s" more, since a replaced server may still serve it.
            Kind::Sliding | Kind::Bucket
                if has_leased && fault.trouble == Trouble::DataLoss && !self.is_split =>
            {
                healed + LIVENESS_DEFAULT + self.recovery_time()
            }
            _ => healed + self.recovery_time(),
        };
        let (size, ends_lease) = (bucket.size_at(now), fault.span.to - fault.span.from >= LIVENESS_LASTS);
        match fault.trouble {
            _ if is_given_back || now > lasts_until => Tokens::ZERO,
            Trouble::DataLoss if self.is_split && fault.region != self.call.region => Tokens::ZERO,
            Trouble::DataLoss if self.is_split => self.lost_of_share(fault).unwrap_or(size),
            Trouble::DataLoss if has_leased => size,
            Trouble::DataLoss if bucket.kind == Kind::Quota => {
                let divisions = bucket.pooled_divisions(self.call.span.to, false);
                divisions.map(|(_, division)| division.share(fault.region).cap()).max().unwrap_or_default()
            }
            Trouble::DataLoss => self.reserves.cap(),
            // "A partition has ended a lease, whose tokens count as spent. A slow bucket lacks them."
            _ if bucket.kind == Kind::Bucket && !self.is_split && has_leased && ends_lease => size,
            _ => Tokens::ZERO,
        }
    }

    /// The time in which an empty bucket fills, and in which every slot or permit is free again.
    fn recovery_time(&self) -> Micros {
        match self.bucket.limit_at(self.call.span.to) {
            // A reserve refills more slowly than the pool.
            Limit::TokenBucket(bucket) => {
                bucket.rate().time_for(bucket.burst()).unwrap_or_default().percent(300)
            }
            _ if self.is_split_window() => self.bucket.span().percent(200),
            _ => self.bucket.span().percent(103),
        }
    }
}
