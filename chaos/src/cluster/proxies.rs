//! The loopback network: one proxy for each ordered pair of regions.

use super::addresses::free_address;
use super::partitions::Partitions;
use super::scenario::{LinkSpeed, PartitionKind, Topology};
use super::sync::lock;
use anyhow::Context as _;
use quorate_wan::{Direction, Link};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Mutex;
use std::time::Duration;

#[derive(Debug)]
pub struct Proxies {
    peers: Vec<SocketAddr>,
    /// Indexed by the region that connects, then by the one that accepts. The diagonal is `None`.
    links: Vec<Vec<Option<Link>>>,
    normal: Vec<Vec<LinkSpeed>>,
    partitions: Mutex<Partitions>,
}

impl Proxies {
    pub async fn new(topology: &Topology) -> anyhow::Result<Self> {
        let regions = topology.regions.len();
        let peers = (0..regions).map(|_| free_address()).collect::<anyhow::Result<Vec<_>>>()?;
        let (mut links, mut normal) = (Vec::new(), Vec::new());
        for from in 0..regions {
            let (mut row, mut normal_row) = (Vec::new(), Vec::new());
            for (to, peer) in peers.iter().enumerate() {
                let rtt = topology.rtt.get(from).and_then(|row| row.get(to)).copied().unwrap_or_default();
                normal_row.push(LinkSpeed {
                    rtt: Some(rtt),
                    jitter: Some(topology.jitter),
                    bandwidth: topology.bandwidth,
                });
                row.push(match from == to {
                    true => None,
                    false => Some(
                        Link::listen(free_address()?, *peer, rtt / 2)
                            .await
                            .context("a proxy cannot listen")?,
                    ),
                });
            }
            links.push(row);
            normal.push(normal_row);
        }
        let proxies = Self { peers, links, normal, partitions: Mutex::new(Partitions::new(regions)) };
        (0..regions).for_each(|from| (0..regions).for_each(|to| proxies.slow(from, to, None)));
        Ok(proxies)
    }

    /// The address of a region's peer listener.
    #[must_use]
    pub fn peer(&self, region: usize) -> SocketAddr {
        self.peers.get(region).copied().unwrap_or(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))
    }

    /// The address at which region `from` reaches region `to`.
    #[must_use]
    pub fn address(&self, from: usize, to: usize) -> SocketAddr {
        self.link(from, to).map_or(self.peer(to), Link::addr)
    }

    /// Begins or ends a partition in one direction.
    pub fn cut(&self, from: usize, to: usize, how: PartitionKind, begins: bool) {
        let is_partitioned = lock(&self.partitions).count(from, to, how, begins);
        match how {
            PartitionKind::Reset => {
                self.link(from, to).into_iter().for_each(|link| link.set_refuses(is_partitioned))
            }
            PartitionKind::Blackhole => {
                self.directions(from, to).for_each(|(link, direction)| match is_partitioned {
                    true => link.partition_one_way(direction),
                    false => link.heal_one_way(direction),
                })
            }
        }
    }

    /// Slows a link in one direction; `None` restores it.
    pub fn slow(&self, from: usize, to: usize, slow: Option<LinkSpeed>) {
        let normal = self.normal.get(from).and_then(|row| row.get(to)).copied().unwrap_or_default();
        let slow = slow.unwrap_or(normal);
        for (link, direction) in self.directions(from, to) {
            link.set_delay_one_way(direction, slow.rtt.or(normal.rtt).unwrap_or(Duration::ZERO) / 2);
            link.set_jitter_one_way(direction, slow.jitter.or(normal.jitter).unwrap_or(Duration::ZERO));
            link.set_bandwidth_one_way(direction, slow.bandwidth.or(normal.bandwidth));
        }
    }

    #[must_use]
    pub fn is_open(&self, from: usize, to: usize) -> bool {
        lock(&self.partitions).is_open(from, to)
    }

    /// Bytes travel from `from` to `to` through two proxies, since either region may have opened the
    /// connection.
    fn directions(&self, from: usize, to: usize) -> impl Iterator<Item = (&Link, Direction)> {
        let out = self.link(from, to).map(|link| (link, Direction::ToTarget));
        let back = self.link(to, from).map(|link| (link, Direction::FromTarget));
        out.into_iter().chain(back)
    }

    fn link(&self, from: usize, to: usize) -> Option<&Link> {
        self.links.get(from)?.get(to)?.as_ref()
    }
}
