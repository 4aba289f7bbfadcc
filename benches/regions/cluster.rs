//! The cluster under measurement, and its tenants' leases.

use crate::support::client::{Grpc, descriptor, rls_request};
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, READY_WITHIN, binary};
use crate::support::process::Process;
use envoy_types::pb::envoy::service::ratelimit::v3::RateLimitRequest;
use envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_response::Code;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::process::Command;
use std::time::{Duration, Instant};

/// Each tenant's limit.
pub const RATE: u32 = 10;
pub const BURST: u32 = 20;
/// A region's reserve holds one token, so only a lease admits this cost.
pub const NEEDS_LEASE: u32 = 2;
pub const DOMAIN: &str = "api";

const RTT: Duration = Duration::from_millis(80);
/// New tenants have this many requests in flight on each of eight connections, so the pool sets their pace.
const STREAMS: u32 = 128;
const PASSES_MAX: u32 = 3;
const POLL: Duration = Duration::from_millis(500);
/// A daemon stops tracking a bucket a minute after its last request.
const IDLE_WITHIN: Duration = Duration::from_secs(180);
/// How many tenants [`Regions::check_leases`] tries.
const SAMPLE: u32 = 1_000;

/// Three regions with one policy, and the region that the tenants call.
pub struct Regions {
    cluster: Cluster,
    home: usize,
}

impl Regions {
    /// Starts them with `more` lines in every region file. The tenants' region is a follower.
    pub async fn start(mode: &str, more: &str) -> Self {
        // With `deny`, a request that Redis has not answered cannot count as admitted.
        let policies = format!(
            "policies: [{{ name: p, domain: {DOMAIN}, match: [{{ key: tenant }}], mode: {mode}, \
             limit: {{ rate: {RATE}/s, burst: {BURST} }}, on_store_failure: deny }}]"
        );
        Self::with_policies(policies, more).await
    }

    pub async fn with_policies(policies: String, more: &str) -> Self {
        let env = vec![("QUORATE_LOG".to_owned(), "info".to_owned())];
        let cluster = Cluster::start_with(Plan { policies, rtt: RTT, env, ..Plan::default() }, more).await;
        for redis in &cluster.redis {
            assert_eq!(redis.cli(&["CONFIG", "SET", "hz", "100"]).await, "OK");
        }
        let leader = cluster.agreed_leader(READY_WITHIN, &[0, 1, 2]).await;
        Self { cluster, home: (leader + 1) % 3 }
    }

    /// Makes the leader the tenants' region.
    pub fn at_leader(self) -> Self {
        Self { home: (self.home + 2) % 3, ..self }
    }

    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// The daemon of the tenants' region.
    pub fn home(&self) -> &Daemon {
        &self.cluster.daemons[self.home]
    }

    /// Kills the daemon and the Redis of the tenants' region.
    pub fn kill_home(&mut self) {
        self.cluster.daemons[self.home].kill();
        self.cluster.redis[self.home].kill();
    }

    /// Sends the tenants to another region that does not lead.
    pub fn move_tenants(&mut self) {
        self.home = (self.home + 1) % 3;
    }

    pub async fn flush_home(&self) {
        assert_eq!(self.cluster.redis[self.home].cli(&["FLUSHALL"]).await, "OK");
    }

    /// The sum of a metric's series in all regions. A metric without series counts as 0.
    pub async fn metric(&self, name: &str) -> f64 {
        let mut sum = 0.0;
        for daemon in &self.cluster.daemons {
            let text = daemon.admin().get("/metrics").await.expect("metrics").text;
            let series = text.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix('{'));
            sum += series.map(|rest| value_of(rest).expect(name)).sum::<f64>();
        }
        sum
    }

    /// Makes each tenant take a lease. Returns the time that all of them needed.
    pub async fn take_leases(&self, tenants: u32) -> Duration {
        let began = Instant::now();
        for _ in 0..PASSES_MAX {
            if self.admits_all(tenants).await {
                return began.elapsed();
            }
        }
        panic!("in each of {PASSES_MAX} passes, some tenants got no lease in time");
    }

    /// Lets `quorate bench` call for each tenant in turn, with a cost that needs a lease.
    async fn admits_all(&self, tenants: u32) -> bool {
        let (folder, rate) =
            (tempfile::tempdir().expect("a temporary folder"), (tenants / 5).clamp(1, 20_000));
        let load = format!(
            "bench --json -t grpc://{} --domain {DOMAIN} --entries tenant={{key}} --keys {tenants} \
             --distribution sequential --cost {NEEDS_LEASE} --rate {rate} --streams {STREAMS} \
             --timeout 10s --warm-up 0s --duration 1h",
            self.home().grpc_address()
        );
        let all = self.metric("quorate_decisions_total").await + f64::from(tenants);
        let mut bench = Process::start("bench", folder.path(), Command::new(binary()).args(load.split(' ')));
        while self.metric("quorate_decisions_total").await < all {
            assert!(bench.has_ended().is_none(), "quorate bench has ended early");
            tokio::time::sleep(POLL).await;
        }
        bench.signal(Signal::INT);
        bench.ended(READY_WITHIN).await;
        let report: Value = serde_json::from_str(&bench.log()).expect("a report");
        let total = &report["total"];
        total["allowed"] == total["decided"] && total["errors"] == json!({})
    }

    /// Waits until no daemon tracks a bucket any more, as when its tenants have long been away.
    pub async fn await_idle(&self) {
        let began = Instant::now();
        while self.metric("quorate_buckets").await > 0.0 {
            assert!(began.elapsed() < IDLE_WITHIN, "the daemons still track buckets after {IDLE_WITHIN:?}");
            tokio::time::sleep(POLL).await;
        }
    }

    /// Panics unless an even sample of the tenants can spend more than a reserve without waiting.
    pub async fn check_leases(&self, tenants: u32) {
        let before = self.metric("quorate_wait_seconds_count").await;
        let mut grpc = Grpc::connect(&self.home().grpc_url()).await;
        for tenant in (0..tenants).step_by(tenants.div_ceil(SAMPLE) as usize) {
            assert!(admits(&mut grpc, tenant, NEEDS_LEASE).await, "tenant {tenant} holds no lease");
        }
        let waited = self.metric("quorate_wait_seconds_count").await - before;
        assert!(waited < 1.0, "{waited} tenants of the sample had to wait for a lease");
    }
}

/// The value of a line of metrics, from its labels on.
fn value_of(series: &str) -> Option<f64> {
    series.split_once("} ")?.1.split(' ').next()?.parse().ok()
}

/// Sends one request of a tenant, named as `quorate bench` names it.
pub async fn admits(grpc: &mut Grpc, tenant: u32, cost: u32) -> bool {
    let request = rls_request(DOMAIN, vec![descriptor(&[("tenant", &tenant.to_string())])]);
    let answer = grpc.ask(RateLimitRequest { hits_addend: cost, ..request }).await;
    answer.is_ok_and(|answer| answer.overall_code() == Code::Ok)
}
