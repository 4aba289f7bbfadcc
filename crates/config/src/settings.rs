//! The validated settings of `region.yaml`.
//!
//! A region's *member* is its main daemon, which votes in Raft and takes leases. A *replica* is a further
//! daemon that serves from the member's Redis. A *witness* only votes.

use super::gateway::{Gateway, RatelimitOptions};
use super::secrets::Secret;
use super::url::{PeerUrl, RedisUrl};
use quorate_quota::policy::{RegionName, STANDBY_SUFFIX};
use quorate_quota::verdict::{HeaderChoice, HeaderFamilies, ResetFormat};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The most regions in one cluster.
pub const REGIONS_MAX: usize = 64;
/// The name of a region whose file has neither `region` nor `cluster`.
pub const REGION_DEFAULT: &str = "main";
/// The name of a cluster that began as one region without `cluster`.
pub const CLUSTER_DEFAULT: &str = "default";
/// The default IPv6 prefix length for `client-ip`. Providers give each customer at least a /64.
pub const IPV6_PREFIX: u8 = 64;
/// The default sampling rate of traces, in parts per million: one request in a hundred.
const SAMPLING_PPM: u32 = 10_000;

/// The settings of one region's daemon.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// This region; one of [`Cluster::regions`].
    pub region: RegionName,
    pub role: Role,
    /// The name under which the region's member lists this replica. Defaults to the host name.
    pub name: Option<String>,
    /// The threads that serve callers. Defaults to one for each core.
    pub workers: Option<usize>,
    /// The URL at which operators reach a member's admin listener. Its replicas refer operators to it.
    pub admin_url: Option<String>,
    pub listen: Listen,
    pub store: StoreConfig,
    /// The folder of the Raft log and snapshots.
    pub data_dir: PathBuf,
    /// How long a stopping daemon keeps serving while it reports not ready, before it refuses new
    /// connections.
    pub drain_wait: Duration,
    /// The longest time a stopping daemon then spends returning its leases, provided it makes progress.
    pub drain_within: Duration,
    /// How long the region keeps its leases once it cannot reach a majority.
    pub liveness: Duration,
    /// How long a jump of the wall clock must persist before quota windows follow it.
    pub clock_hold: Duration,
    /// The regions that share the limits.
    pub cluster: Cluster,
    /// The policy file. It gives a new cluster its first policies, and its changes apply at a start or at
    /// SIGHUP.
    pub policies: Option<PathBuf>,
    /// Set instead of `policies` if the region takes its policies from a gateway's configuration.
    pub gateway: Option<Gateway>,
    /// Set if the daemon runs as `/bin/ratelimit`, a drop-in replacement for envoyproxy/ratelimit.
    pub ratelimit: Option<Arc<RatelimitOptions>>,
    pub unmatched: Unmatched,
    /// Mutual TLS between regions. Without it all of [`Cluster::regions`] and [`Listen::peer`] are on
    /// loopback.
    pub peer_tls: Option<PeerTls>,
    /// The bearer token for admin requests that change state or may name a tenant. Required unless the admin
    /// listener is on loopback.
    pub admin_token: Option<Secret>,
    /// The file that `admin_token` came from, if any. The daemon reloads it when it changes.
    pub admin_token_file: Option<PathBuf>,
    /// The file of a token that may only read and change customers, top them up, and read usage.
    pub back_office_token_file: Option<PathBuf>,
    pub admin_tls: Option<AdminTls>,
    /// The public names under which the admin listener may be read, in lower case.
    pub admin_hosts: BTreeSet<Arc<str>>,
    /// Whether even reads that name no tenant, such as metrics, need the admin token. True only if there is a
    /// token.
    pub admin_reads_need_token: bool,
    pub caller_tls: Option<CallerTls>,
    /// If set, every request needs a bearer token from this file. See
    /// [`caller_tokens`](super::secrets::caller_tokens).
    pub caller_tokens_file: Option<PathBuf>,
    pub caller_limits: CallerLimits,
    pub receipts: Receipts,
    /// The header fields that report limits to callers.
    pub limit_headers: LimitHeaders,
    /// Descriptor keys whose values are stored, logged and shown only as a keyed hash.
    pub redact: BTreeSet<Arc<str>>,
    /// The secret for `redact`, the same in every region. Defaults to the cluster's name.
    pub redact_key: Option<Secret>,
    /// `None` disables `/v1/forward-auth`.
    pub forward_auth: Option<ForwardAuth>,
    /// Logs and traces.
    pub telemetry: Telemetry,
}

impl Config {
    /// The settings with which the daemon takes part in Raft. A standby joins as a witness (a voter without
    /// callers), under its region's name plus a suffix.
    #[must_use]
    pub fn as_cluster_member(&self) -> Self {
        let mut config = self.clone();
        if self.role == Role::Standby {
            config.region = format!("{}{STANDBY_SUFFIX}", self.region).into();
            (config.role, config.store) = (Role::Member, StoreConfig::None);
            if !config.is_witness() {
                config.cluster.witnesses.push(config.region.clone());
            }
        }
        config
    }

