//! The processes of one outage, and what happens to them.

use super::callers::Listener;
use super::rows::{Outage, Row};
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, Settings, quorate};
use crate::support::redis::Redis;
use crate::support::sentinel::Watched;
use crate::support::{eventually, hold};
use futures::future::join_all;
use quorate_wan::Link;
use serde_json::json;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::sleep;

pub const RTT: Duration = Duration::from_millis(80);
const DEADLINE: Duration = Duration::from_secs(120);
/// By then no region has a lease left.
const FAIL_OPEN_AFTER: Duration = Duration::from_secs(20);
/// How long usage may take to reach the callers' count.
const REPORTED_WITHIN: Duration = Duration::from_secs(20);
const CUSTOMERS_AT_ONCE: usize = 2_000;

/// A region with callers has one replica, which they ask. The first of three regions does not lead.
#[derive(Default)]
pub struct Site {
    members: Vec<Daemon>,
    replicas: Vec<Daemon>,
    listeners: Vec<Arc<Listener>>,
    /// The links and stores of three regions.
    cluster: Option<Cluster>,
    /// The store of a single region.
    redis: Option<Redis>,
    /// The first region's.
    watched: Option<Watched>,
    standby: Option<(Daemon, Link)>,
}

pub struct Fault {
    pub counts_from: Instant,
    /// For the end of the outage's title.
    pub note: String,
}

/// Leaves out the rows that the daemon refuses, as an earlier release does some.
pub async fn accepted(rows: Vec<Row>) -> Vec<Row> {
    let (folder, mut accepted) = (tempfile::tempdir().expect("a folder"), Vec::new());
    let file = folder.path().join("policies.yaml").display().to_string();
    for row in rows {
        std::fs::write(&file, policies(std::slice::from_ref(&row))).expect("a file");
        if quorate(&["validate", &file]).await.status.success() {
            accepted.push(row);
        } else {
            eprintln!("not measured, because this daemon refuses it: {}, `{}`", row.title(), row.setting);
        }
    }
    accepted
}

fn policies(rows: &[Row]) -> String {
    format!("policies:\n{}", String::from_iter(rows.iter().map(Row::yaml)))
}

async fn succeeds(args: &[&str]) {
    eventually(&args.join(" "), DEADLINE, || async {
        let output = quorate(args).await;
        if !output.status.success() {
            sleep(Duration::from_secs(1)).await;
        }
        hold(output.status.success(), || format!("{output:?}"))
    })
    .await;
}

impl Site {
    pub async fn start(outage: Outage, rows: &[Row]) -> Self {
        let (mut site, policies) = (Self::default(), policies(rows));
        // Some twenty daemons share the machine.
        let env = [("QUORATE_LOG", "info"), ("QUORATE_WORKERS", "1")];
        let env = Vec::from(env.map(|(name, value)| (name.to_owned(), value.to_owned())));
        if matches!(
            outage,
            Outage::MemberLost | Outage::RedisRestarts | Outage::Failover | Outage::SilentHost
        ) {
            site.watched = Some(Watched::start().await);
        }
        if outage == Outage::MemberAway {
            let url = site.redis.insert(Redis::start().await).url();
            site.members.push(Daemon::start(Settings { env, ..Settings::alone(&url, &policies) }).await);
        } else {
            let stores = [site.watched.as_ref().map(Watched::url), None, None];
            let cluster = Cluster::start(Plan { policies, rtt: RTT, stores, env, ..Plan::default() }).await;
            site.members.append(&mut site.cluster.insert(cluster).daemons);
            succeeds(&["region", "transfer-leader", "eu-west", "--admin", &site.members[1].admin().url()])
                .await;
        }
        let called = &site.members[..=rows.iter().map(|row| row.region).max().unwrap_or(0)];
        site.replicas = join_all(called.iter().map(|member| Daemon::start(member.replica_settings()))).await;
        site.listeners = site.replicas.iter().map(|replica| Listener::new(replica.http_address())).collect();
        if site.watched.is_some() {
            site.add_standby().await;
        }
        site
    }

    async fn add_standby(&mut self) {
        let settings = self.members[0].standby_settings();
        let link = Link::start(settings.peer, RTT / 2).await.expect("a link");
        let (url, admin) = (format!("http://{}", link.addr()), self.members[1].admin().url());
        self.standby.insert((Daemon::down(settings), link)).0.spawn();
        succeeds(&["region", "add", "ap-south-standby", "--url", &url, "--standby", "--admin", &admin]).await;
    }

    pub fn replica_of(&self, region: usize) -> Arc<Listener> {
        Arc::clone(&self.listeners[region])
    }

