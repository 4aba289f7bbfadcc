//! The rules for leasing permits.

use quorate_fixtures::cluster::{A, B, ack, apply, cluster, cluster_at, set};
use quorate_fixtures::permits::*;
use quorate_fixtures::standing::{live, live_cluster};
use quorate_fixtures::support::*;
use quorate_pool::*;
use quorate_quota::amount::{Rate, Tokens};
use quorate_quota::lease_times::{permit_lease_length, stored_ttl};
use quorate_quota::limit::Unit;
use quorate_quota::policy::*;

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
    for (level, spare) in [(LEVEL_EXPLAINS_SHORTAGES - 1, 0), (LEVEL_EXPLAINS_SHORTAGES, 3)] {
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
