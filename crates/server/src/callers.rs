//! Authenticates the callers that ask for rate limit decisions, and limits the connections per client
//! address.
//!
//! `caller_tls.client_ca` requires a client certificate and `caller_tokens_file` requires a bearer token;
//! both may be set. Each [`Caller`] may create only a limited number of new buckets. A caller is identified
//! by its token's owner, or else by its certificate, or else by its address.

use arc_swap::ArcSwap;
use http::{HeaderMap, HeaderValue, header};
use quorate_config::Secret;
use quorate_limiter::new_buckets::Caller;
use quorate_os::tls::{TlsError, TlsFiles};
use quorate_telemetry::metrics::Protocol;
use rustls::ServerConfig;
use std::collections::HashMap;
use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

/// How callers authenticate.
#[derive(Clone, Debug, Default)]
pub struct CallerAuth {
    /// If set, callers must use TLS.
    pub tls: Option<Arc<CallerTls>>,
    /// If set, callers must send one of these tokens.
    pub tokens: Option<Arc<BearerTokens>>,
}

/// A listener's TLS configuration, reloadable at run time.
#[derive(Debug)]
pub struct CallerTls {
    files: TlsFiles,
    http: ArcSwap<ServerConfig>,
    grpc: ArcSwap<ServerConfig>,
}

impl CallerTls {
    /// Loads the certificate, key and client CA.
    ///
    /// # Errors
    /// A file is unreadable or invalid.
    pub fn load(files: TlsFiles) -> Result<Self, TlsError> {
        let (http, grpc) = server_configs(&files)?;
        Ok(Self { files, http: http.into(), grpc: grpc.into() })
    }

    /// The files to watch for changes.
    pub fn paths(&self) -> impl Iterator<Item = &Path> {
        self.files.paths()
    }

    /// Reloads the files for new connections.
    ///
    /// # Errors
    /// A file is unreadable or invalid. The previous configuration stays in use.
    pub fn reload(&self) -> Result<(), TlsError> {
        let (http, grpc) = server_configs(&self.files)?;
        self.http.store(http);
        self.grpc.store(grpc);
        Ok(())
    }

    /// An acceptor with the ALPN list for `protocol`.
    #[must_use]
    pub fn acceptor(&self, protocol: Protocol) -> tokio_rustls::TlsAcceptor {
        let config = match protocol {
            Protocol::Grpc => &self.grpc,
            Protocol::Http | Protocol::Admin => &self.http,
        };
        config.load_full().into()
    }
}

/// The TLS configurations of the HTTP listeners and of the gRPC listener, in that order.
fn server_configs(files: &TlsFiles) -> Result<(Arc<ServerConfig>, Arc<ServerConfig>), TlsError> {
    Ok((files.server(&["h2", "http/1.1"])?, files.server(&["h2"])?))
}

/// Bearer tokens and their owners, replaceable at run time.
#[derive(Debug)]
pub struct BearerTokens(ArcSwap<HashMap<Digest, Caller>>);

/// The hash of a bearer token. Tokens are looked up by hash, so that timing reveals nothing about them.
type Digest = [u8; blake3::OUT_LEN];

impl BearerTokens {
    /// Takes pairs of owner name and token.
    #[must_use]
    pub fn new(tokens: &[(Arc<str>, Secret)]) -> Self {
        Self(ArcSwap::from_pointee(owners_by_digest(tokens)))
    }

    /// Replaces all tokens.
    pub fn set(&self, tokens: &[(Arc<str>, Secret)]) {
        self.0.store(Arc::new(owners_by_digest(tokens)));
    }

    fn owner(&self, token: &[u8]) -> Option<Caller> {
        self.0.load().get(blake3::hash(token).as_bytes()).copied()
    }
}

fn owners_by_digest(tokens: &[(Arc<str>, Secret)]) -> HashMap<Digest, Caller> {
    let digest = |token: &Secret| *blake3::hash(token.expose().as_bytes()).as_bytes();
    tokens.iter().map(|(name, token)| (digest(token), Caller::token(name))).collect()
}

/// The header in which a proxy that calls `/v1/forward-auth` sends its bearer token. The proxy cannot use
/// `Authorization`, which belongs to its own client.
const TOKEN_HEADER: &str = "x-quorate-token";

/// The identity of the client at the other end of one connection.
#[derive(Clone, Debug)]
pub struct ConnectionIdentity {
    address: IpAddr,
    caller: Caller,
    tokens: Option<Arc<BearerTokens>>,
}

