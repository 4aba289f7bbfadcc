//! The names that a server's certificate may carry. Clusters and Sentinels announce IP addresses, while
//! certificates mostly hold names.

use super::connection::Address;
use super::error::CallError;
use super::slot_map::SlotMap;
use std::sync::{Mutex, PoisonError};

/// The announced IP address and host name of each node of a Redis Cluster.
#[derive(Default)]
pub(super) struct AnnouncedNames(Mutex<Vec<(String, String)>>);

impl AnnouncedNames {
    pub(super) fn update(&self, map: &SlotMap) {
        let names = map.nodes.iter().filter_map(|node| match &node.address {
            Address::Tcp(ip, _) => Some((ip.clone(), node.hostname.clone()?)),
            Address::Socket(_) => None,
        });
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = names.collect();
    }

    /// The names to try if the certificate is not for `address`: the announced ones, then those in the URL.
    /// The URL's hosts choose the address anyway, so accepting their certificates trusts no further party.
    pub(super) fn alternatives(&self, address: &Address, configured: &[Address]) -> Vec<String> {
        let Address::Tcp(host, _) = address else { return Vec::new() };
        let announced = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let announced = announced.iter().filter(|(ip, _)| ip == host).map(|(_, name)| name);
        let configured = configured.iter().filter_map(|address| match address {
            Address::Tcp(name, _) => Some(name),
            Address::Socket(_) => None,
        });
        let mut names = Vec::new();
        for name in announced.chain(configured) {
            if name != host && !names.contains(name) {
                names.push(name.clone());
            }
        }
        names
    }
}

/// Whether TLS failed because the certificate is for another name. fred passes on rustls' errors only as
/// text.
pub(super) fn is_wrong_name(error: &CallError) -> bool {
    matches!(error, CallError::Unknown(why) if why.contains("NotValidForName"))
}
