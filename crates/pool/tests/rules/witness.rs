//! The rules for witnesses and feature levels.

use quorate_fixtures::cluster::{A, B, BUCKET, ack, apply, cluster, limit, set, usable};
use quorate_fixtures::support::regions;
use quorate_pool::*;
use quorate_quota::amount::{Micros, Tokens};

const C: RegionId = RegionId(2);

fn found(witnesses: &[&str]) -> (Pool, Option<PolicyOutcome>) {
    let mut pool = Pool::default();
    let witnesses = witnesses.iter().map(|name| (*name).into()).collect();
    let found = Op::Found { regions: regions(3), witnesses, policies: vec![limit(100, 100, 60)] };
    let applied = apply(&mut pool, 1, vec![found]);
    (pool, applied.policies)
}

fn add(name: &str, previous: u64) -> Vec<Op> {
    vec![Op::AddWitness(AddRegion { name: name.into(), previous })]
}

fn remove(pool: &Pool, region: RegionId) -> Vec<Op> {
    let node = pool.member(region).unwrap().node;
    vec![Op::RemoveRegion(RemoveRegion { region, node, presume_dead: false })]
}

#[test]
fn a_witness_has_no_share_and_need_not_acknowledge() {
    let (mut pool, outcome) = found(&["r2"]);
    assert_eq!(outcome, Some(PolicyOutcome::Set(1)));
    let witness = pool.member(C).unwrap();
    assert!(witness.witness && witness.phase == MemberPhase::Active && witness.node == 3);
    assert_eq!([A, B, C].map(|region| usable(&pool, region)), [(30, 30), (30, 30), (0, 0)]);
    assert_eq!(pool.free(0, BUCKET, pool.raft_time()), Tokens::whole(40));

    apply(&mut pool, 1, set(vec![limit(200, 200, 60)]));
    assert_eq!(pool.unacked(2).collect::<Vec<_>>(), [A, B]);
    apply(&mut pool, 60_000, vec![ack(A, 2), ack(B, 2)]);
    assert!(pool.is_settled());
    assert_eq!([A, B, C].map(|region| usable(&pool, region)), [(60, 60), (60, 60), (0, 0)]);
}

#[test]
fn a_cluster_needs_a_serving_region() {
    assert_eq!(found(&["r0", "r1", "r2"]).1, Some(PolicyOutcome::Refused));
    let (mut pool, _) = found(&["r1", "r2"]);
    let gone = remove(&pool, A);
    assert_eq!(
        apply(&mut pool, 1, gone).policies,
        Some(PolicyOutcome::Refused),
        "the last serving region must stay"
    );
}

#[test]
fn adding_or_removing_a_witness_keeps_all_shares() {
    let mut pool = cluster(vec![limit(100, 100, 60)]);
    assert_eq!(apply(&mut pool, 1, add("tie", 0)).policies, Some(PolicyOutcome::Set(1)));
    let tie = pool.region("tie").unwrap();
    assert_eq!(pool.region_of_node("tie", 3), Some(tie));
    assert!(pool.is_settled());
    assert_eq!([A, B, tie].map(|region| usable(&pool, region)), [(30, 30), (30, 30), (0, 0)]);
    // A duplicate changes nothing. An active witness cannot become a region, nor the reverse.
    assert_eq!(apply(&mut pool, 1, add("tie", 0)).policies, Some(PolicyOutcome::Set(1)));
    let region = |name: &str, previous| vec![Op::AddRegion(AddRegion { name: name.into(), previous })];
    assert_eq!(apply(&mut pool, 1, region("tie", 3)).policies, Some(PolicyOutcome::Refused));
    assert_eq!(apply(&mut pool, 1, add("r0", 1)).policies, Some(PolicyOutcome::Refused));

    let gone = remove(&pool, tie);
    assert_eq!(apply(&mut pool, 1, gone.clone()).policies, Some(PolicyOutcome::Set(1)));
    assert_eq!(
        (pool.member(tie).unwrap().phase, pool.region_of_node("tie", 3)),
        (MemberPhase::Removed, None)
    );
    assert_eq!(apply(&mut pool, 1, add("tie", 0)).policies, Some(PolicyOutcome::Refused), "a late duplicate");
    assert_eq!(apply(&mut pool, 1, add("tie", 3)).policies, Some(PolicyOutcome::Set(1)));
    assert_eq!(pool.member(tie).unwrap().node, 4, "a new incarnation");
    assert_eq!(apply(&mut pool, 1, gone).policies, Some(PolicyOutcome::Set(1)));
    assert_eq!(
        pool.member(tie).unwrap().phase,
        MemberPhase::Active,
        "the removal names the previous incarnation"
    );

    // A removed witness can return as a region.
    let gone = remove(&pool, tie);
    apply(&mut pool, 1, gone);
    assert_eq!(apply(&mut pool, 1, region("tie", 4)).policies, Some(PolicyOutcome::Set(2)));
    apply(&mut pool, 60_000, vec![ack(A, 2), ack(B, 2)]);
    assert_eq!([A, B, tie].map(|region| usable(&pool, region)), [(20, 20), (20, 20), (20, 20)]);
}

#[test]
fn a_witness_clock_counts_for_cluster_time() {
    let (mut pool, _) = found(&["r2"]);
    let clock_report = |region, seconds| Op::ReportClock {
        report: ClockReport { region, wall_clock: Micros::seconds(seconds) },
        set_backs: None,
    };
    apply(&mut pool, 1, vec![clock_report(A, 5_000)]);
    assert_eq!(pool.cluster().time(pool.raft_time()), None);
    apply(&mut pool, 0, vec![clock_report(C, 4_000)]);
    assert_eq!(pool.cluster().time(pool.raft_time()), Some(Micros::seconds(4_000)));
}

#[test]
fn the_feature_level_only_rises() {
    let mut pool = cluster(vec![limit(100, 100, 10)]);
    assert_eq!(pool.cluster().feature_level(), 1);
    apply(&mut pool, 1, vec![Op::RaiseFeatureLevel(2)]);
    assert_eq!(pool.cluster().feature_level(), 2);
    apply(&mut pool, 1, vec![Op::RaiseFeatureLevel(1)]);
    assert_eq!(pool.cluster().feature_level(), 2);
    let bytes = postcard::to_stdvec(&pool).unwrap();
    assert_eq!(postcard::from_bytes::<Pool>(&bytes).unwrap(), pool);
}
