//! The settings for taking policies from a gateway's rate limit configuration, and for running as a drop-in
//! replacement in envoyproxy/ratelimit's container.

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

/// One source of a gateway's rate limit configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GatewaySource {
    /// A folder of envoyproxy/ratelimit's files.
    Folder(PathBuf),
    Xds(Box<Xds>),
}

impl GatewaySource {
    /// The source's name, which is unique within a region. Sources with the same name in different regions
    /// are expected to agree.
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
    /// The gRPC headers sent with each xDS stream. They may hold credentials.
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

/// The settings from envoyproxy/ratelimit's environment variables that have no key in `region.yaml`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RatelimitOptions {
    /// The daemon belongs to no cluster, and only shares a Redis with other standalone daemons.
    pub standalone: bool,
    pub debug: SocketAddr,
    /// A further listener for metrics, and its path.
    pub prometheus: Option<(SocketAddr, String)>,
    /// A statsd server as `HOST:PORT`, and the time between two flushes.
    pub statsd: Option<(String, Duration)>,
    /// True if the HTTP listener has no TLS even with `caller_tls`, which then applies to gRPC only.
    pub plain_http: bool,
    /// Connections of this age are closed gracefully, so that callers spread over new daemons.
    pub connection_age_max: Duration,
    /// True if every request is answered with OK overall, even when it is over a limit.
    pub shadow_mode: bool,
    /// True if every limit has `quota_mode`: a request passes while at least one of its limits has room.
    pub quota_mode: bool,
    /// The names of the header fields for the limit, the remainder and the reset time.
    pub headers: Option<[String; 3]>,
    /// True if the region file's `limit_headers` are sent in place of [`Self::headers`].
    pub uses_region_file_headers: bool,
    /// Answers repeat the request in their dynamic metadata.
    pub dynamic_metadata: bool,
    /// The daemon is ready before the first configuration arrives.
    pub starts_without_config: bool,
    /// A standalone daemon is unhealthy while it has no limits.
    pub health_needs_limits: bool,
    /// A standalone daemon is unhealthy while Redis is down.
    pub health_needs_redis: bool,
}
