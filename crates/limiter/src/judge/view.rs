//! All that the region knows of a bucket beyond its store's answer.

use super::funds::ExpectedLease;
use crate::charge::ChargeKind;
use crate::line::{Line, Waited};
use quorate_pool::{LastRequest, Reach, ReachDetails, ReachReading, SlotProspect, UncoveredDebt};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::lease_times::LEASE_MAX;
use quorate_quota::policy::Fraction;

/// The oldest reading of the pool that may deny a request without a wait. Resets and refunds elsewhere go
/// unseen meanwhile.
const NEWS_AGE_MAX: Micros = Micros::millis(250);
/// The time that a region takes to report what its callers have left unspent, on top of two lease requests.
const REPORT_DELAY: Micros = Micros::millis(200);

/// What the region knows of a bucket beyond its store's answer: the pool, other regions' debts, and faults. A
/// request that is plainly admitted gets only the first fields, so that it stays off the pool's lock.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// No lease can come: the link to the pool is not up, or this bucket's lease requests are blocked.
    pub is_blocked: bool,
    /// The link to the pool is not up, so the region hears of no change to a customer.
    pub is_out_of_touch: bool,
    pub is_replica: bool,
    /// The pool's [level](Reach::level), or a recent copy of it.
    pub level: Option<Tokens>,
    /// The pool's level [with the region's lease](Reach::with_lease), apart from burst that is known to be
    /// [on its way without tokens](Reach::empty_on_its_way).
    pub with_lease: Option<Tokens>,
    /// The last copy of the pool's level, of any age, if the bucket's demand is tracked.
    pub old_level: Option<Tokens>,
    /// What the log has of the bucket's usage, apart from the count in the region's store.
    pub used_elsewhere: Option<i64>,
    /// The part of a quota's overdraft that the store has lost with its data. The tenant does not owe it.
    pub lost_overdraft: Tokens,

    /// The last reading of the tokens that the region could get, with its age. `None` while a member's pool
    /// is busy or lacks the limit, or if a replica has not heard of the bucket.
    pub news: Option<ReachReading>,
    /// The request meets other limits too, as the tenant's requests in other regions then probably do.
    pub is_stacked: bool,
    /// For a pooled sliding limit: the pool's forecast of when slots free, and the age of that forecast.
    pub prospect: Option<(SlotProspect, Micros)>,
    /// The largest allotment of a quota that the region could have, as the lease loop last read it.
    pub allottable: Option<Tokens>,
    pub last_request: LastRequest,
    /// Tokens that the pool has granted and the store has not installed.
    pub incoming: Tokens,
    /// The lease loop claims no tokens of other regions unless they have this many to spare.
    pub least_claim: Tokens,
    /// The level that the last request has left in the store, and the time since.
    pub last_level: Option<(Tokens, Micros)>,
    /// The usual time from a lease request to its lease.
    pub lease_time: Micros,
    /// What other regions owe beyond the pool.
    pub debt: Option<UncoveredDebt>,
    /// The current cluster time. After a wait, the time noted with the line's window is out of date.
    pub time: Option<Micros>,
    /// For how long the region has been cut off.
    pub cut_off_for: Micros,
    /// An outage is over, but a token bucket's pool has yet to make up for it.
    pub lacks_refill: bool,
    /// A refund that overflows a token bucket would reach the pool.
    pub passes_refunds: bool,
    /// For a pooled quota that has changed to `split`: the region's share of the next window.
    pub split_share: Option<Tokens>,
    pub losses: BucketLosses,
    /// Set if the local buckets have answered in place of the store: for how long they have served.
    pub fallback_for: Option<Micros>,
    /// The store is down, and the daemon may have started on an empty folder by mistake. So the limit may not
    /// be the customer's.
    pub may_lack_customer: bool,
}

/// What counts as spent because data was lost, or shares have moved.
#[derive(Clone, Copy, Debug, Default)]
pub struct BucketLosses {
    /// The part of the limit that even an unused bucket lacks. Set if any bucket of the policy may lack some.
    pub part: Option<Fraction>,
    /// The time since the region's store lost its data.
    pub age: Option<Micros>,
    /// What an unused bucket lacks: the region's own, and a token bucket with the whole limit.
    pub of_reserve: Tokens,
    pub of_whole: Tokens,
}

impl BucketLosses {
    /// What every bucket of the line's policy lacks.
    pub fn of_every_bucket(&self, line: &Line<'_>) -> Tokens {
        self.part.map_or(Tokens::ZERO, |part| part.of_tokens(line.reported_limit().cost_max()))
    }

