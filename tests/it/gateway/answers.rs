//! The answers to envoyproxy/ratelimit's configuration, request by request, from a pod and from a member.

use super::pod::{Pod, SOON, entries, mount};
use crate::support::client::{Grpc, descriptor, rls_request};
use crate::support::cluster::Plan;
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::support::{eventually, free_address, hold};
use envoy_types::pb::envoy::service::ratelimit::v3::RateLimitResponse;
use envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_response::{Code, DescriptorStatus};
use serde_json::json;

const LIMITS: &str = include_str!("limits.yaml");

/// Descriptors, and the answer: the overall code, then `remaining/limit` of each. `!` marks OVER_LIMIT.
const EXCHANGES: &[(&str, &str)] = &[
    ("user=a", "OK 1/2"),
    ("user=a", "OK 0/2"),
    ("user=a", "OVER_LIMIT !0/2"),
    ("user=", "OK 1/2"),
    ("ping=x", "OK 499/500"),
    // A limit applies at its own depth only.
    ("user=a,page=home", "OK 2/3"),
    ("user=a,page=home,more=x page=home", "OK none none"),
    ("user=a,page=admin", "OVER_LIMIT !0/0"),
    ("user=a,page=help", "OK unlimited"),
    // An exact value hides the bare key and everything below it.
    ("user=monitor user=monitor,page=admin", "OK none none"),
    // replaces, in either order
    ("user=a plan=gold", "OK none 4/5"),
    ("plan=staff user=b", "OK unlimited none"),
    ("user=b", "OK 1/2"),
    // shadow_mode
    ("trial=x misplaced=x", "OK 0/1 0/1"),
    ("trial=x", "OK 0/1"),
    ("misplaced=x", "OVER_LIMIT !0/1"),
    // The first wildcard wins, not the longest.
    ("path=/v1/orders/7/pdf path=/v1/orders/8/pdf", "OK 9/10 9/10"),
    ("path=/v1/cart/7", "OK 19/20"),
    ("path=/v1/orders/7", "OK 18/20"),
    ("path=/v1/login path=abba path=aba", "OK 39/40 49/50 59/60"),
    // share_threshold above the limit's level
    ("file=a.zip,ip=1", "OK 8/9"),
    ("file=b.zip,ip=1 file=b.zip,ip=2 file=b.tar,ip=1", "OK 7/9 8/9 none"),
    // quota_mode
    ("model=own model=rented", "OK 0/1 2/3"),
    ("model=own model=rented user=c", "OK !0/1 1/3 1/2"),
    ("model=own user=d,page=help", "OVER_LIMIT !0/1 unlimited"),
    // The one difference: envoyproxy/ratelimit would charge `rented` for this denied request.
    ("model=own model=rented user=a", "OVER_LIMIT !0/1 1/3 !0/2"),
    ("model=own model=rented", "OK !0/1 0/3"),
    ("model=own model=rented", "OVER_LIMIT !0/1 !0/3"),
    ("model=own model=new", "OK !0/1 0/0"),
];

fn summary(answer: &RateLimitResponse) -> String {
    let status = |status: &DescriptorStatus| {
        let mark = if status.code() == Code::Ok { "" } else { "!" };
        match (&status.current_limit, status.limit_remaining) {
            (Some(limit), remaining) => format!(" {mark}{remaining}/{}", limit.requests_per_unit),
            (None, u32::MAX) => format!(" {mark}unlimited"),
            (None, _) => format!(" {mark}none"),
        }
    };
    answer.overall_code().as_str_name().to_owned() + &answer.statuses.iter().map(status).collect::<String>()
}

/// Runs the exchanges, and returns each summary with the expected one.
async fn exchange(url: &str) -> Vec<(String, String)> {
    let mut grpc = Grpc::connect(url).await;
    let mut pairs = Vec::new();
    for (descriptors, expected) in EXCHANGES {
        let request = rls_request("shop", entries(descriptors).iter().map(|d| descriptor(d)).collect());
        let answer = grpc.ask(request).await.unwrap();
        let has_retry = answer.response_headers_to_add.iter().any(|header| header.key == "retry-after");
        assert!(!(has_retry && answer.overall_code() == Code::Ok), "{answer:?}");
        pairs.push((format!("{descriptors}: {}", summary(&answer)), format!("{descriptors}: {expected}")));
    }
    pairs
}

