//! `View`: all that a region knows of a bucket apart from the store's answer. Verdicts and waits are computed
//! from it.
//!
//! The *store* is the region's Redis, or its in-memory substitute. The *reach* is the tokens that the region
//! could get from the pool and from other regions. The *reserve* is the part of a limit that a region may
//! spend without a lease. The *member* is the region's Raft node, and *replicas* are the region's other
//! daemons. The *lease loop* is the background task that leases tokens from the pool.

use super::funds::ExpectedLease;
use crate::charge::ChargeKind;
use crate::line::{Line, Waited};
use quorate_pool::{LastRequest, Reach, ReachDetails, ReachReading, SlotProspect, UncoveredDebt};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::lease_times::LEASE_MAX;
use quorate_quota::policy::Fraction;

/// A request is denied without waiting for a lease only if the pool was read at most this long ago. Resets
/// and refunds in other regions may go unseen for that time.
const READING_AGE_MAX: Micros = Micros::millis(250);
/// How long another region takes to report the tokens that its callers have left unspent, on top of the time
/// of two lease requests.
const REPORT_DELAY: Micros = Micros::millis(200);

/// What the region knows of a bucket beyond its store's answer: the pool, other regions' debts, and faults.
/// For a request that the store admits at once, only the fields up to `lost_overdraft` are filled, which
/// avoids the pool's lock.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// No lease can come: the link to the pool is not up, or this bucket's lease requests are blocked.
    pub is_blocked: bool,
    /// Whether the link to the pool is down, so that the region hears of no change to a customer.
    pub is_out_of_touch: bool,
    pub is_replica: bool,
    /// The pool's [level](Reach::level), or a recent copy of it.
    pub level: Option<Tokens>,
    /// The pool's level [plus the region's lease](Reach::with_lease). Leased capacity that is known to be [in
    /// transit without tokens](Reach::empty_burst_in_transit) is subtracted.
    pub with_lease: Option<Tokens>,
    /// The last copy of the pool's level, of any age, if the bucket's demand is tracked.
    pub old_level: Option<Tokens>,
    /// The bucket's usage in the Raft log, without the count in this region's store.
    pub used_elsewhere: Option<i64>,
    /// The part of a quota's overdraft that the store has lost with its data. The tenant does not owe it.
    pub lost_overdraft: Tokens,

    /// The last reading of the tokens that the region could get, with its age. `None` while a member's pool
    /// is busy or lacks the limit, or if a replica has not heard of the bucket.
    pub reach_reading: Option<ReachReading>,
    /// Whether the request matches other limits too. The tenant's requests in other regions then probably do
    /// as well.
    pub has_other_limits: bool,
    /// For a pooled sliding limit: the pool's forecast of when slots free, and the age of that forecast.
    pub prospect: Option<(SlotProspect, Micros)>,
    /// The largest lease of a quota that the region could hold, as the lease loop last read it.
    pub allottable: Option<Tokens>,
    /// The bucket's last lease request.
    pub last_request: LastRequest,
    /// Tokens that the pool has granted and the store has not installed.
    pub incoming: Tokens,
    /// The lease loop asks other regions to return tokens only if they can spare at least this many.
    pub least_claim: Tokens,
    /// The level that the last request has left in the store, and the time since.
    pub last_level: Option<(Tokens, Micros)>,
    /// The usual time from a lease request to its lease.
    pub lease_time: Micros,
    /// The debt of other regions that the pool does not cover.
    pub debt: Option<UncoveredDebt>,
    /// The current cluster time. After a wait, the time noted with the line's window is out of date.
    pub time: Option<Micros>,
    /// For how long the region has been cut off.
    pub cut_off_for: Micros,
    /// Whether an outage is over, and the token bucket's pool has yet to make up for the refill that it
    /// missed.
    pub pool_lacks_refill: bool,
    /// Whether a refund that overflows a token bucket would reach the pool.
    pub refunds_reach_pool: bool,
    /// For a pooled quota that has changed to `split`: the region's share of the next window.
    pub split_share: Option<Tokens>,
    pub losses: BucketLosses,
    /// Set if the store is down and in-memory buckets have answered instead: how long they have been serving.
    pub store_down_for: Option<Micros>,
    /// Whether the daemon may be missing this customer's record, and so apply the wrong limit. It has started
    /// on an empty data folder, and the store is down and cannot confirm that this is a new installation.
    pub may_lack_customer: bool,
}

/// The tokens of a bucket that count as spent because data was lost, or the regions' shares have changed.
#[derive(Clone, Copy, Debug, Default)]
pub struct BucketLosses {
    /// The fraction of the limit that counts as spent even in an unused bucket. Set if any bucket of the
    /// policy may be affected.
    pub part: Option<Fraction>,
    /// The time since the region's store lost its data.
    pub age: Option<Micros>,
    /// The tokens of the region's reserve that count as spent even if the bucket is unused.
    pub lost_of_reserve: Tokens,
    /// The tokens that count as spent in an unused token bucket that holds the whole limit.
    pub lost_of_whole_limit: Tokens,
}

impl BucketLosses {
    /// The tokens that count as spent in every bucket of the line's policy.
    pub fn lost_in_every_bucket(&self, line: &Line<'_>) -> Tokens {
        self.part.map_or(Tokens::ZERO, |part| part.of_tokens(line.reported_limit().cost_max()))
    }

    /// The tokens that a bucket in use lacks after a data loss or a change of the regions' shares. An unused
    /// bucket lacks these `tokens`, and one in use has also missed some refill.
    pub fn with_missed_refill(line: &Line<'_>, tokens: Tokens) -> Tokens {
        let missed = line.policy.whole_shape().rate().during(LEASE_MAX);
        if tokens.is_positive() { tokens + missed } else { Tokens::ZERO }
    }

