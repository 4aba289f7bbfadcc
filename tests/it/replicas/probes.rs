//! `/readyz?serving`, which decides whether a pod stays in its Service.

use super::fixture::{DEADLINE, answers, check, not_ready, replica_of};
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use rustix::process::Signal;

const POLICIES: &str = "policies:
  - { name: open, domain: open, match: [ { key: k } ], limit: { rate: 100/s }, mode: approximate, max_overshoot: 10%, on_store_failure: allow }";

async fn probe(daemon: &Daemon) -> Result<bool, String> {
    Ok(daemon.admin().fresh().get("/readyz?serving").await?.status == 200)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_redis_daemons_serve_unless_they_start_or_drain() {
    let mut redis = Redis::start().await;
    let settings = Settings { more: "drain_wait: 5m\n".into(), ..Settings::alone(&redis.url(), POLICIES) };
    let member = Daemon::start(settings).await;
    let replica = replica_of(&member).await;
    answers(&replica, ("open", "a", 1), 200).await;

    redis.kill();
    let mut starting = Daemon::down(member.replica_settings());
    starting.spawn();
    not_ready(&starting, "store: ").await;
    assert_eq!(probe(&starting).await, Ok(false));
    for daemon in [&member, &replica] {
        not_ready(daemon, "store: ").await;
        assert_eq!(probe(daemon).await, Ok(true));
        assert_eq!(answers(daemon, ("open", "a", 1), 200).await.reason(), "store_unavailable");

        daemon.signal(Signal::TERM);
        not_ready(daemon, "shutting down").await;
        assert_eq!(probe(daemon).await, Ok(false));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_member_that_restarts_without_a_quorum_serves() {
    let mut cluster = Cluster::start(Plan { policies: POLICIES.into(), ..Plan::default() }).await;
    let replica = replica_of(&cluster.daemons[0]).await;
    answers(&replica, ("open", "a", 1), 200).await;
    cluster.daemons.iter_mut().for_each(Daemon::kill);
    cluster.daemons[0].spawn();
    eventually("the member serves", DEADLINE, || async {
        hold(probe(&cluster.daemons[0]).await?, || "not yet".to_owned())
    })
    .await;
    answers(&cluster.daemons[0], ("open", "a", 1), 200).await;
    assert_eq!(probe(&replica).await, Ok(true));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_member_that_starts_without_redis_serves() {
    let month = "{ name: month, domain: month, match: [ { key: k } ], limit: { quota: 90, per: month }, \
                 mode: approximate, on_store_failure: allow_and_count }";
    let mut redis = Redis::down();
    let mut member = Daemon::down(Settings::alone(&redis.url(), &format!("{POLICIES}\n  - {month}")));
    // In a new cluster, and then in one that has run.
    for _ in 0..2 {
        member.spawn();
        eventually("the member serves", DEADLINE, || async {
            hold(probe(&member).await?, || "not yet".to_owned())
        })
        .await;
        for domain in ["open", "month"] {
            let answer = check(&member, domain, "a", 1).await;
            assert_eq!((answer.status, answer.reason().as_str()), (200, "store_unavailable"));
        }
        not_ready(&member, "store: ").await;
        redis.up().await;
        member.ready().await;
        member.kill();
        redis.kill();
    }
}
