//! A record has its region's balance beside its claim, also after the region has lost it.

use super::recovery::{NOON, at_noon, daily, give_back, lose_data};
use quorate_fixtures::cluster::{A, B, BUCKET, apply, cluster_at, limit, renewal, request};
use quorate_pool::*;
use quorate_quota::amount::{Rate, Tokens};

/// The region has this `level` after a total allotment of `held`, and lacks `shortfall`.
fn asking(pool: &Pool, (region, seq): (RegionId, u64), amounts: [i64; 3]) -> LeaseRequest {
    let [held_burst, level, shortfall] = amounts.map(Tokens::whole);
    let (seen, want) = (Stamp { term: 1, raft_time: pool.raft_time() }, Tokens::ZERO);
    LeaseRequest { held_burst, level, shortfall, want, seen, demand: Rate::ZERO, ..request(region, seq) }
}

fn ask(pool: &mut Pool, sender: (RegionId, u64), amounts: [i64; 3]) {
    let (start, request) = (daily().window_at(NOON).unwrap().start, asking(pool, sender, amounts));
    apply(pool, 1, vec![Op::RequestAllotment(WindowLeaseRequest { start, request })]);
}

#[test]
fn returned_tokens_pay_a_debt_and_the_claim_beside_it() {
    let mut pool = at_noon();
    ask(&mut pool, (A, 1), [0, 100, 800]);
    ask(&mut pool, (B, 1), [0, -30, 80]);
    assert_eq!(pool.debt_of(B, BUCKET, pool.raft_time()), Tokens::whole(30));
    assert_eq!(postcard::from_bytes::<Pool>(&postcard::to_stdvec(&pool).unwrap()).unwrap(), pool);
    ask(&mut pool, (A, 2), [0, 100, 0]);
    let record = pool.record(BUCKET, B).unwrap();
    assert_eq!([record.granted, record.debt(), record.balance()].map(Tokens::floor), [80, 0, 50]);
}

#[test]
fn a_token_bucket_s_record_has_a_debt_and_a_claim() {
    let mut pool = cluster_at(FEATURE_LEVEL, limit(1, 100, 0));
    for (region, debt, shortfall) in [(A, 0, 100), (B, 30, 80)] {
        let (request, debt) = (asking(&pool, (region, 1), [0, -debt, shortfall]), Tokens::whole(debt));
        let request =
            Op::Legacy(LegacyOp::RequestTokens(RateRequest { request, debt, refund: Tokens::ZERO }, None));
        apply(&mut pool, 0, vec![renewal(region, 5), request]);
    }
    let record = pool.record(BUCKET, B).unwrap();
    assert_eq!([record.debt(), record.need.wanted()].map(Tokens::floor), [30, 80]);
}

#[test]
fn a_lost_allotment_is_withheld_until_it_is_given_back() {
    let mut pool = at_noon();
    ask(&mut pool, (A, 1), [0, 100, 300]);
    ask(&mut pool, (A, 2), [300, 140, 0]);
    lose_data(&mut pool, A);
    let withheld = pool.withheld(NOON).remove(0);
    assert_eq!([withheld.tokens, withheld.allotted].map(Tokens::floor), [100, 40]);
    assert!(give_back(&mut pool, 5_000, 1));
    assert_eq!((pool.free(0, BUCKET, pool.raft_time()).floor(), pool.withheld(NOON)), (640, vec![]));
}
