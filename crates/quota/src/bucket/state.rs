//! The state of one bucket in a region's store (Redis, or memory): refilling it, and installing and shrinking
//! its lease.
//!
//! The *level* is the number of tokens in the bucket. The *reserve* is the capacity and rate that the region
//! has without a lease, and a *shape* describes it. An *allotment* is a lease of a quota's tokens. A
//! *session* is one daemon's use of the store's data. All of a region's token bucket leases share one
//! deadline, its *liveness*.

use super::absent::{AbsentBucket, DatasetOrigin, ReserveChangedAt};
use super::lease::{InstalledLease, Lease, LeaseEnd, Liveness, ShrinkTarget, Shrunk};
use super::part::RateAndBurst;
use super::shape::{EXACT_MAX, KEEP_MARGIN, KEEP_MAX, Refill, ReserveShape, clamp_exact};
use super::slots::SlotLog;
use crate::amount::{Level, Micros, Rate, Tokens};
use crate::lease_times::{KEPT_IN_STORE, LEASE_MAX, STORED_LEASE_MAX};
use quorate_bugs::{Bug, planted};

/// One reading of the store's clock, as an interval that contains the true time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockInterval {
    /// The lower bound. Buckets refill up to this time.
    pub now: Micros,
    /// The upper bound, never below `now`. Leases expire by this time.
    pub late: Micros,
}

impl ClockInterval {
    /// A reading with no uncertainty.
    #[must_use]
    pub const fn at(now: Micros) -> Self {
        Self { now, late: now }
    }
}

/// One bucket of a region. [Load](Bucket::load) it before any other operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bucket {
    pub(super) shape: ReserveShape,
    pub(super) level: Level,
    /// The part of a token bucket's level that requests may not spend, because it is
    /// [overdraft](super::overdraft) that may have been spent already.
    pub(super) missing: Tokens,
    /// The store time up to which the bucket has been refilled.
    pub(super) advanced_to: Micros,
    /// The reserve refills only from this time (see [`super::InitialLevel::at`]). A leased rate applies
    /// regardless.
    refills_from: Micros,
    pub(super) lease: Option<InstalledLease>,
    window_end: Option<Micros>,
    /// The store must not evict the bucket before this time, because an absent bucket would not be full yet.
    /// See [`DatasetOrigin::absent_full_at`] and [`Self::prolong`].
    pub(super) absent_full_at: Micros,
    /// Whether the reserve counts as spent, because the store has lost data. A quota's reserve may have been
    /// spent at any size that it has had in this window, so resizing it neither adds nor removes tokens. A
    /// sliding limit's reserve counts as spent for one window length after the loss.
    pub(super) is_reserve_lost: bool,
    /// The recent admissions of a sliding limit. Unused for other limits.
    pub(super) log: SlotLog,
}

impl Bucket {
    /// Takes the `stored` bucket, or creates one if the store has none, and refills it up to `when`.
    #[must_use]
    pub fn load(
        mut stored: Option<Self>,
        shape: ReserveShape,
        initial: AbsentBucket,
        dataset_origin: DatasetOrigin,
        session: u64,
        when: ClockInterval,
    ) -> Self {
        let log = stored.as_mut().map(Self::take_log).unwrap_or_default();
        if shape.slide().is_some() {
            let lease = Self::load(
                stored,
                shape.lease_only_shape(),
                AbsentBucket::Full,
                dataset_origin,
                session,
                when,
            );
            return lease.with_log(log, shape, dataset_origin, when.now);
        }
        let (shape, standing) = shape.without_standing();
        let mut bucket = stored.unwrap_or_else(|| Self::absent(shape, initial, dataset_origin, when.now));
        // The newest estimate of the window's end decides how long the bucket is kept.
        if let Some(window) = initial.window().filter(|_| bucket.shape.is_windowed()) {
            bucket.window_end = Some(Micros(clamp_exact(window.end.0)));
            if window.is_endless() && bucket.shape.cap == Tokens::ZERO && shape.cap.is_positive() {
                // Release 0.3.0 stored all prepaid credit with this flag set, which would block its first
                // overdraft.
                bucket.is_reserve_lost = false;
            }
        }
        bucket.absent_full_at = dataset_origin.absent_full_at(shape, initial.level());
        let usable = bucket.usable_shape(shape, dataset_origin, when.now);
        bucket.advance((usable, dataset_origin.since(initial)), session, when);
        bucket.take_standing(standing, session, when);
        // When a sliding policy is removed, its lease is returned under an empty shape. Keep the log even
        // then: requests in flight still use the sliding shape, and must see the earlier admissions.
        Self { log, ..bucket }
    }

