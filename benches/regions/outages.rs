//! What callers notice of faults in a region with a replica, a standby and Sentinel.
//!
//! Each region's callers ask its replica, for tenants of their own with a long tail. No tenant nears its
//! limits, so every denial is wrong.

use crate::support::client::{Api, check_body};
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, quorate};
use crate::support::sentinel::Watched;
use crate::support::{eventually, hold};
use quorate::wan::Link;
use rand::{Rng as _, SeedableRng as _};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

const POLICIES: &str = "
policies:
  - { name: rate, domain: api, match: [{ key: tenant }], limit: { rate: 50/s, burst: 100 }, mode: strict }
  - { name: month, domain: api, match: [{ key: tenant }], limit: { quota: 100000, per: month }, mode: strict,
      usage: { keep: 30d } }
";
const RTT: Duration = Duration::from_millis(80);
/// Of each region.
const TENANTS: f64 = 5_000.0;
const PER_SECOND: u32 = 100;
const BEFORE: Duration = Duration::from_secs(20);
const AFTER: Duration = Duration::from_secs(90);
const PARTITION: Duration = Duration::from_secs(40);
/// A caller gives up a little after the default `wait`.
const TIMEOUT: Duration = Duration::from_millis(1_100);

#[derive(Clone, Copy, clap::ValueEnum)]
pub enum Outage {
    MemberLost,
    RedisRestarts,
    Failover,
    Partition,
    Restore,
}

/// Three regions. The faults hit the first.
struct Setup {
    cluster: Cluster,
    watched: Watched,
    replicas: Vec<Daemon>,
    standby: Daemon,
    to_standby: Link,
}

/// The second since the fault in which a request was sent, and its status: 0 without an answer.
type Answer = (u64, u16);

pub async fn measure(outages: &[Outage]) {
    println!(
        "| fault | no decision | wrongly denied | in the other two regions |\n| --- | --- | --- | --- |"
    );
    for &outage in outages {
        let mut setup = Setup::start().await;
        let at = Instant::now() + BEFORE;
        let loads =
            setup.replicas.iter().enumerate().map(|(region, replica)| call(replica.api(), region, at));
        let loads: Vec<_> = loads.map(tokio::spawn).collect();
        sleep_until(at).await;
        setup.inject(outage).await;
        let answers = futures::future::try_join_all(loads).await.expect("no caller panics");
        let (undecided, denied) = (
            count(&answers[0], |status| ![200, 429].contains(&status)),
            count(&answers[0], |status| status == 429),
        );
        let others = count(&answers[1..].concat(), |status| status != 200);
        println!("| {} | {undecided} | {denied} | {others} |", outage.name());
    }
}

/// How many answers have such a status, in how many seconds, and the last of these.
fn count(answers: &[Answer], is_counted: impl Fn(u16) -> bool) -> String {
    let seconds: Vec<u64> =
        answers.iter().filter(|(_, status)| is_counted(*status)).map(|(at, _)| *at).collect();
    let (Some(first), Some(last)) = (seconds.iter().min(), seconds.iter().max()) else { return "0".into() };
    let distinct = seconds.iter().collect::<BTreeSet<_>>().len();
    format!("{} in {distinct} of the seconds {first} to {}", seconds.len(), last + 1)
}

/// Calls from now until [`AFTER`] the fault, whether or not answers come. Returns those since the fault.
async fn call(api: Api, region: usize, fault: Instant) -> Vec<Answer> {
    let (mut random, mut calls) = (rand::rngs::StdRng::seed_from_u64(region as u64), JoinSet::new());
    let mut tick = tokio::time::interval(Duration::from_secs(1) / PER_SECOND);
    while tick.tick().await < fault + AFTER {
        // Zipf's law: the busiest tenant sends a twelfth of all requests.
        let tenant = format!("{region}-{}", TENANTS.powf(random.random()).floor());
        let (api, since) = (api.clone(), Instant::now().checked_duration_since(fault));
        calls.spawn(async move {
            let body = check_body("api", &[("tenant", &tenant)], 1);
            let answer = tokio::time::timeout(TIMEOUT, api.post("/v1/check", &body)).await;
            Some((since?.as_secs(), answer.ok().and_then(Result::ok).map_or(0, |answer| answer.status)))
        });
    }
    calls.join_all().await.into_iter().flatten().collect()
}

