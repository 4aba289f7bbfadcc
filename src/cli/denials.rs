//! `quorate denials`: who was limited and why, and whom a shadow policy would have denied.

use super::client::{self, AdminClient};
use super::table::{escaped, table};
use quorate_server::state::{BucketDenials, BucketPeak, DenialReport, DenialTotal, amount_text};
use reqwest::Method;
use std::process::ExitCode;

/// Show who was denied in the last 14 days and why, and whom shadow policies would have denied.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Only buckets with these values, such as 192.0.2.7 or tenant=42
    #[arg(value_name = "VALUE")]
    pub values: Vec<String>,
    /// Only this policy; also shows how much of its limit the busiest tenants ask for
    #[arg(long, value_name = "NAME")]
    pub policy: Option<String>,
    /// Only the hours since this time, such as 2026-03-17 or 2026-03-17T09:00Z
    #[arg(long, value_name = "TIME")]
    pub from: Option<String>,
    /// Only the hours before this time
    #[arg(long, value_name = "TIME")]
    pub to: Option<String>,
    /// Show at most N buckets
    #[arg(long, value_name = "N", default_value_t = 20)]
    pub rows: usize,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// The admin listener and token
    #[command(flatten)]
    pub admin: client::AdminArgs,
}

/// Runs the command.
///
/// # Errors
/// The daemon is unreachable or refuses.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let (admin, rows) = (args.admin.connect()?, Some(args.rows.to_string()));
    let flags = [("policy", &args.policy), ("from", &args.from), ("to", &args.to), ("limit", &rows)];
    let flags = flags.into_iter().filter_map(|(key, value)| Some((key, value.as_deref()?)));
    let query = Vec::from_iter(flags.chain(args.values.iter().map(|value| ("tenant", value.as_str()))));
    let (text, report) = client::block_on(fetch(&admin, &query))?;
    match args.json {
        true => outln!("{text}"),
        false if args.values.is_empty() => out!("{}", describe_all(&report)),
        false => out!("{}", describe_selected(&report)),
    }
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn fetch(
    admin: &AdminClient,
    query: &[(&str, &str)],
) -> anyhow::Result<(String, DenialReport)> {
    admin.send(admin.request(Method::GET, "denials", query)).await
}

fn describe_all(report: &DenialReport) -> String {
    let total = |DenialTotal { policy, reason, requests, unnamed }: &DenialTotal| {
        let requests = format!("{requests} request{}", if *requests == 1 { "" } else { "s" });
        let done = match reason.as_str() {
            DenialReport::WOULD_DENY => format!("would deny {requests}"),
            reason => format!("denied {requests} with {reason}"),
        };
        let unnamed =
            if *unnamed > 0 { format!("; {unnamed} of them count under no name") } else { String::new() };
        format!("  {} {done}{unnamed}\n", escaped(policy))
    };
    let totals = match report.totals.is_empty() {
        true => format!("nothing was denied since {}, and no shadow would have\n", report.from),
        false => format!("since {}:\n{}", report.from, String::from_iter(report.totals.iter().map(total))),
    };
    let head = ["BUSIEST TENANT", "ASKED FOR AT MOST", "OF ITS LIMIT", "AROUND"];
    let busiest = (!report.busiest.is_empty()).then(|| table(head, report.busiest.iter().map(peak)));
    Vec::from_iter([Some(totals), buckets(report), busiest].into_iter().flatten()).join("\n")
        + &caveat(report)
}

/// Formats the denials of the buckets that were asked for, or says why there may be none to show.
pub(super) fn describe_selected(report: &DenialReport) -> String {
    let mut text =
        buckets(report).unwrap_or_else(|| format!("no denials are recorded since {}\n", report.from));
    let crowded =
        Vec::from_iter(report.totals.iter().filter(|of| of.unnamed > 0).map(|of| escaped(&of.policy)));
    if !crowded.is_empty() {
        let policies = Vec::from_iter(std::collections::BTreeSet::from_iter(crowded)).join(", ");
        text += &format!(
            "some may count under no name: an hour keeps only the most denied buckets of {policies}\n"
        );
    }
    text + &caveat(report)
}

fn buckets(report: &DenialReport) -> Option<String> {
    let row = |of: &BucketDenials| {
        let reason = if of.reason == DenialReport::WOULD_DENY { "would deny" } else { &of.reason };
        [
            tenant(&of.what),
            &of.policy,
            reason,
            &of.requests.to_string(),
            &of.first,
            &of.last,
            &of.regions.join(", "),
        ]
        .map(str::to_owned)
    };
    let head = ["TENANT", "POLICY", "REASON", "REQUESTS", "FIRST", "LAST", "REGIONS"];
    let more = if report.more { "and more, with fewer requests: `quorate denials --rows N`\n" } else { "" };
    (!report.denials.is_empty()).then(|| table(head, report.denials.iter().map(row)) + more)
}

fn peak(BucketPeak { what, asked, limit, per, at, unit, .. }: &BucketPeak) -> [String; 4] {
    let amount = |tokens: u64| amount_text(unit.as_ref(), tokens);
    let percent = (u128::from(*asked) * 100).checked_div((*limit).into());
    let share = percent.map_or("it is 0".into(), |percent| format!("{percent}% of {}", amount(*limit)));
    [tenant(what).into(), format!("{} per {per}", amount(*asked)), share, at.clone()]
}

/// The text to show for a bucket's tenant, given the bucket's description. An empty description means a
/// policy without keys, whose one bucket is everybody's.
fn tenant(what: &str) -> &str {
    if what.is_empty() { "(everybody)" } else { what }
}

fn caveat(report: &DenialReport) -> String {
    match report.incomplete.is_empty() {
        true => String::new(),
        false => format!("denials in {} may be missing\n", escaped(&report.incomplete.join(", "))),
    }
}
