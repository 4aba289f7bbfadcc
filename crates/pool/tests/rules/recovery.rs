//! After data loss: what is withheld and given back, and who may continue a region's data.

use super::corrections::correction;
use quorate_fixtures::cluster::{A, B, BUCKET, ack, apply, cluster_at, limit, set};
use quorate_pool::*;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::limit::{Algorithm, Limit, Period, Quota, Unit};
use quorate_quota::policy::Policy;

/// 2024-02-29T12:00:00Z
pub(super) const NOON: Micros = Micros::seconds(1_709_208_000);
const MIDNIGHT: Micros = Micros::seconds(1_709_251_200);

/// Each region has a reserve of 100.
pub(super) fn daily() -> Policy {
    let quota = Quota { quota: 1_000, per: Period::Calendar(Unit::Day), algorithm: Algorithm::FixedWindow };
    Policy { limit: Limit::Quota(quota), ..limit(1, 1, 20) }
}

pub(super) fn at(pool: &mut Pool, wall_clock: Micros) {
    apply(
        pool,
        1,
        [A, B]
            .map(|region| Op::ReportClock { report: ClockReport { region, wall_clock }, set_backs: None })
            .to_vec(),
    );
}

pub(super) fn at_noon() -> Pool {
    let mut pool = cluster_at(FEATURE_LEVEL, daily());
    at(&mut pool, NOON);
    pool
}

fn now(pool: &Pool) -> Micros {
    pool.cluster().time(pool.raft_time()).unwrap()
}

pub(super) fn lose_data(pool: &mut Pool, region: RegionId) {
    let (previous, former) = pool.epoch(region);
    let (nonce, gaps) = (former + 1, Gaps { store: Some(now(pool)), ..Gaps::default() });
    let ops = vec![
        Op::Join(Join { region, previous, nonce }),
        Op::NameDataset { name: NameDataset { region, nonce, dataset_id: nonce }, stopped_in: None },
        Op::DescribeDataset(DescribeDataset { region, nonce, gaps, starts_in: None }),
    ];
    apply(pool, 1, ops);
}

pub(super) fn give_back(pool: &mut Pool, after_ms: i64, version: u64) -> bool {
    let give = GiveBack { policies: vec![0], version, note: ChangeNote::default() };
    matches!(
        apply(pool, after_ms, vec![Op::GiveBack(Box::new(give), GiveBackScope::All)]).policies,
        Some(PolicyOutcome::Reset(_))
    )
}

/// What is withheld, and what the pool has for a new bucket.
fn withheld_and_free(pool: &Pool) -> (i64, i64) {
    let withheld = pool.withheld(now(pool)).iter().map(|part| part.tokens.floor()).sum();
    (withheld, pool.free(0, BUCKET, pool.raft_time()).floor())
}

#[test]
fn the_pool_gets_each_lost_reserve_once_and_only_in_its_window() {
    let mut pool = at_noon();
    assert_eq!(withheld_and_free(&pool), (0, 800));
    lose_data(&mut pool, A);
    assert_eq!(withheld_and_free(&pool), (100, 800));
    assert_eq!(pool.withheld(now(&pool))[0].until, MIDNIGHT);
    assert!(!give_back(&mut pool, 1, 1), "the region may still count the window from before");
    assert!(!give_back(&mut pool, 5_000, 2), "the operator has seen another version");
    assert!(give_back(&mut pool, 1, 1));
    assert_eq!(withheld_and_free(&pool), (0, 900));

    lose_data(&mut pool, A);
    assert!(!give_back(&mut pool, 5_000, 1), "its reserve was empty already");
    lose_data(&mut pool, B);
    assert!(give_back(&mut pool, 5_000, 1));
    assert_eq!(withheld_and_free(&pool), (0, 1_000));
    at(&mut pool, MIDNIGHT + Micros::seconds(60));
    assert_eq!(withheld_and_free(&pool), (0, 800));
}

