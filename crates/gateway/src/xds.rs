//! An xDS client that subscribes to a gateway's `RateLimitConfig` resources. It uses the state-of-the-world
//! variant of the aggregated discovery service (ADS).

use super::folder::blocking;
use super::source::SourcePublisher;
use anyhow::Context as _;
use envoy_types::pb::envoy::config::core::v3::Node;
use envoy_types::pb::envoy::service::discovery::v3::aggregated_discovery_service_client::AggregatedDiscoveryServiceClient;
use envoy_types::pb::envoy::service::discovery::v3::{DiscoveryRequest, DiscoveryResponse};
use envoy_types::pb::google::protobuf::{Struct, Value, value::Kind};
use envoy_types::pb::google::rpc;
use envoy_types::pb::ratelimit::config::ratelimit::v3::RateLimitConfig;
use futures::SinkExt as _;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Name as _;
use quorate_config::Xds;
use quorate_config::envoy_ratelimit::from_resources;
use quorate_os::tls::{self, ClientFiles};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::either::Either;
use tonic::metadata::AsciiMetadataKey;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const BACKOFF_MIN: Duration = Duration::from_millis(200);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// The pause between rejecting a configuration (a NACK) and opening the next stream. Without it the client
/// would spin, since the server sends the same version again until it is corrected.
const REFUSAL_PAUSE: Duration = Duration::from_secs(1);
/// The TCP keepalive time, which detects a vanished server. HTTP/2 pings will not do: gRPC servers in Go hang
/// up on clients that send frequent ones.
const KEEPALIVE: Duration = Duration::from_secs(10);
const MESSAGE_BYTES_MAX: usize = 32 * 1024 * 1024;
/// The most characters of the error message that is sent to the server with a NACK.
const REFUSAL_CHARS_MAX: usize = 4_000;

/// Subscribes to the xDS server forever, reconnecting with backoff, and publishes its configurations to
/// `source`.
pub(super) async fn follow(xds: Xds, source: SourcePublisher) {
    let mut backoff = BACKOFF_MIN;
    loop {
        let began = Instant::now();
        let Err(error) = stream(&xds, &source).await else { continue };
        source.fail(format!("disconnected: {error:#}"));
        backoff = if began.elapsed() > BACKOFF_MAX { BACKOFF_MIN } else { BACKOFF_MAX.min(backoff * 2) };
        sleep(rand::random_range(backoff / 2..=backoff)).await;
    }
}

/// Opens one xDS stream, and publishes and acknowledges each configuration. Returns when the stream fails, or
/// after rejecting a configuration.
///
/// A rejection ends the stream, because only a new stream is sure to get the whole state. On the old one, the
/// server may assume that the client has kept parts of the rejected version, and send only the rest of the
/// next. It also sends nothing if it reverts to the last accepted version.
async fn stream(xds: &Xds, source: &SourcePublisher) -> anyhow::Result<()> {
    let mut connection = timeout(CONNECT_TIMEOUT, connect(xds)).await.context("cannot connect")??;
    let service = tower::service_fn(move |request| connection.send_request(request));
    let mut client = AggregatedDiscoveryServiceClient::with_origin(service, xds.url.to_string().parse()?)
        .max_decoding_message_size(MESSAGE_BYTES_MAX);
    // A new stream names no version: a restarted gateway reuses its version numbers for other contents.
    let mut request = DiscoveryRequest {
        node: Some(node(xds)),
        type_url: RateLimitConfig::type_url(),
        ..DiscoveryRequest::default()
    };
    let (mut requests, outgoing) = futures::channel::mpsc::channel(4);
    requests.send(request.clone()).await?;
    let mut call = tonic::Request::new(outgoing);
    for (name, value) in &xds.headers {
        call.metadata_mut().append(name.parse::<AsciiMetadataKey>()?, value.expose().parse()?);
    }
    let mut responses = client.stream_aggregated_resources(call).await?.into_inner();
    loop {
        let response = responses.message().await?.context("the management server ended the stream")?;
        let DiscoveryResponse { version_info, resources, nonce, type_url, .. } = response;
        // An empty response of another type must not remove all limits.
        anyhow::ensure!(
            type_url == request.type_url,
            "the server sent `{type_url:.200}`, not RateLimitConfig"
        );
        request.response_nonce = nonce;
        let checker = source.clone();
        match blocking(move || checker.check_size(from_resources(&resources)?)).await {
            Ok(policies) => {
                source.accept(&version_info, policies);
                request.version_info = version_info;
                requests.send(request.clone()).await?;
            }
            Err(why) => {
                let message = format!("{why:.REFUSAL_CHARS_MAX$}");
                source.fail(format!("refused version {version_info:.100}: {message}"));
                let code = tonic::Code::InvalidArgument.into();
                request.error_detail = Some(rpc::Status { code, message, details: Vec::new() });
                requests.send(request).await?;
                sleep(REFUSAL_PAUSE).await;
                return Ok(());
            }
        }
    }
}

fn node(xds: &Xds) -> Node {
    let string = |text: &String| Value { kind: Some(Kind::StringValue(text.clone())) };
    let fields = xds.node_metadata.iter().map(|(key, value)| (key.clone(), string(value))).collect();
    let (id, user_agent_name) = (xds.node.clone(), "quorate".to_owned());
    Node { id, user_agent_name, metadata: Some(Struct { fields }), ..Node::default() }
}

/// Connects to the xDS server. Reads the certificates each time, so that renewed ones apply to the next
/// connection.
async fn connect(xds: &Xds) -> anyhow::Result<http2::SendRequest<tonic::body::Body>> {
    let tcp = TcpStream::connect((&*xds.url.host, xds.url.port)).await?;
    let keepalive =
        socket2::TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE).with_retries(3);
    socket2::SockRef::from(&tcp).set_tcp_keepalive(&keepalive)?;
    let io = match &xds.tls {
        None => Either::Left(tcp),
        Some(files) => {
            let name = files.server_name.as_deref().unwrap_or(&xds.url.host).to_owned().try_into()?;
            let files =
                ClientFiles { ca: files.ca.clone(), trusts_system: false, identity: files.identity.clone() };
            let mut config = tls::external_client(&files)?;
            Arc::make_mut(&mut config).alpn_protocols = vec![b"h2".to_vec()];
            Either::Right(tokio_rustls::TlsConnector::from(config).connect(name, tcp).await?)
        }
    };
    let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(io)).await?;
    // The task ends when the sender and its stream are dropped.
    tokio::spawn(connection);
    Ok(sender)
}
