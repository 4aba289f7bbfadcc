//! What a server says about itself in `INFO`. Managed services and other implementations leave fields out.

use std::time::Duration;

/// The oldest Redis that has all commands, such as `LPOP` with a count.
const OLDEST_VERSION: (u32, u32) = (6, 2);
/// Stands for an id that the server does not report.
const NO_ID: &str = "0000000000000000000000000000000000000000";

/// The relevant parts of `INFO`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ServerInfo {
    /// Changes with every start of the server.
    pub(super) run_id: String,
    /// The replication id. It changes with every promotion; see also [`Self::replication_may_change`].
    pub(super) replication: String,
    /// The previous replication id, if the server lists one.
    former_replication: Option<String>,
    /// The server lists no previous replication id, so it was not promoted. A changed replication id is then
    /// harmless: a first Redis replica has connected, or the backlog was freed.
    pub(super) replication_may_change: bool,
    /// Why the server cannot be used, if it cannot.
    pub(super) unusable: Option<String>,
    /// The server is a node of a Redis Cluster, and not a proxy that imitates one.
    pub(super) is_cluster_node: bool,
    /// The server may have a Redis replica: it has one or had one lately, it was promoted itself, or `INFO`
    /// does not say.
    pub(super) is_replicated: bool,
    /// The product and its version, such as `Valkey 8.0.1`.
    pub(super) version: Option<String>,
    /// The server reports a version of Redis before [`OLDEST_VERSION`].
    pub(super) is_too_old: bool,
    pub(super) uptime: Option<Duration>,
    /// Why the server may evict keys, if it may.
    pub(super) evicts: Option<String>,
    /// How many keys the server has evicted since it started.
    pub(super) evicted: u64,
    /// How long removing expired keys may block the server: a quarter of its tick, which is `1/hz`.
    pub(super) pause_ms: u32,
}

/// The `pause_ms` above which callers would notice the pause.
pub(super) const LONG_PAUSE_MS: u32 = 5;

/// The value of one `name:value` line of `INFO`.
pub(super) fn info_field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).map(str::trim_end)
}

impl ServerInfo {
    /// Whether a failover can leave `INFO` unchanged. A proxy's run id may name the database, not a process.
    pub(super) fn hides_failovers(&self) -> bool {
        self.replication == NO_ID
    }

    /// Whether a restart leaves `INFO` unchanged too.
    pub(super) fn hides_restarts(&self) -> bool {
        self.run_id == NO_ID
    }

    /// Whether this is the same run of the same primary as `before`, as far as the ids can tell.
    pub(super) fn continues(&self, before: &Self) -> bool {
        self.run_id == before.run_id
            && (self.replication == before.replication || self.replication_may_change)
    }

    /// Whether this is the server `source`, or was its Redis replica.
    pub(super) fn descends_from(&self, source: &Self) -> bool {
        self.run_id == source.run_id
            || self.replication == source.replication
            || self.former_replication.as_ref() == Some(&source.replication)
    }

    /// Whether a daemon that has not watched the server must presume that it has evicted buckets.
    pub(super) fn may_have_evicted(&self) -> bool {
        self.evicts.is_some() && self.evicted > 0
    }

    /// Explains to operators what follows from ids that `INFO` lacks. `None` if it has them.
    pub(super) fn limitation(&self) -> Option<String> {
        let (missing, restart) = match self.hides_restarts() {
            true => ("run_id or master_replid", "a crash of the member counts as data loss, "),
            false => ("master_replid", ""),
        };
        self.hides_failovers().then(|| {
            format!(
                "INFO has no {missing}, so {restart}a failover behind a proxy can lose the latest charges \
                 unnoticed while no member runs, and `on_partition: keep` keeps no lease"
            )
        })
    }

    pub(super) fn parse(text: &str) -> Self {
        let field = |name: &str| info_field(text, name);
        let id =
            |name: &str| field(name).filter(|id| id.len() == NO_ID.len() && id.is_ascii() && *id != NO_ID);
        let is_redis_replica = field("role").is_some_and(|role| role != "master");
        let unusable = if is_redis_replica {
            Some("it is a replica; give the address of the primary".to_owned())
        } else {
            (field("loading") == Some("1")).then(|| "it is loading its data".to_owned())
        };
        let replication = id("master_replid");
        Self {
            // Dragonfly has only a replication id, which is new at each start.
            run_id: id("run_id").or(replication).unwrap_or(NO_ID).to_owned(),
            replication: replication.unwrap_or(NO_ID).to_owned(),
            former_replication: id("master_replid2").map(str::to_owned),
            version: version(text),
            is_too_old: field("redis_version").and_then(major_and_minor).is_some_and(|v| v < OLDEST_VERSION),
            uptime: field("uptime_in_seconds").and_then(|up| up.parse().ok()).map(Duration::from_secs),
            replication_may_change: field("master_replid2").is_some_and(|id| id.bytes().all(|b| b == b'0')),
            unusable,
            is_cluster_node: field("cluster_enabled") == Some("1") && replication.and(id("run_id")).is_some(),
            is_replicated: ["connected_slaves", "repl_backlog_active", "master_replid2"]
                .into_iter()
                .any(|name| field(name).is_none_or(|value| value.bytes().any(|b| b != b'0'))),
            evicts: eviction(text, replication.is_some()),
            evicted: field("evicted_keys").and_then(|count| count.parse().ok()).unwrap_or_default(),
            pause_ms: field("configured_hz")
                .and_then(|hz| 250_u32.checked_div(hz.parse().ok()?))
                .unwrap_or_default(),
        }
    }
}

