//! Changes of a quota's time zone.

use quorate_fixtures::cluster::*;
use quorate_pool::*;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::calendar::Window;
use quorate_quota::limit::{Algorithm, Limit, Period, Quota, Unit};
use quorate_quota::policy::{Policy, Share};
use quorate_quota::zone::{Calendar, Zone};
use std::sync::Arc;

/// So many hours after a midnight in UTC.
fn hour(hours: i64) -> Micros {
    Micros::seconds(20_000 * 86_400 + hours * 3_600)
}

fn daily(offset_h: i64) -> Vec<Policy> {
    let quota = Quota { quota: 1_000, per: Period::Calendar(Unit::Day), algorithm: Algorithm::FixedWindow };
    let zone = Zone::new("zone", offset_h * 3_600, Vec::new());
    let calendar = (offset_h != 0).then(|| Arc::new(Calendar { zone, change: None }));
    vec![Policy { limit: Limit::Quota(quota), calendar, ..limit(1, 1, 10) }]
}

fn at(pool: &mut Pool, wall_clock: Micros, ops: Vec<Op>) -> Option<PolicyOutcome> {
    let clocks =
        [A, B].map(|region| Op::ReportClock { report: ClockReport { region, wall_clock }, set_backs: None });
    apply(pool, 1, [&[Op::RaiseFeatureLevel(FEATURE_LEVEL)], &clocks[..], &ops].concat()).policies
}

fn window(pool: &Pool, hours: i64) -> Window {
    pool.policies().next().unwrap().policy.window_at(hour(hours)).unwrap()
}

#[test]
fn a_new_zone_keeps_the_running_window_and_adds_none() {
    for (from, to, ends) in [(0, 9, [24, 39, 63]), (0, -5, [24, 53, 77]), (9, 0, [15, 48, 72])] {
        let mut pool = cluster(daily(from));
        let running = window(&pool, 12);
        at(&mut pool, hour(12), set(daily(to)));
        // Neither applying the file again nor a brief removal forgets the former zone.
        at(&mut pool, hour(13), [set(daily(to)), set(vec![]), set(daily(to))].concat());
        assert_eq!((window(&pool, 12), running.end), (running, hour(ends[0])));
        for pair in ends.windows(2) {
            assert_eq!(window(&pool, pair[0]), Window { start: hour(pair[0]), end: hour(pair[1]) });
        }
        assert_eq!(vec![pool.policies().next().unwrap().policy.as_written()], daily(to));
    }
}

#[test]
fn the_pool_allots_nothing_for_a_window_that_overlaps_the_running_one() {
    let mut pool = cluster(daily(0));
    let data = Op::NameDataset { name: NameDataset { region: A, nonce: 5, dataset_id: 1 }, stopped_in: None };
    at(&mut pool, hour(16), [vec![data], set(daily(9))].concat());
    for (start, allotted) in [(15, false), (0, true)] {
        let request = LeaseRequest { shortfall: Tokens::whole(50), ..request(A, 1) };
        apply(&mut pool, 1, vec![Op::RequestAllotment(WindowLeaseRequest { start: hour(start), request })]);
        assert_eq!(pool.record(BUCKET, A).is_some(), allotted);
    }
}

#[test]
fn a_window_that_is_about_to_begin_keeps_its_zone() {
    let mut pool = cluster(daily(0));
    at(&mut pool, hour(24) - Micros::seconds(5), set(daily(9)));
    assert_eq!([window(&pool, 24).end, window(&pool, 48).end], [hour(48), hour(63)]);
}

#[test]
fn switching_zones_every_hour_gains_no_window() {
    let mut pool = cluster(daily(0));
    let mut windows = Vec::new();
    for hours in 0..60 {
        let version = pool.version() + 1;
        let ops = [set(daily(hours % 2 * 9)), vec![ack(A, version), ack(B, version)]].concat();
        assert_eq!(at(&mut pool, hour(hours), ops), Some(PolicyOutcome::Set(version)));
        windows.push(window(&pool, hours));
    }
    windows.dedup();
    assert_eq!(windows.len(), 3, "{windows:?}");
}

#[test]
fn a_region_that_misses_the_change_gets_no_second_reserve() {
    let mut pool = cluster(daily(0));
    at(&mut pool, hour(12), [set(daily(-5)), vec![ack(A, 2)]].concat());
    assert_eq!(pool.limits().capped_reserve(0, B, Some(hour(13))), None);
    // B spends its reserve of the day from hour 48, then reads the change from a log that is still behind.
    for now in [Some(hour(49)), None] {
        assert_eq!(pool.limits().capped_reserve(0, B, now), Some((Micros::MAX, Share::default())));
        assert_eq!(pool.limits().capped_reserve(0, A, now), None);
    }
    assert_eq!(at(&mut pool, hour(49), set(daily(3))), Some(PolicyOutcome::Refused));
    at(&mut pool, hour(49), vec![ack(B, 2)]);
    let (before, share) = pool.limits().capped_reserve(0, B, Some(hour(49))).unwrap();
    assert!(hour(53) < before && before <= hour(77), "the same day begins at hour 53 in the new zone");
    assert_eq!(share, Share::default());
    at(&mut pool, hour(78), vec![]);
    assert_eq!(pool.limits().capped_reserve(0, B, None), None);
}
