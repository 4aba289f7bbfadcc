//! Restoring a pool from a backup that may be stale.

use quorate_fixtures::cluster::{
    A, B, BUCKET, ack, apply, limit, rate_ops, renewal, request, request_ops, set, usable,
};
use quorate_fixtures::support::*;
use quorate_pool::*;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::lease_times;
use quorate_quota::limit::{Algorithm, Concurrent, Limit, Period, Quota, Unit};
use quorate_quota::policy::*;

const C: RegionId = RegionId(2);
const NOON: Micros = Micros::seconds(1_709_208_000);

fn cluster(policies: Vec<Policy>) -> Pool {
    let mut pool = Pool::default();
    let mut ops = vec![Op::Found { regions: regions(3), witnesses: Vec::new(), policies }];
    ops.extend([A, B, C].map(|region| Op::Join(Join { region, previous: 0, nonce: 5 })));
    ops.extend(
        [A, B, C].map(|region| Op::ReportClock {
            report: ClockReport { region, wall_clock: NOON },
            set_backs: None,
        }),
    );
    apply(&mut pool, 1, ops);
    pool
}

fn hourly(reserve_percent: u32, mode: Mode) -> Policy {
    let fraction = Fraction::percent(reserve_percent);
    let limit = Limit::Quota(Quota {
        quota: 90,
        per: Period::Calendar(Unit::Hour),
        algorithm: Algorithm::FixedWindow,
    });
    Policy { limit, ..policy("p", 1, Unit::Second, 1, mode, Reserve { rate: fraction, burst: fraction }) }
}

fn restored(pool: &Pool, names: &[&str], witnesses: &[&str], spent: AssumeSpent) -> Option<Pool> {
    let list = |names: &[&str]| -> Vec<RegionName> { names.iter().map(|name| (*name).into()).collect() };
    let pool = pool.clone().restored(&list(names), &list(witnesses), spent);
    assert!(pool.as_ref().is_none_or(|pool| pool.check() == Ok(())));
    pool
}

const ALL: [&str; 3] = ["r0", "r1", "r2"];

/// Acknowledges the current version for all regions and lets older leases expire.
fn settle(pool: &mut Pool) {
    let version = pool.version();
    let awaited: Vec<RegionId> = pool.unacked(version).collect();
    apply(pool, 61_000, awaited.into_iter().map(|region| ack(region, version)).collect());
    assert!(pool.is_settled());
}

fn join(pool: &mut Pool, region: RegionId) -> u64 {
    let (previous, _) = pool.epoch(region);
    apply(pool, 0, vec![Op::Join(Join { region, previous, nonce: 6 })]);
    pool.epoch(region).0
}

#[test]
fn token_buckets_start_empty_and_reserves_wait_for_settling() {
    let old = cluster(vec![limit(100, 100, 60)]);
    assert_eq!(old.free(0, BUCKET, old.raft_time()), Tokens::whole(40));
    let mut new = restored(&old, &ALL, &[], AssumeSpent::All).unwrap();
    // The old cluster may have spent every token in the backup.
    assert_eq!(new.free(0, BUCKET, new.raft_time()), Tokens::ZERO);
    assert_eq!(new.raft_time(), old.raft_time());
    assert_eq!([A, B, C].map(|region| usable(&new, region)), [(0, 0); 3]);
    assert_eq!(new.unacked(new.version()).collect::<Vec<_>>(), [A, B, C]);
    apply(&mut new, 500, vec![]);
    assert_eq!(new.free(0, BUCKET, new.raft_time()), Tokens::whole(20), "it fills at the pool's rate, 40/s");
    let version = new.version();
    apply(&mut new, 1, [A, B, C].map(|region| ack(region, version)).to_vec());
    assert!(!new.is_settled(), "no change settles at once");
    settle(&mut new);
    assert_eq!([A, B, C].map(|region| usable(&new, region)), [(20, 20); 3]);
    let initial = new.initial_level(0, A).map(|initial| initial.level);
    assert_eq!(initial, Some(Tokens::ZERO), "absent buckets start empty too");
}

