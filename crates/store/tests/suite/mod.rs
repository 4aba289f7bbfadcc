//! The behaviour that every store must have. `memory.rs` runs it on the embedded store in simulated time, and
//! `redis/` on real servers.

pub mod counted;
pub mod liveness;
pub mod receipts;
pub mod support;
pub mod usage;

use quorate_quota::amount::{DRIFT_PPM, Micros, Rate, Tokens};
use quorate_quota::bucket::{
    AbsentBucket, BucketId, InitialLevel, Lease, LeaseEnd, ReserveHistory, ReserveShape, ShrinkTarget,
    Slowdowns, StoreWindow,
};
use quorate_quota::calendar::Window;
use quorate_store::{
    AnyStore, Charge, Install, KeptLease, KeyCursor, Prepare, RegionStore, Session, Store, StoreError, Take,
};
use quorate_testing::HANG;
use std::cell::Cell;
use support::*;

pub async fn suite(store: &AnyStore) {
    let session = store.session().borrow().session().unwrap();
    assert!(!session.kept && session.nonce > 0 && session.nonce < 1 << 52);
    counted::unmarked_store_counts_everything_as_used(store).await;
    buckets_are_empty_until_marked_full(store, session).await;
    // It counts all keys, so it comes before any that could expire meanwhile.
    contains_reports_stored_buckets(store).await;
    takes_all_or_nothing(store).await;
    charges_reads_and_refunds(store).await;
    shadow_charges_never_deny(store).await;
    refills_with_time(store).await;
    policy_change_creates_no_tokens(store).await;
    idle_buckets_are_refilled_through_their_history(store).await;
    leases_install_shrink_and_expire(store).await;
    liveness::leases_last_as_long_as_the_liveness(store, session).await;
    superseded_lease_is_ignored(store).await;
    absent_bucket_starts_at_its_initial_level(store).await;
    large_calls_are_limited_or_split(store).await;
    a_lowered_quota_counts_what_was_spent(store).await;
    counted::suite(store).await;
    receipts::suite(store).await;
    usage::suite(store).await;
}

async fn buckets_are_empty_until_marked_full(store: &AnyStore, session: Session) {
    let b = bucket(1, 0, 10);
    assert_eq!(spend(store, b, 1).await, Ok((false, 0)));
    let other = Session { nonce: session.nonce ^ 1, kept: false, ..session };
    assert_eq!(store.mark_full(other).await, Err(StoreError::Fenced));
    assert_eq!(spend(store, b, 1).await, Ok((false, 0)));
    assert!(!store.dataset_origin().full);
    store.mark_full(session).await.unwrap();
    assert!(store.dataset_origin().full);
    assert_eq!(spend(store, b, 1).await, Ok((true, 9)));
    assert!(store.now() >= store.dataset_origin().start);
}

async fn contains_reports_stored_buckets(store: &AnyStore) {
    let (held, refused, never) = (bucket(240, 0, 10), bucket(241, 1, 10), bucket(242, 1, 10));
    let (before, contained) = store.contains(vec![held.id, never.id]).await.unwrap();
    assert_eq!(contained, [false, false]);
    assert_eq!(spend(store, held, 5).await, Ok((true, 5)));
    assert_eq!(spend(store, refused, 11).await, Ok((false, 10)));
    assert_eq!(spend(store, never, 0).await, Ok((true, 10)), "a read stores nothing");
    let (after, contained) = store.contains(vec![never.id, held.id, refused.id, held.id]).await.unwrap();
    assert_eq!(contained, [false, true, false, true]);
    assert_eq!(after, before + 1);
    assert_eq!(store.contains(vec![]).await.unwrap(), (after, vec![]));
}

async fn takes_all_or_nothing(store: &AnyStore) {
    let (a, b) = (bucket(2, 0, 10), bucket(3, 0, 2));
    let both = vec![a.charge(3), b.charge(3)];
    assert_eq!(spend_all(store, both).await, (false, vec![true, false], vec![10, 2]));
    assert_eq!(spend_all(store, vec![a.charge(3), b.charge(2)]).await, (true, vec![true; 2], vec![7, 0]));
    let twice = vec![a.charge(4), a.charge(4)];
    assert_eq!(spend_all(store, twice).await, (false, vec![true, false], vec![7, 7]));
    let twice = vec![a.charge(4), a.charge(3)];
    assert_eq!(spend_all(store, twice).await, (true, vec![true; 2], vec![0, 0]));
    assert_eq!(spend_all(store, Vec::new()).await, (true, Vec::new(), Vec::new()));
}

