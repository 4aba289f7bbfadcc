//! Locates a region's Redis: a single server, the primary that Sentinel names, or the masters of a Redis
//! Cluster.
//!
//! Locations are not cached here. The control task looks them up each time it attaches.

use super::config::{RedisConfig, RedisConfigError, UrlSource};
use super::connection::{Address, CONNECT_TIMEOUT, Connection, ask, dial};
use super::error::CallError;
use super::login::{LastLogins, Login, Logins};
use super::sentinel::{self, Verdict};
use super::slots::{SHARDS, slot};
use super::tls_names::{AnnouncedNames, is_wrong_name};
use fred::types::Value;
use fred::types::config::{Config, ServerConfig, TlsConfig, TlsConnector};
use futures::stream::{self, BoxStream, StreamExt as _};
use quorate_os::tls::{self, ClientFiles};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::timeout;
use url::Url;

const SENTINEL_PORT: u16 = 26_379;
const REDIS_PORT: u16 = 6_379;
/// After this time, a connection goes on with the last login.
const URL_READ_TIMEOUT: Duration = Duration::from_millis(500);

/// A parsed Redis URL, including its secrets.
pub(super) struct Deployment {
    topology: Topology,
    logins: LastLogins,
    url_source: Option<UrlSource>,
    /// Held while the source is read.
    url_reader: Arc<Mutex<()>>,
    database: Option<u8>,
    /// `Some(None)`: TLS with the system's authorities.
    tls: Option<Option<ClientFiles>>,
    names: AnnouncedNames,
}

#[derive(PartialEq, Eq)]
enum Topology {
    Single(Address),
    Sentinel { sentinels: Vec<Address>, service: String },
    Cluster { nodes: Vec<Address> },
}

impl Deployment {
    fn new(topology: Topology, read: &Config, tls: Option<Option<ClientFiles>>) -> Self {
        Self {
            topology,
            logins: LastLogins::new(Logins { server: Login::of(read), ..Logins::default() }),
            url_source: None,
            url_reader: Arc::default(),
            database: read.database,
            tls,
            names: AnnouncedNames::default(),
        }
    }

    /// Errors never contain the URL.
    pub(super) fn parse(config: &RedisConfig) -> Result<Self, RedisConfigError> {
        Ok(Self {
            url_source: config.url_source.clone(),
            ..Self::from_url(&config.url, config.tls.as_ref())?
        })
    }

    fn from_url(url: &str, tls: Option<&ClientFiles>) -> Result<Self, RedisConfigError> {
        let invalid = |why: &str| RedisConfigError::Url(why.to_owned());
        let form = "must begin with redis://, redis-sentinel://, redis-cluster://, the same with rediss, or redis+unix://";
        let (scheme, rest) = url.split_once("://").ok_or_else(|| invalid(form))?;
        let encrypted = scheme.starts_with("rediss");
        if tls.is_some() && !encrypted {
            return Err(invalid(
                "store.redis.tls is for rediss://, rediss-sentinel:// and rediss-cluster:// only",
            ));
        }
        let tls = encrypted.then(|| tls.cloned());
        match scheme {
            "redis+unix" => {
                let read = Config::from_url_unix(url).map_err(|e| invalid(e.details()))?;
                let ServerConfig::Unix { path } = &read.server else {
                    return Err(invalid("names no socket"));
                };
                let topology = Topology::Single(Address::Socket(path.clone()));
                Ok(Self::new(topology, &read, tls))
            }
            "redis" | "rediss" => {
                let (read, address, _) = parse_host(rest, REDIS_PORT)?;
                Ok(Self::new(Topology::Single(address), &read, tls))
            }
            "redis-sentinel" | "rediss-sentinel" => Self::behind_sentinel(rest, tls),
            "redis-cluster" | "rediss-cluster" => Self::in_cluster(rest, tls),
            _ => Err(invalid(form)),
        }
    }

