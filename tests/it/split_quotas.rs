//! `split` quotas after a loss of Redis' data and a change of regions, and the operator's way out.

use crate::members::region;
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, Settings, quorate};
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(60);
const POLICIES: &str = "
policies:
  - { name: plan, domain: api, match: [{ key: tenant }], limit: { quota: 1200, per: year }, mode: split }
";

/// Waits until a tenant has `left` tokens in the daemon's region.
async fn has_left(daemon: &Daemon, tenant: &str, left: u64) {
    eventually(&format!("{tenant} has {left} left"), DEADLINE, || async {
        let answer = daemon.api().check("api", &[("tenant", tenant)], 0).await;
        hold(answer.status != 503 && answer.remaining() == left, || answer.text.clone())
    })
    .await;
}

async fn spends_exactly(daemon: &Daemon, tenant: &str, tokens: i64) {
    has_left(daemon, tenant, tokens.unsigned_abs()).await;
    for (cost, status) in [(tokens, 200), (1, 429)] {
        let answer = daemon.api().check("api", &[("tenant", tenant)], cost).await;
        assert_eq!(answer.status, status, "{tenant}, {cost}: {}", answer.text);
    }
}

async fn correct(member: &Daemon, command: &str) {
    let url = member.admin().url();
    let mut args = vec!["bucket"];
    args.extend(command.split(' ').chain(["--policy", "plan", "--reason", "test", "--admin", &url]));
    let output = quorate(&args).await;
    assert!(output.status.success(), "{output:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn an_operator_restores_a_quota_that_was_spent_before_redis_restarted() {
    let mut redis = Redis::start().await;
    let member = Daemon::start(Settings::alone(&redis.url(), POLICIES)).await;
    spends_exactly(&member, "a", 1_200).await;
    assert_eq!(member.api().check("api", &[("tenant", "b")], 300).await.status, 200);
    redis.kill();
    redis.up().await;
    has_left(&member, "b", 888).await;
    has_left(&member, "new", 1_200).await;
    has_left(&member, "a", 0).await;
    correct(&member, "reset tenant=a").await;
    spends_exactly(&member, "a", 1_200).await;

    let replica = Daemon::start(member.replica_settings()).await;
    has_left(&replica, "a", 0).await;
    redis.cli(&["FLUSHALL"]).await;
    // Until the member has noticed the loss, what it opens for a replica is lost too.
    has_left(&member, "a", 0).await;
    has_left(&replica, "new", 1_080).await;
    has_left(&replica, "a", 0).await;
    correct(&member, "set --left 500 tenant=a").await;
    spends_exactly(&replica, "a", 500).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn adding_a_region_keeps_the_accounts_and_a_correction_opens_its_share() {
    let mut cluster = Cluster::start(Plan { policies: POLICIES.into(), ..Plan::default() }).await;
    let too_much = cluster.apis()[0].check("api", &[("tenant", "a")], 401).await;
    assert_eq!((too_much.status, too_much.header("retry-after")), (429, None), "it can never pass here");

    let new = cluster.newcomer("ca-west").await;
    cluster.daemons[new].spawn();
    let url = cluster.daemons[new].peer_url();
    let told = region(&cluster.daemons[0].admin(), &["add", "ca-west", "--url", &url]).await;
    assert!(told.contains("next window"), "{told}");
    cluster.daemons[new].ready().await;

    cluster.redis[0].kill();
    cluster.redis[0].up().await;
    spends_exactly(&cluster.daemons[0], "never seen", 400).await;

    has_left(&cluster.daemons[new], "a", 0).await;
    correct(&cluster.daemons[1], "set --left 400 tenant=a").await;
    has_left(&cluster.daemons[new], "a", 100).await;
    assert_eq!(cluster.daemons[new].api().check("api", &[("tenant", "a")], 0).await.status, 200);
    for daemon in &cluster.daemons {
        spends_exactly(daemon, "a", 100).await;
    }
}
