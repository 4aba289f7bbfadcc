//! Replicas on Sentinel, on a Redis Cluster, and behind a managed service's proxy.

use super::fixture::{DEADLINE, answers, check, exhaust, is_degraded, metric, not_ready, replica_of};
use crate::stores::Shards;
use crate::support::cluster::Plan;
use crate::support::daemon::{Daemon, Settings};
use crate::support::load::{History, LoadSpec, Steady, admits};
use crate::support::meter::Bound;
use crate::support::redis::Redis;
use crate::support::sentinel::Watched;
use quorate_testing::proxy::RedisProxy;
use std::time::Duration;

const POLICIES: &str = "
policies:
  - { name: slow, domain: slow, match: [{ key: k }], limit: { rate: 10/d, burst: 10 }, mode: split }
  - { name: fast, domain: fast, match: [{ key: k }], limit: { rate: 10/s, burst: 10 }, mode: split }
  - { name: leased, domain: leased, match: [{ key: k }], limit: { rate: 10/s, burst: 20 }, mode: strict }
";

async fn region(url: &str) -> (Daemon, Daemon) {
    let member = Daemon::start(Settings { env: Plan::patient(), ..Settings::alone(url, POLICIES) }).await;
    let replica = replica_of(&member).await;
    // More than the reserve holds, so demand and lease pass through Redis.
    answers(&replica, ("leased", "first", 10), 200).await;
    (member, replica)
}

