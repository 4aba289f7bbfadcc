//! Leases that stay, and the liveness on which they hang: their part of the suite for every store.

use super::prepare;
use super::support::*;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{AbsentBucket, BucketId, Incarnation, Lease, LeaseEnd, Liveness, RateAndBurst};
use quorate_store::{AnyStore, Install, RegionStore, Session, Store, StoreError};

pub const HOUR: Micros = Micros::seconds(3_600);
pub const KEPT: RateAndBurst = RateAndBurst { burst: Tokens::whole(7), ..RateAndBurst::NONE };

pub fn live(incarnation: u64, until: Micros) -> Option<Liveness> {
    Some(Liveness::new(Incarnation::numbered(incarnation), until))
}

/// Gives full buckets a lease of 20 tokens each. Returns its own deadline, which is near.
pub async fn lease(store: &impl Store, buckets: &[TestBucket], incarnation: u64) -> Micros {
    lease_keeping(store, buckets, incarnation, RateAndBurst::NONE).await
}

pub async fn lease_keeping(
    store: &impl Store,
    buckets: &[TestBucket],
    incarnation: u64,
    kept: RateAndBurst,
) -> Micros {
    // A slow machine may miss the deadline, which installs nothing: retry with a longer lease.
    for seq in 1..10 {
        let deadline = store.prepare(Vec::new()).await.unwrap().0 + Micros::millis(100 << seq);
        let liveness = Liveness::new(Incarnation::numbered(incarnation), deadline);
        let (burst, end) = (Tokens::whole(20), LeaseEnd::WithLiveness(liveness));
        let lease = Lease { seq, granted: burst, burst, end, kept, ..Lease::default() };
        let install = |b: &TestBucket| Install {
            bucket: b.id,
            shape: b.shape,
            initial: AbsentBucket::Full,
            lease,
            permits: None,
        };
        let levels = store.install(buckets.iter().map(install).collect()).await.unwrap();
        if levels.iter().zip(buckets).all(|(level, b)| *level == b.shape.cap + burst) {
            return deadline;
        }
    }
    panic!("the lease is never installed")
}

/// Waits until `deadline` has passed on every shard, without reading a leased bucket.
pub async fn pass_deadline(store: &AnyStore, deadline: Micros) {
    until("the deadline passes", || async { store.now() > deadline + Micros::millis(100) }).await;
}

/// Twelve buckets of 10 tokens, one on each shard of a Redis Cluster.
fn on_every_shard(mark: u8) -> Vec<TestBucket> {
    let on_shard = |shard| {
        let mut id = [mark; 16];
        id[..2].copy_from_slice(&[shard, 0]);
        TestBucket { id: BucketId(id), ..bucket(0, 0, 10) }
    };
    (0..12).map(on_shard).collect()
}

async fn expect_all(store: &AnyStore, buckets: &[TestBucket], cost: i64, expected: (bool, i64), why: &str) {
    for b in buckets {
        assert_eq!(spend(store, *b, cost).await, Ok(expected), "{why}");
    }
}

pub async fn leases_last_as_long_as_the_liveness(store: &AnyStore, session: Session) {
    let [own, other, unread] = [150, 151, 152].map(on_every_shard);
    let stranger = Session { nonce: session.nonce ^ 1, ..session };
    assert_eq!(store.renew(stranger, None).await, Err(StoreError::Fenced));
    let now = store.renew(session, None).await.unwrap();
    assert!(now > Micros::ZERO && now <= store.prepare(vec![prepare(own[0], 0, 0)]).await.unwrap().0);

    whole(store).await.renew(session, live(1, now + HOUR)).await.unwrap();
    let mut last = Micros::ZERO;
    for (buckets, incarnation) in [(&own, 1), (&other, 2), (&unread, 1)] {
        last = last.max(lease(store, buckets, incarnation).await);
    }
    store.renew(session, None).await.unwrap();
    assert_eq!(store.renew(stranger, live(2, now + HOUR)).await, Err(StoreError::Fenced));
    pass_deadline(store, last).await;
    expect_all(store, &own, 0, (true, 30), "the lease outlasts its own deadline").await;
    expect_all(store, &other, 11, (false, 10), "only in its incarnation").await;

    whole(store).await.renew(session, live(2, now + HOUR)).await.unwrap();
    expect_all(store, &other, 11, (false, 10), "a lease that a denial saw end stays ended").await;
    whole(store).await.renew(session, live(1, last)).await.unwrap();
    expect_all(store, &unread, 11, (false, 10), "an earlier deadline replaces a later one").await;

    let kept = on_every_shard(153);
    let last = lease_keeping(store, &kept, 3, KEPT).await;
    pass_deadline(store, last).await;
    for (first, incarnation, until, left) in [(3, 3, last, 16), (3, 4, now + HOUR, 15), (5, 5, now + HOUR, 9)]
    {
        let first_kept_incarnation = Some(Incarnation::numbered(first));
        let liveness = live(incarnation, until).map(|live| Liveness { first_kept_incarnation, ..live });
        whole(store).await.renew(session, liveness).await.unwrap();
        expect_all(store, &kept, 1, (true, left), "a kept part lasts as long as its run").await;
    }
}
