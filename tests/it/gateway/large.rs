//! A cluster holds as many limits of a gateway as it holds policies, and refuses more with the reason.

use super::pod::SOON;
use super::resources::{LISTENER, envoy_gateway};
use super::xds::ManagementServer;
use crate::support::cluster::Plan;
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use crate::trouble::observe::command;
use envoy_types::pb::ratelimit::config::ratelimit::v3::{RateLimitConfig, RateLimitDescriptor};

const OWN: &str =
    "policies: [{ name: own, domain: api, match: [{ key: k }], limit: { quota: 0, per: day }, mode: split }]";

/// Random digits make these names harder to compress than real ones.
fn route(index: u32) -> String {
    let digits = blake3::hash(&index.to_le_bytes()).to_hex();
    format!("httproute/team-{:.2}/service-{1}/rule/0/match/0/{1}_shop_example", &*digits, &digits[2..12])
}

/// Each route has one limit of zero.
fn config(routes: impl Iterator<Item = String>) -> [RateLimitConfig; 1] {
    let one = envoy_gateway(&[0]);
    let named = |key: String| RateLimitDescriptor { value: key.clone(), key, ..one.descriptors[0].clone() };
    [RateLimitConfig { descriptors: routes.map(named).collect(), ..one }]
}

async fn enforces(member: &Daemon, route: &str) {
    eventually("the route is limited", SOON, || async {
        let descriptor: &[_] = &[(route, route), ("rule-0-match-0", "a")];
        let answer = member.api().check_descriptors(LISTENER, &[descriptor], 1).await;
        hold(answer.status == 429, || answer.text.clone())
    })
    .await;
}

#[tokio::test]
#[ignore = "long"]
async fn ten_thousand_policies_are_committed_and_more_are_refused_over_xds() {
    let (redis, mut server) = (Redis::start().await, ManagementServer::start(None).await);
    server.set("n", &config((0..1).map(route)));
    let more = format!("policies: {{ xds: {{ url: '{}', node: n }} }}\n", server.address);
    let settings = Settings { more, env: Plan::patient(), ..Settings::alone(&redis.url(), "") };
    let mut member = Daemon::start(settings).await;

    let noise = |_| (0..1_000).map(|_| rand::random_range('0'..='z')).collect();
    let reason = server.push("n", &config((0..1_500).map(noise))).await.unwrap_err();
    assert!(reason.contains("bytes compressed, and a cluster holds"), "{reason}");

    // An operator's change carries the gateway's policies along, which are over 1 MiB here.
    server.push("n", &config((0..2_000).map(route))).await.unwrap();
    enforces(&member, &route(1_999)).await;
    let applied = member.admin().put_yaml("/v1/policies", OWN).await.unwrap();
    assert_eq!(applied.status, 200, "{applied:?}");

    let reason = server.push("n", &config((0..10_000).map(route))).await.unwrap_err();
    assert!(reason.contains("10001 policies"), "{reason}");
    server.push("n", &config((0..9_999).map(route))).await.unwrap();
    enforces(&member, &route(9_998)).await;

    server.kill().await;
    member.upgrade().await;
    enforces(&member, &route(9_998)).await;
    assert_eq!(member.api().check("api", &[("k", "v")], 1).await.status, 429);
}

#[tokio::test]
#[ignore = "long"]
async fn a_rule_with_128_headers_in_a_long_domain_works_and_survives_a_refused_version() {
    let (redis, server) = (Redis::start().await, ManagementServer::start(None).await);
    let (domain, keys) = ("d".repeat(300), (0..128).map(|n| format!("rule-0-match-{n}")).collect::<Vec<_>>());
    let mut rule = RateLimitDescriptor {
        key: keys[127].clone(),
        ..envoy_gateway(&[0]).descriptors[0].descriptors[0].clone()
    };
    for key in keys.iter().rev().skip(1) {
        rule = RateLimitDescriptor { key: key.clone(), descriptors: vec![rule], ..Default::default() };
    }
    let good = [RateLimitConfig { name: "deep".into(), domain: domain.clone(), descriptors: vec![rule] }];
    let version = server.set("n", &good);
    let more = format!("policies: {{ xds: {{ url: '{}', node: n }} }}\n", server.address);
    let member = Daemon::start(Settings { more, ..Settings::alone(&redis.url(), "") }).await;
    let entries: Vec<(&str, &str)> = keys.iter().map(|key| (key.as_str(), "a")).collect();
    assert_eq!(member.api().check_descriptors(&domain, &[&entries], 1).await.status, 429);

    let mut broken = config((0..500).map(route));
    for route in &mut broken[0].descriptors {
        route.descriptors[0].rate_limit.as_mut().unwrap().unit = 0;
    }
    let reason = server.push("n", &broken).await.unwrap_err();
    assert!(reason.contains("`rate_limit.unit`") && reason.len() <= 4_000, "{reason}");
    server.return_to("n", version, &good);
    eventually("the source is healthy again", SOON, || async {
        let status = command(&member, &["status"]).await.1;
        hold(!status.contains("FAILING"), || status)
    })
    .await;
    assert_eq!(member.api().check_descriptors(&domain, &[&entries], 1).await.status, 429);
}
