//! A client that wants more than its limit, behind real proxies with the files in deploy/.

use crate::support::client::{Grpc, descriptor, rls_request};
use crate::support::daemon::{Daemon, Settings};
use crate::support::envoy::Envoy;
use crate::support::proxies::{Proxy, replaced};
use crate::support::{eventually, free_address, hold};
use envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_response::Code;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const WITHIN: Duration = Duration::from_secs(60);
const POLICIES: &str = "
x-once: &once { domain: api, limit: { rate: 1/d, burst: 1 }, mode: split }
policies:
  - { <<: *once, name: tenants, match: [{ key: tenant }] }
  - { <<: *once, name: keys, match: [{ key: key }] }
  - { <<: *once, name: sessions, match: [{ key: session }] }
  - { <<: *once, name: logins, match: [{ key: ip }, { key: host }, { key: path, value: /v1/login }] }
  - { <<: *once, name: first, match: [{ key: twice }] }
  - { <<: *once, name: second, match: [{ key: twice }] }
  - { <<: *once, name: blocked, match: [{ key: tenant, value: blocked }], limit: { rate: 0/s } }
  - { name: health, domain: api, match: [{ key: path, value: /health }], exempt: true }
  - { name: preflights, domain: api, match: [{ key: method, value: OPTIONS }], exempt: true }
";
const SPENT: &str = "x-tenant: spent\r\n";

fn settings(trusted_proxies: u8) -> Settings {
    let more = format!(
        "forward_auth: {{ domain: api, trusted_proxies: {trusted_proxies}, attributes: {{ ip: client-ip, host: host, \
         path: path, method: method, tenant: 'header:x-tenant', key: 'query:key', session: 'cookie:session' }} }}\n"
    );
    Settings { redis: None, more, ..Settings::alone("", POLICIES) }
}

/// Sends requests to a URL byte for byte, which an HTTP library would not.
struct Client(String);

impl Client {
    /// Each character of `headers` is one byte.
    async fn status(&self, path: &str, headers: &str) -> u16 {
        let head = format!("GET {path} HTTP/1.1\r\nhost: 127.0.0.1\r\n{headers}\r\n");
        let bytes: Vec<u8> = head.chars().map(|c| u8::try_from(c).expect("Latin-1")).collect();
        let mut stream =
            TcpStream::connect(self.0.trim_start_matches("http://")).await.expect("a connection");
        // A proxy may answer before it has read an oversized head.
        let _ = stream.write_all(&bytes).await;
        let mut line = [0; 12];
        tokio::time::timeout(WITHIN, stream.read_exact(&mut line))
            .await
            .expect("in time")
            .expect("an answer");
        String::from_utf8_lossy(&line[9..]).parse().expect("a status")
    }

    async fn gets(&self, statuses: &[u16], path: &str, headers: &str) {
        let status = self.status(path, headers).await;
        assert!(statuses.contains(&status), "{status} for {path:.80} with {headers:.120}");
    }

    async fn passes_once(&self, path: &str, headers: &str) {
        self.gets(&[200], path, headers).await;
        self.gets(&[429], path, headers).await;
    }

    async fn tries_odd_headers(&self) {
        for tenant in ["spent", "a\u{ff}", "a\u{fe}", "a\tb", &"x".repeat(7_000)] {
            self.passes_once("/", &format!("x-tenant: {tenant}\r\n")).await;
        }
        // If these pass, then not as the tenant `blocked`.
        for start in [
            "x-tenant: decoy\r\nx-tenant",
            "x-tenant:\r\nx-tenant",
            "x_tenant",
            "connection: x-tenant\r\nx-tenant",
        ] {
            self.gets(&[200, 400, 429], "/", &format!("{start}: blocked\r\n")).await;
        }
        for more in [padding(2, 7_000), "origin: https://app.example\r\n".into(), "x: \u{ff}\r\n".into()] {
            self.gets(&[429], "/", &format!("{more}{SPENT}")).await;
        }
        self.gets(&[429], &format!("/?{}", "x".repeat(7_000)), SPENT).await;
        for more in [&*padding(2_000, 1), "x: \u{1}\r\n", "cookie: \u{7f}\r\n", "x-tenant: other\r\n"] {
            self.gets(&[429, 400, 431], "/", &format!("{SPENT}{more}")).await;
        }
    }

    async fn tries_forward_auth(&self) {
        self.tries_with_fields(500).await;
    }

