//! Leases that stay, the liveness that they hang on, and the reserve's floor.

use crate::LEVEL_OF_0_5_0;
use quorate_fixtures::cluster::*;
use quorate_fixtures::staying::*;
use quorate_fixtures::support::{policy, regions};
use quorate_pool::*;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::limit::Unit;
use quorate_quota::policy::*;

/// The log of an older release must replay as it did.
#[test]
fn a_region_that_repeats_a_new_booking_keeps_its_turn() {
    for (level, expected) in [(LEVEL_OF_0_5_0, [12, 8]), (FEATURE_LEVEL, [4, 8])] {
        let mut pool = cluster_at(level, limit(1, 1, 0));
        live(&mut pool, 1, &[A, B]);
        for (region, seq) in [(A, 1), (B, 1), (A, 2)] {
            let mut ops = rate_ops(&pool, request(region, seq));
            let [Op::RequestTokens { request: _, terms, mix: None }] = &mut ops[..] else {
                panic!("{ops:?}")
            };
            terms.booking = Some(TurnBooking::New(Micros::seconds(4)));
            apply(&mut pool, 0, ops);
        }
        let ends = |region| pool.record(BUCKET, region).unwrap().turn_end().unwrap() - pool.raft_time();
        assert_eq!([A, B].map(ends), expected.map(Micros::seconds), "at level {level}");
    }
}

#[test]
fn a_lease_stays_while_its_region_renews_its_liveness() {
    let mut pool = leased();
    live(&mut pool, 3_600, &[A, B]);
    ask(&mut pool, request(B, 1));
    assert_eq!((held(&pool, A), held(&pool, B)), (WHOLE, Tokens::ZERO));
}

#[test]
fn a_lease_ends_with_its_regions_liveness_and_its_tokens_count_as_spent() {
    let mut pool = leased();
    live(&mut pool, 11, &[B]);
    ask(&mut pool, request(B, 1));
    assert_eq!(held(&pool, B), Tokens::ZERO);
    apply(&mut pool, 1_098, vec![renewal(B, 5)]);
    assert_eq!(pool.free(0, BUCKET, pool.raft_time()), Tokens::whole(10), "100 ms of refill");
    ask(&mut pool, request(B, 2));
    assert!(held(&pool, B) >= Tokens::whole(50));
}

#[test]
fn a_late_renewal_does_not_revive_a_lease() {
    let mut pool = leased();
    let before = pool.cluster().liveness(A, 1).unwrap();
    live(&mut pool, 13, &[B]);
    live(&mut pool, 1, &[A, B]);
    assert_ne!(pool.cluster().liveness(A, 1).unwrap().incarnation, before.incarnation);
    assert_eq!(pool.lease(BUCKET, A), None);
}

#[test]
fn the_stores_deadline_counts_from_before_the_request_and_allows_for_drift() {
    let until = leased().cluster().liveness(A, 1).unwrap().until;
    assert_eq!(until, Micros::seconds(1_000) + Micros::millis(11_880));
}

#[test]
fn the_leases_of_lost_data_last_until_their_deadline() {
    let mut pool = leased();
    quorate_fixtures::kept::lose_data(&mut pool, Micros::seconds(12));
    live(&mut pool, 11, &[A, B]);
    assert!(pool.cluster().has_former_leases(A));
    ask(&mut pool, request(B, 1));
    assert_eq!(held(&pool, B), Tokens::ZERO, "a former primary may still serve them");
    live(&mut pool, 2, &[A, B]);
    ask(&mut pool, request(B, 2));
    assert!(held(&pool, B).is_positive() && !pool.cluster().has_former_leases(A));
}

/// The log of an older release must replay as it did.
#[test]
fn they_end_sooner_once_nobody_can_use_the_lost_data() {
    let asks =
        [None, Some(LeaseRequest { epoch: 2, want: Tokens::ZERO, ..request(A, 1) }), Some(request(B, 1))];
    for (level, meanwhile) in [LEVEL_USAGE_RECONCILIATION - 1, LEVEL_USAGE_RECONCILIATION]
        .into_iter()
        .flat_map(|l| asks.clone().map(|ask| (l, ask)))
    {
        let mut pool = live_cluster_of(vec![limit(100, 100, 0)], level, Micros::seconds(1_800_000_000));
        ask(&mut pool, LeaseRequest { want: WHOLE, ..request(A, 1) });
        let named =
            Op::NameDataset { name: NameDataset { region: A, nonce: 5, dataset_id: 2 }, stopped_in: None };
        apply(&mut pool, 0, vec![Op::Join(Join { region: A, previous: 1, nonce: 5 }), named, renewal(A, 5)]);
        meanwhile.iter().for_each(|request| ask(&mut pool, request.clone()));
        quorate_fixtures::kept::lose_data(&mut pool, Micros::seconds(3));
        let free = [3, 2].map(|seconds| {
            live(&mut pool, seconds, &[A, B]);
            pool.free(0, BUCKET, pool.raft_time()).floor()
        });
        assert_eq!(
            free,
            [0, if level == LEVEL_USAGE_RECONCILIATION { 100 } else { 0 }],
            "{level}, {meanwhile:?}"
        );
    }
}

