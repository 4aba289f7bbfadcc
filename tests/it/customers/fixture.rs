//! Policies that are sold, and what a back office and its callers do with them.

use crate::support::client::{Answer, Api, check_body};
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, Settings};
use crate::support::patience::hang_or;
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use reqwest::Method;
use serde_json::{Value, json};
use std::time::Duration;

pub const DEADLINE: Duration = Duration::from_secs(60);
/// Each policy has a domain of its name.
pub const POLICIES: &str = "
x-sold: &sold { match: [{ key: customer }], customer_key: customer, mode: strict, wait: 5s }
x-year: &year
  { <<: *sold, limit: { quota: 900, per: year }, plans: { pro: { quota: 9000 } }, usage: { keep: 40d } }
policies:
  - { <<: *year, name: strict, domain: strict }
  - { <<: *year, name: loose, domain: loose, mode: approximate, max_overshoot: 10% }
  - { name: split, domain: split, match: [{ key: customer }], customer_key: customer, mode: split,
      limit: { quota: 900, per: year }, plans: { pro: { quota: 9000 } }, usage: { keep: 40d } }
  - { <<: *sold, name: rate, domain: rate, limit: { rate: 1/d, burst: 30 }, plans: { pro: { rate: 1/d, burst: 300 } } }
  - { <<: *sold, name: streams, domain: streams, limit: { concurrent: 1, ttl: 5m }, plans: { pro: { concurrent: 3 } } }
  - { <<: *sold, name: credit, domain: credit, limit: { quota: 0, per: never }, usage: { keep: 40d } }
";

pub async fn alone() -> (Redis, Daemon) {
    let redis = Redis::start().await;
    let daemon =
        Daemon::start(Settings { env: Plan::patient(), ..Settings::alone(&redis.url(), POLICIES) }).await;
    (redis, daemon)
}

pub async fn three_regions() -> Cluster {
    let rtt = Duration::from_millis(40);
    Cluster::start(Plan { policies: POLICIES.into(), rtt, env: Plan::patient(), ..Plan::default() }).await
}

/// Repeats a request while the cluster is unavailable or late, which the back office's requests allow.
pub async fn send(admin: &Api, method: Method, path: &str, body: &Value, headers: &[(&str, &str)]) -> Answer {
    eventually(path, hang_or(DEADLINE), || async {
        let answer = admin.request(method.clone(), path, &body.to_string(), headers).await?;
        hold(![503, 504].contains(&answer.status), || answer.text.clone()).map(|()| answer)
    })
    .await
}

pub async fn put(admin: &Api, customer: &str, terms: Value) {
    let answer = send(admin, Method::PUT, &format!("/v1/customers/{customer}"), &terms, &[]).await;
    assert_eq!(answer.status, 200, "{answer:?}");
}

pub async fn top_up(admin: &Api, (policy, customer): (&str, &str), amount: u64, id: &str) -> Answer {
    let path = format!("/v1/buckets/{policy}/add?customer={customer}");
    send(admin, Method::POST, &path, &json!({"amount": amount, "id": id}), &[]).await
}

pub async fn check(api: &Api, (policy, customer): (&str, &str), cost: i64) -> Answer {
    api.check(policy, &[("customer", customer)], cost).await
}

pub async fn report(api: &Api, (policy, customer): (&str, &str), cost: i64) -> Answer {
    let answer = api.post("/v1/report", &check_body(policy, &[("customer", customer)], cost)).await.unwrap();
    assert_eq!(answer.status, 200, "{answer:?}");
    answer
}

/// Asks until the `cost` is admitted.
pub async fn spend(api: &Api, bucket: (&str, &str), cost: i64) -> Answer {
    eventually(&format!("{bucket:?} admits {cost}"), hang_or(DEADLINE), || async {
        let answer = check(api, bucket, cost).await;
        hold(answer.status == 200, || answer.text.clone()).map(|()| answer)
    })
    .await
}

/// Waits until the answers of all `apis` have this `value` in a `field` of their limit.
pub async fn answers(apis: &[Api], bucket: (&str, &str), field: &str, value: impl Into<Value>) {
    let value = value.into();
    for api in apis {
        eventually(&format!("{bucket:?} has {field} {value}"), hang_or(DEADLINE), || async {
            let answer = check(api, bucket, 0).await;
            hold(answer.json()["limits"][0][field] == value, || answer.text)
        })
        .await;
    }
}

/// Spends in `steps` until every region is over the limit, and returns the sum.
pub async fn exhaust(apis: &[Api], bucket: (&str, &str), steps: &[i64]) -> i64 {
    let mut admitted = 0;
    for (step, api) in steps.iter().flat_map(|step| apis.iter().map(move |api| (*step, api))) {
        // A region keeps its reserve, so a large step may never arrive.
        for _ in 0..3 {
            while check(api, bucket, step).await.status == 200 {
                admitted += step;
            }
        }
    }
    admitted
}

/// Waits until the bucket's rows have these sums, the oldest first, and returns them.
pub async fn usage(admin: &Api, (policy, customer): (&str, &str), used: &[i64]) -> Vec<Value> {
    eventually(&format!("{policy} has counted {used:?}"), hang_or(DEADLINE), || async {
        let answer = admin.get(&format!("/v1/usage?policy={policy}&customer={customer}")).await?;
        let rows = answer.json()["usage"].as_array().cloned().unwrap_or_default();
        hold(rows.iter().map(|row| &row["used"]).eq(used), || answer.text).map(|()| rows)
    })
    .await
}
