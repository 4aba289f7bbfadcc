//! Leases of sliding limits.

use super::fixtures::*;
use super::kept::lose_data;
use super::staying::live;
use crate::leases::borrower::{Borrower, Kind, LeasePlan, Situation};
use crate::pool::*;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::Forecast;
use quorate_quota::limit::{Algorithm, Limit, Period, Quota};
use quorate_quota::policy::{Mode, Policy};

/// This many in any 100 s.
fn sliding(quota: u64) -> Policy {
    let quota = Quota { quota, per: Period::Length { seconds: 100 }, algorithm: Algorithm::SlidingLog };
    Policy { limit: Limit::Quota(quota), ..limit(1, 1, 0) }.as_written()
}

/// Both regions are live, and `A` has leased 6 of 10.
fn holding_slots() -> Pool {
    let mut pool = cluster_at(FEATURE_LEVEL, sliding(10));
    live(&mut pool, 1, &[A, B]);
    ask(&mut pool, LeaseRequest { want: Tokens(6), ..request(A, 1) }, &[]);
    assert_eq!(free(&pool), 4);
    pool
}

/// `occupied` has the seconds until slots free, and how many.
fn ask(pool: &mut Pool, request: LeaseRequest, occupied: &[(i64, i64)]) {
    let seen = Stamp { term: 1, raft_time: pool.raft_time() };
    let request = LeaseRequest { seen, largest_cost: Tokens(1), ..request };
    let forecast =
        Forecast::of(occupied.iter().map(|(after, slots)| (Micros::seconds(*after), Tokens(*slots))));
    apply(
        pool,
        0,
        vec![Op::RequestSlots(Box::new(SlotRequest { request, forecast, ..SlotRequest::default() }))],
    );
}

fn returning(seq: u64) -> LeaseRequest {
    LeaseRequest { want: Tokens::ZERO, ..request(A, seq) }
}

/// The free slots, which a snapshot must preserve.
fn free(pool: &Pool) -> i64 {
    let decoded: Pool = postcard::from_bytes(&postcard::to_stdvec(pool).unwrap()).unwrap();
    assert_eq!(&decoded, pool);
    pool.free(0, BUCKET, pool.raft_time()).0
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
    lose_data(&mut pool, Micros::ZERO);
    live(&mut pool, 1, &[A, B]);
    ask(&mut pool, LeaseRequest { epoch: 2, want: Tokens(3), ..request(A, 1) }, &[]);
    frees(&mut pool, &[A, B], &[(110, 1), (1, 7)]);
}

/// The log of an older release must replay as it did.
#[test]
fn a_correction_counts_until_its_region_has_reported_it() {
    for (level, expected) in [(PEER_LEVEL_MIN, [10, 10, 7]), (FEATURE_LEVEL, [2, 2, 7])] {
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

/// What `B` plans two seconds later at this `level`, when requests for one slot each wait or were denied.
fn plan(
    borrower: &mut Borrower,
    pool: &mut Pool,
    level: i64,
    waiting: i64,
    denied: i64,
) -> Option<LeasePlan> {
    live(pool, 2, &[A, B]);
    let (now, queued) = (pool.raft_time(), Tokens(waiting + denied));
    borrower.observe(now, queued, queued.min(Tokens(1)), Micros::ZERO);
    let situation = Situation {
        pool,
        policy: 0,
        bucket: BUCKET,
        window: None,
        kind: Kind::Slots,
        region: B,
        share: Default::default(),
        now,
        level: Tokens(level),
        overdraft: Tokens::ZERO,
        queued,
        denied: Tokens(denied),
        queued_max: queued.min(Tokens(1)),
        rtt: Micros::millis(50),
        stamp_age: Micros::ZERO,
        doubted_before: Micros::ZERO,
        is_cut_off: false,
        saves_ledgers: false,
    };
    borrower.consider(&situation).plan
}

#[test]
fn a_crowd_claims_by_its_own_cost_and_not_by_an_earlier_one() {
    let mut pool = holding_slots();
    let mut borrower = Borrower::new(pool.raft_time());
    borrower.observe(pool.raft_time(), Tokens(9), Tokens(9), Micros::ZERO);
    let plan = plan(&mut borrower, &mut pool, 0, 7, 0).unwrap();
    assert_eq!((plan.shortfall, plan.largest_cost), (Tokens(7), Tokens(1)));
}

#[test]
fn denials_make_a_region_starved_but_a_debt_does_not() {
    for (level, denied, is_starved) in [(0, 1, true), (-1, 0, false)] {
        let mut pool = holding_slots();
        let mut borrower = Borrower::new(pool.raft_time());
        plan(&mut borrower, &mut pool, level, 0, denied);
        plan(&mut borrower, &mut pool, level, 0, denied);
        assert_eq!(plan(&mut borrower, &mut pool, level, 1, 0).unwrap().is_denying, is_starved);
    }
}