    /// Adds `tokens` to a quota window's bucket as its standing allotment, which the region gets in each
    /// window without a lease request. Does nothing if the bucket has an allotment, or may have spent one
    /// before a data loss.
    pub fn take_standing(&mut self, tokens: Tokens, session: u64, when: ClockInterval) {
        let may_be_spent = self.is_reserve_lost && !planted(Bug::StandingAfterLoss);
        if tokens.is_positive() && self.lease.is_none() && !may_be_spent {
            let empty = InstalledLease::empty(session, LeaseEnd::WithWindow, when.now);
            self.lease = Some(InstalledLease { burst: tokens, ..empty });
            self.level.tokens = cap_sum(self.level.tokens, tokens);
        }
    }

    /// Extends the stored lease to the region's current lease deadline, `liveness`, if the lease is tied to
    /// that deadline. Call this on a stored bucket before [`Self::load`].
    #[must_use]
    pub fn extended(mut self, liveness: Option<Liveness>) -> Self {
        let (Some(lease), Some(live)) = (&mut self.lease, liveness) else { return self };
        let LeaseEnd::WithLiveness(own) = &mut lease.end else { return self };
        if own.incarnation == live.incarnation || planted(Bug::IncarnationIgnored) {
            own.until = own.until.max(live.until.min(lease.fenced_until));
        }
        let is_kept = live
            .first_kept_incarnation
            .is_some_and(|first| own.incarnation.is_between(first, live.incarnation));
        if is_kept && planted(Bug::KeptLeaseRevived) {
            own.until = live.until;
        }
        lease.kept_until = match is_kept && lease.kept.is_any() {
            true => (live.until + KEPT_IN_STORE).min(lease.fenced_until),
            false => Micros::ZERO,
        };
        self
    }

    /// Creates the state of a bucket that the store does not hold.
    #[must_use]
    pub fn absent(
        shape: ReserveShape,
        initial: AbsentBucket,
        dataset_origin: DatasetOrigin,
        now: Micros,
    ) -> Self {
        let shape = shape.clamped();
        let full = Self {
            shape,
            level: Level::new(shape.cap),
            missing: Tokens::ZERO,
            advanced_to: now,
            refills_from: now,
            lease: None,
            window_end: None,
            absent_full_at: Micros::ZERO,
            is_reserve_lost: false,
            log: SlotLog::default(),
        };
        if shape.is_windowed() {
            let unspent = initial.window().is_some_and(|window| window.is_absent_unused_in(dataset_origin));
            let level = if unspent { full.level } else { Level::new(Tokens::ZERO) };
            let window_end = initial.window().map(|window| Micros(clamp_exact(window.end.0)));
            return Self { level, window_end, is_reserve_lost: !unspent, ..full };
        }
        let Some(initial) = dataset_origin.initial_level(shape, initial.level(), now) else { return full };
        let level = Level::new(Tokens(clamp_exact(initial.level.0)).min(shape.cap));
        let refills_from = if level.tokens.is_positive() { initial.at.min(now) } else { initial.at };
        let mut bucket = Self { level, advanced_to: initial.at.min(now), refills_from, ..full };
        bucket.restore_overdraft(Tokens::ZERO);
        bucket
    }

    /// The part of the reserve `shape` that the bucket may use at `now`. Before the store's data officially
    /// starts, a replaced Redis server may still hold the full reserve. Until then a leased bucket gets no
    /// reserve capacity, so that the lease cannot fill it a second time.
    #[must_use]
    pub fn usable_shape(
        &self,
        shape: ReserveShape,
        dataset_origin: DatasetOrigin,
        now: Micros,
    ) -> ReserveShape {
        let is_early = self.lease.is_some() && now < dataset_origin.start && !shape.is_windowed();
        if is_early { ReserveShape { cap: Tokens::ZERO, ..shape } } else { shape }
    }

