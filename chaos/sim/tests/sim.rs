//! Seeds are deterministic, fresh seeds pass every check, and some seed catches each deliberate bug.
//!
//! Fresh seeds start at `FIRST_SEED`, which `./tests/run` prints.

use quorate_bugs::Bug;
use quorate_sim::campaign::{campaign, first_catching_seed};
use quorate_sim::{Counts, LogKind, Options, run};
use std::collections::BTreeSet;

/// The default for `QUORATE_SEEDS`. A seed takes a few seconds in an unoptimised build.
const SEEDS: u64 = 10;
/// A test gives up looking for an active batch of fresh seeds once it has tried both this many batches and
/// this many seeds.
const IDLE_BATCHES: u64 = 3;
const IDLE_SEEDS: u64 = 60;
/// About one seed in a thousand catches the rarest bug.
const SEARCHED_SEEDS: u64 = 5_000;

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

fn on_small_raft() -> Options {
    Options { log: Some(LogKind::Small), ..Options::default() }
}

#[test]
#[ignore = "long"]
fn a_seed_repeats_bit_for_bit() {
    for (seed, replicas) in
        [(1, false), (5, false), (10, false), (21, false), (29, false), (2, true), (3, true)]
    {
        let runs = [(); 2].map(|()| {
            run(seed, Options { record: true, replicas, ..Options::default() })
                .expect("the simulation starts")
        });
        let [first, second] = &runs;
        assert_eq!(first.fingerprint, second.fingerprint, "seed {seed}");
        let text = |run: &quorate_sim::Outcome| serde_json::to_string(&run.history).expect("a history");
        assert_eq!(text(first), text(second), "seed {seed}");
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

fn env_number(name: &str) -> Option<u64> {
    let value = std::env::var(name).ok()?;
    Some(value.parse().unwrap_or_else(|e| panic!("{name}={value}: {e}")))
}

/// `percent` of the configured number of seeds.
fn seed_count(percent: u64) -> u64 {
    (env_number("QUORATE_SEEDS").unwrap_or(SEEDS) * percent / 100).max(1)
}

/// Runs `count` seeds from `first` on, and asserts that none fails.
fn run_seeds(first: u64, count: u64, options: Options) -> Counts {
    println!("{count} seeds from {first} on");
    let summary = campaign(first..=first + count - 1, options, cores(), false, |_, _| ())
        .expect("the simulations start");
    let failures = summary.violations.iter().map(|(seed, violation)| {
        format!("{}: {} at {:?}", options.replay_command(*seed), violation.message, violation.at)
    });
    let failures: Vec<String> = failures.collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert_eq!(summary.seeds, count);
    println!("{:?}", summary.counts);
    summary.counts
}

/// Runs `percent` of the fresh seeds. An idle run proves nothing, so `is_active` judges their number and
/// counts. Seeds vary widely: if a few are idle by chance, the next ones run too.
fn run_fresh_seeds(percent: u64, options: Options, is_active: fn(u64, Counts) -> bool) {
    let first = env_number("FIRST_SEED").unwrap_or(1);
    // A short run gives each option one seed, and none on openraft, which is five times slower.
    let is_short = env_number("QUORATE_SEEDS").is_none() && percent < 100;
    let (count, log) = if is_short { (1, Some(LogKind::Small)) } else { (seed_count(percent), None) };
    let options = Options { log, ..options };
    let mut batches = (0..IDLE_BATCHES.max(IDLE_SEEDS / count))
        .map(|batch| run_seeds(first + batch * count, count, options));
    assert!(batches.any(|counts| is_active(count, counts)), "too little happened");
}

#[test]
fn fresh_seeds_pass_every_check() {
    run_fresh_seeds(100, Options::default(), |seeds, counts| {
        counts.commits > 100 * seeds
            && counts.records > 50 * seeds
            && counts.changes > seeds
            && counts.refused > 0
            && counts.staying > 20 * seeds
            // A fifth of the seeds upgrade, unless their first policies need the newest feature level.
            && counts.upgrades >= (seeds / 7).max(1)
    });
}

#[test]
fn no_window_exceeds_its_quota() {
    let options = Options { quotas: true, ..Options::default() };
    run_fresh_seeds(25, options, |seeds, counts| counts.windows > seeds);
}

#[test]
fn held_permits_never_exceed_the_limit() {
    let options = Options { permits: true, ..Options::default() };
    run_fresh_seeds(25, options, |seeds, counts| counts.permits > 5 * seeds);
}

#[test]
fn each_customer_keeps_its_bound_and_is_billed_what_it_used() {
    let options = Options { customers: true, ..Options::default() };
    run_fresh_seeds(20, options, |seeds, counts| counts.windows > seeds && counts.bills > seeds / 4);
}

#[test]
fn an_accident_marks_the_rows_that_can_lack_something_and_no_others() {
    for replicas in [false, true] {
        let options = Options { accidents: true, replicas, ..Options::default() };
        run_fresh_seeds(10, options, |seeds, counts| counts.bills > 10 * seeds);
    }
}

#[test]
fn credit_pays_only_for_what_the_quota_lacks() {
    run_fresh_seeds(5, Options { credit: true, ..Options::default() }, |seeds, counts| {
        counts.bills > 10 * seeds
    });
}

#[test]
fn credit_pays_past_two_quotas_and_only_its_unspent_promotions_expire() {
    run_fresh_seeds(13, Options { credit: true, plans: true, ..Options::default() }, |seeds, counts| {
        counts.bills > 10 * seeds
    });
}

#[test]
#[ignore = "long"]
fn plans_hold_in_seeds_that_once_failed() {
    // A debt in an idle cluster, credit beyond its size, a higher settlement after the hour, and a lost debt.
    for seed in [3, 4, 12, 41] {
        run_seeds(
            seed,
            1,
            Options { credit: true, plans: true, log: Some(LogKind::Small), ..Options::default() },
        );
    }
}

#[test]
#[ignore = "long"]
fn a_new_hour_gets_nothing_from_the_debt_of_a_settlement_for_the_last() {
    run_seeds(1_799_167_852, 1, Options { credit: true, plans: true, ..Options::default() });
}

#[test]
#[ignore = "long"]
fn credit_is_billed_what_a_settlement_adds_to_an_estimate_from_the_backlog() {
    run_seeds(1_799_174_032, 1, Options { credit: true, failovers: true, ..Options::default() });
}

#[test]
#[ignore = "long"]
fn a_crash_with_a_backlog_marks_the_rows() {
    run_seeds(1_799_174_047, 1, Options { credit: true, ..Options::default() });
}

#[test]
#[ignore = "long"]
fn a_reserve_comes_back_that_a_store_lost_just_before_its_window() {
    run_seeds(1_799_211_635, 1, Options { credit: true, plans: true, ..Options::default() });
}

#[test]
#[ignore = "long"]
fn a_refund_just_after_an_outage_follows_its_charge() {
    run_seeds(1_799_356_875, 1, Options { credit: true, ..Options::default() });
}

#[test]
#[ignore = "long"]
fn ledgers_are_evicted_once_a_very_late_change_has_settled() {
    run_seeds(1_799_356_870, 1, Options { sharing: true, ..Options::default() });
}

#[test]
#[ignore = "long"]
fn permits_that_are_sent_again_end_with_their_lease() {
    let options =
        Options { quotas: true, permits: true, replicas: true, failovers: true, ..Options::default() };
    run_seeds(1_799_356_865, 1, options);
}

#[test]
#[ignore = "long"]
fn an_overdue_window_whose_layout_is_undecided_keeps_its_quota() {
    run_seeds(
        1_799_392_040,
        1,
        Options { quotas: true, permits: true, replicas: true, ..Options::default() },
    );
}

#[test]
#[ignore = "long"]
fn a_settlement_just_before_a_loss_of_data_reaches_its_rows() {
    run_seeds(1_799_392_051, 1, Options { credit: true, ..Options::default() });
}

#[test]
#[ignore = "long"]
fn a_refund_finds_the_credit_that_has_expired_since_it_paid() {
    run_seeds(1_799_392_046, 1, Options { credit: true, plans: true, ..Options::default() });
}

#[test]
#[ignore = "long"]
fn a_retry_in_an_outage_is_divided_like_its_request() {
    run_seeds(117, 1, Options { credit: true, log: Some(LogKind::Small), ..Options::default() });
}

#[test]
#[ignore = "long"]
fn a_member_that_restarts_knows_its_top_ups() {
    run_seeds(65, 1, Options { credit: true, log: Some(LogKind::Small), ..Options::default() });
}

#[test]
#[ignore = "long"]
fn a_replica_hears_of_a_refund_in_another_region_before_credit_pays() {
    run_seeds(62, 1, Options { credit: true, log: Some(LogKind::Small), ..Options::default() });
}

#[test]
#[ignore = "long"]
fn credit_does_not_pay_while_a_refund_is_on_its_way_to_another_region_s_debt() {
    run_seeds(136, 1, Options { credit: true, log: Some(LogKind::Small), ..Options::default() });
}

#[test]
#[ignore = "long"]
fn usage_that_changes_during_its_report_outlives_a_loss_of_data() {
    run_seeds(1_799_137_417, 1, Options { credit: true, plans: true, ..Options::default() });
}

#[test]
#[ignore = "long"]
fn a_replica_counts_what_a_repayment_has_just_moved_to_credit() {
    run_seeds(1_799_137_423, 1, Options { credit: true, ..Options::default() });
}

#[test]
#[ignore = "long"]
fn a_cut_off_region_blames_no_customer_whose_quota_and_credit_suffice_together() {
    run_seeds(1_799_137_427, 1, Options { credit: true, ..Options::default() });
}

#[test]
#[ignore = "long"]
fn the_books_balance_in_seeds_that_once_lost_credit() {
    for (seed, log) in [(31, None), (33, None), (37, None), (2_203_656_833, Some(LogKind::Small))] {
        run_seeds(seed, 1, Options { credit: true, log, ..Options::default() });
    }
}

#[test]
#[ignore = "long"]
fn bills_and_balances_are_right_after_faults() {
    // A lost receipt's refund of approximate credit, a loss of a customer's only usage, a crash just after a
    // refund, a refund in another daemon's backlog than its charge, and a meter's refund on a replica.
    for seed in [9_009, 9_039, 9_083, 9_087, 9_103] {
        run_seeds(seed, 1, Options { credit: true, ..Options::default() });
    }
}

#[test]
#[ignore = "long"]
fn a_customer_may_spend_what_settlements_of_lost_receipts_have_refunded() {
    run_seeds(3, 1, Options { customers: true, members: true, ..Options::default() });
}

#[test]
#[ignore = "long"]
fn customers_keep_their_bounds_with_replicas_and_changing_regions() {
    let options = Options { customers: true, ..Options::default() };
    run_fresh_seeds(5, Options { replicas: true, ..options }, |seeds, counts| {
        counts.replica_spends > 5 * seeds
    });
    run_fresh_seeds(5, Options { members: true, ..options }, |seeds, counts| counts.windows > seeds);
}

#[test]
fn no_span_of_a_sliding_window_exceeds_its_limit() {
    run_fresh_seeds(10, Options { sliding: true, ..Options::default() }, |seeds, counts| {
        counts.slots > 5 * seeds
    });
}

#[test]
#[ignore = "long"]
fn sliding_limits_agree_with_one_log() {
    let (seeds, options) = (seed_count(25), Options { sliding: true, ..on_small_raft() });
    assert!(run_seeds(1, seeds, Options { everyday: true, ..options }).judged > 5 * seeds);
    assert!(run_seeds(1, 4 * seeds, Options { books: true, ..options }).judged > 10 * seeds);
}

#[test]
fn the_books_agree_with_one_counter() {
    let seeds = seed_count(500).max(30);
    assert!(run_seeds(1, seeds, Options { books: true, ..on_small_raft() }).judged > 5 * seeds);
    let of_books = Bug::ALL.iter().copied().filter(|bug| Options::to_catch(*bug).books);
    assert_caught(&of_books.collect::<Vec<_>>(), 500);
}

#[test]
fn a_region_that_decides_alone_serves_its_tenants_within_the_bound() {
    for replicas in [false, true] {
        let options = Options { local: true, replicas, ..Options::default() };
        run_fresh_seeds(5, options, |seeds, counts| counts.judged > 100 * seeds);
    }
}

#[test]
fn a_region_that_is_cut_off_keeps_its_leases_within_the_bound() {
    for replicas in [false, true] {
        let options = Options { keep: true, replicas, ..Options::default() };
        run_fresh_seeds(10, options, |seeds, counts| counts.judged > seeds / 4);
    }
}

#[test]
fn kept_standing_allotments_stay_within_each_window() {
    let options = Options { keep: true, quotas: true, ..Options::default() };
    run_fresh_seeds(10, options, |seeds, counts| counts.windows > 5 * seeds);
}

#[test]
#[ignore = "long"]
fn customers_keep_standing_allotments_within_each_window() {
    for replicas in [false, true] {
        let options = Options { keep: true, customers: true, replicas, ..Options::default() };
        run_fresh_seeds(10, options, |seeds, counts| counts.windows > 5 * seeds);
    }
}

#[test]
fn a_kept_lease_fits_a_lowered_limit_although_the_log_refuses_requests() {
    run_seeds(1_799_137_445, 1, Options { keep: true, customers: true, ..Options::default() });
}

#[test]
#[ignore = "long"]
fn the_bound_holds_with_classes_and_tenants() {
    for replicas in [false, true] {
        let options = Options { sharing: true, replicas, ..Options::default() };
        run_fresh_seeds(10, options, |seeds, counts| counts.records > 50 * seeds);
    }
}

#[test]
fn a_reset_adds_at_most_one_burst() {
    let options = Options { resets: true, ..Options::default() };
    run_fresh_seeds(25, options, |seeds, counts| counts.resets > seeds / 4);
}

#[test]
fn a_correction_adds_only_what_it_states() {
    let options = Options { corrections: true, quotas: true, ..Options::default() };
    run_fresh_seeds(15, options, |seeds, counts| {
        counts.resets > seeds / 4 && counts.corrections > counts.resets
    });
}

#[test]
fn the_bound_holds_while_regions_join_and_leave() {
    let options = Options { members: true, ..Options::default() };
    run_fresh_seeds(25, options, |seeds, counts| counts.member_changes > seeds / 4);
}

#[test]
fn the_bound_holds_with_replicas_and_a_standby() {
    run_fresh_seeds(15, Options { replicas: true, ..Options::default() }, |seeds, counts| {
        counts.replica_spends > 5 * seeds && counts.takeovers > seeds / 20
    });
}

#[test]
fn quotas_and_permits_hold_with_replicas() {
    let options = Options { replicas: true, quotas: true, permits: true, ..Options::default() };
    run_fresh_seeds(10, options, |seeds, counts| {
        counts.replica_spends > 5 * seeds && counts.windows + counts.permits > seeds
    });
}

#[test]
fn the_bound_holds_through_failovers_to_copies_that_lag() {
    let options = Options { failovers: true, replicas: true, ..Options::default() };
    run_fresh_seeds(10, options, |seeds, counts| counts.roll_calls > 2 * seeds && counts.resent > 10 * seeds);
}

#[test]
#[ignore = "long"]
fn every_kind_of_limit_holds_through_failovers() {
    let (options, replicas) = (Options { failovers: true, ..Options::default() }, true);
    for options in [
        Options { quotas: true, ..options },
        Options { permits: true, ..options },
        Options { keep: true, replicas, ..options },
        Options { quotas: true, permits: true, replicas, ..options },
        Options { customers: true, replicas, ..options },
        Options { sliding: true, ..options },
        Options { credit: true, ..options },
    ] {
        run_fresh_seeds(3, options, |seeds, counts| counts.resent > 10 * seeds);
    }
}

#[test]
fn a_failover_that_every_daemon_outlives_costs_nothing() {
    for replicas in [false, true] {
        let options = Options { maintenance: true, replicas, ..Options::default() };
        run_fresh_seeds(5, options, |seeds, counts| {
            counts.roll_calls >= 3 * seeds && counts.resent > 50 * seeds
        });
    }
}

/// At most 0.01% may be denied. Denials cluster in a few seeds, so it takes many to measure that.
#[test]
#[ignore = "long"]
fn steady_demand_below_the_limit_is_admitted() {
    let Counts { judged, denied, .. } = run_seeds(1, 1_000, Options { steady: true, ..on_small_raft() });
    assert!(judged > 1_000_000 && denied * 10_000 <= judged, "{denied} of {judged} were denied");
}

/// Fixed seeds, because the guarantees allow rare denials that D1 cannot tell from false ones.
#[test]
#[ignore = "long"]
fn everyday_requests_within_the_limit_pass_in_many_seeds() {
    let (seeds, options) = (seed_count(25).max(14), Options { everyday: true, ..on_small_raft() });
    assert!(run_seeds(1, seeds, options).judged > 20 * seeds);
}

/// Seed 14 guards against a past fault. In the short run, the judge of answers looks for other false denials.
#[test]
fn everyday_requests_within_the_limit_pass() {
    assert!(run_seeds(13, 2, Options { everyday: true, ..on_small_raft() }).judged > 20 * 2);
}

/// After a policy change, the lease loop persists its acknowledgement through the daemon's own Raft node.
#[test]
#[ignore = "long"]
fn the_simulation_runs_on_openraft() {
    let options = Options { log: Some(LogKind::Openraft), ..Options::default() };
    assert!((1..=10).any(|seed| run_seeds(seed, 1, options).changes > 0), "no policy has changed");
}

#[test]
fn every_tenth_seed_runs_on_openraft_unless_the_options_need_the_small_raft() {
    let on_openraft = |options: Options| {
        (1..=30).filter(|seed| options.log_for(*seed) == LogKind::Openraft).collect::<Vec<u64>>()
    };
    assert_eq!(on_openraft(Options::default()), [10, 20, 30]);
    for options in
        [on_small_raft(), Options::to_catch(Bug::NoEpoch), Options { members: true, ..Options::default() }]
    {
        assert!(on_openraft(options).is_empty(), "{options:?}");
    }
}

/// Reads the bugs and their seeds from the table.
fn table() -> Vec<(Bug, u64)> {
    let rows = include_str!("../../tests/bugs.md").lines().filter_map(|line| {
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
fn the_table_lists_every_bug() {
    let named: BTreeSet<Bug> = table().into_iter().map(|(bug, _)| bug).collect();
    let missing: Vec<_> =
        Options::seeded_bugs().iter().filter(|bug| !named.contains(bug)).map(ToString::to_string).collect();
    assert!(missing.is_empty(), "run `quorate-chaos bugs --write chaos/tests/bugs.md {}`", missing.join(" "));
}
