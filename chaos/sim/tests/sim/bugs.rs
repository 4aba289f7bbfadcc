//! Some seed catches each deliberate bug.

use crate::cores;
use quorate_bugs::Bug;
use quorate_sim::Options;
use quorate_sim::campaign::first_catching_seed;
use std::collections::BTreeSet;

/// About one seed in a thousand catches the rarest bug.
const SEARCHED_SEEDS: u64 = 5_000;

/// Reads the bugs and their seeds from the table.
fn table() -> Vec<(Bug, u64)> {
    let rows = include_str!("../../../tests/bugs.md").lines().filter_map(|line| {
        let mut cells = line.strip_prefix("| `")?.split('|').map(|cell| cell.trim().trim_matches('`'));
        Some((cells.next()?.parse::<Bug>().ok()?, cells.next()?.parse::<u64>().ok()?))
    });
    rows.collect()
}

/// Tries the table's seed, which saves the search for as long as its history stays the same.
fn is_caught(bug: Bug, last_seed: u64) -> bool {
    let known = table().into_iter().filter(|(named, _)| *named == bug).map(|(_, seed)| seed..=seed);
    let search = |seeds| first_catching_seed(bug, None, seeds, cores()).expect("the simulations run");
    let found = known.chain([1..=last_seed]).find_map(search);
    println!("{bug}: seed {:?}", found.as_ref().map(|(seed, _)| seed));
    found.is_some()
}

fn assert_caught(bugs: &[Bug], last_seed: u64) {
    let missed: Vec<_> = bugs.iter().filter(|bug| !is_caught(**bug, last_seed)).collect();
    assert!(missed.is_empty(), "no seed up to {last_seed} catches {missed:?}");
}

#[test]
#[ignore = "long"]
fn every_bug_is_caught() {
    assert_caught(&Options::seeded_bugs(), SEARCHED_SEEDS);
}

/// Many seeds catch these, and a known one saves the search while its history stays the same. Larger clusters
/// take much longer, and a second thread would run seeds beyond the one that catches the bug.
#[test]
fn the_checks_of_leases_quotas_permits_and_usage_can_fail() {
    for (bug, known) in [
        (Bug::StopAfterSending, 1),
        (Bug::DebtForgotten, 7),
        (Bug::PermitsGivenUpInUse, 11),
        (Bug::UsageOfOneRegion, 1),
    ] {
        let search = |seeds| first_catching_seed(bug, Some(3), seeds, 1).expect("the simulations run");
        let found = [known..=known, 1..=50].into_iter().find_map(search);
        let (seed, _) = found.unwrap_or_else(|| panic!("no seed up to 50 catches {bug} in three regions"));
        println!("{bug}: seed {seed} with three regions");
    }
}

#[test]
fn the_checks_of_the_books_can_fail() {
    let of_books = Bug::ALL.iter().copied().filter(|bug| Options::to_catch(*bug).books);
    assert_caught(&of_books.collect::<Vec<_>>(), 500);
}

#[test]
fn the_table_lists_every_bug() {
    let named: BTreeSet<Bug> = table().into_iter().map(|(bug, _)| bug).collect();
    let missing: Vec<_> =
        Options::seeded_bugs().iter().filter(|bug| !named.contains(bug)).map(ToString::to_string).collect();
    assert!(missing.is_empty(), "run `quorate-chaos bugs --write chaos/tests/bugs.md {}`", missing.join(" "));
}
