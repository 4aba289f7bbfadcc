//! A Redis at `maxmemory`.

use crate::support::*;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::counted::{Allowance, CountAction, CountKind, PermitId};
use quorate_store::redis::RedisStore;
use quorate_store::{Charge, CountCharge, Store, StoreError, Take};

#[tokio::test]
async fn a_full_redis_releases_permits() {
    let redis = Redis::start(&[]).await;
    let (store, _) = full_store(&redis.config()).await;
    releases_pass_between_refused_requests(&redis, &store).await;
}

pub async fn releases_pass_between_refused_requests(redis: &Redis, store: &RedisStore) {
    let take = async |action: fn(PermitId) -> CountAction, id: u8| {
        let charge = CountCharge {
            bucket: BucketId([204; 16]),
            kind: CountKind::Permits,
            allowance: Allowance { limit: 3, span: Micros::seconds(600), ..Allowance::default() },
            cost: Tokens::whole(1),
            action: action(PermitId([id; 16])),
            enforce: true,
            debt_max: None,
        };
        store.take(Take::of([Charge::Count(charge)])).await.map(|taken| taken.allowed)
    };
    let (acquire, release) = (|id| take(CountAction::Acquire, id), |id| take(CountAction::Release, id));
    assert_eq!((acquire(1).await, acquire(2).await), (Ok(true), Ok(true)));
    let admin = redis.admin().await;
    let _: () = command(&admin, "CONFIG", &["SET", "maxmemory", "1"]).await;
    let is_full = || store.health().down.is_some_and(|why| why.contains("raise its `maxmemory`"));
    until("health says what to do", || async { is_full() }).await;
    let refused = || Err(StoreError::Unavailable);
    assert_eq!(
        tokio::join!(release(1), acquire(3), release(2), acquire(4)),
        (Ok(true), refused(), Ok(true), refused())
    );
    let _: () = command(&admin, "CONFIG", &["SET", "maxmemory", "0"]).await;
    for id in 5..=8 {
        assert_eq!(acquire(id).await, Ok(id < 8), "exactly three permits are free");
    }
}
