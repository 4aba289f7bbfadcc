//! How the pool applies a correction of what is left.

use super::quotas::{NOON, QuotaCluster, quota, without_reserve};
use quorate_fixtures::cluster::{A, B, BUCKET, ack, apply, cluster, limit, request, request_ops};
use quorate_pool::*;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::policy::*;

pub(super) fn correction(bucket: BucketId, start: Option<Micros>, left: Option<i64>) -> SetBucket {
    let (by, reason) = ("127.0.0.1".into(), "a test".into());
    let reset = ResetBucket { policy: 0, bucket, by, reason };
    SetBucket { reset, start, left: left.map(Tokens::whole), spent: Vec::new() }
}

/// Corrects a quota's bucket, with the spending that regions report.
fn set(pool: &mut QuotaCluster, left: Option<i64>, spent: &[(RegionId, i64)]) {
    let spent = spent.iter().map(|(region, spent)| (*region, pool.0.epoch(*region).0, Tokens::whole(*spent)));
    let spent = spent.collect();
    pool.apply(vec![Op::SetBucket(SetBucket { spent, ..correction(BUCKET, Some(NOON), left) })]);
}

#[test]
fn reported_spending_counts_only_in_the_current_epoch() {
    let mut pool = QuotaCluster::new(without_reserve(1_000), 1);
    let had = pool.request(A, 1, 0, 200).unwrap();
    set(&mut pool, Some(500), &[(A, had - 50)]);
    assert_eq!(pool.left(), 450, "50 are still in region A");
    // Without a report, the whole allotment counts as unspent.
    set(&mut pool, Some(500), &[]);
    assert_eq!(pool.left(), 500 - had);
    let before = pool.0.epoch(A).0;
    pool.join(A, 2, 1);
    let spent = vec![(A, before, Tokens::whole(had))];
    pool.apply(vec![Op::SetBucket(SetBucket { spent, ..correction(BUCKET, Some(NOON), Some(500)) })]);
    assert_eq!(pool.left(), 500 - had, "the report is from an earlier epoch");
    // Tokens that a store has lost do not count as unspent.
    pool.join(A, 3, 9);
    set(&mut pool, Some(500), &[(A, 0)]);
    assert_eq!(pool.left(), 500);
}

#[test]
fn a_raise_after_a_full_reset_adds_only_the_difference() {
    let mut pool = QuotaCluster::new(without_reserve(1_000), 1);
    let all = pool.request(A, 1, 0, 1_000).unwrap();
    set(&mut pool, None, &[(A, all)]);
    assert_eq!(pool.left(), 1_000);
    let raise = SetPolicies { expected: None, policies: vec![without_reserve(1_200)] };
    pool.apply(vec![Op::Legacy(LegacyOp::SetPolicies(raise))]);
    assert_eq!(pool.left(), 1_200);
    let balance = pool.0.balance(0, BUCKET, pool.0.raft_time()).unwrap();
    assert_eq!((balance.added, balance.whole.1), (Tokens::whole(all), Tokens::whole(1_200 + all)));
    // The target is capped at the quota.
    set(&mut pool, Some(5_000), &[(A, all)]);
    assert_eq!(pool.left(), 1_200);
}

#[test]
fn a_correction_allows_for_what_a_settling_change_adds() {
    let given_to = |name: &str| {
        let weights = ["r0", "r1"].map(|region| (region.into(), u32::from(region == name))).into();
        vec![Op::Legacy(LegacyOp::SetPolicies(SetPolicies {
            expected: None,
            policies: vec![Policy { weights, ..quota(1_000) }],
        }))]
    };
    let settle = |pool: &mut QuotaCluster| {
        pool.apply([A, B].map(|region| ack(region, pool.0.version())).to_vec());
        apply(&mut pool.0, 70_000, vec![]);
        assert!(pool.0.is_settled());
    };
    for level in [LEVEL_LIVENESS_LEASES, FEATURE_LEVEL] {
        let mut pool = QuotaCluster::at(level, quota(1_000), 1);
        for holder in ["r0", "r1"] {
            pool.apply(given_to(holder));
            set(&mut pool, Some(500), &[(A, 0), (B, 0)]);
            settle(&mut pool);
            let [a, b] = [A, B].map(|region| pool.0.reserve(0, BUCKET, region).cap().floor());
            assert_eq!(pool.left() + a + b, 500, "{holder} at level {level}");
        }
    }
}

