//! `quorate snapshot`: backs up the pool (all the state that Raft replicates), and restores it after the loss
//! of a majority of the regions.

mod files;
mod folder;

use super::client;
use super::out::EXIT_NO;
use crate::node;
use anyhow::{Context as _, bail};
use files::Destination;
use quorate_config::{self as config, ConfigError};
use quorate_pool::AssumeSpent;
use quorate_quota::policy::STANDBY_SUFFIX;
use quorate_raft::{self as raft, RaftError, SavedHeader, SavedPool};
use quorate_telemetry::wall_clock;
use serde_json::{Value, json};
use std::io;
use std::num::NonZeroUsize;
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
        /// The snapshot file, `-` for standard output, or a folder, where it is named by the time
        file: PathBuf,
        /// Then remove all but this many of the region's snapshots from the folder
        #[arg(long, value_name = "COUNT")]
        keep: Option<NonZeroUsize>,
        /// The admin listener and token
        #[command(flatten)]
        admin: client::AdminArgs,
    },
    /// Verify a snapshot file and print its summary
    Show {
        /// The snapshot file, `-` for standard input, or a folder to list
        file: PathBuf,
    },
    /// Verify a snapshot and copy it, as into or out of a container without a shell
    Copy {
        /// A snapshot file, `-` for standard input, or a folder for its newest
        from: PathBuf,
        /// A file, `-` for standard output, or a folder
        to: PathBuf,
    },
    /// Fill a region's empty `data_dir` from a snapshot, as a member of a new cluster. Run it with the same
    /// file for every region of `cluster.regions`
    Restore {
        /// The snapshot file, `-` for standard input, a folder for its newest, or an old copy of a `data_dir`
        file: PathBuf,
        /// The region's configuration
        #[arg(long, value_name = "FILE", env = "QUORATE_CONFIG")]
        config: PathBuf,
        /// Promise that all daemons of the old cluster have stopped and will never start again with their
        /// data
        #[arg(long)]
        presume_stopped: bool,
        /// Continue current quota windows with the tokens left in the snapshot; tokens spent since then can
        /// be spent again. Without this flag those windows admit nothing more, unless their policy has
        /// `on_fault: serve`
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
        Action::Save { file, keep, admin } => {
            let target = Destination::new(file, *keep)?;
            // Verifying the snapshot may compete for CPU with a daemon on this machine, so lower the
            // priority.
            let _ = rustix::process::nice(10);
            client::block_on(save(&target, admin, args.json))
        }
        Action::Show { file } if files::is_folder(file) => show_folder(file, args.json),
        Action::Show { file } => match read(file, SavedPool::read)? {
            Ok(found) => {
                outln!("{}", describe(&found.file, &found.parsed.header, args.json));
                Ok(ExitCode::SUCCESS)
            }
            Err(why) => Ok(refuse(&why)),
        },
        Action::Copy { from, to } => {
            let target = Destination::new(to, None)?;
            match read(from, SavedPool::verify)? {
                Ok(found) => deliver(&target, &found.content, &found.parsed, args.json),
                Err(why) => Ok(refuse(&why)),
            }
        }
        Action::Restore { file, config, presume_stopped, trust_quotas } => {
            let spent = if *trust_quotas { AssumeSpent::AsKnown } else { AssumeSpent::All };
            restore(file, config, *presume_stopped, spent, args.json)
        }
    }
}

async fn save(target: &Destination<'_>, admin: &client::AdminArgs, json: bool) -> anyhow::Result<ExitCode> {
    let url = format!("{}/v1/snapshot", admin.endpoint.base()?);
    let answer = admin.authorize(admin.endpoint.downloader()?.get(&url))?.send().await;
    let answer = answer.map_err(|e| client::no_answer(&url, &e))?;
    let status = answer.status();
    let content = answer.bytes().await.context("the answer broke off")?;
    if !status.is_success() {
        let why = format!("{url} answered {status}: {}", client::detail(&String::from_utf8_lossy(&content)));
        return if status.is_client_error() { Ok(refuse(&why)) } else { Err(anyhow::anyhow!(why)) };
    }
    let header = SavedPool::verify(&content).context("the answer is not a snapshot")?;
    if let Destination::File(file) = target
        && folder::predates_refounding(file, &header)
    {
        return Ok(refuse(&format!(
            "{} knows more than the new snapshot, whose cluster was founded anew: was a data_dir lost? Restore that file, or move it away",
            file.display()
        )));
    }
    deliver(target, &content, &header, json)
}

