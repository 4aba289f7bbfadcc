//! Replicas that lose their member, their Redis, its data or its clock.

use super::fixture::{DEADLINE, answers, check, exhaust, metric, not_ready, replica_of};
use crate::support::cluster::Plan;
use crate::support::daemon::{Daemon, Settings};
use crate::support::load::{History, LoadSpec, Steady, admits};
use crate::support::meter::Bound;
use crate::support::redis::Redis;
use crate::support::tools::file;
use crate::support::{eventually, hold};
use rustix::process::Signal;
use std::time::Duration;

const POLICIES: &str = "
policies:
  - { name: slow, domain: slow, match: [{ key: k }], limit: { rate: 10/h, burst: 10 }, mode: split }
  - { name: year, domain: year, match: [{ key: k }], limit: { quota: 100, per: year }, mode: split }
  - { name: fast, domain: fast, match: [{ key: k }], limit: { rate: 10/s, burst: 10 }, mode: split,
      on_store_failure: local }
";

fn settings(url: &str) -> Settings {
    Settings { env: Plan::patient(), ..Settings::alone(url, POLICIES) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn replicas_outlast_their_member_but_trust_neither_old_data_nor_a_stepped_clock() {
    let mut redis = Redis::start_with_clock(0).await;
    let mut member = Daemon::start(settings(&redis.url())).await;
    let mut one = replica_of(&member).await;
    answers(&one, ("year", "opened", 40), 200).await;
    redis.cli(&["SAVE"]).await;

    member.kill();
    metric(&one, "quorate_member_silence_seconds", |seconds| seconds > 4.0).await;
    let mut two = replica_of(&member).await;
    assert_eq!(exhaust(&[&one, &two], "slow", "7").await, 10);
    // A new replica spends an advance, or what the member has opened, and no more.
    for key in ["opened", "advance"] {
        assert_eq!(check(&two, "year", key, 10).await.status, 200);
        assert_eq!(check(&two, "year", key, 1).await.status, 503);
    }

    // An hour would refill the bucket. One replica sees the step, and the other starts after it.
    two.kill();
    redis.set_clock(3_600);
    two.spawn();
    for replica in [&one, &two] {
        not_ready(replica, "only it can tell").await;
        assert_eq!(check(replica, "slow", "7", 1).await.status, 503);
    }

    // Redis comes back with the full bucket and a valid gate.
    redis.kill();
    redis.set_clock(0);
    redis.up().await;
    not_ready(&one, "restarted or failed over").await;
    assert_eq!(check(&one, "slow", "7", 1).await.status, 503);

    member.spawn();
    tokio::join!(member.ready(), one.ready(), two.ready());
    assert_eq!(exhaust(&[&one, &two], "slow", "7").await, 0);
    assert_eq!(exhaust(&[&one, &two, &member], "year", "opened").await, 50);
    assert_eq!(exhaust(&[&member, &one, &two], "year", "advance").await, 90);

    // A local bucket would have a token after 100 ms.
    redis.kill();
    for _ in 0..5 {
        for daemon in [&member, &one] {
            assert_eq!(check(daemon, "fast", "7", 1).await.status, 503);
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_replica_on_a_replaced_primary_stops_before_the_new_one_refills() {
    let old = Redis::start_as(&["--repl-diskless-sync-delay", "0"]).await;
    let new = Redis::start_as(&["--replicaof", "127.0.0.1", &old.address().port().to_string()]).await;
    eventually("Redis is replicated", DEADLINE, || async {
        let info = new.cli(&["INFO", "replication"]).await;
        hold(info.contains("master_link_status:up"), || info)
    })
    .await;
    let mut member = Daemon::start(settings(&old.url())).await;
    let left_behind = replica_of(&member).await;
    let (history, apis) = (History::default(), [member.api(), left_behind.api()]);
    let _load = Steady::start(&LoadSpec::new("all", "fast", &[("k", "7")]), &apis, &[15, 15], &history);

    // Only the member's disk tells it that there are replicas.
    member.kill();
    new.cli(&["REPLICAOF", "NO", "ONE"]).await;
    new.cli(&["FLUSHALL"]).await;
    let config = std::fs::read_to_string(member.config_file()).unwrap();
    std::fs::write(member.config_file(), config.replace(&old.url(), &new.url())).unwrap();
    member.spawn();
    member.ready().await;
    admits(&history, "all", 1, (10.., Duration::from_secs(2)), DEADLINE).await;
    not_ready(&left_behind, "away for over 30s").await;
    admits(&history, "all", 0, (25.., Duration::from_secs(3)), DEADLINE).await;
    assert_eq!(check(&left_behind, "fast", "other", 1).await.status, 503);
    Bound::per_second(10, 10).must_hold(&history.admitted("all"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn an_old_edition_is_shut_out_and_the_documented_rights_suffice() {
    let redis = Redis::start().await;
    let docs = file("docs/operating/redis.md");
    let line = docs.lines().find(|line| line.contains("ACL SETUSER quorate")).expect("the rights");
    let line = line.replace("CLUSTER", "test").replace("REGION", "solo");
    let more = ["+rpush", "+ltrim", "+lpop", "+blpop"];
    assert!(docs.contains(&more.join(" ")));
    for user in ["member", "replica"] {
        redis.cli(&line.replace("quorate", user).split_whitespace().collect::<Vec<_>>()).await;
    }
    let url = |user| format!("redis://{user}:PASSWORD@{}", redis.address());
    let member = Daemon::start(settings(&url("member"))).await;
    assert_eq!(exhaust(&[&member], "slow", "alone").await, 10);
    let refused = redis.cli(&["ACL", "LOG"]).await;
    assert!(more.iter().all(|right| !refused.contains(&right[1..])), "{refused}");
    let mut replica = Daemon::down(Settings { redis: Some(url("replica")), ..member.replica_settings() });
    replica.spawn();
    not_ready(&replica, "+rpush").await;
    for user in ["member", "replica"] {
        redis.cli(&[&["ACL", "SETUSER", user][..], &more].concat()).await;
    }
    replica.ready().await;
    answers(&replica, ("year", "7", 50), 200).await;

    // Without EXISTS the replica can still take, but cannot learn of a new edition.
    redis.cli(&["ACL", "SETUSER", "replica", "-exists"]).await;
    assert_eq!(check(&replica, "slow", "before", 10).await.status, 200);
    replica.signal(Signal::STOP);
    let applied =
        member.admin().put_yaml("/v1/policies", &POLICIES.replace("h, burst: 10", "h, burst: 2")).await;
    assert_eq!(applied.unwrap().status, 200);
    metric(&member, "quorate_policies_settled", |settled| settled == 0.0).await;
    metric(&member, "quorate_policies_settled", |settled| settled == 1.0).await;
    replica.signal(Signal::CONT);
    for _ in 0..10 {
        assert_eq!(check(&replica, "slow", "after", 10).await.status, 503);
    }
    redis.cli(&["ACL", "SETUSER", "replica", "+exists"]).await;
    assert_eq!(exhaust(&[&replica], "slow", "after").await, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_member_and_its_replicas_share_the_limit_on_new_buckets() {
    let redis = Redis::start().await;
    let more = "caller_limits: { new_buckets_per_second: 3 }\n".to_owned();
    let member = Daemon::start(Settings { more, ..settings(&redis.url()) }).await;
    let (one, two) = (replica_of(&member).await, replica_of(&member).await);
    metric(&member, "quorate_replicas_ready", |count| count == 2.0).await;

    // The region may create 30 buckets at once. Each daemon alone would allow at least 15.
    let (began, mut created) = (std::time::Instant::now(), 0);
    for (key, daemon) in (100..190).zip([&member, &one, &two].iter().cycle()) {
        created += u64::from(check(daemon, "slow", &key.to_string(), 1).await.status == 200);
    }
    assert!((5..=33 + 3 * began.elapsed().as_secs()).contains(&created), "{created}");
}
