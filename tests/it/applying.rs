//! Applying what is in force changes nothing, and a dry run says whom a change would deny.

use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::support::{HANG, eventually, hold};
use crate::trail::{file, json_of, run};
use serde_json::{Value, json};

const PACE: &str =
    "{ name: pace, domain: api, match: [{ key: tenant }], limit: { rate: 1000/s }, mode: split }";
const DAILY: &str = "{ name: daily, domain: jobs, match: [{ key: tenant }], limit: { quota: 900, per: year }, mode: strict, wait: 5s }";
const SOLD: &str =
    "{ name: sold, domain: paid, match: [{ key: tenant }], customer_key: tenant, usage: { keep: 40d },
    limit: { quota: 100, per: year }, plans: { pro: { quota: 900 } }, mode: strict, wait: 5s }";

fn policies(each: &[&str]) -> String {
    format!("policies: [{}]\n", each.join(", "))
}

async fn cluster(each: &[&str]) -> Cluster {
    Cluster::start(Plan { policies: policies(each), ..Plan::default() }).await
}

async fn alone(each: &[&str]) -> (Redis, Daemon) {
    let redis = Redis::start().await;
    let settings = Settings { env: Plan::patient(), ..Settings::alone(&redis.url(), &policies(each)) };
    (redis, Daemon::start(settings).await)
}

async fn spend(daemon: &Daemon, domain: &str, tenant: &str, cost: i64) {
    assert_eq!(daemon.api().check(domain, &[("tenant", tenant)], cost).await.status, 200);
}

/// The last change of a dry run of these policies.
async fn dry_run(daemon: &Daemon, each: &[&str]) -> Value {
    let plan = json_of(daemon, &format!("policies apply {} --dry-run", file(daemon, &policies(each)))).await;
    plan["changes"].as_array().and_then(|all| all.last()).expect("a change").clone()
}