#[tokio::test]
async fn a_pod_answers_as_ratelimit_does() {
    let (redis, root) = (Redis::start().await, tempfile::tempdir().unwrap());
    mount(root.path(), LIMITS);
    let folder = ("RUNTIME_ROOT", root.path().to_str().unwrap());
    let pod = Pod::start(&redis, &[folder]).await;
    for (answer, expected) in exchange(&format!("http://{}", pod.grpc)).await {
        assert_eq!(answer, expected);
    }
    pod.logs("`shadow_mode` has no effect here").await;
    pod.has_limit("shop.user.page_admin: unit=YEAR requests_per_unit=0, shadow_mode: false").await;
    let unknown = pod.ask("other", "user=a").await.json();
    assert_eq!(unknown, json!({ "overallCode": "OK", "statuses": [{ "code": "OK" }] }));
    assert_eq!(pod.ask("", "user=a").await.status, 400);

    // A descriptor's own cost is usage: it counts although it does not fit.
    for (hits, status) in [("0", 200), ("45", 200), ("0", 200), ("45", 429), ("0", 429)] {
        let descriptor = json!({ "entries": [{ "key": "path", "value": "/llm" }], "hitsAddend": hits });
        let body = json!({ "domain": "shop", "descriptors": [descriptor], "hits_addend": null });
        assert_eq!(pod.http.post("/json", &body).await.unwrap().status, status);
    }

    let options = [
        folder,
        ("CACHE_KEY_PREFIX", "other:"),
        ("SHADOW_MODE", "true"),
        ("RESPONSE_DYNAMIC_METADATA", "1"),
        ("LIMIT_RESPONSE_HEADERS_ENABLED", "true"),
        ("LIMIT_REMAINING_HEADER", "X-Left"),
    ];
    let pod = Pod::start(&redis, &options).await;
    let answer = pod.ask("shop", "user=a").await.json();
    let limit = json!({ "name": "per-user", "requestsPerUnit": 2, "unit": "YEAR" });
    assert_eq!(answer["statuses"][0]["currentLimit"], limit);
    assert_eq!(answer["responseHeadersToAdd"][0], json!({ "key": "RateLimit-Limit", "value": "2" }));
    assert_eq!(answer["responseHeadersToAdd"][1], json!({ "key": "X-Left", "value": "1" }));
    assert_eq!(
        answer["dynamicMetadata"],
        json!({ "domain": "shop", "descriptors": [{ "entries": ["user=a"] }] })
    );
    for route in [json!({ "to": "own", "weight": 2, "zone": "7" }), json!({ "to": "rented", "zone": "7" })] {
        let answer = pod.ask("shop", "model=own model=rented").await.json();
        assert_eq!(answer["dynamicMetadata"]["metadata"]["route"], route);
    }
    let shadowed = pod.ask("shop", "model=own").await;
    assert_eq!((shadowed.status, &shadowed.json()["statuses"][0]["code"]), (200, &json!("OVER_LIMIT")));
}

/// Strict limits lease their tokens, so what remains is an estimate. The decisions are the same.
#[tokio::test]
#[ignore = "long"]
async fn a_member_and_its_replica_decide_the_same_with_strict_limits() {
    let (mut redis, root) = (Redis::start().await, tempfile::tempdir().unwrap());
    mount(root.path(), LIMITS);
    std::fs::write(root.path().join("defaults"), "defaults: [{ wait: 5s }]").unwrap();
    let more = format!(
        "policies: {{ envoy_ratelimit: {0}/config, defaults: {0}/defaults }}\n",
        root.path().display()
    );
    let member =
        Daemon::start(Settings { more, env: Plan::patient(), ..Settings::alone(&redis.url(), "") }).await;
    let without_numbers = |text: String| text.replace(|c: char| c.is_ascii_digit(), "");
    for (answer, expected) in exchange(&member.grpc_url()).await {
        assert_eq!(without_numbers(answer), without_numbers(expected));
    }
    let by_attributes = member.api().check("shop", &[("user", "a")], 1).await;
    assert_eq!((by_attributes.status, &by_attributes.limit()["mode"]), (429, &json!("strict")));

    let admin = free_address().to_string();
    let variables = [
        ("QUORATE_ROLE", "replica"),
        ("QUORATE_REGION", "solo"),
        ("QUORATE_CLUSTER__NAME", "test"),
        ("QUORATE_LISTEN__ADMIN", &admin),
        ("REDIS_TIMEOUT", "1s"),
        ("RUNTIME_ROOT", root.path().to_str().unwrap()),
    ];
    let replica = Pod::start(&redis, &variables).await;
    replica.logs("RUNTIME_ROOT: not used, because the region's member follows").await;
    assert_eq!(replica.ask("shop", "user=a").await.status, 429);
    assert_eq!(replica.ask("shop", "user=a plan=gold").await.status, 200);

    std::fs::write(root.path().join("defaults"), "defaults: [{ domain: sh*, name: per-user, shadow: true }]")
        .unwrap();
    eventually("the new defaults apply", SOON, || async {
        hold(replica.ask("shop", "user=a").await.status == 200, String::new)
    })
    .await;
    assert_eq!(replica.ask("shop", "misplaced=x").await.status, 429);

    // A failed liveness probe would remove the pod, and the gateway would admit everything.
    redis.kill();
    replica.logs("not ready why=\"store").await;
    assert_eq!(replica.http.get("/healthcheck").await.unwrap().status, 200);
}

#[tokio::test]
#[ignore = "long"]
async fn a_token_bucket_owes_for_usage_but_not_for_denied_requests() {
    let (redis, root) = (Redis::start().await, tempfile::tempdir().unwrap());
    mount(root.path(), LIMITS);
    let pod = Pod::start(&redis, &[("RUNTIME_ROOT", root.path().to_str().unwrap())]).await;
    let ask = async |key: &str, hits: u32, limit: Option<u32>| {
        let limit = limit.map(|amount| json!({ "requestsPerUnit": amount, "unit": "DAY" }));
        let entries = json!([{ "key": key, "value": "x" }]);
        let descriptor = json!({ "entries": entries, "hitsAddend": hits, "limit": limit });
        pod.http
            .post("/json", &json!({ "domain": "shop", "descriptors": [descriptor] }))
            .await
            .unwrap()
            .status
    };
    // Every request has a price. The denied ones leave no debt on this limit of 500 a second.
    for (hits, status) in [(600, 429), (600, 429), (500, 200)] {
        assert_eq!(ask("ping", hits, None).await, status);
    }
    // A budget that the gateway sends along: it checks with 0, and reports the tokens afterwards.
    for (hits, status) in [(0, 200), (700, 200), (0, 200), (700, 429), (0, 429)] {
        assert_eq!(ask("user", hits, Some(1_000)).await, status);
    }
}
