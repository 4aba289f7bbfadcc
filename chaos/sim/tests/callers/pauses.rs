//! A caller stops a bucket for a time.

use crate::support::*;
use quorate_quota::limit::{Algorithm, Limit, Period, Quota};
use quorate_quota::policy::{Mode, Sharing};
use quorate_quota::verdict::Reason;
use std::sync::Arc;

fn pausable(most: Micros, policy: Policy) -> Policy {
    Policy { sharing: Some(Arc::new(Sharing { pause_max: Some(most), ..Sharing::default() })), ..policy }
}

fn with_replicas(policy: Policy) -> Script {
    let mut sim =
        Script::with_replicas(pausable(s(60), policy), &apart(3, 80), 1).expect("the simulation starts");
    idle(&mut sim, s(3));
    sim
}

/// How many of each region's three daemons say that the bucket is paused.
fn paused(sim: &Script) -> [usize; 3] {
    [0, 1, 2].map(|region| (0..3).filter(|_| ask(sim, region, 1).reason == Reason::Paused).count())
}

#[test]
fn a_pause_from_any_daemon_holds_everywhere_until_its_end() {
    for (turn, policy) in
        [strict(100, Second, 100), hourly_quota(1_000), strict(100, Second, 100)].into_iter().enumerate()
    {
        let mut sim = with_replicas(policy);
        (0..turn).for_each(|_| assert!(ask(&sim, 1, 1).allowed));
        let end = sim.now() + s(10);
        assert_eq!(sim.pause(1, s(10)), Some(s(10)));
        assert!(paused(&sim)[1] >= 1);
        idle(&mut sim, ms(1_500));
        assert_eq!(paused(&sim), [3; 3]);
        let retry_at = ask(&sim, 2, 1).retry_after.expect("a retry time") + sim.now();
        assert!((end - ms(150)..end + ms(150)).contains(&retry_at), "{retry_at:?} and {end:?}");
        sim.play([], end - ms(200));
        assert_eq!(paused(&sim), [3; 3]);
        sim.play([], retry_at);
        assert!(ask(&sim, 2, 1).allowed);
        idle(&mut sim, ms(200));
        assert_eq!(paused(&sim), [0; 3]);
    }
}

#[test]
fn the_later_end_wins_within_the_policy_s_longest() {
    let mut sim = with_replicas(strict(100, Second, 100));
    assert_eq!(sim.pause(0, s(86_400)), Some(s(60)));
    idle(&mut sim, s(2));
    assert!(sim.pause(2, s(1)).is_some_and(|left| left > s(57)));
    idle(&mut sim, s(50));
    assert_eq!(paused(&sim), [3; 3]);
    idle(&mut sim, s(9));
    assert_eq!(paused(&sim), [0; 3]);
}

#[test]
fn a_region_that_is_cut_off_pauses_alone_and_tells_the_others_later() {
    let mut sim = with_replicas(strict(100, Second, 100));
    sim.partition(2);
    idle(&mut sim, s(5));
    assert!(sim.pause(2, s(40)).is_some());
    idle(&mut sim, s(2));
    assert_eq!(paused(&sim), [0, 0, 3]);
    sim.heal(2);
    idle(&mut sim, s(8));
    assert_eq!(paused(&sim), [3; 3]);
}

#[test]
fn a_pause_outlasts_restarts_and_data_loss_and_ends_with_a_reset_or_its_key() {
    let ends: [fn(&mut Script); 2] = [|sim| sim.reset(), |sim| sim.change_policy(strict(100, Second, 100))];
    for end in ends {
        let mut sim = with_replicas(strict(100, Second, 100));
        assert!(sim.pause(1, s(60)).is_some());
        idle(&mut sim, s(2));
        sim.restart(1);
        sim.lose_data(2);
        idle(&mut sim, s(20));
        assert_eq!(paused(&sim), [3; 3]);
        end(&mut sim);
        idle(&mut sim, s(3));
        assert_eq!(paused(&sim), [0; 3]);
    }
}

#[test]
fn a_paused_request_costs_nothing_and_a_refund_goes_through() {
    let mut sim = start(&pausable(s(60), hourly_quota(100)), &apart(1, 0), 1);
    assert!(ask(&sim, 0, 90).allowed);
    assert!(sim.pause(0, s(5)).is_some());
    assert_eq!(ask(&sim, 0, 5).retry_after.map(Micros::ceil_seconds), Some(5));
    assert!(ask(&sim, 0, 50).retry_after > Some(s(3_000)), "the quota is used up after the pause too");
    assert_eq!(ask(&sim, 0, 101).retry_after, None);
    assert!(ask(&sim, 0, -10).allowed);
    idle(&mut sim, s(6));
    assert_eq!(sim.remaining(0), Some(20));
}

#[test]
#[ignore = "long"]
fn a_large_cost_passes_a_paused_sliding_limit_at_its_retry_time() {
    let mut cases = Cases::default();
    for algorithm in [Algorithm::SlidingLog, Algorithm::SlidingWindow] {
        for (regions, mode) in [(1, Mode::Split), (1, Mode::Strict), (3, Mode::Strict)] {
            let limit = Limit::Quota(Quota { quota: 100, per: Period::Length { seconds: 60 }, algorithm });
            let policy =
                pausable(s(60), Policy { mode, ..waiting(s(1), Script::policy(limit)) }.as_written());
            let mut sim = start(&policy, &apart(regions, 80), 1);
            idle(&mut sim, s(3));
            for _ in 0..4 {
                assert!(ask(&sim, 0, 20).allowed);
                idle(&mut sim, s(10));
            }
            assert!(sim.pause(0, s(5)).is_some());
            let [small, large] = [10, 70].map(|cost| ask(&sim, 0, cost).retry_after.expect("a retry time"));
            idle(&mut sim, s(6));
            let usual = ask(&sim, 0, 70).retry_after.expect("a retry time") + s(6);
            idle(&mut sim, large - s(6));
            let is_met = small <= s(5) && large <= usual + s(1) && ask(&sim, 0, 70).allowed;
            cases.check(
                is_met,
                format!("{algorithm:?}, {mode:?} in {regions}: {small:?}, {large:?}, {usual:?}"),
            );
        }
    }
    cases.assert_all_met();
}