/// Waits until a dry run has these numbers of known tenants, denied ones, and ones that are denied now.
async fn impact(daemon: &Daemon, each: &[&str], expected: [u64; 3]) -> Value {
    eventually("the dry run knows the tenants", HANG, || async {
        let impact = dry_run(daemon, each).await["impact"].take();
        let found = ["tenants", "denied", "denied_before"].map(|key| impact[key].as_u64());
        hold(found == expected.map(Some), || impact.to_string()).map(|()| impact)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn applying_what_is_in_force_leaves_no_trace() {
    let mut cluster = cluster(&[PACE, DAILY]).await;
    // Its missing acknowledgements would soon make the cluster refuse versions.
    cluster.daemons[2].kill();
    let daemon = &cluster.daemons[0];
    let slower = PACE.replace("1000/s", "500/s");
    run(daemon, &format!("policies apply {}", file(daemon, &policies(&[&slower, DAILY]))), 0).await;
    let history = json_of(daemon, "policies history").await;

    let same = file(daemon, &format!("# In another order.\n{}", policies(&[DAILY, &slower])));
    for flags in ["", " --yes", " --max-at-stake 0", " --if-version 2"] {
        let (told, warnings) = run(daemon, &format!("policies apply {same}{flags}"), 0).await;
        let expected = "policies are in force: version 2; nothing is different, so nothing was changed\n";
        assert_eq!((&*told, &*warnings), (expected, ""));
    }
    let unchanged = json!({ "version": 2, "dry_run": false, "unchanged": true });
    assert_eq!(json_of(daemon, "policies rollback 2").await, unchanged);
    for round in 0..110 {
        let through = &cluster.daemons[round % 2];
        assert_eq!(json_of(through, &format!("policies apply {same}")).await, unchanged);
    }
    let dry = run(daemon, &format!("policies apply {same} --dry-run"), 0).await.0;
    assert_eq!(dry, "would stay version 2; nothing is different\n");
    assert_eq!(run(daemon, &format!("policies diff {same}"), 0).await.0, "");
    run(daemon, &format!("policies apply {same} --if-version 1"), 1).await;
    assert_eq!(json_of(daemon, "policies history").await, history);
    assert!(daemon.log().matches("audit: policy change").count() <= 1);

    // Without a majority, a member cannot tell whether it has missed a change.
    cluster.daemons[1].kill();
    run(&cluster.daemons[0], &format!("policies apply {same}"), 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn applying_what_is_in_force_is_quiet_while_customers_have_plans() {
    let (_redis, daemon) = alone(&[PACE, SOLD]).await;
    run(&daemon, "customers set acme --plan pro --limit sold=5 --until period-end", 0).await;
    let same = file(&daemon, &policies(&[PACE, SOLD]));
    let unchanged = json!({ "version": 1, "dry_run": false, "unchanged": true });
    assert_eq!(json_of(&daemon, &format!("policies apply {same}")).await, unchanged);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dry_run_replays_the_requests_of_all_regions() {
    let mut cluster = cluster(&[PACE]).await;
    let [here, there, _] = &cluster.daemons[..] else { unreachable!() };
    let hourly = PACE.replace("1000/s", "10/h");
    let change = dry_run(here, &[&hourly]).await;
    assert_eq!([&change["limit_before"], &change["limit_after"]], ["1000/s, burst 1000", "10/h, burst 10"]);
    let text = change["impact"]["text"].as_str().unwrap();
    assert!(text.starts_with("whom it would deny is not known: `pace` has had no requests"), "{text}");

    // Neither region alone sees more than the new limit.
    spend(here, "api", "both", 6).await;
    spend(there, "api", "both", 6).await;
    spend(there, "api", "modest", 9).await;
    assert_eq!(impact(here, &[&hourly], [2, 1, 0]).await["examples"], json!(["tenant=both"]));
    let next = file(here, &policies(&[&hourly]));
    for (command, code) in
        [(format!("policies apply {next} --dry-run"), 0), (format!("policies diff {next}"), 1)]
    {
        let told = run(here, &command, code).await.0;
        let expected = "  pace: 1000/s, burst 1000 -> 10/h, burst 10\n    it would deny 1 of 2 known tenants (0 now), \
                        such as tenant=both; based on the requests of the busiest tenants of `pace` in the last ";
        assert!(told.contains(expected), "{told}");
    }

    // A new policy is judged by one that counts the same requests, if there is one.
    impact(here, &[PACE, &DAILY.replace("jobs", "api").replace("900", "8")], [2, 2, 0]).await;
    let text = dry_run(here, &[PACE, DAILY]).await["impact"]["text"].take();
    assert!(text.as_str().unwrap().contains("not known: no limit in force counts these requests"), "{text}");
    let priced = PACE.replace("mode:", "prices: [{ for: { op: search }, cost: 5 }], mode:");
    assert_eq!(dry_run(here, &[&priced]).await["impact"]["tenants"], 0, "its requests cost something else");
    assert_eq!(dry_run(here, &[&PACE.replace("split", "strict")]).await["impact"], Value::Null);

    let gone = there.state().await.unwrap()["region"].take();
    cluster.daemons[1].kill();
    assert_eq!(impact(&cluster.daemons[0], &[&hourly], [1, 0, 0]).await["missing_regions"], json!([gone]));
}

#[tokio::test]
async fn a_dry_run_knows_what_is_used_of_a_quota() {
    let (_redis, mut daemon) = alone(&[DAILY, SOLD]).await;
    run(&daemon, "customers set acme --plan pro", 0).await;
    spend(&daemon, "jobs", "early", 700).await;
    for (tenant, cost) in [("acme", 600), ("free", 100), ("small", 10)] {
        spend(&daemon, "paid", tenant, cost).await;
    }
    let smaller_plan = SOLD.replace("900", "500");
    impact(&daemon, &[DAILY, &smaller_plan], [3, 2, 1]).await;

    // The recent requests go with the process.
    daemon.stop().await;
    daemon.spawn();
    daemon.ready().await;
    let found = impact(&daemon, &[DAILY, &smaller_plan], [3, 2, 1]).await;
    assert!(found["text"].as_str().unwrap().contains("based on the usage of the running windows"), "{found}");
    let change = dry_run(&daemon, &[DAILY, &smaller_plan]).await;
    assert_eq!(change["limit_after"], "100 per year; pro: 500 per year");
    eventually("the bucket's last answer tells what it has used", HANG, || async {
        daemon.api().check("jobs", &[("tenant", "early")], 1).await;
        let impact = dry_run(&daemon, &[&DAILY.replace("900", "600"), SOLD]).await["impact"].take();
        hold(impact["denied"] == 1 && impact["denied_before"] == 0, || impact.to_string())
    })
    .await;
}

#[tokio::test]
async fn a_dry_run_says_whom_a_shadow_would_deny_once_it_is_enforced() {
    let enforced = PACE.replace("1000/s", "10/h");
    let (_redis, daemon) = alone(&[&enforced.replace("mode:", "shadow: true, mode:")]).await;
    for (tenant, cost) in [("greedy", 8), ("greedy", 8), ("modest", 8)] {
        spend(&daemon, "api", tenant, cost).await;
    }
    impact(&daemon, &[&enforced], [2, 1, 0]).await;
    assert_eq!(dry_run(&daemon, &[&enforced]).await["limit_before"], "10/h, burst 10, in shadow");
}
