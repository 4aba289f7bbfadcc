//! A management server that behaves as go-control-plane's snapshot cache does.
//!
//! It answers a request once the node has a snapshot whose version differs from the request's. So it stays
//! silent without a snapshot, repeats a refused version at once, and ignores requests with a stale nonce.

use super::pod::SOON;
use crate::support::{eventually, free_address};
use envoy_types::pb::envoy::service::discovery::v3::aggregated_discovery_service_server::{
    AggregatedDiscoveryService, AggregatedDiscoveryServiceServer,
};
use envoy_types::pb::envoy::service::discovery::v3::{
    DeltaDiscoveryRequest, DeltaDiscoveryResponse, DiscoveryRequest, DiscoveryResponse,
};
use envoy_types::pb::google::protobuf::Any;
use envoy_types::pb::ratelimit::config::ratelimit::v3::RateLimitConfig;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use prost::Message as _;
use quorate_os::tls::TlsFiles;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::either::Either;
use tonic::{Request, Response, Status, Streaming};

const TYPE_URL: &str = "type.googleapis.com/ratelimit.config.ratelimit.v3.RateLimitConfig";

pub struct ManagementServer {
    pub address: SocketAddr,
    tls: Option<TlsFiles>,
    cache: Arc<Cache>,
    listener: JoinSet<()>,
}

#[derive(Default)]
struct Cache {
    /// Version and resources, by node id.
    snapshots: watch::Sender<HashMap<String, (u32, Vec<Any>)>>,
    /// Node id, the version that was sent, and the node's error.
    replies: Mutex<Vec<(String, u32, Option<String>)>>,
}

impl ManagementServer {
    /// With a `ca` in `tls`, it requires client certificates.
    pub async fn start(tls: Option<TlsFiles>) -> Self {
        let mut server =
            Self { address: free_address(), tls, cache: Arc::default(), listener: JoinSet::new() };
        server.up().await;
        server
    }

    /// Closes all connections and forgets all snapshots, so that versions start again at 1.
    pub async fn kill(&mut self) {
        self.listener.shutdown().await;
        self.cache = Arc::default();
    }

    pub async fn up(&mut self) {
        let listener = tokio::net::TcpListener::bind(self.address).await.unwrap();
        let tls =
            self.tls.as_ref().map(|files| tokio_rustls::TlsAcceptor::from(files.server(&["h2"]).unwrap()));
        let service =
            TowerToHyperService::new(AggregatedDiscoveryServiceServer::new(Ads(self.cache.clone())));
        self.listener.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((tcp, _)) = listener.accept().await {
                let (tls, service) = (tls.clone(), service.clone());
                connections.spawn(async move {
                    let io = match tls {
                        Some(tls) => Either::Left(tls.accept(tcp).await.ok()?),
                        None => Either::Right(tcp),
                    };
                    let http = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                    http.serve_connection(TokioIo::new(io), service).await.ok()
                });
            }
        });
    }

    /// Gives a node its next snapshot, and returns the version.
    pub fn set(&self, node: &str, configs: &[RateLimitConfig]) -> u32 {
        self.cache.snapshots.send_modify(|snapshots| {
            let snapshot = snapshots.entry(node.to_owned()).or_default();
            *snapshot = (snapshot.0 + 1, configs.iter().map(pack).collect());
        });
        self.cache.snapshots.borrow()[node].0
    }

    /// Returns to a version that the node has had before.
    pub fn return_to(&self, node: &str, version: u32, configs: &[RateLimitConfig]) {
        let snapshot = (version, configs.iter().map(pack).collect());
        self.cache.snapshots.send_modify(|snapshots| drop(snapshots.insert(node.to_owned(), snapshot)));
    }

    /// Sets a snapshot, and waits until the node acknowledges or refuses it.
    pub async fn push(&self, node: &str, configs: &[RateLimitConfig]) -> Result<(), String> {
        let version = self.set(node, configs);
        eventually("the node replies", SOON, || async {
            let replies = self.cache.replies.lock().unwrap();
            let reply = replies.iter().find(|reply| reply.0 == node && reply.1 == version);
            reply.map(|reply| reply.2.clone().map_or(Ok(()), Err)).ok_or(format!("{replies:?}"))
        })
        .await
    }

    pub fn refusals(&self) -> usize {
        self.cache.replies.lock().unwrap().iter().filter(|reply| reply.2.is_some()).count()
    }
}

fn pack(config: &RateLimitConfig) -> Any {
    Any { type_url: TYPE_URL.into(), value: config.encode_to_vec() }
}

struct Ads(Arc<Cache>);

#[tonic::async_trait]
impl AggregatedDiscoveryService for Ads {
    type StreamAggregatedResourcesStream = BoxStream<'static, Result<DiscoveryResponse, Status>>;
    type DeltaAggregatedResourcesStream = BoxStream<'static, Result<DeltaDiscoveryResponse, Status>>;

    async fn stream_aggregated_resources(
        &self,
        request: Request<Streaming<DiscoveryRequest>>,
    ) -> Result<Response<Self::StreamAggregatedResourcesStream>, Status> {
        let stream = Stream { cache: self.0.clone(), requests: request.into_inner(), nonce: 0, sent: 0 };
        let next = |mut stream: Stream| async move { Some((Ok(stream.respond().await?), stream)) };
        Ok(Response::new(futures::stream::unfold(stream, next).boxed()))
    }

    async fn delta_aggregated_resources(
        &self,
        _: Request<Streaming<DeltaDiscoveryRequest>>,
    ) -> Result<Response<Self::DeltaAggregatedResourcesStream>, Status> {
        Err(Status::unimplemented("state of the world only"))
    }
}

struct Stream {
    cache: Arc<Cache>,
    requests: Streaming<DiscoveryRequest>,
    nonce: u32,
    sent: u32,
}

impl Stream {
    async fn respond(&mut self) -> Option<DiscoveryResponse> {
        let request = loop {
            let request = self.requests.message().await.ok()??;
            if request.type_url == TYPE_URL
                && (self.nonce == 0 || request.response_nonce == self.nonce.to_string())
            {
                break request;
            }
        };
        let (node, error) = (request.node?.id, request.error_detail.map(|status| status.message));
        // An acknowledgement names the new version, and a refusal does not.
        if self.nonce > 0 && error.is_none() == (request.version_info == self.sent.to_string()) {
            self.cache.replies.lock().unwrap().push((node.clone(), self.sent, error));
        }
        let mut snapshots = self.cache.snapshots.subscribe();
        let is_new = |snapshot: &(u32, _)| snapshot.0.to_string() != request.version_info;
        let (version, resources) =
            snapshots.wait_for(|all| all.get(&node).is_some_and(is_new)).await.ok()?[&node].clone();
        (self.nonce, self.sent) = (self.nonce + 1, version);
        let (version_info, nonce) = (version.to_string(), self.nonce.to_string());
        Some(DiscoveryResponse {
            version_info,
            resources,
            nonce,
            type_url: TYPE_URL.into(),
            ..Default::default()
        })
    }
}
