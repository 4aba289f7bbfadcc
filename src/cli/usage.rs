//! `quorate usage`: lists or exports the usage rows, which count the tokens that each bucket has used in each
//! window.

use super::client::{self, AdminClient};
use super::out::Stdout;
use super::table::{escaped, table};
use anyhow::Context as _;
use quorate_server::admin::{GAPS_HEADER, STALE_HEADER, UsageQuery};
use quorate_server::state::{UsageGap, UsagePage, UsageState, amount_text};
use reqwest::Method;
use std::io::{IsTerminal as _, Write as _};
use std::process::ExitCode;
use std::time::Duration;

/// The timeout of a request for usage. Exporting, summing or filtering a full usage table may take this long.
pub(super) const SCAN_TIMEOUT: Duration = Duration::from_secs(1_800);

/// List or export what customers have used.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Only this policy
    #[arg(long, value_name = "NAME")]
    pub policy: Option<String>,
    /// Only this customer
    #[arg(long, value_name = "NAME")]
    pub customer: Option<String>,
    /// Only windows that end after this time, such as 2026-03-01. A date is in each policy's time zone
    #[arg(long, value_name = "TIME")]
    pub from: Option<String>,
    /// Only windows that end by this time
    #[arg(long, value_name = "TIME")]
    pub to: Option<String>,
    /// Select the windows that start between --from and --to instead, or all that overlap them. With
    /// `overlap`, adjacent ranges do not add up [default: end]
    #[arg(long, value_name = "RULE", value_parser = ["end", "start", "overlap"])]
    pub select_by: Option<String>,
    /// Only those that have used at least this share of their limit, such as 80%. Open estimates do not
    /// count. Without --from and --to, only running windows
    #[arg(long, value_name = "PERCENT")]
    pub above: Option<String>,
    /// Only those with less than this amount left. Without --from and --to, only running windows and prepaid
    /// credit
    #[arg(long, value_name = "N")]
    pub left_below: Option<String>,
    /// Add up each policy's rows that agree in these keys, such as customer,model. `start` keeps windows
    /// apart, and "" gives one sum for each policy
    #[arg(long, value_name = "KEYS")]
    pub sum_by: Option<String>,
    /// Only buckets with these values
    #[arg(value_name = "KEY=VALUE")]
    pub values: Vec<String>,
    /// Print CSV
    #[arg(long, conflicts_with = "json")]
    pub csv: bool,
    /// Print a line of JSON for each row
    #[arg(long)]
    pub json: bool,
    /// The admin listener and token.
    #[command(flatten)]
    pub admin: client::AdminArgs,
}

/// Runs the command.
///
/// # Errors
/// The arguments are invalid, or the daemon is unreachable or refuses.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let named = [
        ("policy", &args.policy),
        ("customer", &args.customer),
        ("from", &args.from),
        ("to", &args.to),
        (UsageQuery::ABOVE[1], &args.above),
        (UsageQuery::LEFT_BELOW[1], &args.left_below),
        (UsageQuery::SUM_BY[1], &args.sum_by),
        (UsageQuery::SELECT_BY[1], &args.select_by),
    ];
    let mut query = client::pairs(&args.values)?;
    query.extend(named.into_iter().filter_map(|(name, value)| Some((name, value.as_deref()?))));
    let admin = args.admin.connect()?;
    client::block_on(async {
        let has_rows =
            if args.csv { export(&admin, &query).await? } else { list(&admin, &query, args.json).await? };
        let Some(name) = args.customer.as_deref().filter(|_| !has_rows) else { return Ok(ExitCode::SUCCESS) };
        if !super::customers::is_unknown(&admin, name).await? {
            return Ok(ExitCode::SUCCESS);
        }
        errln!("{} is not registered and has no usage; check the spelling", escaped(name));
        Ok(ExitCode::FAILURE)
    })
}

