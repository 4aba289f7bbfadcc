//! `quorate withheld`: shows withheld tokens, and gives them back. A quota *withholds* tokens when it counts
//! them as spent because a data loss, a restore or a change has left that in doubt.

use super::client;
use super::out::EXIT_NO;
use quorate_server::state::{GivenBack, WithheldList, WithholdingState};
use reqwest::Method;
use serde_json::json;
use std::process::ExitCode;

/// Show what quotas withhold after data loss, a restore or a change, or give it back.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The subcommand
    #[command(subcommand)]
    pub action: Action,
    /// The admin listener and token
    #[command(flatten)]
    pub admin: client::AdminArgs,
    /// Print the answer as JSON
    #[arg(long, global = true)]
    pub json: bool,
}

/// The subcommands.
#[derive(Debug, clap::Subcommand)]
pub enum Action {
    /// Print each quota that withholds a part of its running window
    List,
    /// Give that part back to all buckets, although some may have spent it. Exit code 1: something is
    /// still withheld
    GiveBack {
        /// The quota's name
        #[arg(long, required_unless_present = "all")]
        policy: Option<String>,
        /// Every quota
        #[arg(long, conflicts_with = "policy")]
        all: bool,
        /// Why, for the audit trail
        #[arg(long)]
        reason: String,
        /// Print what may pass twice, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
}

/// Runs the command.
///
/// # Errors
/// The daemon is unreachable or refuses.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let admin = args.admin.connect()?;
    client::block_on(async {
        let (text, lines, is_done) = match &args.action {
            Action::List => {
                let (text, list): (_, WithheldList) =
                    admin.send(admin.request(Method::GET, "withheld", &[])).await?;
                let lines = list.withheld.iter().map(|part| format!("{part}{}", part.plan_lines()));
                (text, lines.collect(), true)
            }
            Action::GiveBack { policy, reason, dry_run, .. } => {
                let query = [("dry_run", if *dry_run { "1" } else { "0" })];
                let request = admin.request(Method::POST, "withheld/give-back", &query);
                let body = json!({ "policy": policy, "reason": reason });
                let (text, answer): (_, GivenBack) = admin.send(client::with_json(request, &body)).await?;
                (text, describe(&answer), answer.still_withheld.is_empty())
            }
        };
        match args.json {
            true => outln!("{text}"),
            false if lines.is_empty() => outln!("nothing is withheld"),
            false => outln!("{}", lines.join("\n")),
        }
        Ok(ExitCode::from(if is_done { 0 } else { EXIT_NO }))
    })
}

fn describe(answer: &GivenBack) -> Vec<String> {
    let (gives, may) = if answer.dry_run { ("would give", "could") } else { ("gives", "may") };
    let given = |part: &WithholdingState| {
        let (risk, plans) = (part.risk(), part.plan_lines());
        format!("`{}` {gives} back what it withheld; {risk} {may} pass twice{plans}", part.policy)
    };
    let left = |part: &WithholdingState| {
        format!("{part}; {}", part.obstacle.as_deref().unwrap_or("that cannot be given back now"))
    };
    answer.given_back.iter().map(given).chain(answer.still_withheld.iter().map(left)).collect()
}