#[test]
fn ledgers_that_outlive_their_window_balance_without_what_was_given_back() {
    let mut pool = at_noon();
    lose_data(&mut pool, A);
    assert!(give_back(&mut pool, 5_000, 1));
    for bucket in 0..1_000_u128 {
        probes::open_ledger(&mut pool, 0, BucketId(bucket.to_be_bytes()), daily().window_at(NOON));
    }

    at(&mut pool, MIDNIGHT + Micros::seconds(60));

    assert!(pool.bucket_count() > 0, "one entry evicts only a few");
    assert_eq!(pool.check(), Ok(()));
}

#[test]
fn a_standby_joins_only_while_the_members_data_is_on_offer() {
    let mut pool = at_noon();
    let takes_over = |pool: &mut Pool, data| {
        let (previous, nonce) = pool.epoch(A);
        let join = Join { region: A, previous, nonce: nonce + 1 };
        apply(pool, 1, vec![Op::TakeOver(TakeOver { join, dataset_id: data })]).joined == [A]
    };
    let offer =
        |pool: &mut Pool, nonce| apply(pool, 1, vec![Op::OfferDataset(OfferDataset { region: A, nonce })]);
    offer(&mut pool, 4);
    assert!(!takes_over(&mut pool, 1), "the offer came from another epoch");
    offer(&mut pool, 5);
    assert!(!takes_over(&mut pool, 2), "it has other data");
    assert!(takes_over(&mut pool, 1) && takes_over(&mut pool, 1), "a standby may restart");

    let (previous, _) = pool.epoch(A);
    apply(&mut pool, 1, vec![Op::Join(Join { region: A, previous, nonce: 20 })]);
    offer(&mut pool, 5);
    assert!(!takes_over(&mut pool, 1), "a late copy does not renew the withdrawn offer");
}

#[test]
fn a_removed_quota_keeps_its_id_until_its_window_has_ended() {
    let change = |pool: &mut Pool, policies| {
        apply(pool, 1, set(policies));
        let version = pool.version();
        apply(pool, 1, vec![ack(A, version), ack(B, version)]);
        apply(pool, 70_000, vec![]);
        let time = now(pool);
        at(pool, time);
        assert!(pool.is_settled());
        pool.policies().next().map(|view| view.id)
    };
    let mut pool = at_noon();
    assert_eq!([change(&mut pool, vec![]), change(&mut pool, vec![daily()])], [None, Some(0)]);
    change(&mut pool, vec![]);
    at(&mut pool, MIDNIGHT + Micros::seconds(600));
    apply(&mut pool, 70_000, vec![]);
    assert_eq!(change(&mut pool, vec![daily()]), Some(1));
}

#[test]
fn a_correction_makes_up_for_earlier_losses_only() {
    let withheld = |pool: &Pool| pool.reach(0, BUCKET, pool.raft_time(), B).out_of_reach().floor();
    let mut pool = at_noon();
    lose_data(&mut pool, A);
    assert_eq!(withheld(&pool), 100);

    // The store presumes its reserve spent.
    let spent = vec![(A, pool.epoch(A).0, Tokens::whole(100))];
    let start = daily().window_at(NOON).map(|window| window.start);
    apply(&mut pool, 1, vec![Op::SetBucket(SetBucket { spent, ..correction(BUCKET, start, None) })]);
    assert_eq!((withheld(&pool), withheld_and_free(&pool).1), (0, 900));
    assert!(give_back(&mut pool, 5_000, 1));
    assert_eq!((withheld(&pool), withheld_and_free(&pool).1), (0, 900), "B has the last 100");

    lose_data(&mut pool, B);
    assert_eq!(withheld(&pool), 100);
    assert!(give_back(&mut pool, 5_000, 1));
    assert_eq!((withheld(&pool), withheld_and_free(&pool).1), (0, 1_000));
}