    /// True if this region votes but serves no callers.
    #[must_use]
    pub fn is_witness(&self) -> bool {
        self.cluster.witnesses.contains(&self.region)
    }
}

/// What a daemon does for its region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The region's main daemon: it votes in Raft, takes leases and serves callers. A region has one.
    Member,
    /// Only serves callers, from the member's Redis. Its [`Cluster`] has no regions.
    Replica,
    /// Takes the region's leases while the member is down, so that the replicas keep working. Serves no
    /// callers.
    Standby,
}

/// Where callers connect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallerAddress {
    Tcp(SocketAddr),
    Unix(PathBuf),
}

impl CallerAddress {
    #[must_use]
    pub fn tcp(&self) -> Option<SocketAddr> {
        if let Self::Tcp(address) = self { Some(*address) } else { None }
    }
}

impl From<SocketAddr> for CallerAddress {
    fn from(address: SocketAddr) -> Self {
        Self::Tcp(address)
    }
}

impl std::fmt::Display for CallerAddress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(f),
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

/// A daemon's listeners. Port 0 lets the system choose.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listen {
    /// Where callers ask for decisions over HTTP.
    pub http: CallerAddress,
    /// Where callers ask for decisions over gRPC.
    pub grpc: CallerAddress,
    /// Traffic from other regions.
    pub peer: SocketAddr,
    /// The address for health checks, metrics, the console and the admin API.
    pub admin: SocketAddr,
}

/// Where a region stores its buckets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreConfig {
    /// In the daemon's memory, so they are lost when it exits.
    Embedded,
    Redis(RedisConfig),
    /// A witness has no store.
    None,
}

/// A region's Redis.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedisConfig {
    pub url: RedisUrl,
    /// The file from which `url` was read.
    pub url_file: Option<PathBuf>,
    /// Replaces the system's certificate authorities, and may add a client certificate.
    pub tls: Option<RedisTls>,
    /// The longest that a decision waits for Redis.
    pub timeout: Duration,
    pub replace_installation: Option<ReplaceInstallation>,
    pub placement: Option<Placement>,
}

/// What selects a bucket's shard in a Redis Cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Placement {
    Bucket,
    Customer,
}

/// Lets this daemon take over a Redis whose data belongs to another, stopped installation of Quorate, even
/// though that had customers or usage. Names the installation by its id, or accepts any.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplaceInstallation {
    Id(u64),
    Any,
}

/// Files for TLS to Redis (PEM).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedisTls {
    /// The authorities trusted to sign the server's certificate.
    pub ca: PathBuf,
    /// The client certificate chain and its private key.
    pub identity: Option<(PathBuf, PathBuf)>,
}

/// The regions that share the limits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cluster {
    /// The cluster's name. Peers that give another name are refused.
    pub name: Arc<str>,
    /// The initial voters, 1 to [`REGIONS_MAX`]. They are sorted by name, so every region assigns the same
    /// ids.
    pub regions: Vec<Peer>,
    /// The regions that vote but serve no callers, sorted. At least one region is not a witness.
    pub witnesses: Vec<RegionName>,
    /// The longest round trip between two regions that Raft's timeouts must tolerate.
    pub rtt_max: Duration,
    /// Whether the `regions` may found a new cluster. False if they are meant to join a cluster that began as
    /// one region. If they could not reach that region, they would otherwise found a second cluster, which
    /// would admit every limit again.
    pub may_found: bool,
}

impl Cluster {
    /// The regions' names, in the order of their ids.
    #[must_use]
    pub fn names(&self) -> Vec<RegionName> {
        self.regions.iter().map(|peer| Arc::clone(&peer.name)).collect()
    }

    /// The regions that serve callers and therefore share the limits.
    #[must_use]
    pub fn serving(&self) -> Vec<RegionName> {
        let serves = |peer: &&Peer| !self.witnesses.contains(&peer.name);
        self.regions.iter().filter(serves).map(|peer| Arc::clone(&peer.name)).collect()
    }
}

/// One region of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    pub name: RegionName,
    pub url: PeerUrl,
}

/// The decision for requests that match no policy. Metrics count them either way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Unmatched {
    #[default]
    Allow,
    Deny,
}

/// The PEM files of mutual TLS between regions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerTls {
    /// This region's certificate chain.
    pub cert: PathBuf,
    /// The private key for `cert`.
    pub key: PathBuf,
    /// The authority that signs all regions' certificates.
    pub ca: PathBuf,
}

/// The PEM files for TLS on the admin listener. Clients authenticate with the admin token, never with a
/// certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdminTls {
    /// The listener's certificate chain.
    pub cert: PathBuf,
    /// The private key for `cert`.
    pub key: PathBuf,
}

