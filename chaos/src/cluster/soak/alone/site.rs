//! The processes of one region, and what an operator does with them.

use super::Plan;
use crate::cluster::addresses::{Endpoint, free_address};
use crate::cluster::daemon::{Daemon, Settings};
use crate::cluster::redis::Redis;
use crate::cluster::scenario::{Persistence, RestartWith};
use crate::workload::client;
use anyhow::{Context as _, bail, ensure};
use quorate_server::state::UsagePage;
use rustix::process::Signal;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::process::Command;
use tokio::time::{Instant, sleep};

pub const SERVED: &str = "served";
pub const STRICT: &str = "strict";
/// Windows of an hour turn during a soak. No caller gets near a plan's limit, but each exceeds the free one.
const POLICIES: &str = "
x-sold: &sold
  match: [{ key: customer }]
  customer_key: customer
  limit: { quota: 5, per: hour }
  plans: { pro: { quota: 1000000 } }
  usage: { keep: 1d }
policies:
  - { <<: *sold, name: served, domain: served, mode: approximate, on_fault: serve }
  - { <<: *sold, name: strict, domain: strict, mode: strict }
";
/// Long, so that a busy machine is no outage.
const REDIS_TIMEOUT: Duration = Duration::from_secs(2);
const DONE_WITHIN: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The exit code of a daemon that refuses its Redis.
const REFUSED: i32 = 2;

pub struct Site {
    /// The member, and perhaps its replica.
    pub daemons: Vec<Daemon>,
    pub redis: Redis,
    /// The daemon of another installation.
    stranger: Daemon,
    folder: PathBuf,
    http: reqwest::Client,
}

fn endpoint() -> anyhow::Result<Endpoint> {
    Ok(Endpoint { address: free_address()?, namespace: None })
}

fn daemon(plan: &Plan, folder: PathBuf, redis: &Redis, extra_yaml: &str) -> anyhow::Result<Daemon> {
    let peer = free_address()?;
    let settings = Settings {
        binary: plan.binary.clone(),
        plant: None,
        data_dir: folder.join("data"),
        folder,
        region: plan.region.clone(),
        http: endpoint()?,
        grpc: free_address()?,
        peer,
        admin: free_address()?,
        regions: vec![(plan.region.clone(), format!("http://{peer}"))],
        witnesses: Vec::new(),
        redis: Some(format!("redis://{}", redis.endpoint.address)),
        redis_timeout: REDIS_TIMEOUT,
        rtt_max: Duration::from_millis(80),
        policies: POLICIES.into(),
        extra_yaml: extra_yaml.into(),
        log_filter: "info",
    };
    Daemon::new(settings, None)
}

fn remove(folder: &Path) -> anyhow::Result<()> {
    match std::fs::remove_dir_all(folder) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", folder.display()))
        }
        _ => Ok(()),
    }
}

