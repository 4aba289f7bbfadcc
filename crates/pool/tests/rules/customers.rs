//! Customers, top-ups and usage in the pool.

use crate::LEVEL_OF_0_5_0;
use quorate_fixtures::cluster::*;
use quorate_fixtures::customers::*;
use quorate_pool::*;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::calendar::Window;
use quorate_quota::customers::{CustomerId, CustomerTerms};
use quorate_quota::limit::{Algorithm, Amount, Limit, Period, Quota};
use quorate_quota::policy::{Policy, Reserve};

#[test]
fn a_batch_changes_all_customers_or_none() {
    let mut pool = shop();
    let version = pool.version();
    for (second, refusal) in [
        (("b", None, on("unknown")), CustomerRefusal::Invalid),
        (("b", Some(1), on("pro")), CustomerRefusal::Conflict),
        (("acme", None, None), CustomerRefusal::NameTaken),
    ] {
        assert_eq!(at(&mut pool, 12, [change([("acme", Some(0), on("pro")), second])]), Some(Err(refusal)));
        assert_eq!(pool.customers().size(), 0);
    }
    assert_eq!(
        at(&mut pool, 12, [change([("acme", Some(0), on("pro")), ("b", None, on("pro"))])]),
        Some(Ok(()))
    );
    assert_eq!((pool.customers().size(), pool.version()), (2, version));
}

#[test]
fn reserves_grow_with_the_customer_s_limit() {
    let mut pool = shop();
    let small = pool.reserve(0, bucket(0), A).burst;
    at(&mut pool, 12, [change([("acme", None, on("pro"))])]);
    assert!(small > Tokens::ZERO);
    assert_eq!(pool.reserve(0, bucket(0), A).burst, Tokens(small.0 * 100));
}

#[test]
fn a_plan_stays_while_a_customer_has_it() {
    let mut pool = shop();
    let version = pool.version();
    at(&mut pool, 12, [change([("acme", None, on("pro"))])]);
    apply(&mut pool, 1, set(vec![sold("")]));
    assert_eq!(pool.version(), version);
    let late =
        Op::Legacy(LegacyOp::SetPolicies(SetPolicies { expected: Some(u64::MAX), policies: Vec::new() }));
    assert_eq!(apply(&mut pool, 1, vec![late]).policies, Some(PolicyOutcome::Conflict(version)));
    at(&mut pool, 12, [change([("acme", None, None)])]);
    apply(&mut pool, 1, set(vec![sold("")]));
    assert_eq!(pool.version(), version + 1);
}

#[test]
fn a_top_up_counts_once_and_in_one_window() {
    let mut pool = shop();
    for _ in 0..2 {
        assert_eq!(at(&mut pool, 12, [top_up("invoice-7", 500)]), Some(Ok(())));
    }
    assert_eq!(at(&mut pool, 12, [top_up("invoice-7", 501)]), Some(Err(CustomerRefusal::OtherAmount)));
    assert_eq!(at(&mut pool, 12, [top_up("all", 10_u64.pow(15))]), Some(Err(CustomerRefusal::TooLarge)));
    assert_eq!(quota(&pool, 0), Some(Amount::Quota(1_500)));
    assert_eq!(at(&mut pool, 36, [top_up("invoice-7", 500)]), Some(Ok(())));
    assert_eq!(quota(&pool, 1), Some(Amount::Quota(1_000)));
}

#[test]
fn an_anchor_keeps_the_window_of_an_earlier_top_up() {
    let anchored = Some(CustomerTerms { anchor: Some(hour(5)), ..CustomerTerms::default() });
    for (ops, start) in [(vec![], hour(5)), (vec![top_up("a", 500)], hour(0))] {
        let mut pool = shop();
        ops.into_iter().for_each(|op| assert_eq!(at(&mut pool, 12, [op]), Some(Ok(()))));
        at(&mut pool, 12, [change([("acme", None, anchored.clone())])]);
        assert_eq!(pool.customers().window_at(&sold(""), name(), hour(12)).unwrap().start, start);
    }
}

