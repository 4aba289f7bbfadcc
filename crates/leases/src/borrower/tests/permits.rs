//! When a borrower requests and returns permits.

use crate::borrower::{Borrower, BorrowerInput, LeaseCeiling, LeaseKind, PreparedBucket, RequestContext};
use quorate_fixtures::cluster::{A, B, apply, cluster};
use quorate_fixtures::permits::*;
use quorate_pool::*;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::policy::*;

/// Runs A's borrower after `later` milliseconds, with idle permits and `queued` waiting callers. Returns the
/// offer if it sends a request.
fn run_borrower(borrower: &mut Borrower, pool: &mut Pool, later: i64, queued: i64) -> Option<i64> {
    apply(pool, later, vec![]);
    let (now, queued) = (pool.raft_time(), Tokens::whole(queued));
    let held = borrower.lease(now).1;
    borrower.observe(now, queued, queued.min(Tokens::whole(1)), Micros::ZERO);
    let plan = borrower
        .consider(&BorrowerInput {
            pool,
            policy: 0,
            bucket: ID,
            region: A,
            share: Share::default(),
            now,
            level: held,
            overdraft: Tokens::ZERO,
            queued,
            denied: Tokens::ZERO,
            queued_max: queued.min(Tokens::whole(1)),
            rtt: Micros::millis(50),
            stamp_age: Micros::ZERO,
            window: None,
            kind: LeaseKind::Permits,
            leases_doubted_before: Micros::ZERO,
            is_cut_off: false,
            is_short_of_ledgers: false,
        })
        .plan?;
    let LeaseCeiling::Permits(kept) = plan.ceiling else { panic!("{plan:?}") };
    let held = held.min(kept);
    let store = PreparedBucket { level: held, burst: held, ..PreparedBucket::default() };
    let epoch = pool.epoch(A).0;
    let context =
        RequestContext { region: A, epoch, bucket: ID, now, store_now: now, ..RequestContext::default() };
    let context = RequestContext { seen: Stamp { term: 0, raft_time: now }, ..context };
    let request = borrower.request(&plan, &store, &context);
    apply(pool, 0, request);
    borrower.on_record(pool.record(ID, A)?, None, now);
    Some(offer(pool, A))
}

#[test]
fn returning_permits_does_not_delay_the_next_request() {
    let mut pool = cluster(vec![permits(10, 0, [1, 1])]);
    let mut borrower = Borrower::new(pool.raft_time());
    assert_eq!(run_borrower(&mut borrower, &mut pool, 1_000, 9), Some(9));
    // One caller a second keeps the lease from ending.
    let callers = (1..1_000).map(|step| i64::from(step % 10 == 0));
    let mut offers = callers.filter_map(|queued| run_borrower(&mut borrower, &mut pool, 100, queued));
    assert!(offers.nth(2).is_some_and(|offer| offer < 9), "one return and two renewals");
    assert_eq!(run_borrower(&mut borrower, &mut pool, 250, 9), Some(9), "returns cause no backoff");
}

#[test]
fn an_idle_region_sends_few_lease_requests() {
    let mut pool = cluster(vec![permits(10, 0, [1, 1])]);
    let mut borrower = Borrower::new(pool.raft_time());
    assert_eq!(run_borrower(&mut borrower, &mut pool, 1_000, 1), Some(1));
    let requests = (0..600).filter_map(|_| run_borrower(&mut borrower, &mut pool, 100, 0)).count();
    assert!(requests <= 5, "{requests} in a minute");
}

#[test]
fn a_region_returns_a_spare_permit_as_soon_as_another_waits() {
    let mut pool = cluster(vec![permits(1, 0, [1, 1])]);
    let mut borrower = Borrower::new(pool.raft_time());
    assert_eq!(run_borrower(&mut borrower, &mut pool, 1_000, 1), Some(1));
    assert_eq!(request(&mut pool, B, 1, 0, 1), 0);
    assert_eq!(run_borrower(&mut borrower, &mut pool, 20, 0), Some(0));
    assert_eq!(offer(&pool, B), 1);
}

#[test]
fn more_waiting_callers_get_free_permits_at_once() {
    let mut pool = cluster(vec![permits(10, 0, [1, 1])]);
    let mut borrower = Borrower::new(pool.raft_time());
    assert_eq!(run_borrower(&mut borrower, &mut pool, 1_000, 1), Some(1));
    assert_eq!(run_borrower(&mut borrower, &mut pool, 20, 10), Some(10));
}

#[test]
fn a_region_repeats_a_return_of_permits_that_was_lost() {
    let mut pool = cluster(vec![permits(10, 0, [1, 1])]);
    let mut borrower = Borrower::new(pool.raft_time());
    assert_eq!(run_borrower(&mut borrower, &mut pool, 1_000, 9), Some(9));
    let context = RequestContext { now: pool.raft_time(), ..RequestContext::default() };
    borrower.request(
        &borrower.plan_return(LeaseKind::Permits, Tokens::ZERO),
        &PreparedBucket::default(),
        &context,
    );

    assert_eq!(run_borrower(&mut borrower, &mut pool, 2_500, 0), Some(0));
    assert_eq!(free(&pool), 10);
}
