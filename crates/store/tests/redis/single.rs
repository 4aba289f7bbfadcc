//! A single Redis server: crashes, takeovers, expiry and configuration.

use crate::suite::suite;
use crate::support::*;
use fred::prelude::*;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::{AbsentBucket, Lease, LeaseEnd};
use quorate_store::redis::{RedisConfig, RedisConfigError, RedisStore};
use quorate_store::{AnyStore, Install, Store, StoreError};
use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

#[tokio::test]
async fn passes_the_suite() {
    let redis = Redis::start(&[]).await;
    let store = redis.store();
    session(&store, None).await;
    suite(&AnyStore::Redis(store)).await;
}

#[tokio::test]
async fn flushall_starts_an_empty_session() {
    let redis = Redis::start(&[]).await;
    let (store, first) = full_store(&redis.config()).await;
    let worker = worker(&store).await;
    let b = bucket(1, 0, 10);
    assert_eq!(spend(&worker, b, 4).await, Ok((true, 6)));
    let _: () = redis.admin().await.flushall(false).await.unwrap();
    let answer = spend(&worker, b, 1).await;
    // A heartbeat may find the loss first, and even begin the next session.
    assert!(matches!(answer, Err(_) | Ok((false, 0))), "{answer:?}");
    let second = session(&store, Some(first)).await;
    assert!(!second.kept);
    assert_eq!(spend_retrying(&worker, b, 1).await, (false, 0), "lost buckets start empty");
    assert_eq!(store.mark_full(first).await, Err(StoreError::Fenced));
}

#[tokio::test]
async fn connects_over_a_unix_socket() {
    let redis = Redis::start(&["--unixsocket", "redis.sock"]).await;
    let store = RedisStore::connect(&redis.config_by_socket("redis.sock")).unwrap();
    let first = session(&store, None).await;
    store.mark_full(first).await.unwrap();
    assert_eq!(spend_retrying(&store, bucket(1, 0, 10), 4).await, (true, 6));
}

#[tokio::test]
async fn crash_without_a_dump_starts_an_empty_session() {
    let mut redis = Redis::start(&[]).await;
    let (store, first) = full_store(&redis.config()).await;
    let worker = worker(&store).await;
    let b = bucket(1, 0, 10);
    assert_eq!(spend(&worker, b, 4).await, Ok((true, 6)));
    redis.kill();
    detached(&store).await;
    assert!(store.health().down.is_some());
    assert_eq!(spend(&worker, b, 1).await, Err(StoreError::Unavailable));
    redis.run().await;
    assert!(!session(&store, Some(first)).await.kept);
    assert_eq!(spend_retrying(&worker, b, 1).await, (false, 0));
    healthy(&store).await;
}

