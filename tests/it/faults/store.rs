//! Redis failures and key expiry.

use super::fixture::{one_policy, region};
use crate::replicas::fixture::not_ready;
use crate::support::daemon::{Daemon, Settings};
use crate::support::load::{History, LoadSpec, Steady};
use crate::support::meter::Bound;
use crate::support::redis::Redis;
use crate::support::{HANG, eventually, hold};
use std::time::{Duration, Instant};

/// One policy for each value of `on_store_failure`.
const BY_FAILURE: &str = "
policies:
  - { name: deny, domain: deny, match: [ { key: tenant } ], limit: { rate: 1000/s, burst: 1000 }, mode: strict, on_store_failure: deny }
  - { name: allow, domain: allow, match: [ { key: tenant } ], limit: { rate: 1000/s, burst: 1000 }, mode: approximate, max_overshoot: 10%, on_store_failure: allow }
  - { name: local, domain: local, match: [ { key: tenant } ], limit: { rate: 1000/s, burst: 1000 }, mode: split, on_store_failure: local }
";

/// Checks that each policy of [`BY_FAILURE`] answers as configured.
async fn answers_by_failure(daemon: &Daemon, within: Duration) -> Result<(), String> {
    for (domain, status, reason) in
        [("deny", 503, "store_unavailable"), ("allow", 200, "store_unavailable"), ("local", 200, "")]
    {
        let sent = Instant::now();
        let answer = daemon.api().check(domain, &[("tenant", "7")], 1).await;
        hold(answer.status == status, || format!("{domain}: {} {}", answer.status, answer.text))?;
        hold(reason.is_empty() || answer.reason() == reason, || format!("{domain}: {}", answer.text))?;
        hold(sent.elapsed() <= within, || format!("{domain}: answered after {:?}", sent.elapsed()))?;
    }
    Ok(())
}

async fn serves_from_redis(daemon: &Daemon, deadline: Duration) {
    eventually("the daemon serves from Redis again", deadline, || async {
        for domain in ["deny", "allow", "local"] {
            let answer = daemon.api().check(domain, &[("tenant", "7")], 1).await;
            hold(answer.status == 200 && answer.reason() == "ok", || format!("{domain}: {}", answer.text))?;
        }
        Ok(())
    })
    .await;
}

#[tokio::test]
#[ignore = "long"]
async fn the_daemon_answers_in_time_while_redis_is_frozen_and_recovers() {
    let (redis, daemon) = region(BY_FAILURE, "").await;
    serves_from_redis(&daemon, Duration::from_secs(10)).await;
    redis.freeze();
    let in_time = || answers_by_failure(&daemon, Duration::from_millis(1_200));
    // `local` begins with an empty bucket.
    eventually("the freeze is answered as the policies say", Duration::from_secs(2), in_time).await;
    for _ in 0..10 {
        // The store's timeout of the tests is 500 ms: CI has two cores for everything.
        answers_by_failure(&daemon, Duration::from_millis(1_200))
            .await
            .expect("each answers as its policy says, in time");
    }
    redis.thaw();
    serves_from_redis(&daemon, Duration::from_secs(20)).await;
}

#[tokio::test]
async fn a_redis_outage_is_not_reported_as_an_exhausted_quota() {
    let (mut redis, daemon) = region(BY_FAILURE, "").await;
    serves_from_redis(&daemon, HANG).await;
    redis.kill();
    eventually("the outage is answered as the policies say", HANG, || answers_by_failure(&daemon, HANG))
        .await;
    let answer = daemon.api().check("deny", &[("tenant", "7")], 1).await;
    assert_eq!((answer.status, answer.reason().as_str()), (503, "store_unavailable"));
    assert!(answer.must_have("retry-after").parse::<u64>().expect("whole seconds") >= 1);
    not_ready(&daemon, "store: ").await;
    redis.up().await;
    serves_from_redis(&daemon, HANG).await;
}

