//! How long liveness, leases and permits last.

use super::amount::Micros;

/// How long one renewal keeps a region live, unless the cluster is set otherwise.
pub const LIVENESS_DEFAULT: Micros = Micros::seconds(12);
/// The shortest liveness that outlasts an election.
pub const LIVENESS_MIN: Micros = Micros::seconds(8);
/// A region renews this many times within one length of its liveness.
pub const RENEWALS: i64 = 6;
/// A region counts as away once its renewal is overdue by this much. If its daemon is running, it has noticed
/// by then that it is cut off.
pub const AWAY_AFTER: Micros = Micros::millis(1_500);
/// The least time that a policy change takes to settle.
pub const LEASE_MIN: Micros = Micros::seconds(10);
/// The furthest that the deadline of a region, or of a lease of tokens, lies ahead.
pub const LEASE_MAX: Micros = Micros::seconds(60);
/// A store uses the kept parts of its leases for this long after its region's deadline: an hour, even if its
/// clock is fast.
pub const KEPT_IN_STORE: Micros = Micros::seconds(61 * 60);
/// The pool counts a region's kept lease parts for this long after its deadline. That outlasts
/// `KEPT_IN_STORE` even if the store's clock is slow.
pub const KEPT_IN_POOL: Micros = Micros::seconds(62 * 60);
/// A region returns a lease that has needed no lease request for this long.
pub const IDLE_LEASE_MAX: Micros = Micros::seconds(6 * 3_600);
/// A store drops a lease this long after its last install, so that every key expires.
pub const STORED_LEASE_MAX: Micros = Micros::seconds(12 * 3_600);
/// With `on_partition: local`, a region decides alone for at least this long after the leader answers again.
pub const REJOIN_WITHIN: Micros = Micros::seconds(2);
/// The longest that a region keeps deciding alone after a partition, for a token bucket whose pool has yet to
/// refill.
pub const CATCH_UP_MAX: Micros = Micros::seconds(60);
/// How long a region without callers keeps a lease that is emptier or fuller than the rest of its token
/// bucket. The bucket may lose refill meanwhile.
pub const UNEVEN_FOR: Micros = Micros::seconds(2);
/// A lease that is emptier or fuller than the rest of its bucket by less than one request is kept beyond
/// `UNEVEN_FOR`. That tolerance is clamped to these percentages of the pool.
pub const UNEVEN_PERCENT: (i64, i64) = (2, 10);
/// A bucket without requests for this long is idle.
pub const IDLE_AFTER: Micros = Micros::seconds(5);
/// Regions take turns with a token bucket only if it refills a request within this time. With a slower
/// refill, a lease would be returned as idle before it could admit a request.
pub const TURNS_WITHIN: Micros = IDLE_AFTER;
/// The longest that the lease loop sleeps.
pub const LOOP_PAUSE_MAX: Micros = Micros::millis(500);
/// How often a member publishes to its replicas.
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

/// The length of a lease of permits. It differs for each `ttl`, so changing the `ttl` changes the limit's
/// division.
#[must_use]
pub const fn permit_lease_length(ttl: Micros) -> Micros {
    Micros(stored_ttl(ttl).0.saturating_mul(21).div_euclid(10).saturating_add(Micros::seconds(8).0))
}
