//! The lifetimes of keys after a policy change.

use crate::cluster::Cluster;
use crate::suite::lower_a_rate;
use crate::support::*;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorate_store::AnyStore;
use quorate_store::redis::RedisConfig;

#[tokio::test]
async fn buckets_of_a_lowered_rate_outlast_their_former_lifetime() {
    let (redis, cluster) = tokio::join!(Redis::start(&[]), Cluster::start(0));
    expect_longer_lifetimes(&redis.config(), std::slice::from_ref(&redis)).await;
    expect_longer_lifetimes(&cluster.config(), &cluster.masters).await;
}

async fn expect_longer_lifetimes(config: &RedisConfig, servers: &[Redis]) {
    let buckets = lower_a_rate(&AnyStore::Redis(full_store(config).await.0)).await;
    let mut last_an_hour = vec![None; buckets.len()];
    for server in servers {
        let admin = server.admin().await;
        for key in command::<Vec<String>>(&admin, "KEYS", &["*"]).await {
            if let Some(at) = buckets.iter().position(|id| key.ends_with(&URL_SAFE_NO_PAD.encode(id.0))) {
                last_an_hour[at] = Some(command::<i64>(&admin, "TTL", &[&key]).await > 3_600);
            }
        }
    }
    assert_eq!(last_an_hour, [vec![Some(true); 50], vec![Some(false)]].concat());
}
