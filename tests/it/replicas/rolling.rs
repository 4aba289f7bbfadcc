//! Every daemon is replaced under load, behind a real Envoy with the settings of deploy/envoy.yaml.
//!
//! `ROLLING_SCALE` multiplies the limit and the load, and `ROLLING_ROUNDS` repeats the replacements.

use super::fixture::{DEADLINE, metric, replica_of};
use crate::stores::Shards;
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, Settings};
use crate::support::envoy::Envoy;
use crate::support::load::{Event, History, LoadSpec, Steady, admits};
use crate::support::meter::Bound;
use crate::support::patience::{hang_or, patient_or};
use crate::support::redis::Redis;
use crate::support::sentinel::Watched;
use crate::support::tools::yaml;
use crate::support::{eventually, hold};
use futures::future::join_all;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, Instant};

/// Requests are normally at most some 35 ms apart.
const STALL: Duration = Duration::from_millis(150);
const DRAIN: &str = "drain_wait: 1s\n";

fn factor(variable: &str) -> u32 {
    std::env::var(variable).map_or(1, |text| text.parse().expect(variable))
}

/// Multiplies the limit and the load. The load does not wait for answers, so in a short test it stays within
/// what a debug build can answer on a slow machine.
fn scale() -> u32 {
    patient_or(1, 5) * factor("ROLLING_SCALE")
}

/// The limit, in requests per second. The burst is twice that.
fn limit() -> u32 {
    18 * scale()
}

/// The reserves are 2% of the rate, so nearly every admitted request needs a lease.
fn policies() -> String {
    let limit = format!("{{ rate: {}/s, burst: {} }}", limit(), 2 * limit());
    format!(
        "policies: [{{ name: all, domain: api, match: [{{ key: tenant }}], limit: {limit}, mode: strict }}]"
    )
}

struct Region {
    /// The member and two replicas. Envoy reaches the last one over a Unix socket.
    daemons: [Daemon; 3],
    envoy: Envoy,
    _sockets: tempfile::TempDir,
}

impl Region {
    async fn around(member: Daemon) -> Self {
        let sockets = tempfile::tempdir().expect("a folder");
        let socket = sockets.path().join("grpc");
        let mut sidecar = member.replica_settings();
        sidecar.env.push(("QUORATE_LISTEN__GRPC".into(), format!("unix:{}", socket.display())));
        sidecar.more.push_str("workers: 1\n");
        let (replica, sidecar) = tokio::join!(replica_of(&member), Daemon::start(sidecar));
        let tcp = |d: &Daemon| json!({ "socket_address": { "address": "127.0.0.1", "port_value": d.grpc_address().port() } });
        let addresses = [tcp(&member), tcp(&replica), json!({ "pipe": { "path": socket } })];
        let envoy = Envoy::start_with(member.grpc_address(), |config| for_replicas(&config, addresses)).await;
        Self { daemons: [member, replica, sidecar], envoy, _sockets: sockets }
    }
}

/// A request without a decision gets a 500.
fn for_replicas(config: &str, addresses: [Value; 3]) -> String {
    let mut config = yaml(config);
    let manager = &mut config["static_resources"]["listeners"][0]["filter_chains"][0]["filters"][0];
    let mut filters = manager["typed_config"]["http_filters"].as_array_mut().expect("a list").iter_mut();
    let filter = filters.find(|filter| filter["name"] == "envoy.filters.http.ratelimit").expect("the filter");
    let filter = &mut filter["typed_config"];
    (filter["failure_mode_deny"], filter["timeout"]) = (true.into(), patient_or("25s", "8s").into());
    for cluster in config["static_resources"]["clusters"].as_array_mut().expect("a list") {
        cluster["connect_timeout"] = patient_or("25s", "1s").into();
    }
    let cluster = &mut config["static_resources"]["clusters"][1];
    let endpoints = addresses.map(|address| json!({ "endpoint": { "address": address } }));
    cluster["load_assignment"]["endpoints"][0]["lb_endpoints"] = json!(endpoints);
    config.to_string()
}

