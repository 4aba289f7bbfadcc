//! Counted limits: their part of the suite for every store.

use super::support::*;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{AbsentBucket, BucketId, Lease, LeaseEnd, ReserveShape};
use quorate_quota::counted::{Allowance, CountAction, CountKind, CountOutcome, LeasedPermits, PermitId};
use quorate_store::resend::takes_for_resending;
use quorate_store::{
    AnyStore, Charge, ChargeOutcome, CountCharge, Install, KeptLease, Prepare, Store, StoreError, Take,
    TakeCharge, Taken,
};
use std::cell::Cell;

/// A bucket of a counted limit.
#[derive(Clone, Copy)]
pub struct Count {
    id: BucketId,
    pub kind: CountKind,
    allowance: Allowance,
}

pub fn count(id: u8, kind: CountKind, limit: i64, span_ms: i64) -> Count {
    let allowance = Allowance { limit, span: Micros::millis(span_ms), ..Allowance::default() };
    Count { id: BucketId([id; 16]), kind, allowance }
}

impl Count {
    fn charge(&self, cost: i64, act: CountAction) -> CountCharge {
        let Self { id, kind, allowance } = *self;
        CountCharge {
            bucket: id,
            kind,
            allowance,
            cost: Tokens::whole(cost),
            action: act,
            enforce: true,
            debt_max: None,
        }
    }

    pub async fn act<S: Store>(
        &self,
        store: &S,
        cost: i64,
        act: CountAction,
    ) -> Result<CountOutcome, StoreError> {
        let take = Take::of([Charge::Count(self.charge(cost, act))]);
        let taken = store.take(take).await?;
        assert_eq!(taken.allowed, taken.outcomes[0].fits());
        Ok(taken.outcomes[0].as_count().unwrap())
    }

    /// Counts a cost. Returns whether it fitted, and how much is left.
    pub async fn take<S: Store>(&self, store: &S, cost: i64) -> (bool, i64) {
        let outcome = self.act(store, cost, CountAction::Count).await.unwrap();
        (outcome.fits, outcome.remaining)
    }
}

pub fn permit(n: u8) -> PermitId {
    PermitId([n; 16])
}

/// The checks for a store that is marked full.
pub async fn suite(store: &AnyStore) {
    charges_reads_and_refunds(store).await;
    permits(store).await;
    leased_permits(store).await;
    permits_that_are_sent_again_keep_their_lifetimes(store).await;
    mixed_requests_are_all_or_none(store).await;
    log_expires_on_the_store_clock(store).await;
    concurrent_requests_get_exactly_the_limit(store).await;
}

/// The check for a store that is not yet marked full.
pub async fn unmarked_store_counts_everything_as_used(store: &AnyStore) {
    for (id, kind) in [(60, CountKind::Counters), (61, CountKind::Log), (62, CountKind::Permits)] {
        let c = count(id, kind, 5, 3_600_000);
        let outcome = c.act(store, 1, CountAction::Acquire(permit(1))).await.unwrap();
        let (wait, span) = (outcome.wait.unwrap(), c.allowance.span);
        assert_eq!((outcome.fits, outcome.remaining), (false, 0), "{kind:?}");
        assert!(wait > span - Micros::seconds(60) && wait <= span, "{kind:?}: the wait is one span");
        assert_eq!(c.take(store, -3).await, (true, 0), "there is nothing to refund");
    }
}

