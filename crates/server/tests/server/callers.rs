//! TLS, client certificates, bearer tokens and the connection limit per address, over real sockets.

use crate::limiter::{Limiter, policy};
use crate::{Answer, Fixture, client_builder, patient};
use envoy_types::pb::envoy::extensions::common::ratelimit::v3::RateLimitDescriptor;
use envoy_types::pb::envoy::extensions::common::ratelimit::v3::rate_limit_descriptor::Entry;
use envoy_types::pb::envoy::service::ratelimit::v3::RateLimitRequest;
use prost::Message as _;
use quorate_config::{AttributeSource, ForwardAuth, Secret};
use quorate_limiter::new_buckets::Caller;
use quorate_os::tls::TlsFiles;
use quorate_quota::limit::Unit;
use quorate_server::Options;
use quorate_server::callers::{BearerTokens, CallerAuth, CallerTls};
use quorate_testing::HANG;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

const BODY: &str = r#"{"domain":"api","attributes":{"tenant":"7"}}"#;
const ALICE: &str = "Bearer alices-own-secret-token";

fn limiter() -> Limiter {
    Limiter::new(vec![policy("tenants", &["tenant"], 1_000, Unit::Minute, 1_000)])
}

fn options(callers: CallerAuth) -> Options {
    Options { workers: 1, callers, ..patient() }
}

fn tokens(names: &[&str]) -> Arc<BearerTokens> {
    let token = |name: &&str| ((*name).into(), Secret::new(&format!("{name}s-own-secret-token")));
    Arc::new(BearerTokens::new(&names.iter().map(token).collect::<Vec<_>>()))
}

/// A CA that writes the certificates it issues to files.
struct Authority {
    folder: TempDir,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mut params = CertificateParams::new(vec![]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        std::fs::write(folder.path().join("ca"), params.self_signed(&key).unwrap().pem()).unwrap();
        Self { folder, issuer: Issuer::new(params, key) }
    }

    /// Issues a certificate and key, replacing any files of this name.
    fn issue(&self, name: &str) -> TlsFiles {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        let path = |what: &str| self.folder.path().join(format!("{name}.{what}"));
        std::fs::write(path("cert"), certificate.pem()).unwrap();
        std::fs::write(path("key"), key.serialize_pem()).unwrap();
        TlsFiles { cert: path("cert"), key: path("key"), ca: None }
    }

    fn ca(&self) -> PathBuf {
        self.folder.path().join("ca")
    }

    /// A client that trusts this CA and presents `identity`. gRPC needs `http2`.
    fn client(&self, identity: Option<&TlsFiles>, http2: bool) -> reqwest::Client {
        let http = client_builder();
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(self.ca()).unwrap()).unwrap();
        let builder = rustls::ClientConfig::builder().with_root_certificates(roots);
        let mut config = match identity {
            None => builder.with_no_client_auth(),
            Some(files) => {
                let chain = vec![CertificateDer::from_pem_file(&files.cert).unwrap()];
                builder
                    .with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(&files.key).unwrap())
                    .unwrap()
            }
        };
        config.alpn_protocols = if http2 { vec![b"h2".to_vec()] } else { vec![b"http/1.1".to_vec()] };
        // Disable pooling, so that each call makes a new handshake.
        http.tls_backend_preconfigured(config).pool_max_idle_per_host(0).build().unwrap()
    }
}

async fn check(client: &reqwest::Client, to: SocketAddr) -> Result<Answer, reqwest::Error> {
    let url = format!("https://127.0.0.1:{}/v1/check", to.port());
    Ok(Answer::of(client.post(url).body(BODY).send().await?).await)
}

/// Calls `ShouldRateLimit` without a gRPC client and returns the status code.
async fn should_rate_limit(
    client: &reqwest::Client,
    base: &str,
    token: Option<&str>,
) -> Result<String, reqwest::Error> {
    let entries = vec![Entry { key: "tenant".into(), value: "7".into() }];
    let descriptors = vec![RateLimitDescriptor { entries, ..RateLimitDescriptor::default() }];
    let message = RateLimitRequest { domain: "api".into(), descriptors, hits_addend: 1 }.encode_to_vec();
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    let url = format!("{base}/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit");
    let mut request = client.post(url).header("content-type", "application/grpc").header("te", "trailers");
    if let Some(token) = token {
        request = request.header("authorization", token);
    }
    let answer = request.body([&[0], &length[..], &message].concat()).send().await?;
    // An error has its status in the headers. A decision has it in the trailers, which reqwest hides.
    let status = answer.headers().get("grpc-status").map(|s| s.to_str().unwrap().to_owned());
    let body = answer.bytes().await?;
    Ok(status.unwrap_or_else(|| if body.is_empty() { "?".into() } else { "0".into() }))
}

