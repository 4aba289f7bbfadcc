//! Short runs with real processes: correct daemons pass, and a planted bug is caught.

use std::path::Path;
use std::process::{Command, Output};

const CHAOS: &str = env!("CARGO_BIN_EXE_quorate-chaos");

/// Buckets fill for three seconds. A spike then drains them and continues while every store is flushed.
const FLUSH_DURING_SPIKE: &str = "
title: Every Redis is flushed in the middle of a spike
about: A short one, for tests.
length: 9s
topology: { regions: [a, b, c], rtt: 20ms }
policies:
  - { name: p, domain: d, match: [ { key: k } ], limit: { rate: 30/s, burst: 90 }, mode: strict, reserve: 60% }
load:
  - { policy: p, bucket: { k: x }, rate: 5, over: both }
  - { policy: p, bucket: { k: x }, callers: 4, from: 3s, to: 8s }
timeline:
  - { at: 4500ms, flush: all }
expect:
  must: [strict-bound, conservation, answered, quiet-logs]
";

fn run(folder: &Path, extra_args: &[&str]) -> (Output, String) {
    run_scenario(FLUSH_DURING_SPIKE, folder, extra_args)
}

fn run_scenario(yaml: &str, folder: &Path, extra_args: &[&str]) -> (Output, String) {
    let scenario = folder.join("lost.yaml");
    std::fs::write(&scenario, yaml).expect("a scenario");
    let report = folder.join("report.html");
    let mut command = Command::new(CHAOS);
    // Run the daemons from this binary too, so that the test never picks up a stale `quorate`.
    command
        .args(["cluster", "--quorate", CHAOS, "--scenario"])
        .arg(&scenario)
        .arg("--report")
        .arg(&report)
        .args(extra_args);
    let output = command.output().expect("quorate-chaos starts");
    let text =
        format!("{}\n{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    (output, text)
}

fn temporary() -> tempfile::TempDir {
    tempfile::Builder::new().prefix("quorate-chaos-test-").tempdir().expect("a folder")
}

#[test]
fn the_bound_holds_when_stores_are_flushed_during_a_spike() {
    let folder = temporary();
    let kept = folder.path().join("kept");
    let extra_args = ["--keep", &kept.display().to_string()];
    let (output, text) = run(folder.path(), &extra_args);
    assert_eq!(output.status.code(), Some(0), "{text}");
    let report = std::fs::read_to_string(folder.path().join("report.html")).expect("a report");
    assert!(report.contains("FLUSHALL") && report.contains("p k=x"));
    let history = std::fs::read(kept.join("history.json")).expect("a history");
    let history: quorate_checks::oracle::History = serde_json::from_slice(&history).expect("a history");
    assert!(history.requests.len() > 300, "{} requests", history.requests.len());
    assert!(history.samples.len() > 20, "{} samples", history.samples.len());
    assert_eq!(history.faults.len(), 1, "{:?}", history.faults);
}

#[test]
fn double_leasing_is_caught_with_a_replay_command() {
    let folder = temporary();
    let (output, text) = run(folder.path(), &["--plant", "outstanding-not-counted"]);
    assert_eq!(output.status.code(), Some(1), "{text}");
    // If the machine is too busy to send a spike, only the ledger shows the bug.
    let seen = ["BROKEN strict-bound", "BROKEN conservation"].iter().any(|broken| text.contains(broken));
    assert!(seen, "{text}");
    let replay = text.lines().find(|line| line.starts_with("replay: ")).unwrap_or_else(|| panic!("{text}"));
    assert!(replay.contains("--seed 1") && replay.contains("--plant outstanding-not-counted"), "{replay}");
}

#[test]
fn a_run_that_cannot_start_exits_with_2_and_says_why() {
    let folder = temporary();
    let cases: [(&[&str], &str); 3] = [
        (&["--scenario", "no-such-thing"], "there are minority-cut-off, "),
        (&["--attach", "http://127.0.0.1:1"], "give two for each region"),
        (&["--attach", "http://127.0.0.1:1,http://127.0.0.1:1"], "http://127.0.0.1:1 does not answer"),
    ];
    for (args, why) in cases {
        let output =
            Command::new(CHAOS).arg("cluster").args(args).current_dir(&folder).output().expect("it starts");
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(2), "{args:?}: {text}");
        assert!(text.contains(why), "{args:?}: {text}");
    }
}

