//! What many tenants cost, beside the last release, and whether they are all served over the end of a month.
//!
//! One request names many tenants, so the load is light even if this benchmark is built without optimisation.

use crate::setup::{import_plans, quiet};
use crate::support::client::Api;
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, READY_WITHIN, Settings, binary, quorate_within, released_binary};
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use crate::{median, mib};
use futures::{StreamExt as _, stream};
use reqwest::Method;
use serde_json::Value;
use std::ffi::OsString;
use std::ops::Range;
use std::time::{Duration, Instant};
use tokio::time::sleep;

const POLICIES: &str = "
x-address: &address { match: [{ key: ip }], limit: { rate: 10/s, burst: 10 } }
policies:
  - { <<: *address, name: approximate, domain: approximate, mode: approximate, on_fault: serve }
  - { <<: *address, name: split, domain: split, mode: split }
  - { name: plan, domain: plan, match: [{ key: tenant }], customer_key: tenant, mode: approximate, on_fault: serve,
      limit: { quota: 1000, per: month }, plans: { pro: { quota: 2000 } }, usage: { keep: 40d }, wait: 5s }
";
/// More than a reserve and its overdraft, so each tenant needs a ledger.
const NEEDS_LEASE: u32 = 250;
const TENANTS_PER_REQUEST: u32 = 50;
const REQUESTS_AT_ONCE: usize = 8;
const ADDRESSES_PER_SECOND: u32 = 3_000;
const ROUNDS: u32 = 3;
/// Reports are watched for this long, from this time after a burst has begun.
const REPORTS_WATCHED: Duration = Duration::from_secs(4);
const REPORTS_FROM: Duration = Duration::from_millis(1_500);
const PATIENCE: Duration = Duration::from_secs(1_800);
const POLL: Duration = Duration::from_millis(100);

/// The other sizes follow from that of the import.
pub async fn compare(customers: u32) {
    let (rows, mut all) = (customers.div_ceil(4), Vec::new());
    for binary in [released_binary(), binary()] {
        let (_redis, daemon) = alone(&binary, "", None).await;
        let in_one = reports(&daemon, rows).await;
        drop(daemon);
        let in_three = reports_of_a_follower(&binary, rows).await;
        all.push([in_one, in_three, addresses(&binary).await, restart(&binary, customers).await]);
    }
    let titles = [
        "rows of usage reported in a second, and the slowest lease meanwhile: one region".to_owned(),
        "the same for a follower 80 ms from its leader".to_owned(),
        "CPU for a new address in one region: `approximate` against `split`".to_owned(),
        format!("CPU for a restart after importing {customers} customers"),
    ];
    println!("| | the last release | this build |\n| --- | --- | --- |");
    for (at, title) in titles.iter().enumerate() {
        println!("| {title} | {} | {} |", all[0][at], all[1][at]);
    }
}

async fn alone(binary: &OsString, more: &str, clock: Option<i64>) -> (Redis, Daemon) {
    let redis = Redis::start().await;
    assert_eq!(redis.cli(&["CONFIG", "SET", "hz", "100"]).await, "OK");
    let settings = Settings::alone(&redis.url(), POLICIES);
    let mut daemon = Daemon::down(Settings { more: more.to_owned(), env: quiet(), clock, ..settings });
    daemon.binary.clone_from(binary);
    daemon.spawn();
    daemon.ready().await;
    (redis, daemon)
}

