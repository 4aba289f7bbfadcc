//! Runs every built-in scenario with real processes, short soaks, and trials of `ready`.

use quorate_chaos::cluster::scenario::BUILT_IN;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Output, Stdio};

const CHAOS: &str = env!("CARGO_BIN_EXE_quorate-chaos");

fn assert_passes(scenario: &str) {
    let folder = tempfile::Builder::new().prefix("quorate-chaos-test-").tempdir().expect("a folder");
    let report = folder.path().join("report.html");
    let output = Command::new(CHAOS)
        .args(["cluster", "--quorate", CHAOS, "--scenario", scenario, "--report"])
        .arg(&report)
        .output()
        .expect("quorate-chaos starts");
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert_eq!(output.status.code(), Some(0), "{scenario}:\n{out}\n{err}");
    assert!(report.exists(), "a report is written");
}

fn soak(folder: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(CHAOS);
    command.args(["soak", "--quorate", CHAOS]).args(args).current_dir(folder);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Returns the report.
fn assert_one_round_held(output: &Output, folder: &Path) -> String {
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert_eq!(output.status.code(), Some(0), "{out}\n{err}");
    for promise in ["strict-bound", "approximate-bound", "true-reasons", "usage-exact"] {
        assert!(out.contains(&format!("held   {promise:<18} in 1 round")), "{promise}: {out}");
    }
    assert!(out.matches("Peak: ").count() == 5 && !out.contains("Peak: 0 "), "all are sampled: {out}");
    std::fs::read_to_string(folder.join("quorate-chaos-soak.html")).expect("a report")
}

#[test]
#[ignore = "long"]
fn a_soak_ends_with_its_time_and_shows_what_a_partition_cost() {
    let folder = tempfile::tempdir().expect("a folder");
    let output = soak(folder.path(), &["--duration", "30s", "--fault", "region-cut-off"]).output();
    let report = assert_one_round_held(&output.expect("quorate-chaos starts"), folder.path());
    let (_, row) = report.split_once("<th>region-cut-off<td>1").expect("a row for the fault");
    assert!(row.contains("plan-rate "), "`local` has admitted more than the bound without a fault");
}

#[test]
#[ignore = "long"]
fn a_soak_of_one_region_reboots_it_without_a_mark() {
    let folder = tempfile::tempdir().expect("a folder");
    let args = ["--regions", "solo", "--replica", "--fault", "reboot", "--duration", "1s"];
    let output = soak(folder.path(), &args).output().expect("quorate-chaos starts");
    let out = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && out.contains("held   bills-right        in 1 round"), "{output:?}");
}

#[test]
#[ignore = "long"]
fn a_failover_seconds_after_a_deploy_costs_no_bill_and_withholds_nothing() {
    let folder = tempfile::tempdir().expect("a folder");
    let args = "--pairs --regions solo --fault deploy,lagging-failover --seed 1 --duration 1s".split(' ');
    let output = soak(folder.path(), &Vec::from_iter(args)).output().expect("quorate-chaos starts");
    let out = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && out.contains("deploy+lagging-failover × 1"), "{output:?}");
    for promise in ["bills-right", "books-balance", "nothing-withheld", "nothing-marked"] {
        assert!(out.contains(&format!("held   {promise:<18} in 1 round")), "{promise}: {out}");
    }
}

#[test]
#[ignore = "long"]
fn a_soak_that_is_interrupted_reports_its_rounds() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut child = soak(folder.path(), &["--fault", "redis-frozen"]).spawn().expect("quorate-chaos starts");
    let mut lines = BufReader::new(child.stderr.as_mut().expect("a pipe")).lines().map_while(Result::ok);
    if lines.any(|line| line.starts_with("round 1, ")) {
        kill_process(Pid::from_child(&child), Signal::INT).expect("it runs");
    }
    let report = assert_one_round_held(&child.wait_with_output().expect("it ends"), folder.path());
    assert!(report.contains("<th>redis-frozen<td>1"));
}

/// The policies of *Sell plans*.
fn guide() -> &'static str {
    let (_, rest) = include_str!("../../docs/plans.md").split_once("```yaml").expect("a block");
    rest.split_once("```").expect("its end").0
}

#[test]
#[ignore = "long"]
fn a_soak_of_one_region_takes_a_file_of_policies_through_a_failover() {
    let folder = tempfile::tempdir().expect("a folder");
    std::fs::write(folder.path().join("plans.yaml"), guide()).expect("a file");
    let args = ["--regions", "solo", "--policies", "plans.yaml", "--fault", "switchover", "--duration", "1s"];
    let output = soak(folder.path(), &args).output().expect("quorate-chaos starts");
    let out = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && out.contains("switchover, customers: "), "{output:?}");
    assert!(out.contains("held   within-plan        in 1 round"), "{out}");
}

fn assert_ready_finds_only_stated_prices(policies: &str) {
    let folder = tempfile::tempdir().expect("a folder");
    std::fs::write(folder.path().join("p.yaml"), policies).expect("a file");
    let faults = "redis-lost,cluster-failover,master-away,region-cut-off";
    let args = ["ready", "p.yaml", "--quorate", CHAOS, "--json", "--jobs", "2", "--fault", faults];
    let output = Command::new(CHAOS).args(args).current_dir(&folder).output().expect("quorate-chaos starts");
    let out = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(0), "{out}\n{}", String::from_utf8_lossy(&output.stderr));
    let json: Value = serde_json::from_str(&out).expect("JSON");
    let trials = json["trials"].as_array().expect("trials");
    let findings =
        Vec::from_iter(trials.iter().filter_map(|trial| trial["audit"]["findings"].as_array()).flatten());
    assert!(trials.len() >= 4 && findings.iter().all(|finding| finding["blame"] == "price"), "{out}");
    let page = std::fs::read_to_string(folder.path().join("quorate-chaos-ready.html")).expect("a report");
    assert!(page.contains(" above its limit (") && page.contains("<code>on_fault: serve</code>"), "{page}");
}

#[test]
#[ignore = "long"]
fn ready_finds_only_stated_prices_with_the_guide_s_policies() {
    assert_ready_finds_only_stated_prices(guide());
}

#[test]
#[ignore = "long"]
fn ready_finds_only_stated_prices_with_the_example_s_policies() {
    assert_ready_finds_only_stated_prices(include_str!("../../clients/python/example/policies.yaml"));
}

/// One test for each scenario, so that they run beside each other.
macro_rules! scenarios {
    ($($name:ident,)*) => {
        $(#[test]
        #[ignore = "long"]
        fn $name() {
            assert_passes(&stringify!($name).replace('_', "-"));
        })*

        #[test]
        #[ignore = "long"]
        fn every_scenario_has_a_test() {
            let built_in: BTreeSet<_> = BUILT_IN.iter().map(|(name, _)| name.replace('-', "_")).collect();
            assert_eq!(built_in, [$(stringify!($name).to_owned()),*].into());
        }
    };
}

scenarios! {
    addition_abandoned,
    clock_step,
    daemons_killed,
    demotion_interrupted,
    disk_full,
    disk_read_only_or_restored,
    every_redis_lost_once,
    flapping_link,
    leader_isolated,
    leader_paused,
    majority_lost,
    minority_cut_off,
    modes_in_partition,
    one_way_partition,
    planned_failover,
    policy_lowered_in_partition,
    redis_maintenance,
    redis_rollback,
    region_joins_and_leaves,
    removal_abandoned,
    rolling_restart,
    served_in_partition,
    slow_leader,
    slow_redis,
    stale_failover,
    two_regions,
    two_regions_and_a_witness,
}
