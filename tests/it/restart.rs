//! Rolling restarts under load, returning leases at shutdown, and refusing a region's second daemon.

use crate::support::client::{Api, Grpc, check_body, descriptor, rls_request};
use crate::support::cluster::{Cluster, Plan, REGIONS};
use crate::support::daemon::{Daemon, Settings};
use crate::support::load::{Event, History, LoadSpec, Steady};
use crate::support::meter::Bound;
use crate::support::redis::Redis;
use crate::support::{HANG, eventually, free_address, hold};
use envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_response::Code;
use futures::future::join_all;
use rustix::process::Signal;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const POLICIES: &str = "
policies:
  - { name: strict, domain: strict, match: [ { key: tenant } ], limit: { rate: 200/s, burst: 200 }, mode: strict, reserve: 20% }
  - { name: split, domain: split, match: [ { key: tenant } ], limit: { rate: 90/s, burst: 90 }, mode: split }
";
/// Requests a second of either policy, all regions together.
const RATE: u64 = 90;
/// `drain_wait` of every region.
const DRAIN_WAIT: Duration = Duration::from_secs(5);

/// Sends each policy's requests to the ready regions, like a load balancer that polls `/readyz`.
async fn balance(admins: Vec<Api>, loads: Arc<[Steady; 2]>) {
    loop {
        let looks = admins
            .iter()
            .map(|admin| async { admin.get("/readyz").await.is_ok_and(|answer| answer.status == 200) });
        let ready = join_all(looks).await;
        let many = u64::try_from(ready.iter().filter(|ready| **ready).count()).unwrap().max(1);
        for load in loads.iter() {
            for (region, ready) in ready.iter().enumerate() {
                load.set(region, if *ready { RATE / many } else { 0 });
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// One restart of a region.
struct Restart {
    region: usize,
    /// When the daemon was told to stop.
    told: Instant,
    /// When the daemon had exited and no more requests went to it.
    down: Instant,
}

impl Restart {
    /// `drain_wait` assumes that the load balancer polls at least twice during it. On a busy machine this one
    /// may be slower and send to a daemon that has exited.
    fn excuses(&self, event: &Event) -> bool {
        let too_late = self.told + DRAIN_WAIT / 2..self.down;
        event.region == self.region && event.status == 0 && too_late.contains(&event.sent)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn regions_restart_one_by_one_and_every_request_is_answered() {
    let plan = Plan {
        policies: POLICIES.to_owned(),
        rtt: Duration::from_millis(80),
        env: Plan::patient(),
        ..Plan::default()
    };
    let mut cluster = Cluster::start_with(plan, &format!("drain_wait: {}s\n", DRAIN_WAIT.as_secs())).await;
    let history = History::default();
    let loads = Arc::new(["strict", "split"].map(|name| {
        Steady::start(
            &LoadSpec::new(name, name, &[("tenant", "7")]),
            &cluster.apis(),
            &[RATE / 3; 3],
            &history,
        )
    }));
    let admins = cluster.daemons.iter().map(Daemon::admin).collect();
    let balancer = tokio::spawn(balance(admins, Arc::clone(&loads)));
    let mut restarts = Vec::new();
    let busy = |from: Instant| {
        let history = history.clone();
        async move {
            let (now, least) = (Instant::now(), 100);
            let admitted = history.count("strict", None, 200, from, now);
            hold(admitted >= least, || format!("{admitted}; by second:\n{}", history.by_second("strict")))
        }
    };
    for region in 0..REGIONS.len() {
        let from = Instant::now();
        eventually("the load goes on", Duration::from_secs(60), || busy(from)).await;
        let daemon = &mut cluster.daemons[region];
        let (admin, grpc, told) = (daemon.admin(), daemon.grpc_url(), Instant::now());
        let stopping = async {
            // The daemon reports that it is draining, and keeps serving.
            eventually("it is not ready", DRAIN_WAIT, || async {
                let answer = admin.get("/readyz").await?;
                hold(answer.status == 503 && answer.text.contains("shutting down"), || answer.text)
            })
            .await;
            let late = async {
                let mut late = Grpc::try_connect(&grpc).await?;
                let request = rls_request("split", vec![descriptor(&[("tenant", "8")])]);
                late.ask(request).await.map_err(|status| status.to_string())
            };
            let answer = late.await;
            let in_time = told.elapsed() < DRAIN_WAIT;
            assert!(answer.is_ok() || !in_time, "a connection that comes late is served: {answer:?}");
        };
        let (status, ()) = tokio::join!(daemon.stop(), stopping);
        assert!(status.success(), "{status}");
        eventually("the load balancer has seen it", Duration::from_secs(30), || async {
            hold(loads.iter().all(|load| load.rate(region) == 0), || "it sends requests there".to_owned())
        })
        .await;
        restarts.push(Restart { region, told, down: Instant::now() });
        daemon.spawn();
        daemon.ready().await;
        cluster.agreed_leader(Duration::from_secs(60), &[0, 1, 2]).await;
    }
    let from = Instant::now();
    eventually("the load goes on", Duration::from_secs(60), || busy(from)).await;
    balancer.abort();
    let _ = balancer.await;
    (0..REGIONS.len()).for_each(|region| loads.iter().for_each(|load| load.set(region, 0)));
    // Requests in flight are answered.
    tokio::time::sleep(Duration::from_secs(1)).await;
    for name in ["strict", "split"] {
        println!("{name}: {:?}", history.statuses(name));
        let lost = |e: &Event| {
            let answered = matches!(e.status, 200 | 429) || restarts.iter().any(|restart| restart.excuses(e));
            e.name == name && !answered
        };
        let lost: Vec<Event> = history.events().into_iter().filter(lost).collect();
        assert!(lost.is_empty(), "{name}: {:?}\n{lost:#?}", history.statuses(name));
    }
    Bound::per_second(200, 200).must_hold(&history.admitted("strict"));
    Bound::per_second(90, 90).must_hold(&history.admitted("split"));
}

async fn ends(daemon: &mut Daemon, why: &str) {
    daemon.spawn();
    let ended = daemon.ended(Duration::from_secs(30)).await;
    assert_eq!(ended.code(), Some(2), "{}", daemon.log());
    assert!(daemon.log().contains(why), "{}", daemon.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_second_daemon_for_a_region_is_refused() {
    let plan = Plan { policies: POLICIES.to_owned(), rtt: Duration::from_millis(20), ..Plan::default() };
    let cluster = Cluster::start(plan).await;
    let redis = Redis::start().await;
    let known = cluster.daemons.iter().zip(REGIONS).map(|(d, name)| (name.to_owned(), d.peer_url()));
    let peer = free_address();
    let mut second = Daemon::down(Settings {
        region: REGIONS[0].to_owned(),
        regions: known
            .map(
                |(name, url)| if name == REGIONS[0] { (name, format!("http://{peer}")) } else { (name, url) },
            )
            .collect(),
        peer,
        ..Settings::alone(&redis.url(), POLICIES)
    });
    // With its own data folder, it is refused because the peers know the first daemon.
    ends(&mut second, "give it `role: replica`").await;
    // With the same data folder, it is refused because the first daemon has the log open.
    std::fs::remove_dir_all(second.data_dir()).expect("its folder goes");
    std::os::unix::fs::symlink(cluster.daemons[0].data_dir(), second.data_dir()).expect("a link");
    ends(&mut second, "stop any other process that uses it (a region has one member)").await;
    let answer = cluster.daemons[0].api().check("split", &[("tenant", "7")], 1).await;
    assert_eq!(answer.status, 200, "the first one has not noticed: {}", answer.text);
}

/// A slow rate and no reserve, so an unreturned lease is lost for the day. The maximum `wait` prevents false
/// denials on a busy machine.
const SLOW: &str = "
policies:
  - name: slow
    domain: slow
    match: [ { key: tenant } ]
    limit: { rate: 10/d, burst: 100 }
    mode: strict
    reserve: 0%
    wait: 5s
";
/// Returning this many leases takes eight store calls and one proposal.
const TENANTS: usize = 500;
/// Requests at once.
const LANES: usize = 64;

/// Asks once for each of these tenants; returns those that were admitted.
async fn each(daemon: &Daemon, tenants: &[usize], cost: u32) -> Vec<usize> {
    let url = daemon.grpc_url();
    let connections = join_all((0..4).map(|_| Grpc::connect(&url))).await;
    let lanes = (0..LANES).map(|lane| {
        let mut grpc = connections[lane % connections.len()].clone();
        async move {
            let mut admitted = Vec::new();
            for tenant in tenants.iter().skip(lane).step_by(LANES) {
                let mut request = rls_request("slow", vec![descriptor(&[("tenant", &tenant.to_string())])]);
                request.hits_addend = cost;
                let answer = grpc.ask(request).await;
                if answer.is_ok_and(|answer| answer.overall_code() == Code::Ok) {
                    admitted.push(*tenant);
                }
            }
            admitted
        }
    });
    join_all(lanes).await.concat()
}

/// Asks until each of these tenants was admitted once.
async fn once_each(daemon: &Daemon, tenants: &[usize], cost: u32) {
    let left = RefCell::new(tenants.to_vec());
    eventually(&format!("each tenant has {cost}"), HANG, || async {
        let mut denied = left.take();
        let admitted: BTreeSet<usize> = each(daemon, &denied, cost).await.into_iter().collect();
        denied.retain(|tenant| !admitted.contains(tenant));
        let outcome = hold(denied.is_empty(), || format!("{} of {} do not", denied.len(), tenants.len()));
        left.replace(denied);
        outcome
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_daemon_returns_all_its_leases() {
    let redis = Redis::start().await;
    // Buckets that fall idle before the stop keep their leases, which must outlast the restart.
    let more = "drain_within: 5m\nliveness: 60s\n".to_owned();
    let mut daemon = Daemon::start(Settings { more, ..Settings::alone(&redis.url(), SLOW) }).await;
    let tenants: Vec<usize> = (0..TENANTS).collect();
    once_each(&daemon, &tenants, 1).await;
    daemon.signal(Signal::TERM);
    let status = daemon.ended(HANG).await;
    assert!(status.success(), "{status}");
    let log = daemon.log();
    assert!(log.contains("gave leases back"), "{log}");
    daemon.spawn();
    daemon.ready().await;
    // Each tenant spent one token, and exactly the rest is available.
    once_each(&daemon, &tenants, 99).await;
    let over = each(&daemon, &tenants, 1).await;
    assert!(over.is_empty(), "{} of {TENANTS} had more than there is", over.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_drain_that_times_out_reports_unreturned_leases() {
    let redis = Redis::start().await;
    let more = "drain_within: 0s\n".to_owned();
    let mut daemon = Daemon::start(Settings { more, ..Settings::alone(&redis.url(), SLOW) }).await;
    once_each(&daemon, &Vec::from_iter(0..20), 1).await;
    // Otherwise the drain may be done before the timer's next tick.
    redis.freeze();
    daemon.signal(Signal::TERM);
    let status = daemon.ended(Duration::from_secs(20)).await;
    assert!(status.success(), "{status}");
    let log = daemon.log();
    assert!(log.contains("not all leases were given back") && !log.contains("gave leases back"), "{log}");
    let after_ms = log.split("kept=20 after_ms=").nth(1).and_then(|rest| rest.lines().next()?.parse().ok());
    assert!(after_ms.is_some_and(|ms: u64| ms < 2_000), "`drain_within` ends it before a stall would: {log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_second_signal_stops_the_daemon_at_once() {
    let redis = Redis::start().await;
    let more = "drain_wait: 60s\n".to_owned();
    let mut daemon = Daemon::start(Settings { more, ..Settings::alone(&redis.url(), SLOW) }).await;
    daemon.signal(Signal::TERM);
    eventually("it drains", Duration::from_secs(10), || async {
        let answer = daemon.admin().get("/readyz").await?;
        hold(answer.status == 503, || answer.text)
    })
    .await;
    daemon.signal(Signal::TERM);
    let status = daemon.ended(Duration::from_secs(10)).await;
    assert_eq!(status.code(), Some(2), "{status}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_request_that_comes_before_its_restarted_region_has_joined_waits_for_its_lease() {
    let policies = "policies: [{ name: p, domain: api, match: [{ key: tenant }], limit: { rate: 100/s },
        mode: strict, reserve: 0%, wait: 5s }]";
    let (rtt, env) = (Duration::from_millis(300), Plan::patient());
    let mut cluster = Cluster::start(Plan { policies: policies.into(), rtt, env, ..Plan::default() }).await;
    let leader = cluster.agreed_leader(Duration::from_secs(30), &[0, 1, 2]).await;
    let daemon = &mut cluster.daemons[(leader + 1) % 3];
    assert!(daemon.stop().await.success());
    daemon.spawn();
    let (api, mut calls) = (daemon.api(), JoinSet::new());
    let callers = async {
        for tenant in 0.. {
            let (api, body) = (api.clone(), check_body("api", &[("tenant", &tenant.to_string())], 1));
            calls.spawn(async move { api.post("/v1/check", &body).await });
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        () = daemon.ready() => {}
        () = callers => {}
    }
    let answers: Vec<_> = calls.join_all().await.into_iter().flatten().collect();
    assert!(answers.iter().any(|answer| answer.status == 200), "{answers:?}");
    let denied: Vec<_> =
        answers.iter().filter(|answer| answer.status == 429).map(|answer| &answer.text).collect();
    assert!(denied.is_empty(), "{denied:?}");
}
