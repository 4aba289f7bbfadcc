//! The pool's basic rules: policies, tombstones, eviction and malformed entries.

use quorate_fixtures::cluster::*;
use quorate_fixtures::support::*;
use quorate_pool::*;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::limit::Limit;
use quorate_quota::policy::*;

#[test]
fn a_cluster_is_founded_once() {
    let mut pool = cluster(vec![limit(100, 100, 10)]);
    let again = vec![Op::Found { regions: regions(3), witnesses: Vec::new(), policies: vec![] }];
    assert_eq!(apply(&mut pool, 1, again).policies, None);
    assert_eq!((pool.regions().len(), pool.version()), (2, 1));
    assert_eq!((pool.region("r1"), pool.region("r2")), (Some(B), None));
    let refused = |regions: Vec<RegionName>, policies| {
        let mut pool = Pool::default();
        apply(&mut pool, 1, vec![Op::Found { regions, witnesses: Vec::new(), policies }]).policies
            == Some(PolicyOutcome::Refused)
    };
    assert!(refused(vec![], vec![]));
    assert!(refused(regions(65), vec![]));
    assert!(refused(vec!["a".into(), "a".into()], vec![]));
    assert!(refused(regions(2), vec![limit(1, 1, 0), limit(2, 2, 0)]), "a name twice");
    assert!(refused(regions(2), vec![limit(1 << 33, 1, 0)]), "an amount out of range");
}

#[test]
fn an_unexpected_version_is_a_conflict() {
    let mut pool = cluster(vec![limit(100, 100, 10)]);
    let set = |expected| {
        vec![Op::Legacy(LegacyOp::SetPolicies(SetPolicies { expected, policies: vec![limit(200, 100, 10)] }))]
    };
    assert_eq!(apply(&mut pool, 1, set(Some(7))).policies, Some(PolicyOutcome::Conflict(1)));
    assert_eq!(apply(&mut pool, 1, set(Some(1))).policies, Some(PolicyOutcome::Set(2)));
    assert_eq!(apply(&mut pool, 1, set(Some(1))).policies, Some(PolicyOutcome::Conflict(2)));
    assert_eq!(pool.policies().next().unwrap().division.unwrap().rate, Rate::per_second(200));
}

#[test]
fn a_reserve_shrinks_immediately_and_grows_after_settling() {
    let mut pool = cluster(vec![limit(100, 100, 20)]);
    assert_eq!(usable(&pool, A), (10, 10));
    apply(&mut pool, 1, set(vec![limit(100, 100, 60)]));
    assert_eq!(usable(&pool, A), (10, 10));
    // The pool counts the larger reserves immediately.
    assert_eq!(pool.free(0, BUCKET, pool.raft_time()), Tokens::whole(40));
    apply(&mut pool, 1, set(vec![limit(100, 100, 4)]));
    assert_eq!(usable(&pool, A), (2, 2), "the smallest of the three");
    assert_eq!(
        pool.free(0, BUCKET, pool.raft_time()),
        Tokens::whole(40),
        "the largest of the three counts until A and B acknowledge"
    );

    apply(&mut pool, 1, vec![ack(A, 2), ack(A, 3)]);
    assert_eq!(pool.unacked(3).collect::<Vec<_>>(), [B]);
    apply(&mut pool, 60_000, vec![]);
    assert!(!pool.is_settled(), "B has not acknowledged");
    assert_eq!(usable(&pool, A), (2, 2));
    apply(&mut pool, 1, vec![ack(B, 2)]);
    assert_eq!(usable(&pool, B), (2, 2));
    assert!(apply(&mut pool, 1, vec![ack(B, 3)]).acknowledged);
    assert!(pool.is_settled());
    assert!(!apply(&mut pool, 1, vec![ack(B, 3), ack(B, 9)]).acknowledged);

    apply(&mut pool, 1, set(vec![limit(100, 100, 60)]));
    apply(&mut pool, 1, vec![ack(A, 4), ack(B, 4)]);
    let wait = pool.settles_at().unwrap() - pool.raft_time();
    assert_eq!(wait, Micros::seconds(10) - Micros::millis(1));
    apply(&mut pool, 9_998, vec![]);
    assert_eq!(usable(&pool, A), (2, 2));
    apply(&mut pool, 1, vec![]);
    assert_eq!(usable(&pool, A), (30, 30));
    // An absent bucket gains capacity but no tokens. It is treated like an empty bucket that began a loan
    // just before the change, until that would have refilled and expired.
    assert_eq!(pool.initial_level(0, A).map(|u| u.level), Some(Tokens::whole(2)));
    apply(&mut pool, 31_900, vec![]);
    assert_eq!(pool.initial_level(0, A).map(|u| u.level), Some(Tokens::whole(2)));
    apply(&mut pool, 100, vec![]);
    assert_eq!(pool.initial_level(0, A), None);
}

