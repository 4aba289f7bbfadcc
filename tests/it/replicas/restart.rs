//! New callers that cost more than a reserve need a lease, also while their member restarts.

use super::fixture::{answers, check, metric, replica_of};
use crate::support::cluster::{Cluster, Plan};
use std::time::{Duration, Instant};
use tokio::time::sleep;

const POLICIES: &str = "
policies:
  - { name: small, domain: api, match: [{ key: k }], limit: { rate: 20/m, burst: 20 }, mode: strict, wait: 5s }
";
const WAIT: Duration = Duration::from_secs(5);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_stopping_leader_hands_over_and_new_callers_wait_for_its_return() {
    let mut cluster = Cluster::start(Plan { policies: POLICIES.into(), ..Plan::default() }).await;
    let leader = cluster.agreed_leader(WAIT * 12, &[0, 1, 2]).await;
    let member = &mut cluster.daemons[leader];
    let replica = replica_of(member).await;
    answers(&replica, ("api", "before", 2), 200).await;
    metric(member, "quorate_replicas_ready", |count| count == 1.0).await;

    let stopped = Instant::now();
    assert!(member.stop().await.success());
    // Long enough for the replica to find its member away.
    let restart = async {
        sleep(Duration::from_secs(4)).await;
        member.spawn();
        member.ready().await;
    };
    let callers = (0..9).map(async |caller| {
        sleep(Duration::from_millis(500 * caller)).await;
        let (sent, answer) = (Instant::now(), check(&replica, "api", &caller.to_string(), 2).await);
        println!("{caller}: {} after {:?}", answer.status, sent.elapsed());
        // Only a restart that outlasts `wait`, as on a slow machine, excuses a denial.
        let is_excused = stopped.elapsed() >= WAIT && answer.reason() == "no_lease";
        assert!(answer.status == 200 || is_excused, "{}", answer.text);
    });
    tokio::join!(restart, futures::future::join_all(callers));
    answers(&replica, ("api", "after", 2), 200).await;
    assert!(member.log().contains("handed leadership over"), "{}", member.log());

    // A member that cannot join must not make a waiting request retry in every round of its lease loop.
    cluster.cut_off(leader);
    let (member, redis) = (&mut cluster.daemons[leader], &cluster.redis[leader]);
    member.kill();
    member.spawn();
    metric(member, "quorate_replicas_ready", |count| count == 1.0).await;
    let began = Instant::now();
    redis.cli(&["CONFIG", "RESETSTAT"]).await;
    assert_eq!(check(&replica, "api", "alone", 2).await.reason(), "no_lease");
    let stats = redis.cli(&["INFO", "commandstats"]).await;
    let messages = stats.split("rpush:calls=").nth(1).and_then(|rest| rest.split(',').next()?.parse().ok());
    println!("{messages:?} messages");
    assert!(messages.is_some_and(|count: u64| count < 30 * (began.elapsed().as_secs() + 1)), "{stats}");
}
