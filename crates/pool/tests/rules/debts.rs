//! Other regions see a debt until it is paid, its window ends, or the bucket is reset.

use quorate_fixtures::cluster::{A, B, BUCKET, apply, request};
use quorate_fixtures::support::*;
use quorate_pool::*;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::limit::{Algorithm, Limit, Period, Quota, TokenBucket, Unit};
use quorate_quota::policy::*;

const HOUR: Micros = Micros::seconds(3_600);

/// Two regions at this feature level, with `limit` entirely in the pool.
fn cluster(level: u32, limit: Limit) -> Pool {
    let none = Reserve { rate: Fraction::NONE, burst: Fraction::NONE };
    let policy = Policy { limit, ..policy("p", 1, Unit::Second, 1, Mode::Strict, none) };
    let mut pool = Pool::default();
    let mut ops = vec![
        Op::Found { regions: regions(2), witnesses: Vec::new(), policies: vec![policy] },
        Op::RaiseFeatureLevel(level),
    ];
    ops.extend([A, B].map(|region| Op::Join(Join { region, previous: 0, nonce: 5 })));
    apply(&mut pool, 0, ops);
    report_clocks(&mut pool, 0, Micros::ZERO);
    if pool.cluster().allots_quotas() {
        apply(
            &mut pool,
            0,
            [A, B]
                .map(|region| Op::NameDataset {
                    name: NameDataset { region, nonce: 5, dataset_id: 1 },
                    stopped_in: None,
                })
                .to_vec(),
        );
    }
    pool
}

fn quota() -> Limit {
    let per = Period::Calendar(Unit::Hour);
    Limit::Quota(Quota { quota: 1_000, per, algorithm: Algorithm::FixedWindow })
}

/// Both regions report this wall clock, `ms` after the last entry.
fn report_clocks(pool: &mut Pool, ms: i64, wall_clock: Micros) {
    apply(
        pool,
        ms,
        [A, B]
            .map(|region| Op::ReportClock { report: ClockReport { region, wall_clock }, set_backs: None })
            .to_vec(),
    );
}

/// A region reports a debt and requests tokens to cover it.
fn report_debt(pool: &mut Pool, region: RegionId, seq: u64, debt: i64) {
    let windowed = pool.policies().any(|view| view.policy.period().is_some());
    // A window lease is small unless a single request costs more.
    let largest_cost =
        Tokens::whole(if windowed && !pool.cluster().allots_quotas() { debt.max(1) } else { 1 });
    let debt = Tokens::whole(debt);
    let seen = Stamp { term: 1, raft_time: pool.raft_time() };
    let record = pool.record(BUCKET, region).cloned().unwrap_or_default();
    let (read_seq, read_granted) = (record.seq, record.granted);
    let request = LeaseRequest {
        want: -debt,
        shortfall: debt,
        level: -debt,
        largest_cost,
        seen,
        read_seq,
        read_granted,
        ..request(region, seq)
    };
    let start = Micros::ZERO;
    let op = match windowed {
        // The store has installed its whole allotment.
        true if pool.cluster().allots_quotas() => Op::RequestAllotment(WindowLeaseRequest {
            start,
            request: LeaseRequest { held_burst: record.burst, ..request },
        }),
        true => Op::Legacy(LegacyOp::RequestWindowLease(WindowLeaseRequest { start, request })),
        false => Op::RequestLease(request),
    };
    apply(pool, 10, vec![op]);
}

fn uncovered(pool: &Pool, me: RegionId) -> i64 {
    pool.uncovered_debt(me, BUCKET, pool.raft_time()).map_or(0, |uncovered| uncovered.tokens.floor())
}

#[test]
fn other_regions_see_the_debt_that_the_pool_cannot_cover() {
    let mut pool = cluster(5, quota());
    report_debt(&mut pool, A, 1, 700);
    assert_eq!((pool.free(0, BUCKET, pool.raft_time()).floor(), uncovered(&pool, B)), (300, 0));
    report_debt(&mut pool, B, 1, 700);
    assert_eq!((uncovered(&pool, A), uncovered(&pool, B)), (400, 0), "a region's own debt is excluded");
    // The debtor gets any remaining pool tokens with its next request.
    let raft_time = pool.raft_time();
    assert_eq!(pool.debt_of(B, BUCKET, raft_time) - pool.free(0, BUCKET, raft_time), Tokens::whole(400));
    // Advisory fields expire after a minute, but a quota's debt does not.
    apply(&mut pool, 600_000, vec![]);
    assert_eq!(uncovered(&pool, A), 400);
    assert_eq!(pool.ledgers().buckets_in_debt().collect::<Vec<_>>(), [BUCKET]);
    pool.check().unwrap();
}

#[test]
fn a_debt_ends_when_paid_or_when_the_window_ends() {
    let mut pool = cluster(5, quota());
    report_debt(&mut pool, A, 1, 1_500);
    assert_eq!(uncovered(&pool, B), 500);
    let lasts = pool.uncovered_debt(B, BUCKET, pool.raft_time()).unwrap().lasts;
    assert!(lasts <= HOUR && lasts > HOUR - Micros::seconds(10), "{lasts:?}");
    report_debt(&mut pool, A, 2, 0);
    assert_eq!(uncovered(&pool, B), 0);
    report_debt(&mut pool, A, 3, 100);
    assert_eq!(uncovered(&pool, B), 100);
    report_clocks(&mut pool, 3_600_000, HOUR);
    for _ in 0..3 {
        apply(&mut pool, 60_000, vec![]);
    }
    assert_eq!((uncovered(&pool, B), pool.bucket_count()), (0, 0), "the ledger is evicted");
}

#[test]
fn a_token_bucket_debt_shrinks_with_refill() {
    let mut pool = cluster(5, Limit::TokenBucket(TokenBucket { amount: 10, per: Unit::Second, burst: 100 }));
    report_debt(&mut pool, A, 1, 250);
    let (before, record) = (uncovered(&pool, B), pool.record(BUCKET, A).cloned().unwrap());
    assert!((140..=150).contains(&before), "{before}");
    assert!(record.offer_rate > Rate::per_second(5), "{record:?}");
    apply(&mut pool, 2_000, vec![]);
    assert!(uncovered(&pool, B) < before - 10, "{} after {before}", uncovered(&pool, B));
    report_debt(&mut pool, A, 2, 50);
    assert!(uncovered(&pool, B) > 0);
    let reset = ResetBucket { policy: 0, bucket: BUCKET, by: String::new(), reason: String::new() };
    apply(&mut pool, 10, vec![Op::Legacy(LegacyOp::ResetBucket(reset))]);
    assert_eq!(uncovered(&pool, B), 0);
}

#[test]
fn debts_are_not_tracked_below_feature_level_5() {
    let mut pool = cluster(4, quota());
    report_debt(&mut pool, A, 1, 1_500);
    assert_eq!(
        (uncovered(&pool, B), pool.free(0, BUCKET, pool.raft_time())),
        (0, Tokens::ZERO),
        "the pool still grants its tokens"
    );
}

#[test]
fn charge_always_needs_feature_level_5() {
    let none = Reserve::default();
    let fitting = policy("p", 1, Unit::Second, 1, Mode::Strict, none);
    let always = Policy { charge: Charging::Always, ..fitting.clone() };
    let level = |policies| {
        Op::Legacy(LegacyOp::SetPolicies(SetPolicies { expected: None, policies })).feature_level()
    };
    assert_eq!((level(vec![fitting.clone()]), level(vec![fitting, always])), (1, 5));
}
