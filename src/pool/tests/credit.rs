//! When debts close the credit of `approximate` limits.

use super::fixtures::{A, B, BUCKET, apply, limit, renewal, request};
use super::standing::{allotment, live_cluster, open, quota, window};
use crate::pool::*;
use crate::quota::amount::{Micros, Rate, Tokens};
use crate::quota::policy::*;

const APPROXIMATE: Mode = Mode::Approximate { max_overshoot: Fraction::percent(200) };

/// Reports the total and the level of a region's allotment. Returns whether credit is closed then.
fn report(pool: &mut Pool, (region, seq): (RegionId, u64), total: i64, level: i64, want: i64) -> bool {
    let [held_burst, level, want] = [total, level, want].map(Tokens::whole);
    let request = LeaseRequest { held_burst, level, want, shortfall: want - level, ..request(region, seq) };
    let ops = vec![open(pool, None), allotment(pool, request)];
    apply(pool, 0, ops);
    pool.closes_credit(window(pool, Micros::ZERO).0, pool.raft_time(), false).is_some()
}

#[test]
fn a_quota_gives_credit_while_the_pool_or_another_region_can_cover_the_debts() {
    let mut pool = live_cluster(quota(100, APPROXIMATE));
    assert!(!report(&mut pool, (B, 1), 0, 0, 30));
    assert!(!report(&mut pool, (A, 1), 0, -70, 0), "the pool pays");
    assert!(!report(&mut pool, (A, 2), 70, -30, 0), "the other region has enough");
    assert!(report(&mut pool, (A, 3), 70, -31, 0));
    assert!(report(&mut pool, (B, 2), 0, 0, 0), "its return leaves one token owed");
    assert!(!report(&mut pool, (A, 4), 100, 0, 0), "a refund pays that");
}

#[test]
fn a_strict_quota_has_no_credit_to_close() {
    assert!(!report(&mut live_cluster(quota(100, Mode::Strict)), (A, 1), 0, -150, 0));
}

/// `A` has taken the whole pool, and owes `debt` more.
fn in_debt(policy: Policy, debt: i64, demand: Rate) -> Pool {
    let mut pool = live_cluster(Policy { mode: APPROXIMATE, ..policy });
    let (debt, seen) = (Tokens::whole(100 + debt), Stamp { term: 1, raft_time: pool.raft_time() });
    let request = LeaseRequest { want: Tokens::whole(100), level: -debt, demand, seen, ..request(A, 1) };
    apply(&mut pool, 0, vec![Op::RequestRate(RateRequest { request, debt, refund: Tokens::ZERO })]);
    pool
}

#[test]
fn a_refund_pays_another_regions_debt_and_then_fills_its_lease() {
    let mut pool = in_debt(limit(1, 100, 0), 30, Rate::ZERO);
    let granted = |pool: &Pool| pool.record(BUCKET, A).unwrap().granted;
    let (before, seen) = (granted(&pool), Stamp { term: 1, raft_time: pool.raft_time() });
    let request = LeaseRequest { want: Tokens::ZERO, demand: Rate::ZERO, seen, ..request(B, 1) };
    let refund = RateRequest { request, debt: Tokens::ZERO, refund: Tokens::whole(200) };
    apply(&mut pool, 0, vec![Op::RequestRate(refund)]);
    assert_eq!(granted(&pool) - before, Tokens::whole(130));
}

fn is_closed_after(pool: &Pool, seconds: i64, is_closed: bool) -> bool {
    let mut pool = pool.clone();
    (0..seconds).for_each(|_| drop(apply(&mut pool, 1_000, vec![renewal(A, 5)])));
    pool.closes_credit(BUCKET, pool.raft_time(), is_closed).is_some()
}

#[test]
fn only_a_debt_beyond_the_credit_denies_requests_in_other_regions() {
    let uncovered = |debt| {
        let pool = in_debt(limit(1, 100, 0), debt, Rate::ZERO);
        pool.uncovered_debt(B, BUCKET, pool.raft_time()).map(|debt| debt.tokens.floor())
    };
    assert_eq!([90, 100, 130].map(uncovered), [None, None, Some(30)]);
}

#[test]
fn a_slow_bucket_gives_no_credit_until_its_refill_has_paid_the_debt() {
    let pool = in_debt(limit(1, 100, 0), 90, Rate::ZERO);
    assert_eq!([0, 85, 95].map(|seconds| is_closed_after(&pool, seconds, true)), [true, true, false]);
}

#[test]
fn closed_credit_stays_closed_during_a_flood() {
    let pool = in_debt(limit(100, 100, 0), 50, Rate::per_second(500));
    assert!(is_closed_after(&pool, 0, false));
    assert_eq!([true, false].map(|is_closed| is_closed_after(&pool, 1, is_closed)), [true, false]);
    assert!(!is_closed_after(&pool, 11, true), "the flood has not been reported again");
}

#[test]
fn no_region_gets_more_credit_than_the_burst() {
    let policy = Policy { mode: Mode::Approximate { max_overshoot: OVERSHOOT_MAX }, ..limit(10, 20, 0) };
    assert_eq!(live_cluster(policy).division(0).unwrap().overshoot(), Tokens::whole(40));
}
