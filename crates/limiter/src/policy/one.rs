//! `ActivePolicy`: one policy in force, with this region's part of its limit.
//!
//! The *store* is the region's Redis, or its in-memory substitute. The *reserve* is the part of a limit that
//! a region may spend without a lease. The *member* is the region's Raft node, and *replicas* are the
//! region's other daemons. A *permit* is one slot of a concurrency limit.

use super::checked_first::CostFreeCheckFlags;
use super::cluster_time::ClusterTime;
use super::former::{FormerPolicy, FormerValues, LimitChanges};
use quorate_pool::{KnownCapacity, WindowsUntil};
use quorate_quota::amount::{DRIFT_PPM, Micros, Rate, Tokens};
use quorate_quota::bucket::{
    AbsentBucket, BucketId, CapacityMoves, DebtRule, InitialLevel, ReserveHistory, ReserveShape, StoreWindow,
};
use quorate_quota::calendar::Window;
use quorate_quota::counted::{Allowance, CountAction, CountKind, LeasedPermits};
use quorate_quota::lease_times::CATCH_UP_MAX;
use quorate_quota::limit::{Limit, Period};
use quorate_quota::policy::{Division, OnPartition, Policy, Share, unleased_deficit_max};
use quorate_store::{
    AccountedCharges, Charge, ChargeWindow, CountCharge, Take, TakeCharge, WindowLossEvents,
};
use quorate_telemetry::{Metrics, PolicyMetrics};
use std::sync::Arc;

/// The least time that a request may wait for a lease in a cluster of one member. See
/// [`ActivePolicy::local_wait`].
const LOCAL_LEASE_WAIT: Micros = Micros::millis(250);

/// One policy in force.
#[derive(Debug)]
pub struct ActivePolicy {
    /// The policy's id in the pool.
    pub id: u32,
    /// The policy as configured.
    pub policy: Arc<Policy>,
    /// How the limit is divided between the pool and the regions. `None` if unlimited.
    pub division: Option<Division>,
    /// On a replica: the number of the published set of policies that this one belongs to. Zero on a member.
    /// See [`Take::edition`].
    pub edition: u64,
    /// The reserve that the region may currently use without coordination.
    pub share: Share,
    /// The reserve once pending policy changes have settled.
    pub settled_share: Share,
    /// [`Self::share`] as a bucket. If several regions serve, its rate is discounted for clock drift.
    pub shape: ReserveShape,
    /// Set for a concurrency limit, or a sliding limit in `split` mode: its kind, and the permits' lifetime
    /// or the window's length.
    pub count: Option<(CountKind, Micros)>,
    /// The level of buckets that the store does not hold; `None` means full. For a limit with `count`, this
    /// level caps usage until one span after the level's time. Quotas use a [`StoreWindow`] instead.
    pub initial: Option<InitialLevel>,
    /// The policy's former versions. Empty in a copy that was made for one bucket.
    pub(super) versions: FormerValues<FormerPolicy>,
    pub(super) changes: LimitChanges,
    /// The period of a fixed-window quota.
    pub period: Option<Period>,
    /// How long callers may still hold permits that the store has lost.
    pub permit_lifetime: Micros,
    /// A cluster time and a former share. Windows that began before that time use the former share instead of
    /// [`Self::share`].
    pub previous_share: Option<(Micros, Share)>,
    /// Whether the quota had no pool at any time in the windows that use [`Self::previous_share`].
    pub was_never_pooled: bool,
    /// Whether the region has not heard if the quota's window is `split` or pooled. See
    /// [`ChargeWindow::may_be_pooled`].
    pub may_be_pooled: bool,
    /// For a `split` quota: the earlier events in its running windows that change how many tokens count as
    /// lost after a data loss.
    pub past: PastWindows,
    /// Whether the limit has a pool.
    pub pooled: bool,
    /// Whether this is the only region that serves callers. See
    /// [`Cluster::has_one_serving_region`](quorate_pool::Cluster::has_one_serving_region).
    pub is_sole: bool,
    /// The tokens in a full pool of one bucket.
    pub pool_capacity: Tokens,
    /// The tokens in a full pool once pending policy changes have settled.
    pub settled_pool: Tokens,
    /// The tokens that top-ups have added to this bucket's quota. They end with its window.
    pub topped_up: Tokens,
    /// Whether a gateway has checked this limit with a descriptor that has no cost of its own.
    pub(crate) checked_first: CostFreeCheckFlags,
    bound: Option<(Rate, Tokens)>,
    /// The policy's counters. Copies of the policy for single buckets share them.
    pub metrics: Arc<PolicyMetrics>,
}

