//! What a daemon knows of faults: outages of the Raft log, data losses in the store, and operators' fail-open
//! orders. The region is *cut off* while it gets no answer from the pool.
//!
//! The *store* is the region's Redis, or its in-memory substitute. The *member* is the region's Raft node,
//! and *replicas* are the region's other daemons. The *lease loop* is the background task that leases tokens
//! from the pool. A region *decides alone* when it admits requests by the whole limit, without leases.

use super::link::Link;
use crate::lock;
use crate::policy::active::ActivePolicy;
use arc_swap::{ArcSwap, ArcSwapOption};
use quorate_clock as clock;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{AbsentBucket, Bucket, ClockInterval, DatasetOrigin, ReserveShape};
use quorate_quota::lease_times::{CATCH_UP_MAX, LIVENESS_MIN, REJOIN_WITHIN};
use quorate_quota::policy::{Fraction, Mode, OnPartition};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex};

/// The memory for leases counts as full for this long after it was last found full, since eviction frees only
/// a little at a time.
pub const MEMORY_LACK_LASTS: Micros = Micros::seconds(5);

/// A period in which the region got no answer from the pool. Times are on the daemon's clock.
#[derive(Clone, Copy, Debug)]
struct Outage {
    since: Micros,
    ended: Option<Micros>,
    /// Until this time, the pool may lack the refill that it has missed in this or an earlier outage.
    caught_up_at: Micros,
}

/// The effect of a data loss on the limits. A member sends this to its replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Losses {
    /// Whether the store has lost its data, and the pool has not heard of that yet.
    pub is_unreported: bool,
    /// By policy id: the fraction of the limit that counts as spent even in an unused bucket.
    pub withheld: BTreeMap<u32, Fraction>,
}

/// An operator's fail-open order: to treat policies as if they had `on_partition: local`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailOpen {
    /// The policy that the order is for. `None` for all policies.
    pub policy: Option<Arc<str>>,
    /// When the order ends, on the daemon's clock.
    pub until: Micros,
    pub by: Arc<str>,
    pub reason: Arc<str>,
}

/// All fail-open orders of a region. They are kept in its store, from which its replicas and its next member
/// read them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailOpens {
    /// Grows whenever an operator begins or ends an order.
    pub revision: u64,
    /// The orders, some of which may have expired.
    pub list: Vec<FailOpen>,
}

impl FailOpens {
    fn shifted(mut self, by: Micros) -> Self {
        self.list.iter_mut().for_each(|fail_open| fail_open.until += by);
        self
    }
}

/// A daemon's record of outages, data losses and fail-open orders. It is written by the lease loop and by
/// Raft's watcher, or by a replica's follower.
#[derive(Debug, Default)]
pub struct Faults {
    is_pool_stale: AtomicBool,
    outage: ArcSwapOption<Outage>,
    /// When the Raft log last answered too slowly, on the daemon's clock.
    slow_at: ArcSwapOption<Micros>,
    /// Until this time, some buckets may get no lease because the memory for leases is full.
    lacks_memory_until: AtomicI64,
    /// Whether this is a new installation that Redis has yet to confirm.
    is_unconfirmed: AtomicBool,
    /// Whether the store is refused because it may evict keys.
    refuses_store: AtomicBool,
    losses: ArcSwap<Losses>,
    /// How the store's current data began. Set only if that was after a data loss.
    origin: ArcSwapOption<DatasetOrigin>,
    fail_opens: Mutex<FailOpens>,
}

impl Faults {
    pub fn link(&self) -> Link {
        let is_cut_off = self.outage().is_some_and(|outage| outage.ended.is_none());
        Link::of(self.is_pool_stale.load(Ordering::Relaxed), is_cut_off)
    }

    /// Sets whether Raft has lost its majority, so that the daemon's copy of the pool stands still. See
    /// [`Link::is_pool_stale`].
    pub fn set_pool_stale(&self, is_stale: bool) {
        self.is_pool_stale.store(is_stale, Ordering::Relaxed);
    }

    /// Sets whether the store is refused because it may evict keys. While it is, requests that match a billed
    /// or prepaid policy get no decision.
    pub fn refuse_store(&self, is_refused: bool) {
        self.refuses_store.store(is_refused, Ordering::Relaxed);
    }

