//! The rules for adding and removing regions.

use quorate_fixtures::cluster::{
    A, B, BUCKET, ack, apply, cluster, limit, request, request_ops, set, usable,
};
use quorate_pool::*;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::policy::*;

const C: RegionId = RegionId(2);

fn add(name: &str, previous: u64) -> Vec<Op> {
    vec![Op::AddRegion(AddRegion { name: name.into(), previous })]
}

fn remove(pool: &Pool, region: RegionId, presume_dead: bool) -> Vec<Op> {
    let node = pool.member(region).unwrap().node;
    vec![Op::RemoveRegion(RemoveRegion { region, node, presume_dead })]
}

fn free(pool: &Pool) -> Tokens {
    pool.free(0, BUCKET, pool.raft_time())
}

fn phase(pool: &Pool, region: RegionId) -> MemberPhase {
    pool.member(region).unwrap().phase
}

fn changed(pool: &mut Pool, ops: Vec<Op>) -> Option<PolicyOutcome> {
    apply(pool, 1, ops).policies
}

#[test]
fn a_new_region_gets_its_share_when_the_change_settles() {
    // 60 in reserves: 30 each.
    let mut pool = cluster(vec![limit(100, 100, 60)]);
    assert_eq!((usable(&pool, A), free(&pool)), ((30, 30), Tokens::whole(40)));
    assert_eq!(changed(&mut pool, add("r2", 0)), Some(PolicyOutcome::Set(2)));
    let member = pool.member(C).unwrap();
    assert_eq!((&*member.name, member.node, member.phase), ("r2", 3, MemberPhase::Active));
    assert_eq!(pool.region_of_node("r2", 3), Some(C));
    assert_eq!(pool.region_of_node("r2", 2), None, "the node id must match");
    // The existing reserves shrink immediately, the new region waits, and the pool counts the largest
    // reserves.
    assert_eq!([A, B, C].map(|region| usable(&pool, region)), [(20, 20), (20, 20), (0, 0)]);
    assert_eq!(free(&pool), Tokens::whole(20));
    assert_eq!(pool.unacked(2).collect::<Vec<_>>(), [A, B], "the new region need not acknowledge");
    apply(&mut pool, 1, vec![ack(A, 2)]);
    apply(&mut pool, 60_000, vec![]);
    assert_eq!(usable(&pool, C), (0, 0), "B has not acknowledged");
    apply(&mut pool, 1, vec![ack(B, 2)]);
    assert!(pool.is_settled());
    assert_eq!(usable(&pool, C), (20, 20));
    // The new region gains capacity but no tokens, because the others may have just spent theirs.
    assert_eq!(pool.initial_level(0, C).map(|initial| initial.level), Some(Tokens::ZERO));
    // A duplicate changes nothing.
    assert_eq!(changed(&mut pool, add("r2", 0)), Some(PolicyOutcome::Set(2)));
    assert_eq!(pool.member(C).unwrap().node, 3);
}

#[test]
fn a_new_region_must_acknowledge_later_versions() {
    let mut pool = cluster(vec![limit(100, 100, 60)]);
    changed(&mut pool, add("r2", 0));
    changed(&mut pool, set(vec![limit(100, 100, 90)]));
    apply(&mut pool, 1, vec![ack(A, 3), ack(B, 3)]);
    apply(&mut pool, 60_000, vec![]);
    assert_eq!(usable(&pool, C), (20, 20), "C has not acknowledged the raise");
    assert_eq!(usable(&pool, A), (20, 20));
    apply(&mut pool, 1, vec![ack(C, 3)]);
    assert_eq!([A, C].map(|region| usable(&pool, region)), [(30, 30); 2]);
}

