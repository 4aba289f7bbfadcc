//! Locates a region's Redis: a single server, the primary that Sentinel names, or the masters of a Redis
//! Cluster.

use super::cluster_nodes::ClusterNodes;
use super::config::{RedisConfig, RedisConfigError};
use super::connection::{Address, CONNECT_TIMEOUT, Connection};
use super::dialer::Dialer;
use super::error::CallError;
use super::location::{Location, Topology};
use super::sentinel::{self, SentinelMajority};
use super::slots::SHARDS;
use futures::stream::{self, BoxStream, StreamExt as _};
use std::sync::Arc;

/// The servers behind a Redis URL.
pub(super) struct Deployment {
    servers: Servers,
    dialer: Arc<Dialer>,
}

enum Servers {
    Single(Address),
    Sentinel { sentinels: Vec<Address>, service: String },
    Cluster(ClusterNodes),
}

impl Deployment {
    /// Parses the configured URL. Errors never contain it.
    pub(super) fn parse(config: &RedisConfig) -> Result<Self, RedisConfigError> {
        let (location, logins) = Location::parse(&config.url)?;
        if config.tls.is_some() && !location.is_encrypted {
            let why = "store.redis.tls is for rediss://, rediss-sentinel:// and rediss-cluster:// only";
            return Err(RedisConfigError::Url(why.to_owned()));
        }
        let dialer = Arc::new(Dialer::new(config, location.clone(), logins));
        let servers = match location.topology {
            Topology::Single(address) => Servers::Single(address),
            Topology::Sentinel { sentinels, service } => Servers::Sentinel { sentinels, service },
            Topology::Cluster { nodes } => Servers::Cluster(ClusterNodes::new(Arc::clone(&dialer), nodes)),
        };
        Ok(Self { servers, dialer })
    }

    /// The number of shards (groups of buckets): one, or on a Redis Cluster one for each hash slot in use.
    /// Each may be on a different server.
    pub(super) fn shards(&self) -> usize {
        match self.servers {
            Servers::Single(_) | Servers::Sentinel { .. } => 1,
            Servers::Cluster(_) => SHARDS,
        }
    }

    /// Looks up the current primary of each shard. On a Redis Cluster, concurrent calls share one look-up.
    pub(super) async fn locate(&self) -> Result<Vec<Address>, CallError> {
        match &self.servers {
            Servers::Cluster(nodes) => nodes.locate().await,
            Servers::Single(address) => Ok(vec![address.clone()]),
            Servers::Sentinel { .. } => {
                let verdict = self.poll_sentinels(&|| CONNECT_TIMEOUT / 4).next().await;
                verdict.map(|verdict| verdict.named).into_iter().collect()
            }
        }
    }

    /// Keeps asking the Sentinels for the primary: see [`sentinel::poll`]. Yields nothing if the URL names no
    /// Sentinels.
    pub(super) fn poll_sentinels<'a>(
        &'a self,
        interval: sentinel::Interval<'a>,
    ) -> BoxStream<'a, SentinelMajority> {
        let Servers::Sentinel { sentinels, service } = &self.servers else {
            return stream::empty().boxed();
        };
        sentinel::poll(&self.dialer, sentinels, service, interval).boxed()
    }

    pub(super) fn primary_may_move(&self) -> bool {
        !matches!(self.servers, Servers::Single(_))
    }

    /// Connects and reads `INFO`.
    pub(super) async fn connect(&self, address: &Address) -> Result<Connection, CallError> {
        let opened = async { Connection::open(self.dialer.dial_server(address).await?).await };
        opened.await.map_err(|error| match error {
            CallError::Unknown(why) => CallError::Unknown(format!("{address}: {why}")),
            error => error,
        })
    }
}
