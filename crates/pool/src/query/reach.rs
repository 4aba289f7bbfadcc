//! Estimates a region's *reach*: the tokens that it could get from the pool and the other regions by waiting
//! for a lease. A request uses that to decide whether to wait or be denied.
//!
//! A region's *store* is its Redis, and its *reserve* is what it may spend without a lease. An *allotment* is
//! a lease of a quota, and *permits* are the slots of a concurrency limit. Tokens are *in transit* while the
//! pool and the store disagree on who has them.

use super::slots::{SlotView, SlotViewpoint};
use super::turns::Turn;
use super::views;
use crate::Pool;
use crate::allocate::{rate, refunds};
use crate::capacity::{KnownCapacity, PoolCapacity};
use crate::entry::RegionId;
use crate::ledger::Ledger;
use crate::record::{LeaseRecord, REQUEST_AGE_MAX, Shortage};
use crate::resets::Reset;
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::BucketId;
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;

/// The tokens of a quota or token bucket that are outside one region's store, as far as the pool knows. A
/// region's member (its Raft node) sends this to the region's other daemons.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reach {
    /// The tokens in the pool plus those that other regions can certainly spare, less their debts.
    level: Tokens,
    /// The tokens that other regions can spare.
    spare: Tokens,
    /// The tokens in the pool plus the most that other regions may return, less their debts.
    elsewhere: Tokens,
    /// The highest rate at which `elsewhere` grows.
    refill: Rate,
    /// The region's allotment or leased burst, as the pool counts it.
    counted: Tokens,
    /// For a token bucket: the sequence number of the region's last answered lease request, and the tokens
    /// granted for it.
    granted: Option<(u64, Tokens)>,
    /// How many refunded tokens a token bucket's pool and the other regions' leases have room for.
    room: Tokens,
    /// A reset or correction may have tokens on their way to the region.
    is_reset: bool,
    /// The most tokens that the tenant may not have spent, and that no request can get:
    ///
    /// | limit | they are |
    /// | --- | --- |
    /// | token bucket | what silent regions keep, what their leases held, and the refill of lost leases |
    /// | quota | the part of the window that nobody holds |
    /// | permits | leased to data that a store has lost, or awaiting the end of a change |
    out_of_reach: Tokens,
    /// For permits: the time until those counted in `out_of_reach` become free.
    out_of_reach_for: Micros,
    /// `turn` and `details` are sent separately, since the encoding of the rest is fixed: see
    /// `replicas::messages`.
    #[serde(skip)]
    turn: Option<Turn>,
    #[serde(skip)]
    details: ReachDetails,
}

/// The part of a [`Reach`] that is sent to a region's other daemons in a separate field, because the encoding
/// of the rest is fixed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReachDetails {
    /// Other regions hold some of a token bucket's rate.
    pub is_leased_elsewhere: bool,
    /// The tokens that count as spent because requests in other regions have asked for them. Another limit
    /// may still deny those requests.
    pub contested: Tokens,
    /// The time since the last request for the `contested` tokens.
    pub contested_since: Micros,
    /// What operators' corrections have added to a quota's window.
    pub corrected: Tokens,
    /// The tokens of a quota's window that were allotted to stores that then lost their data, whether spent
    /// or not.
    pub allotted_to_lost: Tokens,
    /// The permits leased to regions that have stopped sending heartbeats. They may be in use or already
    /// released.
    pub stranded: Tokens,
    /// The largest reserve among the other regions that are in debt. A token bucket's refill must fill that
    /// reserve before anyone else gets tokens.
    pub debtor_reserve: Tokens,
    /// The other regions' reserves that [`Reach::level`] leaves out, although nothing shows them to be spent.
    /// Sent separately, since the encoding of this struct is fixed.
    #[serde(skip)]
    pub unseen_reserves: Tokens,
    /// The part of the pool that no region holds. It is sent separately too.
    #[serde(skip)]
    pub unleased: Unleased,
}

