//! The cost of a decision for returning tenants, under `strict`, under `split` and in limitador.
//!
//! All three services run throughout, and `quorate bench` loads one at a time. They take turns in every
//! round, so that a change in the machine's speed affects them all.

use crate::cluster::{BURST, DOMAIN, RATE, Regions, admits};
use crate::limitador::Limitador;
use crate::support::client::Grpc;
use crate::support::daemon::{Daemon, quorate};
use crate::support::redis::Redis;
use crate::{median, mib, range};
use rustix::process::Pid;
use serde_json::Value;
use std::net::SocketAddr;

const ROUNDS: usize = 5;
const ROUND: &str = "--warm-up 500ms --duration 3500ms";
const STEADY_RATE: u32 = 2_000;
/// A denial is cheaper than an admission, so a round is void unless it admits this share. By chance a few
/// tenants exceed their limit.
const ADMITTED_MIN: f64 = 0.99;

enum Service {
    Quorate(&'static str, Regions),
    Limitador(Box<Limitador>),
}

/// One service under one load.
struct Round {
    per_second: f64,
    /// CPU microseconds per decision, of all the service's daemons and of all its Redis servers.
    daemon_cpu: f64,
    redis_cpu: f64,
    p50_ms: f64,
    p99_ms: f64,
    admitted: f64,
    /// The resident memory of the daemon that decides, after the round.
    memory_mib: f64,
    counts: Counts,
}

/// Quorate's own counters. They include the warm-up of a round.
#[derive(Clone, Copy, Default)]
struct Counts {
    decisions: f64,
    waits: f64,
    lease_requests: f64,
}

pub async fn compare(tenants: u32) {
    let (strict, split) = tokio::join!(Regions::start("strict", ""), Regions::start("split", ""));
    let took = strict.take_leases(tenants).await;
    println!("{tenants} tenants of {RATE}/s with burst {BURST} took their leases in {took:.1?}.\n");
    strict.await_idle().await;
    strict.check_leases(tenants).await;
    let mut services = vec![Service::Quorate("strict", strict), Service::Quorate("split", split)];
    match std::env::var_os("LIMITADOR_BINARY") {
        Some(binary) => services.push(Service::Limitador(Box::new(
            Limitador::start(&binary, &[(DOMAIN, BURST, BURST / RATE)]).await,
        ))),
        None => println!("Limitador is skipped: LIMITADOR_BINARY does not name its server.\n"),
    }
    for service in &services {
        service.check_limit(tenants).await;
    }
    // The steady load comes first, because saturation leaves buffers behind.
    let steady = rounds(&services, &format!("--keys {tenants} --rate {STEADY_RATE}")).await;
    print_table(&format!("at {STEADY_RATE}/s"), &services, &steady);
    let saturated = rounds(&services, &format!("--keys {tenants}")).await;
    print_table("saturated", &services, &saturated);
    for (other, rounds) in services.iter().zip(&saturated).skip(1) {
        let ratio = median(saturated[0].iter().zip(rounds).map(|(a, b)| a.per_second / b.per_second));
        println!("Saturated, `strict` makes {ratio:.2} times the decisions of {}.", other.name());
    }
    if let Service::Quorate(_, strict) = &services[0] {
        strict.check_leases(tenants).await;
    }
}

/// The rounds of each service. Every round has its own sequence of tenants, and another service goes first.
async fn rounds(services: &[Service], load: &str) -> Vec<Vec<Round>> {
    let mut all: Vec<Vec<Round>> = services.iter().map(|_| Vec::new()).collect();
    for round in 0..ROUNDS {
        for turn in (round..).take(services.len()).map(|turn| turn % services.len()) {
            all[turn].push(services[turn].measure(&format!("{load} --seed {round}")).await);
        }
    }
    all
}

fn print_table(load: &str, services: &[Service], all: &[Vec<Round>]) {
    println!(
        "| {load} | decisions/s (range) | CPU, daemons + Redis | p50, p99 | admitted | waited \
         | lease requests a decision | memory of the daemon |\n{}|",
        "| --- ".repeat(8)
    );
    for (service, rounds) in services.iter().zip(all) {
        let middle = |figure: fn(&Round) -> f64| median(rounds.iter().map(figure));
        let sum = |figure: fn(&Round) -> f64| rounds.iter().map(figure).sum::<f64>();
        let rates = rounds.iter().map(|r| r.per_second);
        let (least, most) = range(rates);
        let decisions = sum(|r| r.counts.decisions);
        let if_counted = |cell: String| if decisions > 0.0 { cell } else { String::new() };
        let cells = [
            service.name(),
            format!("{:.0} ({least:.0} to {most:.0})", middle(|r| r.per_second)),
            format!("{:.1} + {:.1} µs", middle(|r| r.daemon_cpu), middle(|r| r.redis_cpu)),
            format!("{:.2}, {:.2} ms", middle(|r| r.p50_ms), middle(|r| r.p99_ms)),
            format!("{:.3}%", 100.0 * sum(|r| r.admitted) / ROUNDS as f64),
            if_counted(format!("{:.3}%", 100.0 * sum(|r| r.counts.waits) / decisions)),
            if_counted(format!("{:.4}", sum(|r| r.counts.lease_requests) / decisions)),
            format!("{:.0} MiB", middle(|r| r.memory_mib)),
        ];
        println!("| {} |", cells.join(" | "));
    }
    println!();
}

impl Service {
    fn name(&self) -> String {
        match self {
            Self::Quorate(mode, _) => format!("Quorate, `{mode}`"),
            Self::Limitador(_) => "limitador".to_owned(),
        }
    }