#[test]
fn what_a_lost_lease_held_is_out_of_reach_until_the_pool_has_refilled() {
    let mut pool = leased();
    quorate_fixtures::kept::lose_data(&mut pool, Micros::seconds(12));
    ask(&mut pool, LeaseRequest { want: Tokens::ZERO, ..request(A, 2) });
    live(&mut pool, 11, &[A, B]);
    let lacks = |pool: &Pool| pool.reach(0, BUCKET, pool.raft_time(), B).out_of_reach();
    assert_eq!(lacks(&pool), WHOLE);
    apply(&mut pool, 1_200, vec![renewal(A, 5), renewal(B, 5)]);
    let free = pool.free(0, BUCKET, pool.raft_time());
    assert!(free.is_positive() && free < WHOLE, "the lease has just ended: {free:?}");
    assert_eq!((free + lacks(&pool)).floor(), 100);
    live(&mut pool, 1, &[A, B]);
    assert_eq!(lacks(&pool), Tokens::ZERO);
}

#[test]
fn what_a_holder_returns_goes_to_a_claim_in_the_same_entry() {
    let mut pool = leased();
    ask(&mut pool, LeaseRequest { shortfall: Tokens::whole(1), ..request(B, 1) });
    ask(&mut pool, LeaseRequest { returned: Tokens::whole(30), ..keeping(40) });
    let pushed = pool.record(BUCKET, B).unwrap();
    assert!(pushed.push == 1 && pushed.granted >= Tokens::whole(30), "{pushed:?}");
    assert!(held(&pool, A) + held(&pool, B) <= WHOLE);
}

#[test]
fn a_region_counts_what_another_holds_unspent() {
    let pool = leased();
    assert_eq!(pool.free(0, BUCKET, pool.raft_time()), Tokens::ZERO);
    let reach = pool.reach(0, BUCKET, pool.raft_time(), B);
    assert_eq!(reach.level(), WHOLE);
    let claiming = |least| reach.claiming(least).beyond(Tokens::ZERO, Default::default());
    assert_eq!((claiming(WHOLE), claiming(WHOLE + Tokens(1))), (WHOLE, Tokens::ZERO));
}

#[test]
fn the_floor_comes_with_a_version_that_settles() {
    let small = policy("p", 10, Unit::Second, 20, Mode::Strict, Reserve::default());
    let mut pool = cluster(vec![small]);
    apply(&mut pool, 0, vec![Op::RaiseFeatureLevel(LEVEL_LIVENESS_LEASES)]);
    assert_eq!((pool.version(), usable(&pool, A).1), (2, 0), "the pool shrinks first");
    apply(&mut pool, 0, vec![ack(A, 2), ack(B, 2)]);
    apply(&mut pool, 11_000, Vec::new());
    assert!(pool.is_settled());
    assert_eq!(usable(&pool, A).1, 1);
}

#[test]
fn only_a_default_reserve_with_room_for_three_requests_gets_a_floor() {
    let least = |burst, reserve, weight| {
        let mut policy = policy("p", 10, Unit::Second, burst, Mode::Strict, reserve);
        policy.weights = regions(3).into_iter().zip([weight, 1, 1]).collect();
        policy.divide(&regions(3)).unwrap().shares[0].burst
    };
    let written = Reserve { rate: Fraction::percent(3), burst: Fraction::percent(3) };
    assert_eq!(least(9, Reserve::default(), 1), Tokens::whole(1));
    assert!(least(8, Reserve::default(), 1) < Tokens::whole(1));
    assert!(least(20, written, 1) < Tokens::whole(1));
    assert_eq!(least(20, Reserve::default(), 0), Tokens::ZERO);
}

#[test]
fn the_pool_fits_the_limit_that_holds_once_the_largest_version_has_settled() {
    let mut pool = cluster(vec![limit(1_000, 1_000, 0)]);
    apply(&mut pool, 0, vec![Op::RaiseFeatureLevel(LEVEL_LIVENESS_LEASES)]);
    apply(&mut pool, 0, set(vec![limit(100, 100, 80)]));
    apply(&mut pool, 0, set(vec![limit(100, 100, 0)]));
    assert_eq!(pool.free(0, BUCKET, pool.raft_time()), Tokens::whole(20), "regions may stay at version 2");
}
