//! With `on_partition: local`, a region that is away takes nothing from the callers of the others.

use crate::support::*;
use quorate_bugs::Bug;
use quorate_quota::limit::{Algorithm, Concurrent, Limit, Period, Quota};
use quorate_quota::policy::{Mode, OnPartition, Plans};
use quorate_quota::verdict::Reason;
use quorate_sim::with_bug;

const QUOTA: usize = 1_000;
/// Its overshoot of 1%.
const OVERSHOOT: usize = 10;

fn local(policy: Policy) -> Policy {
    let mode = Mode::Approximate { max_overshoot: Fraction::percent(1) };
    Policy { mode, on_partition: Some(OnPartition::Local), ..waiting(s(1), policy) }
}

fn quota() -> Policy {
    Policy { keeps_usage: Some(s(86_400)), ..local(hourly_quota(QUOTA as u64)) }.as_written()
}

fn rate() -> Policy {
    local(strict(20, Second, 40))
}

fn sold(policy: Policy) -> Policy {
    let plans = Plans { customer_key: policy.name.clone(), amounts: Default::default() };
    Policy { plans: Some(plans.into()), ..policy }.as_written()
}

/// Calls each of these regions every `gap`, for this `time`. Returns how many are admitted, and of how many.
fn steady(sim: &mut Script, regions: &[usize], gap: Micros, time: Micros) -> (usize, usize) {
    let from = sim.now();
    let times = (0..time.0 / gap.0).map(|n| from + Micros(gap.0 * n));
    let calls = sim.play(times.flat_map(|at| regions.iter().map(move |region| (at, *region))), from + time);
    (count(calls, |call| !call.is_denied()), calls.len())
}

/// Region `away` spends a fifth of the quota and is cut off. Then the `others` are asked for more than the
/// rest.
fn use_up(mut sim: Script, away: usize, others: &[usize]) -> Script {
    steady(&mut sim, &[away], ms(25), s(5));
    idle(&mut sim, s(3));
    sim.partition(away);
    idle(&mut sim, s(if away == 0 { 10 } else { 4 }));
    steady(&mut sim, others, ms(10 * others.len() as i64), s(10));
    idle(&mut sim, s(2));
    sim
}

#[test]
#[ignore = "long"]
fn the_others_get_the_whole_quota_and_no_more() {
    let mut cases = Cases::default();
    for (away, others, replicas) in
        [(2, &[1][..], false), (2, &[0, 1], false), (0, &[1, 2], false), (2, &[0, 1], true)]
    {
        let start = if replicas { Script::with_replicas } else { Script::start };
        let mut sim = use_up(start(quota(), &apart(3, 80), 1).expect("a start"), away, others);
        let (got, last) = (admitted(sim.calls()), ask(&sim, others[0], 1).reason);
        sim.heal(away);
        idle(&mut sim, s(10));
        let afterwards = spike(&mut sim, away, 50);
        cases.check(
            got >= QUOTA && got + afterwards <= QUOTA + OVERSHOOT && last == Reason::OverLimit,
            format!("without {away}, replicas {replicas}: {got} and {last:?}, then {afterwards} there"),
        );
    }
    cases.assert_all_met();
}

#[test]
fn without_usage_the_others_get_the_reserve_of_a_region_that_has_had_no_callers() {
    let mut sim = three(&local(hourly_quota(QUOTA as u64)).as_written());
    sim.partition(2);
    idle(&mut sim, s(4));
    steady(&mut sim, &[1], ms(10), s(12));
    assert_eq!((admitted(sim.calls()), ask(&sim, 1, 1).reason), (QUOTA, Reason::OverLimit));
}

#[test]
#[ignore = "long"]
fn a_quota_that_both_sides_have_spent_is_used_up_afterwards() {
    let mut sim = use_up(three(&quota()), 2, &[1]);
    // The checks count no report against another region's requests.
    sim.report(2, Tokens::whole(300));
    sim.heal(2);
    idle(&mut sim, s(10));
    assert_eq!([0, 1, 2].map(|region| ask(&sim, region, 1).reason), [Reason::OverLimit; 3]);
}

#[test]
#[ignore = "long"]
fn a_strict_quota_leaves_a_region_its_tokens() {
    let sim = use_up(three(&waiting(s(1), hourly_quota(QUOTA as u64)).as_written()), 2, &[1]);
    assert!(admitted(sim.calls()) < QUOTA);
    assert_eq!(ask(&sim, 1, 1).reason, Reason::NoLease);
}

#[test]
#[ignore = "long"]
fn the_others_get_the_rate_within_seconds() {
    let mut cases = Cases::default();
    for replicas in [false, true] {
        let start = if replicas { Script::with_replicas } else { Script::start };
        let mut sim = start(rate(), &apart(3, 80), 1).expect("a start");
        steady(&mut sim, &[2], ms(45), s(20));
        sim.partition(2);
        steady(&mut sim, &[1], ms(62), s(4));
        let (got, of) = steady(&mut sim, &[1], ms(62), s(16));
        cases.check(got * 100 >= of * 98, format!("replicas {replicas}: {got} of {of}"));
    }
    cases.assert_all_met();
}

