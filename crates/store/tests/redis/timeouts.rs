//! The timeout of decisions and the circuit breaker, beside a frozen Redis.

use crate::support::*;
use futures::future::join_all;
use quorate_clock::{ClockReading, simulate};
use quorate_quota::amount::Micros;
use quorate_store::StoreError;
use quorate_store::redis::{RedisConfig, RedisStore};
use quorate_telemetry::Metrics;
use quorate_telemetry::metrics::StoreMetrics;
use quorate_testing::untimed;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frozen_redis_times_out_and_ignores_late_calls() {
    let redis = Redis::start(&[]).await;
    let timeout = Duration::from_millis(500);
    let (store, first) = full_store(&RedisConfig { timeout, ..redis.config() }).await;
    let metrics = Metrics::new("us-east").store;
    store.set_metrics(metrics.clone());
    let (worker, b) = (worker(&store).await, bucket(1, 0, 1_000));
    let opened = metrics.breaker_opened.get();
    redis.freeze();
    let callers = (0..50).map(|_| {
        let worker = worker.clone();
        tokio::spawn(async move {
            let mut unknown = 0;
            while spend(&worker, b, 1).await.unwrap_err() == StoreError::Unknown {
                unknown += 1;
            }
            unknown
        })
    });
    let unknown: u32 = join_all(callers).await.into_iter().map(Result::unwrap).sum();
    assert!((1..=100).contains(&unknown), "each caller waits once, or twice if it was quick: {unknown}");
    assert_eq!(metrics.breakers.get(), 1);
    assert!(metrics.breaker_opened.get() > opened);
    // Redis runs a call for up to 750 ms after its timeout.
    pass(Micros::millis(1_500)).await;
    until("health reports the freeze", || async { store.health().down.is_some() }).await;
    redis.thaw();
    assert_eq!(spend_retrying(&worker, b, 0).await, (true, 1_000), "late calls take nothing");
    assert_eq!(session(&store, None).await, first, "no loss: the answers were late, the clock was right");
    until("healthy again", || async { store.health().down.is_none() && metrics.breakers.get() == 0 }).await;
}

/// Runs a `test` with a worker whose timeout is 20 ms. The clocks of Redis and of the daemon stand still, and
/// only [`advance`] fires timers.
async fn with_stopped_clocks(test: impl AsyncFnOnce(&Redis, &RedisStore, &StoreMetrics)) {
    let redis = Redis::start_with_movable_clock().await;
    let reading = ClockReading { monotonic: quorate_clock::now(), wall: quorate_clock::wall() };
    redis.clock().stop_at(reading.wall.0);
    simulate(Some(reading));
    untimed(async {
        let timeout = Duration::from_millis(20);
        let (store, first) = full_store(&RedisConfig { timeout, ..redis.config() }).await;
        let metrics = Metrics::new("us-east").store;
        store.set_metrics(metrics.clone());
        test(&redis, &worker(&store).await, &metrics).await;
        assert_eq!(session(&store, None).await, first);
    })
    .await;
    simulate(None);
}

/// Moves Tokio's time in one leap, and lets the store's tasks run.
async fn advance(millis: u64) {
    tokio::time::advance(Duration::from_millis(millis)).await;
    for _ in 0..20 {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn a_request_waits_for_the_timeout_and_the_next_not_at_all() {
    with_stopped_clocks(async |redis, worker, metrics| {
        redis.freeze();
        let (own, b) = (worker.clone(), bucket(1, 0, 10));
        let request = tokio::spawn(async move { spend(&own, b, 1).await });
        let mut waited_ms = 0;
        advance(0).await;
        while !request.is_finished() {
            advance(1).await;
            waited_ms += 1;
        }
        // Timers are rounded up to whole milliseconds.
        assert!((20..=21).contains(&waited_ms), "{waited_ms} ms");
        assert_eq!(request.await.unwrap(), Err(StoreError::Unknown));
        assert_eq!((spend(worker, b, 1).await, metrics.breakers.get()), (Err(StoreError::Unavailable), 1));
    })
    .await;
}

/// 500 requests arrive at once, and then the host stalls six times, each time for longer than the timeout.
#[tokio::test]
async fn busy_daemon_does_not_open_the_breaker() {
    with_stopped_clocks(async |redis, worker, metrics| {
        redis.freeze();
        let requests = Vec::from_iter((0..500).map(|_| {
            let worker = worker.clone();
            tokio::spawn(async move { spend(&worker, bucket(1, 0, 400), 1).await })
        }));
        advance(0).await;
        for _ in 0..6 {
            advance(50).await;
        }
        redis.thaw();
        let answers = Vec::from_iter(join_all(requests).await.into_iter().map(Result::unwrap));
        assert!(answers.iter().all(Result::is_ok), "{answers:?}");
        assert_eq!(answers.iter().filter(|answer| matches!(answer, Ok((true, _)))).count(), 400);
        assert_eq!(metrics.breaker_opened.get(), 0);
    })
    .await;
}
