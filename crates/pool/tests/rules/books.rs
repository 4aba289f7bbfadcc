//! Each bucket's books, and what a quota repays its credit.

use quorate_fixtures::books::*;
use quorate_fixtures::cluster::{A, B, apply, request};
use quorate_fixtures::gaps::{self, at, hour, new_data, tell};
use quorate_pool::*;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::usage::{PaidQuotaWindow, Payer};

fn shop() -> Pool {
    quorate_fixtures::crowd::shop(FEATURE_LEVEL)
}

/// What the rows of the quota and the credit have used.
fn used(pool: &Pool) -> [i64; 2] {
    [QUOTA, CREDIT].map(|id| pool.usage().row(bucket_of(id)).unwrap().used)
}

fn free(pool: &Pool) -> [i64; 2] {
    [QUOTA, CREDIT].map(|id| pool.free(id, bucket_of(id), pool.raft_time()).0)
}

fn report(pool: &mut Pool, counted: [i64; 2], size: i64) -> [i64; 2] {
    let ops = totals(pool, counted, size);
    apply(pool, 1, ops);
    assert_eq!(pool.check(), Ok(()));
    for id in [QUOTA, CREDIT] {
        let shown = pool.balance(id, bucket_of(id), pool.raft_time()).unwrap();
        let leased: Tokens = shown.leased.iter().map(|(_, burst)| *burst).sum();
        assert_eq!(shown.reserved.1 + leased + shown.free.1, shown.whole.1);
    }
    used(pool)
}

fn difference(pool: &Pool) -> (i64, bool) {
    let found = pool.statement(QUOTA, bucket_of(QUOTA)).unwrap();
    (found.difference.0, found.is_complete)
}

#[test]
fn a_quota_repays_as_far_as_it_has_room_and_a_refund_to_credit_undoes_that() {
    let mut pool = shop();
    let [in_quota, in_credit] = free(&pool);
    assert_eq!(report(&mut pool, [1_000, 300], 1_000), [1_000, 300]);
    for _ in 0..2 {
        assert_eq!(report(&mut pool, [900, 300], 1_000), [1_000, 200]);
        assert_eq!(free(&pool), [in_quota - 100, in_credit + 100]);
    }
    assert_eq!(report(&mut pool, [100, 300], 1_000), [400, 0]);
    assert_eq!(report(&mut pool, [100, 50], 1_000), [150, 0]);
    assert_eq!((free(&pool), difference(&pool)), ([in_quota - 50, in_credit + 50], (0, true)));
}

#[test]
fn a_raised_quota_gives_no_credit_back() {
    let mut pool = shop();
    assert_eq!(report(&mut pool, [600, 300], 600), [600, 300]);
    assert_eq!(report(&mut pool, [590, 300], 600), [600, 290]);
}

#[test]
fn tokens_that_a_region_holds_repay_only_once_they_are_back() {
    let mut pool = shop();
    let ([in_quota, _], day) = (free(&pool), Window { start: hour(0), end: hour(24) });
    assert!(in_quota < 1_000, "the regions have reserves");
    assert_eq!(report(&mut pool, [0, 1_000], 1_000), [in_quota, 1_000 - in_quota]);
    assert_eq!(pool.must_return_for_credit(bucket_of(QUOTA), B), Some((QUOTA, bucket_of(QUOTA), day)));
}

#[test]
fn an_ended_window_repays_by_its_usage_before_that_is_final() {
    let mut pool = shop();
    report(&mut pool, [0, 1_000], 1_000);
    for region in [A, B] {
        assert_ne!(used(&pool), [1_000, 0]);
        let (epoch, seq) = (pool.epoch(region).0, pool.usage().last_report(region).1 + 1);
        let report = UsageReport { region, epoch, seq, periods: Vec::new(), complete_until: hour(25) };
        at(&mut pool, 26, vec![Op::ReportUsage(Box::new(report), UsageReportOrigin::Store)]);
    }
    assert_eq!((used(&pool), pool.advance_ids_after(None).count()), ([1_000, 0], 0));
}

