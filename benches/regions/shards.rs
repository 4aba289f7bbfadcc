//! What a plan costs on one Redis and on the masters of a Cluster, beside the last release.
//!
//! A few cores cannot show the throughput of many masters, so each one's CPU is counted. Sites take turns.

use crate::median;
use crate::setup::{import_subscribers, quiet};
use crate::support::daemon::{Daemon, Settings, binary, released_binary};
use crate::support::masters::Masters;
use crate::support::redis::Redis;
use std::ffi::OsString;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread::sleep;
use std::time::{Duration, Instant};

const POLICIES: &str = "
x-sold: &sold { domain: sold, match: [{ key: tenant }], customer_key: tenant, mode: strict, on_store_failure: deny }
policies:
  - { <<: *sold, name: rate, limit: { rate: 100000/s }, plans: { pro: { rate: 200000/s } } }
  - { <<: *sold, name: month, cost: tokens, limit: { quota: 4000000000, per: month },
      plans: { pro: { quota: 9000000000 } }, usage: { keep: 40d } }
";
const MASTERS: [usize; 3] = [1, 3, 6];
const CUSTOMERS: u32 = 5_000;
const CALLERS: usize = 768;
/// How many requests are sent one at a time.
const SINGLE_REQUESTS: usize = 41;
const ROUNDS: usize = 5;
/// All callers are under way after this time, and are then measured for `ROUND`.
const RAMP: Duration = Duration::from_millis(500);
const ROUND: Duration = Duration::from_millis(2_500);

/// Numbers the requests, which gives each its id and its customer.
static NEXT_REQUEST: AtomicU64 = AtomicU64::new(0);

struct Site {
    build: &'static str,
    daemon: Daemon,
    servers: Vec<Redis>,
}

pub async fn compare() {
    let mut sites = Vec::new();
    for masters in MASTERS {
        sites.push(Site::start("this build", binary(), masters).await);
        sites.push(Site::start("released", released_binary(), masters).await);
    }
    let mut scripts = Vec::new();
    for site in &sites {
        site.warm_up();
        scripts.push(site.scripts_per_request().await);
    }
    let rounds: Vec<Vec<[f64; 3]>> = (0..ROUNDS).map(|_| sites.iter().map(Site::measure).collect()).collect();
    println!(
        "| masters | build | scripts a request, one at a time | requests/s | each master's CPU | against one Redis | the daemon's CPU | against one Redis |\n{}|",
        "| --- ".repeat(8)
    );
    for (at, site) in sites.iter().enumerate() {
        let [rate, redis, daemon] =
            [0, 1, 2].map(|figure| median(rounds.iter().map(|round| round[at][figure])));
        let [of_redis, of_daemon] =
            [1, 2].map(|figure| median(rounds.iter().map(|round| round[at][figure] / round[at % 2][figure])));
        println!(
            "| {} | {} | {} | {rate:.0} | {redis:.1} µs | {of_redis:.2} | {daemon:.0} µs | {of_daemon:.2} |",
            site.servers.len(),
            site.build,
            scripts[at]
        );
    }
    let [redis, daemon] =
        [1, 2].map(|figure| median(rounds.iter().map(|round| round[0][figure] / round[1][figure])));
    println!(
        "\nOn one Redis, this build takes {redis:.2} times the release's CPU in Redis, and {daemon:.2} in the daemon."
    );
}

impl Site {
    async fn start(build: &'static str, binary: OsString, masters: usize) -> Self {
        let (url, servers) = if masters == 1 {
            let redis = Redis::start_as(&["--hz", "100"]).await;
            (redis.url(), vec![redis])
        } else {
            let masters = Masters::start(masters).await;
            (masters.url(), masters.0)
        };
        let mut daemon = Daemon::down(Settings { env: quiet(), ..Settings::alone(&url, POLICIES) });
        daemon.binary = binary;
        daemon.spawn();
        daemon.ready().await;
        import_subscribers(&daemon, CUSTOMERS).await;
        Self { build, daemon, servers }
    }

