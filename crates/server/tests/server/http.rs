//! `POST /v1/check` and `/v1/report`, as specified in docs/reference/http.md.

use crate::limiter::{Limiter, policy};
use crate::{Answer, Fixture, client};
use proptest::prelude::*;
use quorate_config::LimitHeaders;
use quorate_quota::amount::Micros;
use quorate_quota::limit::{Limit, Unit};
use quorate_quota::policy::{OnStoreFailure, Policy};
use quorate_quota::verdict::HeaderFamilies;
use quorate_server::Options;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const TENANT_7: &str = r#"{"domain":"api","attributes":{"tenant":"7","op":"search"},"cost":1}"#;

fn tenants(amount: u64, burst: u64) -> Policy {
    policy("tenant-requests", &["tenant"], amount, Unit::Second, burst)
}

/// A request of a tenant, with a cost.
fn cost(tenant: &str, cost: i64) -> String {
    json!({"domain": "api", "attributes": {"tenant": tenant}, "cost": cost}).to_string()
}

#[tokio::test]
async fn an_allowed_request_gets_headers_and_a_verdict() {
    let front = Fixture::new(Limiter::new(vec![tenants(1000, 42)])).await;
    let answer = front.check(TENANT_7).await;
    assert_eq!(answer.status, 200);
    assert_eq!(answer.header("content-type"), Some("application/json"));
    assert_eq!(answer.header("ratelimit-policy"), Some("\"tenant-requests\";q=1000;w=1"));
    assert_eq!(answer.header("ratelimit"), Some("\"tenant-requests\";r=41;t=1;a=41;w=1"));
    assert_eq!(answer.header("x-ratelimit-limit"), Some("1000"));
    assert_eq!(answer.header("x-ratelimit-remaining"), Some("41"));
    assert_eq!(answer.header("x-ratelimit-reset"), Some("1"));
    assert_eq!(answer.header("retry-after"), None);
    let limit = json!({
        "policy": "tenant-requests", "mode": "split", "allowed": true, "limit": 1000, "remaining": 41,
        "reset_ms": 1, "full_ms": 1, "retry_after_ms": 0, "reason": "ok",
    });
    assert_eq!(answer.body, json!({"allowed": true, "limits": [limit]}));
}

/// Each family can be turned off; `Retry-After` is always sent.
#[tokio::test]
async fn only_configured_headers_are_sent() {
    let families = |ratelimit, x_ratelimit| HeaderFamilies { ratelimit, x_ratelimit, ..HeaderFamilies::NONE };
    let cases: [(HeaderFamilies, &[&str]); 3] = [
        (families(true, false), &["ratelimit", "ratelimit-policy", "retry-after"]),
        (
            families(false, true),
            &["retry-after", "x-ratelimit-limit", "x-ratelimit-remaining", "x-ratelimit-reset"],
        ),
        (families(false, false), &["retry-after"]),
    ];
    for (wanted, expected) in cases {
        let limit_headers = LimitHeaders { http: wanted, ..LimitHeaders::default() };
        let options = Options { workers: 1, limit_headers, ..crate::patient() };
        let front = Fixture::with(Limiter::new(vec![tenants(1, 1)]), options).await;
        assert_eq!(front.check(cost("7", 1)).await.status, 200);
        let denied = front.check(cost("7", 1)).await;
        let names = denied.headers.keys().map(reqwest::header::HeaderName::as_str);
        let mut names: Vec<&str> =
            names.filter(|name| name.contains("ratelimit") || *name == "retry-after").collect();
        names.sort_unstable();
        assert_eq!((denied.status, &names[..]), (429, expected), "{wanted:?}");
    }
}

