//! `quorate-chaos sim --trace` and `--long-tail`.

use super::figures::Figures;
use super::limit::LimitArgs;
use super::long_tail::LongTail;
use super::passes::Replay;
use super::trace::Trace;
use crate::outcome::{exit_code, unbroken};
use anyhow::ensure;
use quorate_checks::outln;
use quorate_quota::amount::Micros;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

const PAUSE_MAX: Duration = Duration::from_secs(86_400);
const PAUSES_MAX: usize = 8;
const TENANTS_MAX: i64 = 100_000;

/// The flags of a replay.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Replay of a trace")]
#[command(group = clap::ArgGroup::new("requests").conflicts_with_all(["campaign", "Options"]))]
pub struct ReplayArgs {
    /// Replay this CSV file (`t_ms,tenant,cost`; at most 64 MiB, a million requests and a day) against three
    /// healthy regions, 80 ms apart.
    #[arg(long, value_name = "FILE.csv", group = "requests")]
    trace: Option<PathBuf>,
    /// Replay a trace of 90 s that is generated from the seed.
    #[arg(long, value_name = "SHAPE", group = "requests")]
    long_tail: Option<LongTail>,
    /// The number of tenants in the generated trace; by default enough for about 10,000 requests.
    #[arg(long, requires = "requests", conflicts_with = "trace")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=TENANTS_MAX))]
    tenants: Option<u32>,
    #[command(flatten)]
    limit: LimitArgs,
    /// The fraction of requests that go to another region than their tenant's, such as `0.1`.
    #[arg(long, value_name = "FRACTION", requires = "requests", value_parser = parse_fraction)]
    roam: Option<f64>,
    /// Replay the same tenants again after each of these pauses, such as `3m,1h`.
    #[arg(long, value_name = "PAUSES", requires = "requests", value_delimiter = ',', value_parser = parse_pause)]
    again_after: Vec<Duration>,
}

impl ReplayArgs {
    /// The trace to replay; `None` if the flags ask for no replay.
    pub fn trace(&self, seed: u64) -> anyhow::Result<Option<Trace>> {
        match &self.trace {
            Some(path) => Trace::read(path).map(Some),
            None => Ok(self.long_tail.map(|shape| shape.generate(seed, self.tenants))),
        }
    }

    /// Replays `trace` and prints the figures. The exit code is 1 after a breach.
    pub fn run(&self, trace: &Trace, seed: u64) -> anyhow::Result<ExitCode> {
        ensure!(self.again_after.len() <= PAUSES_MAX, "`--again-after` takes at most {PAUSES_MAX} pauses");
        let pauses = self.again_after.iter().copied().map(Micros::from_duration).collect();
        let replay = Replay { policy: self.limit.policy()?, roam: self.roam.unwrap_or(0.0), pauses, seed };
        trace.notes().iter().for_each(|note| outln!("{note}"));
        let replayed = replay.run(trace)?;
        outln!("{}, {}", replay.policy.limit_text(), replay.policy.mode.name());
        print_table(&self.again_after, &replayed.passes);
        let breach = replayed.breach();
        let has_admitted = replayed.passes.iter().any(|pass| pass.admitted.part > 0);
        match &breach {
            Some(breach) => outln!("BROKEN: {breach}"),
            None => outln!("{}", unbroken(has_admitted)),
        }
        Ok(exit_code(breach.is_some(), has_admitted))
    }
}

/// Prints a column for each pass.
fn print_table(pauses: &[Duration], passes: &[Figures]) {
    let titles: String = pauses.iter().map(|pause| format!("{:>14}", format!("after {pause:?}"))).collect();
    outln!("{:30}{:>14}{titles}", "", "new tenants");
    let columns: Vec<_> = passes.iter().map(Figures::rows).collect();
    for (row, (name, _)) in columns.first().into_iter().flatten().enumerate() {
        let cells: String = columns.iter().map(|column| format!("{:>14}", column[row].1)).collect();
        outln!("{name:30}{cells}");
    }
}

pub fn parse_fraction(text: &str) -> Result<f64, String> {
    let fraction = text.parse().ok().filter(|fraction| (0.0..=1.0).contains(fraction));
    fraction.ok_or_else(|| "write a number from 0 to 1, such as 0.1".to_owned())
}

fn parse_pause(text: &str) -> Result<Duration, String> {
    quorate_config::duration(text, Duration::ZERO, PAUSE_MAX)
}