    /// Parses `[USER:PASSWORD@]HOST[:PORT][,HOST[:PORT]...]/[DB]?sentinelServiceName=NAME`, with the optional
    /// parameters `sentinelUsername` and `sentinelPassword`.
    fn behind_sentinel(rest: &str, tls: Option<Option<ClientFiles>>) -> Result<Self, RedisConfigError> {
        let invalid = |why: &str| RedisConfigError::Url(why.to_owned());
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
        let logins = LastLogins::new(Logins { server: Login::of(&read), sentinel: login });
        Ok(Self { logins, ..Self::new(Topology::Sentinel { sentinels, service }, &read, tls) })
    }

    /// Parses `[USER:PASSWORD@]HOST[:PORT][,HOST[:PORT]...]`.
    fn in_cluster(rest: &str, tls: Option<Option<ClientFiles>>) -> Result<Self, RedisConfigError> {
        let (nodes, read, url) = parse_hosts(rest, REDIS_PORT)?;
        if !matches!(url.path(), "" | "/") || url.query().is_some() {
            return Err(RedisConfigError::Url(
                "a Redis Cluster has one database, and needs no query".to_owned(),
            ));
        }
        Ok(Self { database: None, ..Self::new(Topology::Cluster { nodes }, &read, tls) })
    }

    /// The number of shards. Each may be on a different server.
    pub(super) fn shards(&self) -> usize {
        match self.topology {
            Topology::Single(_) | Topology::Sentinel { .. } => 1,
            Topology::Cluster { .. } => SHARDS,
        }
    }

    /// Looks up the current primary of each shard.
    pub(super) async fn locate(&self) -> Result<Vec<Address>, CallError> {
        match &self.topology {
            Topology::Cluster { nodes } => self.query_cluster(nodes).await,
            Topology::Single(address) => Ok(vec![address.clone()]),
            Topology::Sentinel { .. } => {
                let verdict = self.poll_sentinels(&|| CONNECT_TIMEOUT / 4).next().await;
                verdict.map(|verdict| verdict.named).into_iter().collect()
            }
        }
    }

    /// See [`sentinel::poll`]. It yields nothing for other topologies.
    pub(super) fn poll_sentinels<'a>(&'a self, interval: sentinel::Interval<'a>) -> BoxStream<'a, Verdict> {
        let Topology::Sentinel { sentinels, service } = &self.topology else {
            return stream::empty().boxed();
        };
        let config = |at: &'a Address| -> sentinel::ConfigSource<'a> {
            let read = move || async move {
                self.reread_logins().await;
                self.config_as(at, &self.logins().sentinel, None)
            };
            Box::new(move || Box::pin(read()))
        };
        sentinel::poll(sentinels.iter().map(config).collect(), service, interval).boxed()
    }

    pub(super) fn primary_may_move(&self) -> bool {
        !matches!(self.topology, Topology::Single(_))
    }

    pub(super) async fn connect(&self, address: &Address) -> Result<Connection, CallError> {
        let configured = match &self.topology {
            Topology::Single(_) => &[][..],
            Topology::Sentinel { sentinels: hosts, .. } | Topology::Cluster { nodes: hosts } => hosts,
        };
        let mut names = self.names.alternatives(address, configured).into_iter();
        self.reread_logins().await;
        let mut config = self.config(address)?;
        loop {
            let opened = Connection::open(&config, address).await;
            match (&opened, names.next(), &mut config.server) {
                (Err(error), Some(name), ServerConfig::Centralized { server }) if is_wrong_name(error) => {
                    server.tls_server_name = Some(name.into());
                }
                _ => return opened,
            }
        }
    }

    fn config(&self, address: &Address) -> Result<Config, CallError> {
        self.config_as(address, &self.logins().server, self.database)
    }

    fn logins(&self) -> Logins {
        self.logins.get()
    }

    /// Reads the URL anew, if it has a source. A stalled disk holds up one thread, and no connection for
    /// long.
    async fn reread_logins(&self) {
        let Some(source) = self.url_source.clone() else { return };
        let read = async {
            let turn = Arc::clone(&self.url_reader).lock_owned().await;
            let (url, _turn) = tokio::task::spawn_blocking(move || (source(), turn)).await.ok()?;
            Some(url)
        };
        let url = timeout(URL_READ_TIMEOUT, read).await.ok().flatten();
        let url = url.unwrap_or_else(|| Err("reading it takes too long".to_owned()));
        self.logins.update(url.and_then(|url| self.logins_in(&url)));
    }

