//! Real servers that are set up to hide and refuse what managed services do.

use crate::suite::suite;
use crate::support::*;
use quorate_store::AnyStore;
use quorate_store::redis::{RedisConfig, RedisStore};
use quorate_telemetry::Metrics;
use quorate_testing::proxy::RedisProxy;
use std::sync::atomic::Ordering;
use std::time::Duration;

const NO_IDS: &[&str] = &["run_id", "master_replid", "master_replid2", "role"];
pub const NO_REPLICATION_ID: &[&str] = &["master_replid", "master_replid2", "maxmemory"];
const NO_RUN_ID: &[&str] = &["run_id", "master_replid2"];

pub async fn hiding(redis: &Redis, fields: &'static [&'static str]) -> RedisConfig {
    let proxy = RedisProxy::start(redis.port, fields, Duration::ZERO).await;
    RedisConfig { url: format!("redis://127.0.0.1:{}", proxy.port), ..redis.config() }
}

fn as_cluster(config: RedisConfig) -> RedisConfig {
    RedisConfig { url: config.url.replace("redis://", "redis-cluster://"), ..config }
}

async fn without(commands: &[&str]) -> Redis {
    Redis::start(&commands.iter().flat_map(|name| ["--rename-command", name, ""]).collect::<Vec<_>>()).await
}

async fn expect_refusal(config: &RedisConfig, hint: &str) {
    let store = RedisStore::connect(config).unwrap();
    until(hint, || async { store.health().down.is_some_and(|why| why.contains(hint)) }).await;
    assert_eq!(store.session().borrow().session(), None);
    store.close(CLOSE_WITHIN).await;
}

#[tokio::test]
async fn a_cluster_of_one_node_needs_the_cluster_scheme() {
    let redis = Redis::start(&["--cluster-enabled", "yes"]).await;
    let _: () = command(&redis.admin().await, "CLUSTER", &["ADDSLOTSRANGE", "0", "16383"]).await;
    expect_refusal(&redis.config(), "redis-cluster://").await;
    let (store, _) = full_store(&as_cluster(redis.config())).await;
    assert_eq!(spend_retrying(&store, bucket(1, 0, 10), 4).await, (true, 6));
    assert_eq!(store.health().address, Some(format!("127.0.0.1:{}", redis.port)));
}

#[tokio::test]
async fn a_server_that_would_refuse_every_decision_gets_no_session() {
    expect_refusal(&without(&["PSETEX"]).await.config(), "Redis refuses").await;
}

#[tokio::test]
async fn a_proxy_without_ids_or_administrative_commands_passes_the_suite() {
    let redis = without(&["CLUSTER", "CONFIG", "CLIENT", "MEMORY", "KEYS", "SCRIPT"]).await;
    let store = RedisStore::connect(&as_cluster(hiding(&redis, NO_IDS).await)).unwrap();
    session(&store, None).await;
    suite(&AnyStore::Redis(store.clone())).await;
    let health = store.health();
    assert!(matches!(&*health.limitations, [one] if one.contains("no run_id")), "{health:?}");
    assert_eq!(health.evicts, None);
}

#[tokio::test]
async fn a_hidden_eviction_policy_counts_as_eviction() {
    let redis = Redis::start(&[]).await;
    let (store, _) = full_store(&hiding(&redis, &["maxmemory", "maxmemory_policy"]).await).await;
    assert!(store.health().evicts.is_some_and(|why| why.contains("no maxmemory_policy")));
}

#[tokio::test]
async fn an_old_snapshot_is_completed_whichever_id_is_hidden() {
    for (hidden, daemon_restart_keeps) in [(NO_IDS, false), (NO_REPLICATION_ID, true), (NO_RUN_ID, true)] {
        let mut redis = Redis::start(&[]).await;
        let config = hiding(&redis, hidden).await;
        let (store, first) = full_store(&config).await;
        let (worker, b) = (worker(&store).await, bucket(1, 0, 10));
        let _: () = command(&redis.admin().await, "SAVE", &[]).await;
        assert_eq!(spend(&worker, b, 10).await, Ok((true, 0)));
        redis.kill();
        redis.run().await;
        assert_eq!(spend_retrying(&worker, b, 1).await, (false, 0), "{hidden:?}");
        assert_eq!(session(&store, None).await, first);
        close(&store).await;
        let next = RedisStore::connect(&config).unwrap();
        assert_eq!(session(&next, None).await.kept, daemon_restart_keeps, "{hidden:?}");
    }
}

#[tokio::test]
async fn a_closed_connection_is_no_loss_where_failovers_are_hidden() {
    let redis = Redis::start(&[]).await;
    let (store, first) = full_store(&hiding(&redis, NO_IDS).await).await;
    let (worker, b) = (worker(&store).await, bucket(1, 0, 10));
    for left in [8, 6, 4] {
        assert_eq!(spend_retrying(&worker, b, 2).await, (true, left));
        let mut states = store.session();
        let _: i64 = command(&redis.admin().await, "CLIENT", &["KILL", "TYPE", "normal"]).await;
        changed(&mut states).await;
        assert_eq!(session(&store, None).await, first);
    }
}

#[tokio::test]
async fn a_refused_command_removes_only_the_metrics_that_need_it() {
    let gauges = ["store_memory_bytes", "store_keys", "redis_keys", "redis_memory_max_bytes"];
    for (refused, missing) in [("MEMORY", 1), ("RANDOMKEY", 2), ("DBSIZE", 3)] {
        let redis = without(&[refused]).await;
        let (store, metrics) = (redis.store(), Metrics::new("us-east"));
        store.set_metrics(metrics.store.clone());
        let has = |name: &str| metrics.encode_plain().unwrap().contains(&format!("\nquorate_{name}{{"));
        until("Redis is sampled", || async { has("redis_evicted_keys_total") }).await;
        assert_eq!(gauges.into_iter().filter(|name| has(name)).collect::<Vec<_>>(), gauges[missing..]);
        assert_eq!(store.health().limitations.len(), usize::from(refused == "DBSIZE"));
    }
}

#[tokio::test]
async fn abandoned_handshakes_leave_no_connections() {
    let redis = Redis::start(&[]).await;
    let proxy = RedisProxy::start(redis.port, &[], Duration::from_millis(300)).await;
    let config = RedisConfig { url: format!("redis://127.0.0.1:{}", proxy.port), ..redis.config() };
    let store = RedisStore::connect(&config).unwrap();
    let admin = redis.admin().await;
    let clients = || async { command::<String>(&admin, "CLIENT", &["LIST"]).await.lines().count() };
    until("the handshake begins", || async {
        proxy.accepted.load(Ordering::Relaxed) > 0 && clients().await > 1
    })
    .await;
    store.close(CLOSE_WITHIN).await;
    until("only the test is connected", || async { clients().await == 1 }).await;
}
