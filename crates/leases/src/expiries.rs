//! Asks the store how many leased permits (concurrency slots) are still in use, once callers have stopped.
//! Permits expire without any event, and other regions count on those that this region reports as unused.

use super::borrowed::Borrowed;
use super::spec::BucketSpecs;
use quorate_clock as clock;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::counted::{Allowance, CountAction, CountKind};
use quorate_raft::Log;
use quorate_region::Region;
use quorate_region::pace::{RETRY_INTERVAL, ROUND_MAX};
use quorate_store::{Charge, ChargeOutcome, CountCharge, RegionStore, StoreError, Take, Taken};
use tokio::task::JoinSet;

/// The least time from a caller's request, or from the last count of permits in use, to the next count.
pub(super) const READ_AFTER: Micros = Micros::seconds(2);

/// The store calls in flight that count a bucket's permits in use. They run in the background, so that no
/// other bucket waits for them.
#[derive(Default)]
pub(super) struct ExpiryReadings(JoinSet<ExpiryReading>);

/// The store's answer for one bucket.
pub(super) struct ExpiryReading {
    bucket: BucketId,
    /// The last known level before the call, and its time.
    level_before: (Tokens, Micros),
    taken: Result<Taken, StoreError>,
}

impl ExpiryReadings {
    /// Takes the buckets in which a permit may have expired out of `due`, and reads them in the background.
    /// They are due again afterwards.
    pub(super) fn start_readings(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        borrowed: &mut Borrowed,
        due: &mut Vec<BucketId>,
        now: Micros,
    ) {
        if !region.is_attached() {
            return;
        }
        let specs = BucketSpecs::new(region);
        let mut begin = |bucket: BucketId| {
            let tracked = borrowed.get_mut(&bucket).filter(|tracked| tracked.demand.is_permits())?;
            let is_due = tracked.read_permits_at <= now && tracked.borrower.has_timed_lease(now);
            let allowance =
                (is_due && self.0.len() < ROUND_MAX).then(|| specs.of(&tracked.demand))??.permits?;
            let (store, level_before) = (region.store().clone(), tracked.demand.level());
            tracked.read_permits_at = now + READ_AFTER;
            self.0.spawn(async move {
                ExpiryReading {
                    bucket,
                    level_before,
                    taken: store.take(permit_count_call(bucket, allowance)).await,
                }
            });
            borrowed.reschedule(bucket, now + RETRY_INTERVAL, now);
            Some(())
        };
        due.retain(|bucket| begin(*bucket).is_none());
    }

    /// The next reading to finish, or `None` at once if there is none.
    pub(super) async fn next(&mut self) -> Option<ExpiryReading> {
        self.0.join_next().await?.ok()
    }

    /// A reading that has finished already.
    pub(super) fn try_next(&mut self) -> Option<ExpiryReading> {
        self.0.try_join_next()?.ok()
    }
}

impl ExpiryReading {
    /// Records the number of free permits as the bucket's level, unless a caller or a lease request has
    /// meanwhile recorded a level that may be newer.
    pub(super) fn note(self, borrowed: &mut Borrowed) {
        let now = clock::now();
        borrowed.wake(self.bucket, now);
        let tracked =
            borrowed.get_mut(&self.bucket).filter(|tracked| tracked.demand.level() == self.level_before);
        let (Some(tracked), Ok(taken)) = (tracked, self.taken) else { return };
        let Some(count) = taken.outcomes.first().and_then(ChargeOutcome::as_count) else { return };
        tracked.note_level((Tokens::whole(count.remaining), taken.now), self.level_before);
        tracked.read_permits_at =
            if count.reset.is_positive() { now + count.reset.max(READ_AFTER) } else { Micros::MAX };
    }
}

/// The store call that counts a bucket's permits without taking any.
fn permit_count_call(bucket: BucketId, allowance: Allowance) -> Take {
    let (kind, action, cost) = (CountKind::Permits, CountAction::Count, Tokens::ZERO);
    let charge = CountCharge { bucket, kind, allowance, cost, action, enforce: false, debt_max: None };
    Take::of([Charge::Count(charge)])
}