#[test]
#[ignore = "long"]
fn the_others_share_one_rate() {
    let mut sim = three(&rate());
    steady(&mut sim, &[2], ms(45), s(20));
    sim.partition(2);
    let (got, _) = steady(&mut sim, &[0, 1], ms(40), s(20));
    assert!((20 * 15..=20 * 20 + 40).contains(&got), "{got}");
}

#[test]
#[ignore = "long"]
fn all_share_one_rate_soon_after_the_region_is_back() {
    let mut sim = three(&rate());
    steady(&mut sim, &[2], ms(45), s(20));
    sim.partition(2);
    steady(&mut sim, &[1], ms(45), s(6));
    sim.heal(2);
    idle(&mut sim, s(4));
    assert!(sim.leased_rate(1) + sim.leased_rate(2) <= Rate::per_second(20));
    idle(&mut sim, s(60));
    let (got, _) = steady(&mut sim, &[1, 2], ms(55), s(20));
    assert!((20 * 19..=20 * 20 + 41).contains(&got), "{got}");
}

#[test]
fn the_others_get_the_free_slots_of_a_sliding_limit() {
    let (per, algorithm) = (Period::Length { seconds: 60 }, Algorithm::SlidingLog);
    let mut sim =
        three(&local(Script::policy(Limit::Quota(Quota { quota: 200, per, algorithm }))).as_written());
    steady(&mut sim, &[2], ms(100), s(5));
    idle(&mut sim, s(1));
    sim.partition(2);
    idle(&mut sim, s(4));
    steady(&mut sim, &[1], ms(50), s(10));
    idle(&mut sim, s(1));
    let got = admitted(sim.calls());
    // The other two regions keep their reserves.
    assert!((200 - 7..=202 + 4).contains(&got), "{got}");
    sim.heal(2);
    idle(&mut sim, s(8));
    let afterwards = spike(&mut sim, 2, 50);
    assert!(got + afterwards <= 202 + 4, "{got} and {afterwards}");
}

#[test]
fn the_others_get_the_permits_within_seconds() {
    let permits = Script::policy(Limit::Concurrent(Concurrent { permits: 2, ttl: s(60) }));
    let mut sim = three(&Policy { mode: Mode::APPROXIMATE, ..local(permits) });
    assert!(sim.hold(2).and(sim.hold(2)).is_some());
    sim.partition(2);
    idle(&mut sim, s(4));
    assert_eq!([1, 0, 1].map(|region| sim.hold(region).is_some()), [true, true, false]);
}

#[test]
#[ignore = "long"]
fn no_region_is_away_in_a_healthy_cluster() {
    for (policy, round_trips) in [(quota(), five()), (rate(), apart(3, 400))] {
        let mut sim = start(&policy, &round_trips, 1);
        for leader in [1, 2, 0] {
            steady(&mut sim, &[1, 2], ms(200), s(15));
            sim.elect(leader);
        }
        assert_eq!(sim.returns(), 0, "{}", name(&policy));
    }
}

#[test]
fn the_checks_of_the_bound_catch_their_bugs() {
    let twice: fn() = || drop(use_up(three(&quota()), 2, &[0, 1]));
    let early: fn() = || _ = steady(&mut three(&rate()), &[1, 2], ms(25), s(10));
    for (bug, history, check) in
        [(Bug::AwayTokensAllottedTwice, twice, "Q1"), (Bug::AwayBeforeDue, early, "S")]
    {
        history();
        let outcome = with_bug(Some(bug), || std::panic::catch_unwind(history)).expect("a build with hooks");
        let panic = outcome.expect_err(bug.name());
        assert!(panic.downcast_ref::<String>().is_some_and(|text| text.starts_with(check)), "{bug}");
    }
}

#[test]
fn a_region_that_is_cut_off_promises_a_customer_no_long_wait() {
    let credit = Limit::Quota(Quota { quota: 100, per: Period::Never, algorithm: Algorithm::FixedWindow });
    let credit = reserving(0, Script::policy(credit));
    for policy in [local(hourly_quota(100)), hourly_quota(100), credit, local(strict(1, Hour, 100))] {
        let mut sim = three(&sold(policy.clone()));
        sim.register();
        idle(&mut sim, s(1));
        assert!(ask(&sim, 2, 90).allowed);
        idle(&mut sim, s(5));
        let retries = |sim: &Script| [50, 500].map(|cost| ask(sim, 2, cost).retry_after);
        let is_long = |retry: &Option<Micros>| retry.is_none_or(|retry| retry > s(60));
        assert!(retries(&sim).iter().all(is_long), "{}", name(&policy));
        sim.partition(2);
        // A simulated region notices the cut only by a proposal.
        ask(&sim, 2, 9);
        idle(&mut sim, s(5));
        assert_eq!(retries(&sim), [Some(s(10)); 2], "{}", name(&policy));
        sim.heal(2);
        idle(&mut sim, s(10));
        assert!(retries(&sim).iter().all(is_long), "{}", name(&policy));
    }
}
