//! Parses and validates `region.yaml` into a [`Config`].
//!
//! A region's *member* is its main daemon, which votes in Raft. A *replica* is a further daemon that serves
//! from the member's Redis. A *standby* takes the leases while the member is down. A *witness* only votes.

mod admin_hosts;
mod callers;
mod cluster;
mod forward_auth;
mod gateway;
mod listen;
mod paths;
mod role;
mod telemetry;

pub use cluster::peer;

use super::decode::{self, KEY_BYTES_MAX, Mapping, ValueError, choice};
use super::error::{ConfigError, Diagnostics, Position, excerpt, one_of};
use super::secrets::{Secret, caller_tokens, read_secret, token};
use super::settings::{
    AdminTls, CallerTls, Cluster, Config, ForwardAuth, Listen, PeerTls, Placement, REGION_DEFAULT,
    RedisConfig, RedisTls, ReplaceInstallation, Role, StoreConfig, Unmatched,
};
use super::url::RedisUrl;
use super::yaml::{self, Value, YamlNode};
use super::{env, file};
use paths::path;
use quorate_quota::lease_times::{LEASE_MAX, LIVENESS_DEFAULT, LIVENESS_MIN};
use quorate_quota::policy::RegionName;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

/// The keys of the file.
pub const KEYS: &[&str] = &[
    "region",
    "role",
    "name",
    "workers",
    "admin_url",
    "listen",
    "store",
    "data_dir",
    "drain_wait",
    "drain_within",
    "liveness",
    "clock_hold",
    "cluster",
    "policies",
    "unmatched",
    "peer_tls",
    "admin_token",
    "admin_token_file",
    "back_office_token_file",
    "admin_tls",
    "admin_hosts",
    "admin_reads_need_token",
    "caller_tls",
    "caller_tokens_file",
    "caller_limits",
    "receipts",
    "limit_headers",
    "redact",
    "redact_key",
    "redact_key_file",
    "forward_auth",
    "telemetry",
];
const STORE: &[&str] = &["redis", "embedded"];
const REDIS: &[&str] = &["url", "url_file", "tls", "timeout", "replace_installation", "placement"];
const REDIS_TLS: &[&str] = &["ca", "cert", "key"];
/// The keys for serving callers, which a witness (a daemon that only votes) must not have.
const SERVING_KEYS: &[&str] = &[
    "store",
    "unmatched",
    "caller_tls",
    "caller_tokens_file",
    "caller_limits",
    "receipts",
    "limit_headers",
    "forward_auth",
];
const ADMIN_TLS: &[&str] = &["cert", "key"];
const CALLER_TLS: &[&str] = &["cert", "key", "client_ca"];
const PEER_TLS: &[&str] = &["cert", "key", "ca"];

const DATA_DIR_DEFAULT: &str = "/var/lib/quorate";
const REDIS_URL_DEFAULT: &str = "redis://127.0.0.1:6379";
const REDIS_TIMEOUT_DEFAULT: Duration = Duration::from_millis(20);
const DRAIN_WAIT_MAX: Duration = Duration::from_secs(300);
/// The default of [`Config::drain_within`].
pub const DRAIN_WITHIN_DEFAULT: Duration = Duration::from_secs(10);
/// The default of [`Config::clock_hold`].
pub const CLOCK_HOLD_DEFAULT: Duration = Duration::from_secs(300);
const CLOCK_HOLD_MAX: Duration = Duration::from_secs(3_600);
const REDACT_MAX: usize = 1_000;

/// Loads a region file and the secret files that it names, with overrides from the process environment.
///
/// # Errors
/// The file is unreadable or invalid.
pub fn load(file: &Path) -> Result<Config, ConfigError> {
    let text = file::read(file)?;
    parse(file, &text, &env::of_process()).map_err(ConfigError::Invalid)
}

/// Parses a region file's text with overrides from `variables`, and reads the secret files that it names.
///
/// # Errors
/// Every error in the file and the overrides.
pub fn parse(file: &Path, text: &str, variables: &[(OsString, OsString)]) -> Result<Config, Diagnostics> {
    let mut root = yaml::parse(file, text)?;
    let mut errors = Diagnostics::new(file);
    env::apply(&mut root, variables, &mut errors);
    read(file, &root, errors)
}

