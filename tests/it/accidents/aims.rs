//! Each accident under traffic, with and without a replica, against the callers' own count.

use super::fixture::*;
use crate::customers::fixture::DEADLINE;
use crate::support::client::{Api, check_body};
use crate::support::daemon::Daemon;
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use rustix::process::Signal;
use serde_json::json;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

#[derive(Default)]
struct Ledger {
    /// When each request was admitted. It costs one token.
    admitted: Vec<Instant>,
    denied: Vec<String>,
    is_over: bool,
}

/// A region, and one caller for each of its daemons.
struct Site {
    redis: Redis,
    shop: Shop,
    replica: Option<Daemon>,
    ledger: Arc<Mutex<Ledger>>,
    callers: JoinSet<()>,
    /// Each kill of a daemon may leave one request billed and unanswered.
    kills: i64,
}

async fn call(api: Api, ledger: Arc<Mutex<Ledger>>) {
    let body = check_body("plan", &[("customer", "acme")], 1);
    while !ledger.lock().unwrap().is_over {
        match api.post("/v1/check", &body).await {
            Ok(answer) if answer.status == 200 => ledger.lock().unwrap().admitted.push(Instant::now()),
            Ok(answer) if answer.status == 429 => ledger.lock().unwrap().denied.push(answer.text),
            _ => {}
        }
        sleep(Duration::from_millis(20)).await;
    }
}

impl Site {
    /// Its Redis saves its data when it is stopped, as Debian's does.
    async fn open(has_replica: bool) -> Self {
        let redis = Redis::start_as(&["--save", "3600 1"]).await;
        let shop = Shop::start(patient(&redis.url())).await;
        let mut replica = None;
        if has_replica {
            replica = Some(Daemon::start(shop.daemon.replica_settings()).await);
        }
        let mut site =
            Self { redis, shop, replica, ledger: Arc::default(), callers: JoinSet::new(), kills: 0 };
        site.resume().await;
        site
    }

    fn daemons(&mut self) -> impl Iterator<Item = &mut Daemon> {
        std::iter::once(&mut self.shop.daemon).chain(&mut self.replica)
    }

    fn billable(&self) -> i64 {
        self.shop.admitted + i64::try_from(self.ledger.lock().unwrap().admitted.len()).unwrap()
    }

    async fn resume(&mut self) {
        self.ledger.lock().unwrap().is_over = false;
        for api in self.daemons().map(|daemon| daemon.api()).collect::<Vec<_>>() {
            self.callers.spawn(call(api, Arc::clone(&self.ledger)));
        }
        self.goes_on().await;
    }

    /// Waits for more traffic than one report of usage has.
    async fn goes_on(&self) {
        let until = self.billable() + 120;
        eventually("callers are admitted", DEADLINE, || async {
            hold(self.billable() >= until, String::new)
        })
        .await;
    }

    /// Signals all daemons at once, as a host does that shuts down.
    async fn stop_daemons(&mut self) {
        self.daemons().for_each(|daemon| daemon.signal(Signal::TERM));
        for daemon in self.daemons() {
            assert!(daemon.ended(DEADLINE).await.success());
        }
    }

    fn kill_daemons(&mut self) {
        self.kills += self.daemons().map(Daemon::kill).count() as i64;
    }

    async fn start_daemons(&mut self) {
        for daemon in self.daemons() {
            daemon.spawn();
            daemon.ready().await;
        }
    }

    async fn restart_redis(&mut self) {
        let _ = self.redis.try_cli(&["SHUTDOWN"]).await;
        self.redis.kill();
        self.redis.up().await;
    }

    /// The requests that were admitted in the last two seconds.
    fn recent(&self) -> i64 {
        let ledger = self.ledger.lock().unwrap();
        ledger.admitted.iter().filter(|at| at.elapsed() < Duration::from_secs(2)).count() as i64
    }

