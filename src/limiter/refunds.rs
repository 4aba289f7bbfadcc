//! What becomes of the part of a refund that the region's bucket has no room for.

use super::charge::PendingCharge;
use super::shared::Core;
use crate::quota::amount::Tokens;
use crate::store::TakenCharge;

/// Whether the lease loop passes it on. A quota's bucket has room for all that the region has charged.
pub(super) fn goes_to_pool(core: &Core, pending: &PendingCharge<'_>) -> bool {
    pending.is_pooled() && pending.window().is_none() && !pending.slides() && !core.pool().is_partitioned()
}

/// What a refund has paid of a quota's debt, or freed of slots. The lease loop must hear of that by itself:
/// the new level may lose a race against an install's, and other regions would go on denying.
pub(super) fn paid_debt(pending: &PendingCharge<'_>, result: &TakenCharge) -> Tokens {
    if pending.slides() {
        return -pending.charge.cost - result.slots.not_refunded;
    }
    let owed = pending.policy.share.overdraft - (result.level + pending.charge.cost);
    if pending.window().is_some() { owed.min(-pending.charge.cost).or_zero() } else { Tokens::ZERO }
}

/// The whole tokens of a refund that have no room anywhere.
pub(super) fn not_refunded(core: &Core, pending: &PendingCharge<'_>, result: &TakenCharge) -> u64 {
    let overflow = (result.level - result.stored_level()).min(-pending.charge.cost);
    if !overflow.is_positive() {
        return 0;
    }
    u64::try_from(pending.scale().count(overflow - room_elsewhere(core, pending, result))).unwrap_or(0)
}

fn room_elsewhere(core: &Core, pending: &PendingCharge<'_>, result: &TakenCharge) -> Tokens {
    let Some(demand) = &pending.demand else { return Tokens::ZERO };
    if !goes_to_pool(core, pending) {
        return Tokens::ZERO;
    }
    let leased = result.cap - pending.shape().cap;
    match core.pool().reach(pending.policy.id, pending.bucket(), None) {
        Some(reach) => reach.room(leased, demand.last_request()),
        None => (pending.policy.pool_capacity - leased - demand.pool_level()).or_zero(),
    }
}
