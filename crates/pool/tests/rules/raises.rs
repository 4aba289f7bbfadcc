//! Below feature level 7, a raised quota takes effect in its window, or the pool predicts what it withholds.

use proptest::prelude::*;
use quorate_fixtures::cluster::{A, B, BUCKET, ack, apply, set};
use quorate_fixtures::support::{policy, regions};
use quorate_pool::*;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::limit::{Algorithm, Limit, Period, Quota, Unit};
use quorate_quota::policy::*;

const REGIONS: [RegionId; 3] = [A, B, RegionId(2)];
/// 2024-02-29T12:00:00Z
const NOON: Micros = Micros::seconds(1_709_208_000);
pub(super) const MIDNIGHT: Micros = Micros::seconds(1_709_251_200);

fn counted_by(algorithm: Algorithm, quota: u64) -> Limit {
    Limit::Quota(Quota { quota, per: Period::Calendar(Unit::Day), algorithm })
}

pub(super) fn quota(quota: u64) -> Policy {
    let limit = counted_by(Algorithm::FixedWindow, quota);
    Policy { limit, ..policy("p", 1, Unit::Second, 1, Mode::Strict, Reserve::default()) }
}

pub(super) fn split(size: u64) -> Policy {
    Policy { mode: Mode::Split, ..quota(size) }
}

fn reserving(percent: u32, policy: Policy) -> Policy {
    let fraction = Fraction::percent(percent);
    Policy { reserve: Reserve { rate: fraction, burst: fraction }, ..policy }
}

pub(super) fn weighed(weights: [u32; 3], policy: Policy) -> Policy {
    Policy { weights: regions(3).into_iter().zip(weights).collect(), ..policy }
}

pub(super) fn clocks(wall_clock: Micros) -> Vec<Op> {
    REGIONS
        .map(|region| Op::ReportClock { report: ClockReport { region, wall_clock }, set_backs: None })
        .to_vec()
}

pub(super) fn cluster(level: u32, first: Policy) -> Pool {
    let mut pool = Pool::default();
    apply(
        &mut pool,
        0,
        vec![Op::Found { regions: regions(3), witnesses: Vec::new(), policies: vec![first] }],
    );
    apply(&mut pool, 0, [vec![Op::RaiseFeatureLevel(level)], clocks(NOON)].concat());
    pool
}

pub(super) fn settle(pool: &mut Pool) {
    let acks = pool.unacked(pool.version()).map(|region| ack(region, pool.version())).collect();
    apply(pool, 1, acks);
    apply(pool, 70_000, vec![]);
    assert!(pool.is_settled());
}

/// What the pool and each region may spend of a new bucket.
fn holdings(pool: &Pool) -> Vec<i64> {
    let (id, now) = (pool.policies().next().unwrap().id, pool.cluster().time(pool.raft_time()));
    let start = pool.policies().next().unwrap().policy.window_at(now.unwrap()).unwrap().start;
    let reserve = |member: Member| {
        let capped = pool.limits().capped_reserve(id, member.id, now).filter(|(before, _)| start < *before);
        capped.map(|(_, share)| share).or(pool.limits().usable_reserve(id, member.id)).unwrap().cap()
    };
    let free = pool.free(id, BUCKET, pool.raft_time()).or_zero();
    [free].into_iter().chain(pool.members().map(reserve)).map(Tokens::floor).collect()
}

fn withheld_by(pool: &Pool, next: &Policy) -> Option<Withholding> {
    let now = pool.cluster().time(pool.raft_time()).unwrap();
    ChangePreview::of(pool).effects(vec![next.clone()], now).0.pop()
}

/// Applies a change and lets it settle. Returns what a new bucket has, after checking the prediction.
fn change(pool: &mut Pool, next: Policy) -> i64 {
    let withheld = withheld_by(pool, &next);
    let division = next.divide(pool.regions()).unwrap();
    apply(pool, 1, set(vec![next]));
    settle(pool);
    let has = holdings(pool).iter().sum();
    let lacks = division.burst + division.overshoot() - Tokens::whole(has);
    let expected = lacks.is_positive().then_some((lacks, MIDNIGHT));
    assert_eq!(withheld.map(|withheld| (withheld.tokens, withheld.until)), expected);
    has
}

