//! The rules for quota windows: cluster time, open windows, window leases and policy changes.

use quorate_fixtures::cluster::{A, B, BUCKET, ack, apply, request, set};
use quorate_fixtures::support::*;
use quorate_pool::*;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::limit::{Algorithm, Limit, Period, Quota, Unit};
use quorate_quota::policy::*;

const C: RegionId = RegionId(2);
/// 2024-02-29T12:00:00Z
const NOON: Micros = Micros::seconds(1_709_208_000);
const HOUR: Period = Period::Calendar(Unit::Hour);

fn quota(quota: u64, reserve_percent: u32) -> Policy {
    let fraction = Fraction::percent(reserve_percent);
    let limit = Limit::Quota(Quota { quota, per: HOUR, algorithm: Algorithm::FixedWindow });
    Policy {
        limit,
        ..policy("p", 1, Unit::Second, 1, Mode::Strict, Reserve { rate: fraction, burst: fraction })
    }
}

/// Three regions that have joined but not reported their clocks.
fn silent_cluster(policies: Vec<Policy>) -> Pool {
    let mut pool = Pool::default();
    let mut ops = vec![Op::Found { regions: regions(3), witnesses: Vec::new(), policies }];
    ops.extend([A, B, C].map(|region| Op::Join(Join { region, previous: 0, nonce: 5 })));
    assert_eq!(apply(&mut pool, 0, ops).policies, Some(PolicyOutcome::Set(1)));
    pool
}

/// Three regions whose clocks read noon.
fn cluster(policies: Vec<Policy>) -> Pool {
    let mut pool = silent_cluster(policies);
    apply(&mut pool, 0, [A, B, C].map(|region| clock_report(region, NOON)).to_vec());
    pool
}

fn clock_report(region: RegionId, wall_clock: Micros) -> Op {
    Op::ReportClock { report: ClockReport { region, wall_clock }, set_backs: None }
}

fn window_ops(pool: &Pool, start: Micros, request: LeaseRequest) -> Vec<Op> {
    let seen = Stamp { term: 1, raft_time: pool.raft_time() };
    vec![Op::Legacy(LegacyOp::RequestWindowLease(WindowLeaseRequest {
        start,
        request: LeaseRequest { seen, ..request },
    }))]
}

/// The tokens granted to a region that has spent everything and wants `want`, or -1 if the pool refuses.
fn granted(pool: &mut Pool, region: RegionId, seq: u64, want: i64) -> i64 {
    let share = pool.limits().usable_reserve(0, region).unwrap_or_default();
    let read = pool.record(BUCKET, region).cloned().unwrap_or_default();
    let (read_seq, read_granted) = (read.seq, read.granted);
    let request = LeaseRequest {
        want: Tokens::whole(want),
        level: -share.cap(),
        read_seq,
        read_granted,
        ..request(region, seq)
    };
    let ops = window_ops(pool, NOON, request);
    apply(pool, 300, ops);
    pool.record(BUCKET, region).filter(|record| record.seq == seq).map_or(-1, |record| record.granted.floor())
}

fn free(pool: &Pool) -> i64 {
    pool.free(0, BUCKET, pool.raft_time()).floor()
}