/// Like [`report`], if credit pays for `served` too, which has used `in_other`. Its window ends at an hour.
fn report_of_both(pool: &mut Pool, [in_quota, in_other, in_credit]: [i64; 3], ends: i64) -> [i64; 3] {
    let (mut ops, other) = (totals(pool, [in_quota, in_credit], 1_000), gaps::policies().remove(0));
    let [Op::ReportAdvances(advances), Op::ReportUsage(usage, UsageReportOrigin::Store)] = &mut ops[..]
    else {
        unreachable!()
    };
    let window = Window { start: hour(0), end: hour(ends) };
    let payer = Payer { policy: other.name, bucket: bucket_of(0) };
    advances.counts[0].0.quotas.push(PaidQuotaWindow { payer, window, size: 1_000 });
    usage.periods[0].1[0].total = in_other;
    apply(pool, 1, ops);
    used_of_all(pool)
}

fn used_of_all(pool: &Pool) -> [i64; 3] {
    assert_eq!(pool.check(), Ok(()));
    [QUOTA, 0, CREDIT].map(|id| pool.usage().row(bucket_of(id)).unwrap().used)
}

#[test]
fn several_quotas_repay_what_all_have_room_for_and_each_is_charged_that() {
    let mut pool = shop();
    assert_eq!(report_of_both(&mut pool, [500, 1_000, 300], 24), [500, 1_000, 300]);
    assert_eq!(report_of_both(&mut pool, [500, 900, 300], 24), [600, 1_000, 200]);
    assert_eq!(report_of_both(&mut pool, [500, 900, 0], 24), [500, 900, 0]);
}

#[test]
fn a_running_quota_carries_on_what_it_could_not_repay_before_another_one_s_window_closed() {
    let mut pool = shop();
    let [free, _] = free(&pool);
    at(&mut pool, 14, vec![]);
    assert_eq!(report_of_both(&mut pool, [0, 10, 1_000], 13), [0, 10, 1_000]);
    for region in [A, B] {
        let (epoch, seq) = (pool.epoch(region).0, pool.usage().last_report(region).1 + 1);
        let report = UsageReport { region, epoch, seq, periods: Vec::new(), complete_until: hour(13) };
        apply(&mut pool, 1, vec![Op::ReportUsage(Box::new(report), UsageReportOrigin::Store)]);
    }
    assert_eq!(used_of_all(&pool), [free, 1_000, 1_000 - free]);
    let advance = pool.advance_ids_after(None).next().unwrap();
    assert_eq!(pool.must_return_for_credit(advance, B).map(|(policy, ..)| policy), Some(QUOTA));

    let op = reconcile(&pool, 1_000, 0);
    apply(&mut pool, 1, vec![op]);
    assert_eq!(used_of_all(&pool), [990, 1_000, 10]);
}

#[test]
fn a_drift_goes_back_once_however_often_it_is_stated() {
    let mut pool = shop();
    let [before, _] = free(&pool);
    for (drift, former, given) in [(40, 0, 40), (40, 0, 40), (90, 0, 40), (10, 40, 10)] {
        let op = reconcile(&pool, drift, former);
        apply(&mut pool, 1, vec![op]);
        assert_eq!((free(&pool)[0] - before, difference(&pool)), (given, (0, true)));
    }
}

/// Region `A` loses its data. If it recovers its usage, only the `doubted` rows stay marked.
fn lose_data(pool: &mut Pool, doubted: Option<Vec<BucketId>>) {
    let (lost, mut ops) = (pool.cluster().dataset_id(A).unwrap(), new_data(pool));
    let gaps = Gaps { store: Some(hour(12) + Micros::seconds(71)), ..Gaps::default() };
    ops.push(Op::DescribeDataset(DescribeDataset { region: A, nonce: 6, gaps, starts_in: None }));
    ops.push(Op::Recounted(Recounted { region: A, is_whole: true }));
    apply(pool, 1_000, ops);
    let told = tell(pool, &[], doubted.map(|buckets| (lost, buckets)));
    at(pool, 13, vec![told]);
}

