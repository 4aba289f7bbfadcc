//! A lease continues in a new epoch only if the store has kept its data.

use super::fixtures::*;
use crate::pool::*;
use crate::quota::amount::{Rate, Tokens};

/// A pool in which region A holds a lease in dataset 1, and has then joined again.
fn rejoined() -> (Pool, LeaseRecord) {
    let mut pool = cluster(vec![limit(100, 100, 10)]);
    apply(&mut pool, 1, vec![Op::RaiseFeatureLevel(LEASES_STAY - 1), data(5, 1)]);
    let before = answer(&mut pool, request(A, 900));
    assert!(before.rate > Rate::per_second(50) && before.granted.is_positive(), "{before:?}");
    apply(&mut pool, 1_000, vec![Op::Join(Join { region: A, previous: 1, nonce: 6 })]);
    (pool, before)
}

fn data(nonce: u64, data: u64) -> Op {
    Op::StoreData(StoreData { region: A, nonce, data })
}

fn answer(pool: &mut Pool, request: LeaseRequest) -> LeaseRecord {
    let ops = request_ops(pool, request);
    apply(pool, 0, ops);
    pool.record(BUCKET, A).unwrap().clone()
}

fn holding(lease: &LeaseRecord) -> LeaseRequest {
    LeaseRequest {
        epoch: 2,
        held_burst: lease.burst,
        held_rate: lease.rate,
        level: lease.burst,
        ..request(A, 1)
    }
}

#[test]
fn a_lease_continues_on_the_same_data() {
    let (mut pool, before) = rejoined();
    assert_eq!(answer(&mut pool, holding(&before)), before, "the store's data is not identified yet");
    apply(&mut pool, 0, vec![data(6, 1)]);
    assert_eq!(pool.resumable_leases(A).count(), 1);
    let after = answer(&mut pool, holding(&before));
    assert_eq!((after.liability(), after.offer_rate), (before.liability(), before.rate));
    assert!(after.expires > before.expires);
    assert_eq!(pool.resumable_leases(A).count(), 0);
}

#[test]
fn tokens_granted_to_the_previous_daemon_count_as_spent() {
    let (mut pool, _) = rejoined();
    apply(&mut pool, 0, vec![data(6, 1)]);
    let free = pool.free(0, BUCKET, pool.raft_time());
    let nothing = LeaseRequest { epoch: 2, demand: Rate::ZERO, want: Tokens::ZERO, ..request(A, 1) };
    assert_eq!(answer(&mut pool, nothing).liability(), Default::default());
    assert_eq!(pool.free(0, BUCKET, pool.raft_time()), free);
}

#[test]
fn a_lease_is_orphaned_on_other_data() {
    let (mut pool, before) = rejoined();
    apply(&mut pool, 0, vec![data(6, 2)]);
    assert_eq!(pool.resumable_leases(A).count(), 0);
    let orphan = answer(&mut pool, holding(&before)).orphan.unwrap();
    assert_eq!((orphan.rate, orphan.burst, orphan.until), (before.rate, before.burst, before.expires));
}
