//! `quorate fail-open`: lets one region admit each tenant's whole limit by itself while it is cut off from
//! the others.

use super::client;
use quorate_config::decode::duration;
use quorate_server::admin::FAIL_OPEN_MAX;
use quorate_server::state::FailOpenState;
use reqwest::Method;
use serde_json::json;
use std::process::ExitCode;
use std::time::Duration;

/// Let one region give each tenant its whole limit while it is cut off, as `on_partition: local` does. It
/// needs no quorum. Without a majority, run it against every region.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// How long, such as 30m or 1h; at most 24h
    #[arg(long = "for", value_name = "TIME", value_parser = length)]
    #[arg(required_unless_present = "end", requires = "reason")]
    pub length: Option<Duration>,
    /// End it now
    #[arg(long, conflicts_with = "length")]
    pub end: bool,
    /// One policy in place of all
    #[arg(long)]
    pub policy: Option<String>,
    /// Why, for the audit trail
    #[arg(long)]
    pub reason: Option<String>,
    /// The admin listener and token
    #[command(flatten)]
    pub admin: client::AdminArgs,
    /// Print the answer as JSON
    #[arg(long)]
    pub json: bool,
}

fn length(text: &str) -> Result<Duration, &'static str> {
    duration(text, Duration::from_secs(1), FAIL_OPEN_MAX)
        .map_err(|_| "give a time from 1s to 24h, such as 30m")
}

/// Runs the command.
///
/// # Errors
/// The daemon is unreachable or refuses.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let (admin, Args { policy, reason, .. }) = (args.admin.connect()?, args);
    let (path, body) = match args.length {
        Some(time) => ("fail-open", json!({ "seconds": time.as_secs(), "policy": policy, "reason": reason })),
        None => ("fail-open/end", json!({ "policy": policy, "reason": reason })),
    };
    let request = client::with_json(admin.request(Method::POST, path, &[]), &body);
    let (text, state): (_, FailOpenState) = client::block_on(admin.send(request))?;
    outln!("{}", if args.json { text } else { describe(&state).join("\n") });
    Ok(ExitCode::SUCCESS)
}

fn describe(FailOpenState { region, orders, cut_off, warnings }: &FailOpenState) -> Vec<String> {
    let effect = match (orders.is_empty(), cut_off) {
        (true, _) => format!("`{region}` does not fail open"),
        (false, true) => {
            "it is cut off, and gives each tenant its whole limit; other regions need their own order".into()
        }
        (false, false) => "it is not cut off, so nothing changes until it is".into(),
    };
    let orders = orders.iter().map(|order| format!("`{region}` fails open for {order}"));
    orders.chain([effect]).chain(warnings.iter().map(|warning| format!("warning: {warning}"))).collect()
}