/// One tenant asks for two thirds of the limit, and another for five thirds. Each request must get a decision
/// within the bound. Returns the history, and when the replacements began and ended.
async fn replace_every_daemon(regions: &mut [Region], shares: &[u64]) -> (History, Range<Instant>) {
    let apis: Vec<_> = regions.iter().map(|region| region.envoy.api()).collect();
    let history = History::default();
    let loads = [("within", 2), ("above", 5)].map(|(name, rate)| {
        let rates: Vec<u64> = shares.iter().map(|share| share * rate * u64::from(scale())).collect();
        Steady::start(&LoadSpec::new(name, "api", &[]), &apis, &rates, &history)
    });
    admits(&history, "above", 0, (60.., Duration::from_secs(5)), hang_or(DEADLINE)).await;
    let began = Instant::now();
    for is_killed in (0..factor("ROLLING_ROUNDS")).flat_map(|_| [false, true]) {
        for region in regions.iter_mut() {
            for daemon in &mut region.daemons {
                if is_killed {
                    daemon.kill();
                } else {
                    assert!(daemon.stop().await.success());
                }
                daemon.spawn();
                daemon.ready().await;
                serves_envoy(daemon).await;
            }
        }
    }
    let ended = Instant::now();
    drop(loads);

    let events = events_since(&history, began);
    let undecided: Vec<_> = events.iter().filter(|event| ![200, 429].contains(&event.status)).collect();
    assert!(undecided.is_empty(), "{undecided:?}");
    Bound::per_second(limit(), 2 * limit()).must_hold(&history.admitted("above"));
    for region in regions {
        metric(&region.daemons[0], "quorate_replicas_ready", |count| count == 2.0).await;
    }
    (history, began..ended)
}

fn events_since(history: &History, began: Instant) -> Vec<Event> {
    history.events().into_iter().filter(|event| event.sent >= began).collect()
}

/// Both tenants got nearly all that was theirs, which takes a quiet machine.
fn assert_limit_was_usable((history, Range { start: began, end: ended }): (History, Range<Instant>)) {
    let events = events_since(&history, began);
    let worst = worst_second(&events, began);
    let used = history.count("above", None, 200, began, ended) as f64 * 100.0
        / f64::from(limit())
        / (ended - began).as_secs_f64();
    println!("{} requests; worst second within the limit {worst}%; limit used {used:.1}%", events.len());
    // Only printed: a stall of the machine moves these admissions into the next second.
    let at = |second| began + Duration::from_secs(second);
    let each = (0..(ended - began).as_secs()).map(|s| history.count("above", None, 200, at(s), at(s + 1)));
    println!("admitted above a limit of {}, by second: {:?}", limit(), each.collect::<Vec<_>>());
    assert!(worst >= 95, "{}", history.denials("within"));
    assert!(used >= 90.0);
}

/// The lowest percentage admitted to the tenant within its limit: in all, and by the second of sending.
///
/// The load does not wait for answers, so a gap in it shows that the machine stalled. The backlog then
/// arrives as a spike above the limit, and the seconds around it count only towards the total.
fn worst_second(events: &[Event], began: Instant) -> usize {
    let mut events: Vec<_> = events.iter().filter(|event| event.name == "within").collect();
    events.sort_by_key(|event| event.sent);
    let second = |event: &Event| (event.sent - began).as_secs();
    let stalls = events.windows(2).filter(|pair| pair[1].sent - pair[0].sent > STALL);
    let disturbed: BTreeSet<u64> = stalls.flat_map(|pair| second(pair[0])..=second(pair[1]) + 3).collect();
    println!("seconds around stalls: {disturbed:?}");
    let seconds = events.chunk_by(|a, b| second(a) == second(b));
    let percent =
        |sent: &[&Event]| 100 * sent.iter().filter(|event| event.status == 200).count() / sent.len();
    seconds
        .filter(|sent| !disturbed.contains(&second(sent[0])))
        .map(percent)
        .fold(percent(&events), usize::min)
}

async fn serves_envoy(daemon: &Daemon) {
    eventually("Envoy uses the new daemon", hang_or(DEADLINE), || async {
        let text = daemon.admin().get("/metrics").await?.text;
        let counts = text.lines().filter(|line| line.starts_with("quorate_decisions_total"));
        let decided: u64 = counts.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum();
        hold(decided >= 15, || format!("{decided} decisions"))
    })
    .await;
}

async fn replace_one_region() -> (History, Range<Instant>) {
    let redis = Redis::start().await;
    let member =
        Daemon::start(Settings { more: DRAIN.into(), ..Settings::alone(&redis.url(), &policies()) }).await;
    replace_every_daemon(&mut [Region::around(member).await], &[6]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_region_loses_no_request_while_its_daemons_are_replaced() {
    replace_one_region().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn one_region_admits_its_limit_while_its_daemons_are_replaced() {
    assert_limit_was_usable(replace_one_region().await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn three_regions_on_three_kinds_of_redis_lose_no_request_either() {
    let (watched, shards) = tokio::join!(Watched::start(), Shards::start());
    let stores = [Some(watched.url()), Some(shards.url()), None];
    let plan = Plan { policies: policies(), rtt: Duration::from_millis(40), stores, ..Plan::default() };
    let mut cluster = Cluster::start_with(plan, DRAIN).await;
    let mut regions = join_all(cluster.daemons.drain(..).map(Region::around)).await;
    assert_limit_was_usable(replace_every_daemon(&mut regions, &[3, 2, 1]).await);
}
