//! `SENTINEL FAILOVER`, after which the old primary goes on answering for several seconds.

use crate::customers::fixture::{DEADLINE, check, spend, usage};
use crate::support::daemon::{Daemon, Settings};
use crate::support::sentinel::Watched;
use crate::support::{eventually, hold};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

const POLICIES: &str = "policies:
  - { name: plan, domain: plan, match: [{ key: customer }], customer_key: customer, mode: approximate, max_overshoot: 1%,
      limit: { quota: 900000, per: year }, usage: { keep: 1d }, on_store_failure: allow_and_count }";
const PER_SECOND: u32 = 10;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_replica_leaves_the_old_primary_with_its_member() {
    let (watched, bucket) = (Watched::start().await, ("plan", "acme"));
    let began = Instant::now();
    let member = Daemon::start(Settings::alone(&watched.url(), POLICIES)).await;
    // Daemons that asked the Sentinels only every ten seconds would leave after 20 s and after 25 s.
    sleep_until(began + Duration::from_secs(5)).await;
    let replica = Daemon::start(member.replica_settings()).await;
    spend(&replica.api(), bucket, 1).await;
    usage(&member.admin(), bucket, &[1]).await;

    sleep_until(began + Duration::from_secs(16)).await;
    watched.fail_over().await;
    let checks = 12 * PER_SECOND;
    for _ in 0..checks {
        let answer = check(&replica.api(), bucket, 1).await;
        assert_eq!(answer.status, 200, "{answer:?}");
        sleep(Duration::from_secs(1) / PER_SECOND).await;
    }
    watched.failed_over().await;
    assert!(!replica.log().contains("is Redis full"), "{}", replica.log());
    // The member's last second of reports is lost too.
    let billable = u64::from(1 + checks - 2 * PER_SECOND)..=u64::from(1 + checks);
    eventually("all but two seconds are billed", DEADLINE, || async {
        let answer = member.admin().get("/v1/usage?policy=plan").await?;
        let used = answer.json()["usage"][0]["used"].as_u64();
        hold(used.is_some_and(|used| billable.contains(&used)), || format!("{billable:?}: {}", answer.text))
    })
    .await;
}