    /// A password that is meant for other servers must not reach these.
    fn logins_in(&self, url: &str) -> Result<Logins, String> {
        let read = Self::from_url(url, None).map_err(|error| error.to_string())?;
        let is_same = (&read.topology, read.database, read.tls.is_some())
            == (&self.topology, self.database, self.tls.is_some());
        let other = "more than users and passwords has changed; restart the daemon to apply that";
        if is_same { Ok(read.logins.get()) } else { Err(other.to_owned()) }
    }

    fn config_as(&self, address: &Address, login: &Login, database: Option<u8>) -> Result<Config, CallError> {
        let server = match address {
            Address::Tcp(host, port) => ServerConfig::new_centralized(host.as_str(), *port),
            Address::Socket(path) => ServerConfig::Unix { path: path.clone() },
        };
        Ok(Config {
            server,
            username: login.user.clone(),
            password: login.password.clone(),
            database,
            tls: self.tls()?,
            ..Config::default()
        })
    }

    /// Reads the files for each connection, so that renewed certificates apply from the next one.
    fn tls(&self) -> Result<Option<TlsConfig>, CallError> {
        let connector = match &self.tls {
            None => return Ok(None),
            Some(None) => {
                TlsConnector::default_rustls().map_err(|e| CallError::Unknown(e.details().to_owned()))?
            }
            Some(Some(files)) => {
                let config = tls::external_client(files).map_err(|e| CallError::Unknown(e.to_string()))?;
                TlsConnector::from(Arc::unwrap_or_clone(config))
            }
        };
        Ok(Some(connector.into()))
    }

    /// Uses the slot map of the first node that answers. A stale map shows up later as `MOVED`.
    async fn query_cluster(&self, nodes: &[Address]) -> Result<Vec<Address>, CallError> {
        self.reread_logins().await;
        let mut why = CallError::Unknown("names no node".to_owned());
        for node in nodes {
            let queried = async {
                let (client, task) = dial(&self.config(node)?).await?;
                let answer = ask(&client, "CLUSTER", vec![Value::from_static_str("SLOTS")]).await;
                drop(task);
                match answer {
                    // A proxy that shards by hash tag, and has no `CLUSTER` command, serves all slots.
                    Err(CallError::Refused(why)) if nodes.len() == 1 && why.starts_with("ERR") => {
                        Ok(vec![node.clone(); SHARDS])
                    }
                    answer => slot_owners(answer.inspect(|slots| self.names.update(slots))?, node),
                }
            };
            match queried.await {
                Ok(owners) => return Ok(owners),
                Err(error) => why = error,
            }
        }
        Err(CallError::Unknown(format!("no node returned the slot map; last error: {why}")))
    }
}

