//! Callers cannot tell a replica from its member, and operators can.

use super::fixture::{DEADLINE, answers, check, decided, exhaust, metric, not_ready, post, replica_of};
use crate::support::client::{Grpc, descriptor, rls_request};
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, Settings};
use crate::support::load::{History, LoadSpec, Steady};
use crate::support::patience::with_lease;
use crate::support::redis::Redis;
use crate::support::{HANG, eventually, hold};
use crate::trouble::observe::command;
use serde_json::json;
use std::time::Duration;

/// Each region has 30 of a `split` limit, and nothing refills.
const POLICIES: &str = "
policies:
  - { name: bucket, domain: bucket, match: [{ key: k }], limit: { rate: 3/d, burst: 90 }, mode: split }
  - { name: year, domain: year, match: [{ key: k }], limit: { quota: 90, per: year }, mode: split }
  - { name: log, domain: log, match: [{ key: k }], mode: split,
      limit: { quota: 90, per: day, algorithm: sliding_log } }
  - { name: window, domain: window, match: [{ key: k }], mode: split,
      limit: { quota: 90, per: 366d, algorithm: sliding_window } }
  - { name: strict, domain: strict, match: [{ key: k }], limit: { rate: 1/d, burst: 600 }, mode: strict, wait: 5s }
  - { name: plan, domain: plan, match: [{ key: k }], limit: { quota: 600, per: year }, mode: strict, wait: 5s }
  - { name: jobs, domain: jobs, match: [{ key: k }], limit: { concurrent: 9, ttl: 300s }, mode: strict, wait: 5s }
  - { name: busy, domain: busy, match: [{ key: k }], limit: { rate: 3000/s, burst: 3000 }, mode: split }
";
const FORWARD_AUTH: &str = "forward_auth: { domain: bucket, attributes: { k: 'header:x-k' } }\n";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_serve_every_kind_of_limit_from_the_buckets_of_their_member() {
    let plan = Plan {
        policies: POLICIES.into(),
        rtt: Duration::from_millis(20),
        env: Plan::patient(),
        ..Plan::default()
    };
    let cluster = Cluster::start_with(plan, FORWARD_AUTH).await;
    let member = &cluster.daemons[0];
    let (one, mut two, far) =
        tokio::join!(replica_of(member), replica_of(member), replica_of(&cluster.daemons[1]));
    assert!(!one.data_dir().exists(), "a replica writes nothing");

    for domain in ["bucket", "year", "log", "window"] {
        assert_eq!(exhaust(&[&one, &two, member], domain, "all").await, 30, "{domain}");
        assert_eq!(check(&one, domain, "all", -2).await.status, 200);
        answers(&two, (domain, "all", 2), 200).await;
        assert_eq!(exhaust(&[&one], domain, "all").await, 0, "{domain}");
    }
    // A report beyond what is open counts once.
    for (daemon, key) in [(&one, "a"), (member, "b")] {
        answers(&two, ("year", key, 12), 200).await;
        assert_eq!(post(daemon, "/v1/report", "year", key, 7).await.status, 200);
        assert_eq!(exhaust(&[&two], "year", key).await, 11);
        let key = &format!("owes-{key}");
        assert_eq!(post(daemon, "/v1/report", "year", key, 45).await.status, 200);
        assert_eq!(check(daemon, "year", key, 0).await.status, 429, "a first report leaves its debt");
    }
    leases_and_debts(&one, &two, &far).await;
    permits(&one, &two).await;

    let forwarded = one.api().get_with("/v1/forward-auth", &[("x-k", "all")]).await.unwrap();
    assert_eq!(forwarded.status, 429);
    let request = rls_request("bucket", vec![descriptor(&[("k", "grpc")])]);
    let answer = Grpc::connect(&two.grpc_url()).await.ask(request).await.unwrap();
    assert_eq!(answer.statuses[0].limit_remaining, 29);

    what_operators_see(&cluster, &one).await;
    assert!(two.stop().await.success());
    metric(member, "quorate_replicas", |count| count == 1.0).await;

    let mut settings = member.replica_settings();
    settings.more.push_str("redact: [k]\n");
    let mut other = Daemon::down(settings);
    other.spawn();
    not_ready(&other, "`redact`").await;
    assert_eq!(check(&other, "bucket", "all", 1).await.status, 503, "it would use a second bucket");
}

