//! What faults cost the callers of real regions with replicas, compared with one ideal limiter.
//!
//! Each outage has a cluster of its own, and each line of the table a policy of its own in it.

mod callers;
mod judge;
mod rows;
mod site;
mod traces;

use clap::ValueEnum as _;
use futures::{FutureExt as _, StreamExt as _, stream};
use rows::{Outage, Row};
use site::Site;
use std::num::NonZeroUsize;
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use traces::Traces;

/// Time for leases to grow before a short outage.
const WARM_UP: Duration = Duration::from_secs(15);
/// The long outages all run at once, and this many short ones beside them.
const SHORT_AT_ONCE: usize = 2;

#[derive(clap::Parser)]
pub struct Args {
    /// Only these.
    outages: Vec<Outage>,
    /// A folder with web.csv and chat.csv, whose columns are t_ms, tenant and cost [default: generated ones]
    #[arg(long, value_name = "FOLDER")]
    traces: Option<PathBuf>,
    /// Send one in this many of the web's tenants, and half as many of the chat's.
    #[arg(long, value_name = "N", default_value = "4")]
    one_in: NonZeroUsize,
    /// How much of a trace is sent before it repeats. The fault begins after the first pass.
    #[arg(long, value_name = "SECONDS", value_parser = seconds, default_value = "90")]
    pass: Duration,
    /// How long a partition, or a member's absence, lasts.
    #[arg(long, value_name = "SECONDS", value_parser = seconds, default_value = "300")]
    lasts: Duration,
    /// How long the callers go on after the fault.
    #[arg(long, value_name = "SECONDS", value_parser = seconds, default_value = "60")]
    after: Duration,
}

fn seconds(text: &str) -> Result<Duration, String> {
    let seconds = text.parse().ok().filter(|seconds| (1..=86_400).contains(seconds));
    seconds.map(Duration::from_secs).ok_or_else(|| "want 1 to 86400 seconds".to_owned())
}

/// Prints each outage's lines as it ends. One that fails does not stop the others.
pub async fn measure(args: &Args) -> anyhow::Result<()> {
    let traces = &Traces::load(args.traces.as_deref(), args.pass, args.one_in.get())?;
    let outages = if args.outages.is_empty() { Outage::value_variants() } else { &args.outages };
    let (long, short): (Vec<_>, Vec<_>) = outages.iter().copied().partition(|outage| outage.is_long());
    let lane = |outages: Vec<Outage>, at_once| {
        let attempt = move |outage| AssertUnwindSafe(run(outage, args, traces)).catch_unwind();
        stream::iter(outages).map(attempt).buffer_unordered(at_once)
    };
    println!("| fault | traffic and limit | setting | {} |", judge::COLUMNS.join(" | "));
    println!("{}|", "| --- ".repeat(3 + judge::COLUMNS.len()));
    let results: Vec<_> =
        stream::select(lane(long, outages.len()), lane(short, SHORT_AT_ONCE)).collect().await;
    anyhow::ensure!(results.iter().all(Result::is_ok), "some outages could not be measured: see above");
    Ok(())
}

async fn run(outage: Outage, args: &Args, traces: &Traces) {
    let rows = site::accepted(outage.rows()).await;
    let mut site = Site::start(outage, &rows).await;
    // One more pass covers the time that commands and restarts take.
    let passes = (args.lasts + args.after).as_secs().div_ceil(args.pass.as_secs()) + 2;
    for row in rows.iter().filter(|row| row.is_prepaid()) {
        site.register(&callers::names(row, traces.of(row.traffic), passes)).await;
    }
    let stop = CancellationToken::new();
    let call = |row: &Row| {
        let replica = site.replica_of(row.region);
        tokio::spawn(callers::send(row.clone(), traces.of(row.traffic).clone(), replica, stop.clone()))
    };
    let loads = Vec::from_iter(rows.iter().map(call));
    let running = stop.drop_guard();
    sleep(if outage.is_long() { args.pass } else { WARM_UP }).await;
    let fault = site.inject(outage, args.lasts).await;
    sleep(args.after).await;
    drop(running);

    let calls = futures::future::try_join_all(loads).await.expect("no caller panics");
    let usage = rows.iter().zip(&calls).map(|(row, calls)| site.usage(row, judge::admitted_tokens(calls)));
    let usage = futures::future::join_all(usage).await;
    let mut title = format!("{}{}", outage.title(), fault.note);
    for ((row, calls), usage) in rows.iter().zip(&calls).zip(usage) {
        let cells = judge::cells(row, calls, fault.counts_from, usage).join(" | ");
        println!("| {} | {} | `{}` | {cells} |", std::mem::take(&mut title), row.title(), row.setting);
    }
}