/// Each load needs more than the policy's own limit, or than one window.
const CUSTOMERS: &str = "
title: Plans and prepaid credit
length: 6s
topology: { regions: [a, b], rtt: 10ms }
policies:
  - { name: rate, domain: r, match: [ { key: k } ], customer_key: k, limit: { rate: 1/s }, plans: { pro: { rate: 90/s } }, mode: strict }
  - { name: credit, domain: c, match: [ { key: k } ], customer_key: k, limit: { quota: 0, per: never }, mode: strict }
  - { name: short, domain: s, match: [ { key: k } ], limit: { quota: 8, per: 2s }, mode: split }
customers:
  - { name: acme, plan: pro, limits: { credit: { quota: 30 } } }
load:
  - { policy: rate, bucket: { k: acme }, rate: 10 }
  - { policy: credit, bucket: { k: acme }, rate: 10 }
  - { policy: short, bucket: { k: acme }, rate: 10 }
expect:
  must: [strict-bound, split-bound]
";

#[test]
fn customers_are_judged_by_their_plans_and_their_prepaid_credit() {
    let (output, text) = run_scenario(CUSTOMERS, temporary().path(), &[]);
    assert_eq!(output.status.code(), Some(0), "{text}");
    let counts = |policy: &str| -> Vec<u32> {
        let line =
            text.lines().find_map(|line| line.strip_prefix(&format!("`{policy} k=acme`:"))).expect(&text);
        line.split(' ').filter_map(|word| word.parse().ok()).collect()
    };
    assert!(matches!(counts("rate")[..], [0..30, 60..200, ..]), "{text}");
    assert!(matches!(counts("credit")[..], [_, 30, ..]), "{text}");
    assert!(text.contains("`credit k=acme`: 30 of 30 tokens"), "all of the balance is spent: {text}");
    assert!(matches!(counts("short")[..], [_, 20..=32, ..]), "{text}");
}

const BILLED: &str = "
title: One customer in two regions
length: 4s
topology: { regions: [a, b], rtt: 10ms }
policies:
  - { name: rate, domain: d, match: [ { key: k } ], limit: { rate: 900/s }, mode: split }
  - { name: month, domain: d, match: [ { key: k } ], limit: { quota: 100000, per: month }, usage: { keep: 40d }, mode: strict }
load:
  - { policy: rate, bucket: { k: acme }, rate: 10, cost: 3 }
expect:
  must: [usage-exact]
";

#[test]
fn usage_is_compared_with_the_callers_count_and_a_lost_region_s_part_is_caught() {
    let (output, text) = run_scenario(BILLED, temporary().path(), &[]);
    assert!(output.status.success() && text.contains("in 1 row, as the callers counted"), "{text}");
    let (output, text) = run_scenario(BILLED, temporary().path(), &["--plant", "usage-of-one-region"]);
    assert!(output.status.code() == Some(1) && text.contains("BROKEN usage-exact"), "{text}");
}

#[test]
fn a_soak_that_cannot_start_exits_with_2_and_says_why() {
    let folder = temporary();
    let cases: [(&[&str], &str); 5] = [
        (&["--regions", "a,b,b"], "each once"),
        (&["--policy", "login"], "there are plan-month, "),
        (&["--policies", "gone.yaml"], "gone.yaml"),
        (&["--report", "no/folder.html"], "cannot write no/folder.html"),
        (&["--quorate", "gone"], "The soak could not go on"),
    ];
    for (args, why) in cases {
        let output =
            Command::new(CHAOS).arg("soak").args(args).current_dir(&folder).output().expect("it starts");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.code() == Some(2) && text.contains(why), "{args:?}: {text}");
    }
}

#[test]
fn a_run_that_admits_nothing_has_no_verdict() {
    let yaml = CUSTOMERS.replace("rate: 10 }", "rate: 10, cost: 1000 }").replace("6s", "1s");
    let (output, text) = run_scenario(&yaml, temporary().path(), &[]);
    assert!(output.status.code() == Some(2) && text.contains("this run proves nothing"), "{text}");
}