async fn charges_reads_and_refunds(store: &AnyStore) {
    for (id, kind) in [(220, CountKind::Counters), (221, CountKind::Log)] {
        let c = count(id, kind, 5, 3_600_000);
        assert_eq!(
            c.act(store, 6, CountAction::Count).await.unwrap().wait,
            None,
            "a cost above the limit never fits"
        );
        assert_eq!(c.take(store, 3).await, (true, 2));
        assert_eq!(c.take(store, 0).await, (true, 2));
        let denied = c.act(store, 3, CountAction::Count).await.unwrap();
        assert!(!denied.fits && denied.remaining == 2 && denied.wait > Some(Micros::ZERO));
        assert_eq!(c.take(store, 2).await, (true, 0));
        assert_eq!(c.take(store, -1).await, (true, 1));
        assert_eq!(c.take(store, -100).await, (true, 5));
        assert_eq!(c.take(store, 5).await, (true, 0));
        // A policy change keeps the count.
        let raised = Count { allowance: Allowance { limit: 8, ..c.allowance }, ..c };
        assert_eq!(raised.take(store, 4).await, (false, 3), "a raise adds the difference");
        assert_eq!(raised.take(store, 3).await, (true, 0));
        let denied = raised.act(store, 6, CountAction::Count).await.unwrap();
        assert!(!denied.fits && denied.wait > Some(Micros::ZERO), "waits for several entries to expire");
        assert_eq!(c.take(store, 1).await, (false, -3));
        assert_eq!(c.take(store, 0).await, (false, -3), "in debt even a zero cost is denied");
        let held = Count {
            allowance: Allowance { limit: 20, capped_until: Micros(i64::MAX >> 12), cap: 9, ..c.allowance },
            ..c
        };
        assert_eq!(held.take(store, 2).await, (false, 1), "the temporary cap applies");
        let (_, contained) = store.contains(vec![c.id, BucketId([243; 16])]).await.unwrap();
        assert_eq!(contained, [true, false]);
    }
}

/// The region has a reserve of two permits, and leases more.
async fn leased_permits(store: &AnyStore) {
    let own = count(227, CountKind::Permits, 2, 60_000);
    let c = Count { allowance: Allowance { leased: Some(LeasedPermits::default()), ..own.allowance }, ..own };
    let act = async |cost, act| {
        let outcome = c.act(store, cost, act).await.unwrap();
        (outcome.fits, outcome.remaining, outcome.lifetime)
    };
    let prepare = async |seq, hold| {
        let request = Prepare {
            bucket: c.id,
            shape: ReserveShape::default(),
            initial: AbsentBucket::Full,
            seq,
            keep: KeptLease::Permits { allowance: c.allowance, permits: Tokens::whole(hold) },
        };
        let (now, prepared) = store.prepare(vec![request]).await.unwrap();
        (now, prepared[0].level.floor(), prepared[0].burst.floor())
    };
    let install = async |seq, burst, deadline| {
        let lease =
            Lease { seq, burst: Tokens::whole(burst), end: LeaseEnd::At(deadline), ..Lease::default() };
        let shape = ReserveShape::default();
        let install =
            Install { bucket: c.id, shape, initial: AbsentBucket::Full, lease, permits: Some(c.allowance) };
        store.install(vec![install]).await.unwrap()[0].floor()
    };
    let (span, none) = (c.allowance.span, Micros::ZERO);
    assert_eq!(act(3, CountAction::Acquire(permit(1))).await, (false, 2, none));
    assert_eq!(act(1, CountAction::Acquire(permit(1))).await, (true, 1, span), "from the reserve");
    let (now, left, held) = prepare(1, 0).await;
    assert_eq!((left, held), (1, 0));
    let deadline = now + Micros::seconds(40);
    assert_eq!(install(1, 3, deadline).await, 4);
    let (_, _, lifetime) = act(2, CountAction::Acquire(permit(2))).await;
    assert!(
        lifetime <= deadline - now && lifetime > Micros::seconds(10),
        "ends with the lease: {lifetime:?}"
    );
    assert_eq!(
        act(1, CountAction::Acquire(permit(3))).await,
        (true, 1, span),
        "two permits may outlast the lease"
    );
    let (fits, left, lifetime) = act(2, CountAction::Renew(permit(2))).await;
    assert!(fits && left == 1 && lifetime <= deadline - now);
    assert_eq!(act(1, CountAction::Renew(permit(1))).await, (true, 1, span));
    // Shrinking the lease to zero keeps the permits that callers hold.
    let (_, left, held) = prepare(2, 0).await;
    assert_eq!((left, held), (0, 2));
    assert_eq!(install(1, 9, deadline).await, 0, "an older lease is ignored");
    assert!(!act(1, CountAction::Acquire(permit(4))).await.0);
    // The lease is smaller than its use: nothing is acquired or renewed, and the use is still reported as
    // held.
    assert_eq!(install(2, 1, deadline).await, 0);
    let refused = c.act(store, 2, CountAction::Renew(permit(2))).await.unwrap();
    assert!(!refused.fits && refused.wait > Some(none));
    assert_eq!(prepare(3, 0).await.2, 2);
    assert_eq!(act(2, CountAction::Release(permit(2))).await.1, 1);
    let (_, left, held) = prepare(4, 0).await;
    assert_eq!((left, held), (0, 0), "only the reserve is in use");
    // A lease that is about to end backs no new permits.
    let (now, ..) = prepare(5, 0).await;
    assert_eq!(install(5, 3, now + Micros::seconds(14)).await, 3);
    assert!(!act(1, CountAction::Acquire(permit(5))).await.0);
    assert_eq!(install(5, 3, now - Micros(1)).await, 3, "an expired lease is ignored");
    // In a mode without leases, the permits in use still count.
    assert_eq!(own.act(store, 1, CountAction::Acquire(permit(6))).await.unwrap().remaining, 0);
    assert_eq!(act(1, CountAction::Release(permit(1))).await.1, 4);
}

