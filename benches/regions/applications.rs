//! Decisions as applications ask for them: over HTTP, with an id, a plan, usage and a settlement.
//!
//! All sites run throughout, and take turns at each case.

use crate::cluster::Regions;
use crate::median;
use crate::support::daemon::{Daemon, Settings, binary, quorate};
use crate::support::redis::Redis;
use futures::future::join_all;
use std::ffi::OsString;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const POLICIES: &str = "
x-all: &all { match: [{ key: c }], mode: strict, on_store_failure: deny }
policies:
  - { <<: *all, name: plain, domain: plain, limit: { rate: 100000/s } }
  - { <<: *all, name: rate, domain: sold, customer_key: c, limit: { rate: 100000/s }, plans: { pro: { rate: 200000/s } } }
  - { <<: *all, name: month, domain: sold, customer_key: c, cost: tokens, limit: { quota: 4000000000, per: month },
      plans: { pro: { quota: 9000000000 } }, usage: { keep: 40d } }
";
const MORE: &str = "caller_limits: { new_buckets_per_second: 1000000 }\n";
const CUSTOMERS: u32 = 5_000;
const CONNECTIONS: u32 = 64;
/// Of each connection, in a round.
const REQUESTS: u32 = 250;
/// After one that makes the buckets.
const ROUNDS: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Case {
    OneLimit,
    WithId,
    Plan,
    Settled,
}

const CASES: [(Case, &str); 4] = [
    (Case::OneLimit, "one limit"),
    (Case::WithId, "one limit and an id"),
    (Case::Plan, "a plan with usage, an id and costs"),
    (Case::Settled, "the same, and its settlement"),
];

enum Site {
    Alone(Box<(Daemon, Redis)>),
    Three(Box<Regions>),
}

pub async fn compare() {
    let mut sites = vec![
        ("one region", Site::alone(binary()).await),
        ("three regions", Site::Three(Box::new(Regions::with_policies(POLICIES.into(), MORE).await))),
    ];
    if let Some(released) = std::env::var_os("RELEASED_BINARY") {
        sites.push(("one region, released", Site::alone(released).await));
    }
    join_all(sites.iter().map(|(_, site)| site.import_customers())).await;
    println!("| case | site | requests/s | CPU, daemons + Redis |\n| --- | --- | --- | --- |");
    for (case, name) in CASES {
        let mut rounds = vec![Vec::new(); sites.len()];
        for turn in (0..sites.len()).cycle().take((1 + ROUNDS) * sites.len()) {
            rounds[turn].push(sites[turn].1.measure(case).await);
        }
        for ((site, _), rounds) in sites.iter().zip(rounds) {
            let [rate, daemons, redis] =
                [0, 1, 2].map(|at| median(rounds[1..].iter().map(|round| round[at])));
            println!("| {name} | {site} | {rate:.0} | {daemons:.0} + {redis:.0} µs |");
        }
    }
}

impl Site {
    async fn alone(binary: OsString) -> Self {
        let (redis, env) =
            (Redis::start_as(&["--hz", "100"]).await, vec![("QUORATE_LOG".into(), "info".into())]);
        let mut daemon =
            Daemon::down(Settings { more: MORE.into(), env, ..Settings::alone(&redis.url(), POLICIES) });
        daemon.binary = binary;
        daemon.spawn();
        daemon.ready().await;
        Self::Alone(Box::new((daemon, redis)))
    }

    fn home(&self) -> &Daemon {
        match self {
            Self::Alone(site) => &site.0,
            Self::Three(regions) => regions.home(),
        }
    }

    /// Of its daemons, and of its Redis servers.
    fn cpu(&self) -> [Duration; 2] {
        match self {
            Self::Alone(site) => [site.0.cpu(), site.1.cpu()],
            Self::Three(regions) => {
                let cluster = regions.cluster();
                [cluster.daemons.iter().map(Daemon::cpu).sum(), cluster.redis.iter().map(Redis::cpu).sum()]
            }
        }
    }

    /// Every second customer has a plan and a month of its own.
    async fn import_customers(&self) {
        let mut csv = String::from("name,plan,anchor\n");
        csv.extend((0..CUSTOMERS).step_by(2).map(|n| format!("c{n},pro,2026-01-{:02}\n", n % 28 + 1)));
        let folder = tempfile::tempdir().expect("a temporary folder");
        let (file, admin) = (folder.path().join("customers.csv"), self.home().admin().url());
        std::fs::write(&file, csv).expect("the folder is writable");
        let output = quorate(&["customers", "import", &file.to_string_lossy(), "--admin", &admin]).await;
        assert!(output.status.success(), "{output:?}");
    }

    /// Returns the requests a second, and the microseconds of [`Self::cpu`] for each.
    async fn measure(&self, case: Case) -> [f64; 3] {
        let caller = async |_| {
            let mut stream =
                TcpStream::connect(self.home().http_address()).await.expect("the daemon listens");
            let mut served = 0;
            for _ in 0..REQUESTS {
                served += u32::from(request(&mut stream, case).await.is_some());
            }
            served
        };
        let (before, began, all) = (self.cpu(), Instant::now(), f64::from(CONNECTIONS * REQUESTS));
        let served: u32 = join_all((0..CONNECTIONS).map(caller)).await.into_iter().sum();
        assert!(f64::from(served) >= 0.99 * all, "only {served} of {all} requests were served");
        let (after, took) = (self.cpu(), began.elapsed());
        let each = |at: usize| after[at].saturating_sub(before[at]).as_secs_f64() * 1e6 / all;
        [all / took.as_secs_f64(), each(0), each(1)]
    }
}

/// `None` unless it is admitted, remembered and settled, as far as the case asks for that.
async fn request(stream: &mut TcpStream, case: Case) -> Option<()> {
    let (customer, id) = (rand::random_range(0..CUSTOMERS), rand::random::<u128>());
    let rest = match case {
        Case::OneLimit => r#""domain":"plain""#.to_owned(),
        Case::WithId => format!(r#""domain":"plain","id":"{id:x}""#),
        Case::Plan | Case::Settled => format!(r#""domain":"sold","id":"{id:x}","costs":{{"tokens":100}}"#),
    };
    let answer = post(stream, "check", &format!(r#"{{"attributes":{{"c":"c{customer}"}},{rest}}}"#)).await?;
    if case == Case::OneLimit {
        return answer.contains(r#""policy":"plain""#).then_some(());
    }
    let (receipt, _) = answer.split_once(r#""receipt":""#)?.1.split_once('"')?;
    if case != Case::Settled {
        return Some(());
    }
    let answer =
        post(stream, "settle", &format!(r#"{{"receipt":"{receipt}","costs":{{"tokens":60}}}}"#)).await?;
    answer.contains(r#""settled":true"#).then_some(())
}

/// The answer, if its status is 200. A full client would take as much CPU as the daemon.
async fn post(stream: &mut TcpStream, endpoint: &str, body: &str) -> Option<String> {
    let request = format!(
        "POST /v1/{endpoint} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).await.expect("it takes requests");
    let mut answer = Vec::with_capacity(2_048);
    // All answers are JSON objects, and small.
    while answer.last() != Some(&b'}') {
        assert!(stream.read_buf(&mut answer).await.expect("it answers") > 0, "it has hung up");
    }
    String::from_utf8(answer).ok().filter(|answer| answer.starts_with("HTTP/1.1 200 "))
}
