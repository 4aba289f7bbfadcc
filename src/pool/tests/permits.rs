//! The rules for leasing permits.

use super::fixtures::{A, B, ack, apply, cluster, cluster_at, set};
use super::standing::{live, live_cluster};
use super::support::*;
use crate::leases::borrower::{Borrower, Holding, Kind, PreparedBucket, RequestContext, Situation};
use crate::pool::*;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::lease_times::{permit_lease_length, stored_ttl};
use quorate_quota::limit::{Concurrent, Limit, Unit};
use quorate_quota::policy::*;

const ID: BucketId = BucketId([3; 16]);
const TTL: Micros = Micros::seconds(10);

fn permits(permits: u64, reserve: u32, weights: [u32; 2]) -> Policy {
    let fraction = Fraction::percent(reserve);
    let reserve = Reserve { rate: fraction, burst: fraction };
    let limit = Limit::Concurrent(Concurrent { permits, ttl: TTL });
    let [a, b] = weights;
    Policy {
        limit,
        weights: [("r0".into(), a), ("r1".into(), b)].into(),
        ..policy("p", 1, Unit::Second, 1, Mode::Strict, reserve)
    }
}

/// The region reports `held` leased permits and requests `want` in total. Returns the offer.
fn request(pool: &mut Pool, region: RegionId, seq: u64, held: i64, want: i64) -> i64 {
    let request = LeaseRequest {
        region,
        epoch: pool.epoch(region).0,
        bucket: ID,
        seq,
        held_burst: Tokens::whole(held),
        demand: if want > 0 { Rate(1) } else { Rate::ZERO },
        want: Tokens::whole(want),
        largest_cost: Tokens::whole(1),
        seen: Stamp { term: 0, raft_time: pool.raft_time() },
        ..LeaseRequest::default()
    };
    apply(pool, 0, vec![Op::RequestLease(request)]);
    offer(pool, region)
}

fn offer(pool: &Pool, region: RegionId) -> i64 {
    pool.record(ID, region).map_or(0, |record| record.timed_offer().floor())
}

fn free(pool: &Pool) -> i64 {
    pool.balance(0, ID, pool.raft_time()).expect("there is a pool").free.1.floor()
}

#[test]
fn returned_permits_go_to_a_waiting_region() {
    let mut pool = cluster(vec![permits(10, 20, [1, 1])]);
    assert_eq!(pool.division(0).map(|division| division.lease), Some(permit_lease_length(TTL)));
    assert_eq!(request(&mut pool, A, 1, 0, 7), 7);
    assert_eq!((request(&mut pool, B, 1, 0, 3), free(&pool)), (1, 0), "one is left");
    let view = pool.permits(0, ID, pool.raft_time(), A).expect("permits are pooled");
    assert_eq!((view.missing, view.elsewhere), (Tokens::whole(2), Tokens::whole(1)), "B waits");
    // A returns three, and the pool pushes two of them to B.
    assert_eq!(request(&mut pool, A, 2, 4, 4), 4);
    assert_eq!((offer(&pool, B), free(&pool)), (3, 1));
    assert_eq!(pool.record(ID, B).map(|record| (record.push, record.granted)), Some((1, Tokens::ZERO)));
    // Expired leases free all their permits.
    apply(&mut pool, permit_lease_length(TTL).0 / 1_000, vec![]);
    assert_eq!(free(&pool), 8);
    assert_eq!(pool.check(), Ok(()));
}

/// A log of 0.4.0 must replay to the record that it had.
#[test]
fn spare_permits_show_elsewhere_only_from_feature_level_8_on() {
    for (level, spare) in [(entry::EXPLAINS_LACKS - 1, 0), (entry::EXPLAINS_LACKS, 3)] {
        let mut pool = cluster_at(level, permits(10, 0, [1, 1]));
        let request = LeaseRequest {
            region: A,
            epoch: pool.epoch(A).0,
            bucket: ID,
            seq: 1,
            demand: Rate(1),
            want: Tokens::whole(7),
            shortfall: Tokens::whole(-3),
            seen: Stamp { term: 0, raft_time: pool.raft_time() },
            ..LeaseRequest::default()
        };
        apply(&mut pool, 0, vec![Op::RequestLease(request)]);
        assert_eq!(offer(&pool, A), 7, "at level {level}");
        assert_eq!(pool.reach(0, ID, pool.raft_time(), B).spare().floor(), spare, "at level {level}");
    }
}

#[test]
fn the_permits_of_a_region_without_liveness_are_stranded() {
    let mut pool = live_cluster(permits(10, 0, [1, 1]));
    assert_eq!(request(&mut pool, A, 1, 0, 7), 7);
    let stranded = |pool: &Pool| pool.reach(0, ID, pool.raft_time(), B).details().stranded.floor();
    live(&mut pool, 2, &[A, B]);
    assert_eq!(stranded(&pool), 0);
    live(&mut pool, 14, &[B]);
    assert_eq!(stranded(&pool), 7);
    let mut without_liveness = pool.clone();
    live(&mut without_liveness, 13, &[]);
    assert_eq!((stranded(&without_liveness), free(&without_liveness)), (0, 3));
    live(&mut pool, 60, &[B]);
    assert_eq!((stranded(&pool), free(&pool)), (0, 10));
}

