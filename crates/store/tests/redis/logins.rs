//! A login that changes while connections are open.

use crate::sentinel::Sentinel;
use crate::support::*;
use fred::prelude::*;
use quorate_store::link::{Mailbox, ReplicaLink};
use quorate_store::redis::{RedisConfig, RedisStore};
use quorate_testing::{HANG, eventually};
use std::sync::{Arc, Mutex};

/// Returns the configuration, and what stands for its file.
fn with_source(redis: &Redis, url: String) -> (RedisConfig, Arc<Mutex<String>>) {
    let file = Arc::new(Mutex::new(url.clone()));
    let read = Arc::clone(&file);
    let url_source = Arc::new(move || Ok(read.lock().unwrap().clone()));
    (RedisConfig { url, url_source: Some(url_source), ..redis.config() }, file)
}

async fn add_user(admin: &Client, name: &str) {
    let _: () =
        command(admin, "ACL", &["SETUSER", name, "on", &format!(">{name}-word"), "~*", "+@all"]).await;
}

/// The ids of the connections that are logged in as `user`.
async fn connections(admin: &Client, user: &str) -> Vec<String> {
    let list: String = command(admin, "CLIENT", &["LIST"]).await;
    let own = list.lines().filter(|line| line.split(' ').any(|field| field == format!("user={user}")));
    own.map(|line| line.split(' ').next().unwrap().to_owned()).collect()
}

async fn move_to(admin: &Client, user: &str, ids: &[String]) {
    until("the same connections have the new login", || async { connections(admin, user).await == ids })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_open_connection_takes_a_new_login() {
    let redis = Redis::start(&[]).await;
    let sentinel = Sentinel::watch(redis.port, 1, "");
    let server = ServerConfig::new_centralized("127.0.0.1", sentinel.port);
    let sentinel_client =
        || Client::new(Config { server: server.clone(), ..Config::default() }, None, None, None);
    until("the Sentinel answers", || async { sentinel_client().init().await.is_ok() }).await;
    let admins = [redis.admin().await, sentinel_client()];
    admins[1].init().await.unwrap();
    for admin in &admins {
        add_user(admin, "old").await;
        add_user(admin, "new").await;
    }
    let url = |user: &str| {
        let query = format!("sentinelServiceName=main&sentinelUsername={user}&sentinelPassword={user}-word");
        format!("redis-sentinel://{user}:{user}-word@127.0.0.1:{}?{query}", sentinel.port)
    };
    let (config, file) = with_source(&redis, url("old"));
    let (store, first) = full_store(&config).await;
    let (worker, mail) = (worker(&store).await, store.clone());
    let mailbox = tokio::spawn(async move { while mail.receive(Mailbox::Member).await.is_ok() {} });
    let standby = tokio::sync::Mutex::new(RedisStore::watch_owner(&config, None).unwrap());
    eventually("the standby connects", HANG, || async { standby.lock().await.look().await }).await;
    // Those of the control task, the worker, the mailbox and the standby; and the control task's Sentinel.
    until("all are connected", || async {
        (connections(&admins[0], "old").await.len(), connections(&admins[1], "old").await.len()) == (4, 1)
    })
    .await;
    let open = [connections(&admins[0], "old").await, connections(&admins[1], "old").await];

    *file.lock().unwrap() = url("new");
    for (admin, ids) in admins.iter().zip(&open) {
        move_to(admin, "new", ids).await;
        // This closes the user's connections, as a service does when a token expires.
        let _: i64 = command(admin, "ACL", &["DELUSER", "old"]).await;
    }
    assert_eq!(spend(&worker, bucket(1, 0, 10), 4).await, Ok((true, 6)));
    assert!(standby.lock().await.look().await.unwrap().owner.is_some() && !mailbox.is_finished());
    assert_eq!(store.session().borrow().session(), Some(first));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_former_login_serves_until_redis_accepts_the_new_one() {
    let redis = Redis::start(&[]).await;
    let admin = redis.admin().await;
    add_user(&admin, "old").await;
    let url = |user: &str| format!("redis://{user}:{user}-word@127.0.0.1:{}", redis.port);
    let (config, file) = with_source(&redis, url("old"));
    let (store, _) = full_store(&config).await;
    let early = worker(&store).await;
    let open = connections(&admin, "old").await;

    *file.lock().unwrap() = url("new");
    until("a refusal", || async { !command::<Vec<Value>>(&admin, "ACL", &["LOG"]).await.is_empty() }).await;
    let late = worker(&store).await;
    assert_eq!(spend(&early, bucket(1, 0, 10), 4).await, Ok((true, 6)));
    assert_eq!(spend(&late, bucket(1, 0, 10), 4).await, Ok((true, 2)));
    let all = connections(&admin, "old").await;
    assert!(all.starts_with(&open) && all.len() == open.len() + 1, "{open:?}, then {all:?}");

    add_user(&admin, "new").await;
    move_to(&admin, "new", &all).await;
}