async fn permits(store: &AnyStore) {
    let c = count(225, CountKind::Permits, 3, 3_600_000);
    let act = async |cost, act| {
        let outcome = c.act(store, cost, act).await.unwrap();
        (outcome.fits, outcome.remaining)
    };
    assert_eq!(act(2, CountAction::Acquire(permit(1))).await, (true, 1));
    assert_eq!(act(2, CountAction::Acquire(permit(2))).await, (false, 1));
    assert_eq!(act(1, CountAction::Count).await, (true, 1), "a check takes no permit");
    assert_eq!(act(1, CountAction::Acquire(permit(2))).await, (true, 0));
    assert_eq!(act(1, CountAction::Count).await, (false, 0));
    assert_eq!(act(2, CountAction::Renew(permit(1))).await, (true, 0));
    assert_eq!(act(1, CountAction::Renew(permit(1))).await, (false, 0), "the handle holds two permits");
    assert_eq!(act(3, CountAction::Renew(permit(1))).await, (false, 0));
    assert_eq!(act(1, CountAction::Renew(permit(9))).await, (false, 0));
    let lowered = Count { allowance: Allowance { limit: 2, ..c.allowance }, ..c };
    let refused = lowered.act(store, 2, CountAction::Renew(permit(1))).await.unwrap();
    assert!(
        !refused.fits && refused.wait > Some(Micros::ZERO),
        "live permits above the limit are not renewed"
    );
    assert_eq!(act(2, CountAction::Release(permit(1))).await, (true, 2));
    assert_eq!(act(2, CountAction::Release(permit(1))).await, (false, 2));
    assert_eq!(act(1, CountAction::Release(permit(2))).await, (true, 3));

    let short = count(226, CountKind::Permits, 1, 30);
    assert!(short.act(store, 1, CountAction::Acquire(permit(1))).await.unwrap().fits);
    until("the permit expires", || async {
        short.act(store, 1, CountAction::Acquire(permit(2))).await.unwrap().fits
    })
    .await;
    assert!(!short.act(store, 1, CountAction::Renew(permit(1))).await.unwrap().fits);
}

