//! Fixed simulated histories have no untrue answer. Those on real daemons have few, of the open classes.

use quorate_chaos::judge::Kind::{self, Bucket, Permits, Prepaid, Quota, Sliding};
use quorate_chaos::judge::history::History;
use quorate_chaos::judge::{Rule, Survey};
use quorate_chaos::sim::{Options, run};
use std::collections::BTreeSet;
use std::process::Command;

const CHAOS: &str = env!("CARGO_BIN_EXE_quorate-chaos");

/// One with faults and one without.
const SEEDS: [u64; 2] = [11, 16];

/// The untrue answers that other seeds and real daemons still find. Remove a class once it is mended.
const OPEN: &[(Rule, &[Kind])] = &[
    (Rule::AdmittedOverLimit, &[Quota, Sliding]),
    (Rule::FalseOverLimit, &[Bucket, Quota, Prepaid, Sliding, Permits]),
    (Rule::UnexplainedDenial, &[Quota, Sliding]),
    (Rule::HiddenOverLimit, &[Bucket, Quota, Prepaid]),
    (Rule::RetryDenied, &[Bucket, Quota, Prepaid, Sliding]),
    (Rule::RetryEarly, &[Bucket, Sliding]),
    (Rule::RetryLate, &[Bucket, Sliding]),
    (Rule::RemainingHigh, &[Bucket, Quota, Prepaid, Sliding]),
    (Rule::RemainingLow, &[Bucket, Quota, Prepaid, Sliding]),
    (Rule::DenialUnlikeRead, &[Bucket, Quota, Sliding, Permits]),
    (Rule::WrongReset, &[Sliding]),
];

fn simulated(seed: u64) -> History {
    let outcome = run(seed, Options { answers: true, ..Options::default() }).expect("the simulation starts");
    assert!(outcome.violation.is_none(), "seed {seed}: {:?}", outcome.violation);
    outcome.answers.expect("a history")
}

fn real(layout: &str, seed: u64) -> History {
    let folder = tempfile::Builder::new().prefix("quorate-chaos-test-").tempdir().expect("a folder");
    let output = Command::new(CHAOS)
        .args(["cluster", "--quorate", CHAOS, "--answers", layout, "--seed", &seed.to_string(), "--keep"])
        .arg(folder.path())
        .output()
        .expect("quorate-chaos starts");
    assert!(matches!(output.status.code(), Some(0 | 1)), "{}", String::from_utf8_lossy(&output.stderr));
    let history = std::fs::read(folder.path().join("history.json")).expect("a file");
    serde_json::from_slice(&history).expect("a history")
}

/// At `most` this many of a thousand histories have an untrue answer. Lower it with each mend.
fn assert_only_open_classes(most: usize, runs: impl IntoIterator<Item = (u64, History)>) {
    let mut survey = Survey::new(1);
    for (seed, history) in runs {
        survey.add(&format!("seed {seed}"), &history);
    }
    println!("{survey}");
    assert!(survey.answers > 5 * survey.histories.iter().sum::<usize>(), "most calls get no answer");
    let is_open =
        |(rule, kind): &(Rule, Kind)| OPEN.iter().any(|(open, kinds)| open == rule && kinds.contains(kind));
    let new = BTreeSet::from_iter(survey.classes().into_keys().filter(|class| !is_open(class)));
    assert!(new.is_empty(), "not listed: {new:?}");
    let [untrue, all] = [survey.untrue, survey.histories].map(|counts| counts.iter().sum::<usize>());
    assert!(untrue * 1_000 <= all * most, "{untrue} of {all} histories have an untrue answer");
}

#[test]
fn no_simulated_answer_is_untrue() {
    let threads = SEEDS.map(|seed| (seed, std::thread::spawn(move || simulated(seed))));
    assert_only_open_classes(0, threads.map(|(seed, thread)| (seed, thread.join().expect("a run"))));
}

#[test]
fn at_length_in_ten_thousand_simulated_histories() {
    assert_only_open_classes(0, (1..=100).map(|seed| (seed, simulated(seed))));
}

#[test]
fn at_length_on_redis_with_faults() {
    assert_only_open_classes(80, [(1, real("redis", 1))]);
}

#[test]
fn at_length_on_redis_without_a_fault() {
    assert_only_open_classes(80, [(2, real("redis", 2))]);
}

#[test]
fn at_length_with_replicas_and_faults() {
    assert_only_open_classes(80, [(3, real("replicas", 3))]);
}

#[test]
fn at_length_on_the_embedded_store() {
    assert_only_open_classes(80, [(4, real("embedded", 4))]);
}
