//! The funds of a limit that the region has to itself: a `split` share, an override, the local bucket of a
//! region that is cut off, or the in-memory bucket of `on_store_failure: local`.
//!
//! A bucket's *funds* are its tokens, grouped by how surely a request can get them. The *store* is the
//! region's Redis, or its in-memory substitute. The *reserve* is the part of a limit that a region may spend
//! without a lease.

use super::funds::Funds;
use super::growth::{Growth, IdleBucket};
use super::view::{BucketLosses, View};
use crate::charge::ChargeKind;
use crate::line::{Line, StoreAnswer, TokenSource};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::lease_times::LEASE_MAX;

/// The funds of a token bucket without a pool.
pub fn of_bucket(line: &Line<'_>, stored: &StoreAnswer, view: &View) -> Funds {
    let funds = Funds::of_bucket(stored.level - line.owed, stored.rate, stored.cap);
    if line.terms.source == TokenSource::LocalBucket {
        return Funds { withheld: view.losses.lost_of_whole_limit, ..funds };
    }
    // After a change of the policy, the region gets its larger share once the other regions have given up
    // theirs.
    let largest_cost = line.policy.settled_cap().max(stored.cap);
    let moved = view.losses.part.map_or(Tokens::ZERO, |part| part.of_tokens(largest_cost));
    let lost = view.losses.lost_of_reserve;
    let coming =
        IdleBucket { level: funds.here, rate: line.policy.settled_share.shape().rate(), cap: largest_cost };
    Funds {
        largest_cost,
        withheld: (largest_cost - stored.cap + lost)
            .max(BucketLosses::with_missed_refill(line, moved.max(lost))),
        growth: if largest_cost > stored.cap { Growth::Rate(coming, LEASE_MAX) } else { Growth::Never },
        until_full: funds.until_full.filter(|_| largest_cost == stored.cap),
        ..funds
    }
}

/// The funds of a concurrency limit or a sliding limit in `split` mode. Also those of a sliding limit that is
/// decided in memory while the store is down.
pub fn of_count(line: &Line<'_>, stored: &StoreAnswer, view: &View, span: Micros) -> Funds {
    let (share, settled) = (line.policy.share.burst, line.policy.settled_share.burst);
    let is_lost = view.losses.is_within(span) && !line.policy.policy.counts_permits_later();
    let lost = if is_lost { share } else { view.losses.lost_of_reserve };
    Funds {
        here: stored.level,
        withheld: (lost + (settled - share).or_zero()).max(view.losses.lost_in_every_bucket(line)),
        largest_cost: share.max(settled),
        own_growth: stored.until_fits.into(),
        growth: Growth::After(span + span),
        reset: stored.next_free,
        ..Funds::default()
    }
}

/// The funds of an in-memory bucket while the store is down. The bucket knows only what was admitted during
/// the outage, which has `lasted` this long. Tokens that the store may have admitted before the outage count
/// as stranded.
pub fn of_local_buckets(line: &Line<'_>, stored: &StoreAnswer, lasted: Micros) -> Funds {
    let (share, none) = (line.share(), View::default());
    let span =
        line.policy.policy.slides_over().or(line.policy.count.map(|(_, span)| span)).unwrap_or_default();
    let (funds, kept_back) = match line.kind {
        ChargeKind::TokenBucket => {
            let kept_back = (stored.cap - stored.rate.during(lasted)).or_zero();
            (Funds::of_bucket(stored.level, stored.rate, stored.cap), kept_back)
        }
        ChargeKind::Quota(current) => {
            let left = current.window.end - current.now;
            (
                Funds { here: stored.level, growth: Growth::After(left), reset: left, ..Funds::default() },
                stored.cap,
            )
        }
        ChargeKind::Slots => (of_count(line, stored, &none, span), share.cap() - stored.cap),
        _ => (of_count(line, stored, &none, span), if lasted < span { share.burst } else { Tokens::ZERO }),
    };
    let whole = if line.policy.pooled { line.size() } else { share.cap() };
    let stranded = (kept_back + whole - share.cap()).or_zero();
    let growth = match line.kind {
        ChargeKind::TokenBucket => {
            let rate = if line.policy.pooled { line.policy.whole_shape().rate() } else { stored.rate };
            Growth::Rate(IdleBucket { level: funds.here + stranded, rate, cap: line.bound() }, Micros::ZERO)
        }
        // Slots that were taken before the outage free no later than the local bucket's own.
        ChargeKind::Slots => Growth::After(stored.until_empty.unwrap_or(span)),
        _ => funds.growth.clone(),
    };
    Funds {
        stranded,
        withheld: Tokens::ZERO,
        largest_cost: line.max_level().max(line.policy.settled_cap()),
        is_store_down: true,
        growth,
        ..funds
    }
}
