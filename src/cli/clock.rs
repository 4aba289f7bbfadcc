//! `quorate clock`: sets cluster time, the clock that all regions share for quota windows, back after wrong
//! wall clocks have pushed it ahead.

use super::client;
use quorate_server::state::{TimeSetBack, offset_text, span_text};
use reqwest::Method;
use serde_json::json;
use std::process::ExitCode;

/// Set cluster time back after the wall clocks were ahead.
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
    /// Set cluster time to that of most wall clocks, although quotas may then be spent twice
    SetBack {
        /// Why, for the audit trail
        #[arg(long)]
        reason: String,
        /// Print the clocks, what may pass twice and what would be marked, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
}

/// Runs the command.
///
/// # Errors
/// The daemon is unreachable or refuses.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let (admin, Action::SetBack { reason, dry_run }) = (args.admin.connect()?, &args.action);
    client::block_on(async {
        let query = [("dry_run", if *dry_run { "1" } else { "0" })];
        let request = admin.request(Method::POST, "clock/set-back", &query);
        let body = json!({ "reason": reason });
        let (text, answer): (_, TimeSetBack) = admin.send(client::with_json(request, &body)).await?;
        outln!("{}", if args.json { text } else { describe(&answer).join("\n") });
        Ok(ExitCode::SUCCESS)
    })
}

fn describe(answer: &TimeSetBack) -> Vec<String> {
    let TimeSetBack { from, to, rows_marked, .. } = answer;
    let clock = |(region, ms): (&String, &Option<i64>)| {
        format!("{region} {}", ms.map_or("does not answer".into(), offset_text))
    };
    let clocks = format!("wall clocks: {}", Vec::from_iter(answer.offsets_ms.iter().map(clock)).join(", "));
    let Some(billed_from) = &answer.billed_from else {
        return vec![clocks, format!("cluster time stays at {from}: most wall clocks are not far behind it")];
    };
    let (is, may) = if answer.dry_run { ("would be", "could") } else { ("is", "may") };
    let twice = match answer.spendable_twice.join("`, `") {
        names if names.is_empty() => "no running window had ended, so no quota can be spent twice".into(),
        names => format!("each bucket {may} spend its quota twice in the running window of `{names}`"),
    };
    let since = answer.wrong_since.as_deref().unwrap_or("an unknown time");
    vec![
        clocks,
        format!("cluster time {is} set back {}, from {from} to {to}", span_text(answer.by_ms)),
        twice,
        format!("usage since {since} stays billed to the windows from {billed_from} to {from}"),
        format!("the usage of both times {is} marked `wrong_clock`; rows so far: {rows_marked}"),
    ]
}