async fn charges_reads_and_refunds(store: &AnyStore) {
    let b = bucket(4, 0, 5);
    assert_eq!(spend(store, b, 6).await, Ok((false, 5)), "above the capacity: nothing changes");
    assert_eq!(spend(store, b, 5).await, Ok((true, 0)));
    assert_eq!(spend(store, b, 0).await, Ok((true, 0)), "a read fits an empty bucket");
    assert_eq!(spend(store, b, -2).await, Ok((true, 2)));
    assert_eq!(
        spend(store, b, -1_000_000_000).await,
        Ok((true, 1_000_000_002)),
        "the answer shows the whole refund"
    );
    assert_eq!(spend(store, b, 0).await, Ok((true, 5)), "the stored level is capped");
    assert_eq!(spend(store, b, i64::MAX).await, Ok((false, 5)));
    let none = bucket(5, 0, 0);
    assert_eq!(spend(store, none, 1).await, Ok((false, 0)));
}

async fn shadow_charges_never_deny(store: &AnyStore) {
    let (real, shadow) = (bucket(6, 0, 10), bucket(7, 0, 2));
    let mut charge = shadow.charge(3);
    charge.enforce = false;
    let all = vec![charge, real.charge(3)];
    assert_eq!(spend_all(store, all).await, (true, vec![false, true], vec![2, 7]));
    charge.cost = Tokens::whole(2);
    assert_eq!(spend_all(store, vec![charge, real.charge(8)]).await, (false, vec![true, false], vec![2, 7]));
}

async fn refills_with_time(store: &AnyStore) {
    let b = bucket(8, 100, 50);
    let first = store.take(b.take(50)).await.unwrap();
    assert!(first.allowed);
    let last = Cell::new(first.now);
    until("the bucket refills", || async {
        let taken = store.take(b.take(20)).await.unwrap();
        assert!(taken.now >= last.replace(taken.now), "time does not run backwards");
        let flowed = b.shape.rate().during(taken.now - first.now);
        let outcome = taken.outcomes[0].as_bucket().unwrap();
        assert!(outcome.level <= flowed && (!taken.allowed || flowed >= Tokens::whole(20)));
        assert_eq!((outcome.rate, outcome.cap), (b.shape.rate(), b.shape.cap));
        taken.allowed
    })
    .await;
}

async fn policy_change_creates_no_tokens(store: &AnyStore) {
    let (small, large) = (bucket(9, 0, 10), bucket(9, 0, 1_000));
    assert_eq!(spend(store, small, 1).await, Ok((true, 9)));
    assert_eq!(spend(store, large, 10).await, Ok((false, 9)), "a raise adds capacity but no tokens");
    assert_eq!(spend(store, bucket(9, 0, 4), 5).await, Ok((false, 4)), "a cut takes effect at once");
    assert_eq!(spend(store, large, 4).await, Ok((true, 0)));
}

pub fn prepare(b: TestBucket, burst: i64, rate: i64) -> Prepare {
    let hold =
        ShrinkTarget { burst: Tokens::whole(burst), rate: Rate::per_second(rate), ..ShrinkTarget::ALL };
    Prepare { bucket: b.id, shape: b.shape, initial: b.initial, seq: 0, keep: KeptLease::Lease(hold) }
}

fn install(b: TestBucket, (seq, push): (u64, u32), granted: i64, burst: i64, deadline: Micros) -> Install {
    let (granted, burst) = (Tokens::whole(granted), Tokens::whole(burst));
    let lease = Lease {
        seq,
        push,
        granted,
        burst,
        rate: Rate::ZERO,
        end: LeaseEnd::At(deadline),
        ..Lease::default()
    };
    Install { bucket: b.id, shape: b.shape, initial: b.initial, lease, permits: None }
}