    fn address(&self) -> SocketAddr {
        match self {
            Self::Quorate(_, regions) => regions.home().grpc_address(),
            Self::Limitador(limitador) => limitador.grpc_address(),
        }
    }

    /// Its daemons and its Redis servers.
    fn processes(&self) -> (Vec<Pid>, Vec<Pid>) {
        match self {
            Self::Quorate(_, regions) => {
                let cluster = regions.cluster();
                (
                    cluster.daemons.iter().map(Daemon::pid).collect(),
                    cluster.redis.iter().map(Redis::pid).collect(),
                )
            }
            Self::Limitador(limitador) => (vec![limitador.process().pid()], vec![limitador.redis().pid()]),
        }
    }

    fn memory(&self) -> u64 {
        match self {
            Self::Quorate(_, regions) => regions.home().memory(),
            Self::Limitador(limitador) => limitador.process().memory(),
        }
    }

    async fn counts(&self) -> Counts {
        let Self::Quorate(_, regions) = self else { return Counts::default() };
        Counts {
            decisions: regions.metric("quorate_decisions_total").await,
            waits: regions.metric("quorate_wait_seconds_count").await,
            lease_requests: regions.metric("quorate_asks_total").await,
        }
    }

    /// Panics unless the limit applies to the requests. Both services admit what matches no limit.
    async fn check_limit(&self, tenant: u32) {
        let mut grpc = Grpc::connect(&format!("http://{}", self.address())).await;
        assert!(admits(&mut grpc, tenant, 1).await, "{} denies a new tenant", self.name());
        assert!(!admits(&mut grpc, tenant, BURST + 1).await, "{} admits more than the burst", self.name());
    }

    async fn measure(&self, load: &str) -> Round {
        let before = self.counts().await;
        let report = self.load(load).await;
        let (after, total) = (self.counts().await, &report["total"]);
        let number =
            |value: &Value| value.as_f64().unwrap_or_else(|| panic!("a number is missing: {report}"));
        let admitted = number(&total["allowed"]) / number(&total["decided"]);
        let has_errors = total["errors"].as_object().is_none_or(|errors| !errors.is_empty());
        assert!(
            admitted >= ADMITTED_MIN && !has_errors,
            "{} has not admitted the load: {total}",
            self.name()
        );
        let cpu = |kind: &str| {
            let processes = report["cpu_us_per_decision"].as_object().into_iter().flatten();
            processes.filter(|(name, _)| name.starts_with(kind)).map(|(_, micros)| number(micros)).sum()
        };
        Round {
            per_second: number(&total["decided_per_second"]),
            daemon_cpu: cpu("daemon"),
            redis_cpu: cpu("redis"),
            p50_ms: number(&total["latency_us"]["p50"]) / 1e3,
            p99_ms: number(&total["latency_us"]["p99"]) / 1e3,
            admitted,
            memory_mib: mib(self.memory()),
            counts: Counts {
                decisions: after.decisions - before.decisions,
                waits: after.waits - before.waits,
                lease_requests: after.lease_requests - before.lease_requests,
            },
        }
    }

    /// Runs `quorate bench`, and returns its report.
    async fn load(&self, load: &str) -> Value {
        let mut command = format!(
            "bench --json -t grpc://{} --domain {DOMAIN} --entries tenant={{key}} --timeout 5s {ROUND} {load}",
            self.address()
        );
        let (daemons, redis) = self.processes();
        for (kind, pids) in [("daemon", daemons), ("redis", redis)] {
            command.extend(pids.iter().map(|pid| format!(" --pid {kind}-{0}={0}", pid.as_raw_nonzero())));
        }
        let output = quorate(&command.split(' ').collect::<Vec<_>>()).await;
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
    }
}
