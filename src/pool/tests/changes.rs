//! A policy change takes no tokens from untouched buckets.

use super::fixtures::*;
use super::support::*;
use crate::pool::*;
use crate::quota::amount::Tokens;
use crate::quota::bucket::BucketId;
use crate::quota::limit::Unit;
use crate::quota::policy::*;

/// A token bucket with 60% of the limit in the pool.
fn per(unit: Unit, amount: u64, burst: u64) -> Policy {
    let fraction = Fraction::percent(40);
    policy("p", amount, unit, burst, Mode::Strict, Reserve { rate: fraction, burst: fraction })
}

fn in_pool(pool: &Pool) -> Tokens {
    pool.balance(0, BUCKET, pool.raft_time()).unwrap().level
}

/// A pool at this feature level whose limit just dropped from 100/s, burst 5,000, to 1/h, burst 10.
fn lowered(feature_level: u32) -> Pool {
    let mut pool = cluster(vec![per(Unit::Second, 100, 5_000)]);
    apply(&mut pool, 1, vec![Op::RaiseFeatureLevel(feature_level)]);
    assert_eq!(in_pool(&pool), Tokens::whole(3_000));
    apply(&mut pool, 1, set(vec![per(Unit::Hour, 1, 10)]));
    assert_eq!(pool.free(0, BUCKET, pool.raft_time()), Tokens::ZERO, "the old reserves may still be in use");
    pool
}

fn settle(pool: &mut Pool) {
    apply(pool, 3_000, vec![ack(A, 2), ack(B, 2)]);
    apply(pool, 60_000, vec![]);
    assert!(pool.is_settled());
}

#[test]
fn an_untouched_pool_is_full_after_a_large_reduction_settles() {
    let mut pool = lowered(StoreData::FEATURE_LEVEL);
    settle(&mut pool);
    assert_eq!(in_pool(&pool), Tokens::whole(6));
    let mut old = lowered(LendReserve::FEATURE_LEVEL);
    settle(&mut old);
    assert!(in_pool(&old) < Tokens::whole(1), "a lower feature level clips the pool");
}

#[test]
fn a_request_during_a_reduction_loses_no_tokens() {
    let mut pool = lowered(StoreData::FEATURE_LEVEL);
    let first = request_ops(&pool, request(A, 1));
    apply(&mut pool, 100, first);
    assert_eq!(pool.record(BUCKET, A), None);
    settle(&mut pool);
    let again = request_ops(&pool, LeaseRequest { shortfall: Tokens::whole(1), ..request(A, 2) });
    apply(&mut pool, 100, again);
    assert!(pool.record(BUCKET, A).unwrap().granted >= Tokens::whole(1));
}

#[test]
fn refilled_ledgers_keep_their_tokens_through_a_reduction() {
    let mut pool = cluster(vec![per(Unit::Second, 100, 5_000)]);
    apply(&mut pool, 1, vec![Op::RaiseFeatureLevel(StoreData::FEATURE_LEVEL)]);
    let buckets = (0..100).map(|id| BucketId([id; 16]));
    let requests = buckets
        .clone()
        .flat_map(|bucket| request_ops(&pool, LeaseRequest { bucket, ..request(A, 1) }))
        .collect();
    apply(&mut pool, 1, requests);
    apply(&mut pool, 120_000, vec![]);
    apply(&mut pool, 1, set(vec![per(Unit::Hour, 1, 10)]));
    settle(&mut pool);
    for bucket in buckets {
        assert_eq!(pool.balance(0, bucket, pool.raft_time()).unwrap().level, Tokens::whole(6), "{bucket}");
    }
}

#[test]
fn a_ledger_emptied_by_a_change_is_not_evicted_until_full() {
    let mut pool = cluster(vec![per(Unit::Hour, 1, 100)]);
    apply(&mut pool, 1, vec![Op::RaiseFeatureLevel(StoreData::FEATURE_LEVEL)]);
    let first = request_ops(&pool, request(A, 1));
    apply(&mut pool, 1, first);
    // The lease expires, and its tokens count as spent.
    apply(&mut pool, 60_000, vec![]);
    apply(&mut pool, 1, vec![]);
    assert_eq!(pool.record(BUCKET, A), None);
    let left = in_pool(&pool);
    assert!(left < Tokens::whole(60));
    apply(&mut pool, 1, set(vec![per(Unit::Hour, 1, 10)]));
    (0..5).for_each(|_| drop(apply(&mut pool, 100, vec![])));
    settle(&mut pool);
    assert!(in_pool(&pool) < Tokens::whole(1), "{:?}", in_pool(&pool));
}

#[test]
fn the_pools_part_of_a_raised_rate_grows_only_once_all_regions_have_acknowledged() {
    let pool_rate = |pool: &Pool| pool.balance(0, BUCKET, pool.raft_time()).unwrap().free.0.0 / 1_000_000;
    for (reserve, at_once, acknowledged) in [(40, 60, 60), (10, 60, 90)] {
        let mut pool = cluster(vec![limit(10, 100, 40)]);
        apply(&mut pool, 1, vec![Op::RaiseFeatureLevel(FEATURE_LEVEL)]);
        apply(&mut pool, 1, set(vec![limit(100, 100, reserve)]));
        apply(&mut pool, 1, vec![ack(A, 2)]);
        assert_eq!(pool_rate(&pool), at_once);
        apply(&mut pool, 1, vec![ack(B, 2)]);
        assert_eq!(pool_rate(&pool), acknowledged);
    }
}
