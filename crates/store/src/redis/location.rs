//! Parses a Redis URL into its servers and its logins.

use super::config::{RedisConfig, RedisConfigError};
use super::connection::Address;
use super::login::{Login, Logins};
use fred::types::config::{Config, ServerConfig};
use url::Url;

const SENTINEL_PORT: u16 = 26_379;
const REDIS_PORT: u16 = 6_379;

/// A Redis URL without its secrets.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Location {
    pub(super) topology: Topology,
    pub(super) database: Option<u8>,
    pub(super) is_encrypted: bool,
}

#[derive(Clone, PartialEq, Eq)]
pub(super) enum Topology {
    Single(Address),
    Sentinel { sentinels: Vec<Address>, service: String },
    Cluster { nodes: Vec<Address> },
}

impl Location {
    /// Splits a URL into its location and its logins. Errors never contain the URL.
    pub(super) fn parse(url: &str) -> Result<(Self, Logins), RedisConfigError> {
        let form = "must begin with redis://, redis-sentinel://, redis-cluster://, the same with rediss, or redis+unix://";
        let (scheme, rest) = url.split_once("://").ok_or_else(|| invalid(form))?;
        let (topology, read, sentinel) = match scheme {
            "redis+unix" => {
                let read = Config::from_url_unix(url).map_err(|e| invalid(e.details()))?;
                let ServerConfig::Unix { path } = &read.server else {
                    return Err(invalid("names no socket"));
                };
                (Topology::Single(Address::Socket(path.clone())), read, Login::default())
            }
            "redis" | "rediss" => {
                let (read, address, _) = parse_host(rest, REDIS_PORT)?;
                (Topology::Single(address), read, Login::default())
            }
            "redis-sentinel" | "rediss-sentinel" => parse_sentinels(rest)?,
            "redis-cluster" | "rediss-cluster" => {
                let (nodes, read) = parse_cluster(rest)?;
                (Topology::Cluster { nodes }, read, Login::default())
            }
            _ => return Err(invalid(form)),
        };
        let location = Self { topology, database: read.database, is_encrypted: scheme.starts_with("rediss") };
        Ok((location, Logins { server: Login::of(&read), sentinel }))
    }

    /// The servers or Sentinels that the URL names.
    pub(super) fn hosts(&self) -> &[Address] {
        match &self.topology {
            Topology::Single(address) => std::slice::from_ref(address),
            Topology::Sentinel { sentinels: hosts, .. } | Topology::Cluster { nodes: hosts } => hosts,
        }
    }
}

impl RedisConfig {
    /// A text that identifies the servers, database and prefix of the region's keys, without any secret. The
    /// daemon stores it in its data folder.
    ///
    /// # Errors
    /// If the URL is invalid.
    pub fn key_space(&self) -> Result<String, RedisConfigError> {
        let (location, _) = Location::parse(&self.url)?;
        let mut hosts: Vec<String> = location.hosts().iter().map(Address::to_string).collect();
        hosts.sort();
        if let Topology::Sentinel { service, .. } = location.topology {
            hosts.push(service);
        }
        Ok(format!("{}/{} {}:{}", hosts.join(","), location.database.unwrap_or(0), self.cluster, self.region))
    }
}

fn invalid(why: &str) -> RedisConfigError {
    RedisConfigError::Url(why.to_owned())
}

/// Parses `[USER:PASSWORD@]HOST[:PORT][,HOST[:PORT]...]/[DB]?sentinelServiceName=NAME`, with the optional
/// parameters `sentinelUsername` and `sentinelPassword`. The login is the Sentinels'.
fn parse_sentinels(rest: &str) -> Result<(Topology, Config, Login), RedisConfigError> {
    let (sentinels, read, url) = parse_hosts(rest, SENTINEL_PORT)?;
    let (mut service, mut login) = (None, Login::default());
    for (key, value) in url.query_pairs() {
        let value = Some(value.into_owned());
        match &*key {
            "sentinelServiceName" => service = value,
            "sentinelUsername" => login.user = value,
            "sentinelPassword" => login.password = value,
            _ => return Err(invalid("has an unknown query")),
        }
    }
    let service = service.filter(|name| !name.is_empty());
    let service = service.ok_or_else(|| invalid("names no ?sentinelServiceName="))?;
    Ok((Topology::Sentinel { sentinels, service }, read, login))
}

/// Parses `[USER:PASSWORD@]HOST[:PORT][,HOST[:PORT]...]`.
fn parse_cluster(rest: &str) -> Result<(Vec<Address>, Config), RedisConfigError> {
    let (nodes, read, url) = parse_hosts(rest, REDIS_PORT)?;
    if !matches!(url.path(), "" | "/") || url.query().is_some() {
        return Err(invalid("a Redis Cluster has one database, and needs no query"));
    }
    Ok((nodes, Config { database: None, ..read }))
}