#[test]
fn reserved_leased_and_free_add_up_to_the_limit() {
    let balanced = |pool: &Pool| {
        let balance = pool.balance(0, BUCKET, pool.raft_time()).unwrap();
        let (rate, burst) = balance.leased.iter().fold(balance.reserved, |(r, b), l| (r + l.0, b + l.1));
        assert_eq!((rate + balance.free.0, burst + balance.free.1), balance.whole, "{balance:?}");
        balance
    };
    let mut pool = cluster(vec![limit(100, 100, 20)]);
    let untouched = balanced(&pool);
    assert_eq!(untouched.whole, (Rate::per_second(100), Tokens::whole(100)));
    assert_eq!(untouched.reserved, (Rate::per_second(20), Tokens::whole(20)));
    assert_eq!((untouched.level, &untouched.leased[..]), (Tokens::whole(80), &[Default::default(); 2][..]));

    let ops = request_ops(&pool, request(A, 1));
    apply(&mut pool, 1, ops);
    let leased = balanced(&pool).leased;
    assert!(
        leased[0].0.is_positive() && leased[0].1.is_positive() && leased[1] == Default::default(),
        "{leased:?}"
    );

    // While a limit shrinks, free capacity is negative and the larger reserve counts.
    apply(&mut pool, 1, set(vec![limit(10, 10, 20)]));
    let shrinking = balanced(&pool);
    assert_eq!(shrinking.reserved, (Rate::per_second(20), Tokens::whole(20)));
    assert!(shrinking.free.0 < Rate::ZERO && shrinking.free.1 < Tokens::ZERO, "{shrinking:?}");
    apply(&mut pool, 1, vec![ack(A, 2), ack(B, 2)]);
    apply(&mut pool, 20_000, vec![]);
    assert_eq!(balanced(&pool).free, (Rate::per_second(8), Tokens::whole(8)));

    let split = Policy { mode: Mode::Split, ..limit(10, 10, 20) };
    assert_eq!(cluster(vec![split]).balance(0, BUCKET, Micros::ZERO), None);
}

#[test]
fn a_raise_adds_capacity_but_no_tokens() {
    let mut pool = cluster(vec![limit(10, 100, 0)]);
    apply(&mut pool, 1, set(vec![limit(10, 300, 0)]));
    assert_eq!(pool.free(0, BUCKET, pool.raft_time()), Tokens::whole(100));
    assert_eq!(pool.free(0, BUCKET, pool.raft_time() + Micros::seconds(5)), Tokens::whole(150));
    apply(&mut pool, 1, set(vec![limit(10, 50, 0)]));
    assert_eq!(pool.free(0, BUCKET, pool.raft_time()), Tokens::whole(50));
}

#[test]
fn policies_keep_their_ids_and_removed_ones_retire() {
    let named = |name: &str| Policy { name: name.into(), ..limit(100, 100, 10) };
    let mut pool = cluster(vec![named("a"), named("b")]);
    let ids = |pool: &Pool| pool.policies().map(|p| (p.policy.name.to_string(), p.id)).collect::<Vec<_>>();
    apply(&mut pool, 1, set(vec![named("c"), named("b")]));
    assert_eq!(ids(&pool), [("c".into(), 2), ("b".into(), 1)]);
    let op = request_ops(&pool, LeaseRequest { policy: 0, ..request(A, 1) });
    assert!(apply(&mut pool, 1, op).records.is_empty(), "a removed policy grants no lease");
    assert_eq!(pool.limits().usable_reserve(0, A), Some(Share::default()));
    apply(&mut pool, 1, set(vec![named("a")]));
    assert_eq!(ids(&pool), [("a".into(), 0)], "a policy restored before settling keeps its id");
    assert_eq!(pool.free(0, BUCKET, pool.raft_time()), Tokens::ZERO, "the restored policy gains no tokens");

    apply(&mut pool, 1, set(vec![]));
    apply(&mut pool, 1, vec![ack(A, 4), ack(B, 4)]);
    apply(&mut pool, 60_000, vec![]);
    assert!(pool.is_settled() && pool.limits().usable_reserve(0, A).is_none());
    apply(&mut pool, 1, set(vec![named("a")]));
    assert_eq!(ids(&pool), [("a".into(), 3)]);
    assert_eq!(pool.free(3, BUCKET, pool.raft_time()), Tokens::whole(90), "a new policy starts full");
}

