//! Failovers under Redis Sentinel.

use crate::suite::suite;
use crate::support::*;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use fred::prelude::*;
use quorate_store::redis::{RedisConfig, RedisStore};
use quorate_store::{AnyStore, StoreError};
use quorate_testing::HANG;
use quorate_testing::process::Process;
use std::collections::HashMap;
use std::process::Command;
use tempfile::TempDir;
use tokio::time::timeout;

/// A Sentinel on a free port; stopped when dropped.
pub struct Sentinel {
    _process: Process,
    pub port: u16,
    _dir: TempDir,
}

impl Sentinel {
    /// Starts a Sentinel that monitors the primary at `port` as `main`. `more` extends its configuration.
    /// It never suspects a server within a test, so a stall starts no failover.
    pub fn watch(port: u16, quorum: u8, more: &str) -> Self {
        let (dir, own) = (tempfile::tempdir().unwrap(), free_port());
        let config = format!(
            "port {own}\nbind 127.0.0.1\nsentinel monitor main 127.0.0.1 {port} {quorum}\n\
             sentinel down-after-milliseconds main 600000\nsentinel failover-timeout main 30000\n{more}\n"
        );
        let file = dir.path().join("sentinel.conf");
        std::fs::write(&file, config).unwrap();
        let mut command = Command::new("redis-server");
        command.arg(&file).arg("--sentinel").current_dir(dir.path());
        Self { _process: Process::start("sentinel", dir.path(), &mut command), port: own, _dir: dir }
    }

    /// Sends a `SENTINEL` command. Returns `None` on any error.
    async fn command<R: FromValue>(&self, args: &[&str]) -> Option<R> {
        let server = ServerConfig::new_centralized("127.0.0.1", self.port);
        let client = Client::new(Config { server, ..Config::default() }, None, None, None);
        client.init().await.ok()?;
        let answer = try_command(&client, "SENTINEL", args).await.ok();
        let _ = client.quit().await;
        answer
    }

    async fn primary(&self) -> Option<u16> {
        let (_, port): (String, u16) = self.command(&["GET-MASTER-ADDR-BY-NAME", "main"]).await?;
        Some(port)
    }

    /// Replaces the primary at this port. An attempt fails if the replicas have been silent for some seconds.
    async fn fail_over(&self, from: u16) {
        until("Sentinel names another primary", || async {
            let Some(primary) = self.command::<HashMap<String, String>>(&["MASTER", "main"]).await else {
                return false;
            };
            if primary["port"] == from.to_string() && !primary["flags"].contains("failover_in_progress") {
                self.command::<String>(&["FAILOVER", "main"]).await;
            }
            self.primary().await.is_some_and(|port| port != from)
        })
        .await;
    }
}

fn config(sentinels: &[Sentinel], login: &str) -> RedisConfig {
    let hosts: Vec<String> = sentinels.iter().map(|s| format!("127.0.0.1:{}", s.port)).collect();
    let url = format!("redis-sentinel://{login}{}?sentinelServiceName=main", hosts.join(","));
    RedisConfig { url, ..Redis::absent().config() }
}

fn has_left(store: &RedisStore, server: &Redis) -> bool {
    let health = store.health();
    health.down.is_none() && health.address != Some(format!("127.0.0.1:{}", server.port))
}