/// The events in a `split` quota's windows that change how many tokens count as lost after a data loss. See
/// [`WindowLossEvents`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct PastWindows {
    /// The largest share that the region has had, and the windows to which it applies.
    pub largest_share: Option<(WindowsUntil, Tokens)>,
    /// The cluster time at which the tokens that were withheld after a data loss were given back.
    pub given_back_at: Option<Micros>,
}

/// The refill rate of a token bucket's whole pool. It is discounted twice for clock drift, because the Raft
/// clock, by which the pool refills, runs slow too.
pub(super) fn pool_rate_of(division: &Division) -> Rate {
    division.pool().0.discount(2 * DRIFT_PPM)
}

impl ActivePolicy {
    /// The region's share in a window.
    #[must_use]
    pub fn share_in(&self, window: Window) -> Share {
        self.previous_share
            .filter(|(before, _)| window.start < *before)
            .map_or(self.share, |(_, share)| share)
    }

    /// The level that the store must assume for a token bucket that it does not hold, or holds under a former
    /// limit.
    #[must_use]
    pub fn initial_for_store(&self) -> AbsentBucket {
        self.initial
            .map(AbsentBucket::Level)
            .or(self.changes.last().map(AbsentBucket::Changed))
            .unwrap_or_default()
    }

    /// The earlier reserves of a token bucket, for a stored bucket that was idle during several changes of
    /// the limit. `None` once the store can hold no such bucket.
    #[inline]
    pub(crate) fn history(&self) -> Option<&ReserveHistory> {
        self.changes.history().filter(|_| self.initial.is_none())
    }

    /// The capacity and overdraft of the region's reserve in a quota's window.
    #[must_use]
    pub fn shape_in(&self, window: Window) -> ReserveShape {
        let share = self.share_in(window);
        ReserveShape::windowed(share.cap()).with_overdraft(share.overdraft)
    }

    /// A policy of which the region may use `share`. An unlimited policy has no `division`.
    #[must_use]
    pub fn new(
        id: u32,
        policy: Arc<Policy>,
        division: Option<&Division>,
        share: Share,
        initial: Option<InitialLevel>,
        metrics: &Metrics,
    ) -> Self {
        let metrics = Arc::new(metrics.policy(&policy.name, policy.mode_name()));
        Self::with_metrics(id, policy, division, share, initial, metrics)
    }

    /// This policy with another limit.
    pub(super) fn resized(&self, policy: Policy, division: &Division, share: Share) -> Self {
        let resized = Self::with_metrics(
            self.id,
            Arc::new(policy),
            Some(division),
            share,
            None,
            Arc::clone(&self.metrics),
        );
        let Self { edition, permit_lifetime, past, is_sole, .. } = *self;
        Self { edition, permit_lifetime, past, is_sole, ..resized }
    }

    /// Whether this per-bucket copy of a policy equals the `other`, so that their buckets can share one copy.
    pub(crate) fn is_like(&self, other: &Self) -> bool {
        // The pattern names every field, so that a new field cannot be forgotten here.
        macro_rules! same {
            ($($field:ident),*) => {{
                let Self { $($field,)* versions: _, checked_first: _, metrics } = self;
                Arc::ptr_eq(metrics, &other.metrics) $(&& *$field == other.$field)*
            }};
        }
        same! {
            id, policy, division, edition, share, settled_share, shape, count, initial, changes, period,
            permit_lifetime, previous_share, was_never_pooled, may_be_pooled, past, pooled, is_sole,
            pool_capacity, settled_pool, topped_up, bound
        }
    }

    /// This policy, adjusted for whether one region serves (`is_sole`) or several do. Call this once
    /// [`Self::pool_capacity`] is set.
    #[must_use]
    pub fn with_sole_region(self, is_sole: bool) -> Self {
        let moves =
            CapacityMoves { count: self.policy.moves, pool: self.pool_capacity, rate: self.pool_rate() };
        let moves = if is_sole || moves.count > 0 { moves } else { CapacityMoves::default() };
        let policy = if is_sole { self.with_whole_rate() } else { self };
        Self { is_sole, shape: policy.shape.after(moves), ..policy }
    }

    /// This policy for a single store that has the whole limit, so that a token bucket is not discounted for
    /// clock drift.
    #[must_use]
    pub fn with_whole_rate(self) -> Self {
        let Some(division) = self.division.as_ref().filter(|_| self.policy.is_token_bucket()) else {
            return self;
        };
        Self { shape: self.share.single_region_shape(division).with_overdraft(self.share.overdraft), ..self }
    }