#[tokio::test]
async fn both_listeners_serve_tls() {
    let authority = Authority::new();
    let tls = Arc::new(CallerTls::load(authority.issue("server")).unwrap());
    let front = Fixture::with(limiter(), options(CallerAuth { tls: Some(tls), tokens: None })).await;
    let (http, grpc) = (front.server.http(), front.server.grpc());
    for http2 in [false, true] {
        assert_eq!(check(&authority.client(None, http2), http).await.unwrap().status, 200);
    }
    let base = format!("https://127.0.0.1:{}", grpc.port());
    assert_eq!(should_rate_limit(&authority.client(None, true), &base, None).await.unwrap(), "0");
    assert!(
        should_rate_limit(&authority.client(None, false), &base, None).await.is_err(),
        "gRPC is not HTTP/1"
    );
    assert!(
        check(&Authority::new().client(None, false), http).await.is_err(),
        "the client trusts another CA"
    );
    // Plain HTTP gets no answer, and nothing hangs.
    let mut plain = TcpStream::connect(http).await.unwrap();
    plain.write_all(b"POST /v1/check HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    let mut answer = Vec::new();
    let _ = timeout(HANG, plain.read_to_end(&mut answer)).await.expect("the server closes the connection");
    assert!(!answer.starts_with(b"HTTP/"), "{answer:?}");
    assert!(front.server.drain().await);
}

#[tokio::test]
async fn client_certificates_are_verified_and_identify_the_caller() {
    let (ours, theirs) = (Authority::new(), Authority::new());
    let files = TlsFiles { ca: Some(ours.ca()), ..ours.issue("server") };
    let tls = Arc::new(CallerTls::load(files).unwrap());
    let front = Fixture::with(limiter(), options(CallerAuth { tls: Some(tls), tokens: None })).await;
    let (http, base) = (front.server.http(), format!("https://127.0.0.1:{}", front.server.grpc().port()));
    let (alice, mallory) = (ours.issue("alice"), theirs.issue("mallory"));
    assert_eq!(check(&ours.client(Some(&alice), true), http).await.unwrap().status, 200);
    assert_eq!(should_rate_limit(&ours.client(Some(&alice), true), &base, None).await.unwrap(), "0");
    for identity in [None, Some(&mallory)] {
        assert!(check(&ours.client(identity, true), http).await.is_err());
        assert!(should_rate_limit(&ours.client(identity, true), &base, None).await.is_err());
    }
    let leaf = CertificateDer::from_pem_file(&alice.cert).unwrap();
    let all: Vec<Caller> = front.limiter.callers();
    assert_eq!(all, [Caller::certificate(&leaf); 2], "only the trusted certificate reached the limiter");
}

#[tokio::test]
async fn a_reloaded_certificate_applies_to_new_connections() {
    let (old, new) = (Authority::new(), Authority::new());
    let files = old.issue("server");
    let tls = Arc::new(CallerTls::load(files.clone()).unwrap());
    let front =
        Fixture::with(limiter(), options(CallerAuth { tls: Some(Arc::clone(&tls)), tokens: None })).await;
    let http = front.server.http();
    assert_eq!(check(&old.client(None, false), http).await.unwrap().status, 200);
    let renewed = new.issue("server");
    std::fs::copy(&renewed.cert, &files.cert).unwrap();
    assert!(tls.reload().is_err(), "its key is not there yet");
    assert_eq!(check(&old.client(None, false), http).await.unwrap().status, 200, "the old one stays");
    std::fs::copy(&renewed.key, &files.key).unwrap();
    tls.reload().unwrap();
    assert_eq!(check(&new.client(None, false), http).await.unwrap().status, 200);
    assert!(check(&old.client(None, false), http).await.is_err());
}

#[tokio::test]
async fn tokens_are_required_and_identify_the_caller() {
    let known = tokens(&["alice", "bob"]);
    let callers = CallerAuth { tls: None, tokens: Some(Arc::clone(&known)) };
    let front = Fixture::with(limiter(), options(callers)).await;
    let url = format!("http://{}/v1/check", front.server.http());
    let ask = async |authorization: Option<&str>| {
        let request = front.client.post(&url).body(BODY);
        let request = match authorization {
            Some(value) => request.header("authorization", value),
            None => request,
        };
        Answer::of(request.send().await.unwrap()).await
    };
    assert_eq!(ask(Some(ALICE)).await.status, 200);
    assert_eq!(front.limiter.callers(), [Caller::token("alice")]);
    for wrong in [None, Some("Bearer mallorys-own-secret-token"), Some("Basic YTpi"), Some("")] {
        let answer = ask(wrong).await;
        assert_eq!((answer.status, answer.header("www-authenticate")), (401, Some("Bearer")), "{wrong:?}");
        assert_eq!(answer.header("content-type"), Some("application/problem+json"));
    }
    // An unauthenticated caller does not even learn which paths exist.
    let other = front.client.get(format!("http://{}/nothing", front.server.http())).send().await.unwrap();
    assert_eq!(other.status().as_u16(), 401);
    assert_eq!(front.limiter.callers().len(), 1, "nothing else was decided");

    known.set(&[("carol".into(), Secret::new("carols-own-secret-token"))]);
    assert_eq!(ask(Some(ALICE)).await.status, 401, "a removed token is rejected");
    assert_eq!(ask(Some("Bearer carols-own-secret-token")).await.status, 200);
    let text = front.metrics.encode().unwrap();
    assert!(text.contains("quorate_unauthenticated_total{region=\"test\",protocol=\"http\"} 6"), "{text}");
}

/// A proxy sends its own token and passes on the `Authorization` that its client meant for the backend.
#[tokio::test]
async fn the_proxy_token_takes_precedence_over_authorization() {
    let callers = CallerAuth { tls: None, tokens: Some(tokens(&["alice", "proxy"])) };
    let forward_auth = ForwardAuth {
        domain: "api".into(),
        trusted_proxies: 0,
        attributes: vec![("tenant".into(), AttributeSource::Path)],
    };
    let front =
        Fixture::with(limiter(), Options { forward_auth: Some(forward_auth.into()), ..options(callers) })
            .await;
    let url = format!("http://{}/v1/forward-auth", front.server.http());
    let ask = async |own: Option<&str>, clients: Option<&str>| {
        let mut request = front.client.get(&url).header("x-forwarded-uri", "/7");
        for (name, value) in [("x-quorate-token", own), ("authorization", clients)] {
            if let Some(value) = value {
                request = request.header(name, value);
            }
        }
        request.send().await.unwrap().status().as_u16()
    };
    let own = "proxys-own-secret-token";
    assert_eq!(ask(Some(own), Some("Bearer a-token-for-somebody-else")).await, 200);
    assert_eq!(front.limiter.callers(), [Caller::token("proxy")]);
    assert_eq!(
        ask(Some("guessed"), Some(ALICE)).await,
        401,
        "the client's token does not replace a wrong proxy token"
    );
    assert_eq!(ask(None, Some("Bearer a-token-for-somebody-else")).await, 401);
    assert_eq!(front.limiter.callers().len(), 1, "nothing else was decided");
}

#[tokio::test]
async fn grpc_requires_a_token_except_for_health() {
    let callers = CallerAuth { tls: None, tokens: Some(tokens(&["alice"])) };
    let front = Fixture::with(limiter(), options(callers)).await;
    let http2 = client_builder().http2_prior_knowledge().build().unwrap();
    let base = format!("http://{}", front.server.grpc());
    assert_eq!(should_rate_limit(&http2, &base, Some(ALICE)).await.unwrap(), "0");
    // 16: UNAUTHENTICATED.
    assert_eq!(should_rate_limit(&http2, &base, Some("Bearer somebody-elses-token")).await.unwrap(), "16");
    assert_eq!(should_rate_limit(&http2, &base, None).await.unwrap(), "16");
    assert_eq!(front.limiter.callers(), [Caller::token("alice")]);
    // Health probes carry no bearer token.
    let probe = http2.post(format!("{base}/grpc.health.v1.Health/Check"));
    let probe = probe.header("content-type", "application/grpc").header("te", "trailers");
    let answer = probe.body(vec![0; 5]).send().await.unwrap();
    assert_eq!(answer.headers().get("grpc-status"), None);
    assert_eq!(answer.bytes().await.unwrap()[..], [0, 0, 0, 0, 2, 8, 1], "SERVING");
}

#[tokio::test]
async fn connections_per_address_are_limited() {
    let limits = Options { connections_per_address_max: 3, ..options(CallerAuth::default()) };
    let front = Fixture::with(limiter(), limits).await;
    let to = front.server.http();
    let request =
        format!("POST /v1/check HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n{BODY}", BODY.len());
    let open = async || {
        let mut stream = TcpStream::connect(to).await.unwrap();
        stream.write_all(request.as_bytes()).await.ok()?;
        let mut head = [0; 12];
        let read = timeout(HANG, stream.read_exact(&mut head)).await.expect("an answer, or the end");
        read.ok().map(|_| {
            assert_eq!(&head, b"HTTP/1.1 200");
            stream
        })
    };
    let mut streams = Vec::new();
    for _ in 0..3 {
        streams.push(open().await.expect("the connection is accepted"));
    }
    assert!(open().await.is_none(), "one too many");
    assert!(front.metrics.connections_refused(quorate_telemetry::metrics::Protocol::Http).get() >= 1);
    streams.pop();
    let again = async {
        while open().await.is_none() {
            tokio::task::yield_now().await;
        }
    };
    timeout(HANG, again).await.expect("closing a connection frees its slot");
}