#[test]
fn a_row_keeps_the_quota_with_which_its_window_ends() {
    let (mut pool, limit) = (shop(), |pool: &Pool| pool.usage().rows(None, None).next().unwrap().limit);
    tell(&mut pool, 12, (A, 1), 70);
    at(&mut pool, 13, [top_up("a", 500)]);
    assert_eq!(limit(&pool), 1_500);
    at(&mut pool, 14, [change([("acme", None, on("pro"))])]);
    assert_eq!(limit(&pool), 100_500);
    at(&mut pool, 24, [change([("acme", None, None)])]);
    assert_eq!((tell(&mut pool, 24, (A, 2), 80), limit(&pool)), (vec![(80, false)], 100_500));
}

#[test]
fn prepaid_credit_outlives_restores_and_other_regions() {
    let limit = Limit::Quota(Quota { quota: 0, per: Period::Never, algorithm: Algorithm::FixedWindow });
    let prepaid = Policy { limit, reserve: Reserve::NONE, ..sold("") };
    let (start, mut pool) =
        (Period::Never.window_at(hour(0)).start, cluster_at(FEATURE_LEVEL, prepaid.clone()));
    let bucket = prepaid.window_bucket(name(), start).unwrap();
    at(&mut pool, 12, [change([("acme", None, Some(CustomerTerms::default()))]), top_up("a", 500)]);
    let request = LeaseRequest {
        bucket,
        want: Tokens(200),
        shortfall: Tokens(200),
        largest_cost: Tokens(1),
        ..request(A, 1)
    };
    let request = LeaseRequest { seen: Stamp { term: 1, raft_time: pool.raft_time() }, ..request };
    at(&mut pool, 12, [Op::RequestAllotment(WindowLeaseRequest { start, request })]);
    let mut pool = pool.restored(&quorate_fixtures::support::regions(3), &[], AssumeSpent::All).unwrap();
    assert_eq!(pool.free(0, bucket, pool.raft_time()), Tokens(300));
    assert_eq!(at(&mut pool, 13, [top_up("b", 50)]), Some(Ok(())));
    assert_eq!(pool.free(0, bucket, pool.raft_time()), Tokens(350));
    assert!(!pool.limits().layouts()[&0].is_capped(Some(start)));
}

#[test]
fn usage_is_the_sum_of_each_region_s_latest_total() {
    let mut pool = shop();
    assert_eq!(tell(&mut pool, 12, (A, 2), 70), [(70, false)]);
    assert_eq!(tell(&mut pool, 12, (A, 1), 50), [(70, false)], "an overtaken report");
    assert_eq!(tell(&mut pool, 12, (B, 1), -20), [(50, false)], "a refund in another region");
    assert_eq!(tell(&mut pool, 12, (A, 3), 70), [(50, false)], "a repeated count");
}

#[test]
fn a_row_is_final_once_all_regions_have_closed_it_and_then_stays_as_it_is() {
    let mut pool = shop();
    assert_eq!(tell(&mut pool, 30, (A, 1), 70), [(70, false)]);
    assert_eq!(tell(&mut pool, 30, (B, 1), 5), [(75, true)]);
    assert_eq!((tell(&mut pool, 31, (B, 2), 5), pool.usage().dropped()), (vec![(75, true)], 0));
    assert_eq!((tell(&mut pool, 71, (B, 3), 6), pool.usage().dropped()), (vec![(75, true)], 1));
    assert_eq!(tell(&mut pool, 73, (B, 4), 5), [], "it is kept for two days");
}