async fn leases_install_shrink_and_expire(store: &AnyStore) {
    let b = bucket(10, 0, 10);
    let (now, prepared) = store.prepare(vec![prepare(b, 0, 0)]).await.unwrap();
    assert_eq!((prepared[0].burst, prepared[0].level), (Tokens::ZERO, Tokens::whole(10)));
    assert!(now > Micros::ZERO);

    let long = now + Micros::seconds(60);
    let level = async |lease| store.install(vec![lease]).await.unwrap()[0].floor();
    assert_eq!(level(install(b, (1, 0), 20, 30, long)).await, 30);
    assert_eq!(level(install(b, (1, 0), 20, 30, long)).await, 30, "installing is idempotent");
    assert_eq!(level(install(b, (1, 1), 25, 30, long)).await, 35, "a push adds only the difference");
    assert_eq!(level(install(b, (1, 0), 20, 30, long)).await, 35, "an older lease is ignored");
    assert_eq!(level(install(b, (2, 0), 5, 30, now)).await, 35, "an expired lease is ignored");
    let (_, prepared) = store.prepare(vec![prepare(b, 12, 0)]).await.unwrap();
    let p = &prepared[0];
    assert_eq!((p.level.floor(), p.returned.floor(), p.burst.floor()), (22, 13, 12));
    let (_, prepared) = store.prepare(vec![prepare(b, 12, 0)]).await.unwrap();
    assert_eq!((prepared[0].returned, prepared[0].level.floor()), (Tokens::ZERO, 22));
    assert_eq!(spend(store, b, 20).await, Ok((true, 2)));

    // The lease ends on the store's clock, and tokens above the reserve's capacity go with it.
    // A slow machine may miss the deadline, which installs nothing: retry with a longer lease.
    let mut length = Micros::millis(50);
    let soon = loop {
        let soon = store.prepare(vec![prepare(b, 0, 0)]).await.unwrap().0 + length;
        match level(install(b, (3, 0), 50, 50, soon)).await {
            52 => break soon,
            unchanged => assert_eq!(unchanged, 2),
        }
        length = length + length;
        assert!(length.to_duration() < HANG, "the lease is never installed");
    };
    until("the lease ends", || async { spend(store, b, 0).await == Ok((true, 10)) }).await;
    // In a Redis Cluster, converting between clocks moves the deadline earlier, by as much as they may drift.
    let drift = (soon - store.dataset_origin().start).mul_div(DRIFT_PPM, 1_000_000);
    let early = if store.health().placement.is_some() { Micros::millis(20) + drift } else { Micros::ZERO };
    assert!(store.take(b.take(0)).await.unwrap().now >= soon - early);
    let (_, prepared) = store.prepare(vec![prepare(b, 99, 0)]).await.unwrap();
    assert_eq!(prepared[0].burst, Tokens::ZERO, "no lease is left to keep");
    assert!(store.prepare(Vec::new()).await.unwrap().1.is_empty());
    assert!(store.install(Vec::new()).await.unwrap().is_empty());
}

async fn superseded_lease_is_ignored(store: &AnyStore) {
    let b = bucket(40, 0, 10);
    let request = |seq| Prepare { seq, ..prepare(b, 99, 0) };
    let (now, _) = store.prepare(vec![request(1)]).await.unwrap();
    let long = now + Micros::seconds(60);
    let level = async |lease| store.install(vec![lease]).await.unwrap()[0].floor();
    assert_eq!(spend(store, b, 10).await, Ok((true, 0)));
    store.prepare(vec![request(2)]).await.unwrap();
    assert_eq!(level(install(b, (1, 0), 20, 30, long)).await, 0, "a newer lease request fences it");
    assert_eq!(level(install(b, (1, 7), 20, 30, long)).await, 0, "its pushes are fenced too");
    assert_eq!(level(install(b, (2, 0), 5, 30, long)).await, 5);
    store.prepare(vec![request(3)]).await.unwrap();
    assert_eq!(level(install(b, (2, 1), 9, 30, long)).await, 5);
    assert_eq!(level(install(b, (3, 0), 2, 30, long)).await, 7);
}