/// The part of a token bucket's pool that no region holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unleased {
    pub burst: Tokens,
    pub tokens: Tokens,
}

/// A `Reach` with its age, as a request reads it. The age is zero on the region's member (its Raft node),
/// which has the pool at hand.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReachReading {
    pub reach: Reach,
    pub age: Micros,
    /// The region's last lease request got no tokens, although other regions may seem to hold some.
    pub was_granted_nothing: bool,
}

/// The figures of a region's last lease request that tell which tokens are in transit between store and pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LastRequest {
    pub seq: u64,
    /// The burst that the store had leased when the request left.
    pub leased: Tokens,
    pub returned: Tokens,
    /// The tokens returned by earlier requests that were still unanswered.
    pub returned_before: Tokens,
    /// The `seq` of the record that the region had read, and the tokens granted in it by then.
    pub read: (u64, Tokens),
}

impl LastRequest {
    /// The most tokens that the answer to this lease request may bring. Those are the tokens that the request
    /// returned, plus what the region has not read of the tokens `granted` for the request numbered
    /// `answered`.
    fn max_tokens_in_answer(self, answered: u64, granted: Tokens) -> Tokens {
        let (seq, read) = self.read;
        match seq.cmp(&answered) {
            Ordering::Less => self.returned + granted,
            Ordering::Equal => self.returned + self.returned_before + (granted - read).or_zero(),
            // The region has forgotten the record, and the pool presumes its tokens spent.
            Ordering::Greater => self.returned + self.returned_before,
        }
    }
}

impl Pool {
    /// The tokens that `region` could get at `raft_time`, as far as the pool knows.
    #[must_use]
    pub fn reach(&self, policy: u32, bucket: BucketId, raft_time: Micros, region: RegionId) -> Reach {
        self.reach_with_known_capacity((policy, bucket, KnownCapacity::default()), raft_time, region)
            .unwrap_or_default()
    }

    /// Like `reach`, for a request that already knows how its limit is divided. `None` if the policy has been
    /// removed or replaced, or has no limit: a request from before that must not treat the pool as spent.
    #[must_use]
    pub fn reach_with_known_capacity(
        &self,
        (policy, bucket, known): (u32, BucketId, KnownCapacity<'_>),
        raft_time: Micros,
        region: RegionId,
    ) -> Option<Reach> {
        let found = self.ledger_with_known_capacity(policy, bucket, raft_time, known);
        let Some((capacity, ledger)) = found.filter(|(capacity, _)| capacity.slot.policy().is_some()) else {
            // A pool that has yet to hear of the policy has nothing to lease.
            return (!self.limits.policies.has_issued(policy)).then(Reach::default);
        };
        let is_due =
            |reset: &Reset| reset.pending_for(region).is_some() || raft_time - reset.at < REQUEST_AGE_MAX;
        let viewpoint = Viewpoint { pool: self, capacity, ledger, bucket, me: region };
        let reach = match SlotViewpoint::of(self, &viewpoint.capacity, &viewpoint.ledger, region) {
            // Regions report as soon as they have taken a correction of slots.
            Some(slots) => return Some(viewpoint.of_slots(&slots.view())),
            None if viewpoint.capacity.windowed => viewpoint.of_quota(),
            None => viewpoint.of_leases(),
        };
        Some(Reach { is_reset: self.reset(&bucket).is_some_and(is_due), ..reach })
    }

    /// The tokens of a quota's window that neither the pool nor any region holds, because they are presumed
    /// spent after a data loss or a change.
    #[must_use]
    pub fn withheld_of(&self, policy: u32, bucket: BucketId) -> Tokens {
        let found = self.ledger_at(policy, bucket, self.cluster.raft_time);
        found.map_or(Tokens::ZERO, |(capacity, ledger)| withheld(self, &capacity, &ledger, bucket))
    }
}

/// One bucket's capacity and ledger at one moment, as the region `me` sees them.
pub(super) struct Viewpoint<'a> {
    pub(super) pool: &'a Pool,
    pub(super) capacity: PoolCapacity<'a>,
    pub(super) ledger: Ledger,
    pub(super) bucket: BucketId,
    pub(super) me: RegionId,
}

