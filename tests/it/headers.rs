//! The limit headers say only what is known, agree with each other, and describe the limit that a seller
//! chose.

use crate::support::client::{Answer, Grpc, descriptor, rls_request};
use crate::support::cluster::Plan;
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::support::{HANG, eventually, hold};
use std::collections::BTreeMap;

const POLICIES: &str = "
x-paid: &paid { domain: api, match: [{ key: customer }], mode: approximate, on_fault: serve, wait: 5s }
policies:
  - { <<: *paid, name: month, limit: { quota: 1000000, per: year } }
  - { <<: *paid, name: rate, limit: { rate: 1/d, burst: 20 } }
  - { name: strict, domain: strict, match: [{ key: customer }], limit: { quota: 900, per: year }, mode: strict, wait: 5s }
";
const FORWARD_AUTH: &str = "forward_auth: { domain: api, attributes: { customer: 'header:x-customer' } }\n";

type Headers = BTreeMap<String, String>;

fn of_http(answer: &Answer) -> Headers {
    let all =
        answer.headers.iter().map(|(name, value)| (name.to_string(), value.to_str().unwrap().to_owned()));
    all.filter(|(name, _)| name.contains("ratelimit") || name == "retry-after").collect()
}

/// The headers of one request over HTTP, forward-auth and gRPC each.
async fn of_all_listeners(daemon: &Daemon, cost: i64) -> [Headers; 3] {
    let check = daemon.api().check("api", &[("customer", "a")], cost).await;
    let forwarded = daemon.api().get_with("/v1/forward-auth", &[("x-customer", "a")]).await.unwrap();
    let request = rls_request("api", vec![descriptor(&[("customer", "a")])]);
    let grpc = Grpc::connect(&daemon.grpc_url()).await.ask(request).await.unwrap();
    let added: Headers =
        grpc.response_headers_to_add.into_iter().map(|header| (header.key, header.value)).collect();
    // Envoy can make headers of a status that has a limit.
    let is_counted = added.keys().any(|name| name.ends_with("-remaining"));
    assert_eq!(grpc.statuses[0].current_limit.is_some(), is_counted, "{added:?}");
    [of_http(&check), of_http(&forwarded), added]
}

async fn region(more: &str) -> (Redis, Daemon) {
    let redis = Redis::start().await;
    let settings = Settings {
        more: format!("{FORWARD_AUTH}{more}"),
        env: Plan::patient(),
        ..Settings::alone(&redis.url(), POLICIES)
    };
    (redis, Daemon::start(settings).await)
}

#[tokio::test]
async fn no_count_is_claimed_without_redis_and_a_withheld_quota_has_one_time() {
    let (mut redis, daemon) = region("").await;
    redis.kill();
    for headers in of_all_listeners(&daemon, 1).await {
        assert_eq!(Vec::from_iter(headers.keys()), ["ratelimit-policy", "x-ratelimit-limit"]);
    }
    let api = daemon.api();
    let denied = api.check("strict", &[("customer", "a")], 1).await;
    assert_eq!((denied.status, denied.header("x-ratelimit-remaining"), denied.remaining()), (503, None, 0));

    redis.up().await;
    let withheld = eventually("the lost reserve is withheld", HANG, || async {
        let answer = api.check("strict", &[("customer", "a")], 900).await;
        hold(answer.reason() == "withheld", || answer.text.clone()).map(|()| of_http(&answer))
    })
    .await;
    let retry = &withheld["retry-after"];
    assert!(withheld["ratelimit"].contains(&format!(";t={retry};")), "{withheld:?}");
    assert_eq!(&withheld["x-ratelimit-reset"], retry);
    for headers in of_all_listeners(&daemon, 1).await {
        assert_ne!(headers.get("x-ratelimit-remaining").map(String::as_str), Some("0"), "{headers:?}");
    }
}

#[tokio::test]
async fn x_ratelimit_stays_with_the_chosen_policy() {
    let (_redis, daemon) = region("limit_headers: { x_ratelimit_of: [unmatched, month, rate] }\n").await;
    for (headers, left) in of_all_listeners(&daemon, 10).await.iter().zip(["999990", "999989", "999988"]) {
        assert_eq!([&headers["x-ratelimit-limit"], &headers["x-ratelimit-remaining"]], ["1000000", left]);
        assert!(headers["ratelimit"].starts_with("\"rate\";"), "{headers:?}");
    }
    let denied = of_http(&daemon.api().check("api", &[("customer", "a")], 15).await);
    assert!(denied["x-ratelimit-remaining"] == "999988" && denied.contains_key("retry-after"), "{denied:?}");
    let other = daemon.api().check("strict", &[("customer", "a")], 1).await;
    assert_eq!(other.must_have("x-ratelimit-limit"), "900");
}

#[tokio::test]
async fn the_older_family_is_sent_only_if_chosen() {
    let (_redis, daemon) = region("").await;
    for headers in of_all_listeners(&daemon, 1).await {
        assert!(!headers.contains_key("ratelimit-limit"), "{headers:?}");
    }
    let (_redis, daemon) =
        region("limit_headers: { http: RateLimit-Limit, grpc: [RateLimit-Limit] }\n").await;
    for (headers, left) in of_all_listeners(&daemon, 1).await.iter().zip(["19", "18", "17"]) {
        let names = Vec::from_iter(headers.keys());
        assert_eq!(names, ["ratelimit-limit", "ratelimit-remaining", "ratelimit-reset"]);
        assert_eq!([&headers["ratelimit-limit"], &headers["ratelimit-remaining"]], ["20", left]);
        assert!((1..200_000).contains(&headers["ratelimit-reset"].parse::<u64>().unwrap()), "{headers:?}");
    }
}

#[tokio::test]
async fn a_reset_since_the_epoch_is_the_end_of_the_window() {
    let chosen = "limit_headers: { http: all, grpc: all, reset: epoch, x_ratelimit_of: [month] }\n";
    let (_redis, daemon) = region(chosen).await;
    let now = jiff::Timestamp::now().in_tz("UTC").unwrap();
    let new_year = jiff::civil::date(now.year() + 1, 1, 1).in_tz("UTC").unwrap();
    let end = new_year.timestamp().as_second().to_string();
    for headers in of_all_listeners(&daemon, 1).await {
        assert_eq!([&headers["x-ratelimit-reset"], &headers["ratelimit-reset"]], [&end; 2]);
    }
    let denied = of_http(&daemon.api().check("api", &[("customer", "a")], 18).await);
    assert!(denied["retry-after"].parse::<u64>().unwrap() < 200_000, "it stays relative: {denied:?}");
    assert!(!denied["ratelimit"].contains(&end), "{denied:?}");
}
