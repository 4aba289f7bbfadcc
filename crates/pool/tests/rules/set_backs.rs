//! Cluster time jumps ahead, and is set back.

use quorate_fixtures::cluster::*;
use quorate_fixtures::set_backs::*;
use quorate_pool::*;
use quorate_quota::amount::Micros;
use quorate_quota::calendar::Window;
use quorate_quota::customers::CustomerTerms;
use quorate_quota::limit::Amount;
use quorate_quota::policy::{Mode, Policy};

/// A day's usage, whether it is final, and whether it is marked.
fn row(pool: &Pool, number: i64) -> Option<(i64, bool, bool)> {
    let row = pool.usage().row(bucket(number))?;
    Some((row.used, row.is_final, pool.set_backs().concerning(row.period.window).next().is_some()))
}

fn now(pool: &Pool) -> Option<Micros> {
    pool.cluster().time(pool.raft_time())
}

#[test]
fn a_set_back_opens_the_window_again_and_marks_both() {
    assert_eq!(row(&ten_days_ahead(), 0), Some((4, true, false)));
    let mut pool = after_a_set_back();
    report(&mut pool, 0, 5, 11);
    assert_eq!(now(&pool), Some(hour(12)));
    let rows = [-1, 0, 10].map(|number| row(&pool, number));
    assert_eq!(rows, [(2, true, false), (10, false, true), (6, false, true)].map(Some));
    assert!(pool.set_backs().concerning(day(5)).next().is_none());
    let month = Window { start: day(-16).start, end: day(14).end };
    assert!(pool.set_backs().concerning(month).next().is_none(), "it has all of its usage");
    let quota = pool.customers().limit(&daily(), bucket(0)).and_then(|limit| limit.amount());
    assert_eq!(quota, Some(Amount::Quota(1_500)), "the top-up has outlasted the jump");
}

#[test]
fn what_a_jump_would_expire_goes_a_week_later() {
    let mut pool = ten_days_ahead();
    apply(&mut pool, 86_400_000, clocks(276, 0));
    assert!(row(&pool, 0).is_some());
    apply(&mut pool, 6 * 86_400_000, clocks(420, 0));
    assert_eq!(row(&pool, 0), None);
}

#[test]
fn operations_from_before_a_set_back_do_not_bring_the_future_back() {
    let mut pool = ten_days_ahead();
    apply(&mut pool, 0, set_back(240, 0));
    assert_eq!(apply(&mut pool, 0, set_back(240, 0)).policies, Some(PolicyOutcome::Refused));
    let plain = [A, B].map(|region| Op::ReportClock {
        report: ClockReport { region, wall_clock: hour(252) },
        set_backs: None,
    });
    apply(&mut pool, 0, [&clocks(252, 0)[..], &plain].concat());
    let gaps = Gaps { store: Some(hour(252)), ..Gaps::default() };
    apply(
        &mut pool,
        0,
        vec![Op::DescribeDataset(DescribeDataset { region: A, nonce: 5, gaps, starts_in: None })],
    );
    assert_eq!([now(&pool), pool.cluster().gaps(A).unwrap().store], [Some(hour(12)); 2]);
    report(&mut pool, 10, 4, 251);
    apply(&mut pool, 0, clocks(24, 1));
    assert_eq!(row(&pool, 0), Some((4, false, true)));
}

#[test]
fn changes_under_the_wrong_time_hold_from_the_next_window() {
    let mut pool = ten_days_ahead();
    apply(&mut pool, 0, set(vec![Policy { mode: Mode::Split, ..daily() }]));
    let terms = Some(CustomerTerms { anchor: Some(hour(6)), ..CustomerTerms::default() });
    let changes = vec![CustomerChange { name: "acme".into(), expected: None, terms }];
    let anchor = Op::SetCustomers {
        set: Box::new(SetCustomers { changes, note: ChangeNote::default() }),
        scheduled: [].into(),
    };
    apply(&mut pool, 0, [vec![ack(A, 2), ack(B, 2), anchor], clocks(252, 0)].concat());
    let seen = |pool: &Pool| {
        let modes =
            [0, 1].map(|number| pool.limits().schedule(0).unwrap().layout_at(day(number).start).mode());
        (modes, pool.customers().window_at(&daily(), name(), hour(12)).unwrap().start)
    };
    assert_eq!(seen(&pool), ([Mode::Strict; 2], day(10).start));
    apply(&mut pool, 0, ops());
    assert_eq!(seen(&pool), ([Mode::Strict, Mode::Split], hour(6)));
}

#[test]
fn without_a_known_jump_all_earlier_rows_are_marked() {
    let mut pool = cluster_at(FEATURE_LEVEL, daily());
    apply(&mut pool, 0, clocks(252, 0));
    report(&mut pool, 9, 1, 200);
    apply(&mut pool, 0, ops());
    let marked = [-9, 0, 1, 8, 9, 10, 11].map(|number| pool.set_backs().concerning(day(number)).count());
    assert_eq!(marked, [1, 1, 0, 0, 1, 1, 0]);
}