#[test]
fn cluster_time_follows_a_majority_of_clocks() {
    let mut pool = silent_cluster(vec![quota(100, 0)]);
    let at = |pool: &Pool| pool.cluster().time(pool.raft_time()).map(|wall_clock| wall_clock - NOON);
    apply(&mut pool, 10, vec![clock_report(A, NOON + Micros::seconds(9_000))]);
    assert_eq!(at(&pool), None, "one of three is no majority");
    apply(&mut pool, 0, vec![clock_report(B, NOON)]);
    assert_eq!(at(&pool), Some(Micros::ZERO), "a single fast clock is ignored");
    // Raft time runs 1% slow, so 99 s stand for 100 s.
    apply(&mut pool, 99_000, vec![]);
    assert_eq!(at(&pool), Some(Micros::seconds(100)));
    // One clock is set back, and another jumps ahead by a year.
    apply(
        &mut pool,
        0,
        vec![
            clock_report(B, NOON - Micros::seconds(500)),
            clock_report(A, NOON + Micros::seconds(31_536_000)),
        ],
    );
    assert_eq!(at(&pool), Some(Micros::seconds(100)), "cluster time never decreases");
    apply(&mut pool, 9_900, vec![]);
    assert_eq!(at(&pool), Some(Micros::seconds(100)), "cluster time pauses until clocks catch up");
    // After a day's outage, two regions report again.
    apply(
        &mut pool,
        0,
        vec![
            clock_report(B, NOON + Micros::seconds(86_400)),
            clock_report(C, NOON + Micros::seconds(86_401)),
        ],
    );
    assert_eq!(at(&pool), Some(Micros::seconds(86_401)));
    apply(
        &mut pool,
        0,
        vec![
            clock_report(RegionId(7), Micros::MAX),
            clock_report(A, Micros(-7)),
            clock_report(C, Micros::MAX),
        ],
    );
    assert_eq!(at(&pool), Some(Micros::seconds(86_401)), "an absurd report counts as one wrong clock");
}

#[test]
fn only_the_open_window_accepts_requests() {
    let mut pool = silent_cluster(vec![quota(100, 0)]);
    assert_eq!(granted(&mut pool, A, 1, 9), -1, "cluster time is unknown");
    apply(&mut pool, 0, [A, B, C].map(|region| clock_report(region, NOON)).to_vec());
    assert_eq!(granted(&mut pool, A, 2, 1), 1);
    let is_accepted = |pool: &mut Pool, start: Micros, seq| {
        let mut other = request(B, seq);
        other.bucket = BucketId([seq as u8; 16]);
        let ops = window_ops(pool, start, other.clone());
        apply(pool, 1, ops);
        pool.record(other.bucket, B).is_some()
    };
    assert!(!is_accepted(&mut pool, NOON + Micros::seconds(1), 3), "no window begins then");
    assert!(!is_accepted(&mut pool, NOON - Micros::seconds(3_600), 4), "the window has ended");
    assert!(!is_accepted(&mut pool, NOON + Micros::seconds(3_600), 5), "the window has not begun");
    apply(&mut pool, 0, [A, B].map(|region| clock_report(region, NOON + Micros::millis(3_599_500))).to_vec());
    assert!(
        is_accepted(&mut pool, NOON + Micros::seconds(3_600), 6),
        "a region may start a window slightly early"
    );
    let plain = vec![Op::RequestLease(LeaseRequest {
        seen: Stamp { term: 1, raft_time: pool.raft_time() },
        ..request(B, 7)
    })];
    apply(&mut pool, 1, plain);
    assert_eq!(pool.record(BUCKET, B), None, "a quota request must name its window");
    let mut rates = cluster(vec![policy("p", 1, Unit::Second, 10, Mode::Strict, Reserve::default())]);
    let ops = window_ops(&rates, NOON, request(B, 8));
    apply(&mut rates, 1, ops);
    assert_eq!(rates.record(BUCKET, B), None, "a token bucket has no windows");
}

#[test]
fn the_ledger_of_an_ended_window_is_evicted() {
    let mut pool = cluster(vec![quota(100, 0)]);
    assert_eq!(granted(&mut pool, A, 1, 9), 1);
    let window = HOUR.window_at(NOON);
    assert_eq!(pool.bucket(BUCKET).unwrap().window, Some(window));
    assert_eq!(window, Window { start: NOON, end: NOON + Micros::seconds(3_600) });
    for _ in 0..40 {
        apply(&mut pool, 85_000, vec![]);
    }
    assert_eq!(pool.bucket_count(), 1, "the ledger keeps the window's spending");
    for _ in 0..4 {
        apply(&mut pool, 85_000, vec![]);
    }
    assert_eq!(pool.bucket_count(), 0);
    assert_eq!(granted(&mut pool, A, 2, 9), -1, "the ended window does not reopen");
}