    /// The shape under which to load this stored bucket, when a request's daemon has passed the shape
    /// `asked`.
    ///
    /// A daemon that has yet to hear of a [capacity move](super::CapacityMoves) between reserve and pool must
    /// not undo the move: that would drop a lease that the pool counts. It gets the stored shape, but with
    /// its own overdraft, which it needs to interpret the answer. A sliding limit's reserve is not stored, so
    /// there such a daemon gets only the lease. The task that requests leases is never out of date, so its
    /// calls need no such check.
    #[must_use]
    pub fn shape_for_decision(&self, asked: ReserveShape) -> ReserveShape {
        let is_behind = asked.moves.count < self.shape.moves.count && self.leased() != Default::default();
        match (asked.refill, self.shape.refill) {
            (Refill::At(_), Refill::At(_)) if is_behind => {
                let overdraft = asked.clamped().overdraft;
                let cap = cap_sum(self.shape.cap - self.shape.overdraft, overdraft);
                ReserveShape { cap, overdraft, ..self.shape }
            }
            (Refill::After(slide), Refill::At(_) | Refill::After(_)) if is_behind => {
                ReserveShape::sliding(slide, Tokens::ZERO).after(self.shape.moves)
            }
            _ => asked,
        }
    }

    /// Refills the bucket up to `when`, and switches it to the reserve `shape` and to this `session`.
    ///
    /// The bucket refills at the reserve's rate plus the leased rate until the lease ends. It is then clipped
    /// to the part of the lease that outlasts the deadline, and later to the reserve alone. A lease of
    /// another Raft node is void, and time that runs backwards has no effect.
    ///
    /// If the shape has changed at an unknown time, the elapsed time counts at the lower rate and the lower
    /// capacity. A bucket that was idle through several changes must [catch up](Self::catch_up) first.
    ///
    /// A larger capacity and its rate count from [`ReserveChangedAt::raised`], when absent buckets begin to
    /// refill to it. Otherwise a tenant would have less for having called shortly before the change. A
    /// running lease has been advanced through all of that time already. If the time of the change is known,
    /// the bucket then holds at most what its former rate gave it, plus the growth of the capacity.
    pub fn advance(
        &mut self,
        (shape, since): (ReserveShape, ReserveChangedAt),
        session: u64,
        when: ClockInterval,
    ) {
        let shape = shape.clamped();
        if shape.refills() && self.shape.refills() && shape.moves.count != self.shape.moves.count {
            self.follow_move(shape, since.changed, when.now);
        }
        let held = self.release_overdraft(shape);
        self.is_reserve_lost &= shape.is_windowed();
        if shape.is_windowed() && self.shape.is_windowed() {
            // What was spent stays spent.
            let gain = if self.is_reserve_lost { Tokens::ZERO } else { shape.cap - self.shape.cap };
            (self.level.tokens, self.shape.cap) =
                ((self.level.tokens + gain).max(Tokens(-EXACT_MAX)), shape.cap);
        }
        let (mut rate, mut cap) = (self.shape.rate().min(shape.rate()), self.shape.cap.min(shape.cap));
        self.lease = self.lease.and_then(|lease| lease.inherited_by_session(session));
        let running = self.lease.filter(|lease| lease.held().is_any());
        let is_raised = shape.cap > self.shape.cap && shape.rate() >= self.shape.rate();
        if let Some(at) = since.changed.filter(|_| self.shape.refills() && !is_raised)
            && self.refills_from <= self.advanced_to
            && running.is_none_or(|lease| lease.end.deadline() > when.late)
        {
            let (leased_rate, burst) = self.leased();
            self.refill(self.shape.rate(), leased_rate, at.min(when.now), cap_sum(cap, burst));
            rate = shape.rate();
        }
        if let Some(lease) = running {
            self.run_lease((rate, cap), lease.end.deadline(), lease.kept, when);
            if lease.end.deadline() <= when.late && lease.kept.is_any() {
                self.run_lease((rate, cap), lease.kept_until, RateAndBurst::NONE, when);
            }
        }
        self.lease = self.lease.filter(|lease| lease.fenced_until > when.late || lease.is_allotment());
        let burst = self.lease.map_or(Tokens::ZERO, |lease| lease.burst);
        self.advanced_to = self.advanced_to.max(self.refills_from.min(when.now));
        if shape.cap > self.shape.cap && since.raised < when.now {
            self.refill(rate, Rate::ZERO, since.raised, cap_sum(cap, burst));
            if let Some(at) = since.changed.map(|at| at.min(when.now)).filter(|at| *at > self.advanced_to) {
                let mut former = self.level;
                former.accrue(self.shape.rate(), at - self.advanced_to, cap_sum(cap, burst));
                self.refill(shape.rate(), Rate::ZERO, at, cap_sum(former.tokens, shape.cap - cap));
            }
            (rate, cap) = (shape.rate(), shape.cap);
        }
        self.refill(rate, Rate::ZERO, when.now, cap_sum(cap, burst));
        self.shape = shape;
        self.restore_overdraft(held);
    }