/// Reads a region file's tree, and adds to the `errors` found so far.
pub(super) fn read(file: &Path, root: &YamlNode, mut errors: Diagnostics) -> Result<Config, Diagnostics> {
    let folder = file.parent().unwrap_or(Path::new(""));
    let config = RegionReader { folder, errors: &mut errors }.config(root);
    errors.into_result(config)
}

/// The sorted names of the regions that serve callers. Tolerates errors elsewhere in the file.
#[must_use]
pub fn region_names(root: &YamlNode) -> Vec<RegionName> {
    if root.get("cluster").is_none() && root.get("role").and_then(YamlNode::text) != Some("replica") {
        return vec![root.get("region").and_then(YamlNode::text).unwrap_or(REGION_DEFAULT).into()];
    }
    let cluster = |key| root.get("cluster")?.get(key);
    let Some(Value::Map(regions)) = cluster("regions").map(|node| &node.value) else { return Vec::new() };
    let witnesses: Vec<&str> = match cluster("witnesses").map(|node| &node.value) {
        Some(Value::List(items)) => items.iter().filter_map(YamlNode::text).collect(),
        _ => Vec::new(),
    };
    let serving = regions.iter().filter(|(key, _)| !witnesses.contains(&key.name.as_str()));
    let names: BTreeSet<RegionName> =
        serving.filter_map(|(key, _)| decode::name(&key.name).ok().map(Arc::from)).collect();
    names.into_iter().collect()
}

struct RegionReader<'r> {
    folder: &'r Path,
    errors: &'r mut Diagnostics,
}