/// A member that took each pause between reports for the end of a spike would return its lease all the time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn steady_demand_on_one_replica_keeps_its_lease() {
    let policies = "policies: [{ name: p, domain: p, match: [{ key: k }], limit: { rate: 1000/s, burst: 100 }, mode: strict }]";
    let redis = Redis::start().await;
    let member = Daemon::start(Settings::alone(&redis.url(), policies)).await;
    let (replica, history) = (replica_of(&member).await, History::default());
    let _load = Steady::start(&LoadSpec::new("p", "p", &[("k", "7")]), &[replica.api()], &[300], &history);
    eventually("900 requests in a row pass", DEADLINE, || async {
        let passed = history.events().iter().rev().take_while(|event| event.status == 200).count();
        hold(passed >= 900, || history.by_second("p"))
    })
    .await;
}

async fn leases_and_debts(one: &Daemon, two: &Daemon, far: &Daemon) {
    for domain in ["strict", "plan"] {
        // Far more than the reserve, so each request waits for a lease.
        for daemon in [one, two] {
            let answer = decided(daemon, domain, "7", 200).await;
            assert_eq!(answer.status, 200, "{}", answer.text);
        }
        eventually("another region's replica knows what remains", HANG, || async {
            let remaining = check(far, domain, "7", 0).await.remaining();
            hold(remaining <= 200, || remaining.to_string())
        })
        .await;
        assert_eq!(check(far, domain, "7", 300).await.status, 429);
        assert_eq!(post(one, "/v1/report", domain, "debt", 900).await.status, 200);
        answers(far, (domain, "debt", 0), 429).await;
        assert_eq!(check(two, domain, "debt", -900).await.status, 200);
        answers(far, (domain, "debt", 1), 200).await;
    }
}

async fn permits(one: &Daemon, two: &Daemon) {
    let held = with_lease(|| post(one, "/v1/acquire", "jobs", "7", 6)).await;
    assert_eq!(held.status, 200, "{}", held.text);
    let handle = json!({ "lease": held.json()["lease"] });
    assert_eq!(post(two, "/v1/acquire", "jobs", "7", 6).await.status, 429);
    for path in ["/v1/renew", "/v1/release"] {
        let answer = two.api().post(path, &handle).await.unwrap();
        assert!(answer.status < 300, "{path}: {}", answer.text);
    }
    assert_eq!(with_lease(|| post(two, "/v1/acquire", "jobs", "7", 6)).await.status, 200);
}

async fn what_operators_see(cluster: &Cluster, replica: &Daemon) {
    let member = &cluster.daemons[0];
    let refused = replica.admin().put_yaml("/v1/policies", POLICIES).await.unwrap();
    assert_eq!(refused.status, 421);
    assert!(refused.text.contains(&member.admin().url()), "{}", refused.text);

    let _load = Steady::start(
        &LoadSpec::new("busy", "busy", &[("k", "7")]),
        &[replica.api()],
        &[50],
        &History::default(),
    );
    eventually("another region sees the replicas and their traffic", HANG, || async {
        let state = cluster.daemons[2].state().await?;
        let (said, traffic) = (&state["regions"]["ap-south"]["said"], &state["traffic"]["busy"]["regions"]);
        let admitted = traffic["ap-south"]["admitted"].as_u64().unwrap_or(0);
        hold(said["replicas_ready"] == 2 && (40_000..60_000).contains(&admitted), || {
            format!("{said} {traffic}")
        })
    })
    .await;
    eventually("the member's status lists them", HANG, || async {
        let (_, status) = command(member, &["status"]).await;
        hold(status.contains("2 of 2 ready") && status.matches("requests/s").count() == 2, || status)
    })
    .await;
    metric(member, "quorate_replica_decisions_total", |count| count > 0.0).await;
    metric(replica, "quorate_replica", |is| is == 1.0).await;
    assert!(!replica.admin().get("/metrics").await.unwrap().text.contains("quorate_raft_"));
}