    /// Applies a policy change that moved capacity between the reserve and the pool: see
    /// [`CapacityMoves`](super::CapacityMoves). The bucket keeps its deficit (capacity minus level) under the
    /// new shape. If the limit has shrunk too, it keeps its tokens instead, plus the pool's burst that the
    /// region had not leased.
    ///
    /// A move does not change the limit's total rate. So the bucket refills at its stored rate until
    /// `changed_at`, and at the new total rate after that. If that time is unknown, it refills at its stored
    /// rate or the new reserve's, whichever is higher. The lease's deadline is ignored, because the pool has
    /// forgotten the lease.
    pub(super) fn follow_move(&mut self, shape: ReserveShape, changed_at: Option<Micros>, now: Micros) {
        self.advanced_to = self.advanced_to.max(self.refills_from.min(now));
        if let Some(at) = changed_at {
            self.refill(self.rate(), Rate::ZERO, at.min(now), self.cap());
            self.refill(shape.rate(), shape.moves.rate, now, self.cap());
        } else {
            self.refill(self.rate().max(shape.rate()), Rate::ZERO, now, self.cap());
        }
        let outside = (self.shape.moves.pool - self.leased().1).or_zero();
        let (own, tokens) = (shape.cap - shape.overdraft, self.level.tokens - self.shape.overdraft + outside);
        let most = (cap_sum(own, shape.moves.pool) - tokens).clamp(Tokens::ZERO, Tokens(EXACT_MAX));
        let lack = (self.cap() - self.level.tokens).min(most);
        if let Some(lease) = &mut self.lease {
            (lease.burst, lease.rate, lease.kept) = (Tokens::ZERO, Rate::ZERO, RateAndBurst::NONE);
        }
        (self.shape, self.level, self.missing) = (shape, Level::new(own - lack), Tokens::ZERO);
        self.restore_overdraft(Tokens::ZERO);
    }

    /// Refills the bucket, including the leased rate, up to `end` at most. If `end` has passed, shrinks the
    /// lease to `rest`.
    fn run_lease(
        &mut self,
        (rate, cap): (Rate, Tokens),
        end: Micros,
        rest: RateAndBurst,
        when: ClockInterval,
    ) {
        let Some(lease) = &mut self.lease else { return };
        let (until, leased_rate, cap) = (when.now.min(end), lease.rate, cap_sum(cap, lease.burst));
        if end <= when.late {
            (lease.burst, lease.rate, lease.kept) = (rest.burst, rest.rate, rest);
        }
        let reserve_start = until.min(self.refills_from);
        self.level.accrue(leased_rate, reserve_start - self.advanced_to, cap);
        self.advanced_to = self.advanced_to.max(reserve_start);
        self.refill(rate, leased_rate, until, cap);
    }

    /// Refills the bucket up to the time `until`, at the reserve's rate plus the leased rate.
    fn refill(&mut self, reserve: Rate, leased_rate: Rate, until: Micros, cap: Tokens) {
        self.level.accrue(rate_sum(reserve, leased_rate), until - self.advanced_to, cap);
        self.advanced_to = self.advanced_to.max(until);
    }

    /// The reserve under which the bucket was last advanced.
    #[must_use]
    pub fn shape(&self) -> ReserveShape {
        self.shape
    }

    #[must_use]
    pub fn level(&self) -> Tokens {
        self.level.tokens
    }

    /// Whether a quota's reserve counts as spent, because the store may have lost the bucket.
    #[must_use]
    pub fn is_reserve_lost(&self) -> bool {
        self.is_reserve_lost
    }

    /// The store time from which the reserve refills. For an empty bucket it may lie in the future.
    #[must_use]
    pub fn refills_from(&self) -> Micros {
        self.refills_from
    }

    /// The current capacity, including a live lease's burst.
    #[must_use]
    pub fn cap(&self) -> Tokens {
        cap_sum(self.shape.cap, self.lease.map_or(Tokens::ZERO, |lease| lease.burst))
    }

    /// The current refill rate, including a live lease's rate.
    #[must_use]
    pub fn rate(&self) -> Rate {
        rate_sum(self.shape.rate(), self.leased().0)
    }

    /// The leased rate and burst.
    #[must_use]
    pub fn leased(&self) -> (Rate, Tokens) {
        self.lease.map_or_else(Default::default, |lease| (lease.rate, lease.burst))
    }

