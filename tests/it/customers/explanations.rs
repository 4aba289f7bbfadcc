//! Support can explain each denial, and a seller can have the 429 explain it.

use super::fixture::*;
use super::support::lists;
use super::units::{alone_with, prints};
use crate::support::client::{Api, Grpc, check_body, descriptor, rls_request};
use crate::support::cluster::{Cluster, Plan, REGIONS};
use crate::support::daemon::{Daemon, quorate, released_binary};
use crate::support::envoy::Envoy;
use crate::support::{eventually, hold};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Three limits of a customer's own, and a provider's in a domain without customers.
pub const LIMITS: &str = "
x-own: &own { domain: api, match: [{ key: customer }], customer_key: customer, mode: strict, wait: 5s }
policies:
  - { <<: *own, name: year, limit: { quota: 900, per: year } }
  - { <<: *own, name: quarter, limit: { quota: 600, per: quarter } }
  - { <<: *own, name: rate, limit: { rate: 1/d, burst: 300 } }
  - { name: provider, domain: outbound, match: [{ key: provider }], limit: { quota: 30, per: year }, mode: split }
";
const RANKING: (&str, &[&str]) = ("customers", &["/name", "/registered", "/denied_requests", "/denied"]);

pub async fn provider_denies(api: &Api, customer: &str, times: usize) {
    for _ in 0..times {
        let answer = api.check("outbound", &[("provider", "p"), ("customer", customer)], 40).await;
        assert_eq!(answer.status, 429, "{answer:?}");
    }
}

pub async fn three_limits_deny(api: &Api, customer: &str) {
    assert_eq!(check(api, ("api", customer), 1_000).await.status, 429);
}

/// Waits until a page has this many denied `requests`, and for each policy these: the sum of its counts,
/// whether it is shared, and the cost.
async fn page_has(admin: &Api, name: &str, requests: u64, policies: Value) {
    for query in ["", "?from=2020-01-01"] {
        eventually(&format!("{name}{query} has {policies}"), DEADLINE, || async {
            let page = admin.get(&format!("/v1/customers/{name}/activity{query}")).await?.json();
            let mut found = BTreeMap::<_, (u64, _, _)>::new();
            for row in page["denials"].as_array().unwrap() {
                let sum =
                    found.entry(row["policy"].as_str().unwrap()).or_insert((0, &row["shared"], &row["cost"]));
                sum.0 += row["count"].as_u64().unwrap();
            }
            let is_whole = page["denied_requests"] == requests && page["incomplete"] == json!([]);
            hold(is_whole && json!(found) == policies, || page.to_string())
        })
        .await;
    }
}

