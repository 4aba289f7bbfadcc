//! The service under load, and the gRPC and HTTP clients that call it.

use anyhow::{Context as _, bail};
use bytes::{Bytes, BytesMut};
use envoy_types::pb::envoy::extensions::common::ratelimit::v3::RateLimitDescriptor;
use envoy_types::pb::envoy::extensions::common::ratelimit::v3::rate_limit_descriptor::Entry;
use envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_response::Code;
use envoy_types::pb::envoy::service::ratelimit::v3::{RateLimitRequest, RateLimitResponse};
use envoy_types::pb::google::protobuf::value::Kind;
use h2::RecvStream;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use prost::Message as _;
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;
use tonic::Code as GrpcCode;

/// The largest response that is accepted, in bytes.
const ANSWER_BYTES_MAX: usize = 256 * 1024;
/// The HTTP/2 flow control window, in bytes: more than 1,024 concurrent responses need.
const WINDOW_BYTES: u32 = 4 * 1024 * 1024;
/// The placeholder for the key in a descriptor's value.
const KEY: &str = "{key}";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// Envoy's rate limit service, over HTTP/2.
    Grpc,
    /// `POST /v1/check`, over HTTP/1.1.
    Http,
}

/// A parsed `--target`.
#[derive(Clone, Debug)]
pub struct Target {
    /// The URL as given, for the report.
    pub url: String,
    pub protocol: Protocol,
    encrypted: bool,
    host: String,
    port: u16,
}

impl Target {
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.encrypted
    }
}

impl FromStr for Target {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let hint = "want grpc://HOST:PORT or http://HOST:PORT (grpcs:// or https:// for TLS)";
        let parsed = url::Url::parse(text).context(hint)?;
        let (protocol, encrypted) = match parsed.scheme() {
            "grpc" => (Protocol::Grpc, false),
            "grpcs" => (Protocol::Grpc, true),
            "http" => (Protocol::Http, false),
            "https" => (Protocol::Http, true),
            _ => bail!(hint),
        };
        let host = parsed.host_str().context(hint)?.trim_matches(['[', ']']).to_owned();
        let port = parsed.port_or_known_default().context(hint)?;
        if !matches!(parsed.path(), "" | "/") || parsed.query().is_some() || !parsed.username().is_empty() {
            bail!(hint);
        }
        Ok(Self { url: text.trim_end_matches('/').to_owned(), protocol, encrypted, host, port })
    }
}

/// The settings that all requests share.
pub struct RequestSettings {
    /// The domain of the policies.
    pub domain: String,
    /// Keys and values; `{key}` in a value becomes the request's key.
    pub entries: Vec<(String, String)>,
    pub cost: u32,
    /// The timeout of one request, including the time to connect.
    pub timeout: Duration,
    /// The value of the `Authorization` header.
    pub token: Option<HeaderValue>,
    pub tls: Option<Arc<rustls::ClientConfig>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    Allowed,
    /// A denial, with its reason.
    Denied(String),
}

/// Why a request got no decision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// No connection could be made.
    Unreachable,
    /// The timeout passed, before or after the request was sent.
    TimedOut,
    /// The connection broke, or the response is malformed.
    Broken,
    /// The service answered with this error status.
    Refused(String),
}

impl Failure {
    /// The failure's name in the report.
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Self::Unreachable => "unreachable",
            Self::TimedOut => "timeout",
            Self::Broken => "broken",
            Self::Refused(status) => status,
        }
    }
}

/// A connection that opens on first use and reopens after it breaks.
pub struct Connection {
    target: Arc<Target>,
    setup: Arc<RequestSettings>,
    /// The request head, built once.
    head: Request<()>,
    /// Over HTTP/1.1 this stays locked for the whole exchange, since only one request can be in flight.
    sender: Mutex<Option<Sender>>,
}

enum Sender {
    Http1(http1::SendRequest<Full<Bytes>>),
    /// The sender and the task that drives its connection. It uses `h2` directly, because a heavier client
    /// would distort the latency.
    Http2(h2::client::SendRequest<Bytes>, JoinHandle<()>),
}

