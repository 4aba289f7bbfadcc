//! The names that a server's certificate may carry. Clusters and Sentinels announce IP addresses, while
//! certificates mostly hold names.

use super::connection::Address;
use super::error::CallError;
use fred::types::Value;
use std::sync::{Mutex, PoisonError};

/// The announced IP address and host name of each master of a Redis Cluster.
#[derive(Default)]
pub(super) struct AnnouncedNames(Mutex<Vec<(String, String)>>);

impl AnnouncedNames {
    /// Reads an answer of `CLUSTER SLOTS`, in which a master is `[ip, port, id, ["hostname", name]]`.
    pub(super) fn update(&self, slots: &Value) {
        let names = elements(slots).iter().filter_map(|range| {
            let master = elements(elements(range).get(2)?);
            let mut details = elements(master.get(3)?).iter().filter_map(Value::as_string);
            details.find(|key| key == "hostname")?;
            Some((master.first()?.as_string()?, details.next()?))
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

/// fred passes on rustls' errors only as text.
pub(super) fn is_wrong_name(error: &CallError) -> bool {
    matches!(error, CallError::Unknown(why) if why.contains("NotValidForName"))
}

fn elements(value: &Value) -> &[Value] {
    if let Value::Array(elements) = value { elements } else { &[] }
}