#[test]
fn a_loss_goes_back_without_an_operator_only_if_the_usage_is_complete() {
    for is_recovered in [true, false] {
        let mut pool = shop();
        lose_data(&mut pool, is_recovered.then(Vec::new));
        let (lacking, is_complete) = difference(&pool);
        assert!(lacking > 0 && is_complete == is_recovered, "{lacking}, {is_complete}");

        let ops = vec![Op::GiveBack(give_back(&pool), GiveBackScope::Counted), reconcile(&pool, 0, 0)];
        apply(&mut pool, 1, ops);
        assert_eq!(difference(&pool).0, if is_recovered { 0 } else { lacking });
        let op = Op::GiveBack(give_back(&pool), GiveBackScope::All);
        apply(&mut pool, 1, vec![op]);
        assert_eq!((difference(&pool), pool.check()), ((0, true), Ok(())));
    }
}

#[test]
fn a_refund_that_fills_a_lost_reserve_leaves_other_regions_the_same_balance() {
    let (mut pool, bucket) = (shop(), bucket_of(QUOTA));
    lose_data(&mut pool, Some(Vec::new()));
    let op = Op::GiveBack(give_back(&pool), GiveBackScope::All);
    apply(&mut pool, 1, vec![op]);
    let seen_by_b = |pool: &Pool| pool.reach(QUOTA, bucket, pool.raft_time(), B).level();
    let (before, refund) = (seen_by_b(&pool), 20);

    // The store has these tokens although its usage has not fallen, so the pool gives them up.
    let (seen, level) = (Stamp { term: 1, raft_time: pool.raft_time() }, Tokens(refund));
    let (epoch, want) = (pool.epoch(A).0, Tokens::ZERO);
    let request = LeaseRequest { policy: QUOTA, bucket, epoch, seen, level, want, ..request(A, 1) };
    let report = Op::RequestAllotment(WindowLeaseRequest { start: hour(0), request });
    let ops = vec![report, reconcile(&pool, -refund, 0)];
    apply(&mut pool, 1, ops);
    assert_eq!((seen_by_b(&pool), difference(&pool)), (before, (0, true)));
}

#[test]
fn a_debt_that_the_usage_shows_outlives_its_data_even_in_a_marked_row() {
    let mut pool = shop();
    report(&mut pool, [1_400, 0], 1_000);
    lose_data(&mut pool, None);
    let ((owed, is_complete), [before, _]) = (difference(&pool), free(&pool));
    assert!(owed < 0 && !is_complete, "{owed}, {is_complete}");

    let op = reconcile(&pool, 0, 0);
    apply(&mut pool, 1, vec![op]);
    assert_eq!((difference(&pool), pool.check()), ((0, false), Ok(())));
    assert!(free(&pool)[0] < before);
}

#[test]
fn an_operator_gives_back_to_a_bucket_whose_only_usage_was_lost() {
    let (mut pool, policy) = (shop(), &gaps::policies()[QUOTA as usize]);
    let (bucket, day) = (gaps::bucket(policy, "new", 12), Window { start: hour(0), end: hour(24) });
    // The second request shows the allotment as spent.
    for (seq, held_burst, want) in [(1, 0, 200), (2, 200, 0)] {
        let (seen, [held_burst, want]) =
            (Stamp { term: 1, raft_time: pool.raft_time() }, [held_burst, want].map(Tokens));
        let request = LeaseRequest { policy: QUOTA, bucket, seen, held_burst, want, ..request(A, seq) };
        apply(&mut pool, 1, vec![Op::RequestAllotment(WindowLeaseRequest { start: day.start, request })]);
    }
    lose_data(&mut pool, None);
    assert!(pool.lacking(QUOTA, bucket, day) > Some(Tokens(200)));

    let op = Op::GiveBack(give_back(&pool), GiveBackScope::All);
    apply(&mut pool, 1, vec![op]);
    assert_eq!(pool.lacking(QUOTA, bucket, day), Some(Tokens::ZERO));
}

#[test]
fn the_leader_gives_nothing_to_a_row_that_a_gap_names() {
    let mut pool = shop();
    lose_data(&mut pool, Some(vec![bucket_of(QUOTA)]));
    let (lacking, op) = (difference(&pool).0, Op::GiveBack(give_back(&pool), GiveBackScope::Counted));
    assert!(matches!(apply(&mut pool, 1, vec![op]).policies, Some(PolicyOutcome::Reset(_))));
    assert!(lacking > 0 && difference(&pool) == (lacking, false));
}