trait Transport: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Transport for T {}

impl Connection {
    /// Prepares a connection without opening it.
    ///
    /// # Errors
    /// The target's host is not valid in a request.
    pub fn new(target: Arc<Target>, setup: Arc<RequestSettings>) -> anyhow::Result<Self> {
        let head = setup.head(&target).with_context(|| target.url.clone())?;
        Ok(Self { target, setup, head, sender: Mutex::new(None) })
    }

    /// Requests a decision for one key.
    ///
    /// # Errors
    /// See [`Failure`].
    pub async fn check(&self, key: u64) -> Result<Decision, Failure> {
        let outcome = tokio::time::timeout(self.setup.timeout, self.exchange(key)).await;
        let outcome = outcome.unwrap_or(Err(Failure::TimedOut));
        let is_lost = match &outcome {
            Err(Failure::Broken | Failure::Unreachable) => true,
            // Over HTTP/1.1 a late response would be mistaken for the next request's.
            Err(Failure::TimedOut) => self.target.protocol == Protocol::Http,
            Ok(_) | Err(Failure::Refused(_)) => false,
        };
        if is_lost {
            *self.sender.lock().await = None;
        }
        outcome
    }

    async fn exchange(&self, key: u64) -> Result<Decision, Failure> {
        let mut sender = self.sender.lock().await;
        if sender.as_ref().is_none_or(Sender::is_closed) {
            *sender = Some(self.connect().await.map_err(|_| Failure::Unreachable)?);
        }
        let head = self.head.clone();
        match &mut *sender {
            Some(Sender::Http2(http2, _)) => {
                let own = http2.clone();
                drop(sender);
                let mut own = own.ready().await.map_err(broken)?;
                let (answer, mut stream) = own.send_request(head, false).map_err(broken)?;
                stream.send_data(self.setup.message(key).into(), true).map_err(broken)?;
                grpc_answer(answer.await.map_err(broken)?).await
            }
            Some(Sender::Http1(http1)) => {
                http1.ready().await.map_err(broken)?;
                let request = head.map(|()| Full::new(self.setup.json(key).into()));
                http_answer(http1.send_request(request).await.map_err(broken)?).await
            }
            None => Err(Failure::Broken),
        }
    }

    async fn connect(&self) -> anyhow::Result<Sender> {
        let Target { host, port, protocol, encrypted, .. } = &*self.target;
        let stream = TcpStream::connect((host.as_str(), *port)).await?;
        stream.set_nodelay(true)?;
        let transport: Box<dyn Transport> = if *encrypted {
            let tls = self.setup.tls.clone().context("TLS is not set up")?;
            let mut tls = (*tls).clone();
            let speaks: &[u8] = if *protocol == Protocol::Grpc { b"h2" } else { b"http/1.1" };
            tls.alpn_protocols = vec![speaks.to_vec()];
            let name = rustls::pki_types::ServerName::try_from(host.clone())?;
            Box::new(tokio_rustls::TlsConnector::from(Arc::new(tls)).connect(name, stream).await?)
        } else {
            Box::new(stream)
        };
        // The tasks can ignore connection errors, because the pending requests fail with them.
        Ok(match protocol {
            Protocol::Grpc => {
                let mut speaks = h2::client::Builder::new();
                speaks
                    .initial_window_size(WINDOW_BYTES)
                    .initial_connection_window_size(WINDOW_BYTES)
                    .enable_push(false);
                let (sender, connection) = speaks.handshake(transport).await?;
                Sender::Http2(sender, tokio::spawn(async { connection.await.unwrap_or_default() }))
            }
            Protocol::Http => {
                let (sender, connection) = http1::handshake(TokioIo::new(transport)).await?;
                tokio::spawn(connection);
                Sender::Http1(sender)
            }
        })
    }
}

impl Sender {
    fn is_closed(&self) -> bool {
        match self {
            Self::Http1(http1) => http1.is_closed(),
            Self::Http2(_, connection) => connection.is_finished(),
        }
    }
}

