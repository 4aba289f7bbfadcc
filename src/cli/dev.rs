//! `quorate dev`: a whole multi-region cluster on this machine, in one process.

mod network;
mod ports;
mod redis;

use super::serve;
use crate::node::Node;
use anyhow::{Context as _, bail};
use network::DevNetwork;
use quorate_config::{
    self as config, Cluster, Config, Listen, Peer, PeerUrl, RedisConfig, RedisUrl, StoreConfig, Unmatched,
};
use quorate_quota::policy::{KeyMatch, Policy, RegionName, ValueMatch};
use quorate_telemetry as telemetry;
use serde_json::json;
use std::collections::BTreeSet;
use std::io::{IsTerminal as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::str::FromStr as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;

/// The names that the regions get, in order. The length of this list limits `--regions`.
const NAMES: [&str; 9] =
    ["us-east", "eu-west", "ap-south", "us-west", "eu-north", "ap-east", "sa-east", "af-south", "me-central"];
const WITNESS: &str = "witness";
const PORTS_PER_REGION: u16 = 10;
/// The most policies that are listed at startup.
const POLICIES_SHOWN: usize = 16;
/// The offset from `--base-port` of the HTTP endpoint that simulates network partitions.
const NETWORK_PORT: u16 = 9;
/// The policies to use without `--policies`.
const EXAMPLE: &str = include_str!("../../config/policies.yaml");
/// The name of [`EXAMPLE`] in messages.
const EXAMPLE_NAME: &str = "the example policies";
/// After this long, the command prints why the regions are not ready.
const SLOW_START: Duration = Duration::from_secs(20);
const WAN_RTT_MAX: Duration = Duration::from_secs(2);
/// How long a rate limit decision waits for a Redis server that this command has spawned.
const REDIS_TIMEOUT: Duration = Duration::from_millis(20);

/// Run a whole multi-region cluster on this machine, in one process: nothing to install.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The number of regions
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    pub regions: u16,
    /// Also run a witness, which votes but serves no callers
    #[arg(long)]
    pub witness: bool,
    /// A policy file [default: the commented example, config/policies.yaml]
    #[arg(long, value_name = "FILE")]
    pub policies: Option<PathBuf>,
    /// Where to store buckets: in memory, or in one redis-server per region
    #[arg(long, value_enum, default_value_t = RedisKind::Embedded)]
    pub redis: RedisKind,
    /// Round trip between any two regions
    #[arg(long, default_value = "80ms", value_parser = wan_rtt)]
    pub wan_rtt: Duration,
    /// Region i (from 0) listens at this + 10 i: +0 HTTP, +1 gRPC, +2 peer, +3 admin. This + 9 controls
    /// partitions. 0 picks free ports
    #[arg(long, default_value_t = 8000)]
    pub base_port: u16,
    /// Listen on every interface, as in a container. Anyone who reaches the ports can then spend tokens, read
    /// the console and cut regions off
    #[arg(long)]
    pub expose: bool,
    /// The folder for the regions' data [default: a temporary folder]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Print the regions' addresses as one line of JSON once they are ready
    #[arg(long)]
    pub json: bool,
}

impl Args {
    /// The number of daemons, including the witness.
    fn members(&self) -> u16 {
        self.regions + u16::from(self.witness)
    }

    /// The address to bind for this loopback `address`: with `--expose`, the same port on all interfaces.
    fn exposed(&self, address: SocketAddr) -> SocketAddr {
        if self.expose { (Ipv4Addr::UNSPECIFIED, address.port()).into() } else { address }
    }

    /// The name of the daemon with the index `member`. The witness comes last.
    fn name(&self, member: u16) -> RegionName {
        if member >= self.regions { WITNESS.into() } else { name(member) }
    }
}

/// Where to store buckets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum RedisKind {
    /// In memory.
    Embedded,
    /// In one redis-server per region.
    Spawn,
}

