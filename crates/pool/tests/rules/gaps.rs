//! Which rows a gap in usage marks.

use crate::LEVEL_OF_0_5_0;
use quorate_fixtures::cluster::*;
use quorate_fixtures::gaps::*;
use quorate_pool::*;
use quorate_quota::amount::Micros;
use quorate_quota::policy::Policy;

fn hear(pool: &mut Pool, hours: i64, fate: ReplicaUsageOutcome) {
    let report = tell(pool, &[(7, fate)], None);
    at(pool, hours, vec![report]);
}

/// The policies that mark the customer's rows of this hour.
fn marked(pool: &Pool, hours: i64, customer: &str) -> String {
    let is_marked = |policy: &Policy| {
        let row = pool.usage().row(bucket(policy, customer, hours)).unwrap();
        let is_marked = pool.usage_gaps().marking(&row, (None, None), hour(hours)).next().is_some();
        is_marked || !pool.usage().lost_in(row.period.window).is_empty()
    };
    policies()
        .into_iter()
        .filter(is_marked)
        .map(|policy| policy.name.to_string())
        .collect::<Vec<_>>()
        .join(" ")
}

#[test]
fn a_lost_backlog_marks_only_what_can_wait_in_one_and_credit_not_for_ever() {
    let mut pool = shop(FEATURE_LEVEL);
    lose_backlog(&mut pool, 13);
    register(&mut pool, 14, "later");
    for customer in ["later", "free"] {
        charge(&mut pool, 14, customer);
    }
    let marks = ["acme", "later", "free"].map(|customer| marked(&pool, 14, customer));
    assert_eq!(marks, ["served credit", "", "served credit"]);
    for (hours, marks) in [(30, "credit"), (62, "")] {
        charge(&mut pool, hours, "acme");
        assert_eq!(marked(&pool, hours, "acme"), marks);
    }
    let credit = pool.usage().row(bucket(&policies()[2], "acme", 0)).unwrap();
    assert_eq!(pool.usage_gaps().marking(&credit, (Some(hour(0)), None), hour(62)).count(), 1);
}

#[test]
fn a_removal_does_not_mark_the_rows_of_a_customer_who_came_after_a_gap() {
    for (level, marks) in [(FEATURE_LEVEL, ""), (LEVEL_USAGE_RECONCILIATION, "served credit")] {
        let mut pool = shop(level);
        lose_backlog(&mut pool, 13);
        register(&mut pool, 14, "later");
        charge(&mut pool, 14, "later");
        at(&mut pool, 15, vec![quorate_fixtures::customers::change([("later", None, None)])]);
        assert_eq!(marked(&pool, 14, "later"), marks, "at level {level}");
    }
}

#[test]
fn a_removed_region_marks_rows_unless_it_has_confirmed_that_it_reported_all() {
    let all = "served strict credit";
    for (level, presume_dead, marks) in
        [(FEATURE_LEVEL, false, ""), (FEATURE_LEVEL, true, all), (LEVEL_USAGE_RECONCILIATION, false, all)]
    {
        let mut pool = shop(level);
        let remove = RemoveRegion { region: B, node: pool.member(B).unwrap().node, presume_dead };
        let version = pool.version() + 1;
        at(&mut pool, 12, vec![Op::RemoveRegion(remove), ack(A, version), ack(B, version)]);
        apply(&mut pool, 600_000, vec![]);
        assert_eq!(pool.member(B).unwrap().phase, MemberPhase::Removed);
        assert_eq!(marked(&pool, 12, "acme"), marks, "at level {level}, presumed dead: {presume_dead}");
    }
}

#[test]
fn a_gap_of_0_5_0_goes_on_marking_every_row_of_its_time() {
    let mut pool = shop(LEVEL_OF_0_5_0);
    lose_backlog(&mut pool, 13);
    at(&mut pool, 13, vec![Op::RaiseFeatureLevel(FEATURE_LEVEL)]);
    register(&mut pool, 14, "later");
    charge(&mut pool, 14, "later");
    assert_eq!(marked(&pool, 14, "later"), "served strict credit");
    assert_eq!(pool.usage_gaps(), &UsageGaps::default());
}