/// Writes a verified snapshot to its `target`, and prints its summary. The summary goes to standard error if
/// the snapshot goes to standard output.
fn deliver(
    target: &Destination,
    content: &[u8],
    header: &SavedHeader,
    json: bool,
) -> anyhow::Result<ExitCode> {
    match *target {
        Destination::Stdout => {
            files::write_to_stdout(content).context("standard output: what was written is not all")?;
            errln!("{}", describe(Path::new("-"), header, json));
        }
        Destination::File(file) => {
            files::write(file, content)?;
            outln!("{}", describe(file, header, json));
        }
        Destination::Folder(path, keep) => {
            let file = path.join(folder::name(header));
            files::write(&file, content)?;
            outln!("{}", describe(&file, header, json));
            let spared = keep.map(|keep| folder::prune(path, header, keep)).transpose()?;
            for file in spared.unwrap_or_default() {
                let file = file.display();
                errln!(
                    "warning: {file} stays, because it knows more than the new snapshot, whose cluster was founded anew: was a data_dir lost?"
                );
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Verifies and lists the snapshots of a folder, the newest last.
fn show_folder(path: &Path, json: bool) -> anyhow::Result<ExitCode> {
    let (all, mut listed, mut code) = (folder::list(path)?, Vec::new(), ExitCode::SUCCESS);
    if all.is_empty() {
        return Ok(refuse(&folder::no_snapshot(path)));
    }
    for file in all {
        match read(&file, SavedPool::verify)? {
            Ok(found) if json => listed.push(as_json(&file, &found.parsed)),
            Ok(found) => outln!("{}", describe(&file, &found.parsed, false)),
            Err(why) => code = refuse(&why),
        }
    }
    if json {
        outln!("{:#}", json!({ "snapshots": listed }));
    }
    Ok(code)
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
    let raft = node::raft_config(&config);
    let saved = match raft::is_data_dir(file) {
        true => SavedPool::of_data_dir(file, raft.redaction).map_err(|error| error.to_string()),
        false => read(file, SavedPool::read)?.map(|found| found.parsed),
    };
    let saved = match saved {
        Ok(saved) => saved,
        Err(why) => return Ok(refuse(&why)),
    };
    let header = saved.header.clone();
    if !promised {
        return Ok(refuse(
            "the old and the restored cluster would each admit the whole limit: stop the old daemons in all regions for good, and confirm that with --presume-stopped",
        ));
    }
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
            outln!("policies with `on_fault: serve` go on serving");
            outln!("in other policies, buckets begin empty; {windows}");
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

/// A snapshot's file name, bytes and parsed form.
struct LoadedSnapshot<T> {
    file: PathBuf,
    content: Vec<u8>,
    parsed: T,
}

/// Reads a snapshot from a file, from standard input, or the newest in a folder. The outer error means that
/// it is unreadable, and the inner error that its content is invalid.
fn read<T>(
    from: &Path,
    parse: fn(&[u8]) -> io::Result<T>,
) -> anyhow::Result<Result<LoadedSnapshot<T>, String>> {
    let file = match if files::is_folder(from) { folder::newest(from)? } else { Ok(from.to_owned()) } {
        Ok(file) => file,
        Err(why) => return Ok(Err(why)),
    };
    let content = files::read(&file)?;
    Ok(match parse(&content) {
        Ok(parsed) => Ok(LoadedSnapshot { file, content, parsed }),
        Err(_) if files::is_stream(&file) && content.is_empty() => {
            Err("standard input is empty; `kubectl exec` and `docker exec` pass it on only with -i".into())
        }
        Err(error) if files::is_stream(&file) => Err(format!("standard input: {error}")),
        Err(error) => Err(format!("{}: {error}", file.display())),
    })
}

fn describe(file: &Path, header: &SavedHeader, json: bool) -> String {
    if json {
        format!("{:#}", as_json(file, header))
    } else {
        format!("{}: {}", file.display(), summary(header))
    }
}

fn as_json(file: &Path, header: &SavedHeader) -> Value {
    json!({ "file": file.to_string_lossy(), "snapshot": header })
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