    pub async fn register(&self, customers: &[String]) {
        for batch in customers.chunks(CUSTOMERS_AT_ONCE) {
            let body =
                json!({ "customers": Vec::from_iter(batch.iter().map(|name| json!({ "name": name }))) });
            eventually("customers are registered", DEADLINE, || async {
                let answer = self.members[0].admin().post("/v1/customers", &body).await?;
                hold(answer.status == 200, || answer.text)
            })
            .await;
        }
    }

    /// The sum of a policy's usage, once it is as `expected` or has had time to be.
    pub async fn usage(&self, row: &Row, expected: i64) -> Option<i64> {
        #[derive(serde::Deserialize)]
        struct Line {
            used: i64,
        }
        if !row.has_usage() {
            return None;
        }
        let (admin, began) = (self.members.last()?.admin(), Instant::now());
        let path = format!("/v1/usage?format=csv&policy={}", row.name);
        loop {
            sleep(REPORTED_WITHIN / 5).await;
            let export = eventually("usage is exported", DEADLINE, || admin.get(&path)).await.text;
            let lines = csv::Reader::from_reader(export.as_bytes()).into_deserialize::<Line>();
            let used: i64 = lines.map(|line| line.expect("a line of usage").used).sum();
            if used == expected || began.elapsed() > REPORTED_WITHIN {
                return Some(used);
            }
        }
    }

    /// Returns when the fault has ended.
    pub async fn inject(&mut self, outage: Outage, lasts: Duration) -> Fault {
        let mut fault = Fault { counts_from: Instant::now(), note: String::new() };
        match outage {
            Outage::Partition => self.cut_off(0..1, lasts).await,
            Outage::NoMajority => self.cut_off(0..2, lasts).await,
            Outage::FailOpen => {
                fault.counts_from = tokio::join!(self.cut_off(0..2, FAIL_OPEN_AFTER * 2), self.fail_open()).1;
            }
            Outage::MemberAway => {
                self.members[0].kill();
                sleep(lasts).await;
                self.members[0].spawn();
            }
            Outage::Restore => self.restore().await,
            Outage::MemberLost => self.members[0].kill(),
            Outage::RedisRestarts => {
                self.watched().primary.kill();
                self.watched().primary.up().await;
            }
            Outage::Failover => self.watched().primary.kill(),
            Outage::SilentHost => self.watched().silence_host(),
            Outage::Prepaid => {}
        }
        if matches!(outage, Outage::Failover | Outage::SilentHost) {
            self.watched().failed_over().await;
            fault.note = format!("; Sentinel takes {:.1} s", fault.counts_from.elapsed().as_secs_f64());
        }
        fault
    }

    fn watched(&mut self) -> &mut Watched {
        self.watched.as_mut().expect("this outage has Sentinel")
    }

    async fn cut_off(&self, regions: Range<usize>, lasts: Duration) {
        let cluster = self.cluster.as_ref().expect("this outage has three regions");
        regions.clone().for_each(|region| cluster.cut_off(region));
        sleep(lasts).await;
        regions.for_each(|region| cluster.heal(region));
    }

    /// Returns the time at which the command began.
    async fn fail_open(&self) -> Instant {
        sleep(FAIL_OPEN_AFTER).await;
        let (began, admin) = (Instant::now(), self.members[0].admin().url());
        let output =
            quorate(&["fail-open", "--for", "1h", "--reason", "no majority", "--admin", &admin]).await;
        assert!(output.status.success(), "{output:?}");
        began
    }

    /// The steps of `docs/operating/recover.md`, without a pause between them.
    async fn restore(&mut self) {
        let (folder, admin) = (tempfile::tempdir().expect("a folder"), self.members[1].admin().url());
        let file = folder.path().join("pool.save").display().to_string();
        succeeds(&["snapshot", "save", &file, "--admin", &admin]).await;
        self.replicas.iter_mut().for_each(Daemon::kill);
        for daemon in self.members.iter_mut() {
            daemon.kill();
            std::fs::remove_dir_all(daemon.data_dir()).expect("its folder");
        }
        for member in &mut self.members {
            let config = member.config_file().display().to_string();
            succeeds(&["snapshot", "restore", &file, "--config", &config, "--presume-stopped"]).await;
            member.spawn();
        }
        for (member, replica) in self.members.iter_mut().zip(&mut self.replicas) {
            member.ready().await;
            replica.spawn();
        }
        succeeds(&["withheld", "give-back", "--all", "--reason", "restored", "--admin", &admin]).await;
    }
}
