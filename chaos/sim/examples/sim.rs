//! `quorate-chaos sim` alone. It links no server and no command, so it is quick to build after an edit.

use clap::Parser;
use quorate_sim::command::{self, SimArgs};
use std::process::ExitCode;

#[derive(Parser)]
struct Cli {
    #[command(flatten)]
    sim: SimArgs,
}

fn main() -> anyhow::Result<ExitCode> {
    command::sim(&Cli::parse().sim)
}
