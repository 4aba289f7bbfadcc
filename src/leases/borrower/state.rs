//! The borrower's state, and the constants that several planners share.

use super::estimate::DemandEstimate;
use super::types::Situation;
use crate::quota::amount::{MICROS_PER_TOKEN, Micros, Rate, Tokens};

/// A level is low if demand exhausts it within this part of a lease request's round trip.
pub(super) const LOW_PERCENT: i64 = 150;
/// Headroom over the demand.
pub(super) const HEADROOM_PERCENT: i64 = 125;
/// The least time between two lease requests.
pub(super) const GAP_MIN: Micros = Micros::millis(200);
/// The longest backoff after lease requests that brought nothing.
pub(super) const GAP_MAX: Micros = Micros::seconds(2);
/// The least time between two evaluations of a bucket.
pub(super) const CHECK_GAP_MIN: Micros = Micros::millis(10);
/// How often a region checks whether it still needs its lease.
pub(super) const CHECK_INTERVAL: Micros = Micros::millis(250);
/// A lease request without an answer for this long, plus the backoff, is superseded.
pub(super) const ANSWER_TIMEOUT: Micros = Micros::millis(1_500);
/// The least age at which a lease request counts as lost: see [`BorrowerState::is_lost`].
const LOST_MIN: Micros = Micros::millis(500);
/// The longest that a region waits for pushes before it repeats a lease request.
const PUSHES_DUE_MAX: Micros = Micros::millis(500);
/// A bucket without demand, lease or lease request for this long may be forgotten.
pub(super) const IDLE: Micros = Micros::seconds(120);

/// The state of one bucket's borrower. Times are on the daemon's monotonic clock unless marked as store time.
#[derive(Clone, Debug)]
pub(super) struct BorrowerState {
    pub(super) demand: DemandEstimate,
    pub(super) lease: Option<HeldLease>,
    pub(super) in_flight: Option<InFlight>,
    /// The latest request's sequence number. It starts from the clock, so it keeps growing when a borrower is
    /// dropped and recreated.
    pub(super) seq: u64,
    pub(super) last_record: LastRecord,
    /// When the answer to the last lease request was read.
    pub(super) answered_at: Micros,
    /// The earliest time of the next evaluation.
    pub(super) next_check: Micros,
    /// The earliest time of the next lease request.
    pub(super) next_request: Micros,
    pub(super) last_request: Micros,
    /// The recent lease requests that skipped the spacing.
    pub(super) early_requests: u8,
    /// The wait before requesting more, which doubles while requests bring nothing. It never delays returning
    /// what other regions lack.
    pub(super) gap: Micros,
    /// Extends [`ANSWER_TIMEOUT`], and doubles while lease requests go unanswered.
    pub(super) backoff: Micros,
    /// The evaluation interval while the region holds a lease.
    pub(super) check_interval: Micros,
    pub(super) low_water: Tokens,
    /// Requests were waiting or denied at the last evaluation.
    pub(super) starved: bool,
    /// The bucket was starved, but it was too soon for another evaluation or lease request.
    pub(super) held_back: bool,
    /// It was too soon for the last evaluation, which may have missed that requests wait here or elsewhere.
    pub(super) check_skipped: bool,
    /// The last plan returned permits for another region.
    pub(super) yielded: bool,
    /// Upper bounds on the reserve rate that is lent and on the loan's end.
    pub(super) lent: Option<(Rate, Micros)>,
    /// When the bucket last had more than its waiting requests needed.
    pub(super) spare_at: Micros,
    /// When demand last needed the reserve.
    pub(super) reserve_used_at: Micros,
    /// At the last evaluation the pool would have granted tokens on demand rather than a rate.
    pub(super) on_demand: bool,
    /// Set from the lease request for a spike until the surplus is returned.
    pub(super) spike: Option<Box<Spike>>,
    /// At the last evaluation, a spike in another region had just taken the tokens that requests here wait
    /// for.
    pub(super) spike_elsewhere: bool,
    /// Refunded tokens to pass on to the pool.
    pub(super) refunded: Tokens,
    /// The lease is due for renewal whatever its age, because the daemon has started or is stopping.
    pub(super) must_renew: bool,
}

/// The lease that the region holds. For an allotment, `burst` is the unspent amount beyond the reserve.
#[derive(Clone, Copy, Debug)]
pub(super) struct HeldLease {
    pub(super) burst: Tokens,
    pub(super) rate: Rate,
    /// The authoritative end of the lease, in store time.
    pub(super) deadline: Micros,
    /// The end on the daemon's clock, for planning.
    pub(super) until: Micros,
}

impl HeldLease {
    /// A lease that an earlier daemon installed. Only the store knows its deadline, so the one here is in the
    /// past and can extend nothing.
    pub(super) fn inherited(burst: Tokens, rate: Rate, until: Micros) -> Self {
        Self { burst, rate, deadline: Micros::ZERO, until }
    }
}

/// An unanswered lease request, kept until a newer one supersedes it.
///
/// Without it the borrower would accept a late push of the previous record. The pool may by then have granted
/// to others what this request gave up.
#[derive(Clone, Copy, Debug)]
pub(super) struct InFlight {
    pub(super) sent: SentAt,
    pub(super) seq: u64,
    /// The request certainly never takes effect, so no answer is expected.
    pub(super) void: bool,
    /// The request returns everything and wants nothing, so new demand need not wait for its answer.
    pub(super) returns_all: bool,
    /// The requested burst.
    pub(super) want: Tokens,
    /// The request wants no more than the region holds, so an empty answer is no reason to back off.
    pub(super) wants_no_more: bool,
}