#[test]
fn a_correction_lasts_until_its_window_ends() {
    let mut pool = QuotaCluster::new(quota(1_000), 1);
    set(&mut pool, Some(7), &[(A, 0), (B, 0)]);
    let view = pool.0.quota((0, BUCKET, KnownCapacity::default()), pool.0.raft_time(), A).unwrap();
    assert!(view.overdrawn && view.unspent_here.is_positive(), "reserves hold more than that: {view:?}");
    let later = |pool: &mut QuotaCluster, seconds| {
        let stamp = Stamp { term: 1, raft_time: pool.0.raft_time() + Micros::seconds(seconds) };
        pool.0.apply(1, &Entry { stamp, ops: vec![] });
    };
    (0..50).for_each(|_| later(&mut pool, 10));
    for region in [A, B] {
        let reserve = pool.0.limits().usable_reserve(0, region).unwrap().burst.floor();
        assert!(pool.request(region, 1, -reserve, 0).is_some());
    }
    assert_eq!(pool.left(), 7);
    // The eviction scan needs one entry to wrap around.
    for seconds in [4_000, 1] {
        later(&mut pool, seconds);
    }
    assert_eq!(pool.0.bucket(BUCKET).map(|view| view.level), None, "the ended window's ledger is evicted");
    pool.apply(vec![Op::SetBucket(correction(BUCKET, Some(NOON), Some(7)))]);
    assert_eq!(pool.0.bucket_count(), 0, "an ended window cannot be corrected");
}

fn shares(pool: &Pool) -> Vec<i64> {
    let reset = pool.reset(&BUCKET).unwrap();
    [A, B].iter().filter_map(|region| Some(reset.pending_for(*region)?.0)).collect()
}

#[test]
fn a_token_bucket_correction_discards_returns_until_it_is_taken() {
    let mut pool = cluster(vec![limit(100, 100, 20)]);
    let op = request_ops(&pool, LeaseRequest { level: Tokens::whole(10), ..request(A, 1) });
    apply(&mut pool, 1, op);
    let record = pool.record(BUCKET, A).unwrap().clone();
    let set = |pool: &mut Pool, left| {
        let op = Op::SetBucket(correction(BUCKET, None, Some(left)));
        let applied = apply(pool, 0, vec![op]);
        assert!(matches!(applied.policies, Some(PolicyOutcome::Reset(_))), "{applied:?}");
    };
    set(&mut pool, 30);
    let in_pool = pool.free(0, BUCKET, pool.raft_time());
    let all = in_pool.0 + shares(&pool).iter().sum::<i64>();
    assert!((29_999_990..=30_000_000).contains(&all), "{in_pool:?} {:?}", shares(&pool));
    // The region returns all its tokens before it learns of the correction.
    let returns_all = |seq, read: &LeaseRecord| LeaseRequest {
        read_seq: read.seq,
        read_granted: read.granted,
        returned: read.granted,
        want: Tokens::ZERO,
        demand: Default::default(),
        ..request(A, seq)
    };
    let op = request_ops(&pool, returns_all(2, &record));
    apply(&mut pool, 0, op);
    assert_eq!(pool.free(0, BUCKET, pool.raft_time()), in_pool);
    set(&mut pool, 0);
    assert_eq!((pool.free(0, BUCKET, pool.raft_time()), shares(&pool)), (Tokens::ZERO, vec![0, 0]));
}

#[test]
fn split_mode_divides_a_correction_by_share() {
    let mut split = quota(10);
    (split.mode, split.weights) = (Mode::Split, [("r0".into(), 3), ("r1".into(), 2)].into());
    let mut pool = QuotaCluster::new(split, 1).0;
    let set = |pool: &mut Pool, left| {
        let op = Op::SetBucket(correction(BUCKET, Some(NOON), left));
        apply(pool, 0, vec![op]);
        shares(pool).into_iter().map(|share| Tokens(share).floor()).collect::<Vec<_>>()
    };
    assert_eq!(set(&mut pool, Some(5)), [3, 2]);
    assert_eq!(set(&mut pool, None), [6, 4]);
    assert_eq!(pool.bucket_count(), 0);
    let take = |region| Op::TakeReset(TakeReset { region, epoch: 1, bucket: BUCKET, number: 2 });
    apply(&mut pool, 0, vec![take(A)]);
    assert_eq!(pool.reset(&BUCKET).unwrap().taken(A, 1), Some(Tokens::whole(6)));
    assert!(pool.correction(&BUCKET).is_some_and(|correction| correction.left.is_none()));
}