impl RegionReader<'_> {
    fn config(&mut self, root: &YamlNode) -> Option<Config> {
        let top = Mapping::of(root, "", KEYS, self.errors)?;
        let role = role::read(&top, self.errors);
        // A replica may share the member's file, and ignores the keys about peers and policies.
        let is_replica = role == Some(Role::Replica);
        let peer_tls = top.get("peer_tls").filter(|_| !is_replica).map(|node| self.peer_tls(node));
        let listen = listen::read(&top, peer_tls.is_some(), is_replica, self.errors);
        let (region, cluster) = self.region_and_cluster(&top, role, listen.as_ref());
        let witness = cluster.as_ref().zip(region.as_ref());
        let witness = witness.is_some_and(|(cluster, region)| cluster.witnesses.contains(region));
        let store = if witness { self.check_witness(&top) } else { self.store(&top) };
        if is_replica {
            role::check_store(&top, store.as_ref(), self.errors);
        }
        if role == Some(Role::Standby) {
            role::check_standby(&top, store.as_ref(), self.errors);
        }
        let (name, workers) = (role::name(&top, self.errors), role::workers(&top, self.errors));
        let admin_url = role::admin_url(&top, self.errors);
        let data_dir =
            top.read_or("data_dir", DATA_DIR_DEFAULT.into(), self.errors, |t| path(self.folder, t));
        let (min, max) = (Duration::ZERO, DRAIN_WAIT_MAX);
        let mut time =
            |key, default| top.read_or(key, default, self.errors, |text| decode::duration(text, min, max));
        let (drain_wait, drain_within) =
            (time("drain_wait", Duration::ZERO), time("drain_within", DRAIN_WITHIN_DEFAULT));
        let liveness = top.read_or("liveness", LIVENESS_DEFAULT.to_duration(), self.errors, |text| {
            decode::duration(text, LIVENESS_MIN.to_duration(), LEASE_MAX.to_duration())
        });
        let clock_hold = top.read_or("clock_hold", CLOCK_HOLD_DEFAULT, self.errors, |text| {
            decode::duration(text, Duration::ZERO, CLOCK_HOLD_MAX)
        });
        let followed = top.get("policies").filter(|node| matches!(node.value, Value::Map(_)));
        let gateway = followed.map(|node| gateway::read(node, self.folder, self.errors));
        let policies = if followed.is_some() { Some(None) } else { self.optional(&top, "policies", path) };
        let unmatched = top.read_or("unmatched", Unmatched::Allow, self.errors, unmatched);
        let admin_token = self.admin_token(&top, listen.as_ref().filter(|_| !is_replica));
        let admin_token_file =
            secret_source(&top, "admin_token").and_then(|secret_source| match secret_source {
                SecretSource::File(node) => {
                    decode::read(node, "admin_token_file", self.errors, |t| path(self.folder, t))
                }
                SecretSource::Inline(_) => None,
            });
        let back_office_token_file = self.optional(&top, "back_office_token_file", |folder, text| {
            path(folder, text).and_then(|file| super::admin_token(&file).map(|_| file))
        });
        let admin_tls = top.get("admin_tls").map(|node| self.admin_tls(node));
        let admin_hosts = admin_hosts::read(&top, self.errors);
        let admin_reads_need_token = self.admin_reads_need_token(&top);
        let caller_tls = top.get("caller_tls").map(|node| self.caller_tls(node));
        let caller_tokens_file = self.caller_tokens_file(&top);
        let caller_limits = callers::caller_limits(&top, self.errors);
        let receipts = callers::receipts(&top, self.errors);
        let limit_headers = callers::limit_headers(&top, self.errors);
        let redact = self.redact(&top);
        let redact_key = self.secret(&top, "redact_key", token);
        let forward_auth = top.get("forward_auth").map(|node| forward_auth::read(node, self.errors));
        let telemetry = telemetry::read(&top, self.errors);
        Some(Config {
            region: region?,
            role: role?,
            name: name?,
            workers: workers?,
            admin_url: admin_url?,
            listen: listen?,
            store: store?,
            data_dir: data_dir?,
            drain_wait: drain_wait?,
            drain_within: drain_within?,
            liveness: liveness?,
            clock_hold: clock_hold?,
            cluster: cluster?,
            policies: policies?.filter(|_| !is_replica),
            gateway: transpose(gateway)?.filter(|_| !is_replica),
            ratelimit: None,
            unmatched: unmatched?,
            peer_tls: transpose(peer_tls)?,
            admin_token: admin_token?,
            admin_token_file,
            back_office_token_file: back_office_token_file?,
            admin_tls: transpose(admin_tls)?,
            admin_hosts: admin_hosts?,
            admin_reads_need_token: admin_reads_need_token?,
            caller_tls: transpose(caller_tls)?,
            caller_tokens_file: caller_tokens_file?,
            caller_limits: caller_limits?,
            receipts: receipts?,
            limit_headers: limit_headers?,
            redact: redact?,
            redact_key: redact_key?,
            forward_auth: transpose(forward_auth)?,
            telemetry: telemetry?,
        })
    }

    fn region_and_cluster(
        &mut self,
        top: &Mapping<'_>,
        role: Option<Role>,
        listen: Option<&Listen>,
    ) -> (Option<RegionName>, Option<Cluster>) {
        let Some(node) = top.get("cluster") else {
            cluster::check_absent(top, role, self.errors);
            let region = self.region(top, None);
            let alone = || Some(cluster::single_region(region.clone()?, listen?.peer, role?));
            return (region.clone(), alone());
        };
        let is_replica = role == Some(Role::Replica);
        let cluster =
            cluster::read(node, !is_replica && top.get("peer_tls").is_some(), is_replica, self.errors);
        let hint = format!(
            "name one of `cluster.regions`; a region that has run without a name is `{REGION_DEFAULT}`"
        );
        let region = top.require("region", &hint, self.errors);
        (region.and_then(|_| self.region(top, cluster.as_ref().filter(|_| !is_replica))), cluster)
    }

    fn region(&mut self, top: &Mapping<'_>, cluster: Option<&Cluster>) -> Option<RegionName> {
        top.read_or("region", REGION_DEFAULT.into(), self.errors, |text| {
            let name: RegionName = decode::name(text)?.into();
            match cluster.map(Cluster::names) {
                Some(names) if !names.contains(&name) => {
                    let names: Vec<&str> = names.iter().map(|n| &**n).collect();
                    let problem = format!("is {}, which is not among `cluster.regions`", excerpt(text));
                    Err(ValueError::new(problem, format!("use {} or add it there", one_of(&names))))
                }
                _ => Ok(name),
            }
        })
    }

    fn store(&mut self, top: &Mapping<'_>) -> Option<StoreConfig> {
        let empty = YamlNode { position: top.position().clone(), value: Value::Null };
        let node = top.get("store").unwrap_or(&empty);
        let fields = Mapping::of(node, "store", STORE, self.errors)?;
        match (fields.get("embedded"), fields.get("redis")) {
            (Some(_), Some(_)) => {
                let position = fields.key_position("embedded").unwrap_or(fields.position());
                let problem = "`store` has both `embedded` and `redis`";
                self.errors.push(position, problem, "keep the one that holds this region's buckets");
                None
            }
            (Some(embedded), None) => {
                Mapping::of(embedded, "store.embedded", &[], self.errors).map(|_| StoreConfig::Embedded)
            }
            (None, redis) => {
                let redis = Mapping::of(redis.unwrap_or(&empty), "store.redis", REDIS, self.errors)?;
                self.redis(&redis).map(StoreConfig::Redis)
            }
        }
    }

    fn redis(&mut self, redis: &Mapping<'_>) -> Option<RedisConfig> {
        let (min, max) = (Duration::from_millis(1), Duration::from_secs(5));
        let timeout = redis
            .read_or("timeout", REDIS_TIMEOUT_DEFAULT, self.errors, |text| decode::duration(text, min, max));
        let replaced = redis.read_or("replace_installation", None, self.errors, |text| match text.parse() {
            Ok(id) => Ok(Some(ReplaceInstallation::Id(id))),
            Err(_) if text == "any" => Ok(Some(ReplaceInstallation::Any)),
            Err(_) => Err(ValueError::new(
                "is no installation",
                "write the number that the refused daemon names, or `any`",
            )),
        });
        let placement = redis.read_or("placement", None, self.errors, |text| {
            choice(text, &[("customer", Placement::Customer), ("bucket", Placement::Bucket)]).map(Some)
        });
        let default = || RedisUrl::from_str(REDIS_URL_DEFAULT).ok();
        let url = self.secret(redis, "url", RedisUrl::from_str)?.or_else(default)?;
        let tls = redis.get("tls").map(|node| self.redis_tls(node));
        if let Some(node) = redis.get("tls").filter(|_| !url.is_encrypted()) {
            let hint = "write `rediss://`, `rediss-sentinel://` or `rediss-cluster://`, or remove it";
            self.errors.push(
                &node.position,
                "`store.redis.tls` is there, and `store.redis.url` asks for no TLS",
                hint,
            );
            return None;
        }
        if let Some(node) = redis.get("placement").filter(|_| !url.is_cluster()) {
            let problem = "`store.redis.placement` is there, and `store.redis.url` names no Redis Cluster";
            self.errors.push(&node.position, problem, "remove it: one server has nothing to place");
            return None;
        }
        let url_file = match secret_source(redis, "url") {
            Some(SecretSource::File(node)) => {
                decode::read(node, &redis.name("url_file"), self.errors, |text| path(self.folder, text))
            }
            Some(SecretSource::Inline(_)) | None => None,
        };
        Some(RedisConfig {
            url,
            url_file,
            tls: transpose(tls)?,
            timeout: timeout?,
            replace_installation: replaced?,
            placement: placement?,
        })
    }

    fn redis_tls(&mut self, node: &YamlNode) -> Option<RedisTls> {
        let fields = Mapping::of(node, "store.redis.tls", REDIS_TLS, self.errors)?;
        let ca = self.pem(&fields, "ca", "the file of the authority that signs Redis' certificate");
        if fields.get("cert").is_none() && fields.get("key").is_none() {
            return Some(RedisTls { ca: ca?, identity: None });
        }
        let cert = self.pem(&fields, "cert", "the file of the certificate chain to show to Redis");
        let key = self.pem(&fields, "key", "the file of its private key");
        Some(RedisTls { ca: ca?, identity: Some((cert?, key?)) })
    }

    /// Rejects the settings for serving callers, because a witness only votes.
    fn check_witness(&mut self, top: &Mapping<'_>) -> Option<StoreConfig> {
        let listen = |key| Some((top.get("listen")?.get(key)?, format!("listen.{key}")));
        let keys = SERVING_KEYS.iter().filter_map(|key| Some((top.get(key)?, (*key).to_owned())));
        let all: Vec<(&YamlNode, String)> =
            keys.chain(["http", "grpc"].into_iter().filter_map(listen)).collect();
        for (node, key) in &all {
            let problem = format!(
                "`{key}` is there, and this region is one of `cluster.witnesses`, which serve nobody"
            );
            self.errors.push(&node.position, problem, "take it out");
        }
        all.is_empty().then_some(StoreConfig::None)
    }

    fn peer_tls(&mut self, node: &YamlNode) -> Option<PeerTls> {
        let fields = Mapping::of(node, "peer_tls", PEER_TLS, self.errors)?;
        let cert = self.pem(&fields, "cert", "the file of this region's certificate chain");
        let key = self.pem(&fields, "key", "the file of its private key");
        let ca = self.pem(&fields, "ca", "the file of the authority that signs all regions' certificates");
        Some(PeerTls { cert: cert?, key: key?, ca: ca? })
    }

    fn admin_tls(&mut self, node: &YamlNode) -> Option<AdminTls> {
        let fields = Mapping::of(node, "admin_tls", ADMIN_TLS, self.errors)?;
        let cert = self.pem(&fields, "cert", "the file of the admin listener's certificate chain");
        let key = self.pem(&fields, "key", "the file of its private key");
        Some(AdminTls { cert: cert?, key: key? })
    }

    fn caller_tls(&mut self, node: &YamlNode) -> Option<CallerTls> {
        let fields = Mapping::of(node, "caller_tls", CALLER_TLS, self.errors)?;
        let cert = self.pem(&fields, "cert", "the file of the listeners' certificate chain");
        let key = self.pem(&fields, "key", "the file of its private key");
        let client_ca = fields.read_or("client_ca", None, self.errors, |t| path(self.folder, t).map(Some));
        Some(CallerTls { cert: cert?, key: key?, client_ca: client_ca? })
    }

    /// Reads the path in `caller_tokens_file`. Returns `Some(None)` if the key is absent.
    fn caller_tokens_file(&mut self, top: &Mapping<'_>) -> Option<Option<PathBuf>> {
        top.read_or("caller_tokens_file", None, self.errors, |text| {
            let file = path(self.folder, text)?;
            caller_tokens(&file)?;
            Ok(Some(file))
        })
    }

    /// Reads the required path of a PEM file.
    fn pem(&mut self, fields: &Mapping<'_>, key: &str, problem: &str) -> Option<PathBuf> {
        fields.require(key, &format!("name {problem} (PEM)"), self.errors)?;
        fields.read(key, self.errors, |text| path(self.folder, text))
    }

    /// Reads the admin token. Returns `Some(None)` if no token is set and none is required.
    fn admin_token(&mut self, top: &Mapping<'_>, listen: Option<&Listen>) -> Option<Option<Secret>> {
        let token = self.secret(top, "admin_token", token)?;
        match listen {
            Some(listen) if token.is_none() && !listen.admin.ip().is_loopback() => {
                let admin = top.get("listen").and_then(|listen| listen.get("admin"));
                let problem = format!("`listen.admin` is {}, which is not on loopback", listen.admin);
                let position = admin.map_or(top.position(), |node| &node.position);
                self.errors.push(position, problem, "add `admin_token_file`, or listen at 127.0.0.1");
                None
            }
            _ => Some(token),
        }
    }

    fn admin_reads_need_token(&mut self, top: &Mapping<'_>) -> Option<bool> {
        top.read_or("admin_reads_need_token", false, self.errors, |text| match decode::boolean(text)? {
            true if secret_source(top, "admin_token").is_none() => {
                Err(ValueError::new("is true, but there is no admin token", "add `admin_token_file`"))
            }
            needs_token => Ok(needs_token),
        })
    }

    fn redact(&mut self, top: &Mapping<'_>) -> Option<BTreeSet<Arc<str>>> {
        let Some(node) = top.get("redact") else { return Some(BTreeSet::new()) };
        let items = decode::items(node, "redact", self.errors)?;
        if items.len() > REDACT_MAX {
            let problem = format!("`redact` has {} keys", items.len());
            self.errors.push(&node.position, problem, format!("at most {REDACT_MAX} are possible"));
            return None;
        }
        let keys: Vec<Option<Arc<str>>> = items
            .iter()
            .map(|item| {
                decode::read(item, "redact", self.errors, |t| decode::plain(t, KEY_BYTES_MAX).map(Arc::from))
            })
            .collect();
        keys.into_iter().collect()
    }

    /// Reads an optional scalar. Returns `Some(None)` if it is absent.
    fn optional<T>(
        &mut self,
        fields: &Mapping<'_>,
        key: &str,
        parse: impl FnOnce(&Path, &str) -> Result<T, ValueError>,
    ) -> Option<Option<T>> {
        fields.read_or(key, None, self.errors, |text| parse(self.folder, text).map(Some))
    }

    /// Reads a secret from `key`, or from the file named by `key_file`. Returns `Some(None)` if both are
    /// absent. An environment variable takes precedence over the region file.
    fn secret<T>(
        &mut self,
        fields: &Mapping<'_>,
        key: &str,
        parse: impl Fn(&str) -> Result<T, ValueError>,
    ) -> Option<Option<T>> {
        let key_file = format!("{key}_file");
        if let (Some(a), Some(b)) = (fields.get(key), fields.get(&key_file))
            && from_env(a) == from_env(b)
        {
            let problem = format!("`{}` and `{}` are both there", fields.name(key), fields.name(&key_file));
            self.errors.push(&b.position, problem, "keep one of them");
            return None;
        }
        match secret_source(fields, key) {
            None => Some(None),
            Some(SecretSource::Inline(node)) => {
                decode::read(node, &fields.name(key), self.errors, parse).map(Some)
            }
            Some(SecretSource::File(node)) => {
                decode::read(node, &fields.name(&key_file), self.errors, |text| {
                    let file = path(self.folder, text)?;
                    parse(&read_secret(&file)?)
                })
                .map(Some)
            }
        }
    }
}