    /// Whether the bucket holds leased rate or burst that ends at the region's shared lease deadline.
    #[must_use]
    pub fn has_liveness_lease(&self) -> bool {
        self.lease.is_some_and(|lease| lease.end.is_tied_to_liveness()) && self.leased() != Default::default()
    }

    /// The bucket with a reserve that does not refill before `time`. Only the store's tests need it.
    #[must_use]
    pub fn paused_until(self, time: Micros) -> Self {
        Self { refills_from: self.refills_from.max(time), ..self }
    }

    /// The session that last wrote the lease. Only the store's tests need it.
    #[must_use]
    pub fn lease_session(&self) -> Option<u64> {
        self.lease.map(|lease| lease.session)
    }

    /// The burst of a live lease and the store time at which it ends.
    #[must_use]
    pub fn lease_burst_and_deadline(&self) -> (Tokens, Micros) {
        self.lease.map_or_else(Default::default, |lease| (lease.burst, lease.end.deadline()))
    }

    /// The shrink target that applies at `when`. That is `hold`, capped to the rate and burst in `hold.kept`
    /// once the lease's deadline has passed.
    #[must_use]
    pub fn effective_target(&self, hold: ShrinkTarget, when: ClockInterval) -> ShrinkTarget {
        match self.lease.is_some_and(|lease| lease.end.deadline() <= when.late) {
            true => ShrinkTarget {
                burst: hold.burst.min(hold.kept.burst),
                rate: hold.rate.min(hold.kept.rate),
                ..hold
            },
            false => hold,
        }
    }

    /// Shrinks the lease to `hold`, and removes the tokens that go with it. Idempotent.
    pub fn shrink(&mut self, hold: ShrinkTarget) -> Shrunk {
        let Some(lease) = &mut self.lease else { return Shrunk::default() };
        // A sliding limit can return free slots only by giving up as much burst.
        let surplus = self.shape.slide().map_or(Tokens::ZERO, |_| self.level.tokens - hold.tokens.or_zero());
        let mut released = (lease.burst - hold.burst.or_zero()).max(surplus.min(lease.burst)).or_zero();
        if hold.keeps_empty_burst {
            released = released.min(self.level.tokens - hold.tokens.or_zero()).or_zero();
        }
        lease.burst -= released;
        lease.rate = lease.rate.min(hold.rate.or_zero());
        lease.kept = lease.kept.at_most(hold.kept).at_most(lease.held());
        let (burst, rate) = (lease.burst, lease.rate);
        if (burst, rate) == Default::default() && lease.end.is_tied_to_liveness() {
            // The lease is now empty, so the store need not keep the bucket for long.
            (lease.end, lease.fenced_until) = (LeaseEnd::At(lease.end.deadline()), self.advanced_to);
        }
        let before = self.level.tokens;
        self.level.clip(self.cap().min(hold.tokens.or_zero().max(before - released)));
        self.recompute_sliding_level();
        Shrunk { returned: before - self.level.tokens, burst, rate }
    }

    /// Prepares for lease request `seq`: the bucket ignores leases that answer older requests, which may
    /// still be in flight.
    pub fn fence(&mut self, seq: u64, session: u64, when: ClockInterval) {
        self.fence_for(LEASE_MAX, seq, session, when);
    }

    /// Like [`Self::fence`], for leases that last at most `longest`.
    pub fn fence_for(&mut self, longest: Micros, seq: u64, session: u64, when: ClockInterval) {
        if planted(Bug::NoFence) {
            return;
        }
        let before = seq.saturating_sub(1);
        let fenced_until = when.now + longest;
        let lease =
            self.lease.get_or_insert(InstalledLease::empty(session, LeaseEnd::At(when.now), fenced_until));
        if seq > lease.seq {
            (lease.seq, lease.push) = (before, u32::MAX);
        }
        lease.fenced_until = lease.fenced_until.max(fenced_until);
    }

