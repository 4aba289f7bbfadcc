//! `on_partition: local` and `quorate fail-open`, on a member and its replica.

use super::fixture::{DEADLINE, answers, check, replica_of};
use crate::stores::Shards;
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::Daemon;
use crate::support::patience::hang_or;
use crate::support::sentinel::Watched;
use crate::support::{HANG, eventually, hold};
use crate::trouble::observe::{command, degraded};
use crate::trouble::prometheus::Prometheus;
use reqwest::Method;
use serde_json::json;
use std::time::Duration;

const LOCAL: &str = "
x-local: &local { match: [{ key: k }], mode: approximate, max_overshoot: 10%, on_partition: local }
x-sold: &sold { <<: *local, customer_key: k }
policies:
  - { <<: *local, name: rate, domain: rate, limit: { rate: 1/d, burst: 1000 } }
  - { <<: *local, name: year, domain: year, limit: { quota: 1000, per: year } }
  - { <<: *sold, name: tier, domain: tier, limit: { rate: 1/d, burst: 100 }, plans: { pro: { rate: 1/d, burst: 1000 } } }
  - { <<: *sold, name: plan, domain: plan, limit: { quota: 100, per: year }, plans: { pro: { quota: 1000 } },
      usage: { keep: 40d } }
  - { <<: *sold, name: credit, domain: credit, limit: { quota: 1000, per: never }, usage: { keep: 40d } }
";
const DOMAINS: [&str; 5] = ["rate", "year", "tier", "plan", "credit"];
const STRICT: &str = "
policies:
  - { name: rate, domain: rate, match: [{ key: k }], limit: { rate: 1/d, burst: 1000 }, mode: strict }
  - { name: year, domain: year, match: [{ key: k }], limit: { quota: 1000, per: year }, mode: strict }
  - { name: streams, domain: streams, match: [{ key: k }], limit: { concurrent: 30 }, mode: strict }
";
const TOKEN: &str = "0123456789abcdef";

fn plan(policies: &str) -> Plan {
    Plan {
        policies: policies.into(),
        rtt: Duration::from_millis(20),
        env: Plan::patient(),
        ..Plan::default()
    }
}

async fn with_customers(plan: Plan) -> Cluster {
    let cluster = Cluster::start(plan).await;
    let (pro, suspended) = (json!({ "plan": "pro" }), json!({ "plan": "pro", "suspended": true }));
    for (name, terms) in [("old", &pro), ("new", &pro), ("late", &pro), ("spent", &pro), ("out", &suspended)]
    {
        eventually(name, hang_or(DEADLINE), || async {
            let (admin, path) = (cluster.daemons[0].admin(), format!("/v1/customers/{name}"));
            let answer = admin.request(Method::PUT, &path, &terms.to_string(), &[]).await?;
            hold(answer.status == 200, || answer.text)
        })
        .await;
    }
    cluster
}

/// Spends 100 at a time from the daemons in turn, until one says `over_limit`. Returns what has passed.
async fn spend_all(daemons: &[&Daemon], domain: &str, key: &str) -> usize {
    for (passed, daemon) in daemons.iter().cycle().take(30).enumerate() {
        let answer = check(daemon, domain, key, 100).await;
        if answer.status != 200 {
            assert_eq!(answer.reason(), "over_limit", "{domain} {key} after {passed}: {}", answer.text);
            return passed * 100;
        }
    }
    panic!("{domain} does not limit {key}");
}