#[test]
fn a_new_epoch_adopts_the_permits_in_its_store() {
    let mut pool = cluster(vec![permits(10, 20, [1, 1])]);
    assert_eq!(request(&mut pool, A, 1, 0, 8), 8);
    let until = pool.record(ID, A).map(|record| record.expires);
    apply(&mut pool, 1_000, vec![Op::Join(Join { region: A, previous: 1, nonce: 6 })]);
    assert_eq!((request(&mut pool, A, 2, 5, 5), free(&pool)), (5, 0), "five of the eight are in use there");
    let record = pool.record(ID, A).expect("A has a record");
    assert_eq!(record.extra.orphan().map(|orphan| orphan.burst), Some(Tokens::whole(3)));
    assert!(record.expires >= until.expect("A had a record"), "adopted permits keep their expiry");
    assert_eq!(request(&mut pool, A, 3, 8, 8), 8, "A adopts the remaining permits");
    assert_eq!((request(&mut pool, A, 4, 9, 9), free(&pool)), (8, 0));
    assert_eq!(pool.check(), Ok(()));
}

#[test]
fn a_lowered_limit_frees_permits_only_once_regions_confirm() {
    let mut pool = cluster(vec![permits(10, 0, [1, 1])]);
    assert_eq!((request(&mut pool, A, 1, 0, 6), request(&mut pool, B, 1, 0, 4)), (6, 4));
    apply(&mut pool, 1, set(vec![permits(4, 0, [1, 1])]));
    assert_eq!(request(&mut pool, A, 2, 6, 6), 2, "half of the new limit");
    assert_eq!(free(&pool), -6, "all six may be in use");
    assert_eq!(request(&mut pool, B, 2, 4, 4), 2);
    assert_eq!((request(&mut pool, A, 3, 2, 2), request(&mut pool, B, 3, 1, 2)), (2, 2));
    assert_eq!(free(&pool), 0);
}

#[test]
fn a_reduced_reserve_is_freed_after_its_permits_expire() {
    let mut pool = cluster(vec![permits(10, 100, [1, 1])]);
    apply(&mut pool, 1, set(vec![permits(10, 20, [1, 1])]));
    let version = pool.version();
    apply(&mut pool, 1, vec![ack(A, version)]);
    apply(&mut pool, 60_000, vec![ack(B, version)]);
    assert_eq!((free(&pool), pool.is_settled()), (0, false), "callers may still hold five per region");
    let ttl_ms = stored_ttl(stored_ttl(TTL)).0 / 1_000;
    apply(&mut pool, ttl_ms - 10, vec![]);
    assert_eq!((free(&pool), pool.is_settled()), (0, false));
    apply(&mut pool, 20, vec![]);
    assert_eq!((free(&pool), pool.is_settled()), (8, true));
    // A change to another policy does not wait for permit leases.
    let other = policy("q", 1, Unit::Second, 1, Mode::Split, Reserve::default());
    apply(&mut pool, 1, set(vec![permits(10, 20, [1, 1]), other]));
    let version = pool.version();
    apply(&mut pool, 1, vec![ack(A, version), ack(B, version)]);
    assert!(pool.is_settled());
}

/// Runs A's borrower after `later` milliseconds, with idle permits and `queued` waiting callers. Returns the
/// offer if it sends a request.
fn run_borrower(borrower: &mut Borrower, pool: &mut Pool, later: i64, queued: i64) -> Option<i64> {
    apply(pool, later, vec![]);
    let (now, queued) = (pool.raft_time(), Tokens::whole(queued));
    let held = borrower.lease(now).1;
    borrower.observe(now, queued, queued.min(Tokens::whole(1)), Micros::ZERO);
    let plan = borrower
        .consider(&Situation {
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
            kind: Kind::Permits,
            doubted_before: Micros::ZERO,
            is_cut_off: false,
            saves_ledgers: false,
        })
        .plan?;
    let Holding::Permits(kept) = plan.hold else { panic!("{plan:?}") };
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
        &borrower.plan_return(Kind::Permits, Tokens::ZERO),
        &PreparedBucket::default(),
        &context,
    );

    assert_eq!(run_borrower(&mut borrower, &mut pool, 2_500, 0), Some(0));
    assert_eq!(free(&pool), 10);
}

#[test]
fn permits_above_a_lowered_limit_close_the_other_reserves() {
    // Each region has a reserve of a tenth. A uses that, and 70 leased permits.
    for (limit, closed) in [(100, None), (90, None), (85, Some(2)), (50, Some(5))] {
        let mut pool = cluster(vec![permits(100, 20, [1, 1])]);
        assert_eq!(request(&mut pool, A, 1, 0, 70), 70);
        apply(&mut pool, 1, set(vec![permits(limit, 20, [1, 1])]));
        request(&mut pool, A, 2, 70, 70);
        let owed =
            |pool: &Pool, me| pool.uncovered_debt(me, ID, pool.raft_time()).map(|debt| debt.tokens.floor());
        assert_eq!((owed(&pool, A), owed(&pool, B)), (None, closed), "{limit}");

        request(&mut pool, A, 3, 10, 10);
        assert_eq!(owed(&pool, B), None, "{limit}");
    }
}