    /// The tokens that a bucket in use lacks after a data loss or a move of shares: the `tokens` that an
    /// unused one lacks, plus the refill that it has missed meanwhile.
    pub fn with_missed_refill(line: &Line<'_>, tokens: Tokens) -> Tokens {
        let missed = line.policy.whole_shape().rate().during(LEASE_MAX);
        if tokens.is_positive() { tokens + missed } else { Tokens::ZERO }
    }

    /// Whether the store has lost its data within this `span`, and presumes its reserve to be in use.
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
        // A copy may be older than the region's lease. A quota's allotments can exceed its pool, by
        // corrections.
        let leased =
            line.stored().filter(|_| line.has_bucket() && line.window().is_none() && self.news.is_none());
        leased.map_or(level, |stored| {
            level.min((line.policy.pool_capacity + line.shape().cap - stored.cap).or_zero())
        })
    }

    /// Where one region serves: the tokens in the pool and on their way, beside the store's answer. They
    /// travel with their burst, so this follows from the lease that the store has seen. In doubt nothing is
    /// missing.
    pub fn outside_sole_store(&self, line: &Line<'_>) -> Option<Tokens> {
        let stored = line.stored().filter(|_| line.policy.is_sole && !self.is_blocked)?;
        let (pool, reserve) = (line.policy.pool_capacity, line.share().cap());
        // A token bucket's lease takes all empty burst along, and a replica's copy may be older than that.
        let is_outdated = self.is_replica
            && self.news.is_none()
            && line.kind == ChargeKind::TokenBucket
            && stored.cap > reserve;
        let with_lease = self.with_lease.filter(|_| !is_outdated).unwrap_or(pool);
        Some(match line.has_bucket() {
            // The store holds all debts, so only a lease from before a lowered limit exceeds the pool. A
            // replica's news may be of a later policy, with a larger pool.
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

    /// The last reach that is known.
    pub fn reach(&self) -> Option<Reach> {
        self.news.map(|news| news.reach)
    }

    /// The last reach, unless it is so old that a guess is better.
    pub fn recent_reach(&self) -> Option<Reach> {
        self.level.and(self.reach())
    }

    /// See [`ReachDetails::unseen_reserves`]. Without news they are presumed unspent, like the pool.
    pub fn unseen_reserves(&self, line: &Line<'_>) -> Tokens {
        let all = || (line.size() - line.share().burst - line.policy.pool_capacity).or_zero();
        self.reach().map_or_else(all, |reach| reach.details().unseen_reserves)
    }

    /// What to expect of a lease request for this line. One request that got nothing does not show that the
    /// tokens are spent: their holder may be slow to return them.
    pub fn lease(&self, line: &Line<'_>) -> ExpectedLease {
        let is_contested = line.waited == Waited::Outbid || self.least_claim.is_positive();
        ExpectedLease {
            time: self.lease_time,
            from_others: self.reach().map_or(Tokens::ZERO, |reach| reach.spare()),
            contested: self.contested(line),
            is_spoken_for: line.was_refused() && (is_contested || self.news.is_none()),
        }
    }

    /// The tokens that the tenant's requests in other regions may yet leave unspent. Holders of slots answer
    /// a claim, so what is in doubt after a wait is still being waited for there. A request that has got its
    /// tokens spends them, unless another limit denies it or it could not wait.
    fn contested(&self, line: &Line<'_>) -> Tokens {
        let ReachReading { reach, age, .. } = self.news.unwrap_or_default();
        let ReachDetails { contested, contested_since, .. } = reach.details();
        let waits = line.policy.wait() > self.lease_time;
        let has_waited = line.slides() && line.waited != Waited::Not && waits;
        let may_be_left = line.slides() || self.is_stacked || !waits;
        let is_recent = contested_since + age <= self.lease_time + self.lease_time + REPORT_DELAY;
        if has_waited || is_recent && may_be_left { contested } else { Tokens::ZERO }
    }

    /// The most that waiting may bring a store that has `leased` this much capacity. In doubt, anything.
    pub fn at_best(&self, leased: Tokens) -> Tokens {
        match self.news.filter(|news| news.age < NEWS_AGE_MAX) {
            Some(ReachReading { was_granted_nothing: true, reach, .. }) => {
                reach.moving(leased, self.last_request).or_zero()
            }
            Some(ReachReading { reach, age, .. }) => {
                reach.after(age).claiming(self.least_claim).at_best(leased, self.last_request)
            }
            None => Tokens::MAX,
        }
    }
}