    pub(crate) fn refuses_store(&self) -> bool {
        self.refuses_store.load(Ordering::Relaxed)
    }

    /// For how long the region has been cut off. Zero if it is not.
    pub(crate) fn cut_off_for(&self) -> Micros {
        match self.outage() {
            Some(Outage { since, ended: None, .. }) => clock::now() - since,
            _ => Micros::ZERO,
        }
    }

    /// The running or the last outage.
    fn outage(&self) -> Option<Outage> {
        self.outage.load().as_deref().copied()
    }

    fn slow_at(&self) -> Option<Micros> {
        self.slow_at.load().as_deref().copied()
    }

    /// The time since the last outage began, or since the Raft log last answered too slowly, whichever is
    /// later. Zero if neither has happened.
    pub(crate) fn since_cut_off_or_slow(&self) -> Micros {
        let since = self.outage().map(|outage| outage.since).max(self.slow_at());
        since.map_or(Micros::ZERO, |since| clock::now() - since)
    }

    /// Whether the region is cut off, or has been cut off or slow `within` this time.
    pub(crate) fn was_cut_off_or_slow(&self, within: Micros) -> bool {
        let until = self.outage().map(|outage| outage.ended.unwrap_or(Micros::MAX)).max(self.slow_at());
        until.is_some_and(|until| clock::now() < until + within)
    }

    /// Whether the region now decides this policy alone, without the pool.
    pub(crate) fn decides_alone(&self, policy: &ActivePolicy) -> bool {
        (self.was_cut_off_or_slow(REJOIN_WITHIN) || self.pool_lacks_refill(policy))
            && self.may_decide_alone(policy)
    }

    /// Whether the region would decide this policy alone if it got no leases.
    pub(crate) fn may_decide_alone(&self, policy: &ActivePolicy) -> bool {
        policy.pooled
            && (policy.count.is_none() || policy.policy.mode != Mode::Strict)
            && (policy.policy.on_partition == Some(OnPartition::Local)
                || self.is_failed_open(&policy.policy.name))
    }

    /// Notes that the memory for leases is full, on this daemon or its member.
    pub fn note_lack_of_memory(&self) {
        self.lacks_memory_until.store((clock::now() + MEMORY_LACK_LASTS).0, Ordering::Relaxed);
    }

    /// Notes whether this is a new installation that Redis has yet to confirm.
    pub fn set_unconfirmed(&self, is_unconfirmed: bool) {
        self.is_unconfirmed.store(is_unconfirmed, Ordering::Relaxed);
    }

    pub(crate) fn is_unconfirmed(&self) -> bool {
        self.is_unconfirmed.load(Ordering::Relaxed)
    }

    /// Whether the memory for leases was full within the last `MEMORY_LACK_LASTS`.
    pub fn lacks_memory(&self) -> bool {
        let until = Micros(self.lacks_memory_until.load(Ordering::Relaxed));
        until.is_positive() && clock::now() < until
    }

    /// Whether a token bucket's pool has yet to make up for the tokens that the last outage has cost it.
    pub(crate) fn pool_lacks_refill(&self, policy: &ActivePolicy) -> bool {
        let Some(Outage { ended: Some(ended), caught_up_at, .. }) = self.outage() else { return false };
        policy.short_fill_time().is_some_and(|fill| clock::now() < caught_up_at.min(ended + fill))
    }

    /// Records the start or the end of an outage of the pool. See [`Link::is_cut_off`].
    pub fn set_cut_off(&self, is_cut_off: bool) {
        match (self.link().is_cut_off(), is_cut_off) {
            (false, true) => self.set_outage(Micros::ZERO, None),
            (true, false) => self.set_outage(self.cut_off_for(), Some(clock::now())),
            _ => {}
        }
    }

    /// Notes that the Raft log answers too slowly. The daemon then decides alone for a while, but does not
    /// count as cut off.
    pub fn note_slowness(&self) {
        if !self.link().is_cut_off() {
            self.slow_at.store(Some(Arc::new(clock::now())));
        }
    }