async fn mixed_requests_are_all_or_none(store: &AnyStore) {
    let bucket = bucket(210, 0, 10);
    let (window, log) =
        (count(231, CountKind::Counters, 5, 3_600_000), count(232, CountKind::Log, 4, 3_600_000));
    let permits = count(233, CountKind::Permits, 2, 3_600_000);
    let request = |cost, n| {
        Take::of([
            Charge::Bucket(bucket.charge(cost)),
            Charge::Count(window.charge(cost, CountAction::Count)),
            Charge::Count(log.charge(cost, CountAction::Count)),
            Charge::Count(permits.charge(1, CountAction::Acquire(permit(n)))),
        ])
    };
    let left = |taken: &Taken| {
        let counts: Vec<i64> = taken
            .outcomes
            .iter()
            .filter_map(ChargeOutcome::as_count)
            .map(|outcome| outcome.remaining)
            .collect();
        (taken.allowed, taken.outcomes[0].level().floor(), counts)
    };
    let taken = store.take(request(3, 1)).await.unwrap();
    assert_eq!(left(&taken), (true, 7, vec![2, 1, 1]));
    let denied = store.take(request(2, 2)).await.unwrap();
    assert_eq!(left(&denied), (false, 7, vec![2, 1, 1]));
    assert_eq!(
        denied
            .outcomes
            .iter()
            .filter_map(ChargeOutcome::as_count)
            .map(|outcome| outcome.fits)
            .collect::<Vec<_>>(),
        [true, false, true]
    );
    assert!(denied.outcomes[0].fits());
    let mut dry = request(1, 2);
    dry.charges[0] = Charge::Bucket(bucket.charge(8));
    assert_eq!(left(&store.take(dry).await.unwrap()), (false, 7, vec![2, 1, 1]), "the token bucket denies");
    let taken = store.take(request(1, 2)).await.unwrap();
    assert_eq!(left(&taken), (true, 6, vec![1, 0, 0]));
    // Only the failing shadow charge is skipped. A bucket that appears twice is charged twice.
    let mut shadowed = request(0, 3);
    if let Charge::Count(permits) = &mut shadowed.charges[3] {
        permits.enforce = false;
    }
    shadowed.charges.push(Charge::Bucket(TakeCharge { cost: Tokens::whole(6), ..bucket.charge(0) }));
    shadowed.charges.push(Charge::Count(window.charge(1, CountAction::Count)));
    let taken = store.take(shadowed).await.unwrap();
    assert_eq!((taken.allowed, taken.outcomes[4].level()), (true, Tokens::ZERO));
    assert_eq!(
        taken
            .outcomes
            .iter()
            .filter_map(ChargeOutcome::as_count)
            .map(|outcome| (outcome.fits, outcome.remaining))
            .collect::<Vec<_>>()[2..],
        [(false, 0), (true, 0)]
    );
}

async fn log_expires_on_the_store_clock(store: &AnyStore) {
    // A slow machine may miss a short span altogether: retry with a longer one.
    for (id, span_ms) in [(235, 200), (236, 2_000), (237, 20_000)] {
        let c = count(id, CountKind::Log, 2, span_ms);
        let filled = store.take(Take::of([Charge::Count(c.charge(2, CountAction::Count))])).await.unwrap();
        if denials_for_a_span(store, c, filled.now).await > 0 {
            return;
        }
    }
    panic!("no request was denied within the span");
}

/// Polls a log that is full `since` then until it admits again, checking each answer against the store's
/// clock.
pub async fn denials_for_a_span(store: &impl Store, c: Count, since: Micros) -> u32 {
    let denials = Cell::new(0);
    until("the log admits again", || async {
        let taken = store.take(Take::of([Charge::Count(c.charge(1, CountAction::Count))])).await.unwrap();
        let left = since + c.allowance.span - taken.now;
        assert_eq!(taken.allowed, !left.is_positive(), "{left:?}");
        if !taken.allowed {
            assert_eq!(taken.outcomes[0].as_count().unwrap().wait, Some(left), "the wait is exact");
            denials.set(denials.get() + 1);
        }
        taken.allowed
    })
    .await;
    denials.get()
}

async fn concurrent_requests_get_exactly_the_limit(store: &AnyStore) {
    for (id, kind) in [(222, CountKind::Counters), (223, CountKind::Log), (224, CountKind::Permits)] {
        let c = count(id, kind, 100, 3_600_000);
        let one = async |n: u8| {
            let act =
                if kind == CountKind::Permits { CountAction::Acquire(permit(n)) } else { CountAction::Count };
            c.act(store, 1, act).await.unwrap().fits
        };
        let all = futures::future::join_all((0..250).map(one)).await;
        assert_eq!(all.iter().filter(|fits| **fits).count(), 100, "{kind:?}");
    }
}

async fn permits_that_are_sent_again_keep_their_lifetimes(store: &AnyStore) {
    let (limit, told) = (count(229, CountKind::Permits, 1, 60_000), Micros::seconds(7));
    let acquire = |id| Take::of([Charge::Count(limit.charge(1, CountAction::Acquire(permit(id))))]);
    let mut answer = store.take(acquire(1)).await.unwrap();
    // Another permit was given, and a lease has cut it short.
    let outcome = CountOutcome { lifetime: told, ..answer.outcomes[0].as_count().unwrap() };
    answer.outcomes[0] = ChargeOutcome::Count(outcome);
    let again = takes_for_resending([(&acquire(2), &answer)], Micros::ZERO).remove(0);
    let outcome = store.take(again).await.unwrap().outcomes[0].as_count().unwrap();
    assert_eq!((outcome.used, outcome.lifetime), (2, told));
}
