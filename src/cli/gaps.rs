//! `quorate gaps`: lists the *gaps*, the times for which counts of usage may be missing, and closes those
//! that have no end yet.

use super::client;
use quorate_server::state::{GapsEnded, UsageGap, UsagePage};
use reqwest::Method;
use serde_json::json;
use std::process::ExitCode;

/// List the times for which usage may be missing, or end those of a replica that is gone.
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
    /// Print the gaps of the last 90 days
    List,
    /// Say that a region's silent replicas have stopped, so that their gaps mark no later rows
    End {
        /// The region of those replicas
        region: String,
        /// Why, for the audit trail
        #[arg(long)]
        reason: String,
    },
}

/// Runs the command.
///
/// # Errors
/// The daemon is unreachable or refuses.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let admin = args.admin.connect()?;
    client::block_on(async {
        match &args.action {
            Action::List => {
                let request = admin.request(Method::GET, "usage", &[("limit", "1")]);
                let (_, UsagePage { gaps, .. }) = admin.send(request).await?;
                match args.json {
                    true => outln!("{}", json!({ "gaps": gaps })),
                    false if gaps.is_empty() => outln!("no usage is missing"),
                    false => outln!("{}", gaps.iter().map(describe).collect::<Vec<_>>().join("\n")),
                }
            }
            Action::End { region, reason } => {
                let request = admin.request(Method::POST, "gaps/end", &[]);
                let body = json!({ "region": region, "reason": reason });
                let (text, GapsEnded { ended }) = admin.send(client::with_json(request, &body)).await?;
                match ended {
                    _ if args.json => outln!("{text}"),
                    0 => outln!("{region} has no open gap"),
                    _ => outln!("the open gaps of {region} end now"),
                }
            }
        }
        Ok(ExitCode::SUCCESS)
    })
}

pub(super) fn describe(UsageGap { region, from, to, open, policies }: &UsageGap) -> String {
    let from = from.as_ref().map(|from| format!(" from {from}")).unwrap_or_default();
    let mut text = format!("some usage of {region}{from} until {to} may be missing");
    if !policies.is_empty() {
        text += &format!(", in {}", policies.join(", "));
    }
    if *open {
        text += &format!("; a replica is still silent: once it has stopped, run `quorate gaps end {region}`");
    }
    text
}