#[tokio::test]
async fn a_denied_request_passes_exactly_after_retry_after() {
    let front = Fixture::new(Limiter::new(vec![tenants(2, 10)])).await;
    assert_eq!(front.check(cost("7", 10)).await.status, 200);
    let answer = front.check(cost("7", 3)).await;
    assert_eq!(answer.status, 429);
    assert_eq!(answer.header("content-type"), Some("application/json"));
    assert_eq!(answer.header("ratelimit"), Some("\"tenant-requests\";r=0;t=1;a=0;w=1"));
    assert_eq!(answer.header("x-ratelimit-reset"), Some("1"));
    assert_eq!(answer.header("retry-after"), Some("2"));
    let limit = json!({
        "policy": "tenant-requests", "mode": "split", "allowed": false, "limit": 10, "remaining": 0,
        "reset_ms": 500, "full_ms": 5000, "retry_after_ms": 1500, "reason": "over_limit",
    });
    assert_eq!(answer.body, json!({"allowed": false, "limits": [limit]}));

    front.limiter.advance(Micros::millis(1500) - Micros(1));
    assert_eq!(front.check(cost("7", 3)).await.status, 429);
    front.limiter.advance(Micros(1));
    assert_eq!(front.check(cost("7", 3)).await.status, 200);
}

#[tokio::test]
async fn handles_zero_limits_and_zero_oversized_and_negative_costs() {
    let front =
        Fixture::new(Limiter::new(vec![tenants(5, 5), policy("none", &["none"], 0, Unit::Hour, 0)])).await;
    let none = front.check(r#"{"domain":"api","attributes":{"none":""}}"#).await;
    assert_eq!(none.status, 429);
    assert_eq!(none.header("ratelimit-policy"), Some("\"none\";q=0;w=3600"));
    assert_eq!(none.header("ratelimit"), Some("\"none\";r=0;a=0"));
    assert_eq!(none.header("x-ratelimit-limit"), Some("0"));
    assert_eq!((none.header("x-ratelimit-reset"), none.header("retry-after")), (Some("1"), None));
    assert_eq!(none.body["limits"][0]["retry_after_ms"], json!(null));

    for _ in 0..3 {
        let ask = front.check(cost("7", 0)).await;
        assert_eq!(
            (ask.status, ask.header("x-ratelimit-remaining")),
            (200, Some("5")),
            "a zero cost charges nothing"
        );
    }
    let above = front.check(cost("7", 6)).await;
    assert_eq!((above.status, above.header("retry-after")), (429, None), "the cost can never fit");
    assert_ne!(above.header("x-ratelimit-reset"), Some("0"), "0 would cause an immediate retry");
    assert_eq!(front.check(cost("7", 5)).await.status, 200, "nothing was charged before");
    let spent = front.check(cost("7", 0)).await;
    assert_eq!((spent.status, spent.header("x-ratelimit-remaining")), (200, Some("0")));
    let back = front.check(cost("7", -100)).await;
    assert_eq!(
        (back.status, back.header("x-ratelimit-remaining")),
        (200, Some("5")),
        "a refund stops at the capacity"
    );
}

#[tokio::test]
async fn all_limits_are_charged_or_none() {
    let exports = policy("exports", &["tenant", "op"], 1, Unit::Hour, 1);
    let front = Fixture::new(Limiter::new(vec![tenants(10, 10), exports])).await;
    let body = r#"{"domain":"api","descriptors":[
        [{"key":"tenant","value":"7"}],[{"key":"tenant","value":"7"},{"key":"op","value":"export"}]]}"#;
    let first = front.check(body).await;
    assert_eq!(first.status, 200);
    assert_eq!(first.header("ratelimit-policy"), Some("\"exports\";q=1;w=3600"), "the tightest limit");
    assert_eq!(first.body["limits"][0]["remaining"], json!(9));
    let second = front.check(body).await;
    assert_eq!(second.status, 429);
    assert_eq!(second.body["limits"][0]["allowed"], json!(true));
    assert_eq!(second.body["limits"][0]["remaining"], json!(9), "the other limit is not charged");
    assert_eq!(second.body["limits"][1]["reason"], json!("over_limit"));
    assert_eq!(second.header("retry-after"), Some("3611"), "1/h is 277 micro-tokens a second, rounded down");
}

