//! Validates the URLs in a region file. Errors never echo a Redis URL, which may contain credentials.

use super::decode::ValueError;
use super::error::excerpt;
use super::secrets::{Secret, read_secret};
use std::fmt;
use std::net::IpAddr;
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;
use url::{Host, Url};

const REDIS_FORM: &str = "write `redis://[USER:PASSWORD@]HOST[:PORT][/DB]`, the same with `rediss://` for TLS, or \
                          `redis+unix:///PATH`";
const CLUSTER_FORM: &str = "write `redis-cluster://[USER:PASSWORD@]HOST[:PORT][,HOST[:PORT]...]`, or the same with \
                            `rediss-cluster://` for TLS";
const SENTINEL_FORM: &str = "write `redis-sentinel://[USER:PASSWORD@]HOST[:PORT][,HOST[:PORT]...]/[DB]?sentinelServiceName=NAME` \
                             (`&sentinelUsername=`, `&sentinelPassword=`), or the same with `rediss-sentinel://` for TLS";

/// A validated Redis URL. `Debug` hides it, because it may contain credentials.
///
/// It names one server (`redis://`, `redis+unix://`), Sentinels (`redis-sentinel://`) or cluster nodes
/// (`redis-cluster://`). The schemes `rediss://`, `rediss-sentinel://` and `rediss-cluster://` use TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedisUrl(Secret);

impl RedisUrl {
    /// Reads the URL in a file.
    ///
    /// # Errors
    /// The file is unreadable, or has no valid URL.
    pub fn read(file: &Path) -> Result<Self, ValueError> {
        read_secret(file)?.parse()
    }

    /// True if the scheme uses TLS.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.expose().starts_with("rediss")
    }

    /// Whether the URL names a Redis Cluster.
    #[must_use]
    pub fn is_cluster(&self) -> bool {
        self.expose().split_once("://").is_some_and(|(scheme, _)| scheme.ends_with("-cluster"))
    }

    /// The whole URL, with its credentials.
    #[must_use]
    pub fn expose(&self) -> &str {
        self.0.expose()
    }
}

impl FromStr for RedisUrl {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        Self::parse(text).map_err(|error| {
            let login = text.split_once("://").and_then(|(_, rest)| rest.rsplit_once('@'));
            if !login.is_some_and(|(login, _)| login.contains(['/', '?', '#'])) {
                return error;
            }
            ValueError::new("has a `/`, `?` or `#` in its password", "write them as `%2F`, `%3F` and `%23`")
        })
    }
}

impl RedisUrl {
    fn parse(text: &str) -> Result<Self, ValueError> {
        match text.split_once("://") {
            Some((scheme @ ("redis-sentinel" | "rediss-sentinel"), rest)) => {
                check_each_host(scheme, rest, SENTINEL_FORM, check_sentinel).map(|()| Self(Secret::new(text)))
            }
            Some((scheme @ ("redis-cluster" | "rediss-cluster"), rest)) => {
                check_each_host(scheme, rest, CLUSTER_FORM, check_cluster_node)
                    .map(|()| Self(Secret::new(text)))
            }
            _ => check_single_server(text).map(|()| Self(Secret::new(text))),
        }
    }
}

fn check_single_server(text: &str) -> Result<(), ValueError> {
    let url =
        Url::parse(text).map_err(|error| ValueError::new(format!("is not a URL: {error}"), REDIS_FORM))?;
    let invalid = |problem: &str| Err(ValueError::new(problem, REDIS_FORM));
    match url.scheme() {
        "redis" | "rediss" => {
            if url.host_str().is_none_or(str::is_empty) {
                return invalid("names no host");
            }
            let db = url.path().trim_start_matches('/');
            if !db.is_empty() && db.parse::<u8>().is_err() {
                return invalid("has a path that is not the number of a database");
            }
        }
        "redis+unix" if url.path().trim_matches('/').is_empty() => return invalid("names no socket"),
        "redis+unix" => {}
        // Without `://`, the parser takes a user name or a password for the scheme.
        _ if !text.contains("://") => return invalid("has no scheme"),
        other => return invalid(&format!("has the unknown scheme {}", excerpt(other))),
    }
    if url.query().is_some() || url.fragment().is_some() {
        return invalid("has a query or a fragment");
    }
    Ok(())
}

