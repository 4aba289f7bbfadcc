//! What it costs Redis and a replica that many customers reach the replica, beside the last release.

use crate::mib;
use crate::setup::import_plans;
use crate::support::daemon::{Daemon, Settings, binary, released_binary};
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use reqwest::Method;
use std::ffi::OsString;
use std::time::{Duration, Instant};

const POLICIES: &str = "
policies:
  - { name: month, domain: sold, match: [{ key: tenant }], customer_key: tenant, mode: split,
      limit: { quota: 1000, per: month }, plans: { pro: { quota: 9000 } } }
  - { name: other, domain: other, match: [{ key: tenant }], mode: split, limit: { rate: 1/d, burst: 10 } }
";
const PATIENCE: Duration = Duration::from_secs(1_800);

pub async fn compare(customers: u32) {
    println!(
        "| {customers} customers | build | the longest call to Redis | Redis' traffic | the replica has it after | its peak memory |\n{}|",
        "| --- ".repeat(6)
    );
    measure("this build", binary(), customers).await;
    measure("released", released_binary(), customers).await;
}

async fn measure(build: &str, binary: OsString, customers: u32) {
    let redis = Redis::start_as(&["--slowlog-log-slower-than", "100", "--slowlog-max-len", "100000"]).await;
    let env = vec![("QUORATE_LOG".into(), "info".into())];
    let mut member = Daemon::down(Settings { env, ..Settings::alone(&redis.url(), POLICIES) });
    let mut replica = Daemon::down(member.replica_settings());
    (member.binary, replica.binary) = (binary.clone(), binary);
    member.spawn();
    member.ready().await;
    import_plans(&member, "customer-", customers).await;

    let step = Step::begin(&redis).await;
    replica.spawn();
    step.end("a replica starts", build, &replica, ("sold", "customer-0", 9_000)).await;

    let step = Step::begin(&redis).await;
    let edited = member.admin().put_yaml("/v1/policies", &POLICIES.replace("burst: 10", "burst: 9")).await;
    assert_eq!(edited.expect("an answer").status, 200);
    step.end("a policy changes", build, &replica, ("other", "anyone", 9)).await;

    let step = Step::begin(&redis).await;
    set_quota(&member, 80).await;
    step.end("a customer changes", build, &replica, ("sold", "customer-0", 80)).await;

    let step = Step::begin(&redis).await;
    assert!(member.stop().await.success());
    member.spawn();
    member.ready().await;
    set_quota(&member, 70).await;
    step.end("the member restarts", build, &replica, ("sold", "customer-0", 70)).await;
}

async fn set_quota(member: &Daemon, quota: u64) {
    let body = format!(r#"{{"limits": {{"month": {quota}}}}}"#);
    let answer = member.admin().request(Method::PUT, "/v1/customers/customer-0", &body, &[]).await;
    assert_eq!(answer.expect("an answer").status, 200);
}

/// One event, from its cause until the replica answers by it.
struct Step<'a> {
    redis: &'a Redis,
    began: Instant,
    traffic: u64,
}

impl<'a> Step<'a> {
    async fn begin(redis: &'a Redis) -> Self {
        redis.cli(&["SLOWLOG", "RESET"]).await;
        Self { redis, traffic: traffic(redis).await, began: Instant::now() }
    }

    async fn end(
        self,
        event: &str,
        build: &str,
        replica: &Daemon,
        (domain, tenant, left): (&str, &str, u64),
    ) {
        let body = crate::support::client::check_body(domain, &[("tenant", tenant)], 0);
        let api = replica.api();
        eventually(event, PATIENCE, || async {
            let answer = api.post("/v1/check", &body).await?;
            hold(answer.status == 200 && answer.remaining() == left, || answer.text.clone())
        })
        .await;
        let (took, bytes) = (self.began.elapsed(), traffic(self.redis).await - self.traffic);
        let log = self.redis.cli(&["--json", "SLOWLOG", "GET", "-1"]).await;
        let log: Vec<serde_json::Value> = serde_json::from_str(&log).expect("Redis' slow log");
        let longest_us = log.iter().filter_map(|call| call[2].as_u64()).max().unwrap_or(0);
        println!(
            "| {event} | {build} | {:.1} ms | {} kB | {took:.1?} | {:.0} MiB |",
            longest_us as f64 / 1e3,
            bytes / 1_000,
            mib(replica.peak_memory())
        );
    }
}

/// The bytes that Redis has read and written.
async fn traffic(redis: &Redis) -> u64 {
    let info = redis.cli(&["INFO", "stats"]).await;
    let read = |name: &str| {
        info.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok()).expect(name)
    };
    read("total_net_input_bytes:") + read("total_net_output_bytes:")
}
