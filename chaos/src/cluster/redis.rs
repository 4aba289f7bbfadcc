//! A real `redis-server`, and a minimal client to control it.

use super::addresses::Endpoint;
use super::clock::WrongClock;
use super::process::Process;
use super::scenario::{Persistence, RestartWith};
use anyhow::{Context as _, bail, ensure};
use rustix::process::Signal;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::Instant;

const START_TIMEOUT: Duration = Duration::from_secs(10);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// A Sentinel that was kept waiting for 2 s does nothing for the next 30.
const AGREE_WITHIN: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const SNAPSHOT: &str = "dump.rdb";
const SAVED: &str = "saved.rdb";

/// A Redis server that keeps its folder across restarts.
#[derive(Debug)]
pub struct Redis {
    /// Names the log file.
    pub name: String,
    pub endpoint: Endpoint,
    /// Holds the data and the log.
    pub folder: PathBuf,
    pub persistence: Persistence,
    pub clock: Option<WrongClock>,
    /// Set if this server is a replica.
    pub master: Option<SocketAddr>,
    /// The port of its bus, if it is a node of a Redis Cluster.
    pub bus: Option<u16>,
    /// `None` while the server is stopped.
    pub process: Option<Process>,
}

impl Redis {
    /// Starts the server and waits until it answers.
    pub async fn start(&mut self) -> anyhow::Result<()> {
        std::fs::create_dir_all(&self.folder)?;
        let mut command = self.endpoint.command("redis-server");
        let SocketAddr::V4(address) = self.endpoint.address else { bail!("redis-server at an IPv6 address") };
        command.args(["--port", &address.port().to_string(), "--bind", &address.ip().to_string()]);
        command.args(["--protected-mode", "no", "--dbfilename", SNAPSHOT, "--dir"]).arg(&self.folder);
        command.args(match self.persistence {
            Persistence::None => ["--save", "", "--appendonly", "no"],
            Persistence::Rdb => ["--save", "1 1", "--appendonly", "no"],
            Persistence::Aof => ["--save", "", "--appendonly", "yes"],
        });
        command.args(["--repl-diskless-sync-delay", "0"]);
        if let Some(master) = self.master {
            command.arg("--replicaof").args([master.ip().to_string(), master.port().to_string()]);
        }
        if let Some(bus) = self.bus {
            command.args(["--cluster-enabled", "yes", "--cluster-port", &bus.to_string()]);
            // While a master is away, the others go on, and its replica waits.
            command.args(["--cluster-require-full-coverage", "no", "--cluster-replica-no-failover", "yes"]);
        }
        self.spawn_and_wait(command).await
    }

    async fn spawn_and_wait(&mut self, mut command: Command) -> anyhow::Result<()> {
        if let Some(clock) = &self.clock {
            clock.preload_into(&mut command);
        }
        self.process = Some(Process::start(&self.name, &self.folder, command)?);
        let end = Instant::now() + START_TIMEOUT;
        loop {
            match self.command(&["PING"]).await {
                Ok(pong) if pong == "PONG" => return Ok(()),
                Ok(other) if Instant::now() >= end => bail!("{} answers {other:?} to PING", self.name),
                Err(error) if Instant::now() >= end => {
                    return Err(
                        error.context(format!("{} does not answer within {START_TIMEOUT:?}", self.name))
                    );
                }
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// `kill -9`.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Stops it in order, with all of its data on disk.
    pub async fn shut_down(&mut self) -> anyhow::Result<()> {
        let mut process = self.process.take().with_context(|| format!("{} does not run", self.name))?;
        // It closes the connection without an answer.
        let _ = self.command(&["SHUTDOWN", "SAVE"]).await;
        process.wait_for_exit(2 * START_TIMEOUT).await.map(drop)
    }

    /// Waits until this replica has its master's data.
    pub async fn await_its_master(&self) -> anyhow::Result<()> {
        self.await_answer(&["INFO", "replication"], "master_link_status:up").await
    }

    /// Sends a command until its answer contains this text.
    pub async fn await_answer(&self, args: &[&str], wanted: &str) -> anyhow::Result<()> {
        patiently(|| async {
            ensure!(
                self.command(args).await?.contains(wanted),
                "{}: {args:?} does not say {wanted}",
                self.name
            );
            Ok(())
        })
        .await
    }

    /// Starts a killed server again with the chosen data.
    pub async fn restart(&mut self, with: RestartWith) -> anyhow::Result<()> {
        if with != RestartWith::Kept {
            for file in [SNAPSHOT, "appendonlydir"] {
                let path = self.folder.join(file);
                let removed =
                    if path.is_dir() { std::fs::remove_dir_all(&path) } else { std::fs::remove_file(&path) };
                if let Err(error) = removed
                    && error.kind() != std::io::ErrorKind::NotFound
                {
                    return Err(error).with_context(|| format!("cannot remove {}", path.display()));
                }
            }
        }
        if with == RestartWith::Saved {
            std::fs::copy(self.folder.join(SAVED), self.folder.join(SNAPSHOT))
                .context("no snapshot was saved")?;
        }
        self.start().await
    }

    /// Writes a snapshot and keeps a copy for [`RestartWith::Saved`].
    pub async fn save(&self) -> anyhow::Result<()> {
        let end = Instant::now() + ANSWER_TIMEOUT;
        // Redis refuses SAVE during a background save.
        while let Err(error) = self.command(&["SAVE"]).await {
            if Instant::now() >= end {
                return Err(error);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        std::fs::copy(self.folder.join(SNAPSHOT), self.folder.join(SAVED))
            .context("no snapshot was written")?;
        Ok(())
    }

    pub fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        self.process.as_ref().with_context(|| format!("{} does not run", self.name))?.signal(signal)
    }

    /// Sends one command on a new connection and returns the reply as text.
    pub async fn command(&self, args: &[&str]) -> anyhow::Result<String> {
        ask(self.endpoint.address, args).await.with_context(|| self.name.clone())
    }
}

/// Repeats an attempt until the servers have come to agree.
pub async fn patiently<T, F: Future<Output = anyhow::Result<T>>>(
    attempt: impl Fn() -> F,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + AGREE_WITHIN;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(5 * POLL_INTERVAL).await,
            done => return done,
        }
    }
}

/// [`Redis::command`] for any server.
pub async fn ask(address: SocketAddr, args: &[&str]) -> anyhow::Result<String> {
    let reply = tokio::time::timeout(ANSWER_TIMEOUT, send_command(address, args)).await;
    reply.with_context(|| format!("no answer to {args:?}"))?
}

async fn send_command(address: SocketAddr, args: &[&str]) -> anyhow::Result<String> {
    let mut stream = BufReader::new(TcpStream::connect(address).await?);
    let mut command = format!("*{}\r\n", args.len());
    for word in args {
        command.push_str(&format!("${}\r\n{word}\r\n", word.len()));
    }
    stream.write_all(command.as_bytes()).await?;
    let mut line = String::new();
    stream.read_line(&mut line).await?;
    let (kind, rest) = line.trim_end().split_at_checked(1).context("an empty answer")?;
    match kind {
        "+" | ":" => Ok(rest.to_owned()),
        "$" => {
            let Ok(length) = rest.parse::<usize>() else { return Ok(String::new()) };
            let mut text = vec![0; length];
            stream.read_exact(&mut text).await?;
            Ok(String::from_utf8_lossy(&text).into_owned())
        }
        _ => bail!("{args:?}: {rest}"),
    }
}
