//! Many customers with limits and anchors of their own: their import, decisions, changes, usage and memory.
//!
//! A third of them is at home in each region. Two policies with `usage` stand for two months.

use crate::cluster::Regions;
use crate::support::daemon::{Daemon, binary, quorate_within};
use crate::support::process::Process;
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use crate::{median, mib};
use futures::{StreamExt as _, stream};
use reqwest::Method;
use rustix::process::Signal;
use serde_json::Value;
use std::fmt::Write as _;
use std::process::Command;
use std::time::{Duration, Instant};

const POLICIES: &str = "
x-all: &all { match: [{ key: tenant }], limit: { quota: 1000000, per: month }, mode: strict }
policies:
  - { <<: *all, name: plain, domain: plain }
  - { <<: *all, name: own, domain: own, customer_key: tenant }
  - { <<: *all, name: counted, domain: counted, customer_key: tenant, usage: { keep: 40d } }
  - { <<: *all, name: second, domain: second, customer_key: tenant, usage: { keep: 40d } }
";
const ACTIVE: u32 = 50_000;
const ROUNDS: usize = 5;
/// Leaves two cores time for three regions and their loads.
const FILL_RATE: u32 = 1_600;
const PATIENCE: Duration = Duration::from_secs(1_800);

pub async fn measure(customers: u32) {
    let regions =
        Regions::with_policies(POLICIES.into(), "caller_limits: { new_buckets_per_second: 100000 }\n").await;
    let (each, home) = (customers.div_ceil(3), regions.home());
    let (active, idle) =
        (each.min(ACTIVE), p99_during(home, tokio::time::sleep(Duration::from_secs(10))).await.1);
    println!("At 2,000 decisions a second, p99 is {idle:.1} ms.");
    import(home, each).await;
    print_memory(&regions, "with the customers");
    changes(home).await;
    decisions(&regions, active).await;
    age_of_counts(home, active).await;
    fill(&regions, each).await;
    print_memory(&regions, "with two rows of usage for each");
    let export = ["usage", "--csv", "--policy", "counted", "--admin", &home.admin().url()];
    let ((csv, took), p99) = p99_during(home, timed(&export)).await;
    let rows = csv.lines().count() - 1;
    assert_eq!(rows, 3 * each as usize, "the export has every row");
    println!("{rows} rows were exported in {took:.1?}; p99 was {p99:.1} ms.");
    print_memory(&regions, "after the export");
}

async fn import(home: &Daemon, each: u32) {
    let (folder, mut csv) =
        (tempfile::tempdir().expect("a temporary folder"), String::from("name,anchor,own,counted\n"));
    for (region, key) in (0..3).flat_map(|region| (0..each).map(move |key| (region, key))) {
        let anchor =
            jiff::Timestamp::from_second(1_767_225_600 + i64::from(3 * key + region)).expect("a time");
        let _ = writeln!(csv, "customer-{region}-{key},{anchor},{0},{0}", 2_000_000 + key);
    }
    let file = folder.path().join("customers.csv");
    std::fs::write(&file, csv).expect("the folder is writable");
    let import = ["customers", "import", &file.to_string_lossy(), "--admin", &home.admin().url()];
    let ((said, took), p99) = p99_during(home, timed(&import)).await;
    println!("The import took {took:.1?}: {}; p99 was {p99:.1} ms.", said.trim());
}