    /// Records that this member was unavailable to its replicas for this `time`. That counts as an outage, so
    /// the member then decides alone for a while.
    pub fn note_absence(&self, time: Micros) {
        self.set_outage(time.max(self.cut_off_for()), (!self.link().is_cut_off()).then(clock::now));
    }

    fn set_outage(&self, lasted: Micros, ended: Option<Micros>) {
        let (now, before) = (clock::now(), self.outage().map(|outage| outage.caught_up_at));
        // Raft time may have stood still. If leases have ended too, their tokens count as spent.
        let lacking = if lasted < LIVENESS_MIN { lasted } else { CATCH_UP_MAX };
        let caught_up_at = before.unwrap_or(now).max(now + lacking);
        self.outage.store(Some(Arc::new(Outage { since: now - lasted, ended, caught_up_at })));
    }

    pub fn losses(&self) -> Arc<Losses> {
        self.losses.load_full()
    }

    pub fn set_losses(&self, losses: Losses, origin: DatasetOrigin) {
        self.losses.store(Arc::new(losses));
        self.origin.store((!origin.full).then(|| Arc::new(origin)));
    }

    pub fn has_lost_data(&self) -> bool {
        self.lost_at().is_some()
    }

    /// The time on the store's clock at which its current data began, if that was after a data loss.
    pub fn lost_at(&self) -> Option<Micros> {
        self.origin.load().as_deref().map(|origin| origin.start)
    }

    /// The state in which the store would find a bucket that nobody has used, at store time `now`.
    pub(crate) fn unused_bucket(&self, shape: ReserveShape, initial: AbsentBucket, now: Micros) -> Bucket {
        let intact = DatasetOrigin { full: true, ..DatasetOrigin::default() };
        let origin = self.origin.load().as_deref().copied().unwrap_or(intact);
        Bucket::load(
            None,
            shape,
            initial.on_store_clock(now - clock::now()),
            origin,
            0,
            ClockInterval::at(now),
        )
    }

    /// How many tokens of a quota's overdraft (the extra tokens of `approximate` mode) count as spent only
    /// because the store has lost its data.
    pub fn lost_overdraft(&self, shape: ReserveShape, initial: AbsentBucket, now: Micros) -> Tokens {
        if !shape.is_windowed() || !shape.overdraft.is_positive() || self.lost_at().is_none() {
            return Tokens::ZERO;
        }
        (shape.cap - self.unused_bucket(shape, initial, now).level()).clamp(Tokens::ZERO, shape.overdraft)
    }

    /// How far even an unused bucket is below full at store time `now`, because data was lost or its policy
    /// has changed.
    pub(crate) fn lack_of(&self, shape: ReserveShape, initial: AbsentBucket, now: Micros) -> Tokens {
        let unused_bucket = self.unused_bucket(shape, initial, now);
        unused_bucket.cap() - unused_bucket.level()
    }

    /// Whether an operator's fail-open order is in force for this policy.
    pub(crate) fn is_failed_open(&self, policy: &str) -> bool {
        let covers = |fail_open: &FailOpen| fail_open.policy.as_deref().is_none_or(|named| named == policy);
        lock(&self.fail_opens)
            .list
            .iter()
            .any(|fail_open| covers(fail_open) && clock::now() < fail_open.until)
    }

    /// The fail-open orders, with their times on a clock that is `ahead` of the daemon's.
    pub fn fail_opens(&self, ahead: Micros) -> FailOpens {
        lock(&self.fail_opens).clone().shifted(ahead)
    }

    /// Replaces the fail-open orders with ones whose times are on a clock that is `ahead` of the daemon's.
    /// This is the inverse of [`Self::fail_opens`].
    pub fn set_fail_opens(&self, fail_opens: FailOpens, ahead: Micros) {
        *lock(&self.fail_opens) = fail_opens.shifted(Micros::ZERO - ahead);
    }

    /// Sets the fail-open orders, unless a later revision is known.
    pub fn merge_fail_opens(&self, fail_opens: FailOpens, ahead: Micros) {
        let mut known = lock(&self.fail_opens);
        if fail_opens.revision >= known.revision {
            *known = fail_opens.shifted(Micros::ZERO - ahead);
        }
    }
}
