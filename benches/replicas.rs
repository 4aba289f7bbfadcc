//! What replicas cost: `cargo bench --bench replicas [cpu] [sidecars] [use]`, about four minutes in all.
//!
//! `quorate bench` sends the load over gRPC. The sidecars need some 10 GB of memory and 4,096 open files.
#![allow(clippy::disallowed_methods, reason = "tests and benchmarks measure with whatever clock they like")]

#[allow(dead_code, reason = "the tests use more of it")]
#[path = "../tests/it/support/mod.rs"]
mod support;

use serde_json::Value;
use std::time::{Duration, Instant};
use support::client::check_body;
use support::cluster::{Cluster, Plan};
use support::daemon::{Daemon, READY_WITHIN, Settings, quorate_within};
use support::redis::Redis;

/// Only `scarce` is below its demand. `strict` has no reserve, so every request depends on a lease.
const POLICIES: &str = "
policies:
  - { name: split, domain: split, match: [{ key: key }], limit: { rate: 1000000/s, burst: 2000000 }, mode: split }
  - { name: strict, domain: strict, match: [{ key: key }], limit: { rate: 1000000/s, burst: 2000000 }, mode: strict, reserve: 0% }
  - { name: scarce, domain: scarce, match: [{ key: key }], limit: { rate: 1000/s, burst: 2000 }, mode: strict }
";
const MODES: [&str; 2] = ["split", "strict"];

#[tokio::main(worker_threads = 2)]
async fn main() {
    let (flags, parts): (Vec<_>, Vec<_>) = std::env::args().skip(1).partition(|arg| arg.starts_with('-'));
    let is_listing = flags.iter().any(|flag| flag == "--list");
    let runs = |name: &str| !is_listing && (parts.is_empty() || parts.iter().any(|part| part == name));
    if runs("cpu") {
        cpu_per_decision().await;
    }
    if runs("sidecars") {
        sidecars().await;
    }
    if runs("use") {
        limit_used().await;
    }
}

/// One Redis, and daemons with one worker each. The first is the member.
struct Region {
    daemons: Vec<Daemon>,
    redis: Redis,
    /// For each replica, the time from its start to its first admitted request.
    starts: Vec<Duration>,
}

impl Region {
    async fn start() -> Self {
        let (redis, more) = (Redis::start().await, "workers: 1\n".to_owned());
        let member = Daemon::start(Settings { more, ..Settings::alone(&redis.url(), POLICIES) }).await;
        Self { daemons: vec![member], redis, starts: Vec::new() }
    }