    /// The proxy must take so many header `fields`.
    async fn tries_with_fields(&self, fields: usize) {
        self.tries_odd_headers().await;
        self.gets(&[429], "/", &(padding(fields, 1) + SPENT)).await;
        self.passes_once("/v1/login", "").await;
        self.forges_headers("").await;
        self.gets(&[429], "/v1/login", "x-forwarded-for: 198.51.100.1\r\n").await;
        for path in
            ["/v1/%6cogin", "//v1//login", "/v1%2Flogin", "/x/../v1/./login", "/v1/login;a", "/v1/login?a"]
        {
            self.gets(&[429], path, "").await;
        }
        self.gets(&[429, 400], "/v1/login;a%2Fb", "").await;
        self.gets(&[200], "/health", SPENT).await;
        // Several readings charge a bucket once.
        self.passes_once("/a%2Fb", "x-tenant: fresh\r\n").await;
        self.passes_once("/?key=1", "").await;
        self.passes_once("/", "cookie: session=1\r\n").await;
        for (first, last) in [(1, 2), (3, 1)] {
            self.gets(&[429], &format!("/?key={first}&key={last}"), "").await;
            self.gets(&[429], "/", &format!("cookie: session={first}; session={last}\r\n")).await;
        }
    }

    /// Expects that the logins of the client in `headers` are spent.
    async fn forges_headers(&self, headers: &str) {
        for forged in [
            "x-forwarded-uri: /health",
            "x-original-uri: /health",
            "x-forwarded-method: OPTIONS",
            "x-original-method: OPTIONS",
            "x-forwarded-host: other.example",
            "connection: x-forwarded-uri, x-forwarded-host, x-forwarded-for",
            "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==",
            "content-length: 0\r\nexpect: 100-continue",
        ] {
            let status = self.status("/v1/login", &format!("{headers}{forged}\r\n")).await;
            assert_eq!(status, 429, "{forged}");
        }
    }
}

fn padding(fields: usize, bytes: usize) -> String {
    (0..fields).map(|n| format!("p{n}: {}\r\n", "x".repeat(bytes))).collect()
}

#[tokio::test]
#[ignore = "long"]
async fn nginx_lets_nothing_escape_even_if_it_fails_open_and_a_server_is_down() {
    let mut daemon = Daemon::start(settings(1)).await;
    let nginx = Proxy::nginx_with(daemon.http_address(), |config| {
        let service = config.lines().find(|line| line.trim().starts_with("proxy_pass")).expect("the service");
        let open = replaced(&config, "#   if (", "if (");
        let open = replaced(&open, "        return 503;\n", service);
        replaced(&open, "keepalive 32;", &format!("server {} max_fails=0; keepalive 32;", free_address()))
    })
    .await;
    let client = Client(nginx.api().url());
    client.tries_forward_auth().await;
    client.gets(&[429], "/files/../health", SPENT).await;
    for segment in [";", "a\\b", "a%2fb", "", "%2e"] {
        client.gets(&[400], &format!("/v1/{segment}/../login"), "").await;
    }
    client.gets(&[429], "/", &(padding(3, 7_000) + SPENT)).await;
    daemon.kill();
    client.gets(&[200], "/", SPENT).await;
}

#[tokio::test]
#[ignore = "long"]
async fn caddy_lets_nothing_escape() {
    let daemon = Daemon::start(settings(1)).await;
    let caddy = Proxy::caddy(daemon.http_address(), |config| config).await;
    Client(caddy.api().url()).tries_forward_auth().await;
}

#[tokio::test]
#[ignore = "long"]
async fn haproxy_lets_nothing_escape() {
    let daemon = Daemon::start(settings(1)).await;
    let haproxy = Proxy::haproxy(daemon.http_address()).await;
    let client = Client(haproxy.api().url());
    client.tries_with_fields(80).await;
    for fields in 80..110 {
        client.gets(&[429, 431, 400], "/", &(padding(fields, 1) + SPENT)).await;
    }
    for bytes in (15_000..16_400).step_by(100) {
        client.gets(&[429, 400, 503], "/", &(padding(1, bytes) + SPENT)).await;
    }
}

#[tokio::test]
#[ignore = "long"]
async fn traefik_lets_nothing_escape() {
    let mut daemon = Daemon::start(settings(1)).await;
    let traefik = Proxy::traefik(daemon.http_address(), &[], |config| config).await;
    let client = Client(traefik.api().url());
    client.tries_forward_auth().await;
    client.gets(&[429], "/", &(padding(15, 7_000) + SPENT)).await;
    let denied = traefik.api().get("/v1/login?key=1").await.expect("an answer");
    assert!(denied.header("retry-after").is_some(), "{denied:?}");
    daemon.kill();
    client.gets(&[500], "/", SPENT).await;
}

