//! Batches with real daemons, where a call may need a lease or credit and so takes several steps.

use crate::customers::fixture::put;
use crate::support::client::Api;
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::support::{HANG, eventually, hold};
use serde_json::{Value, json};
use std::time::Duration;

const POLICIES: &str = "
x-all: &all { match: [{ key: customer }], customer_key: customer, mode: strict, wait: 5s }
policies:
  - { <<: *all, name: plan, domain: sold, limit: { quota: 5, per: year }, then: credit, usage: { keep: 1d } }
  - { <<: *all, name: credit, domain: sold, limit: { quota: 3, per: never }, usage: { keep: 1d } }
  - { <<: *all, name: large, domain: large, limit: { quota: 1000, per: year } }
  - { <<: *all, name: costly, domain: tries, limit: { quota: 1000, per: year } }
  - { name: tries, domain: tries, match: [{ key: customer }], limit: { quota: 10000, per: year }, charge: always, mode: split }
";

fn check(domain: &str, customer: &str, cost: i64) -> Value {
    json!({"domain": domain, "attributes": {"customer": customer}, "cost": cost})
}

async fn answers(api: &Api, path: &str, checks: &[Value]) -> Vec<Value> {
    let batch = api.post(path, &json!({ "checks": checks })).await.expect("an answer");
    batch.json()["answers"].as_array().unwrap_or_else(|| panic!("{batch:?}")).clone()
}

fn statuses(answers: &[Value]) -> Vec<u64> {
    answers.iter().map(|answer| answer["status"].as_u64().expect("a status")).collect()
}

/// The second check needs another attempt, in which credit pays. The third would fit at its first.
#[tokio::test]
async fn a_check_that_credit_pays_is_not_overtaken() {
    let redis = Redis::start().await;
    let daemon = Daemon::start(Settings::alone(&redis.url(), POLICIES)).await;
    put(&daemon.admin(), "acme", json!({})).await;
    eventually("the customer has credit", HANG, || async {
        let answer = daemon.api().check("sold", &[("customer", "acme")], 0).await;
        hold(answer.text.contains(r#""credit""#), || answer.text)
    })
    .await;
    let checks = [4, 4, 1].map(|cost| check("sold", "acme", cost));
    assert_eq!(statuses(&answers(&daemon.api(), "/v1/checks", &checks).await), [200, 200, 429]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_check_that_waits_for_a_lease_keeps_its_place_or_is_handed_back() {
    let rtt = Duration::from_millis(200);
    let cluster = Cluster::start(Plan { policies: POLICIES.to_owned(), rtt, ..Plan::default() }).await;
    let api = &cluster.apis()[0];
    // The first needs a lease, and the second fits the region's reserve only until then.
    let checks = [600, 1].map(|cost| check("large", "patient", cost));
    let in_order = answers(api, "/v1/checks", &checks).await;
    assert_eq!(statuses(&in_order), [200, 200]);
    let left = |answer: &Value| answer["limits"][0]["remaining"].as_u64().expect("a number");
    assert!(left(&in_order[1]) < 400, "{in_order:?}");

    // Sent again, it would charge `tries` twice.
    let checks = [check("tries", "acme", 600), check("large", "small", 1)];
    assert_eq!(statuses(&answers(api, "/v1/checks?stall_ms=10", &checks).await), [200, 200]);

    // On a busy machine the lease may come before the daemon runs again.
    let large = eventually("the check that waits is handed back", HANG, || async {
        let customer = rand::random::<u64>().to_string();
        let checks = [check("large", &customer, 600), check("large", &format!("small-{customer}"), 1)];
        let got = statuses(&answers(api, "/v1/checks?stall_ms=10", &checks).await);
        hold(got == [425, 200], || format!("{got:?}")).map(|()| checks[0].clone())
    })
    .await;
    // A second charge would not fit.
    let alone = api.post("/v1/check", &large).await.expect("an answer");
    assert_eq!(alone.status, 200, "{alone:?}");
}
