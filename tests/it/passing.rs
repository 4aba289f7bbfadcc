//! Names that try a sliding limit once leave the store soon, and so lock no new one out.

use crate::replicas::fixture::{answers, check};
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use std::time::Duration;

const POLICIES: &str = "
x-all: &all { match: [{ key: k }], limit: { quota: 5, per: 2s, algorithm: sliding_log } }
policies:
  - { <<: *all, name: pooled, domain: pooled, mode: strict, reserve: 0%, wait: 5s }
  - { <<: *all, name: kept, domain: kept, mode: strict, reserve: 0%, wait: 5s, on_partition: keep }
  - { <<: *all, name: split, domain: split, mode: split }
";
const NAMES: usize = 20;
/// Counts the keys that last for over an hour.
const LASTING: &str = "local count = 0
for _, key in ipairs(redis.call('KEYS', '*')) do
  if redis.call('TTL', key) > 3600 then count = count + 1 end
end
return count";

async fn await_lasting_keys(redis: &Redis, expected: usize) {
    eventually(&format!("{expected} keys last"), Duration::from_secs(30), || async {
        let count = lasting_keys(redis).await;
        hold(count == expected, || count.to_string())
    })
    .await;
}

async fn lasting_keys(redis: &Redis) -> usize {
    redis.cli(&["EVAL", LASTING, "0"]).await.trim().parse().expect("a count")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn only_regular_tenants_and_those_with_keep_have_lasting_keys() {
    let redis = Redis::start().await;
    let daemon = Daemon::start(Settings::alone(&redis.url(), POLICIES)).await;
    answers(&daemon, ("kept", "once", 1), 200).await;
    for _ in 0..12 {
        answers(&daemon, ("pooled", "regular", 1), 200).await;
    }
    let before = lasting_keys(&redis).await;
    for name in 0..NAMES {
        for domain in ["pooled", "split"] {
            answers(&daemon, (domain, &name.to_string(), 1), 200).await;
        }
    }
    assert!(lasting_keys(&redis).await > before, "they have had leases");
    await_lasting_keys(&redis, before).await;
    assert_eq!(check(&daemon, "pooled", "0", 5).await.status, 200);
    assert_eq!(check(&daemon, "pooled", "0", 6).await.status, 429);
}

async fn an_embedded_store_makes_room(domain: &str, within_seconds: u64) {
    let more = "caller_limits: { buckets: 100 }\n".into();
    let daemon = Daemon::start(Settings { redis: None, more, ..Settings::alone("", POLICIES) }).await;
    let gets = async |reason: &str, within| {
        eventually(&format!("a new name gets {reason}"), Duration::from_secs(within), || async {
            let answer = check(&daemon, domain, &rand::random::<u64>().to_string(), 1).await;
            hold(answer.reason() == reason, || answer.text)
        })
        .await;
    };
    gets("ok", 30).await;
    // They come at once, before the daemon counts its buckets again.
    let (api, names) = (daemon.api(), Vec::from_iter((0..1_024).map(|name| name.to_string())));
    let entries: Vec<_> = names.iter().map(|name| [("k", name.as_str())]).collect();
    let descriptors: Vec<_> = entries.iter().map(|entry| &entry[..]).collect();
    futures::future::join_all(descriptors.chunks(64).map(|some| api.check_descriptors(domain, some, 1)))
        .await;
    gets("too_many_buckets", 30).await;
    gets("ok", within_seconds).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn split_names_leave_a_full_embedded_store() {
    an_embedded_store_makes_room("split", 40).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn pooled_names_leave_a_full_embedded_store() {
    an_embedded_store_makes_room("pooled", 150).await;
}
