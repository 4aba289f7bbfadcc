//! `quorate snapshot`: backs up the pool, and restores it after the loss of a majority of the regions.

use super::client;
use super::out::EXIT_NO;
use crate::config::{self, ConfigError};
use crate::node;
use crate::pool::AssumeSpent;
use crate::quota::policy::STANDBY_SUFFIX;
use crate::raft::{self, RaftError, SavedHeader, SavedPool};
use crate::telemetry::wall_clock;
use anyhow::{Context as _, bail};
use serde_json::json;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

/// Save the pool to a file, or restore from one after losing a majority of the regions.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The subcommand
    #[command(subcommand)]
    pub action: Action,
    /// Print JSON
    #[arg(long, global = true)]
    pub json: bool,
}

/// The subcommands.
#[derive(Debug, clap::Subcommand)]
pub enum Action {
    /// Save a running region's copy of the pool to a file
    Save {
        /// The snapshot file
        file: PathBuf,
        /// The admin listener and token
        #[command(flatten)]
        admin: client::AdminArgs,
    },
    /// Verify a snapshot file and print its summary
    Show {
        /// The snapshot file
        file: PathBuf,
    },
    /// Fill a region's empty `data_dir` from a snapshot, as a member of a new cluster. Run it with the same
    /// file for every region of `cluster.regions`
    Restore {
        /// The snapshot file
        file: PathBuf,
        /// The region's configuration
        #[arg(long, value_name = "FILE", env = "QUORATE_CONFIG")]
        config: PathBuf,
        /// Promise that all daemons of the old cluster have stopped and will never start again with their
        /// data
        #[arg(long)]
        presume_stopped: bool,
        /// Continue current quota windows with the tokens left in the snapshot; tokens spent since then can
        /// be spent again. Without this flag those windows admit nothing more
        #[arg(long)]
        trust_quotas: bool,
    },
}

/// Runs the command.
///
/// # Errors
/// The daemon cannot be reached, or a file cannot be read or written.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    match &args.action {
        Action::Save { file, admin } => {
            // Verifying the snapshot may compete for CPU with a daemon on this machine, so lower the
            // priority.
            let _ = rustix::process::nice(10);
            client::block_on(save(file, admin, args.json))
        }
        Action::Show { file } => match read(file)? {
            Ok(saved) => {
                print(file, &saved.header, args.json);
                Ok(ExitCode::SUCCESS)
            }
            Err(why) => Ok(refuse(&why)),
        },
        Action::Restore { file, config, presume_stopped, trust_quotas } => {
            let spent = if *trust_quotas { AssumeSpent::AsKnown } else { AssumeSpent::All };
            restore(file, config, *presume_stopped, spent, args.json)
        }
    }
}

async fn save(file: &Path, admin: &client::AdminArgs, json: bool) -> anyhow::Result<ExitCode> {
    let url = format!("{}/v1/snapshot", admin.endpoint.base()?);
    let answer = admin.authorize(admin.endpoint.http()?.get(&url))?.send().await;
    let answer = answer.map_err(|e| client::no_answer(&url, &e))?;
    let status = answer.status();
    let content = answer.bytes().await.context("the answer broke off")?;
    if !status.is_success() {
        let why = format!("{url} answered {status}: {}", client::detail(&String::from_utf8_lossy(&content)));
        return if status.is_client_error() { Ok(refuse(&why)) } else { Err(anyhow::anyhow!(why)) };
    }
    let header = SavedPool::verify(&content).context("the answer is not a snapshot")?;
    write(file, &content).with_context(|| format!("{}: cannot be written", file.display()))?;
    print(file, &header, json);
    Ok(ExitCode::SUCCESS)
}