async fn succeeds(args: &[&str]) {
    eventually(&args.join(" "), AFTER, || async {
        let output = quorate(args).await;
        if !output.status.success() {
            sleep(Duration::from_secs(1)).await;
        }
        hold(output.status.success(), || format!("{output:?}"))
    })
    .await;
}

impl Setup {
    async fn start() -> Self {
        let (watched, env) = (Watched::start().await, vec![("QUORATE_LOG".to_owned(), "info".to_owned())]);
        let stores = [Some(watched.url()), None, None];
        let cluster =
            Cluster::start(Plan { policies: POLICIES.into(), rtt: RTT, stores, env, ..Plan::default() })
                .await;
        let replicas = cluster.daemons.iter().map(|member| Daemon::start(member.replica_settings()));
        let replicas = futures::future::join_all(replicas).await;
        let settings = cluster.daemons[0].standby_settings();
        let to_standby = Link::start(settings.peer, RTT / 2).await.expect("a link");
        let mut standby = Daemon::down(settings);
        standby.spawn();
        let (url, admin) = (format!("http://{}", to_standby.addr()), cluster.daemons[1].admin().url());
        succeeds(&["region", "add", "ap-south-standby", "--url", &url, "--standby", "--admin", &admin]).await;
        succeeds(&["region", "transfer-leader", "eu-west", "--admin", &admin]).await;
        Self { cluster, watched, replicas, standby, to_standby }
    }

    async fn inject(&mut self, outage: Outage) {
        match outage {
            Outage::MemberLost => self.cluster.daemons[0].kill(),
            Outage::RedisRestarts => {
                self.watched.primary.kill();
                self.watched.primary.up().await;
            }
            Outage::Failover => self.watched.primary.kill(),
            Outage::Partition => {
                self.cluster.cut_off(0);
                self.to_standby.partition();
                sleep(PARTITION).await;
                self.cluster.heal(0);
                self.to_standby.heal();
            }
            Outage::Restore => self.restore().await,
        }
    }

    /// The steps of `docs/operating/recover.md`, without a pause between them.
    async fn restore(&mut self) {
        let (folder, admin) = (tempfile::tempdir().expect("a folder"), self.cluster.daemons[1].admin().url());
        let file = folder.path().join("pool.save").display().to_string();
        succeeds(&["snapshot", "save", &file, "--admin", &admin]).await;
        self.replicas.iter_mut().for_each(Daemon::kill);
        for daemon in self.cluster.daemons.iter_mut().chain([&mut self.standby]) {
            daemon.kill();
            std::fs::remove_dir_all(daemon.data_dir()).expect("its folder");
        }
        for member in &mut self.cluster.daemons {
            let config = member.config_file().display().to_string();
            succeeds(&["snapshot", "restore", &file, "--config", &config, "--presume-stopped"]).await;
            member.spawn();
        }
        self.standby.spawn();
        for (member, replica) in self.cluster.daemons.iter_mut().zip(&mut self.replicas) {
            member.ready().await;
            replica.spawn();
        }
        succeeds(&["withheld", "give-back", "--all", "--reason", "restored", "--admin", &admin]).await;
    }
}

impl Outage {
    fn name(self) -> &'static str {
        match self {
            Self::MemberLost => "the member's machine is lost",
            Self::RedisRestarts => "Redis restarts",
            Self::Failover => "Redis fails over",
            Self::Partition => "a partition of 40 s",
            Self::Restore => "a restore, and giving back",
        }
    }
}