/// Checks a URL with comma-separated hosts. That is not standard syntax, so each host is parsed as its own
/// URL.
fn check_each_host(
    scheme: &str,
    rest: &str,
    form: &str,
    check: impl Fn(&Url) -> Result<(), &'static str>,
) -> Result<(), ValueError> {
    let (hosts, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    let (login, hosts) = hosts.rsplit_once('@').map_or((None, hosts), |(login, hosts)| (Some(login), hosts));
    for host in hosts.split(',') {
        let login = login.map(|login| format!("{login}@")).unwrap_or_default();
        let url = Url::parse(&format!("{scheme}://{login}{host}{path}"))
            .map_err(|error| ValueError::new(format!("is not a URL: {error}"), form))?;
        if url.host_str().is_none_or(str::is_empty) {
            return Err(ValueError::new("names no host", form));
        }
        check(&url).map_err(|problem| ValueError::new(problem, form))?;
    }
    Ok(())
}

fn check_sentinel(url: &Url) -> Result<(), &'static str> {
    let db = url.path().trim_start_matches('/');
    if !db.is_empty() && db.parse::<u8>().is_err() {
        return Err("has a path that is not the number of a database");
    }
    let known = ["sentinelServiceName", "sentinelUsername", "sentinelPassword"];
    if url.fragment().is_some() || url.query_pairs().any(|(key, _)| !known.contains(&&*key)) {
        return Err("has an unknown query or a fragment");
    }
    if !url.query_pairs().any(|(key, name)| key == "sentinelServiceName" && !name.is_empty()) {
        return Err("names no service");
    }
    Ok(())
}

fn check_cluster_node(url: &Url) -> Result<(), &'static str> {
    if !matches!(url.path(), "" | "/") {
        return Err("has a path: a Redis Cluster has one database");
    }
    if url.query().is_some() || url.fragment().is_some() {
        return Err("has a query or a fragment");
    }
    Ok(())
}

/// The address of a region's peer listener: `https://HOST:PORT`, or `http://HOST:PORT` on loopback.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerUrl {
    pub tls: bool,
    /// A host name or IP address. IPv6 addresses have no brackets.
    pub host: Arc<str>,
    pub port: u16,
}

impl fmt::Display for PeerUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.tls { "https" } else { "http" };
        let Self { host, port, .. } = self;
        if host.contains(':') {
            write!(f, "{scheme}://[{host}]:{port}")
        } else {
            write!(f, "{scheme}://{host}:{port}")
        }
    }
}

impl FromStr for PeerUrl {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        const FORM: &str = "write `https://HOST:PORT`";
        // Check the raw text: the errors below echo it, and the parser misses a malformed URL's password.
        if text.contains('@') {
            return Err(ValueError::new(
                "has credentials",
                "remove them: regions know each other by `peer_tls`",
            ));
        }
        let url = Url::parse(text)
            .map_err(|error| ValueError::new(format!("is not a URL: {}: {error}", excerpt(text)), FORM))?;
        let tls = match url.scheme() {
            "https" => true,
            "http" => false,
            _ => return Err(ValueError::new(format!("has an unknown scheme: {}", excerpt(text)), FORM)),
        };
        if url.path() != "/" || url.query().is_some() || url.fragment().is_some() {
            return Err(ValueError::new(format!("has something after the port: {}", excerpt(text)), FORM));
        }
        let host: Arc<str> = match url.host() {
            Some(Host::Domain(name)) => name.into(),
            Some(Host::Ipv4(ip)) => ip.to_string().into(),
            Some(Host::Ipv6(ip)) => ip.to_string().into(),
            None => return Err(ValueError::new(format!("names no host: {}", excerpt(text)), FORM)),
        };
        match url.port_or_known_default() {
            None | Some(0) => Err(ValueError::new(format!("has no port: {}", excerpt(text)), FORM)),
            Some(port) => Ok(Self { tls, host, port }),
        }
    }
}

