//! `quorate customers cancel`, and the formatting of a customer's scheduled changes for a terminal.

use crate::cli::EXIT_NO;
use crate::cli::client::AdminClient;
use crate::cli::table::escaped;
use quorate_server::state::{CustomerState, CustomersChanged, ScheduledState};
use reqwest::Method;
use std::process::ExitCode;

/// The arguments of `cancel`.
#[derive(Debug, clap::Args)]
pub struct Cancel {
    /// The value of the policies' `customer_key`
    pub name: String,
    /// The change's number, as `customers show` lists it
    #[arg(required_unless_present = "all")]
    pub id: Option<u64>,
    /// Cancel all of the customer's scheduled changes
    #[arg(long, conflicts_with = "id")]
    pub all: bool,
    /// The reason, for the audit trail
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    pub reason: String,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

pub(super) async fn cancel(admin: &AdminClient, args: &Cancel) -> anyhow::Result<ExitCode> {
    let path = super::path(&args.name);
    let (_, CustomerState { scheduled, .. }) = admin.send(admin.request(Method::GET, &path, &[])).await?;
    let ids = args.id.map_or_else(|| scheduled.iter().map(|change| change.id).collect(), |id| vec![id]);
    let mut cancelled = 0;
    for id in ids {
        let path = format!("{path}/scheduled/{id}/cancel");
        let (_, answer): (_, CustomersChanged) =
            admin.send(admin.request(Method::POST, &path, &[("reason", &args.reason)])).await?;
        cancelled += answer.cancelled;
        if let Some(change) = scheduled.iter().find(|change| change.id == id && answer.cancelled > 0) {
            let done = if change.at.is_some() { "is cancelled" } else { "has begun, and now stays for good" };
            super::print_note(args.json, &format!("change {id} {done}"));
        }
    }
    if cancelled == 0 {
        let which = args.id.map_or("changes".into(), |id| format!("change {id}"));
        errln!("nothing was cancelled: {} has no scheduled {which}", escaped(&args.name));
    }
    super::show(admin, &args.name, args.json, None).await?;
    Ok(if cancelled > 0 || args.all { ExitCode::SUCCESS } else { ExitCode::from(EXIT_NO) })
}

/// A line for each scheduled change, the next one due first.
pub(super) fn describe(scheduled: &[ScheduledState]) -> String {
    let mut scheduled = Vec::from_iter(scheduled);
    scheduled.sort_by_key(|change| change.at.as_ref().or(change.until.as_ref()));
    let line = |ScheduledState { id, change, by, reason, .. }: &ScheduledState| {
        format!("  scheduled change {id}: {}\n", super::attributed(change, by, reason))
    };
    scheduled.into_iter().map(line).collect()
}

/// Warns that a change of customers has `cancelled` this many of their scheduled changes.
pub(super) fn warn_of_cancelled(cancelled: u64, dry_run: bool) {
    let (does, plural) =
        (if dry_run { "would cancel" } else { "has cancelled" }, if cancelled > 1 { "s" } else { "" });
    if cancelled > 0 {
        errln!("warning: this {does} {cancelled} scheduled change{plural}, wholly or in part");
    }
}
