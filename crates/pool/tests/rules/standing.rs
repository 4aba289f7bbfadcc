//! Standing allotments of short quotas: their size, their cover, and what ends them.

use quorate_fixtures::cluster::{A, B, BUCKET, ack, apply, set};
use quorate_fixtures::standing::*;
use quorate_pool::*;
use quorate_quota::amount::{Micros, Scale, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::limit::{Algorithm, Limit, Period, Quota, Unit};
use quorate_quota::matching::window_bucket;
use quorate_quota::policy::*;

/// `A` has asked once of a quota of 100, and the next window has begun.
fn warm() -> Pool {
    let mut pool = live_cluster(quota(100, Mode::Strict));
    ask(&mut pool, A, false);
    live(&mut pool, 5, &[A, B]);
    pool
}

#[test]
fn a_region_starts_each_later_window_with_half_of_the_pool_and_others_get_the_rest() {
    let mut pool = warm();
    live(&mut pool, 3_600, &[A, B]);
    assert_eq!((usable(&pool, A), usable(&pool, B), pool.bucket_count()), (50, 0, 0));
    assert_eq!(obtains(&mut pool, B, true), 50);
    assert_eq!(usable(&pool, A), 50);
}

#[test]
fn a_window_that_is_open_already_gets_none() {
    let mut pool = live_cluster(quota(100, Mode::Strict));
    assert_eq!(obtains(&mut pool, B, true), 100);
    ask(&mut pool, A, true);
    let given_away = window(&pool, Micros::ZERO);
    assert_eq!(usable_in(&pool, A, given_away), 0);
    live(&mut pool, 6, &[A, B]);
    assert_eq!((pool.bucket_count(), usable_in(&pool, A, given_away), usable(&pool, A)), (0, 0, 50));
}

#[test]
fn what_the_store_has_not_taken_is_free_at_the_regions_first_request() {
    let mut pool = warm();
    assert_eq!(obtains(&mut pool, A, true), 100);
    assert_eq!(usable(&pool, A), 0);
}

#[test]
fn a_quarter_of_the_pool_stays_free() {
    let mut pool = warm();
    (0..5).for_each(|_| ask(&mut pool, A, true));
    live(&mut pool, 5, &[A, B]);
    assert_eq!((usable(&pool, A), obtains(&mut pool, B, true)), (75, 25));
}

#[test]
fn a_region_that_is_alone_takes_all_of_a_brief_window_once_its_requests_wait() {
    let per = Period::Calendar(Unit::Second);
    let limit = Limit::Quota(Quota { quota: 100, per, algorithm: Algorithm::FixedWindow });
    for (is_awaited, expected) in [(false, 50), (true, 100)] {
        let mut pool = live_cluster(Policy { limit: limit.clone(), ..quota(100, Mode::Strict) });
        ask(&mut pool, A, is_awaited);
        let next = per.window_on(None, NOON + Micros::seconds(1));
        assert_eq!(usable_in(&pool, A, (window_bucket(BUCKET, per, next.start), next)), expected);
    }
}

#[test]
fn a_silent_region_uses_none_beyond_its_cover_and_the_pool_counts_none() {
    let mut pool = warm();
    let stale = pool.clone();
    live(&mut pool, 10, &[B]);
    assert_eq!((usable_in(&stale, A, window(&pool, Micros::ZERO)), obtains(&mut pool, B, true)), (50, 50));
    live(&mut pool, 5, &[B]);
    assert_eq!((usable_in(&stale, A, window(&pool, Micros::ZERO)), obtains(&mut pool, B, true)), (0, 100));
    live(&mut pool, 1, &[A, B]);
    assert_eq!((usable(&pool, A), usable_in(&pool, A, window(&pool, Micros::seconds(5)))), (0, 50));
}

#[test]
fn a_reduction_frees_tokens_only_beyond_the_holders_cover() {
    let mut pool = warm();
    ask(&mut pool, A, false);
    let stale = pool.clone();
    ask(&mut pool, B, true);
    live(&mut pool, 10, &[A, B]);
    // The holder must not take back the room that it is making.
    ask(&mut pool, A, true);
    assert_eq!((usable_in(&stale, A, window(&pool, Micros::ZERO)), usable(&pool, A)), (75, 37));
    ask(&mut pool, B, true);
    assert_eq!(obtains(&mut pool, B, true), 25);
    live(&mut pool, 5, &[A, B]);
    ask(&mut pool, B, true);
    live(&mut pool, 5, &[A, B]);
    assert_eq!((usable(&pool, A), usable(&pool, B)), (37, 32));
}

#[test]
fn a_change_of_the_quota_ends_them_at_the_region_first() {
    let mut pool = warm();
    apply(&mut pool, 0, set(vec![quota(60, Mode::Strict)]));
    assert_eq!((usable(&pool, A), obtains(&mut pool, B, true)), (0, 10));
    apply(&mut pool, 0, vec![ack(A, 2), ack(B, 2)]);
    live(&mut pool, 30, &[A, B]);
    assert_eq!(usable(&pool, A), 0);
    ask(&mut pool, A, false);
    live(&mut pool, 15, &[A, B]);
    assert_eq!((usable(&pool, A), obtains(&mut pool, B, true)), (30, 30));
}

#[test]
fn a_request_without_the_name_gets_tokens_once_the_covers_have_run_out() {
    let mut pool = warm();
    assert_eq!(obtains(&mut pool, B, false), 0);
    live(&mut pool, 15, &[A, B]);
    assert_eq!((usable(&pool, A), obtains(&mut pool, B, false)), (0, 100));
    live(&mut pool, 610, &[A, B]);
    assert_eq!(usable(&pool, A), 50);
}

#[test]
fn idle_ones_end_after_hours_or_when_memory_is_short() {
    let mut pool = warm();
    assert!(pool.ledgers().bytes() > 0);
    for (idle, saves_memory) in [(Micros::seconds(7 * 3_600), false), (Micros::seconds(70), true)] {
        let mut pool = pool.clone();
        apply(&mut pool, idle.0 / 1_000, vec![]);
        for _ in 0..4 {
            let ask = saves_memory.then_some(StandingAllotmentRequest {
                region: B,
                is_awaited: true,
                saves_memory,
            });
            let other = OpenWindow { policy: 0, name: BucketId([1; 16]), start: Micros::ZERO, ask };
            apply(&mut pool, 0, vec![Op::OpenWindow(other)]);
            live(&mut pool, 40, &[A, B]);
        }
        assert_eq!((usable(&pool, A), pool.ledgers().bytes()), (0, 0));
    }
    live(&mut pool, 300, &[A, B]);
    assert_eq!(usable(&pool, A), 50);
}

/// A quota of 100 whole tokens, unless a request brings its own.
fn overridable() -> Policy {
    Policy { limit_override: Some(LimitOverride::Global), scale: Scale::Whole, ..quota(100, Mode::Strict) }
}

/// What `A` and `B` may take of the next window of [`overridable`], if its quota is `size`.
fn next_sized(pool: &Pool, size: i64) -> [i64; 2] {
    let (_, next) = window(pool, Micros::seconds(5));
    let bucket = overridable().window_bucket(BUCKET, next.start).unwrap();
    [A, B].map(|region| pool.standing((0, Some(BUCKET)), (bucket, next), region, Tokens(size)).usable.0)
}

#[test]
fn they_are_sized_for_the_last_override_without_top_ups_and_fit_any_later_one() {
    let mut pool = live_cluster(overridable());
    let bucket = overridable().window_bucket(BUCKET, NOON).unwrap();
    let (customer, id, note) = Default::default();
    let top_up = Op::TopUp {
        top_up: Box::new(TopUp { policy: 0, name: BUCKET, customer, amount: 600, id, note }),
        kind: TopUpKind::Add,
        expires: None,
    };
    apply(
        &mut pool,
        0,
        vec![top_up, Op::Resize(vec![Resize { policy: 0, bucket, start: NOON, quota: 1_000 }])],
    );
    assert_eq!(pool.whole(0, bucket), Some(Tokens(1_600)));
    ask(&mut pool, A, false);
    ask(&mut pool, B, false);
    live(&mut pool, 100, &[A, B]);
    assert_eq!([1_000, 600, 100].map(|size| next_sized(&pool, size)), [[500, 250], [350, 100], [0, 0]]);
}

#[test]
fn a_sized_policy_has_none_until_the_upgrade_is_finished() {
    let mut pool = live_cluster_at(LEVEL_LIVENESS_LEASES, Policy { on_partition: None, ..overridable() });
    ask(&mut pool, A, false);
    assert_eq!(pool.ledgers().bytes(), 0);
    let clock = Op::ReportClock { report: ClockReport { region: A, wall_clock: NOON }, set_backs: None };
    apply(&mut pool, 0, vec![Op::RaiseFeatureLevel(FEATURE_LEVEL), clock]);
    ask(&mut pool, A, false);
    assert_eq!(next_sized(&pool, 100), [50, 0]);
}
