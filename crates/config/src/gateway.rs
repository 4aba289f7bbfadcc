//! The settings for following a gateway, and for running in envoyproxy/ratelimit's container.

use super::secrets::Secret;
use super::url::PeerUrl;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// Where the gateway's configuration comes from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gateway {
    pub sources: Vec<GatewaySource>,
    /// The file of [`Defaults`](super::envoy_ratelimit::Defaults).
    pub defaults: Option<PathBuf>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GatewaySource {
    /// A folder of envoyproxy/ratelimit's files.
    Folder(PathBuf),
    Xds(Box<Xds>),
}

impl GatewaySource {
    /// Unique within a region. Sources with the same name in different regions are expected to agree.
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Self::Folder(_) => "folder",
            Self::Xds(xds) => &xds.node,
        }
    }

    /// The folder or URL.
    #[must_use]
    pub fn origin(&self) -> String {
        match self {
            Self::Folder(folder) => folder.display().to_string(),
            Self::Xds(xds) => xds.url.to_string(),
        }
    }
}

/// An xDS management server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Xds {
    pub url: PeerUrl,
    /// The node id for which the server has a configuration.
    pub node: String,
    pub node_metadata: Vec<(String, String)>,
    /// Sent with each stream. They may hold credentials.
    pub headers: Vec<(String, Secret)>,
    /// Present exactly if the URL is `https`.
    pub tls: Option<XdsTls>,
}

/// The PEM files for TLS to a management server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct XdsTls {
    pub ca: PathBuf,
    /// The client certificate chain and its private key.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// The name in the server's certificate, if it is not the URL's host.
    pub server_name: Option<String>,
}

/// The variables of envoyproxy/ratelimit that have no key in `region.yaml`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RatelimitOptions {
    /// The daemon belongs to no cluster, and only shares a Redis with other standalone daemons.
    pub standalone: bool,
    pub debug: SocketAddr,
    /// A further listener for metrics, and its path.
    pub prometheus: Option<(SocketAddr, String)>,
    /// A statsd server as `HOST:PORT`, and the time between two flushes.
    pub statsd: Option<(String, Duration)>,
    /// `caller_tls` applies to gRPC only.
    pub plain_http: bool,
    /// Connections of this age are closed gracefully, so that callers spread over new daemons.
    pub connection_age_max: Duration,
    /// The overall answer is always OK.
    pub shadow_mode: bool,
    /// Every limit has `quota_mode`.
    pub quota_mode: bool,
    /// The names of the header fields for the limit, the remainder and the reset time.
    pub headers: Option<[String; 3]>,
    /// The region file's `limit_headers` replace [`Self::headers`].
    pub own_headers: bool,
    /// Answers repeat the request in their dynamic metadata.
    pub dynamic_metadata: bool,
    /// The daemon is ready before the first configuration arrives.
    pub starts_without_config: bool,
    /// A standalone daemon is unhealthy while it has no limits.
    pub health_needs_limits: bool,
    /// A standalone daemon is unhealthy while Redis is down.
    pub health_needs_redis: bool,
}