#[test]
fn window_leases_are_small_and_reach_the_last_token() {
    let mut pool = cluster(vec![quota(1_000, 0)]);
    assert_eq!(granted(&mut pool, A, 1, 500), 10, "at most 1% of the quota");
    assert_eq!(granted(&mut pool, B, 1, 3), 3);
    let mut all = 13;
    let mut seq = 1;
    while free(&pool) > 0 {
        seq += 1;
        let got: i64 = [A, B, C].map(|region| granted(&mut pool, region, seq, 500)).into_iter().sum();
        assert!(got > 0, "{} are left", free(&pool));
        all += got;
    }
    assert_eq!(all, 1_000);
    assert_eq!(granted(&mut pool, A, seq + 1, 500), 0);
    let large =
        LeaseRequest { largest_cost: Tokens::whole(30), shortfall: Tokens::whole(30), ..request(B, 1) };
    let mut fresh = cluster(vec![quota(1_000, 0)]);
    let ops = window_ops(&fresh, NOON, large);
    apply(&mut fresh, 1, ops);
    assert_eq!(fresh.record(BUCKET, B).unwrap().granted, Tokens::whole(30), "enough for a large request");
    // Returned tokens become available again, up to the amount leased.
    assert_eq!((granted(&mut fresh, A, 1, 500), free(&fresh)), (10, 960));
    for (seq, returned, left) in [(2, 4, 964), (3, 50, 964)] {
        let (read_seq, read_granted) = (1, Tokens::whole(10));
        let returned = Tokens::whole(returned);
        let (want, demand) = Default::default();
        let back = LeaseRequest { returned, read_seq, read_granted, want, demand, ..request(A, seq) };
        let ops = window_ops(&fresh, NOON, back);
        apply(&mut fresh, 1, ops);
        assert_eq!(free(&fresh), left);
    }
}

#[test]
fn spent_tokens_stay_spent_when_the_quota_changes() {
    let mut pool = cluster(vec![quota(100, 0)]);
    for seq in 1..=40 {
        assert_eq!(granted(&mut pool, A, seq, 1), 1);
    }
    let to = |pool: &mut Pool, size| {
        apply(pool, 100, set(vec![quota(size, 0)]));
        free(pool)
    };
    assert_eq!(to(&mut pool, 120), 80, "just the difference");
    assert_eq!(to(&mut pool, 30), -10, "a reduction binds immediately");
    assert_eq!(granted(&mut pool, A, 41, 5), 0);
    assert_eq!(to(&mut pool, 45), 5);
    assert_eq!(granted(&mut pool, A, 42, 1), 1);
    assert_eq!(to(&mut pool, 0), -41);
    assert_eq!(to(&mut pool, 100), 59, "intermediate sizes do not matter");
    // An untouched bucket has the whole quota.
    assert_eq!(pool.free(0, BucketId([77; 16]), pool.raft_time()), Tokens::whole(100));
}