/// Waits until a check that costs nothing shows this field.
async fn shows(daemon: &Daemon, (domain, key): (&str, &str), field: &str, accepts: impl Fn(u64) -> bool) {
    eventually(&format!("{field} of {domain} {key}"), hang_or(DEADLINE), || async {
        let limit = check(daemon, domain, key, 0).await.limit();
        hold(limit[field].as_u64().is_some_and(&accepts), || limit.to_string())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_that_is_cut_off_gives_each_tenant_its_limit_once() {
    let mut cluster = with_customers(plan(LOCAL)).await;
    let replica = replica_of(&cluster.daemons[0]).await;
    for domain in DOMAINS {
        answers(&replica, (domain, "old", 300), 200).await;
    }
    answers(&cluster.daemons[1], ("plan", "spent", 950), 200).await;
    // Little also remains in a region that a stall has cut off before it has heard of that.
    for daemon in [&cluster.daemons[0], &replica] {
        shows(daemon, ("plan", "spent"), "used", |used| used == 950).await;
    }
    shows(&cluster.daemons[0], ("plan", "spent"), "remaining", |left| left <= 50).await;

    cluster.cut_off(0);
    answers(&cluster.daemons[0], ("rate", "noticed", 500), 200).await;
    answers(&replica, ("rate", "first", 500), 200).await;
    let both = [&replica, &cluster.daemons[0]];
    for domain in DOMAINS {
        assert_eq!(spend_all(&both, domain, "new").await, 1_000, "{domain}");
        assert_eq!(spend_all(&both, domain, "old").await, 700, "{domain}");
    }
    assert_eq!(spend_all(&both, "plan", "spent").await, 0);
    assert_eq!(check(&replica, "tier", "out", 1).await.reason(), "suspended");

    cluster.daemons[0].kill();
    for domain in DOMAINS {
        assert_eq!(spend_all(&[&replica], domain, "late").await, 1_000, "{domain}");
        assert_eq!(spend_all(&[&replica], domain, "new").await, 0, "{domain}");
    }

    cluster.heal(0);
    cluster.daemons[0].spawn();
    for key in ["old", "new", "late"] {
        shows(&cluster.daemons[1], ("plan", key), "used", |used| used == 1_000).await;
        for domain in DOMAINS {
            shows(&cluster.daemons[1], (domain, key), "remaining", |left| left < 100).await;
        }
    }
    answers(&cluster.daemons[1], ("rate", "first", 400), 200).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn without_a_majority_regions_on_sentinel_and_on_a_cluster_serve_too() {
    let (shards, watched) = (Shards::start().await, Watched::start().await);
    let cluster =
        with_customers(Plan { stores: [Some(shards.url()), Some(watched.url()), None], ..plan(LOCAL) }).await;
    let replicas = [replica_of(&cluster.daemons[0]).await, replica_of(&cluster.daemons[1]).await];
    (0..2).for_each(|region| cluster.cut_off(region));
    for (replica, member) in replicas.iter().zip(&cluster.daemons) {
        answers(member, ("rate", "noticed", 500), 200).await;
        answers(replica, ("rate", "first", 500), 200).await;
        for domain in DOMAINS {
            assert_eq!(spend_all(&[replica, member], domain, "new").await, 1_000, "{domain}");
        }
    }
    (0..2).for_each(|region| cluster.heal(region));
    shows(&cluster.daemons[2], ("plan", "new"), "used", |used| used == 2_000).await;
    answers(&cluster.daemons[2], ("plan", "new", 0), 429).await;
}

async fn fail_open(daemon: &Daemon, args: &[&str]) -> (Option<i32>, String) {
    command(daemon, &[&["fail-open", &daemon.token_flag().expect("a token")], args].concat()).await
}

/// Waits until a new tenant is denied for want of a lease.
async fn is_closed(daemon: &Daemon, domain: &str) {
    eventually("no_lease", hang_or(DEADLINE), || async {
        let answer = check(daemon, domain, &rand::random::<u64>().to_string(), 100).await;
        let is_soon = answer.header("retry-after").and_then(|s| s.parse().ok()).is_some_and(|s: u32| s <= 60);
        hold(answer.reason() == "no_lease" && is_soon, || answer.text.clone())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fail_open_needs_no_quorum_and_lasts_until_it_ends() {
    let mut cluster = Cluster::start_with(plan(STRICT), &format!("admin_token: {TOKEN}\n")).await;
    let (member, replica) = (&cluster.daemons[0], replica_of(&cluster.daemons[0]).await);
    (0..2).for_each(|region| cluster.cut_off(region));
    is_closed(&replica, "year").await;

    let order = ["--for", "1h", "--reason", "ticket 7"];
    let (code, told) = command(member, &[&["fail-open"], &order[..]].concat()).await;
    assert!(code == Some(2) && told.contains("token"), "{told}");
    for (policy, why) in [("streams", "cannot fail open"), ("typo", "no policy")] {
        let (code, told) = fail_open(member, &[&order[..], &["--policy", policy]].concat()).await;
        assert!(code == Some(2) && told.contains(why), "{told}");
    }
    let (code, told) = fail_open(member, &order).await;
    assert!(code == Some(0) && told.contains("not opened: streams"), "{told}");
    answers(&replica, ("rate", "first", 500), 200).await;
    for domain in ["rate", "year"] {
        assert_eq!(spend_all(&[&replica, member], domain, "new").await, 1_000, "{domain}");
    }

    cluster.daemons[0].kill();
    cluster.daemons[0].spawn();
    let member = &cluster.daemons[0];
    degraded(member, "fail_open", "ticket 7").await;
    answers(member, ("rate", "restarted", 500), 200).await;
    assert_eq!(fail_open(member, &["--end"]).await.0, Some(0));
    is_closed(&replica, "rate").await;

    let open_for =
        async |time| fail_open(member, &["--for", time, "--policy", "rate", "--reason", "one"]).await.0;
    assert_eq!(open_for("1h").await, Some(0));
    answers(member, ("rate", "one policy", 500), 200).await;
    // This order replaces the other, and runs out.
    assert_eq!(open_for("1s").await, Some(0));
    is_closed(member, "rate").await;

    (0..2).for_each(|region| cluster.heal(region));
    eventually("the audit trail", HANG, || async {
        let events = cluster.daemons[2].state().await?["events"].to_string();
        hold(events.matches("fail-open of").count() == 4 && events.contains("ticket 7"), || events.clone())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_standby_serves_without_a_majority_and_orders_pass_to_it_and_back() {
    let more = "
  - { name: kept, domain: kept, match: [{ key: k }], limit: { rate: 100/s, burst: 100 }, mode: strict, on_partition: keep }
  - { name: local, domain: local, match: [{ key: k }], customer_key: k, limit: { quota: 1000, per: year },
      mode: approximate, max_overshoot: 10%, on_partition: local }
";
    let mut cluster = Cluster::start(plan(&[STRICT, more].concat())).await;
    let member = &cluster.daemons[0];
    let (replica, mut standby) = (replica_of(member).await, Daemon::down(member.standby_settings()));
    standby.spawn();
    let add = ["region", "add", "ap-south-standby", "--url", &standby.peer_url(), "--standby"];
    eventually("the standby joins", DEADLINE, || async {
        let (code, told) = command(member, &add).await;
        hold(code == Some(0), || told)
    })
    .await;
    let order = ["fail-open", "--for", "1h", "--policy", "rate", "--reason", "ticket 7"];
    assert_eq!(command(member, &order).await.0, Some(0));
    // The member publishes once a second.
    tokio::time::sleep(Duration::from_secs(2)).await;

    cluster.daemons[0].kill();
    degraded(&standby, "fail_open", "ticket 7").await;
    answers(&replica, ("kept", "a", 10), 200).await;
    cluster.daemons[2].kill();
    tokio::time::sleep(super::keep::BEYOND_LIVENESS).await;
    assert_eq!(check(&replica, "kept", "a", 40).await.status, 200);
    for domain in ["rate", "local"] {
        assert_eq!(spend_all(&[&replica], domain, "new").await, 1_000, "{domain}");
    }
    is_closed(&replica, "year").await;

    assert_eq!(command(&standby, &["fail-open", "--end"]).await.0, Some(0));
    is_closed(&replica, "rate").await;
    cluster.daemons[0].spawn();
    eventually("the member drops the order on its disk", DEADLINE, || async {
        let answer = cluster.daemons[0].admin().get("/v1/fail-open").await?;
        hold(answer.json()["orders"] == json!([]), || answer.text)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn an_alert_reminds_of_an_order_to_fail_open() {
    let cluster = Cluster::start_with(plan(STRICT), &format!("admin_token: {TOKEN}\n")).await;
    let (member, prometheus) = (&cluster.daemons[0], Prometheus::start(&cluster.daemons).await);
    assert_eq!(fail_open(member, &["--for", "1h", "--reason", "ticket 7"]).await.0, Some(0));
    prometheus.fires(&["QuorateFailsOpen"]).await;
    assert_eq!(fail_open(member, &["--end"]).await.0, Some(0));
    prometheus.is_quiet(&["QuorateFailsOpen"]).await;
}