#[test]
fn a_raise_takes_effect_whatever_changes_beside_the_shares() {
    for of in [quota, split] {
        let raised = [
            Policy { shadow: true, ..of(1_000) },
            Policy { wait: Micros::seconds(3), ..of(1_000) },
            Policy { charge: Charging::Always, ..of(1_000) },
            Policy { domain: "other".into(), ..of(1_000) },
            Policy { matches: vec![KeyMatch { key: "k".into(), value: ValueMatch::Any }], ..of(1_000) },
            weighed([2, 1, 1], of(1_000)),
            reserving(30, of(1_000)),
        ];
        for next in raised {
            assert_eq!(change(&mut cluster(6, of(100)), next.clone()), 1_000, "{next:?}");
        }
    }
}

#[test]
fn a_raise_that_moves_shares_withholds_only_what_may_be_spent() {
    assert_eq!(change(&mut cluster(6, quota(100)), split(1_000)), 905, "the pool had 95");
    assert_eq!(change(&mut cluster(6, split(100)), quota(1_000)), 950, "the regions had 100, and keep 50");
    assert_eq!(change(&mut cluster(6, split(90)), weighed([0, 1, 1], split(1_000))), 970);
    let mut pool = cluster(6, quota(100));
    change(&mut pool, split(1_000));
    apply(&mut pool, 1, clocks(MIDNIGHT));
    assert_eq!(holdings(&pool), [0, 334, 333, 333]);
    assert!(!probes::has_peaks(&pool));
}

#[test]
fn a_restored_quota_has_its_former_shares() {
    let unlimited = Policy { limit: Limit::Unlimited, ..quota(0) };
    let detours =
        [vec![quota(0)], vec![reserving(50, quota(10))], vec![split(1_000)], vec![unlimited], vec![]];
    for (detour, settles) in detours.iter().flat_map(|detour| [(detour, false), (detour, true)]) {
        let mut pool = cluster(6, quota(1_000));
        apply(&mut pool, 1, set(detour.clone()));
        if settles {
            settle(&mut pool);
        }
        assert_eq!(change(&mut pool, quota(1_000)), 1_000, "{detour:?}, {settles}");
        assert_eq!(change(&mut pool, quota(2_000)), 2_000, "{detour:?}, {settles}");
    }
}

#[test]
fn a_raise_gives_a_new_region_its_share() {
    let mut pool = cluster(6, split(90));
    apply(&mut pool, 1, vec![Op::AddRegion(AddRegion { name: "r3".into(), previous: 0 })]);
    settle(&mut pool);
    assert_eq!(change(&mut pool, split(1_000)), 1_000);
}

#[test]
fn an_older_feature_level_freezes_the_shares_and_predicts_it() {
    let mut pool = cluster(5, Policy { shadow: true, ..quota(100) });
    assert_eq!(change(&mut pool, quota(1_000)), 100);
    apply(&mut pool, 1, vec![Op::RaiseFeatureLevel(6)]);
    assert_eq!(change(&mut pool, quota(2_000)), 100, "the former holdings are unknown");
}

#[test]
fn a_reduction_before_the_upgrade_is_not_forgotten() {
    let mut pool = cluster(5, weighed([1, 0, 0], split(1_000)));
    change(&mut pool, weighed([1, 0, 0], split(10)));
    apply(&mut pool, 1, vec![Op::RaiseFeatureLevel(6)]);
    assert_eq!(change(&mut pool, Policy { shadow: true, ..weighed([1, 0, 0], split(20)) }), 20);
    assert_eq!(change(&mut pool, weighed([0, 1, 0], split(1_000))), 0, "A may have spent 1,000");
}

#[test]
fn shares_do_not_return_into_a_window_that_a_region_has_begun_early() {
    let mut pool = cluster(6, weighed([1, 0, 0], split(100)));
    change(&mut pool, weighed([0, 1, 0], split(100)));
    apply(&mut pool, 1, clocks(MIDNIGHT - Micros::millis(500)));
    apply(&mut pool, 1, set(vec![weighed([1, 0, 0], split(100))]));
    settle(&mut pool);
    assert_eq!(holdings(&pool), [0; 4], "B may have spent the next day's quota");
}

/// Moves the whole of a split quota from region 0 to region 1, and returns the version.
fn moved(pool: &mut Pool) -> u64 {
    apply(pool, 1, set(vec![weighed([0, 1, 0], split(100))]));
    pool.version()
}