impl Viewpoint<'_> {
    fn others(&self) -> impl Iterator<Item = &LeaseRecord> {
        let counted = self.ledger.records.iter().filter(|record| self.ledger.counts(&self.capacity, record));
        counted.filter(|record| record.region != self.me)
    }

    /// The reach of a token bucket, or of permits.
    fn of_leases(&self) -> Reach {
        let Self { pool, capacity, ledger, .. } = self;
        // A lost lease of permits stays on record until its permits have expired. Nobody can use or return
        // it.
        let is_usable = |record: &&LeaseRecord| !(capacity.permits && is_of_lost_data(pool, record));
        let heard = || self.others().filter(is_usable).filter(|record| !pool.cluster.is_silent(record));
        let spare_of = |record: &LeaseRecord| {
            if capacity.permits { views::spare_permits(record) } else { views::spare(ledger, record) }
        };
        let possible = |record: &LeaseRecord| match rate::unmet_claim(ledger, record) {
            _ if capacity.permits => views::unused_permits(record),
            // A request that waits with a part of its cost has spent none of it.
            lacks if lacks.is_positive() && !record.has_debt() => {
                (record.largest_cost - lacks).min(record.burst)
            }
            _ => Tokens::ZERO,
        };
        let spare: Tokens = heard().map(|record| spare_of(record).max(possible(record))).sum();
        let staying = heard().filter(|record| capacity.permits || record.tied_incarnation().is_some());
        let debts: Tokens = self.others().map(|r| r.debt_at(ledger.at, capacity).0).sum();
        let (own, debtors) = (ledger.record(self.me), self.others().filter(|record| record.has_debt()));
        let (own_rate, offered) = own.filter(is_usable).map(LeaseRecord::offer).unwrap_or_default();
        let on_its_way =
            |own: &LeaseRecord| if is_of_lost_data(pool, own) { Tokens::ZERO } else { own.granted };
        let (_, free_burst) = ledger.free(capacity);
        // The pool treats an unreachable region's lease as free burst without tokens. A region that is cut
        // off may appear unreachable in its own copy of the pool. Leave its lease out, since its store shows
        // what is really spent of it.
        let overlooked = own.map(|own| own.liability().1 - ledger.liability(capacity, own).1);
        let mut room = (free_burst - overlooked.unwrap_or_default() - ledger.level.tokens).or_zero();
        if refunds::refunds_go_to_leases(pool.cluster.feature_level()) {
            room += self.others().map(|record| refunds::room(capacity, ledger, record)).sum();
        }
        let (out_of_reach, out_of_reach_for) = if capacity.permits {
            let (lost, time) = lost_permits(pool, ledger);
            (lost + (capacity.settled().1 - capacity.burst).or_zero(), time)
        } else {
            (ledger.records.iter().map(|record| self.tokens_stranded_by(record)).sum(), Micros::ZERO)
        };
        // Regions renew their liveness only if some policy needs it, so check that this region is live
        // itself.
        let is_live = |region| pool.cluster.liveness.incarnation(region).is_some();
        let is_out_of_touch =
            |record: &&LeaseRecord| capacity.permits && is_live(self.me) && !is_live(record.region);
        let in_doubt = |record: &LeaseRecord| (record.burst - views::unused_permits(record)).or_zero();
        // A lowered limit offers fewer permits than the lease holds. Where one region serves, no other can
        // want the rest. They are not free either, so no request should wait for them.
        let are_sole_permits = capacity.permits && pool.cluster.has_one_serving_region();
        let held = own.filter(is_usable).filter(|_| are_sole_permits).map(|own| own.burst);
        let (counted, in_pool) = (offered.max(held.unwrap_or_default()), ledger.level.tokens);
        let elsewhere = in_pool + spare - debts;
        Reach {
            level: elsewhere.min(in_pool + staying.map(spare_of).sum()),
            spare,
            elsewhere,
            refill: (capacity.rate - own_rate).or_zero(),
            counted,
            granted: Some(own.map(|own| (own.seq, on_its_way(own))).unwrap_or_default()),
            room,
            is_reset: false,
            turn: Turn::of(capacity, ledger, self.me),
            details: ReachDetails {
                is_leased_elsewhere: self.others().any(|record| record.rate.is_positive()),
                stranded: self.others().filter(is_usable).filter(is_out_of_touch).map(in_doubt).sum(),
                debtor_reserve: debtors.map(|r| capacity.share_of(r.region).burst).max().unwrap_or_default(),
                // A lease has tokens only above a full reserve.
                unseen_reserves: self.reserves_of(|record| spare_of(record).is_positive()),
                unleased: Unleased { burst: free_burst.or_zero(), tokens: in_pool.or_zero() },
                ..self.contested_details(|record| self.presumed_spent(record))
            },
            out_of_reach,
            out_of_reach_for,
        }
    }

    /// The sum of the other regions' reserves that seem untouched: the region has no lease record, or
    /// `is_full` accepts its record.
    fn reserves_of(&self, is_full: impl Fn(&LeaseRecord) -> bool) -> Tokens {
        let others = self.pool.cluster.holders().filter(|member| member.id != self.me);
        let unspent = others.filter(|member| self.ledger.record(member.id).is_none_or(&is_full));
        unspent.map(|member| self.capacity.share_of(member.id).burst).sum()
    }

    /// The most tokens that a token bucket lacks because the record's region is unreachable or has lost a
    /// lease.
    fn tokens_stranded_by(&self, record: &LeaseRecord) -> Tokens {
        let Self { pool, capacity, ledger, me, .. } = self;
        let orphaned = record.extra.orphan().map_or(Tokens::ZERO, |orphan| orphan.burst);
        match record.time_since_lease_loss(ledger.at) {
            Some(since) => (capacity.burst - capacity.rate.during(since)).max(orphaned),
            None if record.region != *me && !ledger.counts(capacity, record) => {
                let since = ledger.at - capacity.away_from(record.region).unwrap_or(ledger.at);
                (record.burst + orphaned - capacity.rate.during(since)).or_zero()
            }
            None if record.region != *me && pool.cluster.is_silent(record) => record.kept.burst + orphaned,
            None => orphaned,
        }
    }

    /// The most tokens of this lease that count as spent only because callers were waiting for them.
    fn presumed_spent(&self, record: &LeaseRecord) -> Tokens {
        let empty = record.burst - views::spare(&self.ledger, record);
        let is_awaited = record.state.shortage == Shortage::Waits && !record.has_debt();
        if is_awaited { empty.min(record.granted + record.largest_cost) } else { Tokens::ZERO }
    }

    /// Details with only the `contested` fields set: the sum of `doubt` over the other regions that have just
    /// requested a lease, and the time since the latest of those requests.
    fn contested_details(&self, doubt: impl Fn(&LeaseRecord) -> Tokens) -> ReachDetails {
        let recent =
            || self.others().filter(|r| rate::has_recent_request(&self.ledger, r) && doubt(r).is_positive());
        let newest = recent().map(|record| self.ledger.at - record.requested_at).min();
        let (contested, contested_since) = (recent().map(&doubt).sum(), newest.unwrap_or_default());
        ReachDetails { contested, contested_since, ..ReachDetails::default() }
    }

    fn of_slots(&self, view: &SlotView) -> Reach {
        let (certain, possible) = view.spare_elsewhere;
        let (level, spare) = (view.room + certain, certain + possible);
        let details = self.contested_details(LeaseRecord::slots_taken_by_waiters);
        Reach {
            level,
            spare,
            elsewhere: view.room + spare,
            counted: view.leased,
            details,
            ..Reach::default()
        }
    }

    fn of_quota(&self) -> Reach {
        let Self { pool, ledger, bucket, me, .. } = self;
        let (mut level, mut elsewhere) = (ledger.level.tokens, ledger.level.tokens);
        let mut unseen_reserves = Tokens::ZERO;
        for member in pool.cluster.holders().filter(|member| member.id != *me) {
            let (least, most) = self.balance_of(member.id);
            (level, elsewhere) = (level + least, elsewhere + most);
            if ledger.record(member.id).is_none() && self.reported_use(member.id).is_none() {
                unseen_reserves += most - least;
            }
        }
        let counted = pool.allotment(*bucket, *me, pool.epoch(*me).0).unwrap_or_default();
        // Add the region's standing allotment back, since the level of a ledger that is not open yet includes
        // it too.
        let unasked =
            ledger.record(*me).filter(|own| own.is_only_standing()).map_or(Tokens::ZERO, |own| own.burst);
        Reach {
            level: level + unasked,
            spare: (elsewhere - ledger.level.tokens).or_zero(),
            elsewhere,
            counted: counted + unasked,
            out_of_reach: withheld(pool, &self.capacity, ledger, *bucket) + self.reserves_in_doubt(),
            details: ReachDetails {
                corrected: pool.limits.corrections.added(bucket),
                allotted_to_lost: pool.allotted_to_lost_data(&self.capacity, ledger),
                unseen_reserves,
                ..ReachDetails::default()
            },
            ..Reach::default()
        }
    }

    /// The reserves of regions that have a lease record, but have yet to report which windows their store's
    /// new data lacks. These reserves count as neither lost nor unspent.
    fn reserves_in_doubt(&self) -> Tokens {
        let Self { pool, ledger, .. } = self;
        let is_in_doubt = |region| pool.cluster.gaps(region).is_none() && ledger.record(region).is_some();
        let regions = pool.cluster.holders().filter(|member| is_in_doubt(member.id));
        regions.map(|member| pool.limits.reserve(&self.capacity, member.id).burst).sum()
    }

    fn reported_use(&self, region: RegionId) -> Option<Tokens> {
        let start = self.capacity.start.unwrap_or_default();
        self.pool.reported_use(self.capacity.slot.id, (self.bucket, start), region)
    }

    /// The least and the most unspent tokens that another region has in the window. A region spends its
    /// reserve without a lease request, and only its usage shows that. For a region that is away, both values
    /// are the best guess.
    pub(super) fn balance_of(&self, region: RegionId) -> (Tokens, Tokens) {
        let (pool, record) = (self.pool, self.ledger.record(region));
        let start = self.capacity.start.unwrap_or_default();
        let reserve = pool.limits.reserve(&self.capacity, region).burst;
        let untouched = if pool.cluster.has_reserve(region, start) { reserve } else { Tokens::ZERO };
        let most = record.map_or(untouched, LeaseRecord::balance);
        let is_shadow = self.capacity.slot.policy().is_some_and(|policy| policy.shadow);
        let used = self.reported_use(region);
        let least = match used {
            Some(_) if planted(Bug::ReservesNotShown) => most - reserve,
            Some(used) => {
                let unused = untouched + record.map_or(Tokens::ZERO, |record| record.burst) - used;
                // A shadow policy's usage also counts the requests that it would have denied.
                if is_shadow { unused.max(most - reserve) } else { unused }
            }
            None => most - reserve,
        };
        let least = least.or_zero().min(most);
        match self.may_use(region) {
            true if used.is_some() => (least, least),
            true => (most, most),
            false => (least, most),
        }
    }
}

