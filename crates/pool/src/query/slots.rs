//! What a region sees of a sliding-window limit in its own copy of the pool. It uses this to size its lease
//! and to tell denied callers when to retry. The limit does not depend on any of it.
//!
//! Each admitted token occupies one *slot* for the length of the window. A *forecast* says when occupied
//! slots become free. A *claim* is a region's unmet request for slots, and a *starved* region keeps denying
//! requests for lack of them.

use super::debts::UncoveredDebt;
use crate::Pool;
use crate::allocate::slots::{owed, room, slots_saved_for_starved, unmet_claim};
use crate::capacity::PoolCapacity;
use crate::entry::RegionId;
use crate::ledger::Ledger;
use crate::record::{LeaseRecord, SLOTS_SAVED_FOR_STARVED};
use quorate_quota::amount::{DRIFT_PPM, Micros, Tokens};
use quorate_quota::bucket::{BucketId, Forecast};
use serde::{Deserialize, Serialize};

/// Waiting requests are presumed to have taken their slots this long after their region claimed them.
const WAITERS_TAKE_SLOTS_WITHIN: Micros = Micros::millis(500);

/// How stale a forecast may be: the time that it takes to reach the leader, and then another region's copy of
/// the pool.
const FORECAST_STALENESS_MAX: Micros = Micros::millis(250);

/// In longer windows, a region that owes slots to a starved one expects to wait for them a little longer. In
/// windows up to this long, it may itself be next when they become free.
const BRIEF_WINDOW_MAX: Micros = Micros::seconds(5);

/// A sliding limit's bucket as one region sees it when planning its lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SlotView {
    pub window: Micros,
    /// The number of slots in the bucket's pool, leased or not.
    pub whole: Tokens,
    /// The slots that the region leases and that its store can still use.
    pub leased: Tokens,
    /// The slots that the pool still counts for the region's lease although it has ended.
    pub ended: Tokens,
    /// The slots that a lease request would add to the lease at once. Negative if regions have occupied more
    /// than the limit.
    pub room: Tokens,
    /// The slots leased by all other regions together.
    pub leased_elsewhere: Tokens,
    /// The largest lease of any other region.
    pub largest_elsewhere: Tokens,
    /// The slots that other regions could return, as (certainly free, possibly free).
    pub spare_elsewhere: (Tokens, Tokens),
    /// The slots that other regions think this one can spare, whether certainly or only possibly free.
    pub spare_on_record: Tokens,
    /// This region's free slots by its last report, including its reserve's.
    pub level_on_record: Tokens,
    /// The cost of the requests that were waiting at this region's last report.
    pub awaited: Tokens,
    /// The slots that this region has recently requested and not been granted.
    pub lacked_here: Tokens,
    /// The slots that other regions have recently requested and not been granted, or have occupied above the
    /// limit.
    pub lacked_elsewhere: Tokens,
    /// The smaller lease that this region should keep so as to be fair to a starved region. `None` unless
    /// such a region has just asked for slots.
    pub fair_lease: Option<Tokens>,
    /// This region should give up slots to a starved region, whether or not that has just asked for them.
    pub owes: bool,
    /// The region was starved, and has just been sent slots. Its caller may have yet to retry.
    pub has_turn: bool,
    /// The pool has another lease record for this bucket: of another region, or of data that this region has
    /// lost.
    pub is_shared: bool,
}

impl SlotView {
    /// Whether other regions wait for this one to give up slots, which it does with a lease request.
    #[must_use]
    pub fn is_claimed(&self) -> bool {
        self.lacked_elsewhere.is_positive() && self.spare_on_record.is_positive() || self.fair_lease.is_some()
    }
}

/// When slots will become available, from which a region tells a denied caller when to retry. Times count
/// from when this was read. A region's member (its Raft node) sends this to the region's other daemons.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotProspect {
    /// The largest lease that the region could get.
    pub leasable: Tokens,
    /// When `leasable` grows, and by how much.
    pub gains: Forecast,
    /// When this region's occupied slots become free, by its last report.
    pub here: Forecast,
    /// When the other regions' occupied slots become free, by their last reports.
    pub elsewhere: Forecast,
    /// Slots that may be free, but are leased to regions that have stopped sending heartbeats.
    pub stranded: Tokens,
    /// Slots that may be free, but were leased to stores that have since lost their data.
    pub lost: Tokens,
}

impl Pool {
    /// Whether regions hold and occupy more slots than a lowered sliding limit has.
    #[must_use]
    pub fn has_overdrawn_slots(&self, policy: u32, bucket: BucketId) -> bool {
        let ledger = || self.ledger_at(policy, bucket, self.cluster.raft_time);
        self.leases_slots(policy)
            && ledger().is_some_and(|(capacity, ledger)| ledger.free(&capacity).1 < Tokens::ZERO)
    }

    /// A sliding limit's bucket as region `me` sees it. `None` unless the policy leases slots.
    #[must_use]
    pub fn slots(&self, policy: u32, bucket: BucketId, raft_time: Micros, me: RegionId) -> Option<SlotView> {
        let (capacity, ledger) = self.ledger_at(policy, bucket, raft_time)?;
        Some(SlotViewpoint::of(self, &capacity, &ledger, me)?.view())
    }