/// An operator removes a policy by mistake and adds it again.
#[test]
fn a_quota_removed_and_restored_keeps_its_remainder() {
    let mut pool = cluster(vec![quota(100, 30)]);
    assert_eq!((granted(&mut pool, A, 1, 1), free(&pool)), (1, 69));
    apply(&mut pool, 1, set(vec![]));
    apply(&mut pool, 1, [A, B, C].map(|region| ack(region, 2)).to_vec());
    apply(&mut pool, 1, set(vec![quota(100, 30)]));
    assert_eq!(free(&pool), 69);
    let share = |pool: &Pool| {
        let (usable, held) =
            (pool.limits().usable_reserve(0, B).unwrap(), pool.limits().capped_reserve(0, B, None));
        held.map_or(usable, |(_, share)| share).burst.floor()
    };
    assert_eq!(share(&pool), 0, "no reserve until the change settles");
    apply(&mut pool, 1, [A, B, C].map(|region| ack(region, 3)).to_vec());
    apply(&mut pool, 70_000, vec![]);
    assert!(pool.is_settled());
    assert_eq!((share(&pool), free(&pool)), (10, 69), "in the same window");

    // Returning with another reserve moves no tokens to the pool, even with a clock report in between.
    apply(&mut pool, 1, set(vec![]));
    apply(&mut pool, 1, vec![clock_report(A, NOON)]);
    apply(&mut pool, 1, set(vec![quota(100, 0)]));
    apply(&mut pool, 1, [A, B, C].map(|region| ack(region, 5)).to_vec());
    apply(&mut pool, 70_000, vec![]);
    assert!(pool.is_settled());
    assert_eq!(free(&pool), 69);
}

#[test]
fn a_quota_that_returns_in_another_mode_goes_on_unless_the_last_release_removed_it() {
    let share_after = |level, acknowledged: &[RegionId]| {
        let mut pool = cluster(vec![quota(60, 5)]);
        assert_eq!(granted(&mut pool, A, 1, 1), 1);
        apply(&mut pool, 1, vec![Op::RaiseFeatureLevel(level)]);
        apply(&mut pool, 1, set(vec![]));
        apply(&mut pool, 1, acknowledged.iter().map(|region| ack(*region, 2)).collect());
        apply(&mut pool, 1_000, set(vec![Policy { mode: Mode::Split, ..quota(60, 5) }]));
        let id = pool.policies().next().unwrap().id;
        (
            pool.limits().usable_reserve(id, B).unwrap().burst.floor(),
            pool.limits().capped_reserve(id, B, None).is_some(),
        )
    };
    assert_eq!(share_after(LEVEL_LIVENESS_LEASES, &[A, B, C]), (1, true), "B keeps its reserve, and no more");
    assert_eq!(share_after(LEVEL_LIVENESS_LEASES - 1, &[A, B, C]), (20, false));
    assert_eq!(
        share_after(LEVEL_LIVENESS_LEASES - 1, &[A, B]),
        (0, true),
        "C may still spend under the old policy"
    );
}

#[test]
fn shares_do_not_move_within_a_window() {
    let weighed = |weights: [u32; 3]| Policy {
        weights: [("r0", weights[0]), ("r1", weights[1]), ("r2", weights[2])]
            .map(|(r, w)| (r.into(), w))
            .into(),
        ..quota(100, 30)
    };
    let mut pool = cluster(vec![weighed([1, 0, 0])]);
    let burst = |pool: &Pool, region| pool.limits().usable_reserve(0, region).unwrap().burst.floor();
    assert_eq!((burst(&pool, A), burst(&pool, B), free(&pool)), (30, 0, 70));
    assert_eq!(granted(&mut pool, A, 1, 1), 1);
    // Half of the reserve becomes B's, half the pool's.
    let next = Policy {
        reserve: Reserve { rate: Fraction::NONE, burst: Fraction::percent(15) },
        ..weighed([0, 1, 0])
    };
    apply(&mut pool, 1, set(vec![next]));
    assert!(free(&pool) <= 69);
    apply(&mut pool, 1, [A, B, C].map(|region| ack(region, 2)).to_vec());
    assert_eq!(free(&pool), 54, "B's new share counts, and A's old share may be spent");
    apply(&mut pool, 70_000, vec![]);
    assert!(pool.is_settled());
    assert_eq!((burst(&pool, A), burst(&pool, B)), (0, 15));
    let (before, share) = pool.limits().capped_reserve(0, B, None).unwrap();
    assert_eq!(
        (share.burst, pool.limits().capped_reserve(0, A, None).unwrap().1.burst),
        (Tokens::ZERO, Tokens::ZERO)
    );
    assert_eq!(free(&pool), 54);
    // Reverting the change does not lift the cap in this window.
    apply(&mut pool, 1, set(vec![weighed([1, 0, 0])]));
    apply(&mut pool, 1, [A, B, C].map(|region| ack(region, 3)).to_vec());
    apply(&mut pool, 70_000, vec![]);
    assert_eq!(pool.limits().capped_reserve(0, A, None).unwrap().1.burst, Tokens::ZERO);
    // The next window starts with the whole quota.
    let wall_clock = pool.cluster().time(pool.raft_time()).unwrap();
    assert!(before > NOON && before < wall_clock);
    apply(&mut pool, 0, [A, B, C].map(|region| clock_report(region, NOON + Micros::seconds(3_600))).to_vec());
    assert_eq!(pool.limits().capped_reserve(0, A, None), None);
    let other = LeaseRequest { bucket: BucketId([1; 16]), ..request(A, 50) };
    let ops = window_ops(&pool, NOON + Micros::seconds(3_600), other);
    apply(&mut pool, 1, ops);
    assert_eq!(pool.free(0, BucketId([1; 16]), pool.raft_time()), Tokens::whole(69));
}

