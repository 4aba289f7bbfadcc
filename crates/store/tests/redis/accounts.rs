//! Quotas with accounts, on a Redis that loses its data.

use crate::support::*;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::{AbsentBucket, ReserveShape, StoreWindow};
use quorate_quota::calendar::Window;
use quorate_store::accounts::Accounts;
use quorate_store::redis::RedisStore;
use quorate_store::{AccountedCharges, Charge, ChargeWindow, Store, StoreError, Take, TakeCharge};
use std::path::Path;

const TODAY: Window =
    Window { start: Micros::seconds(20_000 * 86_400), end: Micros::seconds(20_001 * 86_400) };
/// A window that contains the whole test, on the daemon's clock.
const WHOLE_TEST: Window = Window { start: Micros::seconds(-86_400), end: Micros::seconds(40_000 * 86_400) };

/// A request on a tenant's daily quota, of which the region's share is 1,000.
fn quota_request(tenant: u8, cost: i64, enforce: bool) -> Take {
    let mut take = quotas_request(&[bucket(tenant, 0, 1_000)], cost);
    if let Charge::Bucket(charge) = &mut take.charges[0] {
        charge.enforce = enforce;
    }
    take
}

/// A request on several quotas. Each bucket's capacity is the region's share.
pub fn quotas_request(all: &[TestBucket], cost: i64) -> Take {
    let initial = AbsentBucket::Window(StoreWindow::between(WHOLE_TEST.start, WHOLE_TEST.end));
    let charge =
        |b: &TestBucket| TakeCharge { shape: ReserveShape::windowed(b.shape.cap), initial, ..b.charge(cost) };
    let now = TODAY.start + Micros::seconds(3_600);
    let windows = (0..all.len()).map(|charge| ChargeWindow {
        past: Default::default(),
        charge,
        window: TODAY,
        now,
        split_since_start: true,
        is_capped: false,
        may_be_pooled: false,
        scale: Default::default(),
    });
    let accounts = AccountedCharges::new(windows);
    Take {
        charges: all.iter().map(charge).map(Charge::Bucket).collect(),
        accounts,
        edition: 0,
        usage: Default::default(),
        if_late: Default::default(),
        histories: Default::default(),
        receipt: None,
    }
}

/// Retries until the store answers. Returns whether the charge fitted, and the level.
async fn take_retrying(store: &RedisStore, take: Take) -> (bool, i64) {
    let taken = retry(|| async {
        let taken = store.take(take.clone()).await;
        taken.inspect_err(|error| assert_ne!(*error, StoreError::Unknown, "it may have been taken"))
    });
    let outcome = &taken.await.outcomes[0];
    (outcome.fits(), outcome.level().floor())
}

/// Sends concurrent requests for one token each. Returns how many were allowed.
async fn spike(store: &RedisStore, tenant: u8, requests: usize) -> i64 {
    let requests = (0..requests).map(|_| store.take(quota_request(tenant, 1, true)));
    let answers = futures::future::join_all(requests).await;
    answers.into_iter().map(|answer| i64::from(answer.unwrap().allowed)).sum()
}

fn with_accounts(store: &RedisStore, dir: &Path) {
    store.set_accounts(Accounts::open(dir));
}

#[tokio::test]
async fn quota_survives_data_loss_almost_intact() {
    let mut redis = Redis::start(&[]).await;
    let dir = tempfile::tempdir().unwrap();
    let store = redis.store();
    with_accounts(&store, dir.path());
    let first = session(&store, None).await;
    store.mark_full(first).await.unwrap();
    assert_eq!(spike(&store, 1, 200).await, 200, "the whole spike is allowed");
    redis.kill();
    detached(&store).await;
    redis.run().await;
    let second = session(&store, Some(first)).await;
    assert!(!second.kept);
    let (_, left) = take_retrying(&store, quota_request(1, 0, true)).await;
    assert!((780..=800).contains(&left), "{left}");
    assert_eq!(
        take_retrying(&store, quota_request(2, 1_000, true)).await,
        (true, 0),
        "an unused quota loses nothing"
    );

    // Both the daemon and Redis restart.
    close(&store).await;
    redis.kill();
    redis.run().await;
    let store = redis.store();
    with_accounts(&store, dir.path());
    assert!(!session(&store, None).await.kept);
    assert_eq!(take_retrying(&store, quota_request(2, 1, true)).await, (false, 0));
    let passed = spike(&store, 1, 1_000).await;
    assert!((760..=800).contains(&passed), "{passed} + 200 must be at or just below 1,000");
    close(&store).await;

    // Only the daemon restarts. It learns the amount spent from Redis, for shadow charges too.
    let store = redis.store();
    with_accounts(&store, dir.path());
    assert!(session(&store, None).await.kept);
    assert!(!take_retrying(&store, quota_request(1, 1, true)).await.0);
    assert_eq!(take_retrying(&store, quota_request(3, 500, true)).await, (true, 500));
    close(&store).await;
    let store = redis.store();
    with_accounts(&store, dir.path());
    session(&store, None).await;
    assert_eq!(take_retrying(&store, quota_request(3, 100, false)).await, (true, 400));
}