fn by_three(cost: Value) -> Value {
    json!({"year": [1, false, cost], "quarter": [1, false, cost], "rate": [1, false, cost]})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_page_has_shared_limits_and_the_ranking_has_each_request_once_and_free_users() {
    let mut cluster =
        Cluster::start(Plan { policies: LIMITS.into(), env: Plan::patient(), ..Plan::default() }).await;
    let replica = Daemon::start(cluster.daemons[2].replica_settings()).await;
    let (apis, admin) = (cluster.apis(), cluster.daemons[0].admin());
    for name in ["acme", "globex"] {
        put(&admin, name, json!({})).await;
    }
    for (api, times) in [(&apis[0], 3), (&apis[1], 3), (&replica.api(), 4)] {
        provider_denies(api, "acme", times).await;
    }
    provider_denies(&replica.api(), "zoe", 2).await;
    three_limits_deny(&apis[1], "globex").await;
    assert_eq!(apis[0].check("outbound", &[("provider", "p")], 40).await.status, 429, "it names nobody");
    for _restart in 0..2 {
        page_has(&admin, "acme", 10, json!({"provider": [10, true, 40]})).await;
        page_has(&admin, "zoe", 2, json!({"provider": [2, true, 40]})).await;
        page_has(&admin, "globex", 1, by_three(json!(1_000))).await;
        let ranked = json!([["acme", true, 10, 0], ["zoe", false, 2, 0], ["globex", true, 1, 3]]);
        lists(&admin, "/v1/customer-search?sort=denied", RANKING, ranked).await;
        prints(&admin, "customers activity globex", &["1 request was denied, by several limits"]).await;
        let shared = format!("provider (shared) over_limit {}", REGIONS[2]);
        prints(&admin, "customers activity zoe", &[&shared, " 40 10"]).await;
        cluster.daemons[2].upgrade().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_redacted_name_is_kept_only_as_its_hash() {
    let (_redis, mut daemon) = alone_with(LIMITS, "redact: [customer]\n").await;
    provider_denies(&daemon.api(), "sk-secret", 1).await;
    page_has(&daemon.admin(), "sk-secret", 1, json!({"provider": [1, true, 40]})).await;
    let ranked = daemon.admin().get("/v1/customer-search?sort=denied").await.unwrap().json();
    let hash = ranked["customers"][0]["name"].as_str().unwrap();
    assert!(hash.starts_with('#') && daemon.stop().await.success(), "{ranked}");
    let files = std::fs::read_dir(daemon.data_dir().join("denials")).unwrap();
    let stored = Vec::from_iter(files.flat_map(|file| std::fs::read(file.unwrap().path()).unwrap()));
    let stored = String::from_utf8_lossy(&stored);
    assert!(stored.contains(hash) && !stored.contains("sk-secret"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn the_last_release_and_this_one_read_each_others_denials() {
    let plan = Plan {
        policies: LIMITS.into(),
        binary: Some(released_binary()),
        env: Plan::patient(),
        ..Plan::default()
    };
    let mut cluster = Cluster::start(plan).await;
    let (apis, [new, old]) = (cluster.apis(), [0, 1].map(|at| cluster.daemons[at].admin()));
    for (api, name) in [(&apis[0], "stored"), (&apis[1], "told")] {
        put(&old, name, json!({})).await;
        three_limits_deny(api, name).await;
    }
    cluster.daemons[0].upgrade().await;
    put(&old, "later", json!({})).await;
    eventually("the upgraded region leases", DEADLINE, || spend_once(&apis[0])).await;
    three_limits_deny(&apis[0], "later").await;
    provider_denies(&apis[0], "later", 1).await;
    let mut of_later = by_three(json!(1_000));
    of_later["provider"] = json!([1, true, 40]);
    for admin in [&new, &old] {
        for name in ["stored", "told"] {
            page_has(admin, name, 1, by_three(json!(1_000))).await;
        }
        page_has(admin, "later", 2, of_later.clone()).await;
        let ranked = json!([["later", true, 2, 3], ["stored", true, 1, 3], ["told", true, 1, 3]]);
        lists(admin, "/v1/customer-search?sort=denied&name=t", RANKING, ranked).await;
    }

    let member = &mut cluster.daemons[0];
    assert!(member.stop().await.success());
    member.binary = released_binary();
    member.spawn();
    member.ready().await;
    eventually("the release opens the files", DEADLINE, || async {
        let page = member.admin().get("/v1/customers/later/activity").await?.json();
        hold(page["denials"].as_array().unwrap().len() == 4 && page["incomplete"] == json!([]), || {
            page.to_string()
        })
    })
    .await;
}

async fn spend_once(api: &Api) -> Result<(), String> {
    let answer = check(api, ("api", "anybody"), 100).await;
    hold(answer.status == 200, || answer.text)
}

const EXPLAINED: &str = "
x-api: &api { domain: api, match: [{ key: tenant }], mode: strict, wait: 5s }
policies:
  - { <<: *api, name: plan, customer_key: tenant, limit: { quota: 500, per: year }, explain: true,
      unit: { symbol: $, per: 100 } }
  - { <<: *api, name: secret, limit: { quota: 600, per: year } }
  - { <<: *api, name: silent, domain: silent, limit: { quota: 5, per: year } }
  - { <<: *api, name: words, domain: words, cost: words, limit: { rate: 1/d, burst: 100 }, explain: true,
      yield: [{ key: class }], pause_max: 1m }
  - { <<: *api, name: month, domain: paid, customer_key: tenant, limit: { quota: 100, per: year }, then: credit,
      explain: true }
  - { <<: *api, name: credit, domain: paid, customer_key: tenant, limit: { quota: 500, per: never }, explain: true }
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_429_names_the_limit_the_cost_and_what_is_left_only_if_its_policy_says_so() {
    let (redis, daemon) =
        alone_with(EXPLAINED, "forward_auth: { domain: api, attributes: { tenant: 'header:x-tenant' } }\n")
            .await;
    let (api, envoy) = (daemon.api(), Envoy::start(daemon.grpc_address()).await);
    let explained = async |domain, tenant, cost| {
        api.check(domain, &[("tenant", tenant)], cost).await.json()["explanation"].take()
    };
    let detail = "the request needs $7.00 of the limit `plan`, which has $5.00 left";
    assert_eq!(
        explained("api", "a", 700).await,
        json!({"detail": detail, "policy": "plan", "cost": 700, "remaining": 500})
    );
    let told =
        quorate(&["check", "--addr", &api.url(), "--domain", "api", "--cost", "700", "tenant=a"]).await;
    assert!(String::from_utf8_lossy(&told.stdout).starts_with(&format!("denied: {detail}\n")), "{told:?}");
    assert_eq!(explained("silent", "a", 700).await, Value::Null);

    let forward = async || api.get_with("/v1/forward-auth", &[("x-tenant", "a")]).await.unwrap();
    assert_eq!(forward().await.text, "");
    assert_eq!(explained("api", "a", 499).await, Value::Null, "it is admitted");
    let (denial, detail) =
        (forward().await, "the request needs $0.01 of the limit `plan`, which has $0.00 left");
    let retry: u64 = denial.must_have("retry-after").parse().unwrap();
    let problem = json!({"title": "Too Many Requests", "status": 429, "detail": detail, "policy": "plan",
        "cost": 1, "remaining": 0, "retry_after": retry});
    assert_eq!((denial.json(), denial.must_have("content-type")), (problem, "application/problem+json"));
    eventually("Envoy passes the sentence on", DEADLINE, || async {
        let answer = envoy.api().get_with("/", &[("x-tenant", "a")]).await?;
        hold(answer.status == 429 && answer.text == detail, || format!("{answer:?}"))
    })
    .await;
    let mut request = rls_request("silent", vec![descriptor(&[("tenant", "a")])]);
    request.hits_addend = 9;
    let silent = Grpc::connect(&daemon.grpc_url()).await.ask(request).await.unwrap();
    assert_eq!((silent.overall_code, silent.raw_body.len()), (2, 0));

    let yielded = api.check("words", &[("tenant", "a"), ("class", "batch")], 50).await;
    assert_eq!(yielded.status, 200, "{yielded:?}");
    let yielded = api.check("words", &[("tenant", "a"), ("class", "batch")], 40).await.json();
    let detail = "the request needs 40 words of the limit `words`, which is busy and can spare 20";
    assert_eq!(yielded["explanation"]["detail"], detail, "{yielded}");
    let pause = json!({"domain": "words", "attributes": {"tenant": "a"}, "for_ms": 60_000});
    api.post("/v1/pause", &pause).await.unwrap();
    let paused = json!({"detail": "the limit `words` is paused for now", "policy": "words",
        "cost": 1, "remaining": null});
    assert_eq!(explained("words", "a", 1).await, paused);
    let report = api.post("/v1/report", &check_body("api", &[("tenant", "a")], 9)).await.unwrap().json();
    assert_eq!((&report["allowed"], &report["explanation"]), (&json!(false), &Value::Null));

    put(&daemon.admin(), "a", json!({})).await;
    assert_eq!(explained("paid", "a", 300).await, Value::Null, "credit pays the rest");
    let detail = "the request needs 301 of the limit `month`, which has 300 left, counting credit";
    assert_eq!(explained("paid", "a", 301).await["detail"], detail);
    prints(&daemon.admin(), "customers activity a", &["month over_limit solo 1 301 300"]).await;

    put(&daemon.admin(), "b", json!({"suspended": true})).await;
    assert_eq!(explained("api", "b", 1).await, Value::Null, "more money would not help");
    drop(redis);
    assert_eq!(explained("api", "c", 1).await, Value::Null, "a fault is not the end user's business");
}
