//! A seed repeats, whatever has run before it and beside it.

use crate::on_small_raft;
use quorate_bugs::Bug;
use quorate_sim::{Options, run};
use std::collections::BTreeSet;

/// All that tells two runs apart.
fn record(seed: u64, options: Options) -> (u64, String) {
    let outcome = run(seed, Options { record: true, ..options }).expect("the simulation starts");
    (outcome.fingerprint, serde_json::to_string(&outcome.history).expect("a history"))
}

#[test]
fn a_seed_repeats_on_a_thread_on_which_a_bug_has_ended_another_run() {
    let options = Options { regions: Some(2), ..Options::default() };
    let first = record(3, options);
    let broken = run(1, Options { regions: Some(3), ..Options::to_catch(Bug::StopAfterSending) });
    broken.expect("the simulation starts");
    assert_eq!(first, record(3, options));
}

/// Their holders go on while a store is down.
#[test]
#[ignore = "long"]
fn a_seed_repeats_with_permits() {
    for (seed, regions) in [(48, None), (13, Some(2)), (55, Some(2))] {
        let options = Options { permits: true, regions, ..Options::default() };
        assert_eq!(record(seed, options), record(seed, options), "seed {seed}");
    }
}

#[test]
#[ignore = "long"]
fn a_seed_repeats_bit_for_bit() {
    for (seed, replicas) in
        [(1, false), (5, false), (10, false), (21, false), (29, false), (2, true), (3, true)]
    {
        let options = Options { replicas, ..Options::default() };
        assert_eq!(record(seed, options), record(seed, options), "seed {seed}");
    }
    let fingerprints: BTreeSet<u64> = (100..110)
        .map(|seed| run(seed, Options::default()).expect("the simulation starts").fingerprint)
        .collect();
    assert_eq!(fingerprints.len(), 10, "seeds differ");
}

#[test]
#[ignore = "long"]
fn a_seed_repeats_with_failovers() {
    let options = Options { failovers: true, replicas: true, regions: Some(2), ..on_small_raft() };
    let [first, second] = [(); 2].map(|()| run(2, options).expect("the simulation starts"));
    assert!(first.counts.resent > 0);
    assert_eq!((first.fingerprint, first.counts.resent), (second.fingerprint, second.counts.resent));
}