#[tokio::test]
async fn distinct_values_get_distinct_buckets() {
    let front = Fixture::new(Limiter::new(vec![
        policy("one", &["a_b"], 1, Unit::Hour, 1),
        policy("two", &["a"], 1, Unit::Hour, 1),
    ]))
    .await;
    let descriptor = |key: &str, value: &str| {
        json!({"domain": "api", "descriptors": [[{"key": key, "value": value}]]}).to_string()
    };
    let emoji = "\u{1f980}".repeat(1000);
    let values = ["c", "b_c", "b.c", "b|c", "b:c", "{b}", "b/c", "b\nc", "b\0c", "b\"\\c", "", &emoji];
    for key in ["a_b", "a"] {
        for value in values {
            assert_eq!(front.check(descriptor(key, value)).await.status, 200, "{key}={value:?}");
            assert_eq!(front.check(descriptor(key, value)).await.status, 429, "{key}={value:?}");
        }
    }
    let large = front.check(descriptor("a", &"x".repeat(64 * 1024))).await;
    assert_eq!(large.status, 413);
    assert_eq!(large.header("content-type"), Some("application/problem+json"));
}

#[tokio::test]
async fn unmatched_requests_follow_the_setting() {
    for (allow, status) in [(true, 200), (false, 429)] {
        let front = Fixture::new(Limiter::with_unmatched(vec![tenants(1, 1)], allow)).await;
        for body in [
            r#"{"domain":"elsewhere","attributes":{"tenant":"7"}}"#,
            r#"{"domain":"api","descriptors":[[{"key":"nobody","value":"7"}]]}"#,
        ] {
            let answer = front.check(body).await;
            assert_eq!(answer.status, status);
            assert_eq!(answer.body, json!({"allowed": allow, "limits": []}));
            assert_eq!((answer.header("ratelimit"), answer.header("retry-after")), (None, None));
        }
    }
}

