//! A real Prometheus with the shipped alerts. Only their waits and ranges are shortened.

use super::observe::SOON;
use crate::support::client::Api;
use crate::support::daemon::Daemon;
use crate::support::patience::hang_or;
use crate::support::process::Process;
use crate::support::tools::{file, files};
use crate::support::{eventually, free_address, hold};
use serde_json::{Value, json};
use std::process::Command;
use tempfile::TempDir;

const RULES: &str = "deploy/prometheus/alerts.yaml";

pub struct Prometheus {
    api: Api,
    _process: Process,
    _folder: TempDir,
}

impl Prometheus {
    /// Returns once it has scraped every daemon.
    pub async fn start(daemons: &[Daemon]) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let shorten = |line: &str| match line.split_once(" for: ") {
            Some((indent, _)) if indent.trim().is_empty() => format!("{indent} for: 1s\n"),
            _ => [2, 5, 10, 15].iter().fold(format!("{line}\n"), |line, minutes| {
                line.replace(&format!("[{minutes}m]"), &format!("[{}s]", minutes * 2))
            }),
        };
        let rules: String = file(RULES)
            .replace("backlog_seconds) > 300", "backlog_seconds) > 3")
            .replace("[1h:1m]", "[120s:2s]")
            .replace("[10m:1m]", "[60s:2s]")
            .replace("offset 2m", "offset 6s")
            .lines()
            .map(shorten)
            .collect();
        let targets: Vec<String> = daemons.iter().map(|d| d.admin().url().replace("http://", "")).collect();
        let config = json!({
            "global": { "scrape_interval": "1s", "evaluation_interval": "500ms" },
            "rule_files": ["rules.yaml"],
            "scrape_configs": [{ "job_name": "quorate", "static_configs": [{ "targets": targets }] }],
        });
        std::fs::write(folder.path().join("rules.yaml"), rules).expect("the rules");
        std::fs::write(folder.path().join("config.json"), config.to_string()).expect("the configuration");
        let address = free_address();
        let mut command = Command::new("prometheus");
        command.current_dir(folder.path()).args(["--config.file=config.json", "--storage.tsdb.path=data"]);
        command.arg(format!("--web.listen-address={address}"));
        let (process, api) = (Process::start("prometheus", folder.path(), &mut command), Api::new(address));
        eventually("Prometheus scrapes the daemons", hang_or(SOON), || async {
            let answer = api.get("/api/v1/query?query=quorate_ready").await?.text;
            hold(answer.matches("quorate_ready").count() == daemons.len(), || answer)
        })
        .await;
        Self { api, _process: process, _folder: folder }
    }

    /// The values of an instant query.
    pub async fn query(&self, query: &str) -> Vec<f64> {
        let series = self.series(query).await;
        series.iter().filter_map(|series| series["value"][1].as_str()?.parse().ok()).collect()
    }

    /// The series of an instant query, with their labels.
    pub async fn series(&self, query: &str) -> Vec<Value> {
        let query: String = url::form_urlencoded::byte_serialize(query.as_bytes()).collect();
        let answer = self.api.get(&format!("/api/v1/query?query={query}")).await.expect("an answer").json();
        answer["data"]["result"].as_array().unwrap_or_else(|| panic!("{answer}")).clone()
    }

    pub async fn fires(&self, alerts: &[&str]) {
        self.wait_for(alerts, true).await;
    }

    pub async fn is_quiet(&self, alerts: &[&str]) {
        self.wait_for(alerts, false).await;
    }

    async fn wait_for(&self, names: &[&str], should_fire: bool) {
        for name in names {
            eventually(&format!("{name} fires: {should_fire}"), hang_or(SOON), || async {
                let answer = self.api.get("/api/v1/alerts").await?.json();
                let alerts = answer["data"]["alerts"].as_array().expect("alerts").iter();
                let firing: Vec<_> =
                    alerts.filter(|a| a["state"] == "firing").map(|a| &a["labels"]["alertname"]).collect();
                hold(firing.iter().any(|firing| **firing == **name) == should_fire, || format!("{firing:?}"))
            })
            .await;
        }
    }
}

#[test]
fn every_alert_has_a_test_with_real_processes() {
    let tests: String = files(&["tests/it", "chaos/tests"], &["rs"]).iter().map(|path| file(path)).collect();
    for name in file(RULES).lines().filter_map(|line| line.trim().strip_prefix("- alert: ")) {
        assert!(tests.contains(&format!("\"{name}\"")), "no test causes {name}");
    }
}
