//! The network between regions: loopback with a proxy per link, or network namespaces that the kernel
//! partitions.

use super::addresses::{Addresses, Endpoint, free_address};
use super::netns::Namespaces;
use super::proxies::Proxies;
use super::scenario::{LinkSpeed, PartitionKind, Topology};
use anyhow::bail;
use quorate_wan::Link;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

#[derive(Debug)]
pub enum Network {
    Loopback(Proxies),
    Namespaces(Namespaces),
}

impl Network {
    /// Starts the proxies, or creates the namespaces with their credentials in `folder`.
    pub async fn new(topology: &Topology, namespaces: bool, folder: &Path) -> anyhow::Result<Self> {
        if namespaces {
            return Ok(Self::Namespaces(Namespaces::new(&topology.regions, folder)?));
        }
        Ok(Self::Loopback(Proxies::new(topology).await?))
    }

    /// A region's addresses. On loopback each call allocates new ports, except for `peer`.
    pub fn addresses(&self, region: usize) -> anyhow::Result<Addresses> {
        match self {
            Self::Namespaces(namespaces) => Ok(namespaces.addresses(region)),
            Self::Loopback(proxies) => {
                let endpoint = || anyhow::Ok(Endpoint { address: free_address()?, namespace: None });
                Ok(Addresses {
                    http: endpoint()?,
                    grpc: free_address()?,
                    peer: proxies.peer(region),
                    admin: free_address()?,
                    redis: endpoint()?,
                    replica: endpoint()?,
                })
            }
        }
    }

    /// The URL at which region `from` reaches region `to`.
    #[must_use]
    pub fn peer_url(&self, from: usize, to: usize) -> String {
        match self {
            Self::Loopback(proxies) => format!("http://{}", proxies.address(from, to)),
            Self::Namespaces(namespaces) => format!("https://{}", namespaces.addresses(to).peer),
        }
    }

    /// A region's peer URL in its own configuration.
    #[must_use]
    pub fn own_url(&self, peer: SocketAddr) -> String {
        match self {
            Self::Loopback(_) => format!("http://{peer}"),
            Self::Namespaces(_) => format!("https://{peer}"),
        }
    }

    /// The TLS and token settings for `region.yaml`, and the admin token. Loopback needs neither.
    #[must_use]
    pub fn security_config(&self, region: usize) -> (String, Option<String>) {
        match self {
            Self::Loopback(_) => (String::new(), None),
            Self::Namespaces(namespaces) => namespaces.security_config(region),
        }
    }

    /// The file with the admin token, if the listeners need one.
    #[must_use]
    pub fn token_file(&self) -> Option<PathBuf> {
        match self {
            Self::Loopback(_) => None,
            Self::Namespaces(namespaces) => Some(namespaces.token_file()),
        }
    }

    /// Starts a proxy to `target` at an address that every region can reach.
    pub async fn proxy_to(&self, target: SocketAddr, rtt: Duration) -> anyhow::Result<Link> {
        let listen = match self {
            Self::Loopback(_) => free_address()?,
            Self::Namespaces(namespaces) => SocketAddr::new(namespaces.gateway(), 0),
        };
        Ok(Link::listen(listen, target, rtt / 2).await?)
    }

    /// Begins or ends a partition in one direction. The link heals when all its partitions have ended.
    pub fn cut(&self, from: usize, to: usize, how: PartitionKind, begins: bool) -> anyhow::Result<()> {
        match self {
            Self::Loopback(proxies) => proxies.cut(from, to, how, begins),
            Self::Namespaces(namespaces) => namespaces.cut(from, to, how, begins)?,
        }
        Ok(())
    }

    /// Slows a link in one direction; `None` restores it. Namespaces do not support this.
    pub fn slow(&self, from: usize, to: usize, slow: Option<LinkSpeed>) -> anyhow::Result<()> {
        match self {
            Self::Loopback(proxies) => proxies.slow(from, to, slow),
            Self::Namespaces(_) if slow.is_some() => {
                bail!("lines between namespaces cannot be slow; leave out --netns")
            }
            Self::Namespaces(_) => {}
        }
        Ok(())
    }

    /// Whether traffic from `from` reaches `to`.
    #[must_use]
    pub fn is_open(&self, from: usize, to: usize) -> bool {
        match self {
            Self::Loopback(proxies) => proxies.is_open(from, to),
            Self::Namespaces(namespaces) => namespaces.is_open(from, to),
        }
    }
}