async fn changes(home: &Daemon) {
    let change = async |number: u32| {
        let (path, began) = (format!("/v1/customers/changed-{number}"), Instant::now());
        let answer = home.admin().request(Method::PUT, &path, r#"{"limits": {"own": 7}}"#, &[]).await;
        assert_eq!(answer.expect("an answer").status, 200);
        began.elapsed().as_secs_f64() * 1e3
    };
    let alone = median(stream::iter(0..25).then(change).collect::<Vec<_>>().await);
    let began = Instant::now();
    let together = stream::iter(25..4_025).map(change).buffer_unordered(64).count().await;
    let rate = together as f64 / began.elapsed().as_secs_f64();
    println!("A change through a follower takes {alone:.0} ms. 64 clients make {rate:.0} a second.");
}

/// The policies take turns at full load. The first round only makes their buckets.
async fn decisions(regions: &Regions, active: u32) {
    let cluster = regions.cluster();
    let pids = cluster.daemons.iter().map(Daemon::pid).chain(cluster.redis.iter().map(Redis::pid));
    let pids: String = pids.map(|pid| format!(" --pid p{0}={0}", pid.as_raw_nonzero())).collect();
    let mut all = ["plain", "own", "counted"].map(|domain| (domain, Vec::new()));
    for round in 0..=ROUNDS {
        for (domain, rounds) in &mut all {
            let more = format!("--keys {active} --warm-up 1s --duration 4s --seed {round}{pids}");
            let report = Load::start(regions.home(), domain, 0, &more).report().await;
            let cpu = report["cpu_us_per_decision"].as_object().into_iter().flatten();
            let cpu: f64 = cpu.filter_map(|(_, micros)| micros.as_f64()).sum();
            rounds.extend((round > 0).then(|| (number(&report["total"]["decided_per_second"]), cpu)));
        }
    }
    for (domain, rounds) in &all {
        let (rate, cpu) = (median(rounds.iter().map(|r| r.0)), median(rounds.iter().map(|r| r.1)));
        let ratio = median(rounds.iter().zip(&all[0].1).map(|(own, plain)| own.1 / plain.1));
        println!(
            "`{domain}`: {rate:.0} decisions a second, {cpu:.1} µs of CPU each, {ratio:.2} times `plain`."
        );
    }
}

async fn age_of_counts(home: &Daemon, active: u32) {
    let load =
        Load::start(home, "counted", 0, &format!("--keys {active} --rate 5000 --warm-up 0s --duration 70s"));
    load.report().await;
    let age = gauge(home, "quorate_usage_backlog_seconds").await;
    println!("With {active} customers active in one region, the oldest count waits {age} s.");
}

async fn fill(regions: &Regions, each: u32) {
    let daemons = &regions.cluster().daemons;
    for domain in ["counted", "second"] {
        let seconds = each.div_ceil(FILL_RATE) + 2;
        let more = format!(
            "--keys {each} --distribution sequential --rate {FILL_RATE} --warm-up 0s --duration {seconds}s"
        );
        let loads =
            daemons.iter().zip(0..).map(|(daemon, region)| Load::start(daemon, domain, region, &more));
        for report in futures::future::join_all(loads.map(Load::report)).await {
            let allowed = number(&report["total"]["allowed"]);
            assert!(allowed >= f64::from(each), "only {allowed} of {each} customers called: stop other work");
        }
    }
    eventually("all usage is reported", PATIENCE, || async {
        let rows = gauge(regions.home(), "quorate_usage_rows").await;
        hold(rows >= f64::from(6 * each), || rows.to_string())
    })
    .await;
}

fn print_memory(regions: &Regions, when: &str) {
    let each: Vec<_> =
        regions.cluster().daemons.iter().map(|daemon| format!("{:.0}", mib(daemon.memory()))).collect();
    let peak = regions.cluster().daemons.iter().map(Daemon::peak_memory).max().unwrap_or(0);
    println!(
        "The members have {} MiB {when}. The highest peak so far is {:.0} MiB.",
        each.join(", "),
        mib(peak)
    );
}

pub async fn gauge(daemon: &Daemon, name: &str) -> f64 {
    let text = daemon.admin().get("/metrics").await.expect("metrics").text;
    text.lines().find_map(|line| line.strip_prefix(name)?.rsplit(' ').next()?.parse().ok()).expect(name)
}

/// Runs a command, and returns its output.
async fn timed(args: &[&str]) -> (String, Duration) {
    let began = Instant::now();
    let output = quorate_within(args, PATIENCE).await;
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    (String::from_utf8_lossy(&output.stdout).into_owned(), began.elapsed())
}

/// Also returns the p99 of a steady load meanwhile, in milliseconds.
async fn p99_during<T>(home: &Daemon, work: impl Future<Output = T>) -> (T, f64) {
    let load = Load::start(home, "plain", 0, "--keys 10000 --rate 2000 --warm-up 0s --duration 1h");
    let done = work.await;
    (done, number(&load.stop().await["total"]["latency_us"]["p99"]) / 1e3)
}

fn number(value: &Value) -> f64 {
    value.as_f64().expect("a number in the report")
}

/// `quorate bench` for the customers of one region.
pub struct Load {
    process: Process,
    _folder: tempfile::TempDir,
}

impl Load {
    pub fn start(daemon: &Daemon, domain: &str, region: u32, more: &str) -> Self {
        let (folder, address) = (tempfile::tempdir().expect("a temporary folder"), daemon.grpc_address());
        let args = format!(
            "bench --json -t grpc://{address} --domain {domain} --entries tenant=customer-{region}-{{key}} --timeout 10s {more}"
        );
        let process = Process::start("bench", folder.path(), Command::new(binary()).args(args.split(' ')));
        Self { process, _folder: folder }
    }

    /// Ends it early, and returns its report.
    pub async fn stop(self) -> Value {
        self.process.signal(Signal::INT);
        self.report().await
    }

    async fn report(mut self) -> Value {
        self.process.ended(PATIENCE).await;
        let report: Value = serde_json::from_str(&self.process.log()).expect("a report");
        let total = &report["total"];
        assert!(
            number(&total["allowed"]) >= 0.99 * number(&total["decided"]),
            "the load is admitted: {total}"
        );
        report
    }
}
