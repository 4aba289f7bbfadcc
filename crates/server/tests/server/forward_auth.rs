//! `/v1/forward-auth`.

use crate::limiter::{Limiter, policy};
use crate::{Answer, Fixture};
use quorate_config::{AttributeSource, ForwardAuth, IPV6_PREFIX};
use quorate_quota::limit::{Limit, Unit};
use quorate_quota::policy::{KeyMatch, OnStoreFailure, Policy, ValueMatch};
use quorate_server::Options;
use reqwest::Method;
use std::time::Duration;

fn config(domain: &str) -> ForwardAuth {
    let header = AttributeSource::Header(http::HeaderName::from_static("x-tenant"));
    ForwardAuth {
        domain: domain.into(),
        trusted_proxies: 1,
        attributes: vec![
            ("ip".into(), AttributeSource::ClientIp { ipv6_prefix: IPV6_PREFIX }),
            ("method".into(), AttributeSource::Method),
            ("tenant".into(), header),
        ],
    }
}

async fn front(limiter: Limiter, domain: &str) -> Fixture {
    let forward_auth = Some(config(domain).into());
    Fixture::with(limiter, Options { workers: 1, forward_auth, ..crate::patient() }).await
}

fn tenants(burst: u64) -> Policy {
    policy("tenants", &["tenant"], 1, Unit::Second, burst)
}

/// Returns the parsed response and the raw body.
async fn ask(front: &Fixture, method: Method, headers: &[(&str, &str)]) -> (Answer, String) {
    let url = format!("http://{}/v1/forward-auth", front.server.http());
    let mut request = front.client.request(method, url);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let response = request.send().await.unwrap();
    let (status, headers) = (response.status().as_u16(), response.headers().clone());
    let text = response.text().await.unwrap();
    (Answer { status, headers, body: serde_json::from_str(&text).unwrap_or_default() }, text)
}

#[tokio::test]
async fn any_method_gets_status_and_headers_without_a_body() {
    let front = front(Limiter::new(vec![tenants(6)]), "api").await;
    for method in ["GET", "POST", "HEAD", "PUT", "DELETE", "PROPFIND"] {
        let method = Method::from_bytes(method.as_bytes()).unwrap();
        let (answer, text) = ask(&front, method, &[("x-tenant", "7")]).await;
        assert_eq!((answer.status, text.as_str()), (200, ""));
        assert_eq!(answer.header("ratelimit-policy"), Some("\"tenants\";q=6;w=6"));
        assert_eq!(answer.header("content-type"), None);
    }
    let (answer, text) = ask(&front, Method::GET, &[("x-tenant", "7")]).await;
    assert_eq!((answer.status, text.as_str()), (429, ""));
    assert_eq!(answer.header("ratelimit"), Some("\"tenants\";r=0;t=1;a=0;w=1"));
    assert_eq!(
        (answer.header("retry-after"), answer.header("x-ratelimit-remaining")),
        (Some("1"), Some("0"))
    );
    assert_eq!(ask(&front, Method::GET, &[("x-tenant", "8")]).await.0.status, 200);
}

#[tokio::test]
async fn a_store_outage_follows_on_store_failure() {
    let open =
        Policy { on_store_failure: OnStoreFailure::Allow, ..policy("open", &["ip"], 1, Unit::Minute, 9) };
    let limiter = Limiter::new(vec![tenants(9), open]);
    let front = front(limiter.clone(), "api").await;
    limiter.set_store_down(true);
    let (answer, text) = ask(&front, Method::GET, &[("x-tenant", "7")]).await;
    assert_eq!((answer.status, text.as_str()), (503, ""));
    assert_eq!(ask(&front, Method::GET, &[]).await.0.status, 200);
    limiter.set_store_down(false);
    assert_eq!(ask(&front, Method::GET, &[("x-tenant", "7")]).await.0.status, 200);
}

#[tokio::test]
async fn a_timeout_is_503() {
    let (forward_auth, request_timeout) = (Some(config("gated").into()), Duration::from_millis(50));
    let options = Options { forward_auth, request_timeout, ..crate::patient() };
    let front = Fixture::with(Limiter::new(vec![tenants(9)]), options).await;
    let (answer, text) = ask(&front, Method::GET, &[("x-tenant", "7")]).await;
    assert_eq!((answer.status, text.as_str()), (503, ""));
}

