//! Authorizes requests to the admin listener.
//!
//! If an admin token is configured, changes need that bearer token, and so do reads that may reveal a
//! tenant's name. Otherwise only clients on this machine may make changes. Against DNS rebinding, the `Host`
//! header must name a known host.
//!
//! The *back office* is the operator's billing or support system. It has a second token with fewer rights.

use crate::callers::bearer;
use crate::problem::Problem;
use crate::{browser, openapi};
use arc_swap::ArcSwapOption;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;
use quorate_config::{Config, Secret};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// The rules that authorize admin requests. Clones share their bearer tokens, which can be replaced at run
/// time.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// The admin token, which allows everything.
    token: Arc<ArcSwapOption<Secret>>,
    /// The back office's token, which allows only reading, and changing customers.
    back_office: Arc<ArcSwapOption<Secret>>,
    /// The extra host names that the `Host` header may have (`admin_hosts`).
    hosts: Arc<BTreeSet<Arc<str>>>,
    /// The request attributes whose values are secret, and are shown only as hashes.
    redacted_keys: Arc<BTreeSet<Arc<str>>>,
    has_tls: bool,
    /// Whether even the paths that name no tenant, such as `/metrics`, need a token.
    reads_need_token: bool,
}

impl Access {
    /// Creates rules that require this admin token. Without a token, only clients on this machine may make
    /// changes.
    #[must_use]
    pub fn new(token: Option<Secret>) -> Self {
        Self { token: Arc::new(ArcSwapOption::from_pointee(token)), ..Self::default() }
    }

    /// The access rules from the daemon's configuration file.
    #[must_use]
    pub fn of(config: &Config) -> Self {
        Self {
            hosts: Arc::new(config.admin_hosts.clone()),
            redacted_keys: Arc::new(config.redact.clone()),
            has_tls: config.admin_tls.is_some(),
            reads_need_token: config.admin_reads_need_token,
            ..Self::new(config.admin_token.clone())
        }
    }

    /// Checks that the client may look a bucket up by attribute values. `is_asked` says whether the lookup
    /// uses a key. A redacted (secret) key needs admin rights, since anyone could otherwise confirm a guess
    /// of its value.
    pub(super) fn check_lookup(
        &self,
        peer: IpAddr,
        headers: &HeaderMap,
        is_asked: impl Fn(&str) -> bool,
    ) -> Result<(), Problem> {
        let Some(key) = self.redacted_keys.iter().find(|key| is_asked(key)) else { return Ok(()) };
        self.check(peer, headers).map_err(|problem| {
            let hint = "give it with --token-file, or under \"Allow changes\" in the console";
            Problem::new(
                problem.status(),
                format!("`{key}` is redacted, so a lookup needs the admin token; {hint}"),
            )
        })
    }

    /// Whether the `Host` header is safe from DNS rebinding. Without `admin_hosts`, only plain HTTP from this
    /// machine is checked: under TLS the browser checks the name itself, and other machines use names that
    /// the daemon cannot know.
    fn allows_host(&self, peer: IpAddr, headers: &HeaderMap) -> bool {
        let is_checked = !self.hosts.is_empty() || !self.has_tls && peer.to_canonical().is_loopback();
        !is_checked
            || browser::host_is(headers, |name| browser::is_private(name) || self.hosts.contains(name))
            || self.check_customer_access(peer, headers).is_ok()
    }

    /// Replaces the admin token.
    pub fn set(&self, token: Secret) {
        self.token.store(Some(Arc::new(token)));
    }

    /// Replaces the back office's token, which allows only reading, and changing customers.
    pub fn set_back_office(&self, token: Option<Secret>) {
        self.back_office.store(token.map(Arc::new));
    }

    /// Whether the request carries the back office's token.
    pub(super) fn is_back_office(&self, headers: &HeaderMap) -> bool {
        let token = self.back_office.load();
        token
            .as_deref()
            .zip(bearer(headers))
            .is_some_and(|(token, sent)| constant_time_eq(sent, token.expose().as_bytes()))
    }

