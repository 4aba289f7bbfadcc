//! `quorate policies`: shows or changes the policies of a running cluster.

mod change;
mod history;

use super::client;
use super::out::EXIT_NO;
use anyhow::{Context as _, bail};
use change::{ChangeArgs, PolicySource};
use quorate_config as config;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// Show or change the policies of a running cluster.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The subcommand
    #[command(subcommand)]
    pub action: Action,
    /// The admin listener and token
    #[command(flatten)]
    pub admin: client::AdminArgs,
}

/// The subcommands.
#[derive(Debug, clap::Subcommand)]
pub enum Action {
    /// Print the policies in force, as a policy file
    Show {
        /// Print this version from the history instead
        #[arg(long, value_name = "VERSION")]
        version: Option<u64>,
        /// Print them as JSON, with their version
        #[arg(long)]
        json: bool,
    },
    /// Compare a file with the policies in force; exit code 1 if they differ
    Diff {
        /// A policy file
        file: PathBuf,
        /// Print the differences as JSON
        #[arg(long)]
        json: bool,
    },
    /// Commit a file's policies through Raft, all or nothing
    Apply {
        /// A policy file
        file: PathBuf,
        /// The conditions and the reason
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Commit the policies of an earlier version again, as a new version
    Rollback {
        /// A version from `quorate policies history`
        version: u64,
        /// The conditions and the reason
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// List the last 100 changes: who, when, why and what
    History {
        /// Print the differences that this version made
        version: Option<u64>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

/// Runs the command.
///
/// # Errors
/// The daemon cannot be reached or a file cannot be read.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let base = args.admin.endpoint.base()?;
    let url = format!("{base}/v1/policies");
    client::block_on(async {
        match &args.action {
            Action::Show { version, json } => {
                let (version, text) = match *version {
                    Some(version) => (version, history::fetch(&args.admin, version).await?.yaml),
                    None => show(&args.admin, &url).await?,
                };
                if *json {
                    outln!("{:#}", json!({ "version": version, "policies": as_json(&text)? }));
                } else {
                    out!("{text}");
                }
                Ok(ExitCode::SUCCESS)
            }
            Action::Diff { file, json } => {
                diff(&args.admin, &show(&args.admin, &url).await?.1, file, *json).await
            }
            Action::Apply { file, change } => {
                let text = config::read(file)?;
                config::warnings::of_text(file, &text).to_string().lines().for_each(|line| errln!("{line}"));
                change::run(&args.admin, &PolicySource::File(file, text), change).await
            }
            Action::Rollback { version, change } => {
                change::run(&args.admin, &PolicySource::Version(*version), change).await
            }
            Action::History { version, json } => {
                history::print(&args.admin, *version, *json).await.map(|()| ExitCode::SUCCESS)
            }
        }
    })
}

/// Fetches the version of the policies in force, and their YAML.
pub(super) async fn show(admin: &client::AdminArgs, url: &str) -> anyhow::Result<(u64, String)> {
    let answer = admin.get(&admin.endpoint.http()?, url).await?;
    let status = answer.status();
    let etag = answer
        .headers()
        .get("etag")
        .and_then(|tag| tag.to_str().ok())
        .map(|tag| tag.trim_matches('"').to_owned());
    let text = answer.text().await.context("the answer broke off")?;
    if !status.is_success() {
        bail!("{url} answered {status}: {}; give --admin a region's admin address", client::detail(&text));
    }
    let version = etag.and_then(|tag| tag.parse().ok()).with_context(|| format!("{url} names no version"))?;
    Ok((version, text))
}

/// Converts a policy file's list to JSON, with YAML's typing of numbers and booleans.
pub(super) fn as_json(yaml: &str) -> anyhow::Result<Value> {
    let file: Value = serde_saphyr::from_str(yaml).context("the policies in force are no YAML")?;
    file.get("policies").cloned().context("the policies in force are no policy file")
}

/// Compares the policies `in_force` with those of a `file`, ignoring format and order. Prints the policies
/// that only one side has.
async fn diff(
    admin: &client::AdminArgs,
    in_force: &str,
    file: &Path,
    json: bool,
) -> anyhow::Result<ExitCode> {
    let text = config::read(file)?;
    let normalized = |name: &Path, text: &str| -> anyhow::Result<Vec<String>> {
        let policies = config::policies::parse(name, text, None)?;
        Ok(policies.iter().map(config::print::policy).collect())
    };
    let before = config::policies::parse(Path::new("policies in force"), in_force, None)?;
    let after = config::policies::parse(file, &text, None)?;
    let [mut old, mut new] =
        [before, after].map(|all| all.iter().map(config::print::policy).collect::<Vec<_>>());
    // `apply` keeps a gateway's policies, whether or not the file repeats them.
    if let Some((_, followed)) = in_force.split_once(config::print::FOLLOWED_HEADING) {
        let followed = normalized(Path::new("policies in force"), &format!("policies:\n{followed}"))?;
        old.retain(|policy| !followed.contains(policy));
        new.retain(|policy| !followed.contains(policy));
    }
    let removed: Vec<&String> = old.iter().filter(|policy| !new.contains(policy)).collect();
    let added: Vec<&String> = new.iter().filter(|policy| !old.contains(policy)).collect();
    let is_same = removed.is_empty() && added.is_empty();
    let preview = if added.is_empty() { Ok(Default::default()) } else { change::preview(admin, text).await };
    if json {
        let mut answer = json!({ "same": is_same, "only_in_force": removed, "only_in_file": added });
        if let Some(preview) = preview.as_ref().ok().filter(|preview| !preview.withheld.is_empty()) {
            answer["withheld"] = json!(preview.withheld);
        }
        if let Some(preview) = preview.as_ref().ok().filter(|preview| !preview.layout_changes.is_empty()) {
            answer["layout_changes"] = json!(preview.layout_changes);
        }
        if let Some(preview) = preview.as_ref().ok().filter(|preview| !preview.changes.is_empty()) {
            answer["changes"] = json!(preview.changes);
        }
        outln!("{answer:#}");
    } else {
        removed.iter().for_each(|removed| outln!("- {removed}"));
        added.iter().for_each(|added| outln!("+ {added}"));
        preview.iter().flat_map(change::effects).for_each(|line| outln!("{line}"));
    }
    match preview {
        Ok(preview) => {
            preview.withheld.iter().for_each(|withheld| errln!("warning: {withheld}"));
            preview.layout_changes.iter().for_each(|change| errln!("warning: {change}"));
        }
        Err(error) => errln!(
            "note: cannot tell whom this would deny, or whether it would withhold part of a quota: {error:#}"
        ),
    }
    Ok(ExitCode::from(if is_same { 0 } else { EXIT_NO }))
}
