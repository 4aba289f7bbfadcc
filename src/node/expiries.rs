//! Tracks when the certificates in use expire.

use quorate_clock as clock;
use quorate_config::{Config, StoreConfig};
use quorate_os::tls;
use quorate_server::state::rfc3339;
use quorate_telemetry::metrics::CertificateLabel;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// A warning begins this many seconds before a certificate expires.
const WARN_BEFORE_S: i64 = 14 * 86_400;

/// The expiry times of a daemon's certificates, by their keys in the region file.
#[derive(Debug)]
pub struct CertificateExpiries {
    files: Vec<(&'static str, PathBuf)>,
    ends: Mutex<BTreeMap<&'static str, i64>>,
}

impl CertificateExpiries {
    pub fn of(config: &Config) -> Self {
        let redis = if let StoreConfig::Redis(redis) = &config.store { redis.tls.as_ref() } else { None };
        let (peer, caller) = (config.peer_tls.as_ref(), config.caller_tls.as_ref());
        let files = [
            ("peer_tls.cert", peer.map(|tls| &tls.cert)),
            ("peer_tls.ca", peer.map(|tls| &tls.ca)),
            ("caller_tls.cert", caller.map(|tls| &tls.cert)),
            ("caller_tls.client_ca", caller.and_then(|tls| tls.client_ca.as_ref())),
            ("admin_tls.cert", config.admin_tls.as_ref().map(|tls| &tls.cert)),
            ("store.redis.tls.cert", redis.and_then(|tls| tls.identity.as_ref()).map(|(cert, _)| cert)),
            ("store.redis.tls.ca", redis.map(|tls| &tls.ca)),
        ];
        let files = files.into_iter().filter_map(|(key, path)| Some((key, path?.clone()))).collect();
        let expiries = Self { files, ends: Mutex::default() };
        expiries.read("");
        expiries
    }

    /// Reads the expiry times of the certificates under one `section` of the region file, such as `peer_tls`.
    /// Call this when those files have been loaded.
    pub fn read(&self, section: &str) {
        for (key, path) in self.files.iter().filter(|(key, _)| key.starts_with(section)) {
            // A certificate chain expires when its earliest certificate does, and a list of authorities when
            // its latest does.
            let ends = tls::expiries(path).into_iter();
            let end = if key.ends_with("ca") { ends.max() } else { ends.min() };
            self.ends().extend(end.map(|end| (*key, end)));
        }
    }

    pub fn gauges(&self) -> Vec<(CertificateLabel, f64)> {
        self.ends().iter().map(|(certificate, end)| (CertificateLabel { certificate }, *end as f64)).collect()
    }

    /// A warning for each certificate that expires soon, or has expired.
    pub fn warnings(&self) -> Vec<String> {
        let (now, ends) = (clock::wall().ceil_seconds(), self.ends());
        let warning = |(key, end): (&&str, &i64)| {
            let (verb, at) = (if *end < now { "ended" } else { "ends" }, rfc3339(end.unsigned_abs() * 1_000));
            format!("the certificate in `{key}` {verb} at {at}; replace the file, which needs no restart")
        };
        ends.iter().filter(|(_, end)| **end - now < WARN_BEFORE_S).map(warning).collect()
    }

    fn ends(&self) -> MutexGuard<'_, BTreeMap<&'static str, i64>> {
        self.ends.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
