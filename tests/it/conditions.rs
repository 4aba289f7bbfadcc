//! Policies with conditions, prices and groups, in real daemons.

use crate::customers::fixture::{put, top_up, usage};
use crate::replicas::fixture::replica_of;
use crate::support::client::{Answer, Grpc, descriptor, rls_request};
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, Settings, quorate};
use crate::support::redis::Redis;
use crate::support::{HANG, eventually, hold};
use envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_response::Code;
use serde_json::{Value, json};
use std::time::Duration;

const POLICIES: &str = "
x-sold: &sold { domain: llm, match: [{ key: customer }], customer_key: customer, usage: { keep: 40d }, mode: strict, wait: 5s }
x-yearly: &yearly { domain: api, limit: { quota: 30, per: year }, mode: strict, wait: 5s }
policies:
  - { <<: *sold, name: plan, limit: { quota: 100, per: year }, then: credit, prices: [{ for: { op: search }, cost: 5 }] }
  - { <<: *sold, name: credit, limit: { quota: 0, per: never } }
  - { <<: *yearly, name: networks, match: [{ key: ip, group: { v4: 24, v6: 56 } }], only: { key: { absent: true } }, usage: { keep: 9d } }
  - { <<: *yearly, name: campus, match: [{ key: site }], replaces: [networks] }
  - { <<: *yearly, name: exports, match: [{ key: key }], only: { path: { route: '/users/{id}/export' } },
      prices: [{ for: { method: POST }, cost: 10 }] }
";

async fn alone(more: &str) -> (Redis, Daemon) {
    let redis = Redis::start().await;
    let settings =
        Settings { env: Plan::patient(), more: more.into(), ..Settings::alone(&redis.url(), POLICIES) };
    (redis, Daemon::start(settings).await)
}