impl Reach {
    /// The tokens in the pool, and those that other regions certainly can spare, less their debts. Includes
    /// the region's standing allotment until it sends a lease request.
    #[must_use]
    pub fn level(self) -> Tokens {
        self.level
    }

    /// Like `level`, but including the tokens that other regions may have used since their last request.
    #[must_use]
    pub fn level_at_most(self) -> Tokens {
        self.elsewhere
    }

    /// [`Self::level`], without the other regions' spare tokens if this region has decided [not to ask for
    /// them](Self::claiming).
    #[must_use]
    pub fn balance(self) -> Tokens {
        self.level.min(self.elsewhere)
    }

    /// The tokens of a quota that are outside the region's store, if that store has been `allotted` this
    /// much. Includes tokens that the pool counts for the region and the store has yet to add, such as a
    /// standing allotment. Also allows for an allotment that is newer than this reach.
    #[must_use]
    pub fn balance_outside_store(self, allotted: Tokens) -> Tokens {
        self.with_lease() - allotted
    }

    /// [`Self::balance`] plus the region's allotment or leased burst. This sum stays the same while full
    /// burst moves between the pool and the region's store. So it can be combined with a store's answer of
    /// any age.
    #[must_use]
    pub fn with_lease(self) -> Tokens {
        self.balance() + self.counted
    }

