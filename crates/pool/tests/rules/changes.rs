//! A policy change takes no tokens from untouched buckets.

use quorate_fixtures::cluster::*;
use quorate_fixtures::support::*;
use quorate_pool::*;
use quorate_quota::amount::Tokens;
use quorate_quota::bucket::BucketId;
use quorate_quota::limit::Unit;
use quorate_quota::policy::*;

/// A token bucket with 60% of the limit in the pool.
fn per(unit: Unit, amount: u64, burst: u64) -> Policy {
    let fraction = Fraction::percent(40);
    policy("p", amount, unit, burst, Mode::Strict, Reserve { rate: fraction, burst: fraction })
}

fn in_pool(pool: &Pool) -> Tokens {
    pool.balance(0, BUCKET, pool.raft_time()).unwrap().level
}

fn large() -> Policy {
    per(Unit::Second, 100, 5_000)
}

/// Drops the [`large`] limit to 1/h, burst 10.
fn lowered(mut pool: Pool) -> Pool {
    assert_eq!(in_pool(&pool), Tokens::whole(3_000));
    apply(&mut pool, 1, set(vec![per(Unit::Hour, 1, 10)]));
    // The old reserves may still be in use. Earlier levels count them against the new limit.
    let free = Tokens::whole(if pool.cluster().has_liveness_leases() { 6 } else { 0 });
    assert_eq!(pool.free(0, BUCKET, pool.raft_time()), free);
    pool
}

fn settle(pool: &mut Pool) {
    apply(pool, 3_000, vec![ack(A, 2), ack(B, 2)]);
    apply(pool, 60_000, vec![]);
    assert!(pool.is_settled());
}

fn ask(pool: &mut Pool, request: LeaseRequest) {
    let ops = live_request_ops(pool, request);
    apply(pool, 1, ops);
}

#[test]
fn an_untouched_pool_is_full_after_a_large_reduction_settles() {
    for level in LEVELS {
        let mut pool = lowered(cluster_at(level, large()));
        settle(&mut pool);
        assert_eq!(in_pool(&pool), Tokens::whole(6), "level {level}");
    }
    let mut old = cluster(vec![large()]);
    apply(&mut old, 1, vec![Op::RaiseFeatureLevel(LendReserve::FEATURE_LEVEL)]);
    let mut old = lowered(old);
    settle(&mut old);
    assert!(in_pool(&old) < Tokens::whole(1), "the feature level of 0.1.0 clips the pool");
}

#[test]
fn a_request_during_a_reduction_is_served_from_the_new_pool() {
    let mut pool = lowered(cluster_at(FEATURE_LEVEL, large()));
    ask(&mut pool, LeaseRequest { shortfall: Tokens::whole(1), ..request(A, 1) });
    let granted = pool.record(BUCKET, A).unwrap().granted;
    assert!(granted >= Tokens::whole(1), "{granted:?}");
    assert_eq!(granted + in_pool(&pool), Tokens::whole(6));
}

#[test]
fn a_request_for_a_timed_lease_during_a_reduction_loses_no_tokens() {
    let mut pool = lowered(cluster_at(LEVEL_LIVENESS_LEASES - 1, large()));
    ask(&mut pool, request(A, 1));
    assert_eq!(pool.record(BUCKET, A), None);
    settle(&mut pool);
    ask(&mut pool, LeaseRequest { shortfall: Tokens::whole(1), ..request(A, 2) });
    assert!(pool.record(BUCKET, A).unwrap().granted >= Tokens::whole(1));
}

#[test]
fn refilled_ledgers_keep_their_tokens_through_a_reduction() {
    for level in LEVELS {
        let mut pool = cluster_at(level, large());
        let buckets = (0..100).map(|id| BucketId([id; 16]));
        buckets.clone().for_each(|bucket| ask(&mut pool, LeaseRequest { bucket, ..request(A, 1) }));
        assert!(buckets.clone().all(|bucket| pool.lease(bucket, A).is_some()), "level {level}");
        apply(&mut pool, 120_000, vec![]);
        let mut pool = lowered(pool);
        settle(&mut pool);
        for bucket in buckets {
            let left = pool.balance(0, bucket, pool.raft_time()).unwrap().level;
            assert_eq!(left, Tokens::whole(6), "level {level}, {bucket}");
        }
    }
}

#[test]
fn a_ledger_emptied_by_a_change_is_not_evicted_until_full() {
    for level in LEVELS {
        let mut pool = cluster_at(level, per(Unit::Hour, 1, 100));
        ask(&mut pool, request(A, 1));
        // The lease ends, and its tokens count as spent. Its record is kept for another minute.
        apply(&mut pool, 80_000, vec![]);
        apply(&mut pool, 1, vec![]);
        assert_eq!(pool.record(BUCKET, A), None, "level {level}");
        assert!(in_pool(&pool) < Tokens::whole(60), "level {level}");
        apply(&mut pool, 1, set(vec![per(Unit::Hour, 1, 10)]));
        (0..5).for_each(|_| drop(apply(&mut pool, 100, vec![])));
        settle(&mut pool);
        assert!(in_pool(&pool) < Tokens::whole(1), "level {level}: {:?}", in_pool(&pool));
    }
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