    fn with_metrics(
        id: u32,
        policy: Arc<Policy>,
        division: Option<&Division>,
        share: Share,
        initial: Option<InitialLevel>,
        metrics: Arc<PolicyMetrics>,
    ) -> Self {
        let period = policy.period();
        let pool_capacity = division.filter(|d| d.pooled).map_or(Tokens::ZERO, |d| {
            (d.burst + d.overshoot() - d.shares.iter().map(Share::cap).sum()).or_zero()
        });
        let pooled = division.is_some_and(|d| d.pooled);
        Self {
            id,
            share,
            settled_share: share,
            division: division.cloned(),
            edition: 0,
            shape: match policy.slide() {
                Some(slide) => ReserveShape::sliding(slide, share.cap()),
                None if period.is_some() => ReserveShape::windowed(share.cap()),
                None => share.shape(),
            }
            .with_overdraft(share.overdraft),
            initial,
            versions: FormerValues::default(),
            changes: LimitChanges::default(),
            period,
            permit_lifetime: Micros::ZERO,
            previous_share: None,
            was_never_pooled: false,
            may_be_pooled: false,
            past: PastWindows::default(),
            pooled,
            is_sole: false,
            pool_capacity,
            settled_pool: pool_capacity,
            topped_up: Tokens::ZERO,
            checked_first: CostFreeCheckFlags::for_policy(),
            bound: division.map(|d| (d.rate, d.burst + d.overshoot())),
            count: CountKind::of(&policy),
            metrics,
            policy,
        }
    }

    /// The rate and burst (with overshoot) that all regions together may admit per bucket. `None` if
    /// unlimited.
    #[must_use]
    pub fn bound(&self) -> Option<(Rate, Tokens)> {
        self.bound
    }