    /// The burst without tokens that the pool has granted for the region's `last` lease request, and that its
    /// store has yet to install. `leased` is the capacity that the store has now.
    #[must_use]
    pub fn empty_burst_in_transit(self, leased: Tokens, last: LastRequest) -> Tokens {
        let answer = self.granted.filter(|(answered, _)| (*answered, leased) == (last.seq, last.leased));
        answer.map_or(Tokens::ZERO, |(_, granted)| (self.counted - leased - granted).or_zero())
    }

    /// The region's allotment or leased burst, as the pool counts it.
    #[must_use]
    pub fn counted(self) -> Tokens {
        self.counted
    }

    /// The tokens that are known to be spent from a token bucket's pool and from the other regions' leases.
    #[must_use]
    pub fn used(self) -> Tokens {
        self.room
    }

    /// How many refunded tokens a token bucket has room for outside the region's store, whose lease is
    /// `leased`. Burst in transit counts as room, unless the region's `last` lease request shows that it
    /// holds tokens.
    #[must_use]
    pub fn room(self, leased: Tokens, last: LastRequest) -> Tokens {
        self.room + (self.counted - leased - self.moving(leased, last)).or_zero()
    }

    /// The part of [`Self::beyond`] that is in transit between the pool and the region's store.
    #[must_use]
    pub fn moving(self, leased: Tokens, last: LastRequest) -> Tokens {
        self.beyond(leased, last) - self.elsewhere
    }

