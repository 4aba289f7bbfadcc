//! How long leases and permits (concurrency slots) last, and related timeouts.
//!
//! All of a region's token bucket leases share one deadline, its *liveness*, which the region renews through
//! Raft. The *kept part* of a lease outlasts that deadline, under `on_partition: keep`. The *store* is the
//! region's Redis, or memory.

use super::amount::Micros;

/// How far ahead one renewal puts a region's lease deadline, unless the cluster is configured otherwise.
pub const LIVENESS_DEFAULT: Micros = Micros::seconds(12);
/// The shortest lease deadline that outlasts a Raft election.
pub const LIVENESS_MIN: Micros = Micros::seconds(8);
/// How many times a region renews its lease deadline within the period that one renewal grants.
pub const RENEWALS_PER_LIVENESS: i64 = 6;
/// A region counts as away once its renewal is overdue by this much. If its daemon is running, it has noticed
/// by then that it is cut off.
pub const AWAY_AFTER: Micros = Micros::millis(1_500);
/// The shortest length of a lease, and so the least time that a policy change takes to settle.
pub const LEASE_MIN: Micros = Micros::seconds(10);
/// The furthest ahead that a region's lease deadline, or the end of a single lease of tokens, may lie.
pub const LEASE_MAX: Micros = Micros::seconds(60);
/// How long after its lease deadline a cut-off region's store still uses the kept parts of its leases. That
/// is a full hour even if the store's clock is fast.
pub const KEPT_IN_STORE: Micros = Micros::seconds(61 * 60);
/// The pool counts a region's kept lease parts for this long after its deadline. That outlasts
/// `KEPT_IN_STORE` even if the store's clock is slow.
pub const KEPT_IN_POOL: Micros = Micros::seconds(62 * 60);
/// A region returns a lease that has needed no lease request for this long.
pub const IDLE_LEASE_MAX: Micros = Micros::seconds(6 * 3_600);
/// A store drops a lease this long after its last install, so that every key expires.
pub const STORED_LEASE_MAX: Micros = Micros::seconds(12 * 3_600);
/// With `on_partition: local`, a region that was cut off goes on deciding without the pool for at least this
/// long after the Raft leader answers again.
pub const REJOIN_WITHIN: Micros = Micros::seconds(2);
/// The longest that a region keeps deciding alone after a partition, for a token bucket whose pool has yet to
/// refill.
pub const CATCH_UP_MAX: Micros = Micros::seconds(60);
/// How long a region without requests keeps a lease that is emptier or fuller, in proportion, than the rest
/// of the token bucket in the pool and other regions. The bucket may lose refill meanwhile.
pub const LEASE_IMBALANCE_TIME_MAX: Micros = Micros::seconds(2);
/// The lower and upper bound, in percent of the pool, on the imbalance that a lease may keep beyond
/// `LEASE_IMBALANCE_TIME_MAX`. Within these bounds, a lease may be emptier or fuller than the rest of its
/// bucket by less than one request's cost.
pub const LEASE_IMBALANCE_PERCENT: (i64, i64) = (2, 10);
/// A bucket without requests for this long is idle.
pub const IDLE_AFTER: Micros = Micros::seconds(5);
/// Regions take turns holding a token bucket's lease only if the bucket refills one request's cost within
/// this time. With a slower refill, a lease would be returned as idle before it could admit a request.
pub const TURN_TAKING_REFILL_MAX: Micros = IDLE_AFTER;
/// The longest sleep of the lease loop: the task that requests and returns a region's leases.
pub const LOOP_PAUSE_MAX: Micros = Micros::millis(500);
/// How often a region's main daemon (its member) publishes its state to the region's other daemons
/// (replicas).
pub const PUBLISH_EVERY: Micros = Micros::seconds(1);
/// The longest `ttl` of strict permits. Their leases last a little more than twice as long.
pub const LEASED_TTL_MAX: Micros = Micros::seconds(300);
/// The longest lease of permits.
pub const PERMIT_LEASE_MAX: Micros = permit_lease_length(LEASED_TTL_MAX);

/// How long a store keeps a permit that it reports to last `ttl`. The extra 3% covers the drift of the
/// store's and the holder's clocks.
#[must_use]
pub const fn stored_ttl(ttl: Micros) -> Micros {
    Micros(ttl.0.saturating_mul(103).div_euclid(100))
}

/// The inverse of [`stored_ttl`].
#[must_use]
pub fn reported_ttl(lifetime: Micros) -> Micros {
    lifetime.mul_div(100, 103)
}

/// How long a lease of permits with this `ttl` lasts: a little over twice the `ttl`, plus 8 seconds. The
/// length is part of how a limit is divided among regions, so a new `ttl` counts as a new division.
#[must_use]
pub const fn permit_lease_length(ttl: Micros) -> Micros {
    Micros(stored_ttl(ttl).0.saturating_mul(21).div_euclid(10).saturating_add(Micros::seconds(8).0))
}
