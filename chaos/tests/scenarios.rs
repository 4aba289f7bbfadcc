//! Runs every built-in scenario with real processes.

use quorate_chaos::cluster::scenario::BUILT_IN;
use std::collections::BTreeSet;
use std::process::Command;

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

/// One test for each scenario, so that they run beside each other.
macro_rules! scenarios {
    ($($name:ident,)*) => {
        $(#[test]
        fn $name() {
            assert_passes(&stringify!($name).replace('_', "-"));
        })*

        #[test]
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
    policy_lowered_in_partition,
    redis_rollback,
    region_joins_and_leaves,
    removal_abandoned,
    rolling_restart,
    served_in_partition,
    slow_redis,
    stale_failover,
}