#[test]
fn a_leaving_region_is_removed_when_the_change_settles() {
    let mut pool = cluster(vec![limit(100, 100, 60)]);
    let ops = request_ops(&pool, request(B, 1));
    apply(&mut pool, 1, ops);
    assert!(pool.record(BUCKET, B).unwrap().offer_rate.is_positive());
    let op = remove(&pool, B, false);
    assert_eq!(changed(&mut pool, op.clone()), Some(PolicyOutcome::Set(2)));
    assert_eq!(phase(&pool, B), MemberPhase::Leaving { version: 2 });
    assert_eq!([A, B].map(|region| usable(&pool, region)), [(30, 30), (0, 0)]);
    // A leaving region can return its lease but gets nothing.
    let held_burst = Tokens::whole(7);
    let ops =
        LeaseRequest { held_burst, shortfall: Tokens::whole(5), level: Tokens::whole(-9), ..request(B, 2) };
    let ops = request_ops(&pool, ops);
    assert_eq!(apply(&mut pool, 1, ops).records, [(B, BUCKET)]);
    let record = pool.record(BUCKET, B).unwrap();
    assert_eq!((probes::offer_or_balance(record), record.offer_rate, record.granted), Default::default());
    assert_eq!(record.burst, held_burst, "held burst counts until it is returned or expires");
    let returns_all = request_ops(&pool, request(B, 3));
    apply(&mut pool, 1, returns_all);
    assert_eq!(pool.record(BUCKET, B).unwrap().burst, Tokens::ZERO);

    apply(&mut pool, 60_000, vec![ack(A, 2)]);
    assert_eq!((usable(&pool, A), pool.is_settled()), ((30, 30), false), "B has not acknowledged");
    assert_eq!(changed(&mut pool, op), Some(PolicyOutcome::Set(2)), "a duplicate changes nothing");
    let done = apply(&mut pool, 1, vec![ack(B, 2)]);
    assert_eq!((phase(&pool, B), done.joined), (MemberPhase::Removed, vec![B]));
    assert_eq!((usable(&pool, A), usable(&pool, B)), ((60, 60), (0, 0)));
    assert_eq!(pool.region_of_node("r1", 2), None);
    // The pool ignores a removed region and does not await its acknowledgement.
    let ops = request_ops(&pool, request(B, 4));
    assert!(apply(&mut pool, 1, ops).records.is_empty());
    for previous in 0..4 {
        let join = Op::Join(Join { region: B, previous, nonce: 9 });
        assert!(apply(&mut pool, 1, vec![join]).joined.is_empty());
    }
    changed(&mut pool, set(vec![limit(100, 100, 80)]));
    assert_eq!(pool.unacked(3).collect::<Vec<_>>(), [A]);
    apply(&mut pool, 60_000, vec![ack(A, 3)]);
    assert_eq!(usable(&pool, A), (80, 80));
}

#[test]
fn a_region_presumed_dead_is_not_awaited_and_its_lease_expires() {
    let mut pool = cluster(vec![limit(100, 100, 60)]);
    let ops = request_ops(&pool, request(B, 1));
    apply(&mut pool, 1, ops);
    let leased = pool.record(BUCKET, B).unwrap().liability();
    let op = remove(&pool, B, true);
    assert_eq!(apply(&mut pool, 1, op).joined, [B]);
    assert_eq!(pool.epoch(B), (2, 0), "the removal ends B's epoch");
    let ops = request_ops(&pool, request(B, 2));
    assert!(apply(&mut pool, 1, ops).records.is_empty());
    // The reserve is freed immediately, and the lease when it expires.
    assert_eq!(pool.record(BUCKET, B).unwrap().liability(), leased);
    let view = pool.bucket(BUCKET).unwrap();
    assert_eq!(view.free_burst, Tokens::whole(100 - 60) - leased.1, "A may come to use all reserves");
    assert_eq!(pool.unacked(2).collect::<Vec<_>>(), [A]);
    apply(&mut pool, 9_000, vec![ack(A, 2)]);
    assert_eq!(usable(&pool, A), (30, 30), "a lease has not passed");
    apply(&mut pool, 2_000, vec![]);
    assert_eq!((usable(&pool, A), phase(&pool, B)), ((60, 60), MemberPhase::Removed));
    assert_eq!(pool.bucket(BUCKET).unwrap().free_burst, Tokens::whole(40));
}

#[test]
fn a_leaving_region_can_be_presumed_dead_later() {
    let mut pool = cluster(vec![limit(100, 100, 60)]);
    let op = remove(&pool, B, false);
    changed(&mut pool, op);
    changed(&mut pool, set(vec![limit(100, 100, 80)]));
    apply(&mut pool, 60_000, vec![ack(A, 3)]);
    assert!(!pool.is_settled());
    assert_eq!(changed(&mut pool, add("r1", 2)), Some(PolicyOutcome::Refused), "B may still use its share");
    let op = remove(&pool, B, true);
    changed(&mut pool, op);
    assert!(pool.is_settled());
    assert_eq!((usable(&pool, A), phase(&pool, B)), ((80, 80), MemberPhase::Removed));
}