#[test]
fn usage_that_is_taken_away_marks_the_windows_until_it_is_back() {
    let mut pool = shop(FEATURE_LEVEL);
    let mut uncounted = policies();
    uncounted[1].keeps_usage = None;
    at(&mut pool, 13, set(uncounted));
    assert_eq!(marked(&pool, 13, "acme"), "strict");
    at(&mut pool, 30, set(policies()));
    for (hours, marks) in [(31, "strict"), (50, "")] {
        charge(&mut pool, hours, "acme");
        assert_eq!(marked(&pool, hours, "acme"), marks);
    }
}

#[test]
fn a_gap_names_a_policy_that_has_stopped_serving_within_it() {
    let mut pool = shop(FEATURE_LEVEL);
    let mut changed = policies();
    changed[0].on_store_failure = changed[1].on_store_failure;
    at(&mut pool, 13, set(changed));
    hear(&mut pool, 14, ReplicaUsageOutcome::Ended);
    assert_eq!(marked(&pool, 14, "acme"), "served credit");
}

#[test]
fn lost_data_ends_when_the_clocks_have_caught_up_and_not_when_the_member_stopped() {
    let mut pool = shop(FEATURE_LEVEL);
    let entry = Entry { stamp: Stamp { term: 2, raft_time: pool.raft_time() }, ops: new_data(&pool) };
    pool.apply(2, &entry);
    assert_eq!(pool.usage_gaps().all().map(Gap::end).collect::<Vec<_>>(), [None]);
    for hours in [25, 49] {
        charge(&mut pool, hours, "acme");
    }
    assert_eq!([25, 49].map(|hours| marked(&pool, hours, "acme")), ["served strict credit", "credit"]);
}

#[test]
fn a_silent_replica_marks_each_new_window_until_someone_knows_its_fate() {
    for (fate, first_day) in [
        (Some(ReplicaUsageOutcome::Delivered), ""),
        (Some(ReplicaUsageOutcome::Ended), "served credit"),
        (None, "served credit"),
    ] {
        let mut pool = shop(FEATURE_LEVEL);
        hear(&mut pool, 13, ReplicaUsageOutcome::Silent);
        register(&mut pool, 25, "later");
        charge(&mut pool, 25, "later");
        assert_eq!(marked(&pool, 25, "later"), "served credit");
        match fate {
            Some(fate) => hear(&mut pool, 26, fate),
            None => {
                let region = pool.member(A).unwrap().name;
                at(&mut pool, 26, vec![Op::EndGaps(region)]);
            }
        }
        charge(&mut pool, 49, "acme");
        assert_eq!(marked(&pool, 12, "acme"), first_day);
        assert!(!marked(&pool, 49, "acme").contains("served"));
    }
}

#[test]
fn recovered_data_marks_only_the_rows_in_doubt() {
    let mut pool = shop(FEATURE_LEVEL);
    let (lost, ops) = (pool.cluster().dataset_id(A).unwrap(), new_data(&pool));
    at(&mut pool, 13, ops);
    for (doubted, marks) in [(vec![bucket(&policies()[1], "acme", 12)], "strict"), (vec![], "")] {
        let report = tell(&pool, &[], Some((lost, doubted)));
        at(&mut pool, 13, vec![report]);
        assert_eq!(marked(&pool, 12, "acme"), marks);
    }
    assert_eq!(pool.last_gap_at(), Micros::ZERO);
}

#[test]
fn a_count_that_comes_after_its_window_is_final_marks_its_row() {
    let mut pool = shop(FEATURE_LEVEL);
    charge(&mut pool, 12, "other");
    for region in [A, B] {
        let (epoch, complete_until) = (pool.epoch(region).0, hour(25));
        let report = UsageReport { region, epoch, seq: 9, periods: Vec::new(), complete_until };
        at(&mut pool, 26, vec![Op::ReportUsage(Box::new(report), UsageReportOrigin::Store)]);
    }
    let mut late = report(&pool, 12, "acme");
    late.periods[0].1[0].total = 2;
    at(&mut pool, 27, vec![Op::ReportUsage(late, UsageReportOrigin::Store)]);
    assert_eq!(["acme", "other"].map(|customer| marked(&pool, 12, customer)), ["served", ""]);
}

#[test]
fn after_a_restore_a_customer_that_is_registered_again_is_marked_too() {
    let mut pool =
        shop(FEATURE_LEVEL).restored(&quorate_fixtures::support::regions(2), &[], AssumeSpent::All).unwrap();
    let ops = new_data(&pool);
    at(&mut pool, 14, ops);
    register(&mut pool, 15, "again");
    charge(&mut pool, 15, "again");
    assert_eq!(marked(&pool, 15, "again"), "served strict credit");
}
