//! Decisions as applications ask for them: over HTTP, with ids, plans, credit, permits and batches.
//!
//! Sites and cases take turns, so that a change in the machine's speed meets them all.

use crate::cluster::Regions;
use crate::limitador::Limitador;
use crate::setup::import_subscribers;
use crate::support::daemon::{Daemon, Settings, binary, quorate};
use crate::support::redis::Redis;
use crate::{median, mib, range};
use futures::future::join_all;
use serde_json::Value;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const POLICIES: &str = "
x-all: &all { match: [{ key: tenant }], mode: strict, on_store_failure: deny }
policies:
  - { <<: *all, name: plain, domain: plain, limit: { rate: 100000/s } }
  - { <<: *all, name: flood, domain: flood, limit: { rate: 100000/s } }
  - { <<: *all, name: rate, domain: sold, customer_key: tenant, limit: { rate: 100000/s }, plans: { pro: { rate: 200000/s } } }
  - { <<: *all, name: month, domain: sold, customer_key: tenant, cost: tokens, limit: { quota: 4000000000, per: month },
      plans: { pro: { quota: 9000000000 } }, usage: { keep: 40d } }
  - { <<: *all, name: sliding, domain: sliding, limit: { quota: 6000000, per: minute, algorithm: sliding_window } }
  - { <<: *all, name: used-up, domain: prepaid, customer_key: tenant, cost: tokens, limit: { quota: 1, per: month },
      then: credit, usage: { keep: 40d } }
  - { <<: *all, name: credit, domain: prepaid, customer_key: tenant, cost: tokens, limit: { quota: 4000000000, per: never },
      usage: { keep: 40d } }
  - { <<: *all, name: jobs, domain: jobs, limit: { concurrent: 1000, ttl: 60s } }
";
/// Limitador's counterparts. The keys of a flood expire while its tail is measured, as Quorate's do.
const WINDOWS: [(&str, u32, u32); 4] = [
    ("plain", 6_000_000, 60),
    ("flood", 1_000_000, 10),
    ("sold", 6_000_000, 60),
    ("sold", 4_000_000_000, 2_592_000),
];
const MORE: &str = "caller_limits: { new_buckets_per_second: 1000000 }
forward_auth: { domain: plain, attributes: { tenant: 'header:x-tenant' } }
";
const REMEMBERED: &str = r#""remembered":true"#;
const RELEASED: &str = "one region, released";
const CUSTOMERS: u32 = 5_000;
const CONNECTIONS: u32 = 64;
/// Of each connection, in a round.
const REQUESTS: u32 = 256;
const ROUNDS: usize = 5;
/// The checks in one batch.
const BATCH: u32 = 16;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Case {
    NoLimit,
    OneLimit,
    WithId,
    Plan,
    Batched,
    Settled,
    Credit,
    CreditSettled,
    Permits,
    Sliding,
    ForwardAuth,
    Grpc,
}

impl Case {
    fn domain(self) -> &'static str {
        match self {
            Self::NoLimit => "free",
            Self::OneLimit | Self::WithId | Self::ForwardAuth | Self::Grpc => "plain",
            Self::Plan | Self::Batched | Self::Settled => "sold",
            Self::Credit | Self::CreditSettled => "prepaid",
            Self::Permits => "jobs",
            Self::Sliding => "sliding",
        }
    }
}

const CASES: [(Case, &str); 12] = [
    (Case::NoLimit, "no limit matches"),
    (Case::OneLimit, "one limit"),
    (Case::WithId, "one limit and an id, as the middleware sends"),
    (Case::Plan, "a plan with usage, an id and costs"),
    (Case::Batched, "the same, batched by 16"),
    (Case::Settled, "a plan and its settlement"),
    (Case::Credit, "credit pays"),
    (Case::CreditSettled, "credit pays, and a settlement"),
    (Case::Permits, "a permit and its release"),
    (Case::Sliding, "one sliding window"),
    (Case::ForwardAuth, "one limit by forward-auth"),
    (Case::Grpc, "one limit over gRPC"),
];

struct Site {
    name: &'static str,
    servers: Servers,
}

enum Servers {
    Alone(Box<(Daemon, Redis)>),
    Three(Box<Regions>),
    Limitador(Box<Limitador>),
}

