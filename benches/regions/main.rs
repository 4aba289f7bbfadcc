//! Three real regions, 80 ms apart, with a long tail of tenants: `cargo bench --bench regions`.
//!
//! | arguments | measures | takes |
//! | --- | --- | --- |
//! | none, or `-- decisions [TENANTS]` | `strict`, `split` and limitador side by side | four minutes |
//! | `-- applications` | ids, plans, batches, credit, permits and forward-auth | six minutes |
//! | `-- memory` | the daemon's memory under load | a minute |
//! | `-- flood` | the tail after a flood of new keys | ten minutes |
//! | `-- idle [TENANTS]` | what a million idle leases cost | up to ten minutes |
//! | `-- faults [FAULT]` | how soon tenants are served after losing a region or its data | a minute |
//! | `-- outages [OUTAGE]...` | what faults cost callers, by policy; `outages --help` has its flags | nine minutes |
//! | `-- customers [CUSTOMERS]` | a million customers and their usage | a quarter of an hour |
//! | `-- commands [CUSTOMERS]` | each admin command at 20,000 and 200,000 customers | three minutes |
//! | `-- shards` | a plan on one Redis, and on three and six masters, beside the last release | three minutes |
//! | `-- book [CUSTOMERS]` | how a million customers reach a replica, beside the last release | two minutes |
//! | `-- size [CUSTOMERS]` | reports of usage, new addresses and a restart, beside the last release | five minutes |
//! | `-- turn [TENANTS]` | 1.5 million tenants over the end of a month | half an hour |
//!
//! `DAEMON_BINARY` names another build of the daemon, `RELEASED_BINARY` the last release, and
//! `LIMITADOR_BINARY` limitador's server.
#![allow(clippy::disallowed_methods, reason = "tests and benchmarks measure with whatever clock they like")]

mod applications;
mod book;
mod cluster;
mod commands;
mod customers;
mod decisions;
mod faults;
mod idle;
mod limitador;
mod outages;
mod setup;
mod shards;
mod size;

#[allow(unused, reason = "the judge of answers uses more of it")]
#[path = "../../chaos/checks/src/reference.rs"]
mod reference;

#[allow(dead_code, reason = "the tests use more of it")]
#[path = "../../tests/it/support/mod.rs"]
mod support;

use anyhow::{Context as _, anyhow, bail};
use clap::{Parser as _, ValueEnum};
use faults::Fault;
use std::num::NonZeroU32;

#[tokio::main(worker_threads = 2)]
async fn main() -> anyhow::Result<()> {
    // What `cargo bench` itself adds.
    let args: Vec<String> = std::env::args().skip(1).filter(|arg| arg != "--bench").collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        // The test runner and others list targets this way; there is nothing to list.
        ["--list", ..] => {}
        [] | ["decisions"] => decisions::compare(100_000).await,
        ["decisions", tenants] => decisions::compare(number(tenants)?).await,
        ["applications"] => applications::compare().await,
        ["memory"] => applications::memory().await,
        ["flood"] => applications::flood().await,
        ["idle"] => idle::compare(1_000_000).await,
        ["idle", tenants] => idle::compare(number(tenants)?).await,
        ["faults"] => faults::measure(Fault::value_variants()).await,
        ["faults", name] => faults::measure(&[named(name)?]).await,
        ["outages", ..] => outages::measure(&outages::Args::parse_from(&args)).await?,
        ["customers"] => customers::measure(1_000_000).await,
        ["customers", customers] => customers::measure(number(customers)?).await,
        ["commands"] => commands::measure(&[20_000, 200_000]).await,
        ["commands", customers] => commands::measure(&[number(customers)?]).await,
        ["shards"] => shards::compare().await,
        ["book"] => book::compare(1_000_000).await,
        ["book", customers] => book::compare(number(customers)?).await,
        ["size"] => size::compare(1_000_000).await,
        ["size", customers] => size::compare(number(customers)?).await,
        ["turn"] => size::turn(1_500_000).await,
        ["turn", tenants] => size::turn(number(tenants)?).await,
        _ => bail!(
            "want nothing, `decisions [TENANTS]`, `applications`, `memory`, `flood`, `shards`, `commands [CUSTOMERS]`, `book [CUSTOMERS]`, `idle [TENANTS]`, `faults [FAULT]`, `outages [OUTAGE]`, `size [CUSTOMERS]`, `turn [TENANTS]` or `customers [CUSTOMERS]`"
        ),
    }
    Ok(())
}

fn number(tenants: &str) -> anyhow::Result<u32> {
    let number: NonZeroU32 =
        tenants.parse().with_context(|| format!("`{tenants}`: want a number of tenants, such as 100000"))?;
    Ok(number.get())
}

fn named<T: ValueEnum>(name: &str) -> anyhow::Result<T> {
    let values = T::value_variants().iter().filter_map(T::to_possible_value);
    let names: Vec<String> = values.map(|value| value.get_name().to_owned()).collect();
    T::from_str(name, false).map_err(|_| anyhow!("`{name}`: want one of {}", names.join(", ")))
}

fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn range(values: impl IntoIterator<Item = f64>) -> (f64, f64) {
    values.into_iter().fold((f64::MAX, f64::MIN), |(least, most), value| (least.min(value), most.max(value)))
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}