#[test]
fn a_region_that_loses_its_data_keeps_what_it_has_reported() {
    let mut pool = shop_at(LEVEL_OF_0_5_0);
    tell(&mut pool, 12, (A, 1), 70);
    assert_eq!(pool.usage().lost_in(first_day()), []);
    let rejoin = Op::Join(Join { region: A, previous: 1, nonce: 6 });
    at(
        &mut pool,
        13,
        [
            rejoin,
            Op::NameDataset { name: NameDataset { region: A, nonce: 6, dataset_id: 2 }, stopped_in: None },
        ],
    );
    assert_eq!(tell(&mut pool, 13, (A, 1), 4), [(74, false)]);
    assert_eq!(pool.usage().lost_in(first_day()), [quorate_fixtures::support::regions(1).remove(0)]);
    assert_eq!(pool.usage().lost_in(Window { start: hour(24), end: hour(48) }), []);
}

#[test]
fn data_that_is_lost_after_an_orderly_stop_leaves_no_gap_unless_another_daemon_has_had_it() {
    for joins in [1, 2] {
        let mut pool = shop();
        tell(&mut pool, 12, (A, 1), 70);
        for previous in 1..=joins {
            at(&mut pool, 13, [Op::Join(Join { region: A, previous, nonce: 6 })]);
        }
        let name =
            Op::NameDataset { name: NameDataset { region: A, nonce: 6, dataset_id: 2 }, stopped_in: Some(1) };
        assert_eq!(name.level_to_propose(), 9);
        at(&mut pool, 13, [name]);
        assert_eq!(tell(&mut pool, 13, (A, 1), 4), [(74, false)]);
        assert_eq!(pool.usage_gaps().all().next().is_none(), joins == 1);
    }
}

#[test]
fn a_copy_of_lost_data_replaces_its_total_however_often_it_is_reported() {
    let mut pool = shop();
    tell(&mut pool, 12, (A, 1), 70);
    let lost = pool.cluster().dataset_id(A).unwrap();
    let rejoin = Op::Join(Join { region: A, previous: 1, nonce: 6 });
    at(
        &mut pool,
        13,
        [
            rejoin,
            Op::NameDataset {
                name: NameDataset { region: A, nonce: 6, dataset_id: lost + 1 },
                stopped_in: None,
            },
        ],
    );
    for seq in [1, 2] {
        let copy =
            Op::ReportUsage(as_report(report(&pool, A, seq, 90, 0)), UsageReportOrigin::LostDataset(lost));
        at(&mut pool, 13, [copy]);
    }
    assert_eq!(tell(&mut pool, 13, (A, 3), 4), [(94, false)]);
}

#[test]
fn a_gap_reaches_back_to_what_was_complete_and_joins_those_that_it_overlaps() {
    let mut pool = shop_at(LEVEL_OF_0_5_0);
    let mut gap = |hours, seq| {
        let gap =
            Op::ReportUsage(as_report(report(&pool, A, seq, 70, hours - 1)), UsageReportOrigin::StoreWithGap);
        at(&mut pool, hours, [gap]);
        tell(&mut pool, hours + 1, (A, seq + 1), 70);
        pool.usage().gaps().iter().map(|gap| gap.span.start).collect::<Vec<_>>()
    };
    assert_eq!(gap(5, 1), [Micros::ZERO]);
    assert_eq!(gap(8, 3), [Micros::ZERO], "it starts where the first ends");
    assert_eq!(gap(11, 1), [Micros::ZERO], "an overtaken report notes none");
    tell(&mut pool, 15, (A, 5), 70);
    let late = Op::ReportUsage(as_report(report(&pool, A, 6, 70, 15)), UsageReportOrigin::StoreWithGap);
    at(&mut pool, 16, [late]);
    assert_eq!(
        pool.usage().gaps().iter().map(|gap| gap.span.start).collect::<Vec<_>>(),
        [Micros::ZERO, hour(14)]
    );
}