    /// Makes the buckets and their leases.
    fn warm_up(&self) {
        self.under_load(|served| {
            while served.load(Relaxed) < 2 * u64::from(CUSTOMERS) {
                sleep(RAMP);
            }
        });
    }

    /// The median, because the daemon also reads buckets in the background.
    async fn scripts_per_request(&self) -> f64 {
        let scripts = async || -> f64 {
            // The last steps of a request may follow its answer.
            tokio::time::sleep(Duration::from_millis(20)).await;
            let text = self.daemon.admin().get("/metrics").await.expect("metrics").text;
            let is_count = |line: &&str| {
                line.starts_with("quorate_store_call_seconds_count") && line.contains("\"take\"")
            };
            text.lines()
                .find(is_count)
                .and_then(|line| line.rsplit(' ').next()?.parse().ok())
                .expect("a count")
        };
        let (mut before, mut caller) = (scripts().await, Caller::connect(self.daemon.http_address()));
        let mut counts = Vec::new();
        for _ in 0..SINGLE_REQUESTS {
            assert!(caller.ask(), "{}: a request is refused", self.build);
            let after = scripts().await;
            counts.push(after - std::mem::replace(&mut before, after));
        }
        median(counts)
    }

    /// Returns the requests a second, and for each the microseconds of a master's and of the daemon's CPU.
    fn measure(&self) -> [f64; 3] {
        self.under_load(|served| {
            let read = || {
                let servers: Duration = self.servers.iter().map(Redis::cpu).sum();
                let each = servers.as_secs_f64() / self.servers.len() as f64;
                [served.load(Relaxed) as f64, each, self.daemon.cpu().as_secs_f64()]
            };
            sleep(RAMP);
            let (began, before) = (Instant::now(), read());
            sleep(ROUND);
            let after = read();
            let [requests, redis, daemon] = [0, 1, 2].map(|at| after[at] - before[at]);
            [requests / began.elapsed().as_secs_f64(), redis * 1e6 / requests, daemon * 1e6 / requests]
        })
    }

    /// Each caller is a thread, whose time goes to the kernel. So an unoptimised build gives the same load.
    fn under_load<T>(&self, observe: impl FnOnce(&AtomicU64) -> T) -> T {
        let (served, refused, stops) = (AtomicU64::new(0), AtomicU64::new(0), AtomicBool::new(false));
        let callers: Vec<_> = (0..CALLERS).map(|_| Caller::connect(self.daemon.http_address())).collect();
        let observed = std::thread::scope(|threads| {
            for mut caller in callers {
                let (served, refused, stops) = (&served, &refused, &stops);
                threads.spawn(move || {
                    while !stops.load(Relaxed) {
                        if caller.ask() { served } else { refused }.fetch_add(1, Relaxed);
                    }
                });
            }
            let observed = observe(&served);
            stops.store(true, Relaxed);
            observed
        });
        let (served, refused) = (served.into_inner(), refused.into_inner());
        assert!(100 * refused <= served, "{} served {served} requests, and refused {refused}", self.build);
        observed
    }
}

struct Caller {
    stream: TcpStream,
    answer: Vec<u8>,
}

impl Caller {
    fn connect(address: SocketAddr) -> Self {
        Self { stream: TcpStream::connect(address).expect("it listens"), answer: vec![0; 8_192] }
    }

    /// Returns whether the next customer's request is admitted.
    fn ask(&mut self) -> bool {
        let number = NEXT_REQUEST.fetch_add(1, Relaxed);
        let body = format!(
            r#"{{"id":"request-{number}","domain":"sold","attributes":{{"tenant":"c{}"}},"costs":{{"tokens":100}}}}"#,
            number % u64::from(CUSTOMERS)
        );
        let request = format!(
            "POST /v1/check HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        self.stream.write_all(request.as_bytes()).expect("it takes requests");
        // An answer is one JSON object, and no header has a brace.
        let mut length = 0;
        while length == 0 || self.answer[length - 1] != b'}' {
            let read = self.stream.read(&mut self.answer[length..]).expect("it answers");
            assert!(read > 0, "it has hung up");
            length += read;
        }
        self.answer.starts_with(b"HTTP/1.1 200 ")
    }
}
