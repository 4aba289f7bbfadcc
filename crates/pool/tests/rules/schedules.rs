//! A window keeps the layout that it began with.

use super::raises::{MIDNIGHT, any_quota, clocks, cluster, quota, settle, split, weighed};
use super::recovery::give_back;
use proptest::prelude::*;
use quorate_fixtures::cluster::{A, B, ack, apply, set};
use quorate_pool::*;
use quorate_quota::amount::{Micros, Tokens};

/// The start of a day. The cluster is founded on day 0.
fn day(number: i64) -> Micros {
    MIDNIGHT + Micros::seconds(86_400 * (number - 1))
}

/// What the pool and each region may spend on a day, without the overshoot.
fn holdings(pool: &Pool, number: i64) -> Vec<i64> {
    let policy = pool.policies().next().unwrap().policy;
    let held = pool.limits().schedule(0).unwrap().holdings(&policy.limit, policy.scale, day(number)).unwrap();
    let shares = (0..pool.regions().len()).map(|member| held.share(member).burst);
    [held.pool.1].into_iter().chain(shares).map(Tokens::floor).collect()
}

#[test]
fn the_old_layout_goes_on_until_every_region_has_acknowledged() {
    let mut pool = cluster(FEATURE_LEVEL, quota(120));
    apply(&mut pool, 1, [set(vec![split(1_200)]), vec![ack(A, 2), ack(B, 2)]].concat());
    assert_eq!([0, 1].map(|number| holdings(&pool, number)), [[1_140, 20, 20, 20], [0, 20, 20, 20]]);
    apply(&mut pool, 1, clocks(day(1) - Micros::seconds(1)));
    assert_eq!(holdings(&pool, 1), [1_140, 20, 20, 20]);
    let change = pool.layout_changes(day(1)).remove(0);
    assert_eq!((change.from, change.awaited), (day(2), vec!["r2".into()]));

    apply(
        &mut pool,
        1,
        vec![Op::Ack { ack: Ack { region: RegionId(2), version: 2 }, reached: Some(day(2)) }],
    );
    assert_eq!([2, 3].map(|number| holdings(&pool, number)), [[1_140, 20, 20, 20], [0, 400, 400, 400]]);
    assert_eq!((pool.withheld(day(1)), pool.layout_changes(day(3))), (vec![], vec![]));
}

#[test]
fn a_region_that_joins_or_dies_moves_shares_only_if_they_are_given_back() {
    let joins = Op::AddRegion(AddRegion { name: "r3".into(), previous: 0 });
    let dies = Op::RemoveRegion(RemoveRegion { region: B, node: 2, presume_dead: true });
    for (op, before, withheld, after) in [
        (joins, vec![0, 40, 40, 40, 0], 30, vec![0, 30, 30, 30, 30]),
        (dies, vec![0, 40, 0, 40], 40, vec![0, 60, 0, 60]),
    ] {
        let mut pool = cluster(FEATURE_LEVEL, split(120));
        apply(&mut pool, 1, vec![op]);
        assert!(!give_back(&mut pool, 5_000, 2), "a region may still use its former share");
        settle(&mut pool);
        assert_eq!((holdings(&pool, 0), holdings(&pool, 1)), (before, after.clone()));
        assert_eq!(pool.withheld(day(0))[0].tokens.floor(), withheld);
        assert!(give_back(&mut pool, 1, 2));
        assert_eq!((holdings(&pool, 0), pool.withheld(day(0))), (after, vec![]));
    }
}

#[test]
fn a_window_that_was_capped_before_the_upgrade_keeps_its_caps() {
    let mut pool = cluster(LEVEL_LIVENESS_LEASES, quota(1_200));
    apply(&mut pool, 1, set(vec![weighed([2, 1, 1], split(1_200))]));
    settle(&mut pool);
    apply(&mut pool, 1, vec![Op::RaiseFeatureLevel(FEATURE_LEVEL)]);
    assert_eq!((pool.limits().schedule(0), pool.withheld(day(0))[0].tokens.floor()), (None, 1_140));
    apply(&mut pool, 1, clocks(day(1)));
    assert_eq!(holdings(&pool, 1), [0, 600, 300, 300]);
}

#[test]
fn a_window_whose_size_alone_changed_before_the_upgrade_keeps_its_layout() {
    for size in [120, 12_000] {
        let mut pool = cluster(LEVEL_LIVENESS_LEASES, quota(size));
        apply(&mut pool, 1, set(vec![quota(1_200)]));
        settle(&mut pool);
        apply(&mut pool, 1, [vec![Op::RaiseFeatureLevel(FEATURE_LEVEL)], set(vec![split(1_200)])].concat());
        settle(&mut pool);
        assert_eq!((holdings(&pool, 0), pool.withheld(day(0))), (vec![1_140, 20, 20, 20], vec![]));
    }
}

proptest! {
    /// Each holder spends all that it ever has.
    #[test]
    fn no_change_withholds_anything_or_lets_a_window_exceed_its_largest_quota(
        first in any_quota(),
        changes in prop::collection::vec((any_quota(), any::<bool>(), 0..2_i64), 1..12),
    ) {
        let mut pool = cluster(FEATURE_LEVEL, first);
        let (mut today, mut largest, mut spent) = (0, 0, [0; 4]);
        for (next, settles, days) in changes {
            let (size, held) = (pool.division(0).unwrap().burst.floor(), holdings(&pool, today));
            prop_assert_eq!(held.iter().sum::<i64>(), size);
            largest = size.max(largest);
            spent.iter_mut().zip(held).for_each(|(spent, has)| *spent = has.max(*spent));
            prop_assert!(spent.iter().sum::<i64>() <= largest, "{spent:?} of {largest}");
            apply(&mut pool, 1, set(vec![next]));
            if settles {
                settle(&mut pool);
            }
            if days > 0 {
                (today, largest, spent) = (today + days, 0, [0; 4]);
                apply(&mut pool, 1, clocks(day(today)));
            }
        }
    }
}