/// Parses the part after `://`, with comma-separated hosts.
fn parse_hosts(rest: &str, port: u16) -> Result<(Vec<Address>, Config, Url), RedisConfigError> {
    let (hosts, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    let (secret, hosts) = hosts.rsplit_once('@').map_or(("", hosts), |(secret, hosts)| (secret, hosts));
    let at = if secret.is_empty() { "" } else { "@" };
    let (mut addresses, mut last) = (Vec::new(), None);
    for host in hosts.split(',') {
        let (read, address, url) = parse_host(&format!("{secret}{at}{host}{path}"), port)?;
        addresses.push(address);
        last = Some((read, url));
    }
    let (read, url) = last.ok_or_else(|| RedisConfigError::Url("names no host".to_owned()))?;
    Ok((addresses, read, url))
}

/// Parses the part after `://`, with one host.
fn parse_host(rest: &str, port: u16) -> Result<(Config, Address, Url), RedisConfigError> {
    let url = format!("redis://{rest}");
    let parsed = Url::parse(&url).map_err(|e| RedisConfigError::Url(e.to_string()))?;
    let read =
        Config::from_url_centralized(&url).map_err(|e| RedisConfigError::Url(e.details().to_owned()))?;
    let host = match parsed.host() {
        Some(url::Host::Ipv6(ip)) => ip.to_string(),
        Some(host) => host.to_string(),
        None => return Err(RedisConfigError::Url("names no host".to_owned())),
    };
    Ok((read, Address::Tcp(host, parsed.port().unwrap_or(port)), parsed))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tcp(host: &str, port: u16) -> Address {
        Address::Tcp(host.to_owned(), port)
    }

    #[test]
    fn parses_single_server_url() {
        let (server, Logins { server: login, .. }) =
            Location::parse("rediss://u:p%40ss@redis.example/3").unwrap();
        assert!(server.topology == Topology::Single(tcp("redis.example", 6_379)));
        assert_eq!((login.user.as_deref(), login.password.as_deref()), (Some("u"), Some("p@ss")));
        assert_eq!((server.database, server.is_encrypted), (Some(3), true));
        assert!(Location::parse("redis://[::1]:7").unwrap().0.topology == Topology::Single(tcp("::1", 7)));
    }

    #[test]
    fn parses_sentinel_url() {
        let url = "redis-sentinel://u:p@a,b:7,[::1]/2?sentinelServiceName=main&sentinelPassword=s%26t";
        let (server, logins) = Location::parse(url).unwrap();
        let Topology::Sentinel { sentinels, service } = &server.topology else { panic!() };
        assert_eq!(*sentinels, [tcp("a", 26_379), tcp("b", 7), tcp("::1", 26_379)]);
        assert_eq!((service.as_str(), logins.sentinel.user.as_deref()), ("main", None));
        assert_eq!(logins.sentinel.password.as_deref(), Some("s&t"));
        assert_eq!((logins.server.password.as_deref(), server.database), (Some("p"), Some(2)));
        for invalid in
            ["redis-sentinel://a", "redis-sentinel://a?sentinelServiceName=", "redis-sentinel://a,?x=y"]
        {
            assert!(Location::parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn parses_cluster_url() {
        let (server, logins) = Location::parse("redis-cluster://u:p@a,b:7").unwrap();
        assert!(server.topology == Topology::Cluster { nodes: vec![tcp("a", 6_379), tcp("b", 7)] });
        assert_eq!(logins.server.user.as_deref(), Some("u"));
        for invalid in ["redis-cluster://a/3", "redis-cluster://a?x=y"] {
            assert!(Location::parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn the_key_space_has_no_secret_and_ignores_spelling() {
        let key_space = |url: &str| {
            let config = RedisConfig {
                url: url.to_owned(),
                url_source: None,
                tls: None,
                timeout: std::time::Duration::from_millis(20),
                cluster: "c".to_owned(),
                region: "r".to_owned(),
                placement: Default::default(),
            };
            config.key_space().unwrap()
        };
        assert_eq!(key_space("rediss://u:secret@a"), "a:6379/0 c:r");
        assert_eq!(key_space("redis://a:6379/0"), "a:6379/0 c:r");
        let url = "redis-sentinel://b,a/2?sentinelServiceName=main&sentinelPassword=secret";
        assert_eq!(key_space(url), "a:26379,b:26379,main/2 c:r");
    }
}
