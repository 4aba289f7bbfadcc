//! The `quorate` binary: runs a command and turns its result into an exit code.

use clap::CommandFactory as _;
use quorate::cli::{self, Cli, Command};
use quorate_config::{ConfigError, Diagnostics};
use std::process::ExitCode;

#[global_allocator]
static ALLOC: mimalloc::MiMalloc = mimalloc::MiMalloc;

// Keeps the deliberate bugs of the tests out of a release build. This is a second guard beside the
// feature `daemon`.
const _: () = assert!(!quorate_bugs::CAN_PLANT || cfg!(debug_assertions), "the daemon has deliberate bugs");

fn main() -> ExitCode {
    #[cfg(target_os = "linux")]
    avoid_huge_pages();
    let Cli { command } = match cli::args::read(cli::ratelimit::redirect(std::env::args_os().collect())) {
        Ok(cli) => cli,
        Err(code) => return code,
    };
    // reqwest and the peer listener use the process-wide default provider. Installing fails only if one is
    // already installed.
    let _ = rustls::crypto::ring::default_provider().install_default();
    if matches!(command, Command::Serve(_) | Command::Ratelimit(_) | Command::Dev(_) | Command::Snapshot(_)) {
        // Keep files private: they name tenants' buckets, and a library creates the log's files with the
        // default mode.
        rustix::process::umask(rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO);
    }
    let done = match command {
        Command::Serve(args) => cli::serve::run(&args),
        Command::Ratelimit(args) => cli::ratelimit::run(&args),
        Command::Dev(args) => cli::dev::run(&args),
        Command::Check(args) => cli::check::run(&args),
        Command::Bench(args) => cli::bench::run(&args),
        Command::Validate(args) => return cli::validate::run(&args),
        Command::Test(args) => cli::test::run(&args),
        Command::Policies(args) => cli::policies::run(&args),
        Command::Bucket(args) => cli::bucket::run(&args),
        Command::Customers(args) => cli::customers::run(&args),
        Command::Denials(args) => cli::denials::run(&args),
        Command::Usage(args) => cli::usage::run(&args),
        Command::Region(args) => cli::region::run(&args),
        Command::FailOpen(args) => cli::fail_open::run(&args),
        Command::Audit(args) => cli::audit::run(&args),
        Command::Gaps(args) => cli::gaps::run(&args),
        Command::Withheld(args) => cli::withheld::run(&args),
        Command::Clock(args) => cli::clock::run(&args),
        Command::Upgrade(args) => cli::upgrade::run(&args),
        Command::Snapshot(args) => cli::snapshot::run(&args),
        Command::Import(args) => cli::import::run(&args),
        Command::Schema(args) => cli::schema::run(&args),
        Command::Completions(args) => cli::completions::run(&args, Cli::command()),
        Command::Status(args) => cli::status::run(&args),
        Command::Top(args) => cli::top::run(&args),
        Command::Man(args) => cli::man::run(&args, Cli::command()),
        Command::Pause => cli::pause::run(),
    };
    match done {
        Ok(code) => code,
        // An invalid file is a negative answer, not a failure to run. Each error gets its own line.
        Err(error) if is_invalid_file(&error) => {
            cli::out::write_error(format_args!("{error}"));
            ExitCode::from(cli::EXIT_NO)
        }
        Err(error) => {
            cli::out::write_error(format_args!("quorate: {}", in_one_line(&error)));
            ExitCode::from(cli::EXIT_ERROR)
        }
    }
}

/// Disables transparent huge pages. The allocator spreads a small heap over many huge pages, each of which is
/// resident as a whole. That doubles a daemon's memory. `MIMALLOC_ALLOW_THP` leaves the choice to the
/// allocator.
#[cfg(target_os = "linux")]
fn avoid_huge_pages() {
    if std::env::var_os("MIMALLOC_ALLOW_THP").is_none() {
        // A sandbox may refuse this, which costs only memory.
        let _ = rustix::thread::disable_transparent_huge_pages(true);
    }
}

fn is_invalid_file(error: &anyhow::Error) -> bool {
    error.is::<Diagnostics>() || matches!(error.downcast_ref(), Some(ConfigError::Invalid(_)))
}

/// Joins the error and its causes, skipping causes that the message already contains.
fn in_one_line(error: &anyhow::Error) -> String {
    error.chain().skip(1).fold(error.to_string(), |line, cause| {
        let cause = cause.to_string();
        if line.contains(&cause) { line } else { format!("{line}: {cause}") }
    })
}