async fn run(command: &mut Command) -> anyhow::Result<()> {
    let output = command.kill_on_drop(true).output().await?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Starts a daemon that must refuse its Redis, and says so if it does not.
async fn expect_refusal(daemon: &mut Daemon, what: &str) -> anyhow::Result<Option<String>> {
    daemon.start()?;
    let mut process = daemon.process.take().context("it has just started")?;
    let code = process.wait_for_exit(DONE_WITHIN).await.ok().and_then(|status| status.code());
    Ok((code != Some(REFUSED)).then(|| format!("a daemon with {what} was not refused")))
}

impl Site {
    pub async fn start(plan: &Plan, folder: &Path) -> anyhow::Result<Self> {
        let mut redis = Redis {
            name: "redis".into(),
            endpoint: endpoint()?,
            folder: folder.join("redis"),
            persistence: Persistence::Rdb,
            clock: None,
            master: None,
            bus: None,
            process: None,
        };
        redis.start().await?;
        let mut daemons = vec![daemon(plan, folder.join("member"), &redis, "")?];
        if plan.has_replica {
            daemons.push(daemon(plan, folder.join("replica"), &redis, "role: replica\n")?);
        }
        let stranger = daemon(plan, folder.join("stranger"), &redis, "")?;
        let mut site = Self { daemons, redis, stranger, folder: folder.into(), http: client(DONE_WITHIN)? };
        site.ready().await?;
        Ok(site)
    }

    /// Where callers check, for each daemon.
    pub fn urls(&self) -> Vec<String> {
        self.daemons
            .iter()
            .map(|daemon| format!("http://{}/v1/check", daemon.settings.http.address))
            .collect()
    }

    fn admin(&self, path: &str) -> String {
        format!("http://{}/v1/{path}", self.daemons[0].settings.admin)
    }

    fn data_dir(&self) -> &Path {
        &self.daemons[0].settings.data_dir
    }

    /// Starts the daemons that do not run, and waits until all are ready.
    pub async fn ready(&mut self) -> anyhow::Result<()> {
        self.daemons.iter_mut().filter(|daemon| daemon.process.is_none()).try_for_each(Daemon::start)?;
        let end = Instant::now() + DONE_WITHIN;
        for daemon in &mut self.daemons {
            let (url, log) = (format!("http://{}/readyz", daemon.settings.admin), daemon.settings.log_file());
            while !self.http.get(&url).send().await.is_ok_and(|answer| answer.status().is_success()) {
                if let Some(status) = daemon.try_wait() {
                    bail!("a daemon has ended with {status}; with --keep, see {}", log.display());
                }
                ensure!(
                    Instant::now() < end,
                    "a daemon does not get ready; with --keep, see {}",
                    log.display()
                );
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Gives these customers a plan, and returns once every daemon knows that.
    pub async fn register(&self, names: &[String]) -> anyhow::Result<()> {
        for name in names {
            let request = self.http.put(self.admin(&format!("customers/{name}"))).body(r#"{"plan": "pro"}"#);
            request.header("content-type", "application/json").send().await?.error_for_status()?;
        }
        let Some(last) = names.last() else { return Ok(()) };
        let read = serde_json::json!({ "domain": SERVED, "attributes": { "customer": last }, "cost": 0 });
        let end = Instant::now() + DONE_WITHIN;
        for url in self.urls() {
            let ask =
                || self.http.post(&url).header("content-type", "application/json").body(read.to_string());
            while !ask().send().await?.text().await?.contains("1000000") {
                ensure!(Instant::now() < end, "{url} does not learn of a new customer");
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// The rows of these buckets, and all gaps.
    pub async fn usage<'a>(
        &self,
        buckets: impl Iterator<Item = &'a (&'static str, String)>,
    ) -> anyhow::Result<UsagePage> {
        let mut all = UsagePage::default();
        for (policy, customer) in buckets {
            let answer = self.http.get(self.admin(&format!("usage?policy={policy}&customer={customer}")));
            let page: UsagePage =
                serde_json::from_slice(&answer.send().await?.error_for_status()?.bytes().await?)?;
            all.usage.extend(page.usage);
            all.gaps = page.gaps;
        }
        Ok(all)
    }

    /// Stops all daemons at once, as a host does that shuts down.
    pub async fn stop_daemons(&mut self) -> anyhow::Result<()> {
        futures::future::try_join_all(self.daemons.iter_mut().map(Daemon::stop)).await.map(drop)
    }

    pub async fn stop_redis(&mut self) -> anyhow::Result<()> {
        self.redis.signal(Signal::TERM)?;
        self.redis.process.take().context("Redis does not run")?.wait_for_exit(DONE_WITHIN).await.map(drop)
    }

    /// Returns once the daemons admit without it.
    pub async fn freeze_redis(&self) -> anyhow::Result<()> {
        self.redis.signal(Signal::STOP)?;
        sleep(REDIS_TIMEOUT + Duration::from_secs(1)).await;
        Ok(())
    }

    pub async fn copy_folder(&self) -> anyhow::Result<PathBuf> {
        let copy = self.folder.join("copy");
        run(Command::new("cp").arg("-a").arg(self.data_dir()).arg(&copy)).await.map(|()| copy)
    }

    /// Starts the stopped member on an old `copy` of its folder or on none, and then puts its own back.
    pub async fn try_folder(&mut self, copy: Option<&Path>) -> anyhow::Result<Option<String>> {
        let (own, aside) = (self.data_dir().to_owned(), self.folder.join("volume"));
        std::fs::rename(&own, &aside)?;
        copy.map(|copy| std::fs::rename(copy, &own)).transpose()?;
        let breach =
            expect_refusal(&mut self.daemons[0], copy.map_or("an empty folder", |_| "an old folder")).await?;
        remove(&own)?;
        std::fs::rename(&aside, &own)?;
        Ok(breach)
    }

    pub async fn try_stranger(&mut self) -> anyhow::Result<Option<String>> {
        remove(&self.stranger.settings.data_dir)?;
        expect_refusal(&mut self.stranger, "another installation's Redis").await
    }

    pub async fn save(&self) -> anyhow::Result<PathBuf> {
        let snapshot =
            self.http.get(self.admin("snapshot")).send().await?.error_for_status()?.bytes().await?;
        let file = self.folder.join("pool.save");
        std::fs::write(&file, snapshot)?;
        Ok(file)
    }

    /// Replaces the folder of the member, which must not run.
    pub async fn restore(&self, snapshot: &Path) -> anyhow::Result<()> {
        remove(self.data_dir())?;
        let Settings { binary, folder, .. } = &self.daemons[0].settings;
        let mut command = Command::new(binary);
        command.args(["snapshot", "restore"]).arg(snapshot).arg("--config").arg(folder.join("region.yaml"));
        run(command.arg("--presume-stopped")).await
    }

    /// Throws all data away.
    pub async fn start_anew(&mut self) -> anyhow::Result<()> {
        self.daemons.iter_mut().for_each(Daemon::kill);
        self.redis.kill();
        remove(self.data_dir())?;
        self.redis.restart(RestartWith::Empty).await?;
        self.ready().await
    }
}