#[test]
fn a_restore_does_not_wait_for_the_leases_of_the_old_cluster() {
    let mut new = restored(&cluster(vec![hourly(30, Mode::Strict)]), &ALL, &[], AssumeSpent::All).unwrap();
    let version = new.version();
    apply(&mut new, 11_000, vec![ack(A, version), ack(B, version)]);
    assert_eq!(new.unsettled_restore(), Some(version));
    apply(&mut new, 1, vec![ack(C, version)]);
    assert!(new.is_settled() && new.unsettled_restore().is_none());
}

#[test]
fn requests_from_the_old_cluster_are_ignored() {
    let mut old = cluster(vec![limit(100, 100, 10)]);
    let ops = request_ops(&old, request(A, 1));
    apply(&mut old, 1, ops);
    assert!(old.record(BUCKET, A).is_some_and(|record| record.state.live));
    let mut new = restored(&old, &ALL, &[], AssumeSpent::All).unwrap();
    let nodes: Vec<u64> = new.members().map(|member| member.node).collect();
    assert_eq!(nodes, [512, 513, 514], "node ids skip ahead");
    assert_eq!(new.epoch(A), (1 + (1 << 32) + 1, 0));
    // A late request from the old cluster changes nothing, and the saved lease counts until it expires.
    let before = new.record(BUCKET, A).cloned();
    let late = rate_ops(&new, request(A, 2));
    apply(&mut new, 1, late);
    assert_eq!(new.record(BUCKET, A).cloned(), before);
    let epoch = join(&mut new, A);
    let nonce = new.epoch(A).1;
    apply(
        &mut new,
        1,
        vec![
            Op::NameDataset { name: NameDataset { region: A, nonce, dataset_id: 1 }, stopped_in: None },
            renewal(A, nonce),
        ],
    );
    let fresh = rate_ops(&new, LeaseRequest { epoch, ..request(A, 1) });
    apply(&mut new, 1, fresh);
    let record = new.record(BUCKET, A).unwrap();
    assert!(record.extra.orphan().is_some() && record.granted <= Tokens::whole(1), "{record:?}");
}

#[test]
fn the_members_are_those_of_the_new_cluster() {
    let old = cluster(vec![limit(100, 100, 60)]);
    let mut new = restored(&old, &["r1", "r9", "tie"], &["tie"], AssumeSpent::All).unwrap();
    let phases: Vec<_> = new.members().map(|m| (m.name.to_string(), m.phase, m.witness)).collect();
    assert_eq!(
        phases,
        [
            ("r0".into(), MemberPhase::Removed, false),
            ("r1".into(), MemberPhase::Active, false),
            ("r2".into(), MemberPhase::Removed, false),
            ("r9".into(), MemberPhase::Active, false),
            ("tie".into(), MemberPhase::Active, true),
        ]
    );
    let (r9, tie) = (RegionId(3), RegionId(4));
    assert_eq!(new.unacked(new.version()).collect::<Vec<_>>(), [B, r9]);
    settle(&mut new);
    assert_eq!([A, B, r9, tie].map(|region| usable(&new, region)), [(0, 0), (30, 30), (30, 30), (0, 0)]);
    assert!(restored(&old, &["tie"], &["tie"], AssumeSpent::All).is_none(), "only witnesses");
    assert!(restored(&Pool::default(), &ALL, &[], AssumeSpent::All).is_none());
    // A restored cluster can be restored again.
    let again = restored(&new, &["r1"], &[], AssumeSpent::All).unwrap();
    assert_eq!(again.members().find(|m| &*m.name == "r1").map(|m| m.node), Some(1_024));
}

