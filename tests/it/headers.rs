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
    assert_eq!(grpc.statuses[0].current_limit.is_some(), added.contains_key("ratelimit"), "{added:?}");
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