/// Finds each shard's master in the answer to `CLUSTER SLOTS`: `[[first, last, [host, port, id, ...],
/// replicas...], ...]`.
fn slot_owners(answer: Value, queried: &Address) -> Result<Vec<Address>, CallError> {
    let malformed = || CallError::Unknown("CLUSTER SLOTS makes no sense".to_owned());
    let Value::Array(ranges) = answer else { return Err(malformed()) };
    let mut owned = Vec::new();
    for range in ranges {
        let Value::Array(range) = range else { return Err(malformed()) };
        let number = |at: usize| range.get(at).and_then(Value::as_u64);
        let Some(Value::Array(master)) = range.get(2) else { return Err(malformed()) };
        let port = master.get(1).and_then(Value::as_u64).and_then(|port| u16::try_from(port).ok());
        let (Some(first), Some(last), Some(port)) = (number(0), number(1), port) else {
            return Err(malformed());
        };
        // A node that does not know its own name leaves it out.
        let host = match (master.first().and_then(Value::as_string), queried) {
            (Some(host), _) if !host.is_empty() && host != "?" => host,
            (_, Address::Tcp(host, _)) => host.clone(),
            _ => return Err(malformed()),
        };
        owned.push((first..=last, Address::Tcp(host, port)));
    }
    let owner = |shard| {
        let slot = u64::from(slot(shard));
        let found = owned.iter().find(|(range, _)| range.contains(&slot)).map(|(_, address)| address.clone());
        found.ok_or_else(|| CallError::Unknown(format!("no node serves slot {slot}")))
    };
    (0..SHARDS).map(owner).collect()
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
    use std::time::Duration;

    fn read(url: &str) -> Result<Deployment, RedisConfigError> {
        let (cluster, region) = ("c".to_owned(), "r".to_owned());
        let timeout = Duration::from_millis(20);
        Deployment::parse(&RedisConfig {
            url: url.to_owned(),
            url_source: None,
            tls: None,
            timeout,
            cluster,
            region,
            placement: Default::default(),
        })
    }

    fn tcp(host: &str, port: u16) -> Address {
        Address::Tcp(host.to_owned(), port)
    }

    #[test]
    fn parses_single_server_url() {
        let server = read("rediss://u:p%40ss@redis.example/3").unwrap();
        assert!(matches!(&server.topology, Topology::Single(at) if *at == tcp("redis.example", 6_379)));
        let login = server.logins().server;
        assert_eq!((login.user.as_deref(), login.password.as_deref()), (Some("u"), Some("p@ss")));
        assert_eq!((server.database, server.tls, server.topology.sentinels()), (Some(3), Some(None), 0));
        assert!(
            matches!(read("redis://[::1]:7").unwrap().topology, Topology::Single(at) if at == tcp("::1", 7))
        );
    }

    #[test]
    fn parses_sentinel_url() {
        let url = "redis-sentinel://u:p@a,b:7,[::1]/2?sentinelServiceName=main&sentinelPassword=s%26t";
        let server = read(url).unwrap();
        let Topology::Sentinel { sentinels, service } = &server.topology else { panic!() };
        let login = server.logins().sentinel;
        assert_eq!(*sentinels, [tcp("a", 26_379), tcp("b", 7), tcp("::1", 26_379)]);
        assert_eq!((service.as_str(), login.user.as_deref()), ("main", None));
        assert_eq!(login.password.as_deref(), Some("s&t"));
        assert_eq!((server.logins().server.password.as_deref(), server.database), (Some("p"), Some(2)));
        for invalid in
            ["redis-sentinel://a", "redis-sentinel://a?sentinelServiceName=", "redis-sentinel://a,?x=y"]
        {
            assert!(read(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn parses_cluster_url() {
        let server = read("redis-cluster://u:p@a,b:7").unwrap();
        let Topology::Cluster { nodes } = &server.topology else { panic!() };
        assert_eq!(*nodes, [tcp("a", 6_379), tcp("b", 7)]);
        assert_eq!((server.shards(), server.logins().server.user.as_deref()), (SHARDS, Some("u")));
        assert!(read("redis-cluster://a/3").is_err() && read("redis-cluster://a?x=y").is_err());
    }

    #[test]
    fn maps_shards_to_slot_owners() {
        let master = |host: Value, port: i64| Value::Array(vec![host, port.into(), "id".into()]);
        let range = |from: i64, to: i64, master| Value::Array(vec![from.into(), to.into(), master]);
        let all = Value::Array(vec![
            range(8_192, 16_383, master("b".into(), 2)),
            range(0, 8_191, master(Value::Null, 1)),
        ]);
        let found = slot_owners(all, &tcp("asked", 9)).unwrap();
        assert_eq!(found.iter().filter(|at| **at == tcp("asked", 1)).count(), SHARDS / 2);
        assert_eq!(found.last(), Some(&tcp("b", 2)));
        let half = Value::Array(vec![range(0, 8_191, master("a".into(), 1))]);
        assert!(slot_owners(half, &tcp("asked", 9)).unwrap_err().to_string().contains("no node serves slot"));
        assert!(slot_owners(Value::Null, &tcp("asked", 9)).is_err());
    }

    impl Topology {
        fn sentinels(&self) -> usize {
            match self {
                Self::Single(_) => 0,
                Self::Cluster { nodes } => nodes.len(),
                Self::Sentinel { sentinels, .. } => sentinels.len(),
            }
        }
    }
}