#[test]
fn windows_begun_by_the_new_members_clocks_are_empty() {
    for mode in [Mode::Strict, Mode::Split] {
        let old = cluster(vec![hourly(30, mode)]);
        let mut new = restored(&old, &ALL, &[], AssumeSpent::All).unwrap();
        settle(&mut new);
        // The clocks are an hour past the backup, in a window that the old cluster may also have reached.
        let later = NOON + Micros::seconds(3_700);
        apply(
            &mut new,
            1,
            [A, B, C]
                .map(|region| Op::ReportClock {
                    report: ClockReport { region, wall_clock: later },
                    set_backs: None,
                })
                .to_vec(),
        );
        apply(&mut new, 1, vec![]);
        let [withheld] = &new.withheld(later)[..] else { panic!("one quota") };
        assert_eq!((withheld.tokens, &withheld.causes[..]), (withheld.whole, &[WithheldBy::Restore][..]));
        assert_eq!(new.reserve(0, BUCKET, A), Share::default(), "{mode:?}");
        let whole_from = new.limits().schedule(0).unwrap().newest_layout_start().unwrap();
        assert!((later..later + Micros::seconds(10)).contains(&whole_from), "later windows are whole");
        let granted = |new: &mut Pool, seq, start| {
            let epoch = new.epoch(A).0;
            let wants = LeaseRequest { epoch, want: Tokens::whole(50), ..request(A, seq) };
            let seen = Stamp { term: 1, raft_time: new.raft_time() };
            let bucket = BucketId([u8::try_from(seq).unwrap(); 16]);
            let request = LeaseRequest { seen, bucket, ..wants };
            apply(new, 1, vec![Op::RequestAllotment(WindowLeaseRequest { start, request })]);
            new.record(bucket, A).map_or(Tokens::ZERO, |record| record.granted)
        };
        join(&mut new, A);
        apply(
            &mut new,
            0,
            vec![Op::NameDataset {
                name: NameDataset { region: A, nonce: 6, dataset_id: 1 },
                stopped_in: None,
            }],
        );
        let hour = NOON + Micros::seconds(3_600);
        assert_eq!(granted(&mut new, 1, hour), Tokens::ZERO, "{mode:?}");
        apply(&mut new, 3_600_000, vec![]);
        let next = granted(&mut new, 2, hour + Micros::seconds(3_600));
        assert_eq!(next.is_positive(), mode == Mode::Strict, "the next window begins whole ({mode:?})");
    }
}

#[test]
fn as_known_keeps_the_backups_remaining_quota() {
    let mut old = cluster(vec![hourly(30, Mode::Strict)]);
    let wants = LeaseRequest { want: Tokens::whole(50), demand: Rate::per_second(50), ..request(A, 1) };
    let seen = Stamp { term: 1, raft_time: old.raft_time() };
    apply(
        &mut old,
        1,
        vec![Op::Legacy(LegacyOp::RequestWindowLease(WindowLeaseRequest {
            start: NOON,
            request: LeaseRequest { seen, ..wants },
        }))],
    );
    let left = old.free(0, BUCKET, old.raft_time());
    assert!(left.is_positive() && left < Tokens::whole(63), "{left:?}");
    let known = restored(&old, &ALL, &[], AssumeSpent::AsKnown).unwrap();
    assert_eq!(known.free(0, BUCKET, known.raft_time()), left);
    let strict = restored(&old, &ALL, &[], AssumeSpent::All).unwrap();
    assert!(strict.free(0, BUCKET, strict.raft_time()) <= Tokens::ZERO);
}

#[test]
fn counted_limits_start_used_up() {
    let log = Limit::Quota(Quota {
        quota: 30,
        per: Period::Length { seconds: 900 },
        algorithm: Algorithm::SlidingLog,
    });
    let counts = Policy { limit: log, ..hourly(0, Mode::Split) };
    let old = cluster(vec![counts]);
    let mut new = restored(&old, &ALL, &[], AssumeSpent::All).unwrap();
    settle(&mut new);
    assert_eq!(new.initial_level(0, A).map(|initial| initial.level), Some(Tokens::ZERO));
    assert_eq!(restored(&old, &ALL, &[], AssumeSpent::AsKnown).unwrap().initial_level(0, A), None);
    // A policy change one span later still leaves the ledgers balanced.
    apply(&mut new, 900_000, vec![]);
    apply(&mut new, 1, set(vec![limit(1, 1, 0)]));
}