/// Runs the cluster until SIGTERM or SIGINT.
///
/// # Errors
/// It cannot start.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let host = if args.expose { Ipv4Addr::UNSPECIFIED } else { Ipv4Addr::LOCALHOST };
    let (picked, bound) = (args.base_port == 0).then(|| ports::pick(host)).transpose()?.unzip();
    let args = &Args { base_port: picked.unwrap_or(args.base_port), ..args.clone() };
    let policies = match &args.policies {
        Some(file) => config::policies::load(file, Some(&names(args)))?,
        None => config::policies::parse(Path::new(EXAMPLE_NAME), EXAMPLE, None)?,
    };
    let telemetry = telemetry::init(&telemetry::TelemetryOptions {
        region: "dev".into(),
        // Keep the log from burying the table of addresses.
        log_filter: Some("warn,openraft=off,raft_log=off".into()),
        ..Default::default()
    })?;
    let runtime = serve::control_runtime()?;
    let done = runtime.block_on(async {
        // Catch signals before starting anything, so that none leaves servers or folders behind.
        let mut stopped = std::pin::pin!(stopped()?);
        let began = Instant::now();
        let start = async {
            let cluster = DevCluster::start(args, &policies).await?;
            cluster.ready(began).await?;
            anyhow::Ok(cluster)
        };
        let cluster = tokio::select! {
            cluster = start => cluster?,
            () = &mut stopped => bail!("interrupted while starting"),
        };
        let at = addr(args, 0, NETWORK_PORT);
        let listener = match bound {
            Some(bound) => bound.set_nonblocking(true).and_then(|()| TcpListener::from_std(bound)),
            None => TcpListener::bind(args.exposed(at)).await,
        };
        let listener = listener.with_context(|| format!("{at}: cannot listen there to cut and join lines"))?;
        print_line(&if args.json { cluster.addresses(at) } else { cluster.describe(args, &policies, began) });
        tokio::select! {
            () = stopped => {}
            failed = Arc::clone(&cluster.network).serve(listener) => failed.context("cutting and joining lines")?,
            why = cluster.failed() => bail!("{why}"),
        }
        if !args.json {
            print_line("\nstopping");
        }
        cluster.stop().await;
        anyhow::Ok(ExitCode::SUCCESS)
    });
    telemetry.shutdown();
    done
}

/// Waits for SIGINT, SIGTERM, or SIGHUP from a closed terminal.
fn stopped() -> anyhow::Result<impl Future<Output = ()>> {
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot listen for SIGINT")?;
    let mut terminate = signal(SignalKind::terminate()).context("cannot listen for SIGTERM")?;
    let mut hang_up = signal(SignalKind::hangup()).context("cannot listen for SIGHUP")?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hang_up.recv() => {}
        }
    })
}

struct DevCluster {
    nodes: Vec<Node>,
    configs: Vec<Config>,
    /// The simulated network. It, the Redis servers and the folder are declared last, so that they are
    /// dropped after the nodes that use them.
    network: Arc<DevNetwork>,
    _redis: Vec<redis::Server>,
    _temporary: Option<TempDir>,
}