    /// The parts of the pool's calculation that this policy already has, for a bucket in this `window`: the
    /// limit's division and the pool's capacity. Passing them saves the pool from computing them again.
    pub(crate) fn known_capacity_in(&self, window: Option<Window>) -> KnownCapacity<'_> {
        let division = self.division.as_ref().filter(|_| self.policy.plans.is_some());
        let holdings = division.map(|division| (division, self.pool_capacity));
        KnownCapacity { holdings, ..KnownCapacity::only(window) }
    }

    /// How long a request may wait for a lease.
    pub(crate) fn wait(&self) -> Micros {
        self.policy.wait.max(self.local_wait())
    }

    /// The least time that a request may wait for a lease, whatever the policy's `wait`. It is positive only
    /// in a cluster of one member. A lease there takes just one disk write, which a `split` quota waits for
    /// too.
    pub(crate) fn local_wait(&self) -> Micros {
        let is_local =
            self.division.as_ref().is_some_and(|division| division.pooled && division.shares.len() == 1);
        if is_local { LOCAL_LEASE_WAIT } else { Micros::ZERO }
    }

    /// The most that a bucket of the region can hold once changes have settled: its reserve and the pool.
    pub(crate) fn settled_cap(&self) -> Tokens {
        self.settled_share.cap() + self.settled_pool
    }

    /// Whether the region sizes its leases so that it can keep them in a partition. See
    /// [`Pool::plans_to_keep`](quorate_pool::Pool::plans_to_keep).
    pub(crate) fn plans_to_keep(&self) -> bool {
        self.policy.effective_on_partition() == OnPartition::Keep
            && (self.policy.on_partition.is_some() || !self.is_sole)
    }

    /// The refill rate of a token bucket's whole pool. See [`pool_rate_of`].
    pub(crate) fn pool_rate(&self) -> Rate {
        self.division.as_ref().map_or(Rate::ZERO, pool_rate_of)
    }

    /// Whether the pool has counted a different number of [capacity moves](CapacityMoves) between reserve and
    /// pool than this policy has. The pool's level and the reserve's level then belong to different divisions
    /// of the limit, and must not be added. Moves are counted only where one region serves.
    pub fn differs_in_capacity_moves(&self, count: impl FnOnce() -> Option<u32>) -> bool {
        self.is_sole && count().is_some_and(|count| count != self.policy.moves)
    }

    /// Whether the only serving region must lease the pool's whole refill rate, for a token bucket that is
    /// `lacks` tokens below full and refills at this `rate`.
    pub(crate) fn needs_whole_rate(&self, lacks: Tokens, rate: Rate) -> bool {
        self.is_sole && lacks > unleased_deficit_max(self.whole_shape().cap) && rate < self.pool_rate()
    }

    /// One token bucket for the whole limit. Among several regions it refills slower than written, in case a
    /// clock is fast.
    pub(crate) fn whole_shape(&self) -> ReserveShape {
        let Limit::TokenBucket(limit) = self.policy.limit else { return ReserveShape::default() };
        let rate = if self.is_sole { limit.rate() } else { limit.rate().discount(DRIFT_PPM) };
        ReserveShape::refilling(rate, limit.burst())
    }

    /// The time in which the whole limit refills from empty. `None` if that takes so long that the pool
    /// cannot soon make up for the refill that it missed in an outage.
    pub(crate) fn short_fill_time(&self) -> Option<Micros> {
        let Limit::TokenBucket(limit) = self.policy.limit else { return Some(Micros::ZERO) };
        limit.rate().time_for(limit.burst()).filter(|fill| *fill <= CATCH_UP_MAX + CATCH_UP_MAX)
    }

    /// Whether the whole limit takes long to refill: see [`Self::short_fill_time`].
    pub(crate) fn is_slow(&self) -> bool {
        self.short_fill_time().is_none()
    }

    /// The limit that the store enforces for this region on a concurrency limit or a `split` sliding limit.
    /// `span` is the permits' lifetime or the window's length.
    #[must_use]
    pub fn allowance(&self, span: Micros) -> Allowance {
        let limit = self.share.burst.floor();
        let (cap, capped_until) =
            self.initial.map_or((limit, Micros::ZERO), |i| (i.level.floor(), i.at + span));
        let leased = self.pooled.then(LeasedPermits::default);
        let (loss_span, forgives_loss) = (self.permit_lifetime, self.policy.counts_permits_later());
        let whole = self.bound.filter(|_| self.pooled).map(|(_, whole)| whole.floor());
        Allowance { limit, span, capped_until, cap, loss_span, forgives_loss, whole, leased }
    }

    /// Like `allowance`, while the region issues permits without the pool. It allows the whole limit,
    /// whatever the region's lease.
    pub(crate) fn allowance_alone(&self, span: Micros) -> Allowance {
        let own = self.allowance(span);
        own.whole.map_or(own, |limit| Allowance { limit, capped_until: Micros::ZERO, leased: None, ..own })
    }

    /// Describes the window of a `split` quota for the region's *account*: its record, outside the store, of
    /// what was used in that window. `charge` is the charge's index in the store call.
    #[must_use]
    pub fn account(&self, charge: usize, window: Window, now: Micros) -> ChargeWindow {
        let is_capped = self.previous_share.is_some_and(|(before, _)| window.start < before);
        let split_since_start = !is_capped || self.was_never_pooled;
        ChargeWindow {
            charge,
            window,
            now,
            split_since_start,
            is_capped,
            may_be_pooled: self.may_be_pooled,
            scale: self.policy.scale,
            past: self.past_of(window),
        }
    }

    /// The start and end of this window, as the store must know them. `None` while cluster time is unknown.
    #[must_use]
    pub fn store_window(&self, window: Window, time: &ClusterTime) -> Option<StoreWindow> {
        time.for_store(self.past_of(window).counted(window))
    }

    /// The events in this window of a `split` quota that change how many tokens count as lost: the region's
    /// largest share, and any return of withheld tokens.
    fn past_of(&self, window: Window) -> WindowLossEvents {
        let largest = self.past.largest_share.filter(|(until, _)| until.concerns(window));
        WindowLossEvents {
            largest_share: largest.map_or(Tokens::ZERO, |(_, share)| share),
            given_back_at: self
                .past
                .given_back_at
                .filter(|at| !self.pooled && (window.start..window.end).contains(at)),
        }
    }

    /// A store call that takes `cost` from a single bucket.
    #[must_use]
    pub fn take(&self, bucket: BucketId, cost: Tokens) -> Take {
        let enforce = true;
        let Some((kind, span)) = self.count else {
            let (shape, initial) = (self.shape, self.initial_for_store());
            let charge = TakeCharge { bucket, shape, initial, cost, enforce, debt: DebtRule::default() };
            let histories = self.history().map(|history| (bucket, history.clone())).into_iter().collect();
            return Take { histories, ..Take::of([Charge::Bucket(charge)]) };
        };
        let (bucket, allowance, action) =
            (kind.bucket_id(bucket, span), self.allowance(span), CountAction::Count);
        Take::of([Charge::Count(CountCharge {
            bucket,
            kind,
            allowance,
            cost,
            action,
            enforce,
            debt_max: None,
        })])
    }

    /// Like [`Self::take`], for a quota window.
    #[must_use]
    pub fn take_in(
        &self,
        (window, now): (Window, Micros),
        for_store: StoreWindow,
        bucket: BucketId,
        cost: Tokens,
    ) -> Take {
        let mut take = self.take(bucket, cost);
        if !self.pooled {
            take.accounts = AccountedCharges::new(std::iter::once(self.account(0, window, now)));
        }
        if let [Charge::Bucket(charge)] = &mut take.charges[..] {
            (charge.shape, charge.initial) = (self.shape_in(window), AbsentBucket::Window(for_store));
        }
        take
    }
}
