//! A Redis that is slow, full or gone, and the alerts about one daemon.

use super::observe::*;
use super::prometheus::Prometheus;
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use quorate_wan::{Direction, Link};
use rustix::process::{Resource, Rlimit, getrlimit, prlimit};
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn trouble_with_redis_is_reported_everywhere() {
    let mut redis = Redis::start().await;
    let link = Link::start(redis.address(), Duration::ZERO).await.expect("a link");
    let daemon = Daemon::start(Settings::alone(&format!("redis://{}", link.addr()), POLICIES)).await;
    let prometheus = Prometheus::start(std::slice::from_ref(&daemon)).await;
    let gone = ["QuorateStoreDetached", "QuorateNotReady", "QuorateNotEnforcing"];
    prometheus.is_quiet(&gone).await;

    link.set_delay_one_way(Direction::FromTarget, Duration::from_millis(130));
    under_load(&daemon, "open", 1, prometheus.fires(&["QuorateStoreSlow", "QuorateSlow"])).await;
    link.set_delay_one_way(Direction::FromTarget, Duration::ZERO);

    redis.kill();
    under_load(&daemon, "open", 1, prometheus.fires(&["QuorateStoreErrors", "QuorateFallbacks"])).await;
    let headline = degraded(&daemon, "enforcement", "not limited: open; denied: pooled").await;
    assert!(headline.contains("NOT READY: store"), "{headline}");
    prometheus.fires(&gone).await;
    redis.up().await;
    healthy(&daemon).await;
    prometheus.fires(&["QuorateStoreLostData"]).await;
    prometheus.is_quiet(&gone).await;

    // A full Redis still answers, but takes no new buckets.
    redis.cli(&["SETRANGE", "ballast", "8000000", "x"]).await;
    redis.cli(&["CONFIG", "SET", "maxmemory", "6mb"]).await;
    under_load(&daemon, "open", 1, degraded(&daemon, "enforcement", "not limited: open")).await;
    prometheus.fires(&["QuorateRedisFills"]).await;
    redis.cli(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]).await;
    prometheus.fires(&["QuorateRedisEvicts"]).await;
    redis.cli(&["CONFIG", "SET", "maxmemory-policy", "noeviction"]).await;
    redis.cli(&["CONFIG", "SET", "maxmemory", "100mb"]).await;
    healthy(&daemon).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn unmatched_requests_resets_strangers_and_few_files_raise_alerts() {
    let redis = Redis::start().await;
    let daemon = Daemon::start(Settings::alone(&redis.url(), POLICIES)).await;
    let prometheus = Prometheus::start(std::slice::from_ref(&daemon)).await;
    prometheus
        .is_quiet(&["QuorateUnmatched", "QuorateOveradmitted", "QuorateLogsErrors", "QuorateFilesShort"])
        .await;
    // No request has matched yet, as after a mistake in a proxy's descriptors.
    under_load(&daemon, "misspelt", 1, prometheus.fires(&["QuorateUnmatched"])).await;

    let spend_and_reset = async || {
        daemon.api().check("open", &[("k", "7")], 80).await;
        command(&daemon, &["bucket", "reset", "--policy", "open", "k=7", "--reason", "test"]).await;
    };
    repeating(spend_and_reset, prometheus.fires(&["QuorateOveradmitted"])).await;

    // Another cluster's file names this daemon by mistake.
    let mut settings = Settings { redis: None, ..Settings::alone("", POLICIES) };
    settings.regions.push(("other".into(), daemon.peer_url()));
    let mut stranger = Daemon::down(settings);
    stranger.spawn();
    prometheus.fires(&["QuorateLogsErrors"]).await;

    let open =
        std::fs::read_dir(format!("/proc/{}/fd", daemon.pid().as_raw_nonzero())).expect("its files").count();
    let limit = Rlimit { current: Some(open as u64 + 3), ..getrlimit(Resource::Nofile) };
    prlimit(Some(daemon.pid()), Resource::Nofile, limit).expect("a lower limit");
    prometheus.fires(&["QuorateFilesShort"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_full_store_and_a_loss_while_the_daemon_is_down_raise_alerts() {
    let redis = Redis::start().await;
    let more = "caller_limits: { buckets: 1000 }\n".into();
    let mut daemon = Daemon::start(Settings { more, ..Settings::alone(&redis.url(), POLICIES) }).await;
    let prometheus = Prometheus::start(std::slice::from_ref(&daemon)).await;
    redis.cli(&["EVAL", "for key = 1, 1000 do redis.call('SET', key, '') end", "0"]).await;
    degraded(&daemon, "capacity", "caller_limits.buckets").await;
    assert_eq!(daemon.api().check("open", &[("k", "new")], 1).await.reason(), "too_many_buckets");
    prometheus.fires(&["QuorateAtCapacity"]).await;

    daemon.upgrade().await;
    degraded(&daemon, "capacity", "caller_limits.buckets").await;
    prometheus.is_quiet(&["QuorateStoreLostData"]).await;
    daemon.kill();
    redis.cli(&["FLUSHALL"]).await;
    daemon.spawn();
    prometheus.fires(&["QuorateStoreLostData"]).await;
    healthy(&daemon).await;
    prometheus.is_quiet(&["QuorateAtCapacity"]).await;
}