/// Lets each of these tenants call once, and returns how many were denied.
async fn call(api: &Api, tenants: Range<u32>, cost: u32) -> u32 {
    let one = async |first: u32| {
        let names = first..(first + TENANTS_PER_REQUEST).min(tenants.end);
        let all =
            Vec::from_iter(names.clone().map(|name| format!(r#"[{{"key":"tenant","value":"{name}"}}]"#)));
        let body = format!(r#"{{"domain":"plan","cost":{cost},"descriptors":[{}]}}"#, all.join(","));
        let answer = api.request(Method::POST, "/v1/check", &body, &[]).await;
        if answer.is_ok_and(|answer| answer.status == 200) { 0 } else { names.end - names.start }
    };
    let firsts = tenants.clone().step_by(TENANTS_PER_REQUEST as usize);
    let denied: Vec<u32> = stream::iter(firsts).map(one).buffer_unordered(REQUESTS_AT_ONCE).collect().await;
    denied.into_iter().sum()
}

async fn gauge(daemon: &Daemon, name: &str) -> f64 {
    let text = daemon.admin().get("/metrics").await.expect("metrics").text;
    let value = |line: &str| line.strip_prefix(name)?.strip_prefix('{')?.rsplit(' ').next()?.parse().ok();
    text.lines().find_map(value).expect(name)
}

/// Changes so many `rows` as fast as it can, and watches the reports while a backlog lasts.
async fn reports(daemon: &Daemon, rows: u32) -> String {
    let (api, mut slowest) = (daemon.api(), Duration::ZERO);
    assert_eq!(call(&api, rows..rows + 1, NEEDS_LEASE).await, 0, "the region is not ready");
    let watch = async {
        sleep(REPORTS_FROM).await;
        let (began, before) = (Instant::now(), gauge(daemon, "quorate_usage_rows").await);
        for tenant in rows + 1.. {
            let asked = Instant::now();
            assert_eq!(call(&api, tenant..tenant + 1, NEEDS_LEASE).await, 0, "a tenant got no lease");
            slowest = slowest.max(asked.elapsed());
            sleep(POLL).await;
            let reported = gauge(daemon, "quorate_usage_rows").await;
            if began.elapsed() >= REPORTS_WATCHED || reported >= f64::from(rows) {
                return (reported - before) / began.elapsed().as_secs_f64();
            }
        }
        0.0
    };
    let (denied, rate) = tokio::join!(call(&api, 0..rows, 1), watch);
    assert_eq!(denied, 0, "the burst is admitted");
    format!("{rate:.0}; {} ms", slowest.as_millis())
}

async fn reports_of_a_follower(binary: &OsString, rows: u32) -> String {
    let (rtt, binary) = (Duration::from_millis(80), Some(binary.clone()));
    let cluster =
        Cluster::start(Plan { policies: POLICIES.into(), rtt, env: quiet(), binary, ..Plan::default() })
            .await;
    let leader = cluster.agreed_leader(READY_WITHIN, &[0, 1, 2]).await;
    reports(&cluster.daemons[(leader + 1) % 3], rows).await
}

/// The modes take turns. Each round counts the daemon's and Redis' CPU until a second after its load.
async fn addresses(binary: &OsString) -> String {
    let (redis, daemon) = alone(binary, "", None).await;
    let mut rounds = Vec::new();
    for round in 0..ROUNDS {
        let mut micros = [0.0; 2];
        for (domain, micros) in ["approximate", "split"].into_iter().zip(&mut micros) {
            let load = format!(
                "bench --json -t grpc://{} --domain {domain} --entries ip={round}-{{key}} --keys 1000000000 \
                 --distribution sequential --rate {ADDRESSES_PER_SECOND} --warm-up 0s --duration 4s --timeout 10s",
                daemon.grpc_address()
            );
            let before = daemon.cpu() + redis.cpu();
            let output = quorate_within(&Vec::from_iter(load.split(' ')), PATIENCE).await;
            sleep(Duration::from_secs(1)).await;
            let report: Value = serde_json::from_slice(&output.stdout).expect("a report");
            let allowed = report["total"]["allowed"].as_f64().expect("a number");
            assert!(allowed > 0.0 && report["total"]["decided"] == report["total"]["allowed"], "{report}");
            *micros = (daemon.cpu() + redis.cpu() - before).as_secs_f64() * 1e6 / allowed;
        }
        rounds.push(micros);
    }
    let [pooled, split] = [0, 1].map(|at| median(rounds.iter().map(|micros| micros[at])));
    format!(
        "{pooled:.0} against {split:.0} µs: {:.2}",
        median(rounds.iter().map(|[pooled, split]| pooled / split))
    )
}

/// The daemon is killed ten seconds after the import, so it cannot prepare for its next start.
async fn restart(binary: &OsString, customers: u32) -> String {
    let (_redis, mut daemon) = alone(binary, "", None).await;
    import_plans(&daemon, "", customers).await;
    sleep(Duration::from_secs(10)).await;
    format!("{:.1} s", restarted(&mut daemon, customers).await.as_secs_f64())
}

/// Kills and starts the daemon. Returns its CPU time once it is ready, with all `customers`.
async fn restarted(daemon: &mut Daemon, customers: u32) -> Duration {
    daemon.kill();
    daemon.spawn();
    daemon.ready().await;
    assert_eq!(gauge(daemon, "quorate_customers").await.round() as u32, customers);
    daemon.cpu()
}

/// The caps that docs/operating/deploy.md asks for, if each tenant has one monthly quota with usage.
fn caller_limits(tenants: u32) -> String {
    let per_million =
        |amount: u64, default: u64| (amount * u64::from(tenants)).div_ceil(1_000_000).max(default);
    format!(
        "caller_limits: {{ buckets: {}, lease_memory_mib: {}, usage_rows: {} }}\n",
        per_million(5_000_000, 4_000_000),
        per_million(410, 320),
        per_million(3_750_000, 4_000_000).min(30_000_000),
    )
}

/// Every tenant calls before the end of a month and after it. A third of them are registered.
pub async fn turn(tenants: u32) {
    let (limits, customers) = (caller_limits(tenants), (tenants / 3).min(1_000_000));
    let (redis, mut daemon) = alone(&binary(), &format!("{limits}clock_hold: 0s\n"), Some(0)).await;
    let (api, admin) = (daemon.api(), daemon.admin());
    import_plans(&daemon, "", customers).await;
    print!("{tenants} tenants, of which {customers} are registered, under {limits}");
    for (month, cost) in [("first", NEEDS_LEASE), ("second", NEEDS_LEASE + 1)] {
        let began = Instant::now();
        let denied = call(&api, 0..tenants, cost).await;
        println!(
            "In the {month} month they called within {:.0?}, and {denied} were denied.",
            began.elapsed()
        );
        assert_eq!(denied, 0, "{}", daemon.state().await.expect("the state")["caps"]);
        if cost == NEEDS_LEASE {
            end_month(&daemon).await;
        }
    }
    let (keys, used) = (redis.cli(&["DBSIZE"]).await, redis_memory(&redis).await);
    println!("Redis then had {keys} keys in {:.0} MiB.", mib(used));
    let expected = [NEEDS_LEASE, NEEDS_LEASE + 1].map(|cost| u64::from(cost) * u64::from(tenants));
    eventually("all usage is reported", PATIENCE, || async {
        let rows = gauge(&daemon, "quorate_usage_rows").await;
        hold(rows >= 2.0 * f64::from(tenants), || rows.to_string())
    })
    .await;
    let sums =
        quorate_within(&["usage", "--csv", "--sum-by", "start", "--admin", &admin.url()], PATIENCE).await;
    assert!(sums.status.success(), "{}", String::from_utf8_lossy(&sums.stderr));
    let sums = String::from_utf8_lossy(&sums.stdout).into_owned();
    let column = sums.lines().next().and_then(|titles| titles.split(',').position(|title| title == "used"));
    let used = sums.lines().skip(1).filter_map(|row| row.split(',').nth(column?)?.parse::<u64>().ok());
    assert_eq!(Vec::from_iter(used), expected, "{sums}");
    println!("Usage is exact in both months: {expected:?}.");
    let (memory, peak) = (mib(daemon.memory()), mib(daemon.peak_memory()));
    println!("The daemon has {memory:.0} MiB, and had {peak:.0} at most.");
    println!("Its caps: {}", daemon.state().await.expect("the state")["caps"]);
    let cpu = restarted(&mut daemon, customers).await;
    println!(
        "A restart after a kill takes {cpu:.1?} of CPU. The snapshot has {:.0} MiB.",
        mib(snapshot_bytes(&daemon))
    );
}

/// Steps the daemon's clock to the first second of the next month, and waits until it goes by that.
async fn end_month(daemon: &Daemon) {
    let end_of_window = async || {
        let state = daemon.state().await?;
        let end = state["policies"][2]["window_end_ms"].as_i64().ok_or("no window")?;
        Ok::<_, String>(end / 1_000)
    };
    let end = end_of_window().await.expect("the window's end");
    daemon.set_clock(end - jiff::Timestamp::now().as_second() + 1);
    eventually("the month has ended", READY_WITHIN, || async {
        hold(end_of_window().await? > end, String::new)
    })
    .await;
}

async fn redis_memory(redis: &Redis) -> u64 {
    let info = redis.cli(&["INFO", "memory"]).await;
    info.lines().find_map(|line| line.trim().strip_prefix("used_memory:")?.parse().ok()).expect("used_memory")
}

/// The size of the largest one.
fn snapshot_bytes(daemon: &Daemon) -> u64 {
    let files = std::fs::read_dir(daemon.data_dir().join("snapshots")).expect("the snapshots");
    files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).max().unwrap_or(0)
}
