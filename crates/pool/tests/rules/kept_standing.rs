//! The kept parts of standing allotments: how long they last, and when a reduced one is free.

use quorate_fixtures::cluster::{A, B, ack, apply, set};
use quorate_fixtures::kept_standing::*;
use quorate_fixtures::standing::{ask, live, live_cluster, obtains, quota, usable_in, window};
use quorate_pool::*;
use quorate_quota::amount::Micros;
use quorate_quota::policy::Mode;

/// What `A` has of the running window by its `copy` of the pool, and what `B` could get.
fn shares(copy: &Pool, pool: &Pool) -> (i64, i64) {
    (usable_in(copy, A, window(pool, Micros::ZERO)), obtains(&mut pool.clone(), B, true))
}

/// `A`'s clock is so many seconds `ahead`.
fn acknowledge(pool: &mut Pool, epoch: u64, ahead: i64) {
    let (reductions, reached) =
        (pool.reductions_to_ack(A).unwrap(), window(pool, Micros::seconds(ahead)).1.start);
    let ops = vec![Op::AckKept(AckKept { region: A, epoch, reductions, reached })];
    assert!(Entry { stamp: Stamp::default(), ops: ops.clone() }.is_irrevocable());
    apply(pool, 0, ops);
}

#[test]
fn half_of_the_pool_is_kept_for_an_hour_whatever_the_majority_asks() {
    let (copy, mut pool) = (kept(), kept());
    assert_eq!(shares(&copy, &pool), (75, 25));
    for seconds in [20, 100, 3_480] {
        live(&mut pool, seconds, &[B]);
        ask(&mut pool, B, true);
        assert_eq!((shares(&copy, &pool), shares(&pool, &pool)), ((50, 50), (50, 50)));
    }
    live(&mut pool, 60, &[B]);
    assert_eq!(shares(&copy, &pool), (0, 100));
}

#[test]
fn a_reduced_part_counts_until_the_second_acknowledgement_and_in_the_windows_entered_by_then() {
    let (copy, mut pool) = (kept(), kept());
    apply(&mut pool, 0, set(vec![keeping(60)]));
    live(&mut pool, 200, &[B]);
    // The first two are from a daemon that has lost the region.
    for epoch in [0, 0, 1] {
        acknowledge(&mut pool, epoch, 0);
        live(&mut pool, 10, &[B]);
        assert_eq!(shares(&copy, &pool), (50, 10));
    }
    acknowledge(&mut pool, 1, 20);
    live(&mut pool, 15, &[B]);
    assert_eq!(shares(&copy, &pool), (50, 10));
    live(&mut pool, 15, &[B]);
    assert_eq!((shares(&pool, &pool), pool.reductions_to_ack(A)), ((0, 60), None));
    live(&mut pool, 70, &[B]);
    assert_eq!(pool.ledgers().bytes(), 0);
}

#[test]
fn the_setting_reaches_an_idle_allotment_unless_its_region_is_silent() {
    for (regions, expected) in [(&[A, B][..], (50, 50)), (&[B], (0, 100))] {
        let mut pool = live_cluster(quota(100, Mode::Strict));
        ask(&mut pool, A, false);
        live(&mut pool, 20, regions);
        apply(&mut pool, 0, set(vec![keeping(100)]));
        live(&mut pool, 20, &[B]);
        assert_eq!(shares(&pool, &pool), expected);
    }
}

#[test]
fn a_request_without_the_name_gets_nothing_while_a_part_may_be_kept() {
    let mut pool = kept();
    live(&mut pool, 60, &[]);
    assert_eq!(obtains(&mut pool, B, false), 0);
}

#[test]
fn a_region_that_has_left_or_is_dead_keeps_nothing() {
    for presume_dead in [false, true] {
        let mut pool = kept();
        let remove = RemoveRegion { region: A, node: pool.member(A).unwrap().node, presume_dead };
        apply(&mut pool, 0, vec![Op::RemoveRegion(remove), ack(B, 2)]);
        live(&mut pool, 30, &[B]);
        assert_eq!(shares(&pool, &pool), (0, if presume_dead { 100 } else { 50 }));
        apply(&mut pool, 0, vec![ack(A, 2)]);
        live(&mut pool, 30, &[B]);
        assert_eq!(shares(&pool, &pool), (0, 100));
    }
}