#[test]
fn a_returning_region_gets_a_new_node_id_and_continues_its_epochs() {
    let mut pool = cluster(vec![limit(100, 100, 60)]);
    let old = request_ops(&pool, request(B, 1));
    apply(&mut pool, 1, old);
    let op = remove(&pool, B, true);
    changed(&mut pool, op.clone());
    assert_eq!(changed(&mut pool, add("r1", 0)), Some(PolicyOutcome::Refused), "wrong previous node id");
    // A region presumed dead can return before its removal settles.
    assert_eq!(changed(&mut pool, add("r1", 2)), Some(PolicyOutcome::Set(3)));
    let member = pool.member(B).unwrap();
    assert_eq!((member.id, member.node, member.phase), (B, 3, MemberPhase::Active));
    assert_eq!((pool.region_of_node("r1", 2), pool.region_of_node("r1", 3)), (None, Some(B)));
    // A late duplicate does not remove the new incarnation.
    assert_eq!(changed(&mut pool, op), Some(PolicyOutcome::Set(3)));
    assert_eq!(phase(&pool, B), MemberPhase::Active);
    // The pool ignores the old incarnation.
    let former = request_ops(&pool, request(B, 2));
    assert!(apply(&mut pool, 1, former).records.is_empty());
    let join = |previous| vec![Op::Join(Join { region: B, previous, nonce: 8 })];
    assert!(apply(&mut pool, 1, join(0)).joined.is_empty());
    assert!(apply(&mut pool, 1, join(1)).joined.is_empty());
    assert_eq!(apply(&mut pool, 1, join(2)).joined, [B]);
    assert_eq!(pool.epoch(B), (3, 8));
    // The old incarnation's lease is orphaned.
    let new = request_ops(&pool, LeaseRequest { epoch: 3, ..request(B, 1) });
    assert_eq!(apply(&mut pool, 1, new).records, [(B, BUCKET)]);
    assert!(pool.record(BUCKET, B).unwrap().extra.orphan().is_some());
    assert_eq!(usable(&pool, B), (0, 0));
    apply(&mut pool, 11_000, vec![ack(A, 3)]);
    assert_eq!([A, B].map(|region| usable(&pool, region)), [(30, 30); 2]);
    assert_eq!(pool.initial_level(0, B).map(|initial| initial.level), Some(Tokens::ZERO));
}

#[test]
fn invalid_membership_changes_are_refused() {
    let mut pool = Pool::default();
    assert_eq!(changed(&mut pool, add("r0", 0)), Some(PolicyOutcome::Refused), "there is no cluster");
    let mut pool = cluster(vec![limit(100, 100, 60)]);
    let op = remove(&pool, B, true);
    changed(&mut pool, op);
    for presume_dead in [false, true] {
        let op = remove(&pool, A, presume_dead);
        assert_eq!(changed(&mut pool, op), Some(PolicyOutcome::Refused), "the last region must stay");
    }
    let unknown = RemoveRegion { region: RegionId(9), node: 9, presume_dead: true };
    assert_eq!(changed(&mut pool, vec![Op::RemoveRegion(unknown)]), Some(PolicyOutcome::Refused));
    assert_eq!(changed(&mut pool, add("", 0)), Some(PolicyOutcome::Refused));
    assert_eq!(changed(&mut pool, add(&"x".repeat(256), 0)), Some(PolicyOutcome::Refused));
    for i in 1..REGIONS_MAX {
        let added = changed(&mut pool, add(&format!("x{i}"), 0));
        assert_eq!(added, Some(PolicyOutcome::Set(pool.version())));
        let acks = pool.unacked(pool.version()).map(|region| ack(region, pool.version())).collect();
        apply(&mut pool, 60_000, acks);
    }
    assert_eq!(changed(&mut pool, add("one-too-many", 0)), Some(PolicyOutcome::Refused));
}