/// Validates the URL of an OTLP collector. The daemon logs it, so it must not contain credentials.
pub fn otlp(text: &str) -> Result<Arc<str>, ValueError> {
    const FORM: &str = "write `http://HOST:4317`";
    let url = Url::parse(text).map_err(|error| ValueError::new(format!("is not a URL: {error}"), FORM))?;
    if text.contains('@') {
        return Err(ValueError::new("has credentials", FORM));
    }
    if url.scheme() == "https" {
        let hint = "write the `http://` address of a collector on this machine, and let that one speak TLS";
        return Err(ValueError::new("has https, and traces are sent without TLS", hint));
    }
    if url.scheme() != "http" || url.host().is_none() {
        return Err(ValueError::new(format!("is not an HTTP URL: {}", excerpt(text)), FORM));
    }
    Ok(text.into())
}

/// True if `host` always refers to the local machine.
pub fn is_loopback_host(host: &str) -> bool {
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redis_urls_are_validated_without_echoing_credentials() {
        for valid in [
            "redis://127.0.0.1:6379",
            "redis://:secret@redis/3",
            "rediss://user:secret@redis.example:6380",
            "redis+unix:///run/redis.sock",
            "redis-sentinel://a,b:26379,[::1]:7?sentinelServiceName=main",
            "rediss-sentinel://u:secret@a:1,b:2/3?sentinelServiceName=main&sentinelPassword=secret",
            "redis-cluster://u:secret@a,b:7000,[::1]",
            "rediss-cluster://a:7000/",
        ] {
            assert!(RedisUrl::from_str(valid).is_ok(), "{valid}");
        }
        for text in [
            "redis-sentinel://secret@a:26379",
            "redis-sentinel://u:secret@a,?sentinelServiceName=main",
            "redis-sentinel://u:secret@a:x?sentinelServiceName=main",
            "redis-sentinel://u:secret@a/x?sentinelServiceName=main",
            "redis-sentinel://u:secret@a?sentinelServiceName=main&secret=1",
            "redis-cluster://u:secret@a:6379/1",
            "redis-cluster://u:secret@a,",
            "redis-cluster://u:secret@a?node=b",
            "http://secret@a",
            "redis://u:secret@a/x",
            "redis://u:secret@a/0?node=b",
            "redis://u:secret@a:99999",
            "redis://u:secret@",
            "redis+unix://",
            "secret",
            "",
        ] {
            let Err(invalid) = RedisUrl::from_str(text) else { panic!("{text}") };
            assert!(!invalid.to_string().contains("secret"), "{invalid}");
        }
        let url = RedisUrl::from_str("redis://u:secret@a").unwrap();
        assert!(!format!("{url:?}").contains("secret"));
        assert!(url.expose().contains("secret"));
    }

    #[test]
    fn peer_urls_are_validated_and_normalized() {
        let url = PeerUrl::from_str("https://quorate.us-east.example").unwrap();
        assert_eq!(url.to_string(), "https://quorate.us-east.example:443");
        assert_eq!(PeerUrl::from_str("http://[::1]:8082/").unwrap().to_string(), "http://[::1]:8082");
        for text in
            ["ftp://a:1", "https://a:1/x", "https://u:p@a:1", "a:1", "https://", "https://a:0", "https://a?b"]
        {
            assert!(PeerUrl::from_str(text).is_err(), "{text}");
        }
        assert!(is_loopback_host("127.8.8.8") && is_loopback_host("::1") && is_loopback_host("localhost"));
        assert!(!is_loopback_host("localhost.example") && !is_loopback_host("0.0.0.0"));
    }

    #[test]
    fn malformed_urls_do_not_echo_passwords() {
        for text in ["https://u:secret@a:99999", "https://u:secret@", "u:secret@a:1", "https://u:1/secret@a"]
        {
            for error in [PeerUrl::from_str(text).unwrap_err(), otlp(text).unwrap_err()] {
                assert!(!error.to_string().contains("secret"), "{error}");
            }
        }
    }
}