impl RequestSettings {
    fn head(&self, target: &Target) -> http::Result<Request<()>> {
        let Target { host, port, protocol, encrypted, .. } = target;
        let host = if host.contains(':') { format!("[{host}]") } else { host.clone() };
        let mut request = match protocol {
            Protocol::Grpc => {
                let scheme = if *encrypted { "https" } else { "http" };
                let service = "envoy.service.ratelimit.v3.RateLimitService";
                Request::post(format!("{scheme}://{host}:{port}/{service}/ShouldRateLimit"))
                    .header(header::CONTENT_TYPE, "application/grpc")
                    .header(header::TE, "trailers")
            }
            Protocol::Http => Request::post("/v1/check")
                .header(header::HOST, format!("{host}:{port}"))
                .header(header::CONTENT_TYPE, "application/json"),
        };
        if let Some(token) = &self.token {
            request = request.header(header::AUTHORIZATION, token);
        }
        request.body(())
    }

    fn entries(&self, key: u64) -> impl Iterator<Item = (&str, String)> {
        let key = key.to_string();
        self.entries.iter().map(move |(name, value)| (name.as_str(), value.replace(KEY, &key)))
    }

    /// The gRPC message with its prefix: a compression flag and a four-byte length.
    fn message(&self, key: u64) -> Vec<u8> {
        let entry = |(key, value): (&str, String)| Entry { key: key.to_owned(), value };
        let entries = self.entries(key).map(entry).collect();
        let message = RateLimitRequest {
            domain: self.domain.clone(),
            descriptors: vec![RateLimitDescriptor { entries, ..RateLimitDescriptor::default() }],
            hits_addend: self.cost,
        };
        let length = message.encoded_len();
        let mut bytes = Vec::with_capacity(length + 5);
        bytes.push(0);
        bytes.extend_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
        message.encode_raw(&mut bytes);
        bytes
    }

    fn json(&self, key: u64) -> Vec<u8> {
        let attributes: serde_json::Map<String, serde_json::Value> =
            self.entries(key).map(|(key, value)| (key.to_owned(), value.into())).collect();
        let body = serde_json::json!({ "domain": self.domain, "attributes": attributes, "cost": self.cost });
        body.to_string().into_bytes()
    }
}

/// A TLS configuration that trusts the CA in this PEM file.
///
/// # Errors
/// The file is unreadable or invalid.
pub fn tls_config(file: &Path) -> anyhow::Result<rustls::ClientConfig> {
    use rustls::pki_types::{CertificateDer, pem::PemObject as _};
    let mut roots = rustls::RootCertStore::empty();
    let certificates =
        CertificateDer::pem_file_iter(file).with_context(|| format!("{}: cannot be read", file.display()))?;
    for certificate in certificates {
        let bad = || format!("{}: not a PEM file of certificates", file.display());
        roots.add(certificate.with_context(bad)?).with_context(bad)?;
    }
    if roots.is_empty() {
        bail!("{}: there is no certificate in it", file.display());
    }
    Ok(rustls::ClientConfig::builder().with_root_certificates(roots).with_no_client_auth())
}

fn broken<E>(_: E) -> Failure {
    Failure::Broken
}

async fn grpc_answer(response: Response<RecvStream>) -> Result<Decision, Failure> {
    let (head, mut body) = response.into_parts();
    if head.status != StatusCode::OK {
        return Err(Failure::Refused(format!("HTTP {}", head.status.as_u16())));
    }
    check_status(&head.headers)?;
    let mut bytes = Bytes::new();
    while let Some(part) = body.data().await {
        let part = part.map_err(broken)?;
        body.flow_control().release_capacity(part.len()).map_err(broken)?;
        // The whole message nearly always arrives in one frame.
        bytes = if bytes.is_empty() { part } else { BytesMut::from_iter(bytes.iter().chain(&part)).freeze() };
        if bytes.len() > ANSWER_BYTES_MAX {
            return Err(Failure::Broken);
        }
    }
    body.trailers().await.map_err(broken)?.as_ref().map_or(Ok(()), check_status)?;
    let answer =
        RateLimitResponse::decode(bytes.get(5..).unwrap_or_default()).map_err(|_| Failure::Broken)?;
    match Code::try_from(answer.overall_code) {
        Ok(Code::Ok) => Ok(Decision::Allowed),
        Ok(Code::OverLimit) => Ok(Decision::Denied(reason(&answer))),
        Ok(Code::Unknown) | Err(_) => Err(Failure::Refused("no code".to_owned())),
    }
}

