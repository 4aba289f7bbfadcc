//! `/v1/forward-auth` behind real proxies, configured by the files in deploy/.

use crate::support::client::{Answer, Api};
use crate::support::daemon::{Daemon, Settings};
use crate::support::envoy::Envoy;
use crate::support::proxies::{Proxy, with_ports};
use crate::support::redis::Redis;
use crate::support::tools::file;
use crate::support::{HANG, eventually, hold};
use std::net::SocketAddr;

const POLICIES: &str = "
policies:
  - name: tenant-requests
    domain: api
    match: [ { key: tenant } ]
    limit: { rate: 6/m, burst: 5 }
    mode: split
  - name: by-address
    domain: api
    match: [ { key: ip }, { key: path, value: /by-address } ]
    limit: { rate: 6/d, burst: 3 }
    mode: split
  - name: preflights
    domain: api
    match: [ { key: method, value: OPTIONS } ]
    exempt: true
";
const FORWARD_AUTH: &str = "
forward_auth:
  domain: api
  trusted_proxies: 1
  attributes: { tenant: 'header:x-tenant', ip: client-ip, method: method, path: path }
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn nginx_admits_up_to_the_limit_then_answers_429_with_headers() {
    let mut daemon = daemon().await;
    let nginx = Proxy::nginx(daemon.http_address()).await;
    limits_tenants(&nginx.api()).await;
    limits_addresses_whatever_the_client_says(&nginx.api()).await;
    daemon.kill();
    let answer = get(&nginx.api(), "/", &[]).await;
    assert_eq!(answer.status, 503, "without a daemon nothing passes, as the example says: {answer:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn caddy_admits_up_to_the_limit_then_answers_429_with_headers() {
    let mut daemon = daemon().await;
    let caddy = Proxy::caddy(daemon.http_address(), |config| config).await;
    limits_tenants(&caddy.api()).await;
    limits_addresses_whatever_the_client_says(&caddy.api()).await;
    daemon.kill();
    let answer = get(&caddy.api(), "/", &[]).await;
    assert_eq!(answer.status, 502, "without a daemon nothing passes: {answer:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn haproxy_admits_up_to_the_limit_then_answers_429_with_headers() {
    let mut daemon = daemon().await;
    let haproxy = Proxy::haproxy(daemon.http_address()).await;
    limits_tenants(&haproxy.api()).await;
    limits_addresses_whatever_the_client_says(&haproxy.api()).await;
    daemon.kill();
    let answer = get(&haproxy.api(), "/", &[]).await;
    assert_eq!(answer.status, 503, "without a daemon nothing passes: {answer:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn envoy_has_the_same_policies_as_forward_auth() {
    let daemon = daemon().await;
    let envoy = Envoy::start(daemon.grpc_address()).await;
    limits_tenants(&envoy.api()).await;
    limits_addresses_whatever_the_client_says(&envoy.api()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_proxies_relay_and_log_the_reason_only_if_the_cause_is_ours() {
    let policies = "policies:
  - { name: once, domain: api, match: [ { key: tenant } ], limit: { rate: 1/d, burst: 2 }, mode: split }";
    let (mut redis, more) = (Redis::start().await, FORWARD_AUTH.to_owned());
    let daemon = Daemon::start(Settings { more, ..Settings::alone(&redis.url(), policies) }).await;
    let (http, example) = (daemon.http_address(), file("deploy/traefik.yaml"));
    let flags = Vec::from_iter(example.split_whitespace().filter(|word| word.starts_with("--accessLog.")));
    let envoy = Envoy::start(daemon.grpc_address()).await;
    let proxies = [
        ("nginx", Proxy::nginx(http).await),
        ("Caddy", Proxy::caddy(http, |config| config).await),
        ("Traefik", Proxy::traefik(http, &flags, |config| config).await),
        ("HAProxy", Proxy::haproxy(http).await),
    ];

    for _ in 0..3 {
        daemon.api().check("api", &[("tenant", "42")], 1).await;
    }
    assert_eq!(daemon.api().check("api", &[("tenant", "42")], 1).await.reason(), "over_limit");
    tells_the_reason("Envoy", &envoy.api(), || envoy.log(), 429, None).await;
    for (name, proxy) in &proxies {
        tells_the_reason(name, &proxy.api(), || proxy.log(), 429, None).await;
    }

    redis.kill();
    let ours = Some("store_unavailable");
    tells_the_reason("Envoy", &envoy.api(), || envoy.log(), 429, ours).await;
    for (name, proxy) in &proxies {
        tells_the_reason(name, &proxy.api(), || proxy.log(), 503, ours).await;
    }
}

/// Checks a denial and its line in the access log. Without a `reason`, it asks for the spent tenant `42`.
async fn tells_the_reason(
    name: &str,
    api: &Api,
    log: impl Fn() -> String,
    status: u16,
    reason: Option<&str>,
) {
    let (path, tenant) = if reason.is_some() { ("/our-fault", "43") } else { ("/own-limit", "42") };
    let headers = [("x-tenant", tenant), ("x-api-key", "secret"), ("x-ratelimit-reason", "forged")];
    let answer = get(api, path, &headers).await;
    assert_eq!((answer.status, answer.header("x-ratelimit-reason")), (status, reason), "{name}");
    let line = eventually(&format!("{name} logs {path}"), HANG, || async {
        let log = log();
        // nginx' error log names the request too.
        let is_access = |line: &&str| line.contains(path) && !line.contains("[error]");
        let line = log.split_inclusive('\n').find(is_access).unwrap_or_default();
        hold(line.ends_with('\n'), || log.clone()).map(|()| line.to_lowercase())
    })
    .await;
    // A text log has an empty field, and a JSON log none.
    let line = line.replace("reason=-", "").replace("reason=\n", "");
    assert!(reason.map_or(!line.contains("reason"), |reason| line.contains(reason)), "{name}: {line}");
    assert!(!line.contains("secret") && !line.contains("forged"), "{name}: {line}");
}

/// Traefik sends the request's own header fields, and with `trustForwardHeader: false` overwrites these.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_headers_select_the_bucket() {
    let daemon = daemon().await;
    let unused = SocketAddr::from(([127, 0, 0, 1], 3_000));
    let config = with_ports("traefik.yaml", &[(8_080, daemon.http_address()), (3_000, unused)]);
    let address = config.lines().find_map(|line| line.trim().strip_prefix("address: ")).expect("an address");
    let path = address.strip_prefix(&daemon.api().url()).expect("the daemon's");
    let ask_for = |method: &'static str, address: &'static str, tenant: &'static str| {
        let headers = [
            ("x-forwarded-method", method),
            ("x-forwarded-proto", "https"),
            ("x-forwarded-host", "shop.example"),
            ("x-forwarded-uri", "/by-address?page=2"),
            ("x-forwarded-for", address),
            ("x-tenant", tenant),
            ("user-agent", "curl/8"),
        ];
        let api = daemon.api();
        async move { api.get_with(path, &headers).await.expect("an answer") }
    };
    let ask = |address, tenant| ask_for("POST", address, tenant);
    for tenant in ["a", "b", "c"] {
        assert_eq!(ask("203.0.113.5", tenant).await.status, 200);
    }
    let denied = ask("203.0.113.5", "d").await;
    assert_eq!((denied.status, denied.text.as_str()), (429, ""));
    assert!(denied.must_have("retry-after").parse::<u64>().expect("whole seconds") >= 1);
    assert_eq!(denied.must_have("ratelimit-policy"), "\"by-address\";q=6;w=86400");
    assert_eq!(ask("203.0.113.6", "d").await.status, 200, "another address");
    assert_eq!(ask_for("OPTIONS", "203.0.113.5", "d").await.status, 200, "preflights are exempt");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn unconfigured_forward_auth_explains_how_to_enable_it() {
    let settings = Settings { redis: None, ..Settings::alone("", POLICIES) };
    let daemon = Daemon::start(settings).await;
    let answer = get(&daemon.api(), "/v1/forward-auth", &[]).await;
    assert_eq!(answer.status, 404);
    assert_eq!(answer.must_have("content-type"), "application/problem+json");
    assert!(answer.text.contains("set `forward_auth:"), "{}", answer.text);
}

/// Spends a burst of five and checks the reported remainder. Preflights cost nothing and pass an empty
/// bucket.
async fn limits_tenants(api: &Api) {
    let preflight = async || {
        let tenant = [("x-tenant", "42")];
        let answer = api.request(reqwest::Method::OPTIONS, "/any", "", &tenant).await.expect("an answer");
        assert_eq!((answer.status, answer.header("ratelimit")), (200, None), "{answer:?}");
    };
    preflight().await;
    for left in (0..5).rev() {
        let answer = get(api, "/any?x=1", &[("x-tenant", "42")]).await;
        assert_eq!((answer.status, answer.text.as_str()), (200, "hello\n"), "from the service behind");
        assert_eq!(answer.must_have("ratelimit-policy"), "\"tenant-requests\";q=6;w=60");
        assert!(
            answer.must_have("ratelimit").starts_with(&format!("\"tenant-requests\";r={left};t=")),
            "{answer:?}"
        );
    }
    let denied = get(api, "/any", &[("x-tenant", "42")]).await;
    assert_eq!(denied.status, 429);
    assert!(!denied.text.contains("hello"));
    let retry: u64 = denied.must_have("retry-after").parse().expect("whole seconds");
    assert!((1..=11).contains(&retry), "{retry}");
    assert!(denied.must_have("ratelimit").starts_with("\"tenant-requests\";r=0;t="));
    preflight().await;
    let answer = get(api, "/any", &[]).await;
    assert_eq!(answer.status, 200, "no tenant, no limit");
    assert_eq!(answer.header("ratelimit"), None);
}

/// A client gains nothing by forging the proxy's forwarding headers.
async fn limits_addresses_whatever_the_client_says(api: &Api) {
    for n in 0..3 {
        let forged = format!("198.51.100.{n}");
        let answer =
            get(api, "/by-address?n=1", &[("x-forwarded-for", &forged), ("x-tenant", &forged)]).await;
        assert_eq!(answer.status, 200, "{answer:?}");
    }
    for (name, value) in [
        ("x-forwarded-for", "198.51.100.99"),
        ("x-forwarded-uri", "/elsewhere"),
        ("x-original-uri", "/elsewhere"),
        ("x-forwarded-method", "OPTIONS"),
    ] {
        let answer = get(api, "/by-address", &[(name, value), ("x-tenant", value)]).await;
        assert_eq!(answer.status, 429, "{name}: {value}");
    }
}

async fn get(api: &Api, path: &str, headers: &[(&str, &str)]) -> Answer {
    api.get_with(path, headers).await.expect("an answer")
}

async fn daemon() -> Daemon {
    let more = FORWARD_AUTH.to_owned();
    Daemon::start(Settings { redis: None, more, ..Settings::alone("", POLICIES) }).await
}