/// Repeats a check until it passes. One that is denied for want of a lease has charged nothing.
async fn admitted(daemon: &Daemon, body: &Value) -> Answer {
    eventually("the request passes", HANG, || async {
        let answer = daemon.api().post("/v1/check", body).await?;
        hold(answer.status == 200, || answer.text.clone()).map(|()| answer)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_price_multiplies_the_estimate_and_the_true_cost() {
    let (_redis, daemon) = alone("").await;
    put(&daemon.admin(), "acme", json!({})).await;
    assert_eq!(top_up(&daemon.admin(), ("credit", "acme"), 1_000, "bought").await.status, 200);
    let attributes = json!({ "customer": "acme", "op": "search" });
    for (id, is_open, cost, billed) in [("plain", false, 4, [20, 0]), ("open", true, 30, [100, 70])] {
        let body =
            json!({ "domain": "llm", "attributes": attributes, "cost": 10, "id": id, "estimate": is_open });
        let settlement = json!({ "receipt": admitted(&daemon, &body).await.json()["receipt"], "cost": cost });
        assert_eq!(daemon.api().post("/v1/settle", &settlement).await.unwrap().json()["settled"], true);
        for (policy, used) in ["plan", "credit"].into_iter().zip(billed).filter(|(_, used)| *used > 0) {
            usage(&daemon.admin(), (policy, "acme"), &[used]).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_condition_keeps_the_counts_in_all_regions_and_is_money_at_stake_if_billed() {
    let plan = Plan {
        policies: POLICIES.into(),
        rtt: Duration::from_millis(20),
        env: Plan::patient(),
        ..Plan::default()
    };
    let cluster = Cluster::start(plan).await;
    let (member, replica) = (&cluster.daemons[0], replica_of(&cluster.daemons[1]).await);
    let export =
        |path: &str| json!({ "domain": "api", "attributes": { "key": "k", "method": "POST", "path": path } });
    admitted(member, &export("/users/1/export")).await;
    admitted(&replica, &export("/users/2/export")).await;
    let edited = POLICIES.replace("'/users/{id}/export'", "['/users/{id}/export', /dump]");
    let answer = member.admin().put_yaml("/v1/policies", &edited).await.unwrap();
    assert!(answer.status == 200 && !answer.text.contains("anew"), "{}", answer.text);
    eventually("the replica counts the new route", HANG, || async {
        let answer = replica.api().post("/v1/check", &export("/dump")).await?;
        hold(answer.status == 200 && answer.text.contains("exports"), || answer.text)
    })
    .await;
    for daemon in [member, &replica] {
        assert_eq!(daemon.api().post("/v1/check", &export("/users/3/export")).await.unwrap().status, 429);
    }

    for (billed, told) in [
        (edited.replace("cost: 5", "cost: 6"), "`plan` has other `prices`"),
        (
            edited.replace("then: credit,", "then: credit, except: { op: list },"),
            "`plan` has another `only` or `except`",
        ),
        (edited.replace("[{ key: site }],", "[{ key: team }],"), "`networks` is replaced by `campus`"),
        (edited.replace(", replaces: [networks]", ""), "`networks` bills requests for which another"),
    ] {
        let answer = member.admin().put_yaml("/v1/policies", &billed).await.unwrap();
        assert!(answer.status == 409 && answer.text.contains(told), "{}: {}", answer.status, answer.text);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn envoys_whole_request_is_read_as_forward_auth_reads_it() {
    let attributes = "{ key: 'header:x-key', ip: client-ip, method: method, path: path }";
    let (_redis, daemon) = alone(&format!(
        "unmatched: deny\nforward_auth: {{ domain: api, trusted_proxies: 1, attributes: {attributes} }}\n"
    ))
    .await;
    admitted(&daemon, &json!({ "domain": "api", "attributes": { "ip": "2001:DB8:0:100::1" } })).await;
    let mut grpc = Grpc::connect(&daemon.grpc_url()).await;
    let mut ask = async |all: &[&[(&str, &str)]]| {
        let answer =
            grpc.ask(rls_request("api", all.iter().map(|one| descriptor(one)).collect())).await.unwrap();
        (answer.overall_code(), answer.statuses[0].limit_remaining)
    };
    let whole = ("quorate", "request");
    assert_eq!(ask(&[&[whole, ("remote_address", "2001:db8:0:1ff::2"), ("key", "")]]).await, (Code::Ok, 28));
    let forwarded = [("x-forwarded-for", "2001:db8:0:1aa::3"), ("x-key", "")];
    assert_eq!(daemon.api().get_with("/v1/forward-auth", &forwarded).await.unwrap().status, 200);
    eventually("the group has one row", HANG, || async {
        let rows = daemon.admin().get("/v1/usage?policy=networks").await?.text;
        hold(rows.matches("2001:db8:0:100::/56").count() == 1 && rows.contains("\"used\":3"), || rows)
    })
    .await;

    let export = |path| [whole, ("key", "k"), ("method", "post"), ("path", path)];
    assert_eq!(ask(&[&export("/users/7/%65xport?a=b")]).await, (Code::Ok, 20));
    assert_eq!(
        ask(&[&export("/a;/../users/7/export")]).await.0,
        Code::OverLimit,
        "Envoy admits after an error"
    );
    assert_eq!(
        ask(&[&[("ip", "192.0.2.1")], &[("site", "a")]]).await.0,
        Code::Ok,
        "replaced is not unmatched"
    );
    assert_eq!(ask(&[&[("ip", "192.0.2.1")]]).await, (Code::Ok, 29));

    let url = daemon.api().url();
    let output =
        quorate(&["check", "--explain", "--addr", &url, "--domain", "api", "ip=192.0.2.1", "site=a"]).await;
    let told = String::from_utf8_lossy(&output.stdout);
    let reasons = "networks does not apply: `campus` replaces it\n  campus applies\n  exports does not apply: the request has no `key`\n";
    assert!(told.starts_with("allowed\n  campus (strict): 28 left") && told.ends_with(reasons), "{told}");
}