#[tokio::test]
async fn an_exempt_request_is_not_charged() {
    let any = policy("preflights", &["method"], 1, Unit::Second, 1);
    let options = KeyMatch { key: "method".into(), value: ValueMatch::Exact("OPTIONS".into()) };
    let preflights = Policy { matches: vec![options], limit: Limit::Exempt, ..any };
    let front = front(Limiter::new(vec![tenants(2), preflights]), "api").await;
    let status = |method: &'static str| {
        let front = &front;
        async move {
            let headers = [("x-tenant", "7"), ("x-forwarded-method", method)];
            let (answer, _) = ask(front, Method::GET, &headers).await;
            (answer.status, answer.header("ratelimit").is_some())
        }
    };
    let mut answers = Vec::new();
    for method in ["OPTIONS", "OPTIONS", "OPTIONS", "GET", "GET", "GET", "OPTIONS"] {
        answers.push(status(method).await);
    }
    let (exempt, counted, denied) = ((200, false), (200, true), (429, true));
    assert_eq!(answers, [exempt, exempt, exempt, counted, counted, denied, exempt]);
    let body = r#"{"domain":"api","attributes":{"tenant":"7","method":"OPTIONS"}}"#;
    let limits = serde_json::json!([{
        "policy": "preflights", "mode": "exempt", "allowed": true, "limit": null, "remaining": null,
        "reset_ms": 0, "retry_after_ms": 0, "reason": "ok",
    }]);
    assert_eq!(front.check(body).await.body["limits"], limits);
}

/// A customer can choose any address in its /64.
#[tokio::test]
async fn addresses_of_one_network_share_a_bucket() {
    let front = front(Limiter::new(vec![policy("addresses", &["ip"], 1, Unit::Minute, 3)]), "api").await;
    let from = |address: String| {
        let front = &front;
        async move { ask(front, Method::GET, &[("x-forwarded-for", &address)]).await.0.status }
    };
    let mut answers = Vec::new();
    for host in 1..=8 {
        answers.push(from(format!("2001:db8:1:2::{host}")).await);
    }
    assert_eq!(answers, [200, 200, 200, 429, 429, 429, 429, 429]);
    assert_eq!(from("2001:db8:1:3::1".into()).await, 200, "another customer");
    for host in 1..=8 {
        assert_eq!(from(format!("192.0.2.{host}")).await, 200, "each IPv4 address is another client");
    }
}

/// A request without any of the attributes is like any other that no policy matches.
#[tokio::test]
async fn unmatched_requests_follow_the_setting() {
    let without_address = |unmatched| async move {
        let mut config = config("api");
        config.attributes.remove(0);
        let options = Options { workers: 1, forward_auth: Some(config.into()), ..crate::patient() };
        let front = Fixture::with(Limiter::with_unmatched(vec![tenants(9)], unmatched), options).await;
        ask(&front, Method::GET, &[]).await
    };
    assert_eq!(without_address(true).await.0.status, 200);
    let (answer, text) = without_address(false).await;
    assert_eq!((answer.status, text.as_str()), (429, ""));
}

#[tokio::test]
async fn a_contradicting_header_is_rejected_by_name() {
    let front = front(Limiter::new(vec![tenants(9)]), "api").await;
    let (answer, _) = ask(&front, Method::GET, &[("x-tenant", "7"), ("x-tenant", "8")]).await;
    assert_eq!(answer.status, 400);
    assert_eq!(answer.header("content-type"), Some("application/problem+json"));
    assert!(
        answer.body["detail"].as_str().unwrap().starts_with("x-tenant is there more than once"),
        "{answer:?}"
    );
    let large = "x".repeat(15 * 1024);
    let (answer, _) = ask(&front, Method::GET, &[("x-tenant", &large)]).await;
    assert_eq!(answer.status, 200, "as large as a request's head may be");
}

#[tokio::test]
async fn non_utf8_values_get_separate_buckets() {
    let front = front(Limiter::new(vec![tenants(1)]), "api").await;
    for bytes in [b"\xff", b"\xfe"] {
        let url = format!("http://{}/v1/forward-auth", front.server.http());
        let value = reqwest::header::HeaderValue::from_bytes(bytes).unwrap();
        let first = front.client.get(&url).header("x-tenant", value.clone()).send().await.unwrap();
        let second = front.client.get(&url).header("x-tenant", value).send().await.unwrap();
        assert_eq!((first.status().as_u16(), second.status().as_u16()), (200, 429));
    }
}

#[tokio::test]
async fn the_unconfigured_endpoint_is_404_with_a_hint() {
    let front = Fixture::new(Limiter::new(vec![tenants(9)])).await;
    let (answer, _) = ask(&front, Method::GET, &[]).await;
    assert_eq!(answer.status, 404);
    assert_eq!(answer.header("content-type"), Some("application/problem+json"));
    assert!(answer.body["detail"].as_str().unwrap().contains("set `forward_auth: {"), "{answer:?}");
}