#[test]
fn ledgers_are_dropped_with_their_policy_or_limit() {
    for next in [vec![], vec![Policy { limit: Limit::Unlimited, ..limit(100, 100, 10) }]] {
        let mut pool = cluster(vec![limit(100, 100, 10)]);
        let op = request_ops(&pool, request(A, 1));
        assert_eq!(apply(&mut pool, 1, op).records, [(A, BUCKET)]);
        apply(&mut pool, 1, set(next));
        apply(&mut pool, 1, vec![ack(A, 2), ack(B, 2)]);
        assert_eq!(pool.bucket_count(), 1);
        apply(&mut pool, 20_000, vec![]);
        assert!(pool.is_settled());
        assert_eq!(pool.bucket_count(), 0);
    }
}

#[test]
fn too_many_changes_at_once_are_refused() {
    let mut pool = cluster(vec![limit(100, 100, 10)]);
    for i in 0..VERSIONS_MAX as u64 {
        assert_eq!(
            apply(&mut pool, 1, set(vec![limit(i, 100, 10)])).policies,
            Some(PolicyOutcome::Set(i + 2))
        );
    }
    assert_eq!(apply(&mut pool, 1, set(vec![limit(7, 100, 10)])).policies, Some(PolicyOutcome::Refused));
    let version = pool.version();
    apply(&mut pool, 60_000, vec![ack(A, version), ack(B, version)]);
    assert!(pool.is_settled());
    assert_eq!(usable(&pool, A).0, 63 * 10 / 200, "the last accepted version applies");
}

#[test]
fn a_lease_request_is_applied_once() {
    let mut pool = cluster(vec![limit(100, 100, 10)]);
    let op = request_ops(&pool, request(A, 3));
    assert_eq!(apply(&mut pool, 1, op.clone()).records, [(A, BUCKET)]);
    let record = pool.record(BUCKET, A).unwrap().clone();
    assert!(record.granted.is_positive());
    for op in [
        op.clone(),
        request_ops(&pool, request(A, 2)),
        request_ops(&pool, LeaseRequest { epoch: 2, ..request(A, 9) }),
    ] {
        assert!(apply(&mut pool, 1, op).records.is_empty());
    }
    assert_eq!(pool.record(BUCKET, A), Some(&record));
    // After the lease expires, a duplicate first meets the tombstone and later is too old.
    apply(&mut pool, 15_000, vec![]);
    assert!(apply(&mut pool, 14_000, op.clone()).records.is_empty());
    assert!(apply(&mut pool, 30_000, op).records.is_empty());
}

/// The first request after an idle minute carries an old stamp.
#[test]
fn a_request_with_an_old_stamp_and_matching_age_is_accepted() {
    let mut pool = cluster(vec![limit(100, 100, 10)]);
    let seen = Stamp { term: 1, raft_time: pool.raft_time() };
    let late = LeaseRequest { seen, age: Micros::seconds(59), ..request(A, 1) };
    assert_eq!(apply(&mut pool, 60_000, vec![Op::RequestLease(late)]).records.len(), 1);
}

#[test]
fn a_large_cost_is_granted_whole_or_not_at_all() {
    let mut pool = cluster(vec![limit(1, 15, 0)]);
    let ten = Tokens::whole(10);
    let few = LeaseRequest { largest_cost: ten, want: ten, shortfall: ten, demand: Rate(1), ..request(A, 1) };
    let op = request_ops(&pool, few);
    apply(&mut pool, 1, op);
    assert!(pool.record(BUCKET, A).unwrap().granted >= Tokens(9_500_000));
    // The remainder is below one request's cost, so B gets nothing.
    let op = request_ops(
        &pool,
        LeaseRequest { largest_cost: ten, want: ten, shortfall: ten, demand: Rate(1), ..request(B, 1) },
    );
    apply(&mut pool, 1, op);
    assert_eq!(pool.record(BUCKET, B).unwrap().granted, Tokens::ZERO);
}