    /// Installs a lease, unless it has expired or is no newer than the last one installed in this session.
    pub fn install(&mut self, lease: &Lease, session: u64, when: ClockInterval) {
        if lease.end.deadline() <= when.late {
            return;
        }
        let last = self.lease;
        if last.is_some_and(|last| (lease.seq, lease.push) <= (last.seq, last.push)) {
            return;
        }
        if lease.end == LeaseEnd::WithWindow {
            self.install_allotment(lease);
            return;
        }
        let already_granted =
            last.filter(|last| last.seq == lease.seq).map_or(Tokens::ZERO, |last| last.granted);
        let granted = Tokens(clamp_exact(lease.granted.0));
        let latest_end = lease.end.deadline()
            + if lease.end.is_tied_to_liveness() { STORED_LEASE_MAX } else { Micros::ZERO };
        let held = RateAndBurst { rate: lease.rate, burst: lease.burst }.clamped();
        self.lease = Some(InstalledLease {
            session,
            seq: lease.seq,
            push: lease.push,
            granted: granted.max(already_granted),
            burst: held.burst,
            rate: held.rate,
            end: lease.end,
            kept: if lease.end.is_tied_to_liveness() { held.at_most(lease.kept) } else { RateAndBurst::NONE },
            kept_until: Micros::ZERO,
            fenced_until: last.map_or(latest_end, |last| last.fenced_until.max(latest_end)),
        });
        self.level.tokens += (granted - already_granted).or_zero();
        self.level.clip(self.cap());
        self.recompute_sliding_level();
    }

    /// The store time after which the bucket equals an absent one, so the store may evict it.
    /// [`AbsentLevel`](super::AbsentLevel) compensates for later policy changes.
    #[must_use]
    pub fn keep_until(&self) -> Micros {
        let fill = self.shape.rate().time_for(self.shape.cap - self.spendable());
        let full = self.advanced_to.max(self.refills_from) + fill.map_or(KEEP_MAX, |t| t.min(KEEP_MAX));
        let full =
            if self.shape.slide().is_some() { self.advanced_to } else { full.max(self.absent_full_at) };
        let full = self.window_end.unwrap_or(full).max(self.log.end());
        self.lease.map_or(full, |lease| full.max(lease.fenced_until)) + KEEP_MARGIN
    }

    /// Shrinks a quota's bucket to at most `keep` tokens, and returns the rest (reserve included) for the
    /// pool. The bucket then ignores answers to lease requests older than `seq`.
    ///
    /// [`Shrunk::burst`] is the region's net allotment: all tokens allotted minus all returned. It is
    /// negative if the region has returned part of its reserve.
    ///
    /// A bucket without an allotment is new or has expired early. It adopts the net allotment that the pool
    /// has `counted`, but gets none of those tokens. So the pool never mistakes a forgotten allotment for a
    /// return.
    pub fn shrink_allotment(
        &mut self,
        keep: Tokens,
        counted: Tokens,
        seq: u64,
        session: u64,
        when: ClockInterval,
    ) -> Shrunk {
        let known = self.lease.filter(InstalledLease::is_allotment);
        let mut allotment = known.unwrap_or_else(|| {
            // Neither a returned reserve nor the tokens of an expiring lease carry over.
            self.level.clip(self.shape.cap + counted.min(Tokens::ZERO));
            InstalledLease {
                burst: counted,
                ..InstalledLease::empty(session, LeaseEnd::WithWindow, when.now)
            }
        });
        let returned = (self.level.tokens - keep.or_zero()).or_zero();
        if !planted(Bug::ReturnedAndKept) {
            self.level.tokens -= returned;
        }
        allotment.burst -= returned;
        self.lease = Some(allotment);
        self.fence(seq, session, when);
        Shrunk { returned, burst: allotment.burst, rate: Rate::ZERO }
    }

    /// Removes `tokens` that have been returned to the pool, even if that leaves a debt. A quota's net
    /// allotment falls by as much.
    pub fn give_up(&mut self, tokens: Tokens) {
        self.level.tokens = (self.level.tokens - tokens).max(Tokens(-EXACT_MAX));
        if let Some(allotment) = self.lease.as_mut().filter(|lease| lease.is_allotment()) {
            allotment.burst -= tokens;
        }
    }

    /// Raises the net allotment to [`Lease::burst`]. Has no effect before [`Self::shrink_allotment`], because
    /// the bucket does not know its previous allotment until then.
    fn install_allotment(&mut self, lease: &super::Lease) {
        let Some(allotment) = self.lease.as_mut().filter(|lease| lease.is_allotment()) else { return };
        let more = (lease.burst - allotment.burst).or_zero();
        (allotment.seq, allotment.push) = (lease.seq, lease.push);
        allotment.burst += more;
        self.level.tokens = cap_sum(self.level.tokens, more);
    }
}

/// Adds two amounts, capped at what Lua's doubles hold exactly.
pub(super) fn cap_sum(a: Tokens, b: Tokens) -> Tokens {
    (a + b).min(Tokens(EXACT_MAX))
}

fn rate_sum(a: Rate, b: Rate) -> Rate {
    (a + b).min(Rate(EXACT_MAX))
}