/// The two buckets lie on different shards of a Redis Cluster.
async fn idle_buckets_are_refilled_through_their_history(store: &AnyStore) {
    let (a, b) = (bucket(217, 0, 100), bucket(218, 0, 100));
    assert_eq!(spend_all(store, vec![a.charge(100), b.charge(100)]).await, (true, vec![true; 2], vec![0, 0]));
    let (began, faster) = (quorate_clock::now(), bucket(217, 100, 100).shape);
    let changes = [(began + Micros::millis(300), faster), (began + Micros::millis(500), a.shape)];
    pass(Micros::millis(800)).await;
    let histories = [a.id, b.id].map(|id| (id, ReserveHistory::new(&changes))).into();
    let take = Take { histories, ..Take::of([a.charge(1), b.charge(0)].map(Charge::Bucket)) };
    let taken = store.take(take).await.unwrap();
    assert_eq!(Vec::from_iter(taken.outcomes.iter().map(|outcome| outcome.level().floor())), [19, 20]);
    assert_eq!(spend(store, b, 0).await, Ok((true, 20)), "a reading writes what it has caught up with");
}

async fn absent_bucket_starts_at_its_initial_level(store: &AnyStore) {
    let now = store.now();
    let mut b = bucket(12, 1, 1_000);
    b.initial = AbsentBucket::Level(InitialLevel { level: Tokens::whole(7), at: now - Micros::seconds(100) });
    let (_, level) = spend(store, b, 0).await.unwrap();
    // In a Redis Cluster, converting between clocks costs a little refill.
    assert!((106..200).contains(&level), "{level}");
    let mut b = bucket(13, 1, 1_000);
    b.initial =
        AbsentBucket::Level(InitialLevel { level: Tokens::whole(7), at: now + Micros::seconds(3_600) });
    assert_eq!(spend(store, b, 8).await, Ok((false, 7)));
}

async fn large_calls_are_limited_or_split(store: &AnyStore) {
    let b = bucket(14, 0, 1_000);
    let charges = vec![b.charge(1); 65];
    assert_eq!(
        store.take(Take::of(charges.into_iter().map(Charge::Bucket))).await.unwrap_err(),
        StoreError::Unavailable
    );
    let (allowed, _, levels) = spend_all(store, vec![b.charge(1); 64]).await;
    assert!(allowed && levels.iter().all(|level| *level == 936));
    let many: Vec<Prepare> =
        (0..600).map(|i| prepare(bucket(u8::try_from(i % 200).unwrap(), 0, 5), 0, 0)).collect();
    assert_eq!(store.prepare(many).await.unwrap().1.len(), 600);
}

async fn a_lowered_quota_counts_what_was_spent(store: &AnyStore) {
    let now = quorate_clock::now();
    let window = Window { start: now, end: now + Micros::seconds(3_600) };
    let of = |number: u16, cap, window: Window| TestBucket {
        id: BucketId((1_u128 << 64 | u128::from(number)).to_le_bytes()),
        shape: ReserveShape::windowed(Tokens::whole(cap)),
        initial: AbsentBucket::Window(StoreWindow::between(window.start, window.end)),
    };
    assert_eq!(spend(store, of(1, 80, window), 35).await, Ok((true, 45)));
    assert_eq!(spend(store, of(1, 10, window), 0).await, Ok((false, -25)));
    // A reserve that is presumed spent has no size, so lowering it makes no debt.
    let long_ago = Window { start: Micros::seconds(-4_000_000_000), ..window };
    assert_eq!(spend(store, of(2, 80, long_ago), -5).await, Ok((true, 5)));
    assert_eq!(spend(store, of(2, 10, long_ago), 0).await, Ok((true, 5)));
}

/// Drains buckets that refill in 1,000 s, and lowers the rate of the first 50 so that they need five hours.
/// Returns those, and then one that keeps its rate.
pub async fn lower_a_rate(store: &AnyStore) -> Vec<BucketId> {
    let of = |id: i64| {
        let shape = ReserveShape::refilling(Rate::per_second(1).mul_div(1, 100), Tokens::whole(10 + id / 50));
        TestBucket { shape, ..bucket(u8::try_from(id).unwrap(), 0, 0) }
    };
    let all = Vec::from_iter((0..=50).map(of));
    for one in &all {
        assert!(spend(store, *one, 10).await.unwrap().0);
    }
    let mut slowdowns = Slowdowns::default();
    slowdowns.add(all[0].shape, (Rate::per_second(1).mul_div(1, 3_600), Tokens::whole(5)));
    let mut place = Some(KeyCursor::default());
    while let Some(from) = place {
        place = store.prolong(&slowdowns, from).await.unwrap();
    }
    all.iter().map(|one| one.id).collect()
}
