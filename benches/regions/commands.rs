//! What each admin command costs that grows with the customers, and whether others wait for it.
//!
//! One region has a plan, its credit, and a quota for each of 100 models. Two thirds of the customers have a
//! plan, half have an anchor, and a tenth have limits of their own. Each has a row of usage.

use crate::customers::{Load, gauge};
use crate::setup::quiet;
use crate::support::client::check_body;
use crate::support::daemon::{Daemon, Settings, quorate_within};
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::time::sleep;

const MODELS: u32 = 100;
const PATIENCE: Duration = Duration::from_secs(1_800);
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// The daemon has finished with a command once it uses a tenth of a core for this long.
const QUIET_FOR: Duration = Duration::from_millis(300);
const AFTERMATH_MAX: Duration = Duration::from_secs(5);

pub async fn measure(sizes: &[u32]) {
    for &customers in sizes {
        println!(
            "\n| {customers} customers | takes, s | the daemon's CPU, s | the command's | the slowest decision \
             meanwhile, ms | the slowest read of the pool |\n{}|",
            "| --- ".repeat(6)
        );
        let redis = Redis::start().await;
        let more = "caller_limits: { new_buckets_per_second: 100000 }\n".into();
        let settings = Settings { env: quiet(), more, ..Settings::alone(&redis.url(), &policies(1_000)) };
        let folder = tempfile::tempdir().expect("a temporary folder");
        Office { daemon: Daemon::start(settings).await, folder }.run_all(customers).await;
    }
}

/// The models' quotas are multiples of `unit`.
fn policies(unit: u32) -> String {
    let model = |n| {
        format!(
            "  - {{ <<: *sold, name: model-{n}, domain: models, match: [{{ key: tenant }}, {{ key: model, value: m{n} }}],
      limit: {{ quota: {unit}, per: month }}, plans: {{ pro: {{ quota: {unit}0 }}, max: {{ quota: {unit}00 }} }} }}\n"
        )
    };
    let models: String = (0..MODELS).map(model).collect();
    format!(
        "x-sold: &sold {{ match: [{{ key: tenant }}], customer_key: tenant, mode: strict, usage: {{ keep: 40d }} }}
policies:
  - {{ name: probe, domain: probe, match: [{{ key: tenant }}], mode: split, limit: {{ rate: 1000/s }} }}
  - {{ <<: *sold, name: month, domain: sold, limit: {{ quota: 100000, per: month }},
      plans: {{ pro: {{ quota: 900000 }} }}, then: credit }}
  - {{ <<: *sold, name: credit, domain: sold, limit: {{ quota: 500, per: never }} }}
{models}"
    )
}

/// The first `count` customers. Each `shift` gives them other plans.
fn customers_file(count: u32, shift: u32) -> String {
    let row = |n: u32| {
        let plan = ["", "pro", "max"][(n + shift) as usize % 3];
        let anchor = jiff::Timestamp::from_second(1_767_225_600 + 13 * i64::from(n)).expect("a time");
        let anchor = if n.is_multiple_of(2) { anchor.to_string() } else { String::new() };
        let own = if n.is_multiple_of(10) { (200_000 + n).to_string() } else { String::new() };
        format!("customer-0-{n},{plan},{anchor},{own},{own}\n")
    };
    format!("name,plan,anchor,month,model-0\n{}", String::from_iter((0..count).map(row)))
}

struct Office {
    daemon: Daemon,
    folder: TempDir,
}

impl Office {
    async fn run_all(&self, customers: u32) {
        let import = async |what: &str, text: String, flags: &str| {
            let file = self.write("customers.csv", &text);
            self.command(what, &format!("customers import {file} {flags}")).await;
        };
        import("import", customers_file(customers, 0), "").await;
        import("import, unchanged", customers_file(customers, 0), "").await;
        self.call_once_each(customers).await;
        import("import, other plans", customers_file(customers, 1), "").await;
        for command in [
            "customers list --json",
            "customers show customer-0-0",
            "customers set customer-0-0 --limit month=7",
            "customers statement --csv",
            "usage --csv",
            "usage --json",
            "usage --sum-by tenant --json",
            "usage --above 80%",
            "audit",
            "status",
            "top --json --count 1",
        ] {
            self.command(&format!("`{command}`"), command).await;
        }
        self.row("search, by usage", async {
            let found = self.daemon.admin().get("/v1/customer-search?name=customer&sort=used").await;
            assert_eq!(found.expect("an answer").status, 200);
        })
        .await;
        self.command("`snapshot save`", &format!("snapshot save {}", self.folder.path().display())).await;
        for (what, unit, flags) in [
            ("apply, unchanged", 1_000, ""),
            ("apply, raising 100 policies", 2_000, ""),
            ("a dry run of lowering them", 500, "--dry-run"),
            ("apply, lowering them", 500, "--yes"),
        ] {
            let file = self.write("policies.yaml", &policies(unit));
            self.command(what, &format!("policies apply {file} {flags}")).await;
        }
        self.command("`customers erase`", "customers erase customer-0-0 --yes").await;
        import("import, pruning half", customers_file(customers / 2, 1), "--prune --yes").await;
    }