impl DevCluster {
    async fn start(args: &Args, policies: &[Policy]) -> anyhow::Result<Self> {
        let last = u32::from(args.base_port) + u32::from((args.members() - 1) * PORTS_PER_REGION) + 4;
        if last > u32::from(u16::MAX) {
            bail!(
                "--base-port {}: {} regions need ports up to {last}; choose a lower one",
                args.base_port,
                args.regions
            );
        }
        let (data_dir, temporary) = match &args.data_dir {
            Some(dir) => (dir.clone(), None),
            None => {
                let temporary = TempDir::new()?;
                (temporary.0.clone(), Some(temporary))
            }
        };
        let mut network = DevNetwork::default();
        let mut servers = Vec::new();
        let mut configs = Vec::new();
        for me in 0..args.members() {
            let mut peers = Vec::new();
            for other in 0..args.members() {
                let mut at = addr(args, other, 2);
                if other != me && !args.wan_rtt.is_zero() {
                    let link = network.add_link(args.name(me), args.name(other), at, args.wan_rtt / 2).await;
                    at = link.context("cannot lay a line between regions")?;
                }
                let url = PeerUrl { tls: false, host: at.ip().to_string().into(), port: at.port() };
                peers.push(Peer { name: args.name(other), url });
            }
            peers.sort_by(|a, b| a.name.cmp(&b.name));
            let dir = data_dir.join(&*args.name(me));
            let store = match args.redis {
                _ if me >= args.regions => StoreConfig::None,
                RedisKind::Embedded => StoreConfig::Embedded,
                RedisKind::Spawn => {
                    let server = redis::Server::start(addr(args, me, 4), &dir.join("redis")).await?;
                    let url = RedisUrl::from_str(&server.url())
                        .map_err(|wrong| anyhow::anyhow!("redis-server: {wrong:?}"))?;
                    servers.push(server);
                    StoreConfig::Redis(RedisConfig {
                        url,
                        url_file: None,
                        tls: None,
                        timeout: REDIS_TIMEOUT,
                        replace_installation: None,
                        placement: None,
                    })
                }
            };
            configs.push(config(args, me, peers, store, dir.join("raft")));
        }
        let nodes = configs.iter().zip(0..).map(|(config, me)| async move {
            let [http, grpc, admin] = [0, 1, 3].map(|port| args.exposed(addr(args, me, port)));
            let listen = Listen { http: http.into(), grpc: grpc.into(), admin, ..config.listen };
            let node = Node::start(Config { listen, ..config.clone() }, policies.to_vec()).await;
            let context = || {
                format!(
                    "region {}; are the ports from --base-port {} on free?",
                    config.region, args.base_port
                )
            };
            node.with_context(context)
        });
        let nodes = futures::future::try_join_all(nodes).await?;
        Ok(Self { nodes, configs, network: Arc::new(network), _redis: servers, _temporary: temporary })
    }

    async fn ready(&self, began: Instant) -> anyhow::Result<()> {
        let mut warned = false;
        loop {
            let waits: Vec<String> = self
                .nodes
                .iter()
                .zip(&self.configs)
                .filter_map(|(node, config)| {
                    Some(format!("{}: {}", config.region, node.not_ready().first()?))
                })
                .collect();
            if waits.is_empty() {
                return Ok(());
            }
            if began.elapsed() > SLOW_START && !warned {
                errln!("still waiting for\n  {}", waits.join("\n  "));
                warned = true;
            }
            tokio::select! {
                () = tokio::time::sleep(Duration::from_millis(20)) => {}
                why = self.failed() => bail!("{why}"),
            }
        }
    }

    async fn failed(&self) -> String {
        let all = self.nodes.iter().map(|node| Box::pin(node.failed()));
        futures::future::select_all(all).await.0
    }

    async fn stop(self) {
        futures::future::join_all(self.nodes.into_iter().map(Node::drain)).await;
    }

    /// The regions' addresses as JSON. `network` is the address of the endpoint that simulates partitions.
    fn addresses(&self, network: SocketAddr) -> String {
        let url = |address: SocketAddr| format!("http://{address}");
        let regions = self.configs.iter().map(|config| {
            let (listen, serves) = (&config.listen, !config.is_witness());
            let (http, grpc) =
                serves.then(|| (format!("http://{}", listen.http), listen.grpc.to_string())).unzip();
            json!({ "region": &*config.region, "http": http, "grpc": grpc, "admin": url(listen.admin) })
        });
        json!({ "regions": regions.collect::<Vec<_>>(), "network": url(network) }).to_string()
    }

