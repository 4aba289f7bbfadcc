//! What a borrower plans for a sliding limit.

use crate::borrower::{
    Borrower, BorrowerInput, LeaseCeiling, LeaseKind, LeasePlan, PreparedBucket, RequestContext,
};
use quorate_fixtures::cluster::*;
use quorate_fixtures::slots::*;
use quorate_fixtures::staying::live;
use quorate_pool::*;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::ShrinkTarget;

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
    let situation = BorrowerInput {
        pool,
        policy: 0,
        bucket: BUCKET,
        window: None,
        kind: LeaseKind::Slots,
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
        leases_doubted_before: Micros::ZERO,
        is_cut_off: false,
        is_short_of_ledgers: false,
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

#[test]
fn slots_shrink_to_a_lowered_limit_although_the_last_request_was_refused() {
    let mut pool = holding_slots();
    ask(&mut pool, LeaseRequest { want: Tokens(4), ..request(B, 1) }, &[]);
    let mut borrower = Borrower::new(pool.raft_time());
    let store = PreparedBucket { burst: Tokens(4), ..PreparedBucket::default() };
    let context = RequestContext { region: B, bucket: BUCKET, now: pool.raft_time(), ..Default::default() };
    borrower.request(
        &LeasePlan::holding(LeaseCeiling::Slots(ShrinkTarget::ALL), Tokens(1)),
        &store,
        &context,
    );
    borrower.void_request();

    apply(&mut pool, 1, set(vec![sliding(5)]));
    let ceiling = plan(&mut borrower, &mut pool, 4, 0, 0).map(|plan| plan.ceiling);
    assert!(
        matches!(ceiling, Some(LeaseCeiling::Slots(ceiling)) if ceiling.burst == Tokens(2)),
        "{ceiling:?}"
    );
}
