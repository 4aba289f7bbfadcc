//! Seeds pass every check, with each option of the simulation.
//!
//! `cargo test` runs fixed seeds, which are chosen to be small. `./tests/run all` runs many fresh ones
//! instead: it sets `FIRST_SEED`, and their number in `QUORATE_SEEDS`.

use crate::{cores, on_small_raft};
use quorate_bugs::Bug;
use quorate_sim::campaign::campaign;
use quorate_sim::{Counts, LogKind, Options};

/// A test gives up looking for an active batch of seeds once it has tried both this many batches and this
/// many seeds.
const IDLE_BATCHES: u64 = 3;
const IDLE_SEEDS: u64 = 60;

fn env_number(name: &str) -> Option<u64> {
    let value = std::env::var(name).ok()?;
    Some(value.parse().unwrap_or_else(|e| panic!("{name}={value}: {e}")))
}

fn first_seed(fixed: u64) -> u64 {
    env_number("FIRST_SEED").unwrap_or(fixed)
}

/// `percent` of `QUORATE_SEEDS`, and at `least` this many.
fn seed_count(percent: u64, least: u64) -> u64 {
    (env_number("QUORATE_SEEDS").unwrap_or(0) * percent / 100).max(least)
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

/// Runs the `fixed` seed, in two regions unless the options say otherwise, or `percent` of the fresh ones.
fn run_active_seeds(fixed: u64, percent: u64, options: Options, is_active: fn(u64, Counts) -> bool) {
    let is_fixed = env_number("QUORATE_SEEDS").is_none();
    let options = Options { regions: options.regions.or(is_fixed.then_some(2)), ..options };
    run_active_batch(first_seed(fixed), seed_count(percent, 1), options, is_active);
}

/// An idle run proves nothing, so `is_active` judges the number of seeds and their counts. Any change to the
/// daemon may give a seed another history: if a batch is idle, the next one runs too.
fn run_active_batch(first: u64, count: u64, options: Options, is_active: fn(u64, Counts) -> bool) {
    let mut batches = (0..IDLE_BATCHES.max(IDLE_SEEDS / count))
        .map(|batch| run_seeds(first + batch * count, count, options));
    assert!(batches.any(|counts| is_active(count, counts)), "too little happened");
}

#[test]
#[ignore = "long"]
fn seeds_without_options_pass_every_check() {
    run_active_batch(first_seed(1), seed_count(100, 10), Options::default(), |seeds, counts| {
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
fn three_regions_upgrade_during_the_faults() {
    let options = Options { upgrade: true, regions: Some(3), ..Options::default() };
    run_active_seeds(3, 0, options, |_, counts| {
        counts.upgrades > 0 && counts.records > 20 && counts.staying > 20
    });
}

#[test]
fn one_seed_runs_on_openraft() {
    let options = Options { log: Some(LogKind::Openraft), ..Options::default() };
    run_active_seeds(3, 0, options, |_, counts| counts.commits > 100);
}

#[test]
fn one_seed_of_steady_demand_is_admitted() {
    let counts = run_seeds(3, 1, Options { steady: true, regions: Some(2), ..Options::default() });
    assert!(counts.judged > 50 && counts.denied == 0, "{counts:?}");
}

#[test]
fn no_window_exceeds_its_quota() {
    let options = Options { quotas: true, ..Options::default() };
    run_active_seeds(7, 25, options, |seeds, counts| counts.windows > seeds);
}

#[test]
fn held_permits_never_exceed_the_limit() {
    let options = Options { permits: true, ..Options::default() };
    run_active_seeds(1, 25, options, |seeds, counts| counts.permits > 5 * seeds);
}

#[test]
fn each_customer_keeps_its_bound_and_is_billed_what_it_used() {
    let options = Options { customers: true, ..Options::default() };
    run_active_seeds(3, 20, options, |seeds, counts| counts.windows > seeds && counts.bills > seeds / 4);
}

#[test]
fn an_accident_marks_the_rows_that_can_lack_something_and_no_others() {
    for replicas in [false, true] {
        let options = Options { accidents: true, replicas, ..Options::default() };
        run_active_seeds(3, 10, options, |seeds, counts| counts.bills > 10 * seeds);
    }
}

#[test]
#[ignore = "long"]
fn credit_pays_only_for_what_the_quota_lacks() {
    run_active_seeds(1, 5, Options { credit: true, ..Options::default() }, |seeds, counts| {
        counts.bills > 10 * seeds
    });
}

#[test]
fn credit_pays_past_two_quotas_and_only_its_unspent_promotions_expire() {
    run_active_seeds(1, 13, Options { credit: true, plans: true, ..Options::default() }, |seeds, counts| {
        counts.bills > 10 * seeds
    });
}

#[test]
fn nobody_pays_more_than_its_calls_have_confirmed() {
    let options = Options { credit: true, estimates: true, ..Options::default() };
    run_active_seeds(1, 5, options, |seeds, counts| counts.bills > 10 * seeds);
}

#[test]
#[ignore = "long"]
fn estimates_outlast_their_hours_and_promotions() {
    let options = Options { credit: true, estimates: true, plans: true, ..Options::default() };
    run_active_seeds(1, 3, options, |seeds, counts| counts.bills > 10 * seeds);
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
    run_active_seeds(1, 5, Options { replicas: true, ..options }, |seeds, counts| {
        counts.replica_spends > 5 * seeds
    });
    run_active_seeds(1, 5, Options { members: true, ..options }, |seeds, counts| counts.windows > seeds);
}

#[test]
fn no_span_of_a_sliding_window_exceeds_its_limit() {
    run_active_seeds(3, 10, Options { sliding: true, ..Options::default() }, |seeds, counts| {
        counts.slots > 5 * seeds
    });
}

#[test]
#[ignore = "long"]
fn sliding_limits_agree_with_one_log() {
    let (seeds, options) = (seed_count(25, 2), Options { sliding: true, ..on_small_raft() });
    assert!(run_seeds(1, seeds, Options { everyday: true, ..options }).answers > 5 * seeds);
    assert!(run_seeds(1, 4 * seeds, Options { books: true, ..options }).answers > 10 * seeds);
}

#[test]
fn the_books_agree_with_one_counter() {
    let seeds = seed_count(500, 30);
    assert!(run_seeds(1, seeds, Options { books: true, ..on_small_raft() }).answers > 5 * seeds);
}

#[test]
fn a_region_that_decides_alone_serves_its_tenants_within_the_bound() {
    decide_alone(false);
}

#[test]
#[ignore = "long"]
fn a_region_that_decides_alone_serves_its_tenants_within_the_bound_with_replicas() {
    decide_alone(true);
}

fn decide_alone(replicas: bool) {
    let options = Options { local: true, replicas, ..Options::default() };
    run_active_seeds(3, 5, options, |seeds, counts| counts.judged > 100 * seeds);
}

#[test]
fn a_region_that_is_cut_off_keeps_its_leases_within_the_bound() {
    keep_leases(false);
}

#[test]
#[ignore = "long"]
fn a_region_that_is_cut_off_keeps_its_leases_within_the_bound_with_replicas() {
    keep_leases(true);
}

fn keep_leases(replicas: bool) {
    let options = Options { keep: true, replicas, ..Options::default() };
    run_active_seeds(1, 10, options, |seeds, counts| counts.judged > seeds / 4);
}

#[test]
#[ignore = "long"]
fn kept_standing_allotments_stay_within_each_window() {
    let options = Options { keep: true, quotas: true, ..Options::default() };
    run_active_seeds(1, 10, options, |seeds, counts| counts.windows > 5 * seeds);
}

#[test]
#[ignore = "long"]
fn customers_keep_standing_allotments_within_each_window() {
    for replicas in [false, true] {
        let options = Options { keep: true, customers: true, replicas, ..Options::default() };
        run_active_seeds(1, 10, options, |seeds, counts| counts.windows > 5 * seeds);
    }
}

#[test]
#[ignore = "long"]
fn a_kept_lease_fits_a_lowered_limit_although_the_log_refuses_requests() {
    run_seeds(1_799_137_445, 1, Options { keep: true, customers: true, ..Options::default() });
}

#[test]
fn the_bound_holds_with_classes_and_tenants() {
    share(false);
}

#[test]
#[ignore = "long"]
fn the_bound_holds_with_classes_and_tenants_with_replicas() {
    share(true);
}

fn share(replicas: bool) {
    let options = Options { sharing: true, replicas, ..Options::default() };
    run_active_seeds(3, 10, options, |seeds, counts| counts.records > 50 * seeds);
}

#[test]
fn a_reset_adds_at_most_one_burst() {
    let options = Options { resets: true, ..Options::default() };
    run_active_seeds(3, 25, options, |seeds, counts| counts.resets > seeds / 4);
}

#[test]
fn a_correction_adds_only_what_it_states() {
    let options = Options { corrections: true, quotas: true, ..Options::default() };
    run_active_seeds(1, 15, options, |seeds, counts| {
        counts.resets > seeds / 4 && counts.corrections > counts.resets
    });
}

#[test]
fn the_bound_holds_while_regions_join_and_leave() {
    let options = Options { members: true, ..Options::default() };
    run_active_seeds(13, 25, options, |seeds, counts| counts.member_changes > seeds / 4);
}

#[test]
fn the_bound_holds_with_replicas_and_a_standby() {
    run_active_seeds(1, 15, Options { replicas: true, ..Options::default() }, |seeds, counts| {
        counts.replica_spends > 5 * seeds && counts.takeovers > seeds / 20
    });
}

#[test]
#[ignore = "long"]
fn quotas_and_permits_hold_with_replicas() {
    let options = Options { replicas: true, quotas: true, permits: true, ..Options::default() };
    run_active_seeds(1, 10, options, |seeds, counts| {
        counts.replica_spends > 5 * seeds && counts.windows + counts.permits > seeds
    });
}

#[test]
fn the_bound_holds_through_failovers_to_copies_that_lag() {
    let options = Options { failovers: true, replicas: true, ..Options::default() };
    run_active_seeds(7, 10, options, |seeds, counts| {
        counts.recoveries > 2 * seeds && counts.resent > 10 * seeds
    });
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
        Options { credit: true, estimates: true, ..options },
    ] {
        run_active_seeds(1, 3, options, |seeds, counts| counts.resent > 10 * seeds);
    }
}

#[test]
fn a_failover_that_every_daemon_outlives_costs_nothing() {
    maintain(false);
}

#[test]
#[ignore = "long"]
fn a_failover_that_every_daemon_outlives_costs_nothing_with_replicas() {
    maintain(true);
}

fn maintain(replicas: bool) {
    let options = Options { maintenance: true, replicas, ..Options::default() };
    run_active_seeds(1, 5, options, |seeds, counts| {
        counts.recoveries >= 3 * seeds && counts.resent > 50 * seeds
    });
}

/// At most 0.01% may be denied. Denials cluster in a few seeds, so it takes many to measure that.
#[test]
#[ignore = "long"]
fn steady_demand_below_the_limit_is_admitted() {
    let Counts { judged, denied, .. } = run_seeds(1, 1_000, Options { steady: true, ..on_small_raft() });
    assert!(judged > 1_000_000 && denied * 10_000 <= judged, "{denied} of {judged} were denied");
}

/// Fixed seeds, because the guarantees allow rare denials that the judge cannot tell from false ones.
#[test]
#[ignore = "long"]
fn everyday_requests_within_the_limit_pass_in_many_seeds() {
    let (seeds, options) = (seed_count(25, 14), Options { everyday: true, ..on_small_raft() });
    assert!(run_seeds(1, seeds, options).judged > 20 * seeds);
}

#[test]
fn everyday_requests_within_the_limit_pass() {
    assert!(run_seeds(14, 1, Options { everyday: true, ..on_small_raft() }).answers > 20);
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