#[tokio::test]
async fn a_store_outage_follows_on_store_failure() {
    let open =
        Policy { on_store_failure: OnStoreFailure::Allow, ..policy("open", &["open"], 1, Unit::Second, 1) };
    let front = Fixture::new(Limiter::new(vec![tenants(5, 5), open])).await;
    front.limiter.set_store_down(true);
    let answer = front.check(TENANT_7).await;
    assert_eq!(answer.status, 503);
    assert_eq!(answer.header("retry-after"), Some("1"));
    assert_eq!(answer.body["limits"][0]["reason"], json!("store_unavailable"));
    let open = front.check(r#"{"domain":"api","attributes":{"open":"1"}}"#).await;
    assert_eq!(open.status, 200);
    assert_eq!(open.body["limits"][0]["reason"], json!("store_unavailable"));
    front.limiter.set_store_down(false);
    assert_eq!(front.check(TENANT_7).await.status, 200);
}

#[tokio::test]
async fn an_unlimited_policy_reports_no_limit() {
    let vip = Policy { limit: Limit::Unlimited, ..policy("vip", &["vip"], 1, Unit::Second, 1) };
    let front = Fixture::new(Limiter::new(vec![vip])).await;
    let answer = front.check(r#"{"domain":"api","attributes":{"vip":"1"}}"#).await;
    assert_eq!((answer.status, answer.header("ratelimit")), (200, None));
    assert_eq!(answer.body["limits"][0]["limit"], json!(null));
    assert_eq!(answer.body["limits"][0]["policy"], json!("vip"));
    assert_eq!(answer.body["limits"][0]["mode"], json!("unlimited"), "there is nothing to share");
}

#[tokio::test]
async fn errors_point_to_the_invalid_field() {
    let front = Fixture::new(Limiter::new(vec![tenants(5, 5)])).await;
    let many =
        json!({"domain": "api", "descriptors": vec![json!([{"key": "k", "value": "v"}]); 1_025]}).to_string();
    let cases = [
        ("", "#"),
        ("{", "#"),
        ("[]", "#"),
        (r#"["api",{"a":"b"},null,1]"#, "#"),
        (r#"{"domain":"api","descriptors":[[["a","b"]]]}"#, "#/descriptors/0/0"),
        ("nonsense", "#"),
        ("{} {}", "#"),
        ("{}", "#/domain"),
        (r#"{"domain":""}"#, "#/domain"),
        (r#"{"domain":7}"#, "#/domain"),
        (r#"{"domain":"api"}"#, "#/descriptors"),
        (r#"{"domain":"api","descriptors":[]}"#, "#/descriptors"),
        (r#"{"domain":"api","descriptors":[[]]}"#, "#/descriptors/0"),
        (r#"{"domain":"api","descriptors":[[{"key":"a","value":"b"},{"key":""}]]}"#, "#/descriptors/0/1"),
        (r#"{"domain":"api","descriptors":[[{"key":"","value":"b"}]]}"#, "#/descriptors/0/0/key"),
        (r#"{"domain":"api","descriptors":[[{"key":"a","value":7}]]}"#, "#/descriptors/0/0/value"),
        (r#"{"domain":"api","descriptors":[[{"key":"a","value":"b","c":1}]]}"#, "#/descriptors/0/0/c"),
        (&many, "#/descriptors"),
        (r#"{"domain":"api","attributes":{}}"#, "#/attributes"),
        (r#"{"domain":"api","attributes":{"":"b"}}"#, "#/attributes"),
        (r#"{"domain":"api","attributes":{"a":"b","a":"c"}}"#, "#/attributes"),
        (r#"{"domain":"api","attributes":{"a":"b"},"descriptors":[]}"#, "#/attributes"),
        (r#"{"domain":"api","attributes":{"a":"b"},"cost":1000000000000001}"#, "#/cost"),
        (r#"{"domain":"api","attributes":{"a":"b"},"cost":-1000000000000001}"#, "#/cost"),
        (r#"{"domain":"api","attributes":{"a":"b"},"cost":99999999999999999999}"#, "#/cost"),
        (r#"{"domain":"api","attributes":{"a":"b"},"cost":1.5}"#, "#/cost"),
        (r#"{"domain":"api","attributes":{"a":"b"},"cost":"1"}"#, "#/cost"),
        (r#"{"domain":"api","attributes":{"a":"b"},"hits":1}"#, "#/hits"),
    ];
    for (body, pointer) in cases {
        let answer = front.check(body.to_owned()).await;
        assert_eq!(answer.status, 400, "{body}: {answer:?}");
        assert_eq!(answer.header("content-type"), Some("application/problem+json"));
        assert_eq!(answer.body["errors"][0]["pointer"], json!(pointer), "{body}: {}", answer.body);
        assert_eq!(answer.body["status"], json!(400));
        assert!(answer.header("ratelimit").is_none());
    }
    assert_eq!(front.check(cost("7", 10_i64.pow(15))).await.status, 429, "the largest cost is valid");
    let whole = r#"{"domain":"api","attributes":{"tenant":"7"},"cost":1e15}"#;
    assert_eq!(front.check(whole.to_owned()).await.status, 429, "so is a whole number as a float");
    let text = front.metrics.encode().unwrap();
    let line = format!("quorate_bad_requests_total{{region=\"test\",protocol=\"http\"}} {}", cases.len());
    assert!(text.contains(&line), "{text}");
}

#[tokio::test]
async fn wrong_methods_are_405_and_unknown_paths_404() {
    let front = Fixture::new(Limiter::new(vec![tenants(5, 5)])).await;
    let base = format!("http://{}", front.server.http());
    for method in [reqwest::Method::GET, reqwest::Method::PUT, reqwest::Method::DELETE] {
        for path in ["check", "report", "acquire", "renew", "release"] {
            let answer =
                front.client.request(method.clone(), format!("{base}/v1/{path}")).send().await.unwrap();
            let answer = Answer::of(answer).await;
            assert_eq!((answer.status, answer.header("allow")), (405, Some("POST")));
            assert_eq!(answer.header("content-type"), Some("application/problem+json"));
        }
    }
    for path in ["/", "/v1/check/", "/v1/lease", "/metrics"] {
        let answer = front.client.post(format!("{base}{path}")).send().await.unwrap();
        let answer = Answer::of(answer).await;
        assert_eq!((answer.status, answer.body["status"].clone()), (404, json!(404)));
    }
}

#[tokio::test]
async fn a_report_is_200_even_over_the_limit() {
    let mut deny = tenants(1, 5);
    deny.on_store_failure = OnStoreFailure::Deny;
    let front = Fixture::new(Limiter::new(vec![deny])).await;
    let report = async |body: String| {
        let url = format!("http://{}/v1/report", front.server.http());
        Answer::of(front.client.post(url).body(body).send().await.unwrap()).await
    };
    assert_eq!(report(cost("7", 5)).await.body["allowed"], json!(true));
    let answer = report(cost("7", 1)).await;
    assert_eq!((answer.status, &answer.body["allowed"]), (200, &json!(false)));
    assert_eq!(answer.header("retry-after"), None, "a report must not be retried");
    assert_eq!(answer.header("x-ratelimit-remaining"), Some("0"));
    assert_eq!(report("{\"cost\":1}".to_owned()).await.status, 400);
    front.limiter.set_store_down(true);
    assert_eq!(report(cost("7", 1)).await.status, 503, "the store did not count it");
}

#[tokio::test]
async fn serves_http2_without_tls() {
    let front = Fixture::new(Limiter::new(vec![tenants(5, 5)])).await;
    client();
    let client = reqwest::Client::builder().no_proxy().http2_prior_knowledge().build().unwrap();
    let url = format!("http://{}/v1/check", front.server.http());
    let response = client.post(url).body(TENANT_7).send().await.unwrap();
    assert_eq!((response.version(), response.status().as_u16()), (reqwest::Version::HTTP_2, 200));
}

#[tokio::test]
async fn oversized_bodies_are_413() {
    let front = Fixture::new(Limiter::new(vec![tenants(5, 5)])).await;
    let padded = |length: usize| format!("{TENANT_7}{}", " ".repeat(length - TENANT_7.len()));
    assert_eq!(front.check(padded(64 * 1024)).await.status, 200);
    assert_eq!(front.check(padded(64 * 1024 + 1)).await.status, 413);
    assert_eq!(front.check(padded(1024 * 1024)).await.status, 413);
    // Chunked bodies, without `Content-Length`.
    let chunks = |n: usize| futures::stream::iter((0..n).map(|_| Ok::<_, std::io::Error>(vec![b' '; 1024])));
    assert_eq!(front.check(reqwest::Body::wrap_stream(chunks(64))).await.status, 400);
    assert_eq!(front.check(reqwest::Body::wrap_stream(chunks(65))).await.status, 413);
    assert_eq!(front.check(reqwest::Body::wrap_stream(chunks(1024))).await.status, 413);
    // With `Expect: 100-continue`, an oversized body is rejected before it is sent.
    let ask = |length: usize| {
        format!(
            "POST /v1/check HTTP/1.1\r\nhost: x\r\nexpect: 100-continue\r\ncontent-length: {length}\r\n\r\n"
        )
    };
    for (length, line) in
        [(64 * 1024, "HTTP/1.1 100"), (64 * 1024 + 1, "HTTP/1.1 413"), (1 << 30, "HTTP/1.1 413")]
    {
        let mut stream = tokio::net::TcpStream::connect(front.server.http()).await.unwrap();
        stream.write_all(ask(length).as_bytes()).await.unwrap();
        let mut answer = [0; 12];
        stream.read_exact(&mut answer).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&answer), line);
    }
}

#[test]
fn arbitrary_bytes_get_a_response_and_do_no_harm() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let front = runtime.block_on(Fixture::new(Limiter::new(vec![tenants(1_000_000, 1_000_000)])));
    let json = "[\\[\\]{}\":,a-z0-9.\\-\\\\ ]{0,80}";
    let almost = (0..TENANT_7.len(), any::<u8>()).prop_map(|(at, byte)| {
        let mut bytes = TENANT_7.as_bytes().to_vec();
        bytes[at] = byte;
        bytes
    });
    let bytes = prop_oneof![
        prop::collection::vec(any::<u8>(), 0..200),
        json.prop_map(String::into_bytes),
        almost,
        (1..60_usize).prop_map(|n| "[".repeat(n * 1000).into_bytes()),
    ];
    proptest!(ProptestConfig::with_cases(300), |(body in bytes)| {
        let answer = runtime.block_on(front.check(body));
        prop_assert!([200, 400].contains(&answer.status), "{answer:?}");
        prop_assert!(answer.body.is_object());
    });
    assert_eq!(runtime.block_on(front.check(TENANT_7)).status, 200);
}