#[test]
fn permits_are_not_leased_until_the_old_ones_expire() {
    let ttl = Micros::seconds(10);
    let permits = Limit::Concurrent(Concurrent { permits: 10, ttl });
    let old = cluster(vec![Policy { limit: permits, ..hourly(30, Mode::Strict) }]);
    assert_eq!(old.free(0, BUCKET, old.raft_time()), Tokens::whole(7));
    let known = restored(&old, &ALL, &[], AssumeSpent::AsKnown).unwrap();
    assert_eq!(known.free(0, BUCKET, known.raft_time()), Tokens::whole(7));
    let mut new = restored(&old, &["r1", "r2", "tie"], &["tie"], AssumeSpent::All).unwrap();
    let request_all = |new: &mut Pool, seq| {
        let epoch = new.epoch(B).0;
        let ops = request_ops(new, LeaseRequest { epoch, want: Tokens::whole(9), ..request(B, seq) });
        apply(new, 1, ops);
        new.record(BUCKET, B).map_or(0, |record| probes::offer_or_balance(record).floor())
    };
    let held = new.initial_level(0, B).map(|initial| initial.level);
    assert_eq!(held, Some(Tokens::ZERO), "the reserve is capped until old permits expire");
    join(&mut new, B);
    assert_eq!(request_all(&mut new, 1), 0);
    let version = new.version();
    apply(&mut new, 20_000, vec![]);
    apply(&mut new, 1, [B, C].map(|region| ack(region, version)).to_vec());
    assert_eq!(request_all(&mut new, 2), 0);
    apply(&mut new, lease_times::stored_ttl(lease_times::stored_ttl(ttl)).0 / 1_000 - 10, vec![]);
    assert!(!new.is_settled());
    assert_eq!(request_all(&mut new, 3), 0);
    apply(&mut new, 20, vec![]);
    assert_eq!((new.is_settled(), request_all(&mut new, 4)), (true, 7));
    let shares = [B, C].map(|region| new.limits().usable_reserve(0, region).map(|share| share.burst.floor()));
    assert_eq!(shares, [Some(2), Some(1)]);
}

#[test]
fn restoring_is_deterministic() {
    let old = cluster(vec![limit(100, 100, 60), Policy { name: "q".into(), ..hourly(10, Mode::Strict) }]);
    let twice = [(); 2].map(|()| restored(&old, &ALL, &[], AssumeSpent::All).unwrap());
    assert_eq!(twice[0], twice[1]);
    assert_eq!(twice[0].cluster().feature_level(), FEATURE_LEVEL);
}

#[test]
fn an_estimate_that_the_search_after_a_restore_does_not_find_was_settled() {
    use quorate_fixtures::books::{CREDIT, QUOTA, bucket_of};
    for is_whole in [true, false] {
        let saved = quorate_fixtures::estimates::shop_with_estimates();
        let (data, names) = (saved.cluster().dataset_id(A).unwrap(), [saved.member(A).unwrap().name.clone()]);
        let mut pool = saved.restored(&names, &[], AssumeSpent::AsKnown).unwrap();
        // The quota takes over what the credit has paid for an estimate that ends, so only the sum stays.
        let row = |pool: &Pool| {
            let [quota, credit] = [QUOTA, CREDIT].map(|id| pool.usage().row(bucket_of(id)).unwrap());
            (quota.used + credit.used, quota.held)
        };
        let (used, held) = row(&pool);
        let ops = vec![
            Op::Join(Join { region: A, previous: pool.epoch(A).0, nonce: 9 }),
            Op::NameDataset { name: NameDataset { region: A, nonce: 9, dataset_id: data }, stopped_in: None },
            Op::Recounted(Recounted { region: A, is_whole }),
        ];
        quorate_fixtures::gaps::at(&mut pool, 14, ops);
        assert_eq!((held, row(&pool)), (400, (used, if is_whole { 0 } else { held })));
    }
}