#[test]
fn a_new_region_gets_its_share_in_the_next_window() {
    let mut pool = cluster(vec![quota(90, 50)]);
    assert_eq!(pool.limits().usable_reserve(0, A).unwrap().burst, Tokens::whole(15));
    apply(&mut pool, 1, vec![Op::AddRegion(AddRegion { name: "r3".into(), previous: 0 })]);
    apply(&mut pool, 1, [A, B, C].map(|region| ack(region, 2)).to_vec());
    apply(&mut pool, 70_000, vec![]);
    let added = pool.region("r3").unwrap();
    assert!(pool.is_settled());
    assert_eq!(pool.limits().usable_reserve(0, added).unwrap().burst, Tokens::whole(11));
    assert_eq!(pool.limits().capped_reserve(0, added, None).unwrap().1, Share::default());
    assert_eq!(
        pool.limits().capped_reserve(0, A, None).unwrap().1.burst,
        pool.limits().usable_reserve(0, A).unwrap().burst
    );
}

#[test]
fn a_plain_raise_is_not_capped() {
    let mut pool = cluster(vec![quota(100, 20)]);
    let reserve = |pool: &Pool| {
        [A, B, C].map(|r| pool.limits().usable_reserve(0, r).unwrap().burst.floor()).iter().sum::<i64>()
    };
    assert_eq!((reserve(&pool), free(&pool)), (20, 80));
    apply(&mut pool, 1, set(vec![quota(200, 20)]));
    assert_eq!((reserve(&pool), free(&pool)), (20, 160), "the pool grows immediately");
    apply(&mut pool, 1, [A, B, C].map(|region| ack(region, 2)).to_vec());
    apply(&mut pool, 70_000, vec![]);
    assert_eq!((reserve(&pool), free(&pool)), (40, 160), "reserves grow after settling");
    assert_eq!(pool.limits().capped_reserve(0, A, None), None);
    assert_eq!(Rate::ZERO, pool.division(0).unwrap().rate);
}

#[test]
fn the_pool_knows_whether_a_capped_quota_has_had_a_pool() {
    let add = |name: &str| vec![Op::AddRegion(AddRegion { name: name.into(), previous: 0 })];
    let split = || vec![Policy { mode: Mode::Split, ..quota(90, 50) }];
    let mut pool = cluster(split());
    apply(&mut pool, 1, vec![Op::RaiseFeatureLevel(LEVEL_LIVENESS_LEASES)]);
    apply(&mut pool, 1, add("r3"));
    assert!(pool.limits().was_never_pooled(0));
    for change in [set(vec![quota(90, 50)]), set(split()), add("r4")] {
        apply(&mut pool, 1, change);
        assert!(!pool.limits().was_never_pooled(0));
    }
}
