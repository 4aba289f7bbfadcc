//! Builds the parts that every kind of daemon has, from the region file.

use super::credentials::Credentials;
use super::open_files;
use crate::clock;
use crate::config::{self, Config, RedisTls, Secret, Unmatched};
use crate::limiter::Core;
use crate::limiter::active::ActivePolicies;
use crate::limiter::new_buckets::NewBucketConfig;
use crate::quota::redaction::Redaction;
use crate::server::listen::{Listener, bind_for_callers};
use crate::server::{Listeners, Options, ServerError};
use crate::store::memory::MemoryStore;
use crate::store::redis::RedisConfig;
use crate::telemetry::Metrics;
use crate::tls::ClientFiles;
use std::sync::Arc;
use tokio::sync::watch;

pub fn listeners(config: &Config) -> Result<Listeners<Listener>, ServerError> {
    Ok(Listeners {
        http: bind_for_callers(&config.listen.http)?,
        grpc: bind_for_callers(&config.listen.grpc)?,
    })
}

pub fn server_options(
    config: &Config,
    credentials: &Credentials,
    core: &Arc<Core>,
    can_decide: watch::Receiver<bool>,
) -> Options {
    let forward_auth = config.forward_auth.clone().map(Arc::new);
    let mut options = Options { forward_auth, can_decide: Some(can_decide), ..Options::default() };
    let (limits, to_usize) = (config.caller_limits, |n: u32| usize::try_from(n).unwrap_or(usize::MAX));
    options.workers = config.workers.unwrap_or(options.workers);
    options.connections_max = to_usize(limits.connections).min(open_files::connections_max(2));
    options.connections_per_address_max = to_usize(limits.connections_per_address);
    options.connection.streams_max = limits.streams;
    options.callers = credentials.callers.clone();
    options.ratelimit = config.ratelimit.clone().map(|options| (options, Arc::clone(core)));
    options.connection.age_max = config.ratelimit.as_ref().map(|options| options.connection_age_max);
    options.limit_headers = config.limit_headers;
    options
}

/// A core without policies.
pub fn core(config: &Config, metrics: Arc<Metrics>) -> Core {
    let active = ActivePolicies::none(config.unmatched == Unmatched::Allow, &metrics);
    Core::new(active, metrics, MemoryStore::monotonic(clock::wall()))
        .with_new_buckets(new_buckets(config))
        .with_lease_memory(config.caller_limits.lease_memory_mib, config.role != crate::config::Role::Replica)
        .with_redaction(redaction(config))
        .with_region(config.region.clone())
}

pub fn new_buckets(config: &Config) -> NewBucketConfig {
    let limits = config.caller_limits;
    NewBucketConfig { per_second: limits.new_buckets_per_second, stored_max: limits.buckets }
}

/// Without `redact_key_file` the key is the cluster's name, so anyone who knows that can guess redacted
/// values.
pub fn redaction(config: &Config) -> Redaction {
    let secret = config.redact_key.as_ref().map(Secret::expose);
    Redaction::new(config.redact.clone(), secret.unwrap_or(&config.cluster.name))
}

pub fn redis(config: &Config, redis: &config::RedisConfig) -> RedisConfig {
    RedisConfig {
        url: redis.url.expose().to_owned(),
        tls: redis.tls.clone().map(|RedisTls { ca, identity }| ClientFiles { ca, identity }),
        timeout: redis.timeout,
        cluster: config.cluster.name.to_string(),
        region: config.region.to_string(),
    }
}

/// `admin_url`, or else the admin listener's own address.
pub fn admin_url(config: &Config) -> String {
    let (scheme, address) = (if config.admin_tls.is_some() { "https" } else { "http" }, config.listen.admin);
    config.admin_url.clone().unwrap_or_else(|| match address.ip().is_unspecified() {
        true => format!("{scheme}://{}:{}", host_name(), address.port()),
        false => format!("{scheme}://{address}"),
    })
}

pub fn host_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").or_else(|_| std::env::var("HOSTNAME"));
    name.map_or_else(|_| "localhost".into(), |name| name.trim().into())
}