    /// Checks, after some more traffic, that the invoice lacks this much and whether it has a mark.
    async fn has_billed(&mut self, after: &str, short: RangeInclusive<i64>, is_marked: bool) {
        for daemon in self.daemons() {
            daemon.ready().await;
        }
        self.goes_on().await;
        self.ledger.lock().unwrap().is_over = true;
        std::mem::take(&mut self.callers).join_all().await;
        assert_eq!(self.ledger.lock().unwrap().denied, [""; 0], "after {after}");
        let (billable, admin) = (self.billable(), self.shop.daemon.admin());
        let allowed = billable - short.end()..=billable - short.start() + self.kills;
        eventually(&format!("after {after}, {allowed:?} are billed"), DEADLINE, || async {
            let before = admin.get("/v1/usage?policy=plan").await?.json();
            sleep(Duration::from_millis(1_500)).await;
            let page = admin.get("/v1/usage?policy=plan").await?.json();
            let (row, lost) = (&page["usage"][0], if is_marked { json!(["solo"]) } else { json!([]) });
            let is_right =
                row["used"].as_i64().is_some_and(|used| allowed.contains(&used)) && row["lost"] == lost;
            hold(is_right && page["usage"] == before["usage"], || page.to_string())
        })
        .await;
    }

    async fn is_exact(&mut self, after: &str) {
        self.has_billed(after, 0..=0, false).await;
        self.resume().await;
    }
}

async fn orderly_restarts_and_kills(has_replica: bool) {
    let mut site = Site::open(has_replica).await;
    site.stop_daemons().await;
    site.restart_redis().await;
    site.start_daemons().await;
    site.is_exact("a reboot").await;
    site.restart_redis().await;
    site.is_exact("a restart of Redis").await;
    for number in 0..=usize::from(has_replica) {
        let daemon = site.daemons().nth(number).unwrap();
        assert!(daemon.stop().await.success());
        daemon.spawn();
        site.is_exact("a restart of a daemon").await;
        let daemon = site.daemons().nth(number).unwrap();
        daemon.kill();
        daemon.spawn();
        site.kills += 1;
        site.is_exact("a kill").await;
    }
}

async fn a_crash_of_redis(has_replica: bool) {
    let mut site = Site::open(has_replica).await;
    site.redis.kill();
    site.redis.up().await;
    site.has_billed("a crash of Redis", 0..=0, true).await;
}

async fn a_crash_of_all(has_replica: bool) {
    let mut site = Site::open(has_replica).await;
    let recent = site.recent();
    site.kill_daemons();
    site.redis.kill();
    site.redis.up().await;
    site.start_daemons().await;
    site.has_billed("a crash of all", 0..=recent, true).await;
}

async fn wrong_folders(has_replica: bool) {
    let mut site = Site::open(has_replica).await;
    is_refused(&mut Daemon::down(patient(&site.redis.url())), &["which is running"]).await;
    site.shop.stop().await;
    let (copy, volume) = (site.shop.copy("last-night"), site.shop.unmount("volume"));
    is_refused(&mut site.shop.daemon, &["had customers or usage"]).await;
    site.shop.mount(&volume);
    site.shop.restart().await;
    site.is_exact("a second installation and an empty folder").await;
    site.shop.stop().await;
    let volume = site.shop.unmount("volume");
    site.shop.mount(&copy);
    is_refused(&mut site.shop.daemon, &["it is an old copy"]).await;
    site.shop.mount(&volume);
    site.shop.restart().await;
    site.has_billed("an old folder", 0..=0, false).await;
}

async fn restores(has_replica: bool) {
    let mut site = Site::open(has_replica).await;
    for has_stopped in [true, false] {
        let snapshot = site.shop.save().await;
        site.goes_on().await;
        match has_stopped {
            true => site.stop_daemons().await,
            false => site.kill_daemons(),
        }
        site.shop.unmount(&format!("lost-{has_stopped}"));
        restore(&site.shop.daemon, &snapshot).await;
        std::fs::remove_file(snapshot).unwrap();
        site.start_daemons().await;
        // Nobody knows whether the folder of a daemon that was killed had a backlog.
        site.has_billed("a restore", 0..=0, !has_stopped).await;
        site.resume().await;
    }
}

macro_rules! with_and_without_a_replica {
    ($($name:ident),*) => {$(
        mod $name {
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            #[ignore = "long"]
            async fn alone() {
                super::$name(false).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            #[ignore = "long"]
            async fn with_a_replica() {
                super::$name(true).await;
            }
        }
    )*};
}

with_and_without_a_replica!(
    orderly_restarts_and_kills,
    a_crash_of_redis,
    a_crash_of_all,
    wrong_folders,
    restores
);
