//! Recognizes requests that a foreign web page makes through a visitor's browser.
//!
//! A page cannot forge `Origin` or `Host` (Fetch, section 2.2.2). `Origin` reveals a cross-origin request.
//! `Host` reveals DNS rebinding, where the page's own name resolves to the daemon.

use http::uri::Authority;
use http::{HeaderMap, HeaderValue, header};
use std::net::IpAddr;

/// Top-level domains in which nobody can register a public name.
const PRIVATE_DOMAINS: [&str; 4] = ["localhost", "local", "internal", "svc"];

/// False for a browser's cross-origin request. Other clients send no `Origin`.
pub fn is_same_origin(headers: &HeaderMap) -> bool {
    let text = |name| headers.get(name).map(|value: &HeaderValue| value.to_str().unwrap_or_default());
    let Some(origin) = text(header::ORIGIN) else { return true };
    let site = origin.split_once("://").map(|(_, site)| site);
    site.is_some() && site == text(header::HOST)
}

/// Applies `test` to the name in the `Host` header, in lower case and without port or brackets. A request
/// without the header passes, because it is not from a browser.
pub fn host_is(headers: &HeaderMap, test: impl FnOnce(&str) -> bool) -> bool {
    headers.get(header::HOST).is_none_or(|host| {
        Authority::try_from(host.as_bytes())
            .is_ok_and(|authority| test(&authority.host().trim_matches(['[', ']', '.']).to_ascii_lowercase()))
    })
}

/// Whether `name` always means this machine.
pub fn is_loopback(name: &str) -> bool {
    name == "localhost" || name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// Whether `name` is an address, or a name that public DNS cannot resolve.
pub fn is_private(name: &str) -> bool {
    name.parse::<IpAddr>().is_ok()
        || name.rsplit_once('.').is_none_or(|(_, top)| PRIVATE_DOMAINS.contains(&top))
}
