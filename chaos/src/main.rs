//! The command line of `quorate-chaos`.

use clap::{Parser, Subcommand};
use quorate_chaos::cluster;
use quorate_chaos::rehearse::RehearseArgs;
use quorate_checks::judge::command::JudgeArgs;
use quorate_sim::command::{self, BugsArgs, SimArgs};
use std::process::ExitCode;
use tokio::time::Instant;
use tracing_subscriber::fmt::{format::Writer, time::FormatTime};

/// Injects faults into a Quorate cluster and checks its guarantees.
#[derive(Debug, Parser)]
#[command(version, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Ready(cluster::ReadyArgs),
    Rehearse(RehearseArgs),
    Sim(Box<SimArgs>),
    Bugs(BugsArgs),
    Judge(JudgeArgs),
    Cluster(Box<cluster::Args>),
    Soak(cluster::SoakArgs),
    /// Runs `quorate serve` from the code that this program was built with
    #[command(hide = true)]
    Serve(quorate::cli::serve::Args),
    /// Runs `quorate region`, which scenarios use to change members
    #[command(hide = true)]
    Region(quorate::cli::region::Args),
    /// Runs `quorate snapshot`, with which a soak restores a region
    #[command(hide = true)]
    Snapshot(quorate::cli::snapshot::Args),
    /// Runs a daemon with a deliberate bug, for `cluster --plant`
    #[command(hide = true)]
    Planted(cluster::Planted),
}

/// Stamps log lines with the seconds since the start, which in a simulation are simulated.
struct Elapsed(Instant);

impl FormatTime for Elapsed {
    fn format_time(&self, line: &mut Writer<'_>) -> std::fmt::Result {
        write!(line, "{:.3}", self.0.elapsed().as_secs_f64())
    }
}

fn main() -> ExitCode {
    let Cli { command } = Cli::parse();
    // Every TLS client in the process uses this provider. The call fails only if one is installed already.
    let _ = rustls::crypto::ring::default_provider().install_default();
    // A daemon sets up its own log.
    if !matches!(command, Command::Serve(_) | Command::Planted(_)) {
        let filter = tracing_subscriber::EnvFilter::new(std::env::var("RUST_LOG").unwrap_or_default());
        tracing_subscriber::fmt()
            .with_timer(Elapsed(Instant::now()))
            .with_env_filter(filter)
            .with_writer(std::io::stderr)
            .init();
    }
    let done = match command {
        Command::Ready(args) => args.run(),
        Command::Rehearse(args) => args.run(),
        Command::Sim(args) => command::sim(&args),
        Command::Bugs(args) => command::bugs(&args),
        Command::Judge(args) => args.run(),
        Command::Cluster(args) => cluster::main(&args),
        Command::Soak(args) => args.run(),
        Command::Serve(args) => cluster::serve(&args),
        Command::Region(args) => quorate::cli::region::run(&args),
        Command::Snapshot(args) => quorate::cli::snapshot::run(&args),
        Command::Planted(args) => cluster::planted(&args),
    };
    done.unwrap_or_else(|error| {
        eprintln!("quorate-chaos: {error:#}");
        ExitCode::from(2)
    })
}