/// This build in one region, and those that it is compared with.
async fn single_sites() -> Vec<Site> {
    let mut sites = vec![Site::alone("one region", binary()).await];
    if let Some(released) = std::env::var_os("RELEASED_BINARY") {
        sites.push(Site::alone(RELEASED, released).await);
    }
    if let Some(binary) = std::env::var_os("LIMITADOR_BINARY") {
        let servers = Servers::Limitador(Box::new(Limitador::start(&binary, &WINDOWS).await));
        sites.push(Site { name: "limitador", servers });
    }
    sites
}

pub async fn compare() {
    let mut sites = single_sites().await;
    sites.insert(1, Site::three().await);
    join_all(sites.iter().map(Site::check_limits)).await;
    let mut rows = Vec::new();
    for (case, name) in CASES {
        rows.extend(sites.iter().filter(|site| site.serves(case)).map(|site| (case, name, site, Vec::new())));
    }
    // The first round only makes the buckets.
    for _ in 0..=ROUNDS {
        for (case, _, site, rounds) in &mut rows {
            rounds.push(site.measure(*case).await);
        }
    }
    println!("| case | site | requests/s | CPU, daemons + Redis |\n| --- | --- | --- | --- |");
    for (_, name, site, rounds) in rows {
        let [rate, daemons, redis] = [0, 1, 2].map(|at| median(rounds[1..].iter().map(|round| round[at])));
        println!("| {name} | {} | {rate:.0} | {daemons:.0} + {redis:.0} µs |", site.name);
    }
}

/// The daemon's resident memory under full load with one limit, once its memory of calls is full.
pub async fn memory() {
    println!("| site | decisions | memory, idle | under load |\n| --- | --- | --- | --- |");
    for site in single_sites().await {
        let idle = mib(site.memory());
        let total = site.load_grpc(&format!("--domain plain --keys {CUSTOMERS} --duration 15s")).await;
        println!("| {} | {} | {idle:.0} MiB | {:.0} MiB |", site.name, total["decided"], mib(site.memory()));
    }
}

/// The tail after a flood that is the same for all sites, and after the largest that each can take.
pub async fn flood() {
    let mut rows = BTreeMap::<_, Vec<_>>::new();
    for _ in 0..ROUNDS {
        for (load, pace) in [("5,000 new keys a second", " --rate 5000"), ("full load", "")] {
            // Each site stops after its turn, so that its keys do not expire in another's.
            for site in single_sites().await {
                site.check_limits().await;
                let flood =
                    site.load_grpc(&format!("--domain flood --keys 1000000 --duration 8s{pace}")).await;
                let after =
                    site.load_grpc("--domain flood --keys 1000000 --duration 20s --rate 2000 --seed 2").await;
                let [p50, p99] = ["p50", "p99"].map(|at| number(&after["latency_us"][at]) / 1e3);
                rows.entry((load, site.name)).or_default().push([number(&flood["decided"]), p50, p99]);
            }
        }
    }
    println!(
        "| flood | site | its requests | p50, p99 (range) at 2,000/s after it |\n| --- | --- | --- | --- |"
    );
    for ((load, site), rounds) in rows {
        let [requests, p50, p99] = [0, 1, 2].map(|at| median(rounds.iter().map(|round| round[at])));
        let (least, most) = range(rounds.iter().map(|round| round[2]));
        println!("| {load} | {site} | {requests:.0} | {p50:.2}, {p99:.2} ({least:.2} to {most:.2}) ms |");
    }
}

impl Site {
    async fn alone(name: &'static str, binary: OsString) -> Self {
        let (redis, env) =
            (Redis::start_as(&["--hz", "100"]).await, vec![("QUORATE_LOG".into(), "info".into())]);
        let mut daemon =
            Daemon::down(Settings { more: MORE.into(), env, ..Settings::alone(&redis.url(), POLICIES) });
        daemon.binary = binary;
        daemon.spawn();
        daemon.ready().await;
        import_subscribers(&daemon, CUSTOMERS).await;
        Self { name, servers: Servers::Alone(Box::new((daemon, redis))) }
    }

    async fn three() -> Self {
        let regions = Box::new(Regions::with_policies(POLICIES.into(), MORE).await);
        import_subscribers(regions.home(), CUSTOMERS).await;
        Self { name: "three regions", servers: Servers::Three(regions) }
    }

