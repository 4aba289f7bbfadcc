//! `yield`, `fair_by` and pauses on real daemons. The simulation's scripts hold the shares under load.

use crate::support::client::{Api, Grpc, descriptor, rls_request};
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, Settings, quorate};
use crate::support::patience::with_lease;
use crate::support::redis::Redis;
use crate::support::{HANG, eventually, hold};
use crate::trouble::observe::command;
use envoy_types::pb::google::protobuf::value::Kind;
use serde_json::{Value, json};

/// The limits refill so slowly that no test's speed matters.
const POLICIES: &str = "
x-all: &all { match: [{ key: provider }], limit: { rate: 100/d, burst: 100 }, mode: strict, wait: 5s, on_partition: reserve }
policies:
  - { <<: *all, name: classes, domain: classes, yield: [{ key: class, value: batch }], pause_max: 1h }
  - { <<: *all, name: tenants, domain: tenants, fair_by: customer }
  - { <<: *all, name: month, domain: month, limit: { quota: 100, per: year }, pause_max: 10m }
";

async fn alone() -> (Redis, Daemon) {
    let redis = Redis::start().await;
    let daemon =
        Daemon::start(Settings { env: Plan::patient(), ..Settings::alone(&redis.url(), POLICIES) }).await;
    (redis, daemon)
}

/// Asks for one token after another. Returns how many pass, and the reason of the first denial.
async fn drain(api: &Api, domain: &str, who: (&str, &str)) -> (usize, String) {
    for passed in 0.. {
        let attributes = [("provider", "p"), who];
        let answer = with_lease(|| api.check(domain, &attributes, 1)).await;
        if answer.status != 200 {
            assert!(answer.status == 429 && answer.header("retry-after").is_some(), "{answer:?}");
            return (passed, answer.reason());
        }
    }
    unreachable!()
}

async fn pause(api: &Api, domain: &str, millis: i64) -> Value {
    let body = json!({ "domain": domain, "attributes": { "provider": "p" }, "for_ms": millis });
    api.post("/v1/pause", &body).await.unwrap().json()
}

