//! What web pages, idle connections and readers without the token can do to a daemon.

use crate::support::client::{Api, check_body};
use crate::support::daemon::{Daemon, Settings, quorate};
use reqwest::Method;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const TOKEN: &str = "0123456789abcdef";
const POLICIES: &str = "
policies:
  - { name: keys, domain: api, match: [{ key: api_key }], limit: { rate: 1/d, burst: 1 }, mode: split }
  - { name: tenants, domain: api, match: [{ key: tenant }], limit: { rate: 1/d, burst: 1 }, mode: split }
";

async fn daemon(more: &str) -> Daemon {
    Daemon::start(Settings { redis: None, more: more.to_owned(), ..Settings::alone("", POLICIES) }).await
}

async fn status(api: &Api, path: &str, headers: &[(&str, &str)]) -> u16 {
    api.get_with(path, headers).await.expect("an answer").status
}

#[tokio::test]
async fn a_foreign_page_reads_and_spends_nothing() {
    let daemon = daemon("").await;
    let (api, admin, foreign) =
        (daemon.api(), daemon.admin(), [("host", "evil.example:8083"), ("accept-language", "en")]);
    assert_eq!(status(&admin, "/metrics", &foreign[..1]).await, 200, "a scrape under a public name");
    for path in
        ["/v1/state", "/v1/policies", "/v1/events", "/v1/buckets/tenants?tenant=7", "/metrics", "/console"]
    {
        assert_eq!(status(&admin, path, &foreign).await, 403, "{path}");
    }
    assert_eq!(
        (status(&admin, "/healthz", &foreign).await, status(&admin, "/readyz", &foreign).await),
        (200, 200)
    );
    for (host, expected) in
        [("LocalHost:1", 200), ("[::1]:1", 200), ("quorate", 200), ("127.0.0.1.evil.example.", 403)]
    {
        assert_eq!(status(&admin, "/v1/state", &[("host", host)]).await, expected, "{host}");
    }
    let body = check_body("api", &[("tenant", "7")], 1).to_string();
    let origin = ("origin", "http://evil.example:8083");
    for path in ["/v1/check", "/v1/report", "/v1/acquire"] {
        for headers in [&[origin][..], &[origin, foreign[0]], &[("origin", "null")]] {
            let answer = api.request(Method::POST, path, &body, headers).await.expect("an answer");
            assert_eq!(answer.status, 403, "{path} {headers:?}");
        }
    }
    assert_eq!(api.check("api", &[("tenant", "7")], 1).await.status, 200, "the only token is unspent");

    let http2 = reqwest::Client::builder().no_proxy().http2_prior_knowledge().build().expect("a client");
    for (origin, expected) in [(&*admin.url(), 200), (origin.1, 403)] {
        let change =
            http2.put(format!("{}/v1/log-filter", admin.url())).header("origin", origin).body("info");
        assert_eq!(change.send().await.expect("an answer").status(), expected, "HTTP/2 from {origin}");
    }
}

#[tokio::test]
#[ignore = "long"]
async fn a_caller_with_a_token_may_pass_on_an_origin() {
    let tokens = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&tokens, format!("shop {TOKEN}\n")).expect("the token is written");
    let daemon = daemon(&format!("caller_tokens_file: {}\n", tokens.path().display())).await;
    let body = check_body("api", &[("tenant", "7")], 1).to_string();
    let headers = [("origin", "https://shop.example"), ("x-quorate-token", TOKEN)];
    let answer = daemon.api().request(Method::POST, "/v1/check", &body, &headers).await;
    assert_eq!(answer.expect("an answer").status, 200);
}

#[tokio::test]
#[ignore = "long"]
async fn redacted_lookups_and_unlisted_hosts_need_the_token() {
    let daemon =
        daemon(&format!("admin_token: {TOKEN}\nredact: [api_key]\nadmin_hosts: [Ops.example]\n")).await;
    let (admin, bearer) = (daemon.admin(), format!("Bearer {TOKEN}"));
    for query in ["api_key=guess", "x=1&api%5Fkey=guess"] {
        assert_eq!(status(&admin, &format!("/v1/buckets/keys?{query}"), &[]).await, 401);
    }
    let file = daemon.config_file().with_file_name("token");
    std::fs::write(&file, format!("\u{feff}{TOKEN}\r\n")).expect("the token is written");
    let flags = [format!("--admin={}", admin.url()), format!("--token-file={}", file.display())];
    let shown = quorate(&["bucket", "show", "--policy=keys", "api_key=k", &flags[0], &flags[1]]).await;
    assert!(shown.status.success(), "{shown:?}");

    assert_eq!(status(&admin, "/metrics", &[("host", "ops.example:443")]).await, 200);
    assert_eq!(status(&admin, "/metrics", &[("host", "other.example")]).await, 403);
    assert_eq!(
        status(&admin, "/v1/state", &[("host", "other.example"), ("authorization", &bearer)]).await,
        200
    );
}

#[tokio::test]
#[ignore = "long"]
async fn a_daemon_says_what_is_wrong_with_its_settings() {
    let env =
        [("QUORATE_LOG", "warning"), ("QUORATE_PORT", "25150")].map(|(k, v)| (k.to_owned(), v.to_owned()));
    let policies = POLICIES.replace("key: tenant", "key: tenant, value: a*b");
    let mut daemon =
        Daemon::down(Settings { redis: None, env: env.into(), ..Settings::alone("", &policies) });
    std::fs::write(daemon.data_dir(), "").expect("a file in the directory's place");
    daemon.spawn();
    assert!(!daemon.ended(Duration::from_secs(60)).await.success());
    for line in ["QUORATE_PORT: warning", "`a*b` has a `*` before its end", "name a directory that"] {
        assert!(daemon.log().contains(line), "{line}");
    }
}

#[tokio::test]
#[ignore = "long"]
async fn probes_get_past_idle_and_stalled_connections() {
    let daemon = daemon("").await;
    let url = daemon.admin().url();
    let open = async |sent: &str| {
        let mut stream = TcpStream::connect(url.trim_start_matches("http://")).await.expect("a connection");
        stream.write_all(sent.as_bytes()).await.expect("the bytes are sent");
        stream
    };
    let mut events = open("GET /v1/events HTTP/1.1\r\nhost: localhost\r\n\r\n").await;
    events.read_u8().await.expect("the stream begins");
    let probe_behind = async |sent: &str| {
        let _held = futures::future::join_all((0..300).map(|_| open(sent))).await;
        assert_eq!(status(&daemon.admin().fresh(), "/healthz", &[]).await, 200, "behind {sent:?}");
    };
    probe_behind("").await;
    let ended = tokio::time::timeout(Duration::from_millis(500), events.read_to_end(&mut Vec::new())).await;
    assert!(ended.is_err(), "the event stream stays open");
    probe_behind("GET /healthz HTTP/1.1\r\nhost: localhost\r\n\r\n").await;
    probe_behind("POST /v1/buckets/keys/reset HTTP/1.1\r\nhost: localhost\r\ncontent-length: 9\r\n\r\n")
        .await;
}
