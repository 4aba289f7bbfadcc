//! One region has no untrue answer, in fixed simulated histories and with real daemons. Several regions have
//! few, of the open classes.

use quorate_bugs::Bug;
use quorate_checks::judge::Kind::{self, Bucket, Permits, Prepaid, Quota, Sliding};
use quorate_checks::judge::history::{Call, History};
use quorate_checks::judge::{Rule, Survey};
use quorate_quota::amount::Micros;
use quorate_quota::verdict::Reason;
use quorate_sim::{Options, run};
use std::collections::BTreeSet;
use std::process::Command;

const CHAOS: &str = env!("CARGO_BIN_EXE_quorate-chaos");

const SEED_WITH_FAULTS: u64 = 11;
const SEED_WITHOUT_A_FAULT: u64 = 16;

/// They have changes that meet a waiting request, and the last has replicas.
const ONE_REGION_SEEDS: [u64; 4] = [14, 21, 42, 807];
/// Each has found a fault. Changes meet a waiting request, a replica's call or news, a correction, an idle
/// bucket, a standing allotment or each other. One limit ends the wait for another, and a request meets the
/// return of a surplus, a replica's old report, empty burst on its way, or a plan that is held back.
const SEEDS_OF_PAST_FAULTS: &[u64] = &[
    110, 207, 224, 303, 309, 508, 531, 540, 542, 549, 551, 605, 617, 618, 640, 647, 654, 667, 677, 710, 715,
    724, 801, 802, 806, 906, 916, 919, 927, 944, 948, 1059, 1070, 1086, 1108, 1189, 1223, 1278, 1305, 1330,
    1333, 2009, 3028, 3038, 3049, 3071, 4272, 4357, 4411, 4578, 4968,
];
/// With `--sharing` in one region, it has no untrue answer and catches each bug of marks and pauses.
const SHARING_SEED: u64 = 4;
/// In one region a lease takes a few calls of the store. The shortest default `wait` is a second.
const ONE_REGION_ANSWER_MAX: Micros = Micros::millis(500);

/// What several regions can get wrong, since their news of each other is a round trip old: a denial's reason,
/// its times, and `remaining`. A rule that costs money is never open.
const OPEN: &[(Rule, &[Kind])] = &[
    (Rule::FalseOverLimit, &[Bucket, Quota, Prepaid, Sliding, Permits]),
    (Rule::UnexplainedDenial, &[Quota, Prepaid, Sliding, Permits]),
    (Rule::HiddenOverLimit, &[Bucket, Quota, Prepaid]),
    (Rule::RetryDenied, &[Bucket, Quota, Prepaid, Sliding]),
    (Rule::RetryEarly, &[Bucket, Sliding]),
    (Rule::RetryLate, &[Bucket, Sliding, Permits]),
    (Rule::RetryInVain, &[Bucket, Quota]),
    (Rule::RemainingHigh, &[Bucket, Quota, Prepaid, Sliding, Permits]),
    (Rule::RemainingLow, &[Bucket, Quota, Prepaid, Sliding]),
    (Rule::DenialUnlikeRead, &[Bucket, Quota, Sliding, Permits]),
    (Rule::WrongReset, &[Sliding]),
];

fn simulated(seed: u64) -> History {
    simulated_with(seed, Options::default())
}

/// Asserts that no request waits for a lease that cannot come.
fn simulated_in_one_region(seed: u64) -> History {
    let history = simulated_with(seed, Options { one_region: true, ..Options::default() });
    for Call { span, tenant, .. } in &history.calls {
        assert!(span.to - span.from <= ONE_REGION_ANSWER_MAX, "seed {seed}, tenant {tenant}: {span:?}");
    }
    history
}

/// With `yield`, `fair_by` and pauses.
fn shared(seed: u64, one_region: bool, bug: Option<Bug>) -> (u64, History) {
    (seed, simulated_with(seed, Options { sharing: true, one_region, bug, ..Options::default() }))
}

fn simulated_with(seed: u64, options: Options) -> History {
    let outcome = run(seed, Options { answers: true, ..options }).expect("the simulation starts");
    assert!(outcome.violation.is_none(), "seed {seed}: {:?}", outcome.violation);
    outcome.answers.expect("a history")
}

fn real(layout: &str, seed: u64) -> History {
    real_with(layout, seed, &[])
}

fn real_with(layout: &str, seed: u64, flags: &[&str]) -> History {
    let folder = tempfile::Builder::new().prefix("quorate-chaos-test-").tempdir().expect("a folder");
    let output = Command::new(CHAOS)
        .args(["cluster", "--quorate", CHAOS, "--answers", layout, "--seed", &seed.to_string(), "--keep"])
        .arg(folder.path())
        .args(flags)
        .output()
        .expect("quorate-chaos starts");
    assert!(matches!(output.status.code(), Some(0 | 1)), "{}", String::from_utf8_lossy(&output.stderr));
    let history = std::fs::read(folder.path().join("history.json")).expect("a file");
    serde_json::from_slice(&history).expect("a history")
}

fn survey(runs: impl IntoIterator<Item = (u64, History)>) -> Survey {
    let mut survey = Survey::new(1);
    for (seed, history) in runs {
        survey.add(&format!("seed {seed}"), &history);
    }
    println!("{survey}");
    assert!(survey.answers > 5 * survey.histories.iter().sum::<usize>(), "most calls get no answer");
    survey
}