enum SecretSource<'n> {
    /// The node holds the secret.
    Inline(&'n YamlNode),
    /// The node holds the path of the secret's file.
    File(&'n YamlNode),
}

/// Chooses between `key` and `key_file`.
fn secret_source<'n>(fields: &Mapping<'n>, key: &str) -> Option<SecretSource<'n>> {
    match (fields.get(key), fields.get(&format!("{key}_file"))) {
        (Some(inline), Some(_)) if from_env(inline) => Some(SecretSource::Inline(inline)),
        (_, Some(file)) => Some(SecretSource::File(file)),
        (inline, None) => inline.map(SecretSource::Inline),
    }
}

fn from_env(node: &YamlNode) -> bool {
    matches!(node.position, Position::Env(_))
}

/// Turns an optional section's result into the readers' convention: `Some(None)` if it is absent, and `None`
/// if it is invalid.
fn transpose<T>(value: Option<Option<T>>) -> Option<Option<T>> {
    match value {
        Some(None) => None,
        Some(Some(value)) => Some(Some(value)),
        None => Some(None),
    }
}

fn unmatched(text: &str) -> Result<Unmatched, ValueError> {
    choice(text, &[("allow", Unmatched::Allow), ("deny", Unmatched::Deny)])
}

/// Reads only `forward_auth` and `unmatched`, which decide what a request matches, so that the file's secrets
/// need not be available.
pub(super) fn read_matching(
    file: &Path,
    root: &YamlNode,
) -> Result<(Option<ForwardAuth>, Unmatched), Diagnostics> {
    let mut errors = Diagnostics::new(file);
    let read = Mapping::of(root, "", KEYS, &mut errors).and_then(|top| {
        let forward_auth = top.get("forward_auth").map(|node| forward_auth::read(node, &mut errors));
        transpose(forward_auth).zip(top.read_or("unmatched", Unmatched::Allow, &mut errors, unmatched))
    });
    errors.into_result(read)
}