    fn is_limitador(&self) -> bool {
        matches!(self.servers, Servers::Limitador(_))
    }

    fn serves(&self, case: Case) -> bool {
        match case {
            Case::NoLimit | Case::OneLimit | Case::Plan | Case::Grpc => true,
            Case::Batched if self.name == RELEASED => false,
            _ => !self.is_limitador(),
        }
    }

    /// For HTTP and for gRPC.
    fn addresses(&self) -> (SocketAddr, SocketAddr) {
        match &self.servers {
            Servers::Alone(site) => (site.0.http_address(), site.0.grpc_address()),
            Servers::Three(regions) => (regions.home().http_address(), regions.home().grpc_address()),
            Servers::Limitador(site) => (site.http_address(), site.grpc_address()),
        }
    }

    async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.addresses().0).await.expect("it listens")
    }

    /// Panics unless each domain has a limit. Both services admit what matches none.
    async fn check_limits(&self) {
        let mut stream = self.connect().await;
        for (domain, ..) in WINDOWS {
            let (path, body) = self.plain_request(domain, CUSTOMERS, 7_000_000);
            assert_eq!(post(&mut stream, path, &body).await, None, "{} does not limit {domain}", self.name);
        }
    }

    /// Of its daemons, and of its Redis servers.
    fn cpu(&self) -> [Duration; 2] {
        match &self.servers {
            Servers::Limitador(site) => [site.process().cpu(), site.redis().cpu()],
            Servers::Alone(site) => [site.0.cpu(), site.1.cpu()],
            Servers::Three(regions) => {
                let cluster = regions.cluster();
                [cluster.daemons.iter().map(Daemon::cpu).sum(), cluster.redis.iter().map(Redis::cpu).sum()]
            }
        }
    }

    /// The resident bytes of the daemon that decides.
    fn memory(&self) -> u64 {
        match &self.servers {
            Servers::Limitador(site) => site.process().memory(),
            Servers::Alone(site) => site.0.memory(),
            Servers::Three(regions) => regions.home().memory(),
        }
    }

    /// Returns the requests a second, and the microseconds of [`Self::cpu`] for each.
    async fn measure(&self, case: Case) -> [f64; 3] {
        let before = self.cpu();
        let (all, per_second) = if case == Case::Grpc {
            let total = self.load_grpc(&format!("--domain plain --keys {CUSTOMERS} --duration 2s")).await;
            (number(&total["decided"]), number(&total["decided_per_second"]))
        } else {
            let all = f64::from(CONNECTIONS * REQUESTS);
            (all, all / self.load_http(case).await.as_secs_f64())
        };
        let after = self.cpu();
        let each = |at: usize| after[at].saturating_sub(before[at]).as_secs_f64() * 1e6 / all;
        [per_second, each(0), each(1)]
    }

    /// Runs `quorate bench`, and returns its totals.
    async fn load_grpc(&self, load: &str) -> Value {
        let target = self.addresses().1;
        let command = format!(
            "bench --json -t grpc://{target} --entries tenant={{key}} --timeout 5s --warm-up 0s {load}"
        );
        let output = quorate(&command.split(' ').collect::<Vec<_>>()).await;
        let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
        let total = &report["total"];
        let errors: f64 = total["errors"].as_object().into_iter().flatten().map(|(_, n)| number(n)).sum();
        assert!(
            number(&total["allowed"]) >= 0.99 * (number(&total["decided"]) + errors),
            "{}: {total}",
            self.name
        );
        total.clone()
    }

    async fn load_http(&self, case: Case) -> Duration {
        let each = if case == Case::Batched { BATCH } else { 1 };
        let caller = async |_| {
            let (mut stream, mut served) = (self.connect().await, 0);
            for _ in 0..REQUESTS / each {
                served += each * u32::from(self.request(&mut stream, case).await.is_some());
            }
            served
        };
        let (began, all) = (Instant::now(), CONNECTIONS * REQUESTS);
        let served: u32 = join_all((0..CONNECTIONS).map(caller)).await.into_iter().sum();
        assert!(100 * served >= 99 * all, "{} served only {served} of {all} requests", self.name);
        began.elapsed()
    }

    /// Its path and body.
    fn plain_request(&self, domain: &str, customer: u32, cost: u32) -> (&'static str, String) {
        let values = format!(r#"{{"tenant":"c{customer}"}}"#);
        if self.is_limitador() {
            ("/check_and_report", format!(r#"{{"namespace":"{domain}","values":{values},"delta":{cost}}}"#))
        } else {
            ("/v1/check", format!(r#"{{"domain":"{domain}","attributes":{values},"cost":{cost}}}"#))
        }
    }

    /// `None` unless it is admitted, remembered and settled, as far as the case asks for that.
    async fn request(&self, stream: &mut TcpStream, case: Case) -> Option<()> {
        // Only every second customer is registered, and so has credit.
        let step = if matches!(case, Case::Credit | Case::CreditSettled) { 2 } else { 1 };
        let customer = || rand::random_range(0..CUSTOMERS / step) * step;
        let plain = || self.plain_request(case.domain(), customer(), 1);
        let with_id =
            |more: &str| format!(r#"{{"id":"{:x}",{more}{}"#, rand::random::<u128>(), &plain().1[1..]);
        let with_costs = || with_id(r#""costs":{"tokens":100},"#);
        match case {
            Case::Plan | Case::Credit if !self.is_limitador() => {
                post(stream, "/v1/check", &with_costs()).await?.contains(REMEMBERED).then_some(())
            }
            Case::Settled | Case::CreditSettled => {
                let answer = post(stream, "/v1/check", &with_costs()).await?;
                let body =
                    format!(r#"{{"receipt":"{}","costs":{{"tokens":60}}}}"#, field(&answer, "receipt")?);
                post(stream, "/v1/settle", &body).await?.contains(r#""settled":true"#).then_some(())
            }
            Case::Batched => {
                let checks = Vec::from_iter((0..BATCH).map(|_| with_costs())).join(",");
                let answers = post(stream, "/v1/checks", &format!(r#"{{"checks":[{checks}]}}"#)).await?;
                (answers.matches(REMEMBERED).count() == BATCH as usize).then_some(())
            }
            Case::WithId => post(stream, "/v1/acquire?receipt=named_costs", &with_id(""))
                .await?
                .contains(REMEMBERED)
                .then_some(()),
            Case::Permits => {
                let answer = post(stream, "/v1/acquire?receipt=named_costs", &with_id("")).await?;
                let lease = field(&answer, "lease").filter(|lease| !lease.is_empty())?;
                post(stream, "/v1/release", &format!(r#"{{"lease":"{lease}"}}"#)).await.map(drop)
            }
            Case::ForwardAuth => {
                let request = format!(
                    "GET /v1/forward-auth HTTP/1.1\r\nhost: localhost\r\nx-tenant: c{}\r\n\r\n",
                    customer()
                );
                exchange(stream, &request).await?.contains("x-ratelimit-remaining").then_some(())
            }
            _ => {
                let (path, body) = plain();
                post(stream, path, &body).await.map(drop)
            }
        }
    }
}

fn number(value: &Value) -> f64 {
    value.as_f64().expect("the report has this number")
}

/// The first text with this name in an answer. It must have no escapes.
fn field<'a>(answer: &'a str, name: &str) -> Option<&'a str> {
    Some(answer.split_once(&format!(r#""{name}":""#))?.1.split_once('"')?.0)
}

async fn post(stream: &mut TcpStream, path: &str, body: &str) -> Option<String> {
    let request = format!(
        "POST {path} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    exchange(stream, &request).await
}

/// The answer with its head, if its status is 200. A full client would take as much CPU as the daemon.
async fn exchange(stream: &mut TcpStream, request: &str) -> Option<String> {
    stream.write_all(request.as_bytes()).await.expect("it takes requests");
    let is_whole = |answer: &[u8]| {
        let (head, body) = str::from_utf8(answer).ok()?.split_once("\r\n\r\n")?;
        let length = head.split_once("content-length: ")?.1.lines().next()?;
        Some(length.parse() == Ok(body.len()))
    };
    let mut answer = Vec::with_capacity(16 * 1_024);
    while is_whole(&answer) != Some(true) {
        assert!(stream.read_buf(&mut answer).await.expect("it answers") > 0, "it has hung up");
    }
    String::from_utf8(answer).ok().filter(|answer| answer.starts_with("HTTP/1.1 200 "))
}