    /// When slots will become available to region `me`. `None` unless the policy leases slots.
    #[must_use]
    pub fn slot_prospect(
        &self,
        policy: u32,
        bucket: BucketId,
        raft_time: Micros,
        me: RegionId,
    ) -> Option<SlotProspect> {
        self.limits.policies.policy(policy)?.slides_over()?;
        let (capacity, ledger) = self.ledger_at(policy, bucket, raft_time)?;
        Some(SlotViewpoint::of(self, &capacity, &ledger, me)?.prospect())
    }
}

/// One bucket of a sliding limit at one moment, as the region `me` sees it.
pub(super) struct SlotViewpoint<'a> {
    pool: &'a Pool,
    capacity: &'a PoolCapacity<'a>,
    ledger: &'a Ledger,
    me: RegionId,
    window: Micros,
}

impl<'a> SlotViewpoint<'a> {
    pub(super) fn of(
        pool: &'a Pool,
        capacity: &'a PoolCapacity<'a>,
        ledger: &'a Ledger,
        me: RegionId,
    ) -> Option<Self> {
        Some(Self { pool, capacity, ledger, me, window: capacity.slides_over? })
    }

    /// This region's lease record, unless its store has since lost the data that held the lease.
    fn own(&self) -> Option<&'a LeaseRecord> {
        self.ledger.record(self.me).filter(|record| !self.is_lost(record))
    }

    /// The other regions' lease records, plus this region's if its store has lost that lease.
    fn others(&self) -> impl Iterator<Item = &'a LeaseRecord> {
        self.ledger.records.iter().filter(|record| record.region != self.me || self.is_lost(record))
    }

    /// Like `others`, but without unreachable regions whose leases the rest may use.
    fn holders(&self) -> impl Iterator<Item = &'a LeaseRecord> {
        self.others().filter(|record| self.ledger.counts(self.capacity, record))
    }

    fn is_lost(&self, record: &LeaseRecord) -> bool {
        self.pool.cluster.datasets.first_epoch(record.region).is_some_and(|since| record.epoch < since)
    }

    /// Whether the record's region can still return slots when another region asks for them.
    fn answers_claims(&self, record: &LeaseRecord) -> bool {
        !self.is_lost(record)
            && self.ledger.counts(self.capacity, record)
            && self.pool.cluster.liveness.incarnation(record.region).is_some()
    }

    /// Whether this region should give up slots to a starved region.
    fn owes(&self) -> bool {
        self.others().any(|other| owed(self.own(), other).is_positive())
    }

    /// The slots that the record's region could return, as (certainly free, possibly free).
    fn spare(&self, record: &LeaseRecord) -> (Tokens, Tokens) {
        let Some(slots) = record.extra.slots().filter(|_| self.answers_claims(record)) else {
            return Default::default();
        };
        let spare = (record.free_slots() - record.slots_taken_by_waiters()).min(record.burst).or_zero();
        let next = slots.forecast.steps().enumerate().find(|(_, (at, _))| *at > self.ledger.at);
        let horizon = match next {
            Some((1.., (at, _))) if slots.forecast.may_have_merged_steps() => {
                at.max(self.ledger.at + FORECAST_STALENESS_MAX)
            }
            _ => self.ledger.at + FORECAST_STALENESS_MAX,
        };
        let early = slots.forecast.occupied_at(self.ledger.at) - slots.forecast.occupied_at(horizon);
        // Slots that are only guessed to be taken count as possibly free, so that a guess denies no request.
        // But while a region is starved, no slot stays free.
        let mut all = self.ledger.records.iter().filter_map(|record| record.extra.slots());
        let is_contended = all.any(|slots| slots.starved_since.is_some());
        let guessed = if is_contended { Tokens::ZERO } else { record.slots_taken_by_waiters() };
        (spare, early.min(record.occupied()) + guessed.min(record.burst - spare))
    }

    pub(super) fn view(&self) -> SlotView {
        let &Self { pool, capacity, ledger, me, window } = self;
        let of_own = |read: &dyn Fn(&LeaseRecord) -> Tokens| self.own().map_or(Tokens::ZERO, read);
        let leased = of_own(&|own| pool.cluster.held(own).burst);
        let ended = of_own(&|own| own.burst) - leased;
        let lost_here = self
            .others()
            .find(|lost| lost.region == me)
            .map_or(Tokens::ZERO, |lost| lost.counted_slots() - lost.burst);
        let claims = || self.others().filter(|other| unmet_claim(ledger, other).is_positive());
        let owes = claims().map(|other| owed(self.own(), other)).max().filter(|owes| owes.is_positive());
        let fair_lease = owes.map(|owes| (of_own(&LeaseRecord::counted_slots) - owes).or_zero());
        let spares = || self.others().map(|other| self.spare(other));
        SlotView {
            window,
            whole: capacity.burst,
            leased,
            ended,
            leased_elsewhere: self.holders().map(|other| pool.cluster.held(other).burst).sum(),
            largest_elsewhere: self.holders().map(|other| other.burst).max().unwrap_or_default(),
            room: room(capacity, ledger, me) + ended - lost_here,
            spare_elsewhere: (spares().map(|spare| spare.0).sum(), spares().map(|spare| spare.1).sum()),
            spare_on_record: of_own(&|own| self.spare(own).0 + self.spare(own).1),
            level_on_record: self.own().map_or(capacity.share_of(me).burst, LeaseRecord::free_slots),
            awaited: of_own(&|own| own.extra.slots().map_or(Tokens::ZERO, |slots| slots.awaited)),
            lacked_here: of_own(&|own| unmet_claim(ledger, own)),
            lacked_elsewhere: claims()
                .map(|other| unmet_claim(ledger, other))
                .sum::<Tokens>()
                .max(-ledger.free(capacity).1),
            fair_lease: fair_lease.filter(|fair| *fair < leased),
            owes: self.owes(),
            has_turn: self.own().is_some_and(|own| own.has_turn(ledger.at)),
            is_shared: self.others().next().is_some(),
        }
    }

    /// When the record's occupied slots become free, counted from now. Includes the slots that waiting
    /// requests have probably just taken.
    fn occupied(&self, record: &LeaseRecord) -> Forecast {
        let steps = record.extra.slots().into_iter().flat_map(|slots| slots.forecast.steps());
        let taken_at = self.ledger.at.min(record.requested_at + WAITERS_TAKE_SLOTS_WITHIN);
        let taken =
            (record.region != self.me).then(|| (taken_at + self.window, record.slots_taken_by_waiters()));
        self.counted_from_now(steps.chain(taken))
    }

    fn counted_from_now(&self, steps: impl IntoIterator<Item = (Micros, Tokens)>) -> Forecast {
        let ahead = steps.into_iter().filter(|(at, tokens)| *at > self.ledger.at && tokens.is_positive());
        ahead.map(|(at, tokens)| (true_time(at - self.ledger.at), tokens)).collect::<Vec<_>>().into()
    }

    /// When the slots that another region occupies become available for leasing. Slots of its reserve never
    /// do, and slots beyond its lease are first saved for starved regions.
    fn gains_from(&self, record: &LeaseRecord) -> Forecast {
        let out_of_reach = if self.answers_claims(record) { self.spare(record).0 } else { record.burst };
        let is_counted = self.ledger.counts(self.capacity, record);
        let mut left = if is_counted { record.counted_slots() - out_of_reach } else { record.occupied() };
        let yields = self.window > BRIEF_WINDOW_MAX && self.owes();
        let gain = |(at, tokens): (Micros, Tokens)| {
            let (gain, is_saved) = (tokens.min(left), yields && left + out_of_reach > record.burst);
            left -= gain;
            gain.is_positive()
                .then(|| (if is_saved { at + true_time(SLOTS_SAVED_FOR_STARVED) } else { at }, gain))
        };
        self.occupied(record).steps().filter_map(gain).collect::<Vec<_>>().into()
    }

    fn prospect(&self) -> SlotProspect {
        let view = self.view();
        let (saved, until) = slots_saved_for_starved(self.capacity, self.ledger, self.me);
        let gains = self.others().map(|other| self.gains_from(other));
        let gains: Vec<_> = gains.chain([self.counted_from_now([(until, saved)])]).collect();
        let elsewhere: Vec<_> = self.others().map(|other| self.occupied(other)).collect();
        let presumed = |is_lost: bool| {
            let silent = self.holders().filter(|r| !self.answers_claims(r) && self.is_lost(r) == is_lost);
            silent.map(|record| record.counted_slots() - record.occupied()).sum::<Tokens>()
        };
        let orphans = self.ledger.records.iter().filter_map(|record| record.extra.orphan());
        SlotProspect {
            leasable: view.leased + view.room + view.spare_elsewhere.0,
            gains: Forecast::joined(&gains),
            here: self.own().map(|own| self.occupied(own)).unwrap_or_default(),
            elsewhere: Forecast::joined(&elsewhere),
            stranded: presumed(false),
            lost: presumed(true) + orphans.map(|orphan| orphan.burst).sum(),
        }
    }

    /// The slots of this region's lease that it must not use, because other regions have occupied more than
    /// their leases and overdrafts allow.
    pub(super) fn uncovered_debt(&self) -> Option<UncoveredDebt> {
        let beyond_overdraft =
            |r: &LeaseRecord| (r.occupied() - self.capacity.share_of(r.region).overdraft).or_zero();
        let occupied: Tokens = self.others().map(beyond_overdraft).sum();
        let tokens = occupied + self.view().leased - self.capacity.burst;
        if !tokens.is_positive() || self.others().all(|other| beyond_overdraft(other) <= other.burst) {
            return None;
        }
        let lasts = self.prospect().gains.when_freed(tokens, Micros::ZERO)?;
        Some(UncoveredDebt { tokens, lasts, ..UncoveredDebt::default() })
    }
}

/// Converts a span of Raft time, which runs slow on purpose, to real time.
fn true_time(raft_time: Micros) -> Micros {
    raft_time.mul_div(1_000_000, 1_000_000_i64.saturating_sub(DRIFT_PPM))
}
