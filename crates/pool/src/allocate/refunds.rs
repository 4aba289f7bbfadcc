//! Places refunded tokens that do not fit into their region's part of a token bucket.
//!
//! A charge empties some of the bucket's burst. By the time of its refund, that empty burst may be in the
//! pool or in any region's lease. So the pool takes the tokens that it can hold, and grants the rest to the
//! leases without adding burst. A region's Redis drops what exceeds its capacity, so a wrong guess at its
//! room cannot exceed the limit.

use crate::capacity::PoolCapacity;
use crate::entry::{
    LEVEL_ON_PARTITION, LEVEL_ORDERED_CORRECTIONS, LEVEL_REFUNDS_PAY_DEBTS, LeaseRequest, RegionId,
};
use crate::ledger::{Ledger, PendingCorrection, Released, RequestingRegion};
use crate::query::views;
use crate::record::LeaseRecord;
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::{Micros, Tokens};

/// Refunded tokens go only to regions whose last lease request is younger than this. A region installs no
/// grant later than a minute after its request, and the grant needs time to travel.
const GRANT_INSTALL_DEADLINE: Micros = Micros::seconds(55);

/// The tokens to refund with this lease request. They are the request's own `refund`, plus earlier refunds
/// that were granted to the region and that it has not read. The request's own refund is dropped if the
/// region has yet to apply an operator's correction, which replaces it.
pub(super) fn due(
    capacity: &PoolCapacity<'_>,
    refund: Tokens,
    sender: RequestingRegion,
    released: Released,
) -> Tokens {
    let is_replaced =
        sender.correction != PendingCorrection::None && capacity.feature_level >= LEVEL_ORDERED_CORRECTIONS;
    let own = if is_replaced { Tokens::ZERO } else { refund.or_zero() };
    own + if refunds_go_to_leases(capacity.feature_level) { released.kept } else { Tokens::ZERO }
}

/// Whether refunds that do not fit in the pool are granted to leases.
pub(crate) fn refunds_go_to_leases(feature_level: u32) -> bool {
    feature_level >= LEVEL_ON_PARTITION && !planted(Bug::RefundOnlyToPool)
}

/// Adds as much of `refund` to the pool as fits. Returns the rest, which goes to the leases.
pub(super) fn add_to_pool(capacity: &PoolCapacity<'_>, ledger: &mut Ledger, refund: Tokens) -> Tokens {
    let offered = ledger.level.tokens + refund;
    ledger.level.tokens = offered;
    ledger.clip(capacity);
    if ledger.frozen || !refunds_go_to_leases(capacity.feature_level) {
        return Tokens::ZERO;
    }
    (offered - ledger.level.tokens).min(refund)
}

/// Grants the refunded tokens that the pool had no room for (`left`) to the regions' leases, normally first
/// to the region that sent `request`. Adds the receiving regions to `served`.
pub(super) fn add_to_leases(
    capacity: &PoolCapacity<'_>,
    ledger: &mut Ledger,
    request: &LeaseRequest,
    mut left: Tokens,
    served: &mut Vec<RegionId>,
) {
    if !left.is_positive() {
        return;
    }
    let own = ledger.record(request.region).map(|r| (r.region, r.burst - r.granted - request.level));
    let others = ledger.records.iter().filter(|r| r.region != request.region);
    let mut rooms: Vec<_> =
        own.into_iter().chain(others.map(|r| (r.region, room(capacity, ledger, r)))).collect();
    // Serve the requester last if requests wait there: its level counts them as served, but they free room in
    // its bucket only after the lease is installed.
    rooms.sort_by_key(|(region, _)| *region == request.region && request.shortfall.is_positive());
    for (region, room) in rooms {
        let tokens = room.min(left);
        if !tokens.is_positive() {
            continue;
        }
        let Some(record) = ledger.record_mut(region) else { continue };
        record.granted += tokens;
        record.set_stated_balance((record.stated_balance() + tokens).min(record.burst));
        record.need.meet(tokens);
        left -= tokens;
        if !served.contains(&region) {
            record.push = record.push.saturating_add(1);
            served.push(region);
        }
    }
}

/// How many refunded tokens another region's lease probably has room for.
pub(crate) fn room(capacity: &PoolCapacity<'_>, ledger: &Ledger, record: &LeaseRecord) -> Tokens {
    if record.tied_incarnation().is_none() || ledger.at - record.requested_at >= GRANT_INSTALL_DEADLINE {
        return Tokens::ZERO;
    }
    if capacity.feature_level < LEVEL_REFUNDS_PAY_DEBTS {
        return record.burst - views::spare_after(ledger, record, Tokens::ZERO);
    }
    record.burst - views::spare(ledger, record) + record.debt_at(ledger.at, capacity).0
}