/// Fails if `grpc-status` is present and not OK.
fn check_status(headers: &HeaderMap) -> Result<(), Failure> {
    let status = headers.get("grpc-status").map_or(GrpcCode::Ok, |s| GrpcCode::from_bytes(s.as_bytes()));
    if status == GrpcCode::Ok { Ok(()) } else { Err(Failure::Refused(format!("gRPC {status:?}"))) }
}

/// The reason for a denial. Quorate puts it in the metadata; other services do not.
fn reason(answer: &RateLimitResponse) -> String {
    let field = answer.dynamic_metadata.as_ref().and_then(|metadata| metadata.fields.get("reason"));
    match field.and_then(|value| value.kind.as_ref()) {
        Some(Kind::StringValue(reason)) => reason.clone(),
        _ => "over_limit".to_owned(),
    }
}

async fn http_answer(response: Response<Incoming>) -> Result<Decision, Failure> {
    let status = response.status();
    let body =
        Limited::new(response.into_body(), ANSWER_BYTES_MAX).collect().await.map_err(broken)?.to_bytes();
    let refused = || Failure::Refused(format!("HTTP {}", status.as_u16()));
    match status {
        StatusCode::OK => Ok(Decision::Allowed),
        StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => {
            let answer: Answer = serde_json::from_slice(&body).map_err(|_| refused())?;
            let denied = answer.limits.into_iter().find(|limit| !limit.allowed);
            Ok(Decision::Denied(denied.map_or_else(|| "unmatched".to_owned(), |limit| limit.reason)))
        }
        _ => Err(refused()),
    }
}

#[derive(serde::Deserialize)]
struct Answer {
    limits: Vec<Limit>,
}

#[derive(serde::Deserialize)]
struct Limit {
    allowed: bool,
    reason: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_target_urls() {
        let read =
            |text: &str| text.parse::<Target>().ok().map(|t| (t.protocol, t.encrypted, t.host, t.port));
        assert_eq!(read("grpc://127.0.0.1:8081"), Some((Protocol::Grpc, false, "127.0.0.1".into(), 8081)));
        assert_eq!(read("http://[::1]:8080/"), Some((Protocol::Http, false, "::1".into(), 8080)));
        assert_eq!(read("https://a.example"), Some((Protocol::Http, true, "a.example".into(), 443)));
        assert_eq!(read("grpcs://a.example:1"), Some((Protocol::Grpc, true, "a.example".into(), 1)));
        for bad in ["", "127.0.0.1:8081", "ftp://a:1", "grpc://a", "http://a/b", "http://u@a:1", "http://a?b"]
        {
            assert_eq!(read(bad), None, "{bad}");
        }
    }

    #[test]
    fn the_key_replaces_its_placeholder() {
        let entries = vec![("tenant".to_owned(), "t-{key}".to_owned()), ("m".to_owned(), "GET".to_owned())];
        let (domain, timeout) = ("api".to_owned(), Duration::from_secs(1));
        let setup = RequestSettings { domain, entries, cost: 3, timeout, token: None, tls: None };
        let json: serde_json::Value = serde_json::from_slice(&setup.json(42)).unwrap();
        let wanted =
            serde_json::json!({"domain": "api", "attributes": {"tenant": "t-42", "m": "GET"}, "cost": 3});
        assert_eq!(json, wanted);
        let message = RateLimitRequest::decode(&setup.message(42)[5..]).unwrap();
        let sent: Vec<_> = message.descriptors[0].entries.iter().map(|e| (&*e.key, &*e.value)).collect();
        assert_eq!((sent, message.hits_addend), (vec![("tenant", "t-42"), ("m", "GET")], 3));
    }
}
