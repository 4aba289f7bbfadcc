use super::*;
use crate::{Charge, CountCharge, TakeCharge};
use quorate_quota::amount::Rate;
use quorate_quota::bucket::{AbsentBucket, DebtRule};
use quorate_quota::counted::CountAction;
use std::sync::atomic::AtomicI64;

fn take(id: u8) -> Take {
    let shape = ReserveShape::refilling(Rate::per_second(1), Tokens::whole(10));
    // The first byte selects the shard.
    let bucket = BucketId([0, id, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    let (cost, debt) = (Tokens::whole(5), DebtRule::default());
    let charge = TakeCharge { bucket, shape, initial: AbsentBucket::Full, cost, enforce: true, debt };
    Take::of([Charge::Bucket(charge)])
}

#[test]
fn full_buckets_are_evicted() {
    let now = Arc::new(AtomicI64::new(0));
    let clock = now.clone();
    let store = MemoryStore::new(move || Micros(clock.load(Ordering::SeqCst)));
    store.mark_full(store.inner.session).unwrap();
    let stored = || lock_shard(&store.inner.shards[0]).buckets.len();
    for id in 0..100 {
        assert!(store.take_now(&take(id)).unwrap().allowed);
    }
    assert_eq!(stored(), 100);
    now.store(Micros::seconds(9).0, Ordering::SeqCst);
    (0..100).for_each(|_| assert!(store.take_now(&take(100)).is_ok()));
    assert_eq!(stored(), 101, "too early: five seconds to fill, and a margin");
    now.store(Micros::seconds(30).0, Ordering::SeqCst);
    (0..100).for_each(|_| assert!(store.take_now(&take(100)).is_ok()));
    assert_eq!(stored(), 1);
    assert!(store.take_now(&take(0)).unwrap().allowed, "an evicted bucket is full");
}

#[test]
fn denied_request_stores_no_bucket() {
    let store = MemoryStore::new(|| Micros::ZERO);
    assert!(!store.take_now(&take(0)).unwrap().allowed);
    assert_eq!(lock_shard(&store.inner.shards[0]).buckets.len(), 0);
}

#[test]
fn a_read_of_several_counts_in_one_shard_forgets_none() {
    let store = MemoryStore::new(|| Micros::seconds(1_000));
    store.mark_full(store.inner.session).unwrap();
    let charge = |id, cost| {
        Charge::Count(CountCharge {
            bucket: BucketId([0, id, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]),
            kind: CountKind::Log,
            allowance: Allowance { limit: 1, span: Micros::seconds(900), ..Allowance::default() },
            cost: Tokens::whole(cost),
            action: CountAction::Count,
            enforce: true,
            debt_max: None,
        })
    };
    let admitted =
        || (0..10).filter(|id| store.take_now(&Take::of([charge(*id, 1)])).unwrap().allowed).count();
    assert_eq!(admitted(), 10);
    for _ in 0..3 {
        store.take_now(&Take::of((0..10).rev().map(|id| charge(id, 0)))).unwrap();
    }
    assert_eq!(admitted(), 0);
}