    /// The part of [`Self::beyond`] that other regions must first return.
    #[must_use]
    pub fn spare(self) -> Tokens {
        self.spare
    }

    #[must_use]
    pub fn details(self) -> ReachDetails {
        self.details
    }

    /// The most tokens that the tenant may not have spent, and that no request can get.
    #[must_use]
    pub fn out_of_reach(self) -> Tokens {
        self.out_of_reach
    }

    /// For permits: the time until those in [`Self::out_of_reach`] become free.
    #[must_use]
    pub fn out_of_reach_for(self) -> Micros {
        self.out_of_reach_for
    }

    /// The region's turn, if regions take turns at this token bucket because it is too small to divide.
    #[must_use]
    pub fn turn(self) -> Option<Turn> {
        self.turn
    }

    #[must_use]
    pub fn with(self, turn: Option<Turn>, details: ReachDetails) -> Self {
        Self { turn, details, ..self }
    }

    /// This reach for a region that asks others for tokens only if they can spare at `least` this many. If
    /// they cannot, their spare tokens and the refill are left out.
    #[must_use]
    pub fn claiming(self, least: Tokens) -> Self {
        if self.spare >= least {
            return self;
        }
        Self { elsewhere: self.elsewhere - self.spare, refill: Rate::ZERO, ..self }
    }

    /// Whether other regions lease some of the bucket's rate, and this region has decided [not to
    /// ask](Self::claiming) for any of it.
    #[must_use]
    pub fn is_rate_left_to_others(self) -> bool {
        self.details.is_leased_elsewhere && !self.refill.is_positive()
    }