#[test]
fn an_entry_with_a_stamp_of_another_term_is_refused_whole() {
    let mut pool = cluster(vec![limit(100, 100, 10)]);
    let entry = Entry {
        stamp: Stamp { term: 1, raft_time: Micros::seconds(9) },
        ops: request_ops(&pool, request(A, 1)),
    };
    assert!(pool.apply(2, &entry).refused);
    assert_eq!((pool.raft_time(), pool.bucket_count()), (Micros(0), 0));
}

#[test]
fn idle_ledgers_are_evicted_incrementally() {
    let mut pool = cluster(vec![limit(100, 100, 10)]);
    for i in 0..2_000_u16 {
        let [x, y] = i.to_le_bytes();
        let mut id = [0; 16];
        (id[0], id[1]) = (x, y);
        let op = request_ops(&pool, LeaseRequest { bucket: BucketId(id), ..request(A, 1) });
        apply(&mut pool, 0, op);
    }
    assert_eq!(pool.bucket_count(), 2_000);
    assert_eq!(pool.ledgers().bytes(), 2_000 * 209);
    let mut timed = pool.clone();
    apply(&mut timed, 0, vec![Op::RaiseFeatureLevel(FEATURE_LEVEL)]);
    assert!(timed.needs_ticks() && !pool.needs_ticks(), "older members would not scan by time");
    (0..2).for_each(|_| drop(apply(&mut timed, 60_000, vec![])));
    assert!(!timed.needs_ticks(), "{} ledgers remain", timed.bucket_count());
    apply(&mut pool, 60_000, vec![]);
    assert!(pool.bucket_count() >= 1_980);
    for _ in 0..200 {
        apply(&mut pool, 1, vec![]);
    }
    assert_eq!(pool.bucket_count(), 0);
}

#[test]
fn an_unbalanced_ledger_is_frozen_until_its_records_expire() {
    let mut pool = cluster(vec![limit(100, 100, 10)]);
    let op = request_ops(&pool, request(A, 1));
    apply(&mut pool, 1, op);
    probes::corrupt_offer(&mut pool, BUCKET, Tokens::whole(500));
    assert_eq!(pool.check(), Err((BUCKET, Breach::Offer)));
    let op = request_ops(&pool, request(B, 1));
    let entry = Entry { stamp: Stamp { term: 1, raft_time: pool.raft_time() }, ops: op };
    assert_eq!(pool.apply(1, &entry).breached, [BUCKET]);
    assert!(pool.bucket(BUCKET).unwrap().frozen);
    let op = request_ops(&pool, request(B, 2));
    let entry = Entry { stamp: Stamp { term: 1, raft_time: pool.raft_time() }, ops: op };
    pool.apply(1, &entry);
    assert_eq!(pool.record(BUCKET, B).unwrap().granted, Tokens::ZERO);
    let later =
        Entry { stamp: Stamp { term: 1, raft_time: pool.raft_time() + Micros::seconds(60) }, ops: vec![] };
    pool.apply(1, &later);
    let now = pool.raft_time();
    assert_eq!(pool.free(0, BUCKET, now), Tokens::ZERO, "the ledger thaws empty");
    let op = request_ops(&pool, request(B, 3));
    apply(&mut pool, 500, op);
    assert!(pool.record(BUCKET, B).unwrap().offer_rate.is_positive());
}

