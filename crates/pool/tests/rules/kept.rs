//! The kept parts of leases.

use quorate_fixtures::cluster::*;
use quorate_fixtures::kept::*;
use quorate_fixtures::staying::{keeping, live};
use quorate_pool::*;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::lease_times::KEPT_IN_POOL;
use quorate_quota::policy::{OnPartition, Policy};

/// The free burst, which a snapshot must preserve.
fn free(pool: &Pool) -> i64 {
    let decoded: Pool = postcard::from_bytes(&postcard::to_stdvec(pool).unwrap()).unwrap();
    assert_eq!(&decoded, pool);
    pool.bucket(BUCKET).map_or(100, |ledger| ledger.free_burst.floor())
}

#[test]
fn a_silent_region_keeps_half_for_an_hour() {
    let mut pool = holding(100);
    for (seconds, expected) in [(11, 0), (1, 50), (KEPT_IN_POOL.ceil_seconds() - 1, 50), (1, 100)] {
        live(&mut pool, seconds, &[B]);
        assert_eq!(free(&pool), expected);
    }
    live(&mut pool, 1, &[A, B]);
    let liveness = pool.cluster().liveness(A, 1).unwrap();
    assert_eq!(liveness.first_kept_incarnation, Some(liveness.incarnation), "the store must not revive it");
}

#[test]
fn a_kept_part_outlasts_any_number_of_lapses_without_a_request() {
    let mut pool = holding(100);
    for _ in 0..3 {
        live(&mut pool, 3_000, &[B]);
        live(&mut pool, 1, &[A, B]);
        assert_eq!(free(&pool), 50);
    }
    ask(&mut pool, keeping(10));
    assert_eq!(free(&pool), 90);
}

#[test]
fn a_grant_that_was_never_read_ends_with_the_burst_above_the_kept_part() {
    let mut pool = holding(50);
    let held =
        LeaseRequest { read_seq: 1, read_granted: Tokens::whole(50), level: Tokens::ZERO, ..keeping(50) };
    ask(&mut pool, LeaseRequest { seq: 2, want: Tokens::whole(100), ..held.clone() });
    assert_eq!(pool.record(BUCKET, A).unwrap().granted, Tokens::whole(50));
    live(&mut pool, 20, &[B]);
    live(&mut pool, 1, &[A, B]);
    ask(&mut pool, LeaseRequest { seq: 3, want: Tokens::whole(50), ..held });
    let record = pool.record(BUCKET, A).unwrap();
    assert_eq!((record.seq, record.burst, record.granted), (3, Tokens::whole(50), Tokens::ZERO));
}

#[test]
fn all_kept_parts_together_are_at_most_half() {
    let mut pool = holding(30);
    live(&mut pool, 2, &[A, B]);
    ask(&mut pool, wanting(B, 70));
    assert_eq!(free(&pool), 0);
    live(&mut pool, 13, &[]);
    assert_eq!(free(&pool), 50);
}

#[test]
fn nobody_waits_for_the_tokens_of_a_silent_region() {
    let mut pool = holding(100);
    live(&mut pool, 20, &[B]);
    assert_eq!(pool.reach(0, BUCKET, pool.raft_time(), B).level(), Tokens::whole(50));
}

#[test]
fn a_region_that_is_declared_dead_keeps_nothing() {
    let mut pool = holding(100);
    live(&mut pool, 20, &[B]);
    let node = pool.members().next().unwrap().node;
    apply(&mut pool, 1, vec![Op::RemoveRegion(RemoveRegion { region: A, node, presume_dead: true })]);
    assert_eq!(free(&pool), 100);
}

#[test]
fn the_kept_part_of_lost_data_ends_when_the_new_data_starts() {
    let mut pool = holding(100);
    lose_data(&mut pool, Micros::seconds(32));
    for (seconds, expected) in [(11, 0), (1, 50), (20, 50), (1, 100)] {
        live(&mut pool, seconds, &[A, B]);
        assert_eq!((free(&pool), pool.cluster().has_former_leases(A)), (expected, expected < 100));
    }
}

#[test]
fn what_is_kept_follows_the_policy_the_regions_and_the_store() {
    let kept = |pool: &Pool| {
        [Failovers::Harmless, Failovers::Strand, Failovers::Hidden]
            .map(|failovers| pool.lease_retention(0, BUCKET, A, failovers).all.burst.floor())
    };
    for (level, on_partition, of_two, alone) in [
        (LEVEL_SAFE_DEFAULTS - 1, None, [0, 0, 0], [100, 50, 0]),
        (LEVEL_SAFE_DEFAULTS, None, [50, 50, 0], [100, 50, 0]),
        (LEVEL_SAFE_DEFAULTS, Some(OnPartition::Keep), [50, 50, 0], [100, 100, 0]),
        (LEVEL_SAFE_DEFAULTS, Some(OnPartition::Reserve), [0, 0, 0], [0, 0, 0]),
    ] {
        let mut pool = cluster_at(level, Policy { on_partition, ..keeps(100) });
        assert_eq!(kept(&pool), of_two);
        let node = pool.members().last().unwrap().node;
        apply(&mut pool, 1, vec![Op::RemoveRegion(RemoveRegion { region: B, node, presume_dead: true })]);
        assert_eq!(kept(&pool), alone);
    }
}