#[test]
fn shares_do_not_move_in_a_window_that_a_region_had_reached_when_it_acknowledged() {
    let mut pool = cluster(6, weighed([1, 0, 0], split(100)));
    let version = moved(&mut pool);
    apply(
        &mut pool,
        1,
        vec![Op::Ack { ack: Ack { region: A, version }, reached: Some(MIDNIGHT + Micros::seconds(5)) }],
    );
    settle(&mut pool);
    apply(&mut pool, 1, clocks(MIDNIGHT + Micros::seconds(10)));
    assert_eq!(holdings(&pool), [0, 0, 0, 0]);
    apply(&mut pool, 1, clocks(MIDNIGHT + Micros::seconds(86_400)));
    assert_eq!(holdings(&pool), [0, 0, 100, 0]);
}

#[test]
fn shares_do_not_move_until_cluster_time_has_made_up_for_an_election() {
    let mut pool = cluster(6, weighed([1, 0, 0], split(100)));
    let version = moved(&mut pool);
    let mut in_next_term = |ops| {
        let stamp = Stamp { term: 2, raft_time: pool.raft_time() + Micros::seconds(1) };
        assert!(!pool.apply(2, &Entry { stamp, ops }).refused);
        assert!(pool.is_settled());
        (holdings(&pool), REGIONS.map(|region| pool.cluster().awaits_clock(region)))
    };
    in_next_term(REGIONS.map(|region| ack(region, version)).to_vec());
    let reports = clocks(MIDNIGHT + Micros::seconds(10));
    assert_eq!(in_next_term(reports[..1].to_vec()).1, [false, true, true]);
    assert_eq!(in_next_term(reports[1..2].to_vec()).0, [0, 0, 0, 0]);
    assert_eq!(in_next_term(Vec::new()).0, [0, 0, 0, 0], "region 0 may have spent this window's share");
    assert_eq!(in_next_term(clocks(MIDNIGHT + Micros::seconds(86_400))).0, [0, 0, 100, 0]);
}

#[test]
fn a_sliding_limit_predicts_the_wait_for_moved_shares() {
    let sliding = |size| Policy { limit: counted_by(Algorithm::SlidingWindow, size), ..split(0) };
    let mut pool = cluster(6, sliding(90));
    assert_eq!(withheld_by(&pool, &Policy { shadow: true, ..sliding(900) }), None);
    let moved = withheld_by(&pool, &weighed([2, 1, 1], sliding(900))).unwrap();
    assert_eq!(moved.tokens, Tokens::whole(810));
    assert!((86_400..86_500).contains(&(moved.until - NOON).ceil_seconds()), "{moved:?}");
    apply(&mut pool, 1, set(vec![sliding(9)]));
    settle(&mut pool);
    assert_eq!(withheld_by(&pool, &sliding(90)), None);
}

pub(super) fn any_quota() -> impl Strategy<Value = Policy> {
    let approximate = Mode::Approximate { max_overshoot: Fraction::percent(20) };
    let mode = prop::sample::select(vec![Mode::Strict, Mode::Split, approximate]);
    let size = prop::sample::select(vec![0, 7, 100, 101, 350, 1_000]);
    (mode, size, 0..=100_u32, [1..4_u32, 0..4, 0..4]).prop_map(|(mode, size, reserve, weights)| {
        weighed(weights, reserving(reserve, Policy { mode, ..quota(size) }))
    })
}

proptest! {
    /// Each holder spends all that it ever has. A bucket may be first used after any change.
    #[test]
    fn no_run_of_changes_admits_more_than_its_largest_quota(
        first in any_quota(),
        changes in prop::collection::vec((any_quota(), any::<bool>()), 1..12),
    ) {
        let whole = |policy: &Policy| {
            let division = policy.divide(&regions(3)).unwrap();
            (division.burst + division.overshoot()).floor()
        };
        let mut pool = cluster(6, first.clone());
        // For each settled moment: the largest quota since, and each holder's largest share since.
        let mut runs = vec![(whole(&first), holdings(&pool))];
        for (next, settles) in changes {
            let size = whole(&next);
            if settles {
                change(&mut pool, next);
                runs.push((size, holdings(&pool)));
            } else {
                apply(&mut pool, 1, set(vec![next]));
            }
            for (largest, spent) in &mut runs {
                *largest = size.max(*largest);
                spent.iter_mut().zip(holdings(&pool)).for_each(|(spent, has)| *spent = has.max(*spent));
                prop_assert!(spent.iter().sum::<i64>() <= *largest, "{spent:?} of {largest}");
            }
        }
    }
}