fn restore(
    file: &Path,
    config: &Path,
    promised: bool,
    spent: AssumeSpent,
    json: bool,
) -> anyhow::Result<ExitCode> {
    let config = match config::load(config) {
        Ok(config) => config,
        Err(error @ ConfigError::Invalid(_)) => return Ok(refuse(&error.to_string())),
        Err(error) => return Err(error.into()),
    };
    let saved = match read(file)? {
        Ok(saved) => saved,
        Err(why) => return Ok(refuse(&why)),
    };
    let header = saved.header.clone();
    if !promised {
        return Ok(refuse(
            "the old and the restored cluster would each admit the whole limit: stop the old daemons in all regions for good, and confirm that with --presume-stopped",
        ));
    }
    let raft = node::raft_config(&config);
    match client::runtime()?.block_on(raft::restore(&raft, saved, spent)) {
        Ok(node) if json => {
            let (data_dir, region) = (config.data_dir.to_string_lossy(), &*config.region);
            outln!(
                "{:#}",
                json!({ "data_dir": data_dir, "region": region, "node": node, "snapshot": header })
            );
            Ok(ExitCode::SUCCESS)
        }
        Ok(node) => {
            let (dir, region) = (config.data_dir.display(), &config.region);
            outln!("{dir}: {region} is node {node} of a new cluster, from {}", summary(&header));
            let windows = match spent {
                AssumeSpent::All => {
                    "running quota windows admit nothing more, until `quorate withheld give-back`"
                }
                AssumeSpent::AsKnown => "running quota windows continue from the snapshot",
            };
            outln!("buckets begin empty; {windows}");
            outln!("do the same in every region of `cluster.regions`, then start the daemons");
            for name in header.regions.iter().filter(|name| name.ends_with(STANDBY_SUFFIX)) {
                let add = raft::add_command(name, "URL", true);
                let then = if header.standbys.contains_key(name) {
                    String::new()
                } else {
                    format!(", then run `{add}`")
                };
                outln!("start {name} with them, from an empty data_dir{then}");
            }
            Ok(ExitCode::SUCCESS)
        }
        Err(error @ (RaftError::Config(_) | RaftError::DataDir { .. })) => Ok(refuse(&error.to_string())),
        Err(error) => bail!("{error}"),
    }
}

/// Reads a snapshot. The outer error means an unreadable file, the inner one invalid content.
fn read(file: &Path) -> anyhow::Result<Result<SavedPool, String>> {
    let content = std::fs::read(file).map_err(|error| client::unreadable(file, error))?;
    Ok(SavedPool::read(&content).map_err(|error| format!("{}: {error}", file.display())))
}

/// Writes a file atomically. Only its owner can read it.
fn write(file: &Path, content: &[u8]) -> std::io::Result<()> {
    let mut name = file.file_name().unwrap_or_default().to_owned();
    name.push(".tmp");
    let temporary = file.with_file_name(name);
    // A leftover file would keep its permissions, and a link would be followed.
    let _ = std::fs::remove_file(&temporary);
    let mut out = std::fs::File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
    let written = out.write_all(content).and_then(|()| out.sync_all());
    written.and_then(|()| std::fs::rename(&temporary, file)).inspect_err(|_| {
        let _ = std::fs::remove_file(&temporary);
    })
}

fn print(file: &Path, header: &SavedHeader, json: bool) {
    if json {
        outln!("{:#}", json!({ "file": file.to_string_lossy(), "snapshot": header }));
    } else {
        outln!("{}: {}", file.display(), summary(header));
    }
}

fn summary(header: &SavedHeader) -> String {
    let SavedHeader { cluster, region, saved_at_ms, applied, policies, regions, .. } = header;
    let now = wall_clock().duration_since(UNIX_EPOCH).unwrap_or_default();
    let age = now.saturating_sub(Duration::from_millis(*saved_at_ms)).as_secs();
    let age = match age {
        0..600 => format!("{age} s"),
        600..36_000 => format!("{} min", age / 60),
        _ => format!("{} h", age / 3_600),
    };
    format!(
        "cluster {cluster} ({}) as {region} knew it {age} ago: {applied} entries of the log, policies version {policies}",
        regions.join(", ")
    )
}

fn refuse(why: &str) -> ExitCode {
    errln!("quorate: {why}");
    ExitCode::from(EXIT_NO)
}