impl ConnectionIdentity {
    /// Identifies the peer by its certificate (DER) if it has one, else by its address.
    #[must_use]
    pub fn new(address: IpAddr, certificate: Option<&[u8]>, tokens: Option<Arc<BearerTokens>>) -> Self {
        let caller = certificate.map_or_else(|| Caller::address(address), Caller::certificate);
        Self { address, caller, tokens }
    }

    /// The caller's identity when bearer tokens are not in use.
    #[must_use]
    pub fn caller(&self) -> Caller {
        self.caller
    }

    /// The remote address.
    #[must_use]
    pub fn address(&self) -> IpAddr {
        self.address
    }

    /// Identifies the caller of a request.
    ///
    /// # Errors
    /// The message for a caller whose bearer token is missing or unknown.
    pub fn authenticate(&self, headers: &HeaderMap) -> Result<Caller, &'static str> {
        let Some(tokens) = &self.tokens else { return Ok(self.caller) };
        let own = headers.get(TOKEN_HEADER).map(HeaderValue::as_bytes);
        let token = own.or_else(|| bearer(headers)).ok_or("send `Authorization: Bearer <token>`")?;
        tokens.owner(token).ok_or("the bearer token is not in caller_tokens_file")
    }
}

/// The token of `Authorization: Bearer` (RFC 6750, section 2.1).
pub(super) fn bearer(headers: &HeaderMap) -> Option<&[u8]> {
    let sent = headers.get(header::AUTHORIZATION).map(HeaderValue::as_bytes)?;
    let (scheme, token) = sent.split_at_checked(7)?;
    scheme.eq_ignore_ascii_case(b"Bearer ").then_some(token)
}

/// Limits the open connections per client address.
#[derive(Debug)]
pub struct AddressLimit {
    max: usize,
    open: Mutex<HashMap<Caller, usize>>,
}

/// Counts one connection against its address until dropped.
#[derive(Debug)]
pub struct AddressSlot {
    addresses: Arc<AddressLimit>,
    address: Caller,
}

impl AddressLimit {
    /// Allows `max` connections per address.
    #[must_use]
    pub fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { max, open: Mutex::default() })
    }

    /// Takes a slot for a new connection; `None` if the address is at its limit.
    #[must_use]
    pub fn try_acquire(self: &Arc<Self>, address: IpAddr) -> Option<AddressSlot> {
        let at = Caller::address(address);
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        let count = open.entry(at).or_insert(0);
        if *count >= self.max {
            return None;
        }
        *count = count.saturating_add(1);
        Some(AddressSlot { addresses: Arc::clone(self), address: at })
    }
}

impl Drop for AddressSlot {
    fn drop(&mut self) {
        let mut open = self.addresses.open.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(count) = open.get_mut(&self.address) {
            *count = count.saturating_sub(1);
            if *count == 0 {
                open.remove(&self.address);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_identifies_its_owner() {
        let of = |names: &[&str]| -> Vec<(Arc<str>, Secret)> {
            names.iter().map(|n| ((*n).into(), Secret::new(&format!("token-of-{n}")))).collect()
        };
        let tokens = Arc::new(BearerTokens::new(&of(&["a", "b"])));
        let identity = ConnectionIdentity::new("127.0.0.1".parse().unwrap(), None, Some(Arc::clone(&tokens)));
        let caller_of = |sent: &str| {
            let headers = HeaderMap::from_iter([(header::AUTHORIZATION, sent.parse().unwrap())]);
            identity.authenticate(&headers).ok()
        };
        assert_eq!(caller_of("Bearer token-of-a"), Some(Caller::token("a")));
        assert_eq!(caller_of("bearer token-of-b"), Some(Caller::token("b")));
        for wrong in
            ["Bearer token-of-c", "Bearer ", "Bearer", "token-of-a", "Basic token-of-a", "Bearer token-of-a "]
        {
            assert_eq!(caller_of(wrong), None, "{wrong}");
        }
        assert!(identity.authenticate(&HeaderMap::new()).is_err());
        tokens.set(&of(&["b", "c"]));
        assert_eq!(
            (caller_of("Bearer token-of-a"), caller_of("Bearer token-of-c")),
            (None, Some(Caller::token("c")))
        );
    }

    #[test]
    fn dropping_a_slot_frees_it() {
        let addresses = AddressLimit::new(2);
        let (a, b) = ("10.0.0.1".parse().unwrap(), "10.0.0.2".parse().unwrap());
        let first = addresses.try_acquire(a);
        let second = addresses.try_acquire(a);
        assert!(first.is_some() && second.is_some() && addresses.try_acquire(a).is_none());
        let other = addresses.try_acquire(b);
        assert!(other.is_some());
        drop((first, other));
        assert!(addresses.try_acquire(a).is_some());
        drop(second);
        assert!(addresses.open.lock().unwrap().is_empty());
    }
}