    async fn grow_to(&mut self, replicas: usize) {
        let body = check_body("split", &[("key", "0")], 1);
        while self.daemons.len() <= replicas {
            let mut replica = Daemon::down(self.daemons[0].replica_settings());
            let (api, began) = (replica.api(), Instant::now());
            replica.spawn();
            while !api.post("/v1/check", &body).await.is_ok_and(|answer| answer.status == 200) {
                assert!(began.elapsed() < READY_WITHIN, "the replica admits nothing");
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            self.starts.push(began.elapsed());
            self.daemons.push(replica);
        }
    }

    /// The replicas, or the member if there are none.
    fn serving(&self) -> &[Daemon] {
        &self.daemons[usize::from(self.daemons.len() > 1)..]
    }

    /// The CPU seconds that Redis, the member and all replicas use during `work`.
    async fn cpu_during<T>(&self, work: impl Future<Output = T>) -> (T, [f64; 3]) {
        let cpu =
            || [self.redis.cpu(), self.daemons[0].cpu(), self.daemons[1..].iter().map(Daemon::cpu).sum()];
        let (before, result, after) = (cpu(), work.await, cpu());
        (result, [0, 1, 2].map(|i| (after[i] - before[i]).as_secs_f64()))
    }

    async fn print_load(&self, name: &str, work: impl Future) {
        let began = Instant::now();
        let (_, cpu) = self.cpu_during(work).await;
        let [redis, member, replicas] = cpu.map(|cpu| 100.0 * cpu / began.elapsed().as_secs_f64());
        println!("  {name:<7} Redis {redis:.1}%, member {member:.1}%, replicas {replicas:.1}% of a core");
    }
}

/// Runs `quorate bench`, and returns how many requests were decided and how many admitted.
async fn load(targets: &[Daemon], options: &str) -> (f64, f64) {
    let targets: Vec<_> =
        targets.iter().map(|daemon| format!("-t grpc://{}", daemon.grpc_address())).collect();
    let command = format!("bench --json --timeout 5s {options} {}", targets.join(" "));
    let output = quorate_within(&command.split(' ').collect::<Vec<_>>(), Duration::from_secs(120)).await;
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    let total = &report["total"];
    assert!(total["errors"].as_object().is_some_and(serde_json::Map::is_empty), "{total}");
    let count = |name: &str| total[name].as_f64().expect("a count");
    (count("decided"), count("allowed"))
}

async fn cpu_per_decision() {
    let mut region = Region::start().await;
    region.grow_to(4).await;
    let cases = [("member", 0..1), ("1 replica", 1..2), ("2 replicas", 1..3), ("4 replicas", 1..5)];
    for mode in MODES {
        let (options, mut runs) =
            (format!("--domain {mode} --warm-up 0s -d 2s"), vec![Vec::new(); cases.len()]);
        // In turn, so that a change in the machine's speed affects all cases.
        for (case, (_, serving)) in cases.iter().enumerate().cycle().take(3 * cases.len()) {
            let ((decided, _), cpu) =
                region.cpu_during(load(&region.daemons[serving.clone()], &options)).await;
            let [redis, member, replicas] = cpu.map(|cpu| cpu * 1e6 / decided);
            runs[case].push((member + replicas, redis, decided / 2.0));
        }
        for ((name, _), mut runs) in cases.iter().zip(runs) {
            runs.sort_by(|a, b| a.0.total_cmp(&b.0));
            let (daemons, redis, rate) = runs[1];
            println!("{mode}, {name}: {daemons:.1} + {redis:.1} µs at {rate:.0}/s");
        }
    }
    println!("a replica has {} MB after full load", region.daemons[1].memory() / 1_000_000);
}

async fn sidecars() {
    let mut region = Region::start().await;
    for replicas in [0, 10, 100, 300] {
        region.grow_to(replicas).await;
        println!("{replicas} replicas, 600 requests/s");
        region.print_load("idle", tokio::time::sleep(Duration::from_secs(5))).await;
        for mode in MODES {
            // One command takes up to 64 targets.
            let groups = region.serving().chunks(50);
            let rate = 600 / groups.len();
            let options = format!("--domain {mode} --rate {rate} --connections 1 --warm-up 0s --duration 5s");
            let work = async {
                let counts = futures::future::join_all(groups.map(|group| load(group, &options))).await;
                let (decided, admitted) = counts.iter().fold((0.0, 0.0), |a, b| (a.0 + b.0, a.1 + b.1));
                println!("  {mode:<7} {admitted} of {decided} admitted");
            };
            region.print_load(mode, work).await;
        }
    }
    let info = region.redis.cli(&["INFO"]).await;
    let metrics = region.daemons[0].admin().get("/metrics").await.expect("an answer").text;
    for name in ["connected_clients", "used_memory_human", "quorate_replicas_ready"] {
        println!("{}", info.lines().chain(metrics.lines()).find(|line| line.starts_with(name)).expect(name));
    }
    let first = region.starts.remove(0);
    region.starts.sort_unstable();
    let [median, p99] = [50, 99].map(|percent| region.starts[region.starts.len() * percent / 100]);
    println!("start to first decision: {first:.0?} for the first, then median {median:.0?}, p99 {p99:.0?}");
    let memory = region.serving().iter().map(Daemon::memory).max().expect("a replica");
    println!("the largest replica has {} MB", memory / 1_000_000);
}

/// The cases of the bench `utilisation`, with three replicas in each region.
async fn limit_used() {
    let plan = Plan { policies: POLICIES.into(), rtt: Duration::from_millis(80), ..Plan::default() };
    let cluster = Cluster::start(plan).await;
    let settings = cluster.daemons.iter().flat_map(|member| vec![member.replica_settings(); 3]);
    let replicas = futures::future::join_all(settings.map(Daemon::start)).await;
    for (key, rates) in [&[500, 500, 500][..], &[1_200, 150, 150], &[1_500]].into_iter().enumerate() {
        let loads = replicas.chunks(3).zip(rates).map(async |(region, rate)| {
            let options = format!("--domain scarce --entries key={key} --rate {rate} --warm-up 10s -d 20s");
            load(region, &options).await.1
        });
        let admitted: f64 = futures::future::join_all(loads).await.iter().sum();
        println!("demand of {rates:?} a second: {:.1}% of the limit used", 100.0 * admitted / 20_000.0);
    }
}
