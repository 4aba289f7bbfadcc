//! A lease continues in a new epoch only if the store has kept its data.

use quorate_fixtures::cluster::*;
use quorate_pool::*;
use quorate_quota::amount::{Micros, Rate, Tokens};

/// A pool in which region A holds a lease in dataset 1, and has then joined again.
fn rejoined(feature_level: u32) -> (Pool, LeaseRecord) {
    let mut pool = cluster_at(feature_level, limit(100, 100, 10));
    let before = answer(&mut pool, LeaseRequest { want: Tokens::whole(60), ..request(A, 900) });
    assert!(before.rate > Rate::per_second(50) && before.granted.is_positive(), "{before:?}");
    apply(&mut pool, 1_000, vec![Op::Join(Join { region: A, previous: 1, nonce: 6 })]);
    (pool, before)
}

fn name_data(pool: &mut Pool, data: u64) {
    apply(
        pool,
        0,
        vec![Op::NameDataset {
            name: NameDataset { region: A, nonce: 6, dataset_id: data },
            stopped_in: None,
        }],
    );
}

fn answer(pool: &mut Pool, request: LeaseRequest) -> LeaseRecord {
    let ops = live_request_ops(pool, request);
    apply(pool, 0, ops);
    pool.record(BUCKET, A).unwrap().clone()
}

fn holding(lease: &LeaseRecord) -> LeaseRequest {
    LeaseRequest {
        epoch: 2,
        held_burst: lease.burst,
        held_rate: lease.rate,
        level: lease.burst,
        ..request(A, 1)
    }
}

#[test]
fn a_lease_continues_on_the_same_data() {
    for level in LEVELS {
        let (mut pool, before) = rejoined(level);
        assert_eq!(answer(&mut pool, holding(&before)).epoch, 1, "the store's data is not identified yet");
        name_data(&mut pool, 1);
        let is_timed = !pool.cluster().has_liveness_leases();
        assert_eq!(pool.resumable_leases(A).count(), usize::from(is_timed), "level {level}");
        let after = answer(&mut pool, holding(&before));
        assert_eq!((after.epoch, after.liability(), after.offer_rate), (2, before.liability(), before.rate));
        assert!(if is_timed { after.expires > before.expires } else { after.tenure == before.tenure });
        assert_eq!(pool.resumable_leases(A).count(), 0, "level {level}");
    }
}

#[test]
fn renewals_alone_keep_a_lease_over_a_restart_unless_the_store_may_have_hidden_a_failover() {
    for distrusts_leases in [false, true] {
        let (mut pool, before) = rejoined(FEATURE_LEVEL);
        name_data(&mut pool, 1);
        let Op::RenewLiveness(renewal) = renewal(A, 6) else { panic!("not a renewal") };
        for _ in 0..60 {
            apply(&mut pool, 1_000, vec![Op::RenewLiveness(RenewLiveness { distrusts_leases, ..renewal })]);
        }
        let kept = pool.lease(BUCKET, A).map(LeaseRecord::liability);
        assert_eq!(kept, (!distrusts_leases).then(|| before.liability()));
    }
}

#[test]
fn tokens_granted_to_the_previous_daemon_count_as_spent() {
    for level in LEVELS {
        let (mut pool, _) = rejoined(level);
        name_data(&mut pool, 1);
        let free = pool.free(0, BUCKET, pool.raft_time());
        let nothing = LeaseRequest { epoch: 2, demand: Rate::ZERO, want: Tokens::ZERO, ..request(A, 1) };
        assert_eq!(answer(&mut pool, nothing).liability(), Default::default(), "level {level}");
        assert_eq!(pool.free(0, BUCKET, pool.raft_time()), free, "level {level}");
    }
}

#[test]
fn a_lease_is_orphaned_on_other_data() {
    for level in LEVELS {
        let (mut pool, before) = rejoined(level);
        // The region renewed its liveness for 12 s, a second ago.
        let deadline = if pool.cluster().has_liveness_leases() {
            pool.raft_time() + Micros::seconds(11)
        } else {
            before.expires
        };
        name_data(&mut pool, 2);
        assert_eq!((pool.resumable_leases(A).count(), pool.lease(BUCKET, A)), (0, None), "level {level}");
        let orphan = answer(&mut pool, holding(&before)).extra.orphan().unwrap();
        assert_eq!((orphan.rate, orphan.burst, orphan.until), (before.rate, before.burst, deadline));
    }
}