#[test]
fn a_restart_ends_a_row_whether_it_is_reported_before_or_after() {
    for is_reported_before in [true, false] {
        let mut pool = shop();
        assert_eq!(at(&mut pool, 12, [restart("a")]), Some(Err(CustomerRefusal::Unknown)));
        at(&mut pool, 12, [change([("acme", None, on("pro"))])]);
        if is_reported_before {
            tell(&mut pool, 12, (A, 1), 70);
        }
        assert_eq!(at(&mut pool, 13, [restart("a")]), Some(Ok(())));
        assert_eq!(at(&mut pool, 13, [restart("b")]), Some(Err(CustomerRefusal::TooSoon)));
        assert_eq!(at(&mut pool, 14, [restart("a")]), Some(Ok(())));
        assert_eq!(tell(&mut pool, 15, (A, 2), 80), [(80, false)]);
        assert_eq!(tell(&mut pool, 15, (B, 1), 5), [(85, true)]);
        assert_eq!(tell(&mut pool, 16, (B, 2), 6), [(85, true)], "a final row never changes");
        for (now, start, end) in [(12, 0, 13), (13, 13, 37), (40, 37, 61)] {
            let window = pool.customers().window_at(&sold(""), name(), hour(now));
            assert_eq!(window, Some(Window { start: hour(start), end: hour(end) }));
        }
    }
}

#[test]
fn a_starting_credit_outlasts_changes_of_policies_and_customers_and_a_snapshot() {
    let offer = |free: u64, pro: u64| {
        let yaml = format!(
            "policies: [{{ name: p, domain: d, match: [{{ key: c }}], customer_key: c, mode: strict,
              limit: {{ quota: {free}, per: never }}, plans: {{ pro: {{ quota: {pro} }} }} }}]"
        );
        quorate_config::policies::parse("p.yaml".as_ref(), &yaml, None).unwrap()
    };
    let (free, own) = (|| Some(CustomerTerms::default()), [("p".into(), Amount::Quota(7))].into());
    let history = [
        change([("a", None, free()), ("b", None, on("pro")), ("c", None, free()), ("own", None, free())]),
        change([("b", None, free()), ("c", None, None)]),
        set(offer(200, 100)).remove(0),
        change([("d", None, free()), ("a", None, on("pro"))]),
        set(offer(0, 100)).remove(0),
        change([
            ("e", None, free()),
            ("c", None, free()),
            ("own", None, Some(CustomerTerms { limits: own, ..CustomerTerms::default() })),
        ]),
    ];
    for (level, credits) in [(7, [500, 900, 500, 200, 0, 7]), (6, [100, 0, 0, 0, 0, 7])] {
        let mut pool = cluster_at(level, offer(500, 900).remove(0));
        history.iter().for_each(|op| _ = at(&mut pool, 12, [op.clone()]));
        let pool: Pool = postcard::from_bytes(&postcard::to_stdvec(&pool).unwrap()).unwrap();
        let credit =
            |name| pool.customers().base_limit(pool.policies().next()?.policy, CustomerId::of(name)).amount();
        assert_eq!(["a", "b", "c", "d", "e", "own"].map(credit), credits.map(|n| Some(Amount::Quota(n))));
    }
}

#[test]
fn a_loss_ends_with_the_calendar_window_for_customers_without_an_anchor() {
    let mut pool = shop();
    let anchored = CustomerTerms { anchor: Some(hour(5)), ..CustomerTerms::default() };
    at(&mut pool, 12, [change([("other", None, Some(anchored))])]);
    super::recovery::lose_data(&mut pool, A);
    for (hours, day, is_withheld) in [(13, 0, true), (25, 1, false)] {
        at(&mut pool, hours, []);
        let part = pool.withheld(hour(hours)).remove(0);
        assert_eq!((part.calendar_until, part.until >= hour(36)), (Some(hour(24)), true));
        assert_eq!(pool.reach(0, bucket(day), pool.raft_time(), B).out_of_reach().is_positive(), is_withheld);
    }
}

