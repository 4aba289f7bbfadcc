//! A real `quorate serve` process.

use super::addresses::{Endpoint, free_address};
use super::clock::WrongClock;
use super::process::Process;
use anyhow::{Context as _, bail, ensure};
use quorate_bugs::Bug;
use rustix::process::Signal;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

/// Only a hang takes so long: a daemon that stops waits for its replicas, and for Redis.
const STOP_TIMEOUT: Duration = Duration::from_secs(45);

/// A daemon that keeps its folder and addresses across restarts.
#[derive(Debug)]
pub struct Daemon {
    pub settings: Settings,
    pub clock: Option<WrongClock>,
    /// `None` while the daemon is stopped.
    pub process: Option<Process>,
}

#[derive(Clone, Debug)]
pub struct Settings {
    pub binary: PathBuf,
    /// A deliberate bug. With one, `binary` must be `quorate-chaos`.
    pub plant: Option<Bug>,
    /// Holds the configuration and the log.
    pub folder: PathBuf,
    pub data_dir: PathBuf,
    pub region: String,
    /// The HTTP listener, and the namespace in which the daemon runs.
    pub http: Endpoint,
    pub grpc: SocketAddr,
    pub peer: SocketAddr,
    pub admin: SocketAddr,
    /// Each region's name, and the peer URL at which this daemon reaches it.
    pub regions: Vec<(String, String)>,
    /// The regions that only vote.
    pub witnesses: Vec<String>,
    /// The URL of the region's Redis. `None` for the embedded store, and for a witness.
    pub redis: Option<String>,
    pub redis_timeout: Duration,
    pub rtt_max: Duration,
    /// The text of `policies.yaml`.
    pub policies: String,
    /// Appended to `region.yaml`.
    pub extra_yaml: String,
    /// `QUORATE_LOG`, unless the user has set it.
    pub log_filter: &'static str,
}

impl Daemon {
    /// Writes the configuration without starting the daemon.
    pub fn new(settings: Settings, clock: Option<WrongClock>) -> anyhow::Result<Self> {
        std::fs::create_dir_all(&settings.folder)?;
        std::fs::write(settings.folder.join("region.yaml"), settings.yaml())?;
        std::fs::write(settings.folder.join("policies.yaml"), &settings.policies)?;
        Ok(Self { settings, clock, process: None })
    }

    /// Starts the daemon without waiting until it is ready.
    pub fn start(&mut self) -> anyhow::Result<()> {
        let settings = &self.settings;
        let mut command = settings.http.command(&settings.binary.to_string_lossy());
        match settings.plant {
            None => command.arg("serve"),
            Some(bug) => command.args(["planted", bug.name()]),
        };
        command.arg("--config").arg(settings.folder.join("region.yaml"));
        // The user's environment must not override the scenario's configuration.
        for (name, _) in
            std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("QUORATE_"))
        {
            command.env_remove(name);
        }
        command.env(
            "QUORATE_LOG",
            std::env::var_os("QUORATE_LOG").unwrap_or_else(|| settings.log_filter.into()),
        );
        if let Some(clock) = &self.clock {
            clock.preload_into(&mut command);
        }
        self.process =
            Some(Process::start(&format!("quorate-{}", settings.region), &settings.folder, command)?);
        Ok(())
    }

    /// `kill -9`.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Sends SIGTERM and waits for the daemon to drain and exit successfully.
    pub async fn stop(&mut self) -> anyhow::Result<()> {
        let mut process =
            self.process.take().with_context(|| format!("{} does not run", self.settings.region))?;
        process.signal(Signal::TERM)?;
        let status = process.wait_for_exit(STOP_TIMEOUT).await?;
        if !status.success() {
            bail!("{}: told to stop, it ended with {status}", self.settings.region);
        }
        Ok(())
    }

    /// Replaces the `data_dir` of a member that does not run. Its quotas go on from the snapshot.
    pub async fn restore(&self, snapshot: &Path) -> anyhow::Result<()> {
        let Settings { binary, folder, data_dir, .. } = &self.settings;
        std::fs::remove_dir_all(data_dir)?;
        let mut command = tokio::process::Command::new(binary);
        command.args(["snapshot", "restore", "--presume-stopped", "--trust-quotas"]).arg(snapshot);
        let output =
            command.arg("--config").arg(folder.join("region.yaml")).kill_on_drop(true).output().await?;
        ensure!(
            output.status.success(),
            "the restore has failed: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    }

    pub fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        self.process
            .as_ref()
            .with_context(|| format!("{} does not run", self.settings.region))?
            .signal(signal)
    }

    /// The exit status, if the daemon has exited on its own. Reports each exit once.
    pub fn try_wait(&mut self) -> Option<ExitStatus> {
        let status = self.process.as_mut()?.try_wait()?;
        self.process = None;
        Some(status)
    }
}

impl Settings {
    /// Those of another daemon in the same region, with a folder of this name and listeners of its own.
    pub fn beside(&self, name: &str) -> anyhow::Result<Self> {
        Ok(Self {
            folder: self.folder.join(name),
            http: Endpoint { address: free_address()?, namespace: None },
            grpc: free_address()?,
            admin: free_address()?,
            ..self.clone()
        })
    }

    /// The log, which spans all restarts.
    #[must_use]
    pub fn log_file(&self) -> PathBuf {
        self.folder.join(format!("{}.log", self.process_name()))
    }

    fn process_name(&self) -> String {
        format!("quorate-{}", self.region)
    }

    fn yaml(&self) -> String {
        let mut yaml = String::new();
        let _ = writeln!(yaml, "region: {}", self.region);
        let _ = writeln!(yaml, "listen:\n  peer: {}\n  admin: {}", self.peer, self.admin);
        if !self.witnesses.contains(&self.region) {
            let _ = writeln!(yaml, "  http: {}\n  grpc: {}", self.http.address, self.grpc);
            let timeout = self.redis_timeout.as_micros();
            let _ = match &self.redis {
                Some(url) => writeln!(yaml, "store:\n  redis:\n    url: {url}\n    timeout: {timeout}us"),
                None => writeln!(yaml, "store:\n  embedded: {{}}"),
            };
        }
        let _ = writeln!(yaml, "data_dir: {}", self.data_dir.display());
        let _ =
            writeln!(yaml, "cluster:\n  name: chaos\n  rtt_max: {}us\n  regions:", self.rtt_max.as_micros());
        for (region, url) in &self.regions {
            let _ = writeln!(yaml, "    {region}: {url}");
        }
        if !self.witnesses.is_empty() {
            let _ = writeln!(yaml, "  witnesses: [{}]", self.witnesses.join(", "));
        }
        yaml.push_str("policies: policies.yaml\n");
        yaml.push_str(&self.extra_yaml);
        yaml
    }
}