async fn comes_to_say(api: &Api, domain: &str, reason: &str) {
    eventually(&format!("{domain} says {reason}"), HANG, || async {
        let answer = api.check(domain, &[("provider", "p")], 0).await;
        hold(answer.reason() == reason, || answer.text)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_and_a_greedy_tenant_leave_tokens_to_the_others() {
    let (_redis, daemon) = alone().await;
    let api = daemon.api();
    assert_eq!(drain(&api, "classes", ("class", "batch")).await, (70, "yielded".into()));
    let unknown_cost = api.check("classes", &[("provider", "p"), ("class", "batch")], 0).await;
    assert_eq!((unknown_cost.status, unknown_cost.remaining()), (200, 0));
    let report =
        json!({ "domain": "classes", "attributes": { "provider": "p", "class": "batch" }, "cost": 5 });
    assert_eq!(api.post("/v1/report", &report).await.unwrap().status, 200);
    assert_eq!(api.check("classes", &[("provider", "p"), ("class", "batch")], 0).await.reason(), "yielded");
    assert_eq!(drain(&api, "classes", ("class", "live")).await, (25, "over_limit".into()));

    let large = with_lease(|| api.check("tenants", &[("provider", "p"), ("customer", "first")], 30)).await;
    assert_eq!((large.status, large.remaining()), (200, 40), "{large:?}");
    assert_eq!(drain(&api, "tenants", ("customer", "first")).await, (20, "yielded".into()));
    assert_eq!(drain(&api, "tenants", ("customer", "second")).await, (25, "yielded".into()));
    let (code, shown) = command(&daemon, &["bucket", "show", "--policy", "tenants", "provider=p"]).await;
    assert!(code == Some(0) && shown.contains("YIELDS") && shown.contains("\nsecond  live"), "{shown}");
    eventually("the metrics name who yields", HANG, || async {
        let text = daemon.admin().get("/metrics").await?.text;
        let series = r#"quorate_shared_tokens_per_second{region="solo",policy="classes",class="class=batch",tenant="",result="yielded"} 0."#;
        let decisions = r#"quorate_decisions_total{region="solo",policy="tenants",mode="strict",result="denied",reason="yielded"} 2"#;
        hold(text.contains(series) && text.contains(decisions), || text)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn envoy_names_a_class_in_the_policy_s_descriptor_or_in_another() {
    let (_redis, daemon) = alone().await;
    let api = daemon.api();
    assert_eq!(with_lease(|| api.check("classes", &[("provider", "p")], 80)).await.status, 200);
    let (provider, batch) = (("provider", "p"), ("class", "batch"));
    let mut grpc = Grpc::connect(&daemon.grpc_url()).await;
    for (descriptors, reason) in [
        (vec![descriptor(&[provider, batch])], "yielded"),
        (vec![descriptor(&[provider]), descriptor(&[("user", "7"), batch])], "yielded"),
        (vec![descriptor(&[provider, ("class", "live")])], "ok"),
        (vec![descriptor(&[provider])], "ok"),
    ] {
        let answer = grpc.ask(rls_request("classes", descriptors)).await.unwrap();
        let said = answer.dynamic_metadata.as_ref().and_then(|all| all.fields.get("reason")?.kind.clone());
        assert_eq!(said, Some(Kind::StringValue(reason.into())), "{answer:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_s_pause_stops_all_regions_until_a_reset() {
    let cluster =
        Cluster::start(Plan { policies: POLICIES.into(), env: Plan::patient(), ..Plan::default() }).await;
    let replicas = tokio::join!(
        Daemon::start(cluster.daemons[0].replica_settings()),
        Daemon::start(cluster.daemons[1].replica_settings())
    );
    let (first, others) = (replicas.0.api(), [cluster.daemons[2].api(), replicas.1.api()]);
    for (domain, most) in [("classes", 3_600_000), ("month", 600_000)] {
        let paused = json!({ "paused": true, "limits": [{ "policy": domain, "for_ms": most }] });
        assert_eq!(pause(&first, domain, 86_400_000).await, paused);
        let denial = first.check(domain, &[("provider", "p")], 1).await;
        let wait = denial.limit()["retry_after_ms"].as_i64().unwrap();
        assert!(denial.reason() == "paused" && (most / 2..=most).contains(&wait), "{denial:?}");
        assert_eq!(with_lease(|| first.check(domain, &[("provider", "other")], 1)).await.status, 200);
        for api in &others {
            comes_to_say(api, domain, "paused").await;
        }

        let (_, listed) = command(&cluster.daemons[2], &["bucket", "pauses"]).await;
        assert!(listed.contains(domain) && listed.contains("provider=p"), "{listed}");
        let (_, shown) =
            command(&cluster.daemons[2], &["bucket", "show", "--policy", domain, "provider=p"]).await;
        assert!(shown.contains("PAUSED for"), "{shown}");
        let reset = ["bucket", "reset", "--policy", domain, "provider=p", "--reason", "test"];
        assert_eq!(command(&cluster.daemons[2], &reset).await.0, Some(0));
        for api in others.iter().chain([&first]) {
            comes_to_say(api, domain, "ok").await;
        }
    }
    assert_eq!(command(&cluster.daemons[2], &["bucket", "pauses"]).await.1, "no bucket is paused\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_needs_no_redis_and_outlasts_a_restart() {
    let (mut redis, mut daemon) = alone().await;
    let api = daemon.api();
    assert_eq!(pause(&api, "tenants", 1_000).await, json!({ "paused": false, "limits": [] }));
    for millis in [0, 1_799_000_000_000] {
        assert_eq!(pause(&api, "classes", millis).await["errors"][0]["pointer"], "#/for_ms");
    }
    redis.kill();
    assert_eq!(pause(&api, "classes", 600_000).await["paused"], true);
    let denial = api.check("classes", &[("provider", "p")], 1).await;
    assert_eq!((denial.status, denial.reason().as_str()), (429, "paused"));
    redis.up().await;
    eventually("the metrics count it", HANG, || async {
        let text = daemon.admin().get("/metrics").await?.text;
        hold(text.contains(r#"quorate_paused_buckets{region="solo",policy="classes"} 1"#), || text)
    })
    .await;
    daemon.ready().await;
    daemon.stop().await;
    daemon.spawn();
    daemon.ready().await;
    comes_to_say(&daemon.api(), "classes", "paused").await;
}

#[tokio::test]
async fn validate_says_what_the_burst_allows_and_names_each_mistake() {
    let folder = tempfile::tempdir().unwrap();
    let validate = async |keys: &str| {
        let file = folder.path().join("policies.yaml");
        let policy = format!("name: p, domain: d, match: [{{ key: k }}], mode: split, {keys}");
        std::fs::write(&file, format!("policies: [{{ {policy} }}]")).unwrap();
        let output = quorate(&["validate", file.to_str().unwrap()]).await;
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    let rate = "limit: { rate: 1000/s }";
    for (keys, said) in [
        (format!("{rate}, yield: [{{ key: class, value: batch }}]"), "class=batch leaves 300 in the bucket"),
        (
            format!("{rate}, yield: [{{ key: class }}]"),
            "leaves 300 to the others, which protects costs up to 60",
        ),
        (format!("{rate}, fair_by: customer"), "the whole rate, and 500 at once"),
        (format!("{rate}, pause_max: 5m"), "for up to 300s"),
        ("limit: { rate: 1/s }, fair_by: customer".into(), "the burst is too small"),
        ("limit: { quota: 9, per: day }, fair_by: customer".into(), "`fair_by` needs a token bucket"),
        (format!("{rate}, fair_by: k"), "remove it from `match`"),
        (format!("{rate}, yield: [{{ key: class, leave: 95% }}]"), "write 1% to 90%"),
        (format!("{rate}, yield: [{{ key: class }}, {{ key: class }}]"), "names `class=*` twice"),
        (format!("{rate}, pause_max: 2d"), "`pause_max`"),
    ] {
        let told = validate(&keys).await;
        assert!(told.contains(said), "{keys}: {told}");
    }
}