    /// Checks that the client may change customers.
    pub(super) fn check_customer_access(&self, peer: IpAddr, headers: &HeaderMap) -> Result<(), Problem> {
        if self.is_back_office(headers) { Ok(()) } else { self.check(peer, headers) }
    }

    /// Checks that the client may read data that names a tenant.
    pub(super) fn check_read(&self, peer: IpAddr, headers: &HeaderMap) -> Result<(), Problem> {
        if self.requires_token() { self.check_customer_access(peer, headers) } else { Ok(()) }
    }

    pub(super) fn requires_token(&self) -> bool {
        self.token.load().is_some()
    }

    /// Checks that the client may make changes.
    pub(super) fn check(&self, peer: IpAddr, headers: &HeaderMap) -> Result<(), Problem> {
        let token = self.token.load();
        let Some(token) = token.as_deref() else {
            // A loopback peer may be a browser that runs a foreign page.
            let is_local =
                peer.to_canonical().is_loopback() && browser::host_is(headers, browser::is_loopback);
            if is_local && browser::is_same_origin(headers) {
                return Ok(());
            }
            let detail = "changes from other machines need a token: set `admin_token_file`, or make them on the daemon's own host or in its container";
            return Err(Problem::new(StatusCode::FORBIDDEN, detail));
        };
        match bearer(headers) {
            Some(sent) if constant_time_eq(sent, token.expose().as_bytes()) => Ok(()),
            Some(_) if self.is_back_office(headers) => Err(Problem::new(
                StatusCode::FORBIDDEN,
                "the back office's token is only for customers and usage; send the admin token",
            )),
            Some(_) => Err(Problem::new(StatusCode::UNAUTHORIZED, "the bearer token is not the right one")),
            None => Err(Problem::new(
                StatusCode::UNAUTHORIZED,
                "send `Authorization: Bearer <admin token>`, or give the command --token-file",
            )),
        }
    }
}

/// Middleware that refuses requests with an unknown `Host`. Health probes are exempt, because load balancers
/// send any name.
pub(super) async fn check_host(
    State(access): State<Access>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    mut request: Request,
    next: Next,
) -> Result<Response, Problem> {
    // HTTP/2 has `:authority` in place of `Host`.
    if let Some(Ok(host)) = request.uri().authority().map(|host| HeaderValue::from_str(host.as_str())) {
        request.headers_mut().entry(header::HOST).or_insert(host);
    }
    // A local metrics agent may scrape under the machine's public name. Unlike a browser, such an agent sends
    // no `Accept-Language`.
    let is_scrape =
        request.uri().path() == "/metrics" && !request.headers().contains_key(header::ACCEPT_LANGUAGE);
    if matches!(request.uri().path(), "/healthz" | "/readyz")
        || is_scrape && access.hosts.is_empty()
        || access.allows_host(peer.ip(), request.headers())
    {
        return Ok(next.run(request).await);
    }
    let detail =
        "Host: this listener does not know that name; use its address, or add the name to `admin_hosts`";
    Err(Problem::new(StatusCode::FORBIDDEN, detail))
}

/// The paths whose responses name no tenant. Reading them needs a token only with `admin_reads_need_token`.
const TENANT_FREE_PATHS: [&str; 5] =
    ["/metrics", openapi::PATH, "/v1/regions", "/v1/fail-open", "/v1/log-filter"];

/// Middleware that authorizes reads. If an admin token is configured, every path needs a token except the
/// [`TENANT_FREE_PATHS`] paths, health probes and the console's static files.
pub(super) async fn authorize_reads(
    State(access): State<Access>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let path = request.uri().path();
    let is_open = matches!(path, "/healthz" | "/readyz" | "/" | "/console")
        || path.starts_with("/console/")
        || TENANT_FREE_PATHS.contains(&path) && !access.reads_need_token;
    if !is_open {
        access.check_read(peer.ip(), request.headers())?;
    }
    Ok(next.run(request).await)
}

/// Compares in constant time, so that a token cannot be guessed byte by byte.
fn constant_time_eq(a: &[u8], b: &[u8]) -> bool {
    let differences = a.iter().zip(b).fold(0, |all, (x, y)| std::hint::black_box(all | (x ^ y)));
    a.len() == b.len() && differences == 0
}