#[tokio::test]
async fn passes_the_suite() {
    let redis = Redis::start(&[]).await;
    let sentinels = [Sentinel::watch(redis.port, 1, "")];
    let store = RedisStore::connect(&config(&sentinels, "")).unwrap();
    session(&store, None).await;
    suite(&AnyStore::Redis(store)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn buckets_survive_a_planned_failover_and_one_to_a_replica_that_lags() {
    let auth = ["--requirepass", "right-one", "--masterauth", "right-one", "--repl-diskless-sync-delay", "0"];
    let first = Redis::start(&auth).await;
    let port = first.port.to_string();
    let follower = [&auth[..], &["--replicaof", "127.0.0.1", &port]].concat();
    let mut servers = [first, Redis::start(&follower).await, Redis::start(&follower).await];
    // Otherwise Sentinel would hear of them only ten seconds later.
    replicate(&servers, 0).await;
    let watch = |_| Sentinel::watch(servers[0].port, 2, "sentinel auth-pass main right-one");
    let sentinels: Vec<Sentinel> = (0..3).map(watch).collect();
    until("Sentinels know each other and the replicas", || async {
        for sentinel in &sentinels {
            let quorum: Option<String> = sentinel.command(&["CKQUORUM", "main"]).await;
            let replicas: Option<Vec<Value>> = sentinel.command(&["REPLICAS", "main"]).await;
            let usable = quorum.is_some_and(|reply| reply.contains("3 usable"));
            if !usable || replicas.is_none_or(|replicas| replicas.len() < 2) {
                return false;
            }
        }
        true
    })
    .await;

    // The Sentinels have no password, the servers have one.
    let (store, first) = full_store(&config(&sentinels, ":right-one@")).await;
    let worker = worker(&store).await;
    let b = bucket(9, 0, 1_000_000);
    assert!(spend(&worker, b, 1_000).await.unwrap().0);
    replicate(&servers, 0).await;

    // The old primary goes on answering.
    let (mut left, mut unknown) = (999_000, 0);
    let spending = timeout(HANG, async {
        while !has_left(&store, &servers[0]) {
            match spend(&worker, b, 1).await {
                Ok((is_allowed, _)) => left -= i64::from(is_allowed),
                Err(error) => {
                    unknown += i64::from(error == StoreError::Unknown);
                    spend_retrying(&worker, b, 0).await;
                }
            }
        }
    });
    tokio::join!(spending, sentinels[0].fail_over(servers[0].port)).0.expect("the store moves");
    assert_eq!(session(&store, None).await, first);
    let level = spend_retrying(&worker, b, 0).await.1;
    assert!((left - unknown..=left).contains(&level), "{level} for {left}, and {unknown} without an answer");
    let now = sentinels[0].primary().await.unwrap();
    let at = servers.iter().position(|server| server.port == now).unwrap();

    // Sentinel would demote the old primary too, but only after many seconds.
    until("the old primary is demoted", || async {
        command_once::<()>(&servers[0], "REPLICAOF", &["127.0.0.1", &now.to_string()]).await.is_some()
    })
    .await;
    replicate(&servers, at).await;
    until("the failover has ended", || async {
        let primary = sentinels[0].command::<HashMap<String, String>>(&["MASTER", "main"]).await;
        primary.is_some_and(|primary| primary["port"] == now.to_string())
    })
    .await;

    // The replicas fall behind, and then the primary dies.
    for other in servers.iter().filter(|server| server.port != now) {
        until("the replica has a wrong password", || async {
            command_once::<()>(other, "CONFIG", &["SET", "masterauth", "wrong-one"]).await.is_some()
        })
        .await;
        until("replication stops", || async {
            command_once::<i64>(other, "CLIENT", &["KILL", "TYPE", "master"]).await.is_some()
                && !follows(other, now).await
        })
        .await;
    }
    let late = bucket(10, 0, 1_000);
    assert_eq!(spend_retrying(&worker, late, 5).await, (true, 995));
    for other in servers.iter().filter(|server| server.port != now) {
        assert!(!holds(other, late).await, "the replica lacks the bucket");
    }
    assert!(holds(&servers[at], late).await);
    servers[at].kill();
    sentinels[0].fail_over(now).await;
    until("the store moves", || async { has_left(&store, &servers[at]) }).await;
    assert_eq!(session(&store, None).await, first);
    assert_eq!(spend_retrying(&worker, late, 0).await, (true, 995));
}

/// Whether `server` replicates the primary at this port.
async fn follows(server: &Redis, primary: u16) -> bool {
    let info: Option<String> = command_once(server, "INFO", &["replication"]).await;
    info.is_some_and(|info| {
        info.contains(&format!("master_port:{primary}")) && info.contains("master_link_status:up")
    })
}

/// Waits until the other servers have all that the `primary` has written so far.
async fn replicate(servers: &[Redis], primary: usize) {
    let (primary, mark) = (&servers[primary], quorate_clock::now().0.to_string());
    until("the primary writes", || async {
        command_once::<()>(primary, "SET", &["mark", &mark]).await.is_some()
    })
    .await;
    for other in servers.iter().filter(|server| server.port != primary.port) {
        until("the replica catches up", || async {
            follows(other, primary.port).await
                && command_once::<String>(other, "GET", &["mark"]).await.as_ref() == Some(&mark)
        })
        .await;
    }
}

async fn holds(server: &Redis, b: TestBucket) -> bool {
    let name = URL_SAFE_NO_PAD.encode(b.id.0);
    let keys: Vec<String> = command(&server.admin().await, "KEYS", &["q2:*"]).await;
    keys.iter().any(|key| key.ends_with(&name))
}

#[tokio::test]
async fn returning_to_a_former_primary_starts_empty() {
    let (one, other) = (Redis::start(&[]).await, Redis::start(&[]).await);
    let sentinel = Sentinel::watch(one.port, 1, "");
    until("Sentinel names the primary", || async { sentinel.primary().await == Some(one.port) }).await;
    let (store, first) = full_store(&config(std::slice::from_ref(&sentinel), "")).await;
    let worker = worker(&store).await;
    let b = bucket(1, 0, 10);
    assert_eq!(spend(&worker, b, 4).await, Ok((true, 6)));
    let mut last = first;
    for (from, to) in [(&one, &other), (&other, &one)] {
        let _: Option<String> = sentinel.command(&["REMOVE", "main"]).await;
        let port = to.port.to_string();
        let _: Option<String> = sentinel.command(&["MONITOR", "main", "127.0.0.1", &port, "1"]).await;
        // Close its connections, as Sentinel does to a primary that it demotes.
        let _: i64 =
            command(&from.admin().await, "CLIENT", &["KILL", "TYPE", "normal", "SKIPME", "yes"]).await;
        let next = session(&store, Some(last)).await;
        assert!(!next.kept);
        assert_eq!(spend_retrying(&worker, b, 1).await, (false, 0));
        last = next;
    }
}

#[tokio::test]
async fn follows_sentinel_while_the_old_primary_still_answers() {
    let (one, other) = (Redis::start(&[]).await, Redis::start(&[]).await);
    let sentinel = Sentinel::watch(one.port, 1, "");
    until("Sentinel names the primary", || async { sentinel.primary().await == Some(one.port) }).await;
    let (store, first) = full_store(&config(std::slice::from_ref(&sentinel), "")).await;
    let _: Option<String> = sentinel.command(&["REMOVE", "main"]).await;
    let port = other.port.to_string();
    let _: Option<String> = sentinel.command(&["MONITOR", "main", "127.0.0.1", &port, "1"]).await;
    // No connection breaks, so only the periodic lookup finds the new primary.
    assert!(!session(&store, Some(first)).await.kept);
    let keys: Vec<String> = command(&other.admin().await, "KEYS", &["*:meta"]).await;
    assert_eq!(keys.len(), 1, "the meta key is on the new primary");
}

#[tokio::test]
async fn health_reports_unreachable_sentinels() {
    let redis = Redis::start(&[]).await;
    let url = format!("redis-sentinel://127.0.0.1:{}?sentinelServiceName=main", free_port());
    let store = RedisStore::connect(&RedisConfig { url, ..redis.config() }).unwrap();
    until("health reports the cause", || async {
        store.health().down.is_some_and(|why| why.contains("Sentinel"))
    })
    .await;
}