#[test]
fn a_dead_region_can_be_removed_at_the_version_limit() {
    let mut pool = cluster(vec![limit(100, 100, 10)]);
    for i in 0..VERSIONS_MAX as u64 {
        changed(&mut pool, set(vec![limit(i, 100, 10)]));
    }
    let version = pool.version();
    apply(&mut pool, 60_000, vec![ack(A, version)]);
    assert_eq!(changed(&mut pool, add("r2", 0)), Some(PolicyOutcome::Refused));
    let op = remove(&pool, B, false);
    assert_eq!(changed(&mut pool, op), Some(PolicyOutcome::Refused));
    let op = remove(&pool, B, true);
    assert_eq!(changed(&mut pool, op), Some(PolicyOutcome::Set(version + 1)));
    apply(&mut pool, 60_000, vec![ack(A, version + 1)]);
    assert!(pool.is_settled());
}

#[test]
fn weights_apply_among_active_regions() {
    let weights = [("r0".into(), 1), ("r1".into(), 2), ("r2".into(), 1)].into();
    let mut pool = cluster(vec![Policy { weights, ..limit(100, 100, 60) }]);
    assert_eq!([A, B].map(|region| usable(&pool, region).1), [20, 40]);
    changed(&mut pool, add("r2", 0));
    apply(&mut pool, 10_000, vec![ack(A, 2), ack(B, 2)]);
    assert_eq!([A, B, C].map(|region| usable(&pool, region).1), [15, 30, 15]);
    let op = remove(&pool, B, false);
    changed(&mut pool, op);
    apply(&mut pool, 10_000, vec![ack(A, 3), ack(B, 3), ack(C, 3)]);
    assert_eq!([A, B, C].map(|region| usable(&pool, region).1), [30, 0, 30]);
    assert_eq!(pool.raft_time(), Micros::seconds(20) + Micros::millis(2));
}

/// Whether the pool still counts a returned region's lease after a late request from its old incarnation.
fn lease_survives_late_request(epoch_starts_over: bool) -> bool {
    let mut pool = cluster(vec![limit(100, 100, 0)]);
    let former = request_ops(&pool, request(B, 1));
    apply(&mut pool, 1, former);
    let returns_all = LeaseRequest { demand: Rate::ZERO, want: Tokens::ZERO, ..request(B, 9) };
    let late = request_ops(&pool, returns_all);
    let op = remove(&pool, B, true);
    changed(&mut pool, op);
    changed(&mut pool, add("r1", 2));
    if epoch_starts_over {
        probes::forget_epoch(&mut pool, B);
    }
    let previous = pool.epoch(B).0;
    apply(&mut pool, 1, vec![Op::Join(Join { region: B, previous, nonce: 8 })]);
    let ops = request_ops(&pool, LeaseRequest { epoch: pool.epoch(B).0, ..request(B, 2) });
    assert_eq!(apply(&mut pool, 1, ops).records, [(B, BUCKET)]);
    let held = probes::offer_or_balance(pool.record(BUCKET, B).unwrap());
    assert!(held.is_positive());
    apply(&mut pool, 1, late);
    pool.record(BUCKET, B).unwrap().liability().1 >= held
}

#[test]
fn restarting_the_epoch_count_would_lease_capacity_twice() {
    assert!(lease_survives_late_request(false));
    assert!(!lease_survives_late_request(true), "the test must detect the deliberate bug");
}

#[test]
fn an_empty_lease_does_not_extend_an_orphaned_one() {
    let mut pool = cluster(vec![limit(100, 100, 0)]);
    let first = request_ops(&pool, LeaseRequest { want: Tokens::whole(100), ..request(B, 1) });
    apply(&mut pool, 1, first);
    let (held, until) = pool.record(BUCKET, B).map(|r| (r.liability().1, r.expires)).unwrap();
    assert!(held.is_positive());
    for (nonce, seconds) in [(8, 3), (9, 3), (10, 3)] {
        let previous = pool.epoch(B).0;
        apply(&mut pool, seconds * 1_000, vec![Op::Join(Join { region: B, previous, nonce })]);
        let ops = request_ops(&pool, LeaseRequest { epoch: pool.epoch(B).0, ..request(B, 2) });
        apply(&mut pool, 1, ops);
    }
    let orphan = pool.record(BUCKET, B).unwrap().extra.orphan().unwrap();
    assert_eq!((orphan.burst, orphan.until), (held, until));
}