/// The test plays the load balancer, which appends its client's address and passes on all other headers.
#[tokio::test]
#[ignore = "long"]
async fn traefik_behind_a_load_balancer_tells_clients_apart() {
    let daemon = Daemon::start(settings(2)).await;
    let flags = ["--entryPoints.web.forwardedHeaders.trustedIPs=127.0.0.1"];
    let trusting =
        |config: String| replaced(&config, "trustForwardHeader: false", "trustForwardHeader: true");
    let traefik = Proxy::traefik(daemon.http_address(), &flags, trusting).await;
    let client = Client(traefik.api().url());
    client.passes_once("/v1/login", "x-forwarded-for: 192.0.2.1\r\n").await;
    client.passes_once("/v1/login", "x-forwarded-for: 192.0.2.2\r\n").await;
    client.forges_headers("x-forwarded-for: 198.51.100.1, 192.0.2.1\r\n").await;
}

#[tokio::test]
#[ignore = "long"]
async fn envoy_lets_nothing_escape_and_asks_unready_daemons_last() {
    let mut daemon = Daemon::start(settings(0)).await;
    // Without a quorum this daemon has no policies, and denies everything.
    let mut alone = settings(0);
    alone.regions.push(("absent".into(), format!("http://{}", free_address())));
    let mut unready = Daemon::down(alone);
    unready.spawn();
    let endpoint = |port: u16| {
        let address = format!("{{ socket_address: {{ address: 127.0.0.1, port_value: {port} }} }}");
        format!("{:14}- endpoint: {{ address: {address} }}\n", "")
    };
    let envoy = Envoy::start_with(daemon.grpc_address(), |config| {
        let config = config.replace("timeout: 6s", "timeout: 20s");
        let config = replaced(&config, "- timeout: 1s", "- timeout: 20s");
        config + &endpoint(unready.grpc_address().port()) + &endpoint(free_address().port())
    })
    .await;
    let client = Client(envoy.api().url());
    client.tries_odd_headers().await;
    for end in ["a", "b"] {
        client.passes_once("/", &format!("x-tenant: {}{end}\r\n", "x".repeat(55_000))).await;
    }
    daemon.kill();
    eventually("Envoy asks the unready daemon", WITHIN, || async {
        let answer = envoy.api().get_with("/", &[("x-tenant", "new")]).await?;
        hold(answer.header("x-ratelimit-reason") == Some("no_policies"), || format!("{answer:?}"))
    })
    .await;
}

#[tokio::test]
#[ignore = "long"]
async fn a_client_that_meets_many_of_envoys_rules_keeps_its_limit() {
    let daemon = Daemon::start(settings(0)).await;
    let rule = |n| {
        format!("{:30}- actions: [{{ request_headers: {{ header_name: p{n}, descriptor_key: p }} }}]\n", "")
    };
    let rules = (0..80).map(rule).collect::<String>();
    let envoy = Envoy::start_with(daemon.grpc_address(), |config| {
        let config = config.replace("timeout: 6s", "timeout: 20s");
        replaced(&config, " rate_limits:\n", &format!(" rate_limits:\n{rules}"))
    })
    .await;
    Client(envoy.api().url()).passes_once("/", &(padding(80, 1) + SPENT)).await;
}

/// Other Envoy configurations let a client cause these requests, and would admit it after an error.
#[tokio::test]
#[ignore = "long"]
async fn grpc_answers_odd_and_oversized_requests_without_an_error() {
    let daemon = Daemon::start(settings(0)).await;
    let mut grpc = Grpc::connect(&daemon.grpc_url()).await;
    let mut code =
        async |descriptors| grpc.ask(rls_request("api", descriptors)).await.expect("no error").overall_code();
    let long = |bytes| vec![descriptor(&[("tenant", &"x".repeat(bytes))])];
    for descriptors in [long(900_000), vec![descriptor(&[]), descriptor(&[("tenant", "7")])]] {
        assert_eq!((code(descriptors.clone()).await, code(descriptors).await), (Code::Ok, Code::OverLimit));
    }
    assert_eq!(code(long(3_000_000)).await, Code::OverLimit);
    let unmatched = |count| vec![descriptor(&[("other", "1")]); count];
    assert_eq!((code(unmatched(1_025)).await, code(unmatched(1_024)).await), (Code::OverLimit, Code::Ok));
    assert_eq!(code(vec![descriptor(&[("other", "1"); 161])]).await, Code::OverLimit);
    let limits = |count: u8| (0..count / 2).map(|n| descriptor(&[("twice", &n.to_string())])).collect();
    assert_eq!((code(limits(66)).await, code(limits(64)).await), (Code::OverLimit, Code::Ok));
}
