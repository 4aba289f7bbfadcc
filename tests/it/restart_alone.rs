//! A member that restarts without a quorum decides from its disk and its Redis.

use crate::support::client::Api;
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::Daemon;
use crate::support::{HANG, eventually, hold};
use crate::trouble::observe::{command, degraded};

/// Each region has a reserve or share of 10, and of 30 on the plan `pro`.
const POLICIES: &str = "
policies:
  - { name: rate, domain: rate, match: [{ key: k }], limit: { rate: 1/d, burst: 100 }, mode: strict, reserve: 30% }
  - { name: quota, domain: quota, match: [{ key: k }], limit: { quota: 100, per: year }, mode: strict, reserve: 30% }
  - { name: split, domain: split, match: [{ key: k }], limit: { quota: 30, per: year }, mode: split }
  - { name: plan, domain: plan, match: [{ key: k }], limit: { quota: 100, per: year }, mode: strict, reserve: 30%,
      customer_key: k, plans: { pro: { quota: 300 } }, usage: { keep: 30d } }
  - { name: short, domain: short, match: [{ key: k }], limit: { quota: 100, per: 2s }, mode: strict, reserve: 30% }
  - { name: open, domain: open, match: [{ key: k }], limit: { quota: 100, per: year }, mode: split,
      on_store_failure: allow }
";
const LASTING: [&str; 4] = ["rate", "quota", "split", "plan"];

/// Takes single tokens until one is denied, and returns how many passed.
async fn exhaust(api: &Api, domain: &str, key: &str) -> u32 {
    for admitted in 0..400 {
        let answer = api.check(domain, &[("k", key)], 1).await;
        if answer.status != 200 {
            assert_eq!(answer.status, 429, "{domain}: {}", answer.text);
            return admitted;
        }
    }
    panic!("{domain} has no limit");
}

async fn passes(daemon: &Daemon, domain: &str, key: &str, cost: i64) {
    eventually(&format!("{domain} admits {cost}"), HANG, || async {
        daemon.admin().get("/readyz").await?;
        let answer = daemon.api().fresh().check(domain, &[("k", key)], cost).await;
        hold(answer.status == 200, || answer.text)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_spends_what_it_holds_and_no_more() {
    let plan = Plan { policies: POLICIES.into(), env: Plan::patient(), ..Plan::default() };
    let mut cluster = Cluster::start(plan).await;
    let (code, told) = command(&cluster.daemons[0], &["customers", "set", "acme", "--plan", "pro"]).await;
    assert_eq!(code, Some(0), "{told}");
    cluster.cut_off(0);
    let daemon = &mut cluster.daemons[0];
    degraded(daemon, "quorum", "no quorum").await;
    for domain in LASTING {
        passes(daemon, domain, "known", 4).await;
    }

    daemon.kill();
    daemon.spawn();
    daemon.ready().await;
    degraded(daemon, "quorum", "no quorum").await;
    let api = daemon.api().fresh();
    for domain in LASTING {
        let admitted = [exhaust(&api, domain, "known").await, exhaust(&api, domain, "new").await];
        assert_eq!(admitted, [6, 10], "{domain}");
    }
    assert_eq!(exhaust(&api, "plan", "acme").await, 30);
    // Windows go on turning.
    for _ in 0..2 {
        passes(daemon, "short", "known", 10).await;
    }

    assert!(daemon.stop().await.success());
    cluster.redis[0].freeze();
    daemon.spawn();
    passes(daemon, "open", "known", 1).await;
    cluster.redis[0].thaw();
    daemon.ready().await;
    assert_eq!(exhaust(&daemon.api().fresh(), "quota", "known").await, 0);

    cluster.heal(0);
    passes(&cluster.daemons[0], "quota", "known", 70).await;
    let mut rest = 0;
    for api in cluster.apis() {
        rest += exhaust(&api.fresh(), "quota", "known").await;
    }
    assert!(rest <= 20, "{rest} more than 80 of 100");
}