    fn describe(&self, args: &Args, policies: &[Policy], began: Instant) -> String {
        let (bold, dim, plain) =
            if std::io::stdout().is_terminal() { ("\x1b[1m", "\x1b[2m", "\x1b[0m") } else { ("", "", "") };
        let mut out = String::new();
        let buckets = match args.redis {
            RedisKind::Embedded => "buckets in memory",
            RedisKind::Spawn => "a redis-server each",
        };
        let n = args.regions;
        let plural = if n == 1 { "" } else { "s" };
        let plural = if args.witness { format!("{plural} and a witness") } else { plural.into() };
        out += &format!(
            "{bold}Quorate{plain}: {n} region{plural} in one process, {} ms apart, {buckets}. Ready after {} ms.\n\n",
            args.wan_rtt.as_millis(),
            began.elapsed().as_millis()
        );
        out += &format!("  {dim}{:<12}{:<24}{:<18}{:<24}{plain}\n", "region", "HTTP", "gRPC", "admin");
        for config in &self.configs {
            let l = &config.listen;
            let (mut http, mut grpc, admin) =
                (format!("http://{}", l.http), l.grpc.to_string(), format!("http://{}", l.admin));
            if config.is_witness() {
                (http, grpc) = ("(votes, serves nobody)".into(), "-".into());
            }
            out += &format!("  {:<12}{http:<24}{grpc:<18}{admin:<24}\n", config.region);
        }
        out.push('\n');
        let in_force = self.nodes.first().map(Node::policies).unwrap_or_default();
        if in_force != policies {
            let file = args.policies.as_deref().unwrap_or(Path::new("FILE")).display();
            out += &format!(
                "  {bold}The policies stored in --data-dir stay in force.{plain} To replace them:\n  quorate policies apply {file} --admin http://{}\n\n",
                addr(args, 0, 3)
            );
        }
        let policies = in_force;
        for policy in policies.iter().take(POLICIES_SHOWN) {
            let keys: Vec<&str> = policy.matches.iter().map(|m| &*m.key).collect();
            out += &format!(
                "  {dim}policy{plain} {:<20} {:<12}{:<27} domain {}, by {}\n",
                policy.name,
                policy.mode_name(),
                policy.limit_text(),
                policy.domain,
                keys.join(", ")
            );
        }
        if let Some(more @ 1..) = policies.len().checked_sub(POLICIES_SHOWN) {
            out += &format!("  {dim}and {more} more{plain}\n");
        }
        let without_only = policies.iter().find(|policy| policy.scope().only.is_empty());
        let me = std::env::args().next().unwrap_or_else(|| "quorate".into());
        if let (Some(first), Some(policy)) = (self.configs.first(), without_only.or(policies.first())) {
            let (http, admin) = (&first.listen.http, first.listen.admin);
            let values: Vec<String> = policy.matches.iter().map(example).collect();
            let values = values.join(" ");
            let last = &self.configs.iter().rfind(|config| !config.is_witness()).unwrap_or(first).listen.http;
            out += &format!(
                "\n{bold}Try:{plain}\n  {me} check --addr http://{http} --domain {} {values}\n  \
                 for i in $(seq 120); do {me} check --addr http://{last} --domain {} {values}; done | sort | uniq -c | sort -rn | head -3\n  \
                 {me} status --admin http://{admin}\n  \
                 {me} top --admin http://{admin}\n\n{bold}Console:{plain} http://{admin}/console",
                policy.domain, policy.domain
            );
        }
        if self.configs.len() > 1 && !args.wan_rtt.is_zero() {
            let at = addr(args, 0, NETWORK_PORT);
            out += &format!("\n\n{bold}Cut a region off, and join it again:{plain}");
            for what in ["cut", "join"] {
                out += &format!("\n  curl -X POST http://{at}/{what}/{}", name(0));
            }
        }
        out + "\n\nCtrl-C stops it."
    }
}