    /// This reach, including the tokens that the region's `last` lease request is returning to the pool. It
    /// is for the region's other daemons, which do not know that request.
    #[must_use]
    pub fn returning(self, last: LastRequest) -> Self {
        match self.granted {
            Some((answered, granted)) if answered < last.seq => {
                Self { granted: Some((answered, last.max_tokens_in_answer(answered, granted))), ..self }
            }
            _ => self,
        }
    }

    /// This reach as it would be `time` later, at the highest rate of refill.
    #[must_use]
    pub fn after(self, time: Micros) -> Self {
        Self { elsewhere: self.elsewhere + self.refill.during(time), ..self }
    }

    /// The tokens outside the region's store, whose lease is `leased`. If the pool counts more than that for
    /// the region, the rest is in transit to the store or back. A token bucket's burst may travel back empty,
    /// so the tokens in it are worked out from the region's `last` lease request.
    #[must_use]
    pub fn beyond(self, leased: Tokens, last: LastRequest) -> Tokens {
        let moving = self.counted - leased;
        let tokens = match self.granted {
            None => moving,
            Some((answered, granted)) if answered < last.seq && moving.is_positive() => {
                last.max_tokens_in_answer(answered, granted)
            }
            Some((_, granted)) => moving.min(granted).or_zero(),
        };
        self.elsewhere + tokens
    }

    /// The most tokens that a store with this `leased` capacity could get by waiting. Unbounded while a
    /// correction is on its way.
    #[must_use]
    pub fn max_obtainable_tokens(self, leased: Tokens, last: LastRequest) -> Tokens {
        if self.is_reset { Tokens::MAX } else { self.elsewhere.max(self.beyond(leased, last)) }
    }
}

/// The tokens of a quota's window that neither the pool nor any region holds, because they are presumed
/// spent.
fn withheld(pool: &Pool, capacity: &PoolCapacity<'_>, ledger: &Ledger, bucket: BucketId) -> Tokens {
    let (id, booked) = (capacity.slot.id, pool.limits.books.added(bucket));
    let is_pending = pool.limits.books.pending(id, bucket).is_some();
    if let Some(statement) =
        (booked != Tokens::ZERO || is_pending).then(|| pool.statement(id, bucket)).flatten()
    {
        return statement.difference.or_zero();
    }
    let held =
        capacity.burst - pool.limits.corrections.added(&bucket) - booked + pool.intact_reserves(capacity);
    let allotments: Tokens = ledger.records.iter().filter_map(|r| Some(r.extra.orphan()?.burst)).sum();
    // A give-back has left out what the usage shows as spent.
    let coming = pool
        .walks
        .give_back_progress
        .as_ref()
        .and_then(|give_back_progress| give_back_progress.give_backs.get(&id)?.get(&bucket).copied());
    let spent = -coming.unwrap_or_else(|| pool.limits.given_back.unused(id, bucket));
    (capacity.division.burst - held - spent.max(pool.ledgers.lost.accounted_for(bucket)) + allotments)
        .or_zero()
}

fn is_of_lost_data(pool: &Pool, record: &LeaseRecord) -> bool {
    pool.cluster.datasets.first_epoch(record.region).is_some_and(|since| record.epoch < since)
}

/// The permits that were leased to stores that have since lost their data, and the time until all are free.
fn lost_permits(pool: &Pool, ledger: &Ledger) -> (Tokens, Micros) {
    let lost = ledger.records.iter().flat_map(|record| {
        let is_lost = is_of_lost_data(pool, record);
        let orphan = record.extra.orphan().map(|orphan| (orphan.burst, orphan.until));
        orphan.into_iter().chain(record.timed_end().filter(|_| is_lost).map(|end| (record.burst, end)))
    });
    lost.fold(Default::default(), |(all, time): (Tokens, Micros), (more, end)| {
        (all + more, time.max(end - ledger.at))
    })
}