/// No entry makes the pool panic or overcommit, and a pool restored from a snapshot stays identical.
#[test]
fn malformed_entries_are_harmless() {
    for seed in 0..60 {
        let mut rng = Rng(seed);
        let mut pool = cluster(vec![limit(100, 100, 10), Policy { name: "q".into(), ..limit(1, 5, 0) }]);
        let mut copy = pool.clone();
        for step in 0..120 {
            let ops = (0..rng.int(0, 3)).map(|_| malformed_op(&mut rng, &pool)).collect();
            let raft_time = pool.raft_time() + Micros(rng.int(-5_000_000, 5_000_000));
            let entry = Entry { stamp: Stamp { term: rng.pick(&[1, 1, 1, 2]), raft_time }, ops };
            let applied = pool.apply(1, &entry);
            assert!(applied.breached.is_empty(), "seed {seed}, step {step}: {entry:?}");
            assert_eq!(pool.check(), Ok(()), "seed {seed}, step {step}: {entry:?}");
            assert_eq!(copy.apply(1, &entry), applied);
            if rng.percent(5) {
                copy = postcard::from_bytes(&postcard::to_allocvec(&copy).unwrap()).unwrap();
            }
            let _ = pool.rate(
                0,
                BUCKET,
                Micros(amount(&mut rng)),
                A,
                quorate_pool::RegionDemand { rate: Rate(amount(&mut rng)), mix: None },
            );
        }
        assert!(copy == pool, "seed {seed}");
        for view in pool.buckets() {
            assert!(view.free_burst >= Tokens::ZERO || !pool.is_settled(), "{view:?}");
        }
    }
}

fn amount(rng: &mut Rng) -> i64 {
    match rng.int(0, 9) {
        0 => rng.pick(&[i64::MIN, i64::MAX, -1, 0, 1]),
        1 => rng.bits() as i64,
        _ => rng.int(-10_000_000, 200_000_000),
    }
}

fn malformed_op(rng: &mut Rng, pool: &Pool) -> Op {
    let region = RegionId(rng.pick(&[0, 0, 1, 1, 2, 3, u16::MAX]));
    match rng.int(0, 21) {
        0 => Op::Join(Join { region, previous: rng.pick(&[0, 1, 2, u64::MAX]), nonce: rng.bits() }),
        1 => Op::Ack { ack: Ack { region, version: rng.pick(&[0, 1, 2, 3, 4, u64::MAX]) }, reached: None },
        2 => {
            let mut p = limit(rng.pick(&[0, 1, 100, 1_000, u64::MAX]), rng.pick(&[0, 1, 100, u64::MAX]), 10);
            p.reserve = Reserve { rate: Fraction(rng.pick(&[0, 500_000, 1_000_000, u32::MAX])), ..p.reserve };
            p.mode = rng.pick(&[
                Mode::Strict,
                Mode::Split,
                Mode::Approximate { max_overshoot: Fraction(400_000) },
            ]);
            p.weights = [("r0".into(), rng.pick(&[0, 1, u32::MAX]))].into();
            Op::Legacy(LegacyOp::SetPolicies(SetPolicies { expected: None, policies: vec![p] }))
        }
        3 => Op::Found { regions: regions(3), witnesses: Vec::new(), policies: vec![] },
        4 => {
            let name = format!("r{}", rng.int(0, 3)).as_str().into();
            Op::AddRegion(AddRegion { name, previous: rng.pick(&[0, 0, 1, 2, 3, 4, 5]) })
        }
        5 => Op::RemoveRegion(RemoveRegion {
            region,
            node: rng.pick(&[1, 2, 3, 4, 5, u64::MAX]),
            presume_dead: rng.percent(50),
        }),
        _ => {
            let any = Micros(amount(rng));
            let seen = Stamp {
                term: rng.pick(&[1, 2]),
                raft_time: rng.pick(&[pool.raft_time(), pool.raft_time(), any]),
            };
            Op::RequestLease(LeaseRequest {
                region,
                epoch: rng.pick(&[pool.epoch(region).0, 0, 1, u64::MAX]),
                policy: rng.pick(&[0, 0, 0, 1, 2, u32::MAX]),
                bucket: rng.pick(&[BUCKET, BucketId([1; 16]), BucketId([0; 16])]),
                seq: rng.pick(&[rng.clone().bits() % 1_000, 0, u64::MAX]),
                read_seq: rng.clone().bits() % 1_000,
                read_granted: Tokens(amount(rng)),
                held_burst: Tokens(amount(rng)),
                held_rate: Rate(amount(rng)),
                returned: Tokens(amount(rng)),
                level: Tokens(amount(rng)),
                demand: Rate(amount(rng)),
                want: Tokens(amount(rng)),
                shortfall: Tokens(amount(rng)),
                largest_cost: Tokens(amount(rng)),
                seen,
                age: rng.pick(&[Micros(0), any]),
            })
        }
    }
}
