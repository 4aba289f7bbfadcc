//! One region with a paying customer, and the callers' own count of what it has used.

use crate::customers::fixture::{DEADLINE, check, put, usage};
use crate::support::cluster::Plan;
use crate::support::daemon::{Daemon, Settings, quorate};
use crate::support::patience::hang_or;
use crate::support::redis::Redis;
use crate::support::tools::try_to_run;
use crate::support::{eventually, hold};
use serde_json::json;
use std::path::{Path, PathBuf};
use std::process::Command;

pub const POLICIES: &str = "
x-served: &served { match: [{ key: customer }], mode: approximate, on_fault: serve, wait: 5s }
policies:
  - { <<: *served, name: plan, domain: plan, customer_key: customer, limit: { quota: 10, per: year },
      plans: { pro: { quota: 1000000 } }, usage: { keep: 1d } }
  - { <<: *served, name: rate, domain: rate, limit: { rate: 1/d, burst: 1000 } }
  - { <<: *served, name: log, domain: log, limit: { quota: 1000, per: day, algorithm: sliding_log } }
  - { name: kept, domain: kept, match: [{ key: customer }], limit: { quota: 1000, per: year }, mode: strict }
";
pub const ACME: (&str, &str) = ("plan", "acme");
/// The cost of each of acme's requests. It is more than a caller without a plan may use.
const COST: i64 = 100;

pub fn settings(url: &str) -> Settings {
    Settings::alone(url, POLICIES)
}

/// For tests in which Redis always answers.
pub fn patient(url: &str) -> Settings {
    Settings { env: Plan::patient(), ..settings(url) }
}

pub struct Shop {
    pub daemon: Daemon,
    /// What acme was admitted.
    pub admitted: i64,
}

impl Shop {
    pub async fn start(settings: Settings) -> Self {
        Self::open(Daemon::start(settings).await).await
    }

    pub async fn with_redis() -> (Redis, Self) {
        let redis = Redis::start().await;
        let shop = Self::start(patient(&redis.url())).await;
        (redis, shop)
    }

    pub async fn open(daemon: Daemon) -> Self {
        put(&daemon.admin(), "acme", json!({ "plan": "pro" })).await;
        let mut shop = Self { daemon, admitted: 0 };
        shop.sell(3).await;
        shop.is_exact().await;
        shop
    }

    /// Sends requests within acme's limit, none of which may be denied.
    pub async fn sell(&mut self, requests: i64) {
        self.admitted += sell(&self.daemon, requests).await;
    }

    pub async fn restart(&mut self) {
        self.daemon.spawn();
        self.daemon.ready().await;
    }

    pub async fn stop(&mut self) {
        assert!(self.daemon.stop().await.success());
    }

    /// Waits until the invoice agrees with the callers, and checks that it has no mark.
    pub async fn is_exact(&self) {
        let rows = usage(&self.daemon.admin(), ACME, &[self.admitted]).await;
        assert_eq!(rows[0]["lost"], json!([]), "{rows:?}");
    }

    /// Waits until the invoice has a mark, and checks that it bills nothing twice.
    pub async fn is_marked(&self) {
        eventually("the row is marked", hang_or(DEADLINE), || async {
            let page = self.daemon.admin().get("/v1/usage?policy=plan&customer=acme").await?.json();
            assert!(page["usage"][0]["used"].as_i64() <= Some(self.admitted), "{page}");
            hold(page["usage"][0]["lost"] == json!(["solo"]), || page.to_string())
        })
        .await;
    }

    /// Moves the data folder away, and returns its new place.
    pub fn unmount(&self, name: &str) -> PathBuf {
        let place = self.daemon.data_dir().with_file_name(name);
        std::fs::rename(self.daemon.data_dir(), &place).expect("the folder moves");
        place
    }

    /// Puts a folder in the place of the data folder.
    pub fn mount(&self, folder: &Path) {
        let _ = std::fs::remove_dir_all(self.daemon.data_dir());
        std::fs::rename(folder, self.daemon.data_dir()).expect("the folder moves");
    }

    pub fn copy(&self, name: &str) -> PathBuf {
        let copy = self.daemon.data_dir().with_file_name(name);
        let (_, said) = try_to_run(
            Command::new("cp").env("LC_ALL", "C").arg("-a").arg(self.daemon.data_dir()).arg(&copy),
        );
        // A running daemon renames its temporary files meanwhile.
        let is_copied = copy.exists() && said.lines().all(|line| line.ends_with("No such file or directory"));
        assert!(is_copied, "{said}");
        copy
    }

    pub async fn save(&self) -> PathBuf {
        let file = self.daemon.data_dir().with_file_name("pool.save");
        let args = ["snapshot", "save", &file.display().to_string(), "--admin", &self.daemon.admin().url()];
        assert!(quorate(&args).await.status.success());
        file
    }
}

/// Returns what acme was admitted.
pub async fn sell(daemon: &Daemon, requests: i64) -> i64 {
    let api = daemon.api().fresh();
    for _ in 0..requests {
        let answer = check(&api, ACME, COST).await;
        assert_eq!(answer.status, 200, "{answer:?}");
    }
    requests * COST
}

pub async fn restore(daemon: &Daemon, from: &Path) {
    let [from, config] = [from, &daemon.config_file()].map(|path| path.display().to_string());
    let output = quorate(&["snapshot", "restore", &from, "--config", &config, "--presume-stopped"]).await;
    assert!(output.status.success(), "{output:?}");
}

/// Starts the daemon, and returns its last words.
pub async fn is_refused(daemon: &mut Daemon, says: &[&str]) -> String {
    daemon.spawn();
    has_ended(daemon, says).await
}

pub async fn has_ended(daemon: &mut Daemon, says: &[&str]) -> String {
    assert_eq!(daemon.ended(hang_or(DEADLINE)).await.code(), Some(2));
    let last =
        daemon.log().lines().rfind(|line| line.starts_with("quorate: ")).unwrap_or_default().to_owned();
    assert!(says.iter().all(|part| last.contains(part)), "{says:?} in {last}");
    last
}

/// Waits until a daemon without Redis answers callers.
pub async fn serves(daemon: &Daemon) {
    eventually("it serves", hang_or(DEADLINE), || async {
        let answer = daemon.admin().get("/readyz?serving").await?;
        hold(answer.status == 200, || answer.text)
    })
    .await;
}