    fn write(&self, name: &str, text: &str) -> String {
        let file = self.folder.path().join(name);
        std::fs::write(&file, text).expect("the folder is writable");
        file.display().to_string()
    }

    async fn call_once_each(&self, customers: u32) {
        let rate = (customers / 10).clamp(1, 8_000);
        let more =
            format!("--keys {customers} --distribution sequential --rate {rate} --warm-up 0s --duration 1h");
        let load = Load::start(&self.daemon, "sold", 0, &more);
        eventually("each customer has a row of usage", PATIENCE, || async {
            sleep(Duration::from_secs(1)).await;
            let rows = gauge(&self.daemon, "quorate_usage_rows").await;
            hold(rows >= f64::from(customers), || rows.to_string())
        })
        .await;
        load.stop().await;
        self.await_quiet().await;
    }

    async fn command(&self, what: &str, line: &str) {
        let url = self.daemon.admin().url();
        let args = Vec::from_iter(line.split_whitespace().chain(["--admin", &url]));
        self.row(what, async {
            let output = quorate_within(&args, PATIENCE).await;
            assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        })
        .await;
    }

    /// The daemon's figures include what it does in the wake of the `work`.
    async fn row(&self, what: &str, work: impl Future<Output = ()>) {
        let (daemon, commands, began) = (self.daemon.cpu(), commands_cpu(), Instant::now());
        let (api, admin, body) =
            (self.daemon.api(), self.daemon.admin(), check_body("probe", &[("tenant", "t")], 1));
        let (mut decision, mut read) = (Duration::ZERO, Duration::ZERO);
        let measured = async {
            work.await;
            let took = began.elapsed();
            self.await_quiet().await;
            took
        };
        let took = tokio::select! {
            took = measured => took,
            never = probe(&mut decision, async || api.post("/v1/check", &body).await.is_ok()) => match never {},
            never = probe(&mut read, async || admin.get("/v1/customers/nobody").await.is_ok()) => match never {},
        };
        let [took, daemon, commands] =
            [took, self.daemon.cpu() - daemon, commands_cpu() - commands].map(|time| time.as_secs_f64());
        let [decision, read] = [decision, read].map(|time| time.as_millis());
        println!("| {what} | {took:.2} | {daemon:.2} | {commands:.2} | {decision} | {read} |");
    }

    async fn await_quiet(&self) {
        let began = Instant::now();
        while began.elapsed() < AFTERMATH_MAX {
            let before = self.daemon.cpu();
            sleep(QUIET_FOR).await;
            if self.daemon.cpu() - before <= QUIET_FOR / 10 {
                return;
            }
        }
    }
}

/// Repeats a request, and notes the time of its `slowest` answer.
async fn probe(slowest: &mut Duration, is_answered: impl AsyncFn() -> bool) -> std::convert::Infallible {
    loop {
        let began = Instant::now();
        assert!(is_answered().await, "the daemon answers during a command");
        *slowest = began.elapsed().max(*slowest);
        sleep(PROBE_INTERVAL).await;
    }
}

/// The CPU time of all children that have ended: fields 16 and 17 of `stat` in proc(5).
fn commands_cpu() -> Duration {
    let stat = std::fs::read_to_string("/proc/self/stat").expect("Linux has this file");
    let fields = stat.rsplit_once(')').expect("a name").1.split_whitespace();
    let ticks: u64 = fields.skip(13).take(2).map(|ticks| ticks.parse::<u64>().expect("a number")).sum();
    Duration::from_millis(ticks * 1_000 / rustix::param::clock_ticks_per_second())
}