#[tokio::test]
#[ignore = "long"]
async fn a_start_with_redis_down_waits_and_says_why() {
    let mut redis = Redis::down();
    let mut daemon = Daemon::down(Settings::alone(&redis.url(), BY_FAILURE));
    daemon.spawn();
    eventually("it lives, and tells what is missing", Duration::from_secs(15), || async {
        let alive = daemon.admin().get("/healthz").await?;
        hold(alive.status == 200, || format!("/healthz: {}", alive.status))?;
        let ready = daemon.admin().get("/readyz").await?;
        hold(ready.status == 503, || format!("/readyz: {}", ready.status))?;
        let only_redis = ready.text.to_lowercase().contains("redis") && !ready.text.contains("raft:");
        hold(only_redis, || ready.text.clone())
    })
    .await;
    let answer = daemon.api().check("deny", &[("tenant", "7")], 1).await;
    assert_eq!((answer.status, answer.must_have("retry-after")), (503, "1"), "{}", answer.text);
    redis.up().await;
    daemon.ready().await;
    serves_from_redis(&daemon, Duration::from_secs(10)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_demoted_primary_is_unavailable_until_promoted() {
    let (redis, daemon) = region(&one_policy("{ rate: 20/s, burst: 20 }", "mode: strict"), "").await;
    let (history, ask) = (History::default(), LoadSpec::new("all", "api", &[("tenant", "7")]));
    let _load = Steady::start(&ask, &[daemon.api()], &[60], &history);
    let recent = |status: u16| {
        let now = Instant::now();
        history.count("all", None, status, now.checked_sub(Duration::from_secs(1)).unwrap_or(now), now)
    };
    eventually("it admits", Duration::from_secs(10), || async {
        hold(recent(200) >= 10, || format!("{}", recent(200)))
    })
    .await;
    let nobody = crate::support::free_address().port().to_string();
    redis.cli(&["REPLICAOF", "127.0.0.1", &nobody]).await;
    let why = || format!("{:?}", history.statuses("all"));
    eventually("a replica is refused", Duration::from_secs(5), || async {
        hold(recent(503) >= 30 && recent(200) == 0, why)
    })
    .await;
    redis.cli(&["REPLICAOF", "NO", "ONE"]).await;
    eventually("it admits again", Duration::from_secs(30), || async { hold(recent(200) >= 10, why) }).await;
    Bound::per_second(20, 20).must_hold(&history.admitted("all"));
}

#[tokio::test]
#[ignore = "long"]
async fn every_key_expires_even_if_the_daemon_is_killed() {
    let (redis, mut daemon) = region(
        "
policies:
  - { name: strict, domain: strict, match: [ { key: tenant } ], limit: { rate: 10/m, burst: 3 }, mode: strict }
  - { name: split, domain: split, match: [ { key: tenant } ], limit: { rate: 10/m, burst: 3 }, mode: split }
  - { name: slow, domain: slow, match: [ { key: tenant } ], limit: { rate: 1/d, burst: 3 }, mode: split }
",
        "",
    )
    .await;
    let burst =
        futures::future::join_all(
            (0..150).map(|n| {
                let (api, tenant) = (daemon.api(), (n % 50).to_string());
                async move {
                    api.check(["strict", "split", "slow"][n % 3], &[("tenant", &tenant)], 2).await.status
                }
            }),
        );
    let statuses = burst.await;
    daemon.kill();
    assert!(statuses.iter().filter(|status| **status == 200).count() >= 50, "{statuses:?}");
    assert!(redis.keys().await.len() > 50, "there is a key for each bucket");
    let lasting = "local found = {} \
                   for _, key in ipairs(redis.call('KEYS', '*')) do \
                     if redis.call('PTTL', key) < 0 then found[#found + 1] = key end \
                   end return found";
    assert_eq!(redis.cli(&["EVAL", lasting, "0"]).await, "", "keys that never expire");
}
