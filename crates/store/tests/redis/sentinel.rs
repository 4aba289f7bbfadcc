//! Failovers under Redis Sentinel.

use crate::suite::suite;
use crate::support::*;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use fred::prelude::*;
use quorate_store::redis::{RedisConfig, RedisStore};
use quorate_store::{AnyStore, Session};
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;

/// A Sentinel on a free port; stopped when dropped.
pub struct Sentinel {
    child: Child,
    pub port: u16,
    _dir: TempDir,
}

impl Sentinel {
    /// Starts a Sentinel that monitors the primary at `port` as `main`. `more` extends its configuration.
    pub fn watch(port: u16, quorum: u8, more: &str) -> Self {
        let (dir, own) = (tempfile::tempdir().unwrap(), free_port());
        let config = format!(
            "port {own}\nbind 127.0.0.1\nsentinel monitor main 127.0.0.1 {port} {quorum}\n\
             sentinel down-after-milliseconds main 2000\nsentinel failover-timeout main 3000\n{more}\n"
        );
        let file = dir.path().join("sentinel.conf");
        std::fs::write(&file, config).unwrap();
        let mut command = Command::new("redis-server");
        command.arg(&file).arg("--sentinel").current_dir(dir.path()).stdout(Stdio::null());
        Self { child: command.spawn().expect("redis-server is needed for these tests"), port: own, _dir: dir }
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
}

impl Drop for Sentinel {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn config(sentinels: &[Sentinel], login: &str) -> RedisConfig {
    let hosts: Vec<String> = sentinels.iter().map(|s| format!("127.0.0.1:{}", s.port)).collect();
    let url = format!("redis-sentinel://{login}{}?sentinelServiceName=main", hosts.join(","));
    RedisConfig { url, timeout: FAILURE_TIMEOUT, ..Redis::absent().config() }
}

/// Waits until the store uses another server than this one, in the `same` session.
async fn expect_move(store: &RedisStore, from: &Redis, same: Session) {
    let former = Some(format!("127.0.0.1:{}", from.port));
    until("the store has moved", || async {
        store.health().down.is_none() && store.health().address != former
    })
    .await;
    assert_eq!(session(store, None).await, same);
}

#[tokio::test]
async fn passes_the_suite() {
    let redis = Redis::start(&[]).await;
    let sentinels = [Sentinel::watch(redis.port, 1, "")];
    let store =
        RedisStore::connect(&RedisConfig { url: config(&sentinels, "").url, ..redis.config() }).unwrap();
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
    let (store, session) = full_store(&config(&sentinels, ":right-one@")).await;
    let worker = worker(&store).await;
    let b = bucket(9, 0, 1_000_000);
    assert!(spend(&worker, b, 1_000).await.unwrap().0);
    until("the replicas hold the bucket", || async {
        replicated(&servers[1]).await && replicated(&servers[2]).await
    })
    .await;

    // A manual failover. The old primary goes on answering.
    until("a failover begins", || async {
        sentinels[0].command::<String>(&["FAILOVER", "main"]).await.is_some()
    })
    .await;
    let mut left = 999_000;
    let spending = async {
        loop {
            left -= i64::from(spend(&worker, b, 1).await.is_ok());
        }
    };
    tokio::select! {
        () = expect_move(&store, &servers[0], session) => {}
        () = spending => {}
    }
    // The last request may have been cancelled.
    assert!((left - 1..=left).contains(&spend_retrying(&worker, b, 0).await.1));
    let now = sentinels[0].primary().await.unwrap();
    assert_ne!(now, servers[0].port);
    let at = servers.iter().position(|server| server.port == now).unwrap();

    // The replicas fall behind, and then the primary dies.
    until("the other servers replicate the new primary", || async {
        for other in servers.iter().filter(|server| server.port != now) {
            if !follows(other, now).await {
                return false;
            }
        }
        true
    })
    .await;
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
    expect_move(&store, &servers[at], session).await;
    assert_eq!(spend_retrying(&worker, late, 0).await, (true, 995));
}

/// Whether `server` replicates the primary at this port.
async fn follows(server: &Redis, primary: u16) -> bool {
    let info: Option<String> = command_once(server, "INFO", &["replication"]).await;
    info.is_some_and(|info| {
        info.contains(&format!("master_port:{primary}")) && info.contains("master_link_status:up")
    })
}

/// Whether this replica holds a bucket.
async fn replicated(server: &Redis) -> bool {
    command_once::<i64>(server, "DBSIZE", &[]).await.is_some_and(|keys| keys >= 2)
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