#[tokio::test]
async fn starts_without_a_redis_and_finds_it_later() {
    let mut redis = Redis::absent();
    let store = redis.store();
    let worker = store.worker();
    let why = detached(&store).await;
    assert!(!why.is_empty());
    assert_eq!(spend(&worker, bucket(1, 0, 1), 1).await, Err(StoreError::Unavailable));
    assert_eq!(store.prepare(Vec::new()).await, Err(StoreError::Unavailable));
    redis.run().await;
    let first = session(&store, None).await;
    store.mark_full(first).await.unwrap();
    assert_eq!(spend_retrying(&worker, bucket(1, 0, 1), 1).await, (true, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_succeed_during_constant_script_flushes() {
    let redis = Redis::start(&[]).await;
    let (store, first) = full_store(&redis.config()).await;
    let worker = worker(&store).await;
    let admin = redis.admin().await;
    let flushes = Arc::new(AtomicU32::new(0));
    let counted = flushes.clone();
    let flushing = tokio::spawn(async move {
        loop {
            let _: () = command(&admin, "SCRIPT", &["FLUSH"]).await;
            counted.fetch_add(1, Ordering::Relaxed);
        }
    });
    let b = bucket(1, 0, 500);
    let callers = (0..8).map(|_| async {
        let mut allowed = 0;
        for _ in (0..).take_while(|sent| *sent < 100 || flushes.load(Ordering::Relaxed) <= 10) {
            assert!(!flushing.is_finished());
            match spend(&worker, b, 1).await {
                Ok((true, _)) => allowed += 1,
                Ok((false, _)) => {}
                // On a busy machine a call may time out. Its tokens are then lost.
                Err(error) => assert_eq!(error, StoreError::Unknown),
            }
        }
        allowed
    });
    let allowed: i64 = futures::future::join_all(callers).await.into_iter().sum();
    flushing.abort();
    assert!(allowed > 400 && allowed <= 500, "{allowed}");
    assert_eq!(session(&store, None).await, first);
}

#[tokio::test]
async fn waits_for_a_loading_redis() {
    let args = ["--loading-process-events-interval-bytes", "1024", "--rdbcompression", "no"];
    let mut redis = Redis::start(&args).await;
    let (store, first) = full_store(&redis.config()).await;
    let worker = worker(&store).await;
    let b = bucket(1, 0, 10);
    assert_eq!(spend(&worker, b, 1).await, Ok((true, 9)));
    let admin = redis.admin().await;
    // Each of these takes 20 ms to load, after which Redis answers its clients.
    let many = "for i = 1, 9000 do redis.call('SET', 'x' .. i, string.rep('x', 1024)) end";
    let _: () = command(&admin, "EVAL", &[many, "0"]).await;
    let _: () = command(&admin, "SAVE", &[]).await;
    redis.kill();
    detached(&store).await;
    redis.spawn(&["--key-load-delay", "20000"]);
    until("health reports loading", || async {
        store.health().down.is_some_and(|why| why.to_lowercase().contains("loading"))
    })
    .await;
    assert_eq!(spend(&worker, b, 1).await, Err(StoreError::Unavailable));
    // fred does not connect to a server that is loading.
    let mut plain = std::net::TcpStream::connect(("127.0.0.1", redis.port)).unwrap();
    let mut answer = [0; 3];
    plain.write_all(b"CONFIG SET key-load-delay 0\r\n").and_then(|()| plain.read_exact(&mut answer)).unwrap();
    assert_eq!(&answer, b"+OK");
    assert_eq!(session(&store, None).await, first);
    assert_eq!(spend_retrying(&worker, b, 1).await, (true, 8));
}

#[tokio::test]
async fn flushed_scripts_are_reloaded() {
    let redis = Redis::start(&[]).await;
    let (store, first) = full_store(&redis.config()).await;
    let worker = worker(&store).await;
    let b = bucket(1, 0, 10);
    for left in (0..10).rev() {
        let _: () = command(&redis.admin().await, "SCRIPT", &["FLUSH"]).await;
        assert_eq!(spend(&worker, b, 1).await, Ok((true, left)));
    }
    assert_eq!(session(&store, None).await, first);
}

#[tokio::test]
async fn daemon_restart_keeps_levels_but_drops_leases() {
    let redis = Redis::start(&[]).await;
    let (store, first) = full_store(&redis.config()).await;
    let b = bucket(1, 0, 10);
    assert_eq!(spend(&store, b, 4).await, Ok((true, 6)));
    let deadline = store.prepare(Vec::new()).await.unwrap().0 + Micros::seconds(60);
    let (granted, burst) = (Tokens::whole(20), Tokens::whole(20));
    let lease = Lease {
        seq: 9,
        push: 0,
        granted,
        burst,
        rate: Rate::ZERO,
        end: LeaseEnd::At(deadline),
        ..Lease::default()
    };
    let install = Install { bucket: b.id, shape: b.shape, initial: AbsentBucket::Full, lease, permits: None };
    assert_eq!(store.install(vec![install]).await.unwrap(), [Tokens::whole(26)]);
    close(&store).await;
    assert_eq!(spend(&store, b, 1).await, Err(StoreError::Unavailable));

    let store = redis.store();
    let second = session(&store, None).await;
    assert!(second.kept && second.nonce != first.nonce);
    assert_eq!(store.mark_full(second).await, Err(StoreError::Fenced));
    assert!(store.dataset_origin().full, "the mark survives the restart");
    assert_eq!(spend(&store, b, 0).await, Ok((true, 10)), "the leased tokens are gone");
    let lease = Lease { seq: 1, granted: Tokens::whole(1), ..lease };
    let install = Install { lease, ..install };
    assert_eq!(store.install(vec![install]).await.unwrap(), [Tokens::whole(11)], "its seq starts over");
}

#[tokio::test]
async fn a_second_daemon_takes_over_and_the_first_yields() {
    let redis = Redis::start(&[]).await;
    let (old, first) = full_store(&redis.config()).await;
    let old_worker = worker(&old).await;
    let b = bucket(1, 0, 10);
    assert_eq!(spend(&old_worker, b, 1).await, Ok((true, 9)));
    let new = redis.store();
    let second = session(&new, None).await;
    assert!(second.kept);
    // Which error it is depends on whether a heartbeat has found out first.
    spend(&old_worker, b, 1).await.unwrap_err();
    detached(&old).await;
    // Longer than the 5 s after which a silent daemon counts as gone.
    let end = new.now() + Micros::seconds(6);
    until("the time passes", || async {
        assert_eq!(spend(&new, b, 0).await, Ok((true, 9)), "the second daemon keeps the session");
        assert!(old.session().borrow().session().is_none());
        new.now() > end
    })
    .await;
    close(&new).await;
    let third = session(&old, Some(first)).await;
    assert!(third.kept);
    assert_eq!(spend_retrying(&old_worker, b, 1).await, (true, 8));
}

#[tokio::test]
async fn a_demoted_primary_that_has_copied_another_server_has_lost_its_data() {
    let (redis, other) = (Redis::start(&[]).await, Redis::start(&["--repl-diskless-sync-delay", "0"]).await);
    let (store, first) = full_store(&redis.config()).await;
    let worker = worker(&store).await;
    let b = bucket(1, 0, 10);
    assert_eq!(spend(&worker, b, 1).await, Ok((true, 9)));
    let admin = redis.admin().await;
    let _: () = command(&admin, "REPLICAOF", &["127.0.0.1", &other.port.to_string()]).await;
    let why = detached(&store).await;
    until("health reports the cause", || async {
        store.health().down.is_some_and(|why| why.contains("replica"))
    })
    .await;
    assert!(!why.is_empty());
    assert!(spend(&worker, b, 1).await.is_err());
    until("it has copied the other", || async { command_once(&redis, "DBSIZE", &[]).await == Some(0) }).await;
    until("it is promoted", || async {
        command_once::<()>(&redis, "REPLICAOF", &["NO", "ONE"]).await.is_some()
    })
    .await;
    let second = session(&store, Some(first)).await;
    assert!(!second.kept);
    assert_eq!(spend_retrying(&worker, b, 1).await, (false, 0));
}

#[tokio::test]
async fn a_lost_connection_alone_changes_nothing() {
    let redis = Redis::start(&[]).await;
    let (store, first) = full_store(&redis.config()).await;
    let worker = worker(&store).await;
    let b = bucket(1, 0, 10);
    assert_eq!(spend(&worker, b, 1).await, Ok((true, 9)));
    let _: i64 = command(&redis.admin().await, "CLIENT", &["KILL", "TYPE", "normal", "SKIPME", "yes"]).await;
    assert_eq!(spend_retrying(&worker, b, 1).await, (true, 8));
    assert_eq!(session(&store, None).await, first);
}

#[tokio::test]
async fn every_key_expires() {
    let redis = Redis::start(&[]).await;
    let (store, _) = full_store(&redis.config()).await;
    for id in 0..20 {
        let b = bucket(id, i64::from(id % 3), 10_000);
        assert!(spend(&store, b, 4_000).await.unwrap().0);
    }
    let admin = redis.admin().await;
    let keys: Vec<String> = command(&admin, "KEYS", &["*"]).await;
    assert_eq!(keys.len(), 23, "the buckets, the meta key, the term and the numbers: {keys:?}");
    for key in keys {
        assert!(key.starts_with("q2:prod:us-east:"), "{key}");
        let left: i64 = admin.pttl(&key).await.unwrap();
        assert!(left > 0, "{key} has no TTL");
    }
}

#[tokio::test]
async fn requests_share_calls() {
    let redis = Redis::start(&[]).await;
    let (store, _) = full_store(&redis.config()).await;
    let worker = worker(&store).await;
    let admin = redis.admin().await;
    let _: () = command(&admin, "CONFIG", &["RESETSTAT"]).await;
    let b = bucket(1, 0, 1_000);
    let requests = (0..2_000).map(|_| spend(&worker, b, 1));
    let answers = futures::future::join_all(requests).await;
    let allowed = answers.iter().filter(|answer| matches!(answer, Ok((true, _)))).count();
    assert_eq!(allowed, 1_000, "exactly the capacity is admitted");
    let calls = script_calls(&admin).await;
    assert!(calls < 100, "{calls} calls for 2000 requests");
}

#[tokio::test]
async fn workers_on_their_own_runtimes_share_buckets() {
    let redis = Redis::start(&[]).await;
    let (store, _) = full_store(&redis.config()).await;
    let b = bucket(1, 0, 500);
    let threads: Vec<_> = (0..3)
        .map(|_| {
            let store = AnyStore::Redis(store.clone());
            std::thread::spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
                runtime.block_on(async {
                    let worker = store.worker();
                    until("connected", || async { spend(&worker, b, 0).await.is_ok() }).await;
                    let mut allowed = 0;
                    for _ in 0..300 {
                        allowed += u32::from(spend(&worker, b, 1).await.unwrap().0);
                    }
                    allowed
                })
            })
        })
        .collect();
    let all = tokio::task::spawn_blocking(|| threads.into_iter().map(|t| t.join().unwrap()).sum::<u32>());
    assert_eq!(all.await.unwrap(), 500);
}

#[tokio::test]
async fn health_reports_eviction_and_out_of_memory() {
    let redis = Redis::start(&["--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru"]).await;
    let (store, first) = full_store(&redis.config()).await;
    assert!(store.health().evicts.is_some_and(|why| why.contains("allkeys-lru")));
    let admin = redis.admin().await;
    let _: () = command(&admin, "CONFIG", &["SET", "maxmemory-policy", "noeviction"]).await;
    let _: () = command(&admin, "CONFIG", &["SET", "maxmemory", "1"]).await;
    let b = bucket(1, 0, 10);
    assert_eq!(spend(&store, b, 1).await, Err(StoreError::Unavailable));
    let reports_oom = || store.health().down.is_some_and(|why| why.contains("OOM"));
    until("health reports the cause", || async { reports_oom() }).await;
    let calls = script_calls(&admin).await;
    until("ten more heartbeats have run", || async {
        assert!(store.health().down.is_some(), "successful reads must not clear the report");
        script_calls(&admin).await >= calls + 10 && reports_oom()
    })
    .await;
    let _: () = command(&admin, "CONFIG", &["SET", "maxmemory", "0"]).await;
    assert_eq!(spend_retrying(&store, b, 1).await, (true, 9));
    assert_eq!(session(&store, None).await, first);
    healthy(&store).await;
}

#[tokio::test]
async fn wrong_password_is_reported_but_not_revealed() {
    let redis = Redis::start(&["--requirepass", "right-one"]).await;
    let with = |password: &str| RedisConfig {
        url: format!("redis://:{password}@127.0.0.1:{}", redis.port),
        ..redis.config()
    };
    let config = with("wrong-one");
    assert!(!format!("{config:?}").contains("wrong-one"));
    let store = RedisStore::connect(&config).unwrap();
    until("health reports the cause", || async {
        store.health().down.is_some_and(|why| why.contains("WRONGPASS"))
    })
    .await;
    assert!(!store.health().down.unwrap().contains("wrong-one"));
    let store = RedisStore::connect(&with("right-one")).unwrap();
    session(&store, None).await;
}

#[tokio::test]
async fn invalid_configuration_is_refused() {
    let redis = Redis::absent();
    let refused = |config: RedisConfig| RedisStore::connect(&config).err().unwrap();
    let url = |url: &str| refused(RedisConfig { url: url.to_owned(), ..redis.config() });
    assert!(
        matches!(url("redis-sentinel://a:1"), RedisConfigError::Url(why) if why.contains("sentinelServiceName"))
    );
    assert!(matches!(url("redis-cluster://a:1/7"), RedisConfigError::Url(_)));
    assert!(matches!(url("http://user:secret@a"), RedisConfigError::Url(why) if !why.contains("secret")));
    let name = refused(RedisConfig { region: "a:b".to_owned(), ..redis.config() });
    assert!(name.to_string().contains("a:b"));
    let timeout = refused(RedisConfig { timeout: Duration::ZERO, ..redis.config() });
    assert_eq!(timeout, RedisConfigError::Timeout);
}
