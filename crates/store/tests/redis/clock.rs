//! Steps of Redis' clock, with and without a running daemon.

use crate::support::*;
use fred::prelude::*;
use quorate_quota::amount::Micros;

const HOUR_MS: i64 = 3_600_000;
const META: &str = "q2:prod:us-east:meta";
/// The offset of the clock checkpoint in the meta key. The checkpoint begins with the boot id.
const CHECKPOINT_AT: usize = 113;

/// A command to run while no daemon is attached, and its arguments.
type Meanwhile<'a> = Option<(&'static str, &'a [&'a str])>;

#[tokio::test]
async fn clock_step_is_data_loss_and_creates_no_tokens() {
    let redis = Redis::start_with_movable_clock().await;
    let (store, mut last) = full_store(&redis.config()).await;
    let worker = worker(&store).await;
    let b = bucket(1, 1, 1_000);
    assert!(spend(&worker, b, 1_000).await.unwrap().0);
    for offset in [7_200_000, 10_000, -7_200_000] {
        redis.clock().shift(offset);
        until("a new session begins", || async {
            let is_new = store.session().borrow().session().is_some_and(|session| session != last);
            // The bucket is nearly empty under both the old session and the new.
            spend(&worker, b, 900).await.is_ok_and(|(allowed, level)| {
                assert!(!allowed && level < 600, "{level}");
                is_new
            })
        })
        .await;
        let next = session(&store, Some(last)).await;
        assert!(!next.kept);
        last = next;
    }
    // A step within the tolerance keeps the session.
    redis.clock().shift(-7_199_900);
    let end = store.now() + Micros::seconds(1);
    until("heartbeats have seen the step", || async {
        assert!(!spend_retrying(&worker, b, 900).await.0);
        store.now() > end
    })
    .await;
    assert_eq!(session(&store, None).await, last);
}

/// Drains a bucket that takes an hour to fill, and stops the daemon. Then runs `meanwhile`, steps Redis'
/// clock and starts another daemon. Returns whether the data was kept, and the bucket's level.
async fn restarted(meanwhile: Meanwhile<'_>, step_ms: i64) -> (bool, i64) {
    let redis = Redis::start_with_movable_clock().await;
    let admin = redis.admin().await;
    let (store, _) = full_store(&redis.config()).await;
    let b = bucket(1, 1, 3_600);
    assert!(spend_retrying(&store, b, 3_600).await.0);
    let length = || async { command::<usize>(&admin, "STRLEN", &[META]).await };
    until("the meta key has a checkpoint", || async { length().await > CHECKPOINT_AT }).await;
    close(&store).await;
    if let Some((name, arguments)) = meanwhile {
        let _: Value = command(&admin, name, arguments).await;
    }
    redis.clock().shift(step_ms);
    let store = redis.store();
    let kept = session(&store, None).await.kept;
    let (_, left) = spend_retrying(&store, b, 0).await;
    (kept, left)
}

async fn assert_only_large_steps_lose_data(meanwhile: Meanwhile<'_>) {
    for step_ms in [HOUR_MS, -HOUR_MS] {
        let (kept, left) = restarted(meanwhile, step_ms).await;
        assert!(!kept && left < 600, "{step_ms} ms, {meanwhile:?}: the step created {left} tokens");
    }
    let (kept, left) = restarted(meanwhile, 100).await;
    assert!(kept && left < 600, "{meanwhile:?}: a small step keeps the data; level {left}");
}

#[tokio::test]
async fn clock_step_between_daemons_is_detected() {
    assert_only_large_steps_lose_data(None).await;
}

#[tokio::test]
async fn clock_step_is_detected_from_another_machine() {
    let other = "sixteen bytes of";
    assert_only_large_steps_lose_data(Some(("SETRANGE", &[META, &CHECKPOINT_AT.to_string(), other]))).await;
}

#[tokio::test]
async fn clock_step_is_detected_without_a_checkpoint() {
    let cut = "redis.call('SET', KEYS[1], string.sub(redis.call('GET', KEYS[1]), 1, ARGV[1]), 'KEEPTTL')";
    assert_only_large_steps_lose_data(Some(("EVAL", &[cut, "1", META, &CHECKPOINT_AT.to_string()]))).await;
}
