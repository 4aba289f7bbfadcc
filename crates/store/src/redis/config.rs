//! The Redis store's configuration.

use super::placement::PlacementRule;
use quorate_os::tls::ClientFiles;
use std::sync::Arc;
use std::time::Duration;

/// The region name of standalone daemons, which share their buckets instead of fencing each other. No
/// configuration file can use this name.
pub const STANDALONE_REGION: &str = "all.standalone";

/// Returns the current Redis URL, or an error message that contains no secret.
pub type UrlSource = Arc<dyn Fn() -> Result<String, String> + Send + Sync>;

/// How to reach a region's Redis.
#[derive(Clone)]
pub struct RedisConfig {
    /// `redis://`, `redis-sentinel://`, `redis-cluster://`, their `rediss` forms, or `redis+unix://`. Secret,
    /// because it may contain a password.
    pub url: String,
    /// Rereads the URL before each connection, so that a rotated password applies.
    pub url_source: Option<UrlSource>,
    /// Certificate authorities to trust instead of the system's, and an optional client certificate.
    pub tls: Option<ClientFiles>,
    /// How long Redis may take to answer a decision.
    pub timeout: Duration,
    /// The cluster's name; part of every key.
    pub cluster: String,
    /// The region's name; part of every key.
    pub region: String,
    /// How buckets are assigned to shards when Redis starts with empty data. Matters only on a Redis Cluster.
    pub placement: PlacementRule,
}

impl std::fmt::Debug for RedisConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RedisConfig")
            .field("url", &"(secret)")
            .field("tls", &self.tls)
            .field("timeout", &self.timeout)
            .field("cluster", &self.cluster)
            .field("region", &self.region)
            .field("placement", &self.placement.chosen)
            .finish()
    }
}

/// Why a [`RedisConfig`] is invalid. No message contains the URL.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RedisConfigError {
    #[error("store.redis.url: {0}")]
    Url(String),
    /// A name that would make keys ambiguous.
    #[error("{what} {name:?}: use letters, digits, '.', '_' and '-' only, 1 to 64 of them")]
    Name {
        /// The configuration key.
        what: &'static str,
        name: String,
    },
    #[error("store.redis.timeout: must be 1ms to 10s")]
    Timeout,
}