/// Prints the usage as CSV. Returns whether there was a row.
async fn export(admin: &AdminClient, query: &[(&str, &str)]) -> anyhow::Result<bool> {
    let request =
        |more| admin.request(Method::GET, "usage", &[query, &[more]].concat()).timeout(SCAN_TIMEOUT);
    let whole = request(("format", "csv"));
    let answer = admin.accepted(admin.answer(whole).await?).await?;
    let has_gaps = answer.headers().get(GAPS_HEADER).is_some_and(|gaps| gaps != "0");
    let is_stale = answer.headers().contains_key(STALE_HEADER);
    let has_rows = print_export(answer).await?;
    if has_gaps || is_stale {
        let (_, UsagePage { gaps, stale, .. }) = admin.send(request(("limit", "1"))).await?;
        warn_of(&gaps, &stale);
    }
    Ok(has_rows)
}

/// Passes CSV on to standard output, as it arrives. Returns whether there was a row.
pub(super) async fn print_export(mut answer: reqwest::Response) -> anyhow::Result<bool> {
    let (is_terminal, mut unprinted) = (std::io::stdout().is_terminal(), Vec::new());
    let mut lines = 0;
    while let Some(chunk) =
        answer.chunk().await.context("the export broke off, so what was written is not all")?
    {
        lines += chunk.iter().filter(|byte| **byte == b'\n').take(2).count();
        if is_terminal {
            // A chunk may end within a character, but every row ends its line.
            unprinted.extend_from_slice(&chunk);
            let lines = unprinted.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
            out!("{}", String::from_utf8_lossy(unprinted.drain(..lines).as_slice()));
        } else {
            Stdout.write_all(&chunk).context("standard output")?;
        }
    }
    Stdout.flush().context("standard output")?;
    Ok(lines > 1)
}

fn warn_of(gaps: &[UsageGap], stale: &[String]) {
    stale.iter().for_each(|why| errln!("warning: open rows may lack the latest requests: {why}"));
    gaps.iter().for_each(|gap| errln!("warning: {}", super::gaps::describe(gap)));
}

/// Prints the usage as a table or as JSON. Returns whether there was a row.
async fn list(admin: &AdminClient, query: &[(&str, &str)], json: bool) -> anyhow::Result<bool> {
    let (mut after, mut has_rows) = (None::<String>, false);
    loop {
        let paging = [("limit", "10000")].into_iter().chain(after.as_deref().map(|after| ("after", after)));
        let query: Vec<_> = query.iter().copied().chain(paging).collect();
        let (_, UsagePage { usage, next, gaps, stale }) =
            admin.send(admin.request(Method::GET, "usage", &query).timeout(SCAN_TIMEOUT)).await?;
        has_rows |= !usage.is_empty();
        if json {
            out!(
                "{}",
                usage
                    .iter()
                    .map(|row| serde_json::to_string(row).unwrap_or_default() + "\n")
                    .collect::<String>()
            );
        } else {
            out!(
                "{}",
                table(
                    ["POLICY", "BUCKET", "START", "END", "USED", "LIMIT", "STATE", "PLAN"],
                    usage.into_iter().map(cells)
                )
            );
        }
        after = next;
        if after.is_none() {
            warn_of(&gaps, &stale);
            return Ok(has_rows);
        }
    }
}

fn cells(row: UsageState) -> [String; 8] {
    let values: Vec<String> = row.values.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let mut state = String::from(if row.is_final { "final" } else { "open" });
    if row.wrong_clock {
        state += "; the clock was wrong";
    } else if !row.lost.is_empty() {
        state += &format!("; data was lost in {}", row.lost.join(", "));
    }
    if row.incomplete {
        state += "; other buckets are missing";
    }
    let (unit, used) = (row.unit.as_ref(), row.used);
    for (tokens, what) in [(row.held, "held"), (row.abandoned, "abandoned")].into_iter().filter(|of| of.0 > 0)
    {
        state += &format!("; {} {what}", amount_text(unit, tokens));
    }
    let limit = row.limit.map(|limit| amount_text(unit, limit));
    let [start, end, limit, plan] =
        [row.start, row.end, limit, row.plan].map(|text| text.unwrap_or_else(|| "-".into()));
    [row.policy, values.join(" "), start, end, amount_text(unit, used), limit, state, plan]
}