/// The daemon's and the store's clock before a lease request was first sent.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SentAt {
    pub(super) mono: Micros,
    pub(super) store: Micros,
}

/// The lease record that the borrower read last.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LastRecord {
    pub(super) seq: u64,
    pub(super) push: u32,
    pub(super) granted: Tokens,
    pub(super) sent: SentAt,
}

/// A spike for which the region has requested a lease.
#[derive(Clone, Copy, Debug)]
pub(super) struct Spike {
    /// When the region sent the lease request. `queued` is the cost that was waiting then.
    pub(super) requested_at: Micros,
    pub(super) queued: Tokens,
    /// The cost of all requests in the spike.
    pub(super) total: Tokens,
    /// When the last request arrived.
    pub(super) last: Micros,
    /// The cost and time of the latest denials.
    pub(super) denied: (Tokens, Micros),
    /// The demand before the spike.
    pub(super) rate_before: Rate,
}

impl Spike {
    pub(super) fn new(s: &Situation<'_>, rate_before: Rate) -> Self {
        Self {
            requested_at: s.now,
            queued: s.queued,
            total: s.queued,
            last: s.now,
            denied: (s.denied, s.now),
            rate_before,
        }
    }

    pub(super) fn add(&mut self, now: Micros, offered: Tokens) {
        if offered.is_positive() {
            self.total += offered;
            self.last = now;
        }
    }
}

impl BorrowerState {
    /// A borrower without lease or demand.
    pub(super) fn new(now: Micros) -> Self {
        let seq = u64::try_from(now.0).unwrap_or(0);
        Self {
            demand: DemandEstimate::new(now),
            lease: None,
            in_flight: None,
            seq,
            last_record: LastRecord { seq, ..LastRecord::default() },
            answered_at: now,
            next_check: now,
            next_request: now,
            last_request: now,
            early_requests: 0,
            gap: Micros::ZERO,
            backoff: Micros::ZERO,
            check_interval: CHECK_INTERVAL,
            low_water: Tokens::MAX,
            starved: false,
            held_back: false,
            check_skipped: false,
            yielded: false,
            lent: None,
            spare_at: now,
            reserve_used_at: Micros(i64::MIN),
            on_demand: false,
            spike: None,
            spike_elsewhere: false,
            refunded: Tokens::ZERO,
            must_renew: false,
        }
    }

    pub(super) fn restart(&mut self, now: Micros) {
        let seq = self.seq;
        *self = Self {
            demand: self.demand,
            lent: self.lent,
            reserve_used_at: self.reserve_used_at,
            ..Self::new(now)
        };
        self.seq = self.seq.max(seq);
        self.last_record.seq = self.seq;
    }

    pub(super) fn next_seq(&self) -> u64 {
        self.seq.saturating_add(1)
    }

    pub(super) fn is_in_flight(&self) -> bool {
        self.in_flight.is_some_and(|in_flight| !in_flight.void)
    }

    /// The lease, unless it has expired.
    pub(super) fn live_lease(&self, now: Micros) -> Option<HeldLease> {
        self.lease.filter(|lease| lease.until > now)
    }

    /// Whether the backoff after lease requests that brought nothing has passed.
    pub(super) fn may_request_more(&self, now: Micros) -> bool {
        now >= self.last_request + self.gap
    }

    /// Whether other regions may still respond to the last lease request. A new one would void their pushes.
    pub(super) fn awaits_pushes(&self, s: &Situation<'_>) -> bool {
        s.now < self.last_request + (s.rtt + s.rtt + s.rtt).min(PUSHES_DUE_MAX)
    }

    pub(super) fn awaits_answer(&self, now: Micros) -> bool {
        self.in_flight.is_some_and(|in_flight| {
            let moot = in_flight.void || in_flight.returns_all && self.starved;
            !moot && now < in_flight.sent.mono + ANSWER_TIMEOUT + self.backoff
        })
    }

    /// Whether the local pool has applied an entry that the request in flight should have preceded.
    /// After a partition this retries without waiting for the timeout.
    pub(super) fn is_lost(&self, s: &Situation<'_>) -> bool {
        let applied_at = s.now - s.stamp_age;
        self.in_flight
            .is_some_and(|in_flight| applied_at - in_flight.sent.mono > LOST_MIN.max(s.rtt + s.rtt + s.rtt))
    }

    /// A lease is renewed halfway through.
    pub(super) fn renew_at(&self, lease: &HeldLease) -> Micros {
        let from = self.last_record.sent.mono;
        from + (lease.until - from).mul_div(1, 2)
    }

    /// The largest cost of one request.
    pub(super) fn largest_cost(&self, s: &Situation<'_>) -> Tokens {
        self.demand.largest().max(s.queued_max).max(Tokens(MICROS_PER_TOKEN))
    }

    /// The reserve rate that is not lent.
    pub(super) fn reserve_rate(&self, s: &Situation<'_>) -> Rate {
        (s.share.rate - self.lent(s.now)).or_zero()
    }

    pub(super) fn lent(&self, now: Micros) -> Rate {
        self.lent.filter(|(_, until)| *until > now).map_or(Rate::ZERO, |(rate, _)| rate)
    }
}