/// Whether replicas stop spending on the first shard when their member is away.
async fn gate_expires(redis: &Redis) -> bool {
    let script =
        "local at, last = struct.unpack('<dd', redis.call('GET', KEYS[1]), 178) return (last - at) / 1e6";
    let seconds = redis.cli(&["EVAL", script, "1", "q2:test:solo:{117}:meta-by-customer"]).await;
    seconds.parse::<u64>().expect("seconds") <= 30
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn sentinel_fails_over_while_a_replica_stays_on_the_old_primary() {
    let watched = Watched::start().await;
    let (member, follower) = region(&watched.url()).await;
    let mut settings = member.replica_settings();
    watched.primary.cli(&["ACL", "SETUSER", "near", "on", ">secret", "~*", "+@all"]).await;
    settings.redis = Some(format!("redis://near:secret@{}", watched.primary.address()));
    let left_behind = Daemon::start(settings).await;
    let (history, apis) = (History::default(), [follower.api(), left_behind.api()]);
    let _load = ["fast", "leased"]
        .map(|name| Steady::start(&LoadSpec::new(name, name, &[("k", "7")]), &apis, &[15, 15], &history));
    admits(&history, "leased", 1, (5.., Duration::from_secs(2)), DEADLINE).await;

    // Like a partition: the old primary refuses everyone but one replica, so no Sentinel can demote it.
    watched.primary.cli(&["ACL", "SETUSER", "default", "-@all"]).await;
    metric(&member, "quorate_store_sessions_total", |sessions| sessions >= 2.0).await;
    assert!(watched.redis_replica.cli(&["ROLE"]).await.starts_with("master"));
    answers(&left_behind, ("fast", "old", 1), 200).await;
    answers(&follower, ("leased", "new", 10), 200).await;
    not_ready(&left_behind, "away for over 30s").await;
    admits(&history, "fast", 0, (20.., Duration::from_secs(3)), DEADLINE).await;
    assert_eq!(check(&left_behind, "fast", "old", 1).await.status, 503);
    Bound::per_second(10, 10).must_hold(&history.admitted("fast"));
    Bound::per_second(10, 20).must_hold(&history.admitted("leased"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn replicas_follow_a_slot_migration_and_a_failover_of_the_cluster() {
    let mut shards = Shards::start().await;
    let (member, replica) = region(&shards.url()).await;
    assert_eq!(exhaust(&[&replica, &member], "slow", "7").await, 10);

    assert!(!gate_expires(&shards.masters[0]).await);

    // This slot also holds the edition and the mailboxes.
    let (slot, from, to) = ("645", &shards.masters[0], &shards.masters[1]);
    let (from_id, to_id) = (from.cli(&["CLUSTER", "MYID"]).await, to.cli(&["CLUSTER", "MYID"]).await);
    to.cli(&["CLUSTER", "SETSLOT", slot, "IMPORTING", &from_id]).await;
    from.cli(&["CLUSTER", "SETSLOT", slot, "MIGRATING", &to_id]).await;
    // New keys are refused from now on, while the old ones are still there.
    for key in 200..260 {
        check(&member, "slow", &key.to_string(), 1).await;
    }
    is_degraded(&member, "slot 645", true).await;
    for key in from.cli(&["CLUSTER", "GETKEYSINSLOT", slot, "1000"]).await.lines() {
        from.cli(&["MIGRATE", "127.0.0.1", &to.address().port().to_string(), key, "0", "30000"]).await;
    }
    is_degraded(&replica, "slot 645", true).await;
    let mut admitted = 0;
    for key in 100..160 {
        admitted += usize::from(check(&replica, "slow", &key.to_string(), 1).await.status == 200);
    }
    assert!((45..60).contains(&admitted), "about eleven twelfths of 60: {admitted}");
    for node in [to, from] {
        node.cli(&["CLUSTER", "SETSLOT", slot, "NODE", &to_id]).await;
    }
    is_degraded(&replica, "slot 645", false).await;
    answers(&replica, ("leased", "moved", 10), 200).await;

    shards.masters[0].kill();
    is_degraded(&replica, "slots 2121", true).await;
    is_degraded(&replica, "slots 2121", false).await;
    answers(&replica, ("leased", "failed-over", 10), 200).await;
    assert_eq!(exhaust(&[&replica, &member], "slow", "7").await, 0);
    let log = member.log();
    assert_eq!(log.matches("a new session with the store").count(), 1, "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_replica_behind_a_proxy_without_ids_trusts_no_old_data() {
    let refused =
        ["CLUSTER", "CONFIG", "CLIENT", "MEMORY"].map(|name| ["--rename-command", name, ""]).concat();
    let mut redis = Redis::start_as(&[&refused[..], &["--enable-debug-command", "yes"]].concat()).await;
    let hidden = &["run_id", "master_replid", "master_replid2", "maxmemory"];
    let proxy = RedisProxy::start(redis.address().port(), hidden, Duration::ZERO).await;
    let (mut member, mut replica) = region(&format!("redis-cluster://127.0.0.1:{}", proxy.port)).await;
    let store = &member.state().await.unwrap()["store"];
    assert_eq!(store["address"], format!("127.0.0.1:{}", proxy.port));
    assert!(store["version"].as_str().is_some_and(|version| version.starts_with("Redis ")), "{store}");
    assert!(store["limitations"].to_string().contains("no run_id"), "{store}");
    assert!(gate_expires(&redis).await, "the URL alone does not make it a cluster");
    redis.cli(&["SAVE"]).await;
    // It gets ready only after further heartbeats of the member.
    let later = replica_of(&member).await;
    assert_eq!(exhaust(&[&replica, &later], "slow", "7").await, 10);

    // Without the member, the data goes back: first under open connections, then by a restart.
    member.kill();
    metric(&replica, "quorate_member_silence_seconds", |seconds| seconds > 3.0).await;
    redis.cli(&["DEBUG", "RELOAD", "NOSAVE"]).await;
    assert_eq!(check(&replica, "slow", "7", 1).await.status, 503);
    redis.kill();
    redis.up().await;
    not_ready(&replica, "store: waiting for the region's member").await;
    assert_eq!(check(&replica, "slow", "7", 1).await.status, 503);

    member.spawn();
    replica.ready().await;
    answers(&replica, ("leased", "again", 10), 200).await;
    assert_eq!(exhaust(&[&replica, &member], "slow", "7").await, 0);
}
