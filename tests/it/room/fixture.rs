//! Policies that are sold, and crowds of callers.

use crate::support::client::Api;
use crate::support::cluster::Plan;
use crate::support::daemon::{Daemon, Settings};
use crate::support::patience::hang_or;
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use crate::trouble::observe::SOON;
use futures::{StreamExt as _, stream};
use serde_json::Value;
use std::ops::Range;

/// Each policy has a domain of its name, but for the two of `stacked`.
pub const POLICIES: &str = "
x-sold: &sold { match: [{ key: customer }], customer_key: customer, mode: strict, wait: 5s }
x-year: &year { <<: *sold, limit: { quota: 100, per: year } }
x-serve: &serve { mode: approximate, on_fault: serve }
policies:
  - { <<: *year, name: year, domain: year }
  - { <<: *year, name: users, domain: users, match: [{ key: customer }, { key: user }] }
  - { <<: *year, name: billed, domain: billed, usage: { keep: 40d } }
  - { <<: *sold, name: daily, domain: daily, limit: { quota: 100, per: day }, usage: { keep: 40d } }
  - { <<: *year, name: stacked, domain: stacked }
  - { name: address, domain: stacked, match: [{ key: ip }], limit: { rate: 1/h, burst: 9 }, mode: split }
  - { <<: *serve, name: served, domain: served, match: [{ key: customer }], limit: { quota: 100, per: year } }
  - { <<: *serve, name: rate, domain: rate, match: [{ key: customer }], limit: { rate: 1/d, burst: 100 } }
";
/// The names in one request of a crowd.
const AT_ONCE: usize = 50;

pub fn settings(redis: &Redis, caller_limits: &str) -> Settings {
    let more = format!("caller_limits: {{ {caller_limits} }}\n");
    Settings { more, env: Plan::patient(), ..Settings::alone(&redis.url(), POLICIES) }
}

/// Lets the names with these numbers call once each, and returns how many were admitted.
pub async fn crowd(api: &Api, domain: &str, numbers: Range<usize>, cost: i64) -> usize {
    let names = Vec::from_iter(numbers.map(|number| format!("free-{number}")));
    let call = async |names: &[String]| {
        let entries = Vec::from_iter(names.iter().map(|name| [("customer", name.as_str())]));
        let descriptors = Vec::from_iter(entries.iter().map(|entries| &entries[..]));
        let answer = api.check_descriptors(domain, &descriptors, cost).await;
        if answer.status == 200 { names.len() } else { 0 }
    };
    let admitted: Vec<usize> =
        stream::iter(names.chunks(AT_ONCE)).map(call).buffer_unordered(2).collect().await;
    admitted.into_iter().sum()
}

/// The value of the first series of a metric.
pub async fn metric(daemon: &Daemon, name: &str) -> f64 {
    let text = daemon.admin().get("/metrics").await.expect("metrics").text;
    let line = text.lines().find(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with('{')));
    line.and_then(|line| line.rsplit(' ').next()?.parse().ok()).expect(name)
}

/// Waits until the rows that a `query` selects have used this much together. Returns their sum.
pub async fn has_used(admin: &Api, query: &str, used: usize) -> Value {
    eventually(&format!("{query} has used {used}"), hang_or(SOON), || async {
        let answer = admin.get(&format!("/v1/usage?sum_by=&{query}")).await?;
        let sum = answer.json()["usage"][0].clone();
        hold(sum["used"] == used, || answer.text).map(|()| sum)
    })
    .await
}
