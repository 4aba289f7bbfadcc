//! Reads how many leased permits are still in use once callers have stopped. Permits expire without a word,
//! and other regions count on those that a region reports as spare.

use super::borrowed::Borrowed;
use super::region::Region;
use super::spec::Specs;
use crate::quota::amount::{Micros, Tokens};
use crate::quota::bucket::BucketId;
use crate::quota::counted::{Allowance, CountAction, CountKind};
use crate::raft::Log;
use crate::store::{Charge, ChargeOutcome, CountCharge, RegionStore, Take};

/// The least time from a request, or from a reading, to the next reading.
pub(super) const READ_AFTER: Micros = Micros::seconds(2);

/// Reads those of the `due` buckets in which a permit may have expired.
pub(super) async fn read(
    region: &Region<impl Log, impl RegionStore>,
    borrowed: &mut Borrowed,
    due: &[BucketId],
    now: Micros,
) {
    let specs = Specs::new(region);
    let reading = |&bucket: &BucketId| {
        let tracked = borrowed.get(&bucket).filter(|tracked| tracked.demand.is_permits())?;
        let is_due = tracked.expires_at <= now && tracked.borrower.has_timed_lease(now);
        let allowance = is_due.then(|| specs.of(&tracked.demand))??.permits?;
        let (take, known) = (count_of(bucket, allowance), tracked.demand.level());
        Some(async move { (bucket, known, region.store().take(take).await) })
    };
    let readings: Vec<_> = due.iter().filter(|_| region.is_attached()).filter_map(reading).collect();
    for (bucket, known, taken) in futures::future::join_all(readings).await {
        let Some(tracked) = borrowed.get_mut(&bucket) else { continue };
        tracked.expires_at = now + READ_AFTER;
        let Ok(taken) = taken else { continue };
        let Some(count) = taken.outcomes.first().and_then(ChargeOutcome::as_count) else { continue };
        tracked.note_level((Tokens::whole(count.remaining), taken.now), known);
        tracked.expires_at =
            if count.reset.is_positive() { now + count.reset.max(READ_AFTER) } else { Micros::MAX };
    }
}

fn count_of(bucket: BucketId, allowance: Allowance) -> Take {
    let (kind, action, cost) = (CountKind::Permits, CountAction::Count, Tokens::ZERO);
    let charge = CountCharge { bucket, kind, allowance, cost, action, enforce: false, debt_max: None };
    Take::of([Charge::Count(charge)])
}
