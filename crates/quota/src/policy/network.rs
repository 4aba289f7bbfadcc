//! An IPv4 or IPv6 network that a policy matches.

use core::net::IpAddr;
use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};
use std::str::FromStr;
use std::sync::Arc;

/// The bits before an IPv4 address that is written as an IPv6 one.
const MAPPED_PREFIX: u8 = 96;

/// Stored as its canonical text.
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
    /// Holds the network that has this address.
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
