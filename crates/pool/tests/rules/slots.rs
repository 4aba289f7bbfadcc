//! Leases of sliding limits.

use crate::LEVEL_OF_0_5_0;
use quorate_fixtures::cluster::*;
use quorate_fixtures::kept::lose_data;
use quorate_fixtures::slots::*;
use quorate_fixtures::staying::live;
use quorate_pool::*;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::limit::{Algorithm, Limit, Period, Quota};
use quorate_quota::policy::{Mode, Policy};

fn returning(seq: u64) -> LeaseRequest {
    LeaseRequest { want: Tokens::ZERO, ..request(A, seq) }
}

/// After each of these further seconds, this many slots are free.
fn frees(pool: &mut Pool, regions: &[RegionId], steps: &[(i64, i64)]) {
    for (seconds, expected) in steps {
        live(pool, *seconds, regions);
        assert_eq!(free(pool), *expected, "at {:?}", pool.raft_time());
    }
}

#[test]
fn occupied_slots_of_a_returned_lease_free_by_its_forecast() {
    let mut pool = holding_slots();
    ask(&mut pool, returning(2), &[(20, 2), (90, 3)]);
    frees(&mut pool, &[A, B], &[(19, 5), (1, 7), (69, 7), (1, 10), (60, 10)]);
    assert_eq!(pool.bucket_count(), 0);
}

#[test]
fn an_unreturned_lease_counts_for_a_window_after_its_deadline() {
    frees(&mut holding_slots(), &[B], &[(111, 4), (1, 10)]);
}

#[test]
fn a_lease_request_continues_a_lapsed_lease() {
    let mut pool = holding_slots();
    live(&mut pool, 13, &[B]);
    live(&mut pool, 1, &[A, B]);
    ask(&mut pool, returning(2), &[(80, 1)]);
    assert_eq!(free(&pool), 9);
}

#[test]
fn the_lease_of_lost_data_counts_beside_the_next() {
    let mut pool = holding_slots();
    apply(&mut pool, 0, vec![Op::Join(Join { region: A, previous: 1, nonce: 5 })]);
    // The slots are taken until the lease's deadline, or while anyone can use the lost data.
    for (starts_in, taken_for) in [(32, 110), (0, 98)] {
        let mut pool = pool.clone();
        lose_data(&mut pool, Micros::seconds(starts_in));
        live(&mut pool, 1, &[A, B]);
        ask(&mut pool, LeaseRequest { epoch: 2, want: Tokens(3), ..request(A, 1) }, &[]);
        frees(&mut pool, &[A, B], &[(taken_for, 1), (1, 7)]);
    }
}

/// The log of an older release must replay as it did.
#[test]
fn a_correction_counts_until_its_region_has_reported_it() {
    for (level, expected) in [(LEVEL_OF_0_5_0, [10, 10, 7]), (FEATURE_LEVEL, [2, 2, 7])] {
        let mut pool = cluster_at(level, sliding(10));
        live(&mut pool, 1, &[A, B]);
        let reset = ResetBucket { policy: 0, bucket: BUCKET, by: "operator".into(), reason: "test".into() };
        let set = SetBucket { reset, start: None, left: Some(Tokens(2)), spent: Vec::new() };
        apply(&mut pool, 1, vec![Op::SetBucket(set)]);
        let (at_once, number) = (free(&pool), pool.reset(&BUCKET).unwrap().number);
        ask(&mut pool, returning(1), &[]);
        let after_earlier_request = free(&pool);
        apply(&mut pool, 1, vec![Op::TakeReset(TakeReset { region: A, epoch: 1, bucket: BUCKET, number })]);
        ask(&mut pool, returning(2), &[(90, 3)]);
        assert_eq!([at_once, after_earlier_request, free(&pool)], expected, "at level {level}");
    }
}

#[test]
fn only_another_window_or_split_mode_makes_a_new_policy() {
    let changed = |policy: Policy| {
        let mut pool = holding_slots();
        apply(&mut pool, 1, set(vec![policy.as_written()]));
        let PolicyView { id, policy, .. } = pool.policies().next().unwrap();
        (id, policy.bucket_name() == sliding(10).bucket_name())
    };
    let window = |seconds| {
        let quota = Quota { quota: 10, per: Period::Length { seconds }, algorithm: Algorithm::SlidingWindow };
        Policy { limit: Limit::Quota(quota), ..sliding(10) }
    };
    assert_eq!([sliding(20), window(100)].map(changed), [(0, true); 2]);
    assert_eq!(
        [window(50), Policy { mode: Mode::Split, ..sliding(10) }, limit(5, 5, 0)].map(changed),
        [(1, false); 3]
    );
}

#[test]
fn members_of_the_last_release_are_sent_no_pooled_sliding_limit() {
    let change = SetPolicies { expected: None, policies: vec![sliding(5)] };
    assert_eq!(Op::ChangePolicies(change, Box::default()).level_to_propose(), 7);
}