#[test]
fn an_ended_row_keeps_its_plan_until_it_is_dropped() {
    let mut pool = shop_after_a_downgrade();
    assert_eq!(first_row(&pool), (Some("pro".into()), 100_000));
    at(&mut pool, 26, [change([("acme", None, on("pro"))]), change([("acme", None, None)])]);
    tell(&mut pool, 27, (B, 1), 5);
    assert_eq!(first_row(&pool), (Some("pro".into()), 100_000));

    let before = pool.usage().clone();
    tell(&mut pool, 100, (A, 2), 70);
    assert_eq!(tell(&mut pool, 100, (B, 2), 5), []);
    assert!(probes::shows_current_plan(&pool, &before.row(bucket(0)).unwrap()));
}

#[test]
fn a_row_that_is_first_reported_after_a_change_has_the_terms_of_its_window() {
    let mut pool = shop();
    at(&mut pool, 12, [top_up("invoice-7", 500)]);
    at(&mut pool, 24, []);
    at(&mut pool, 24, [change([("acme", None, on("pro"))])]);
    tell(&mut pool, 24, (A, 1), 70);
    assert_eq!(first_row(&pool), (None, 1_500));
}

#[test]
fn a_plan_that_is_set_just_before_a_restart_belongs_to_the_window_that_used_it() {
    let (free, pro) = ((None, 1_000), (Some("pro".to_owned()), 100_000));
    for (used_since, restart_hour, expected) in
        [(0, 13, &free), (9, 13, &free), (5_000, 13, &pro), (0, 14, &pro)]
    {
        let mut pool = shop();
        tell(&mut pool, 13, (A, 1), 1_400);
        at(&mut pool, 13, [change([("acme", None, on("pro"))])]);
        tell(&mut pool, 13, (A, 2), 1_400 + used_since);
        at(&mut pool, restart_hour, []);
        let restart = Restart { customer: "acme".into(), id: "sub-81".into(), note: ChangeNote::default() };
        assert_eq!(at(&mut pool, restart_hour, [Op::Restart(Box::new(restart))]), Some(Ok(())));
        assert_eq!(&first_row(&pool), expected, "{used_since} more, at {restart_hour}");
        at(&mut pool, 15, [change([("acme", None, None)])]);
        assert_eq!(&first_row(&pool), expected, "{used_since} more, at {restart_hour}, and removed");
    }
}

#[test]
fn only_windows_that_end_after_the_upgrade_name_their_plan() {
    for (upgrade_hour, plan) in [(23, Some("pro".to_owned())), (25, None)] {
        let mut pool = shop_at(7);
        at(&mut pool, 12, [change([("acme", None, on("pro"))])]);
        tell(&mut pool, 13, (A, 1), 70);
        assert_eq!(pool.former_terms(), &FormerTerms::default());
        at(&mut pool, upgrade_hour, []);
        at(&mut pool, upgrade_hour, [Op::RaiseFeatureLevel(8)]);
        at(&mut pool, 26, []);
        at(&mut pool, 26, [change([("acme", None, None)])]);
        assert_eq!(first_row(&pool), (plan, 100_000));
    }
}

#[test]
fn a_customer_s_new_share_does_not_wait_for_a_later_change_of_another_policy() {
    let policies = |mode: &str, quota: u32| {
        let yaml = format!(
            "policies: [{{ name: p, domain: d, match: [{{ key: c }}], customer_key: c, mode: {mode},
              limit: {{ rate: 10/s, burst: 100 }} }},
              {{ name: q, domain: d, match: [{{ key: k }}], mode: strict, limit: {{ quota: {quota}, per: day }} }}]"
        );
        quorate_config::policies::parse("p.yaml".as_ref(), &yaml, None).unwrap()
    };
    let mut pool = live_cluster_of(policies("strict", 100), FEATURE_LEVEL, hour(12));
    apply(&mut pool, 0, [set(policies("split", 100)), vec![ack(A, 2), ack(B, 2)]].concat());
    apply(&mut pool, 5_000, set(policies("split", 200)));
    assert!(pool.reserve(0, name(), A).burst < Tokens::whole(10));
    apply(&mut pool, 60_000, Vec::new());
    assert!(!pool.is_settled());
    assert_eq!(pool.reserve(0, name(), A).burst, Tokens::whole(50));
}
