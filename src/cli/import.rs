//! `quorate import`: converts another rate limiter's configuration into a policy file.

use super::out::{EXIT_ERROR, EXIT_NO, Stdout};
use anyhow::Context as _;
use quorate_config::envoy_ratelimit::{self, GeneratedMode, LimitStyle, Style};
use quorate_config::{self as config, ConfigError};
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;

/// Write a policy file from another rate limiter's configuration.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The source format.
    #[command(subcommand)]
    pub from: From,
    /// Print the policies and everything that was not converted as JSON
    #[arg(long, global = true)]
    pub json: bool,
}

/// The supported source formats.
#[derive(Debug, clap::Subcommand)]
pub enum From {
    /// Convert envoyproxy/ratelimit's YAML. Exit codes: 0 fully converted, 1 partly converted or invalid, 2
    /// could not run
    EnvoyRatelimit(EnvoyRatelimit),
}

/// The input files and conversion options.
#[derive(Clone, Debug, clap::Args)]
pub struct EnvoyRatelimit {
    /// Files, in the order in which that service loads them (by name); files of one domain are merged
    #[arg(required = true, value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// The policy file to write [default: standard output]
    #[arg(long, value_name = "FILE")]
    pub output: Option<PathBuf>,
    /// How regions share each limit
    #[arg(long, value_enum, default_value_t = Mode::Strict)]
    pub mode: Mode,
    /// The algorithm to convert limits to
    #[arg(long = "as", value_enum, default_value_t = As::Auto)]
    pub limits: As,
}

/// How regions share each limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Mode {
    /// Never exceed the limit; deny during a store outage
    Strict,
    /// Exceed the limit by at most 10%; allow during a store outage
    Approximate,
    /// Give each region a fixed share; allow during a store outage
    Split,
}

/// The algorithm to convert limits to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum As {
    /// A token bucket for a per-second limit, else a quota in fixed windows
    Auto,
    /// A quota in fixed windows
    Quota,
    /// A token bucket that holds one window's requests
    TokenBucket,
}

/// The result of an import.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImportOutcome {
    /// Everything was converted.
    Done,
    /// Some settings could not be converted, or the input is invalid.
    Incomplete,
    /// A file could not be read.
    Unreadable,
}

/// Runs the command.
///
/// # Errors
/// Writing failed.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let From::EnvoyRatelimit(from) = &args.from;
    let mut warnings = Vec::new();
    let outcome = match args.json {
        true => import_as_json(from, &mut warnings)?,
        false => import(from, &mut Stdout, &mut io::stderr().lock(), &mut warnings)?,
    };
    warnings.iter().for_each(|warning| errln!("{warning}"));
    Ok(ExitCode::from(match outcome {
        ImportOutcome::Done => 0,
        ImportOutcome::Incomplete => EXIT_NO,
        ImportOutcome::Unreadable => EXIT_ERROR,
    }))
}

/// Runs the import, and prints a JSON object with `problems`, `warnings` and `policies`. `policies` is null
/// with `--output` or invalid input.
fn import_as_json(args: &EnvoyRatelimit, warnings: &mut Vec<String>) -> anyhow::Result<ImportOutcome> {
    let (mut yaml, mut problems) = (Vec::new(), Vec::new());
    let outcome = import(args, &mut yaml, &mut problems, warnings)?;
    let (yaml, problems) = (String::from_utf8(yaml)?, String::from_utf8(problems)?);
    let policies = (!yaml.is_empty()).then(|| super::policies::as_json(&yaml)).transpose()?;
    let problems: Vec<&str> = problems.lines().collect();
    problems.iter().for_each(|problem| errln!("{problem}"));
    outln!("{:#}", serde_json::json!({ "policies": policies, "problems": problems, "warnings": warnings }));
    Ok(outcome)
}

/// Converts the files. Each error and each unconverted setting is a line in `err`. Invalid input produces no
/// policy file.
///
/// # Errors
/// Writing failed.
pub fn import(
    args: &EnvoyRatelimit,
    out: &mut impl Write,
    err: &mut impl Write,
    warnings: &mut Vec<String>,
) -> anyhow::Result<ImportOutcome> {
    let mut files = Vec::new();
    let mut outcome = ImportOutcome::Done;
    for file in &args.files {
        match config::read(file) {
            Ok(text) => files.push((file.clone(), text)),
            Err(error @ (ConfigError::Unreadable { .. } | ConfigError::Invalid(_))) => {
                writeln!(err, "{error}")?;
                outcome = ImportOutcome::Unreadable;
            }
        }
    }
    if outcome == ImportOutcome::Unreadable {
        return Ok(outcome);
    }
    let imported = match envoy_ratelimit::import(&files, style(args)) {
        Ok(imported) => imported,
        Err(errors) => {
            errors.iter().try_for_each(|errors| writeln!(err, "{errors}"))?;
            return Ok(ImportOutcome::Incomplete);
        }
    };
    match &args.output {
        None => out.write_all(imported.text.as_bytes()).context("cannot write the policy file")?,
        Some(file) => std::fs::write(file, &imported.text)
            .with_context(|| format!("--output {}: cannot be written", file.display()))?,
    }
    imported.unsupported.iter().try_for_each(|lost| writeln!(err, "{lost}"))?;
    *warnings = imported.warnings;
    Ok(if imported.unsupported.is_empty() { ImportOutcome::Done } else { ImportOutcome::Incomplete })
}

fn style(args: &EnvoyRatelimit) -> Style {
    Style {
        limits: match args.limits {
            As::Auto => LimitStyle::Auto,
            As::Quota => LimitStyle::Quota,
            As::TokenBucket => LimitStyle::TokenBucket,
        },
        sharing: match args.mode {
            Mode::Strict => GeneratedMode::Strict,
            Mode::Approximate => GeneratedMode::Approximate,
            Mode::Split => GeneratedMode::Split,
        },
    }
}