fn major_and_minor(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.').map(|number| number.parse().ok());
    numbers.next()?.zip(numbers.next()?)
}

/// The product's name and version. Other products also report the version of Redis that they imitate, so that
/// field is tried last.
fn version(info: &str) -> Option<String> {
    ["Valkey", "Dragonfly", "Upstash", "Redis"].into_iter().find_map(|product| {
        let version = info_field(info, &format!("{}_version", product.to_lowercase()))?;
        Some(format!(
            "{product} {}",
            version.chars().filter(char::is_ascii_graphic).take(32).collect::<String>()
        ))
    })
}

/// Why the server may evict keys. `None` only if `INFO` rules that out: a proxy's `maxmemory:0` proves
/// nothing.
fn eviction(info: &str, is_direct: bool) -> Option<String> {
    match (info_field(info, "maxmemory"), info_field(info, "maxmemory_policy")) {
        (_, Some("noeviction")) => None,
        (Some("0"), _) if is_direct => None,
        (max_bytes, Some(policy)) => Some(format!(
            "Redis evicts keys (maxmemory {}, maxmemory-policy {policy}); set maxmemory-policy noeviction",
            max_bytes.unwrap_or("not reported")
        )),
        (_, None) => Some("Redis may evict keys: its INFO has no maxmemory_policy".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "0123456789012345678901234567890123456789";

    fn parse(rest: &str) -> ServerInfo {
        ServerInfo::parse(&format!("# Server\r\nrun_id:{ID}\r\nmaster_replid:{ID}\r\n{rest}"))
    }

    #[test]
    fn parses_info() {
        let zeros = "0".repeat(40);
        let info = parse(&format!("role:master\r\nloading:0\r\nmaster_replid2:{zeros}\r\nmaxmemory:0\r\n"));
        let expected = ServerInfo {
            run_id: ID.to_owned(),
            replication: ID.to_owned(),
            replication_may_change: true,
            is_replicated: true,
            ..ServerInfo::default()
        };
        assert_eq!(info, expected);
        assert!(!parse(&format!("role:master\r\nmaster_replid2:{ID}\r\n")).replication_may_change);
        assert!(parse("role:slave\r\n").unusable.is_some());
        assert!(parse("role:master\r\nloading:1\r\n").unusable.is_some());
        let evicts = |policy: &str| {
            parse(&format!("role:master\r\nmaxmemory:9\r\nmaxmemory_policy:{policy}\r\n")).evicts
        };
        assert!(evicts("allkeys-lru").is_some());
        assert_eq!(evicts("noeviction"), None);
        let pause = |hz: &str| parse(&format!("configured_hz:{hz}\r\nrole:master\r\n")).pause_ms;
        assert_eq!([pause("10"), pause("100"), pause("0"), pause("fast")], [25, 2, 0, 0]);
    }

    #[test]
    fn only_a_known_version_is_too_old() {
        let versions = ["5.0.14", "6.0.14", "6.2.0", "6.10.1", "7.1", "unstable"];
        let are_too_old = versions.map(|version| parse(&format!("redis_version:{version}\r\n")).is_too_old);
        assert_eq!(are_too_old, [true, true, false, false, false, false]);
    }

    #[test]
    fn missing_fields_prove_nothing() {
        let bare = ServerInfo::parse("redis_version:7.1\r\nrun_id:0\r\n");
        assert!(bare.hides_restarts() && bare.hides_failovers() && bare.evicts.is_some());
        assert_eq!((bare.unusable, bare.version.as_deref()), (None, Some("Redis 7.1")));
        let proxy = ServerInfo::parse(&format!("run_id:{ID}\r\nmaxmemory:0\r\n"));
        assert!(!proxy.hides_restarts() && proxy.hides_failovers() && proxy.evicts.is_some());
        assert_eq!(ServerInfo::parse(&format!("master_replid:{ID}\r\n")).limitation(), None);
        assert!(parse("maxmemory_policy:volatile-lru\r\n").evicts.is_some());
        let valkey = parse("redis_version:7.2.4\r\nvalkey_version:8.0.1\r\n");
        assert_eq!(valkey.version.as_deref(), Some("Valkey 8.0.1"));
    }
}
