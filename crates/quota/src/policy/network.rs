//! The IPv4 and IPv6 networks that a policy matches, or groups addresses into.

use core::net::{IpAddr, Ipv4Addr, SocketAddr};
use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};
use std::str::FromStr;
use std::sync::Arc;

/// The length of the prefix of an IPv4-mapped IPv6 address, in bits.
const MAPPED_PREFIX: u8 = 96;

/// An IPv4 or IPv6 network. It is stored as its canonical text.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Network {
    net: IpNet,
    text: Arc<str>,
}

/// Why a text is no network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NetworkError {
    #[error("is no address or network")]
    Malformed,
    /// The address has host bits set. The value is the network with those bits cleared.
    #[error("has bits set beyond its length")]
    HostBits(IpNet),
}

impl Network {
    /// Reads a request's value: an address, or a network as forward-auth and Envoy's masked addresses give
    /// it. `::ffff:192.0.2.1` is the IPv4 address.
    #[must_use]
    pub fn of_value(text: &str) -> Option<IpNet> {
        let net = text.parse::<IpAddr>().map(IpNet::from).or_else(|_| text.parse()).ok()?;
        let IpNet::V6(v6) = net else { return Some(net) };
        let mapped = v6.addr().to_ipv4_mapped().zip(v6.prefix_len().checked_sub(MAPPED_PREFIX));
        Some(mapped.and_then(|(address, length)| Ipv4Net::new(address, length).ok()).map_or(net, IpNet::V4))
    }

    /// Whether a request's value lies wholly in this network.
    #[must_use]
    pub fn contains(&self, value: &str) -> bool {
        Self::of_value(value).is_some_and(|value| self.net.contains(&value))
    }

    #[must_use]
    pub fn net(&self) -> IpNet {
        self.net
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }
}

impl FromStr for Network {
    type Err = NetworkError;

    fn from_str(text: &str) -> Result<Self, NetworkError> {
        let net = Self::of_value(text).ok_or(NetworkError::Malformed)?;
        if net == net.trunc() {
            Ok(Self { net, text: net.to_string().into() })
        } else {
            Err(NetworkError::HostBits(net.trunc()))
        }
    }
}

impl TryFrom<String> for Network {
    type Error = NetworkError;

    fn try_from(text: String) -> Result<Self, NetworkError> {
        text.parse()
    }
}

impl From<Network> for String {
    fn from(network: Network) -> Self {
        network.text.to_string()
    }
}

/// The IPv4 and IPv6 prefix lengths of the networks whose addresses count as one caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Group {
    pub v4: u8,
    pub v6: u8,
}

impl Group {
    /// The prefix lengths of one internet subscriber, who has one IPv4 address, or at least a /64 of IPv6.
    pub const SUBSCRIBER: Self = Self { v4: 32, v6: 64 };

    /// The name of the group that contains `value`, which is an address or a smaller network in any spelling.
    /// `None` for any other value.
    #[must_use]
    pub fn name_of_value(self, value: &str) -> Option<String> {
        let value = value.trim();
        let with_port = || value.parse::<SocketAddr>().ok().map(|socket| socket.ip());
        let in_brackets = || value.strip_prefix('[')?.strip_suffix(']')?.parse().ok();
        let net = Network::of_value(value).or_else(|| with_port().or_else(in_brackets).map(IpNet::from))?;
        Some(self.name_of(net))
    }

    /// The name of the group that contains `net`: its network, or its address if it has only one.
    #[must_use]
    pub fn name_of(self, net: IpNet) -> String {
        let net = embedded_ipv4(net).map_or(net, |address| IpNet::from(IpAddr::V4(address)));
        let length = net.prefix_len().min(if net.addr().is_ipv4() { self.v4 } else { self.v6 });
        match IpNet::new(net.addr(), length) {
            Ok(group) if length < group.max_prefix_len() => group.trunc().to_string(),
            _ => net.addr().to_string(),
        }
    }
}

/// The IPv4 client behind one IPv6 address: a mapped one, or one of NAT64 (RFC 6052).
fn embedded_ipv4(net: IpNet) -> Option<Ipv4Addr> {
    let IpNet::V6(net) = net else { return None };
    match net.addr().octets() {
        _ if net.prefix_len() < net.max_prefix_len() => None,
        [0, 0x64, 0xff, 0x9b, 0, 0, 0, 0, 0, 0, 0, 0, a, b, c, d] => Some(Ipv4Addr::new(a, b, c, d)),
        _ => net.addr().to_ipv4_mapped(),
    }
}