fn config(args: &Args, me: u16, regions: Vec<Peer>, store: StoreConfig, data_dir: PathBuf) -> Config {
    Config {
        region: args.name(me),
        role: config::Role::Member,
        name: None,
        workers: None,
        admin_url: None,
        listen: Listen {
            http: addr(args, me, 0).into(),
            grpc: addr(args, me, 1).into(),
            peer: addr(args, me, 2),
            admin: addr(args, me, 3),
        },
        store,
        data_dir,
        cluster: Cluster {
            name: "dev".into(),
            regions,
            witnesses: if args.witness { vec![WITNESS.into()] } else { Vec::new() },
            rtt_max: args.wan_rtt.max(quorate_raft::RTT_MAX_DEFAULT),
            may_found: true,
        },
        drain_wait: Duration::ZERO,
        drain_within: config::region::DRAIN_WITHIN_DEFAULT,
        liveness: quorate_quota::lease_times::LIVENESS_DEFAULT.to_duration(),
        clock_hold: config::region::CLOCK_HOLD_DEFAULT,
        policies: None,
        gateway: None,
        ratelimit: None,
        unmatched: Unmatched::Allow,
        peer_tls: None,
        admin_token: None,
        admin_token_file: None,
        back_office_token_file: None,
        admin_tls: None,
        admin_hosts: std::collections::BTreeSet::new(),
        admin_reads_need_token: false,
        caller_tls: None,
        caller_tokens_file: None,
        caller_limits: config::CallerLimits::default(),
        limit_headers: config::LimitHeaders::default(),
        receipts: config::Receipts::default(),
        redact: BTreeSet::new(),
        redact_key: None,
        forward_auth: None,
        telemetry: config::Telemetry::default(),
    }
}

/// An example `KEY=VALUE` that matches `key`.
fn example(key: &KeyMatch) -> String {
    match &key.value {
        ValueMatch::Exact(value) => format!("{}={value}", key.key),
        ValueMatch::Prefix(prefix) | ValueMatch::Shared(prefix) => format!("{}={prefix}42", key.key),
        ValueMatch::Any => format!("{}=42", key.key),
        ValueMatch::Grouped(_) => format!("{}=192.0.2.42", key.key),
        ValueMatch::Network(network) | ValueMatch::SharedNetwork(network) => {
            format!("{}={}", key.key, network.net().addr())
        }
    }
}

fn wan_rtt(text: &str) -> Result<Duration, String> {
    config::duration(text, Duration::ZERO, WAN_RTT_MAX)
}

fn names(args: &Args) -> Vec<RegionName> {
    (0..args.regions).map(name).collect()
}

fn name(region: u16) -> RegionName {
    NAMES.get(usize::from(region)).copied().unwrap_or("region").into()
}

fn addr(args: &Args, region: u16, port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, args.base_port.saturating_add(region * PORTS_PER_REGION).saturating_add(port))
        .into()
}

/// Prints a line and ignores write errors.
fn print_line(text: &str) {
    let _ = writeln!(std::io::stdout(), "{text}");
}

/// A folder that is removed on drop.
struct TempDir(PathBuf);

impl TempDir {
    fn new() -> anyhow::Result<Self> {
        let name = format!("quorate-dev-{}", std::process::id());
        let usual = std::env::temp_dir().join(&name);
        // A container with a read-only root still has shared memory.
        let dir = create_unused(&usual)
            .or_else(|error| create_unused(&Path::new("/dev/shm").join(name)).map_err(|_| error));
        let dir = dir
            .with_context(|| format!("{}: cannot be made; name a folder with --data-dir", usual.display()))?;
        Ok(Self(dir))
    }
}

/// Creates the folder `wanted`, or a numbered one beside it if that exists. A killed process with the same id
/// may have left `wanted` behind, with policies and counts that must not come into force.
fn create_unused(wanted: &Path) -> std::io::Result<PathBuf> {
    let (mut dir, mut number) = (wanted.to_owned(), 0);
    while dir.exists() {
        number += 1;
        dir = wanted.with_extension(number.to_string());
    }
    std::fs::create_dir_all(&dir).map(|()| dir)
}

impl Drop for TempDir {
    fn drop(&mut self) {
        remove(&self.0);
    }
}

fn remove(dir: &Path) {
    if let Err(error) = std::fs::remove_dir_all(dir) {
        quorate_logging::warn!(dir = %dir.display(), %error, "could not remove the temporary folder");
    }
}

#[cfg(test)]
mod tests {
    use super::TempDir;

    #[test]
    fn a_folder_that_was_left_behind_is_not_used_again() {
        let left = TempDir::new().unwrap();
        std::fs::write(left.0.join("log"), "entries").unwrap();
        let new = TempDir::new().unwrap();
        assert_eq!(std::fs::read_dir(&new.0).unwrap().count(), 0);
    }
}