    /// Whether the store has lost its data within the last `span`. It then presumes the region's reserve to
    /// be in use.
    pub fn is_within(&self, span: Micros) -> bool {
        self.age.is_some_and(|age| age < span)
    }
}

impl View {
    /// The pool's level, or else a guess: in doubt the pool is full, so that a request waits for a lease.
    pub fn level_or_guess(&self, line: &Line<'_>) -> Tokens {
        if let Some(level) = self.outside_sole_store(line) {
            return level;
        }
        let level = self.level.or(self.old_level).unwrap_or(line.policy.pool_capacity);
        // A copy of the level may be older than the region's lease, so cap it at what the lease leaves of the
        // pool. That does not hold for a quota, whose corrections can make allotments exceed its pool.
        let leased = line
            .stored()
            .filter(|_| line.has_bucket() && line.window().is_none() && self.reach_reading.is_none());
        leased.map_or(level, |stored| {
            level.min((line.policy.pool_capacity + line.shape().cap - stored.cap).or_zero())
        })
    }

    /// Where only one region serves: the bucket's tokens that are in the pool or in transit, and not in the
    /// store. Tokens move together with leased capacity, so the amount follows from the lease in the store's
    /// answer. In doubt the pool counts as full.
    pub fn outside_sole_store(&self, line: &Line<'_>) -> Option<Tokens> {
        let stored = line.stored().filter(|_| line.policy.is_sole && !self.is_blocked)?;
        let (pool, reserve) = (line.policy.pool_capacity, line.share().cap());
        // A lease of a token bucket takes all spent capacity out of the pool. A replica's copy of the pool's
        // level may be older than that lease.
        let is_outdated = self.is_replica
            && self.reach_reading.is_none()
            && line.kind == ChargeKind::TokenBucket
            && stored.cap > reserve;
        let with_lease = self.with_lease.filter(|_| !is_outdated).unwrap_or(pool);
        Some(match line.has_bucket() {
            // All debts are in the store, so the result is negative only for a lease from before the limit
            // was lowered. Cap `with_lease`, since a replica may have read it under a later policy with a
            // larger pool.
            true if line.kind == ChargeKind::TokenBucket => {
                (with_lease.min(pool) + reserve - stored.cap).or_zero()
            }
            true => with_lease + reserve - stored.cap,
            // The store uses a lease of permits only as far as the pool has room for it.
            false => with_lease.min(pool) + reserve - stored.level - stored.in_use,
        })
    }

    /// The bucket's usage in all regions, if the region's store has counted `used_here`.
    pub fn used_everywhere(&self, used_here: Option<i64>) -> Option<i64> {
        Some(used_here?.saturating_add(self.used_elsewhere?))
    }

    /// The tokens that the region could get from the pool and other regions, as last read.
    pub fn reach(&self) -> Option<Reach> {
        self.reach_reading.map(|reading| reading.reach)
    }

    /// Like `reach`, but `None` if the reading is so old that a guess is better.
    pub fn recent_reach(&self) -> Option<Reach> {
        self.level.and(self.reach())
    }

    /// The reserves of other regions that nothing shows to be spent: see [`ReachDetails::unseen_reserves`].
    /// Without a reading of the pool, all of them are presumed unspent.
    pub fn unseen_reserves_elsewhere(&self, line: &Line<'_>) -> Tokens {
        let all = || (line.size() - line.share().burst - line.policy.pool_capacity).or_zero();
        self.reach().map_or_else(all, |reach| reach.details().unseen_reserves)
    }

    /// What to expect of a lease request for this line. One lease request that got nothing does not prove
    /// that the tokens are spent: the region that holds them may be slow to return them.
    pub fn lease(&self, line: &Line<'_>) -> ExpectedLease {
        let is_contested = line.waited == Waited::Outbid || self.least_claim.is_positive();
        ExpectedLease {
            time: self.lease_time,
            from_others: self.reach().map_or(Tokens::ZERO, |reach| reach.spare()),
            contested: self.contested(line),
            is_taken_by_others: line.was_refused() && (is_contested || self.reach_reading.is_none()),
        }
    }

    /// The tokens that the tenant's requests in other regions have asked for, and may yet leave unspent. A
    /// request leaves its tokens unspent only if another limit denies it, or if it could not wait. For a
    /// sliding limit, regions answer every demand for slots. So slots that are still contested after a wait
    /// are wanted by a request that waits elsewhere.
    fn contested(&self, line: &Line<'_>) -> Tokens {
        let ReachReading { reach, age, .. } = self.reach_reading.unwrap_or_default();
        let ReachDetails { contested, contested_since, .. } = reach.details();
        let waits = line.policy.wait() > self.lease_time;
        let has_waited = line.slides() && line.waited != Waited::Not && waits;
        let may_be_left = line.slides() || self.has_other_limits || !waits;
        let is_recent = contested_since + age <= self.lease_time + self.lease_time + REPORT_DELAY;
        if has_waited || is_recent && may_be_left { contested } else { Tokens::ZERO }
    }

    /// An upper bound on the tokens that waiting for leases can bring, if the store has `leased` this much
    /// capacity already. Unbounded without a recent reading of the pool.
    pub fn max_tokens_from_waiting(&self, leased: Tokens) -> Tokens {
        match self.reach_reading.filter(|reading| reading.age < READING_AGE_MAX) {
            Some(ReachReading { was_granted_nothing: true, reach, .. }) => {
                reach.moving(leased, self.last_request).or_zero()
            }
            Some(ReachReading { reach, age, .. }) => {
                reach.after(age).claiming(self.least_claim).max_obtainable_tokens(leased, self.last_request)
            }
            None => Tokens::MAX,
        }
    }
}