fn assert_plain_counter(runs: impl IntoIterator<Item = (u64, History)>) {
    let survey = survey(runs);
    assert_eq!(survey.unconfirmed, 0, "some actions were never confirmed");
    assert_eq!(survey.untrue, [0, 0], "some histories have an untrue answer");
}

/// At `most` this many of a thousand histories have an untrue answer.
fn assert_only_open_classes(most: usize, runs: impl IntoIterator<Item = (u64, History)>) {
    let survey = survey(runs);
    let is_open =
        |(rule, kind): &(Rule, Kind)| OPEN.iter().any(|(open, kinds)| open == rule && kinds.contains(kind));
    let new = BTreeSet::from_iter(survey.classes().into_keys().filter(|class| !is_open(class)));
    assert!(!OPEN.iter().any(|(rule, _)| rule.costs_money()), "a class that costs money must be fixed");
    assert!(new.is_empty(), "not listed: {new:?}");
    let [untrue, all] = [survey.untrue, survey.histories].map(|counts| counts.iter().sum::<usize>());
    assert!(untrue * 1_000 <= all * most, "{untrue} of {all} histories have an untrue answer");
}

#[test]
fn no_simulated_answer_is_untrue_during_faults() {
    assert_only_open_classes(0, [(SEED_WITH_FAULTS, simulated(SEED_WITH_FAULTS))]);
}

#[test]
#[ignore = "long"]
fn no_simulated_answer_is_untrue_without_a_fault() {
    assert_only_open_classes(0, [(SEED_WITHOUT_A_FAULT, simulated(SEED_WITHOUT_A_FAULT))]);
}

#[test]
fn one_region_is_a_plain_counter() {
    assert_plain_counter([(7, simulated_in_one_region(7))]);
}

#[test]
#[ignore = "long"]
fn one_region_is_a_plain_counter_when_changes_meet_a_waiting_request() {
    assert_plain_counter(ONE_REGION_SEEDS.map(|seed| (seed, simulated_in_one_region(seed))));
}

#[test]
#[ignore = "long"]
fn one_region_is_a_plain_counter_in_five_thousand_histories() {
    assert_plain_counter((1..=50).map(|seed| (seed, simulated_in_one_region(seed))));
}

#[test]
#[ignore = "long"]
fn one_region_is_a_plain_counter_where_it_once_was_not() {
    assert_plain_counter(SEEDS_OF_PAST_FAULTS.iter().map(|&seed| (seed, simulated_in_one_region(seed))));
}

/// This seed has other untrue answers: a second tenant's bucket expires at a former rate.
#[test]
#[ignore = "long"]
fn a_request_waits_for_a_lease_that_must_first_fit_a_moved_reserve() {
    let classes = survey([(613, simulated_in_one_region(613))]).classes().into_keys().collect::<Vec<_>>();
    assert!(!classes.contains(&(Rule::UnexplainedDenial, Bucket)), "{classes:?}");
}

#[test]
fn one_region_keeps_marks_and_pauses() {
    let (seed, history) = shared(SHARING_SEED, true, None);
    for reason in [Reason::Yielded, Reason::Paused] {
        assert!(
            history.calls.iter().filter(|call| call.is_told(reason)).count() > 20,
            "too few are {reason:?}"
        );
    }
    assert_plain_counter([(seed, history)]);
}

#[test]
#[ignore = "long"]
fn one_region_keeps_marks_and_pauses_in_a_thousand_histories() {
    assert_plain_counter((1..=10).map(|seed| shared(seed, true, None)));
}

#[test]
#[ignore = "long"]
fn several_regions_keep_marks_and_pauses_in_two_thousand_histories() {
    assert_only_open_classes(15, (1..=20).map(|seed| shared(seed, false, None)));
}

#[test]
#[ignore = "long"]
fn the_rules_of_marks_and_pauses_catch_their_bugs() {
    for (bug, rule) in [
        (Bug::NobodyYields, Rule::AdmittedBelowMark),
        (Bug::MarkIgnoredInRetry, Rule::RetryEarly),
        (Bug::ShortPauseReplacesLong, Rule::PauseIgnored),
    ] {
        let classes =
            survey([shared(SHARING_SEED, true, Some(bug))]).classes().into_keys().collect::<Vec<_>>();
        assert!(classes.iter().any(|(broken, _)| *broken == rule), "{bug}: {classes:?}");
    }
}

#[test]
#[ignore = "long"]
fn one_daemon_with_redis_is_a_plain_counter() {
    assert_plain_counter([(1, real_with("redis", 1, &["--one-region"]))]);
}

#[test]
#[ignore = "long"]
fn one_member_with_a_replica_is_a_plain_counter() {
    assert_plain_counter([(2, real_with("replicas", 2, &["--one-region"]))]);
}

#[test]
#[ignore = "long"]
fn in_ten_thousand_simulated_histories() {
    assert_only_open_classes(3, (1..=100).map(|seed| (seed, simulated(seed))));
}

#[test]
#[ignore = "long"]
fn on_redis_with_faults() {
    assert_only_open_classes(10, [(1, real("redis", 1))]);
}

#[test]
#[ignore = "long"]
fn on_redis_without_a_fault() {
    assert_only_open_classes(10, [(2, real("redis", 2))]);
}

#[test]
#[ignore = "long"]
fn with_replicas_and_faults() {
    assert_only_open_classes(10, [(3, real("replicas", 3))]);
}

#[test]
#[ignore = "long"]
fn on_the_embedded_store() {
    assert_only_open_classes(10, [(4, real("embedded", 4))]);
}