/// The PEM files of TLS on the callers' listeners.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallerTls {
    /// The certificate chain.
    pub cert: PathBuf,
    /// The private key for `cert`.
    pub key: PathBuf,
    /// If set, callers need a client certificate from this authority.
    pub client_ca: Option<PathBuf>,
}

/// Limits on the resources that callers may use in a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallerLimits {
    /// Concurrent connections on each of the HTTP and gRPC listeners.
    pub connections: u32,
    /// Concurrent connections from one address on each listener.
    pub connections_per_address: u32,
    /// Concurrent requests on one HTTP/2 connection.
    pub streams: u32,
    /// The rate at which all callers together may use buckets that were not used recently.
    pub new_buckets_per_second: u32,
    /// The number of keys in the store above which the region creates buckets only for customers.
    pub buckets: u64,
    /// The daemon's memory, in MiB, for tracking buckets that need a lease.
    pub lease_memory_mib: u32,
    /// The number of rows in the table of billed usage above which the region adds no rows for tenants that
    /// are not registered customers.
    pub usage_rows: u32,
}

impl Default for CallerLimits {
    fn default() -> Self {
        Self {
            connections: 16_384,
            connections_per_address: 4_096,
            streams: 1_024,
            lease_memory_mib: 320,
            new_buckets_per_second: 50_000,
            buckets: 4_000_000,
            usage_rows: 4_000_000,
        }
    }
}

/// The lifetime and memory limit of receipts. A receipt is what the store remembers of a request with an id
/// or named costs, for retries and settlements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Receipts {
    pub ttl: Duration,
    pub memory_mib: u32,
}

impl Default for Receipts {
    fn default() -> Self {
        Self { ttl: Duration::from_secs(900), memory_mib: 256 }
    }
}

/// The header fields that report limits to callers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LimitHeaders {
    /// For HTTP responses, including `/v1/forward-auth`.
    pub http: HeaderFamilies,
    /// For Envoy to add to its responses.
    pub grpc: HeaderFamilies,
    /// The `X-RateLimit-*` headers describe the first of these policies that a request matches, instead of
    /// its tightest limit.
    pub x_ratelimit_of: Arc<[Arc<str>]>,
    pub reset: ResetFormat,
}

impl LimitHeaders {
    /// The headers to send over HTTP, and over gRPC.
    #[must_use]
    pub fn choices(&self) -> [HeaderChoice; 2] {
        let choice = |families| HeaderChoice {
            families,
            x_ratelimit_of: Arc::clone(&self.x_ratelimit_of),
            reset: self.reset,
        };
        [self.http, self.grpc].map(choice)
    }
}

/// How `/v1/forward-auth` derives attributes from a request.
///
/// The daemon trusts the method, host and URI that a proxy forwards, unless the headers conflict. It trusts
/// the client address only from [`Self::trusted_proxies`], because many proxies pass on a caller's own
/// `X-Forwarded-For`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardAuth {
    /// The domain of the policies to check.
    pub domain: Arc<str>,
    /// The number of chained proxies that append to `X-Forwarded-For`, including the one that calls the
    /// daemon. 0 ignores the header.
    pub trusted_proxies: usize,
    /// Attribute keys and where their values come from, sorted by key.
    pub attributes: Vec<(Arc<str>, AttributeSource)>,
}

/// Where the value of an attribute comes from. An attribute without a value is left out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AttributeSource {
    /// `header:NAME`: a request header.
    Header(http::HeaderName),
    /// `client-ip` or `client-ip/LENGTH`: the client's address, or the calling proxy's if no proxy is
    /// trusted.
    ClientIp {
        /// The significant bits of an IPv6 address, 1 to 128. A client owns a whole network and could use a
        /// new address for each request.
        ipv6_prefix: u8,
    },
    /// `method`: the method of the original request.
    Method,
    /// `host`: the original host, in lower case and without the port.
    Host,
    /// `path`: the original path without the query, both as sent and normalized.
    Path,
    /// `query:NAME`: the first and the last query parameter with this name, decoded.
    Query(Arc<str>),
    /// `cookie:NAME`: the first cookie with this name.
    Cookie(Arc<str>),
}

/// Logs and traces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Telemetry {
    /// The OTLP/gRPC endpoint for traces. `None` disables the export.
    pub otlp: Option<Arc<str>>,
    /// The fraction of requests to trace, in parts per million, if the caller made no sampling decision.
    pub sampling_ppm: u32,
    pub log: LogFormat,
    /// Log levels by module. `None` uses the default.
    pub log_filter: Option<Arc<str>>,
}

impl Default for Telemetry {
    fn default() -> Self {
        Self { otlp: None, sampling_ppm: SAMPLING_PPM, log: LogFormat::default(), log_filter: None }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable lines.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}
