//! The oldest and newest Redis, and Valkey. `./tests/run all` installs them.

use crate::suite::suite;
use crate::support::*;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::counted::{Allowance, CountAction, CountKind, PermitId};
use quorate_store::redis::RedisStore;
use quorate_store::{AnyStore, Charge, CountCharge, Store, StoreError, Take};

#[tokio::test]
#[ignore = "long"]
async fn redis_6() {
    check("redis-6/bin/redis-server", "Redis 6.2.").await;
}

#[tokio::test]
#[ignore = "long"]
async fn redis_8() {
    check("redis-8/bin/redis-server", "Redis 8.").await;
}

#[tokio::test]
#[ignore = "long"]
async fn valkey() {
    check("valkey/bin/valkey-server", "Valkey 9.").await;
}

async fn check(program: &str, version: &str) {
    let mut redis = Redis::absent();
    redis.program = format!("{}/../../target/tools/{program}", env!("CARGO_MANIFEST_DIR"));
    redis.run().await;
    let store = redis.store();
    session(&store, None).await;
    let health = store.health();
    assert!(health.version.as_ref().is_some_and(|v| v.starts_with(version)), "{health:?}");
    assert_eq!((health.evicts, health.limitations), (None, Vec::new()));
    suite(&AnyStore::Redis(store.clone())).await;
    a_full_server_refuses_counted_limits(&redis, &store).await;
    crate::full::releases_pass_between_refused_requests(&redis, &store).await;
    a_brief_demotion_loses_nothing(&redis, &store).await;
    close(&store).await;
    let _: () = command(&redis.admin().await, "FLUSHALL", &[]).await;
    crate::maintenance::sends_again_exactly_once(redis).await;
}

async fn a_full_server_refuses_counted_limits(redis: &Redis, store: &RedisStore) {
    let admin = redis.admin().await;
    let acquire = CountAction::Acquire(PermitId([1; 16]));
    for (id, kind, action) in [(201, CountKind::Log, CountAction::Count), (202, CountKind::Permits, acquire)]
    {
        let allowance = Allowance { limit: 1, span: Micros::seconds(600), ..Allowance::default() };
        let (bucket, cost) = (BucketId([id; 16]), Tokens::whole(1));
        let take = Take::of([Charge::Count(CountCharge {
            bucket,
            kind,
            allowance,
            cost,
            action,
            enforce: true,
            debt_max: None,
        })]);
        let _: () = command(&admin, "CONFIG", &["SET", "maxmemory", "1"]).await;
        assert_eq!(store.take(take.clone()).await.err(), Some(StoreError::Unavailable), "{kind:?}");
        let _: () = command(&admin, "CONFIG", &["SET", "maxmemory", "0"]).await;
        assert!(store.take(take).await.unwrap().allowed, "the refused request took nothing");
    }
}

async fn a_brief_demotion_loses_nothing(redis: &Redis, store: &RedisStore) {
    let (admin, first, b) = (redis.admin().await, session(store, None).await, bucket(203, 0, 10));
    let _: () = command(&admin, "REPLICAOF", &["127.0.0.1", &free_port().to_string()]).await;
    assert!(spend(store, b, 1).await.is_err());
    assert!(spend(store, b, 0).await.is_err(), "after one refused write, the store does not even read");
    let _: () = command(&admin, "REPLICAOF", &["NO", "ONE"]).await;
    assert_eq!(spend_retrying(store, b, 1).await, (true, 9));
    assert_eq!(session(store, None).await, first);
}
