//! Defines and parses the command line. A usage error is printed in one line, like every other error.

use super::out::EXIT_ERROR;
use super::{
    bench, bucket, check, completions, customers, dev, import, man, policies, ratelimit, region, schema,
    serve, snapshot, status, top, usage, validate,
};
use clap::error::ErrorKind;
use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use std::ffi::OsString;
use std::process::ExitCode;

const EXIT_CODES: &str = "Exit codes: 0 done (or allowed), 1 a \"no\" (denied, a faulty file, differences), 2 it could not be done";

/// One API quota, enforced across regions, that stays true when the network does not.
#[derive(Debug, Parser)]
#[command(name = "quorate", version, disable_help_subcommand = true, after_help = EXIT_CODES)]
pub struct Cli {
    /// The subcommand.
    #[command(subcommand)]
    pub command: Command,
}

/// The subcommand.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run one region's daemon until SIGTERM or SIGINT
    Serve(serve::Args),
    /// Run in the place of envoyproxy/ratelimit, configured by its environment variables
    Ratelimit(ratelimit::Args),
    /// Run a whole multi-region cluster on this machine, in one process
    Dev(dev::Args),
    /// Ask for one decision and print it
    Check(check::Args),
    /// Put load on rate limit services and measure them
    Bench(bench::Args),
    /// Check region and policy files, and print each policy's guarantee
    Validate(validate::Args),
    /// Run the tests of policy files, without a daemon
    Test(super::test::Args),
    /// Show or change the policies of a running cluster
    Policies(policies::Args),
    /// Show a bucket, refill it, top it up, or set its remaining tokens
    Bucket(bucket::Args),
    /// Show, change or import customers: their plans, limits and anchors
    Customers(customers::Args),
    /// Show who was denied and why, and whom shadow policies would have denied
    Denials(super::denials::Args),
    /// List or export what customers have used
    Usage(usage::Args),
    /// List the buckets whose balance is not their limit less their usage
    Audit(super::audit::Args),
    /// List the times for which usage may be missing, or end those of a replica that is gone
    Gaps(super::gaps::Args),
    /// Show or change which regions are in the cluster, and which of them vote
    Region(region::Args),
    /// Show what quotas withhold after data loss, a restore or a change, or give it back
    Withheld(super::withheld::Args),
    /// Set cluster time back after the wall clocks were ahead
    Clock(super::clock::Args),
    /// Let one region give each tenant its whole limit while it is cut off; needs no quorum
    FailOpen(super::fail_open::Args),
    /// Finish an upgrade, which ends the way back
    Upgrade(super::upgrade::Args),
    /// Save the pool to a file, or restore from one after losing a majority of the regions
    Snapshot(snapshot::Args),
    /// Write a policy file from another rate limiter's configuration
    Import(import::Args),
    /// Print the JSON Schema of region, policy or test files, for editors
    Schema(schema::Args),
    /// Print a shell's completion script
    Completions(completions::Args),
    /// Show a region's view of the cluster
    Status(status::Args),
    /// Show the hottest buckets of all regions, live
    Top(top::Args),
    /// Write the manual pages
    #[command(hide = true)]
    Man(man::Args),
    /// Do nothing until SIGTERM or SIGINT
    #[command(hide = true)]
    Pause,
}

/// Parses the arguments, starting with the program's name.
///
/// # Errors
/// The exit code, after printing the help, the version or a usage error.
pub fn read(arguments: impl IntoIterator<Item = OsString>) -> Result<Cli, ExitCode> {
    parse(arguments).map_err(|error| {
        if is_help(&error) {
            // Ignore a closed pipe.
            let _ = error.print();
            return ExitCode::from(if error.use_stderr() { EXIT_ERROR } else { 0 });
        }
        errln!("quorate: {}", in_one_line(&error));
        ExitCode::from(EXIT_ERROR)
    })
}

fn parse(arguments: impl IntoIterator<Item = OsString>) -> Result<Cli, clap::Error> {
    // `quorate` alone shows the help, but `quorate region` without a subcommand is a usage error.
    let mut command = without_empty_variables(Cli::command().mut_subcommands(without_implicit_help));
    let mut matches = command.try_get_matches_from_mut(arguments)?;
    Cli::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut command))
}

fn without_implicit_help(command: clap::Command) -> clap::Command {
    command.arg_required_else_help(false).mut_subcommands(without_implicit_help)
}

/// Treats an empty environment variable as unset. Compose and Helm templates often produce empty ones.
fn without_empty_variables(command: clap::Command) -> clap::Command {
    let is_empty = |arg: &clap::Arg| arg.get_env().and_then(std::env::var_os).is_some_and(|v| v.is_empty());
    let command = command.mut_args(|arg| if is_empty(&arg) { arg.env(None::<&str>) } else { arg });
    command.mut_subcommands(without_empty_variables)
}

fn is_help(error: &clap::Error) -> bool {
    use ErrorKind::{DisplayHelp, DisplayHelpOnMissingArgumentOrSubcommand, DisplayVersion};
    matches!(error.kind(), DisplayHelp | DisplayVersion | DisplayHelpOnMissingArgumentOrSubcommand)
}

/// Joins clap's error, tip and pointer to `--help`, and drops the multi-line usage.
fn in_one_line(error: &clap::Error) -> String {
    let text = error.render().to_string();
    let paragraphs = text.split("\n\n").filter(|paragraph| !paragraph.starts_with("Usage:"));
    let lines = paragraphs.map(|paragraph| {
        let lines: Vec<&str> = paragraph.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
        lines.join(" ")
    });
    let line = lines.collect::<Vec<_>>().join("; ");
    let line =
        line.strip_prefix("error: ").unwrap_or(&line).replace("For more information, try", "for more, try");
    line.trim_end_matches('.').chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_config::env::NOT_SETTINGS;

    fn error_line(arguments: &str) -> String {
        let error = parse(arguments.split(' ').map(OsString::from)).unwrap_err();
        assert!(!is_help(&error), "{arguments}");
        in_one_line(&error)
    }

    #[test]
    fn a_usage_error_is_one_line_with_a_hint() {
        for (arguments, line) in [
            (
                "quorate validat",
                "unrecognized subcommand 'validat'; tip: some similar subcommands exist: 'audit', 'validate'; for more, try '--help'",
            ),
            (
                "quorate check",
                "the following required arguments were not provided: --domain <DOMAIN> <KEY=VALUE>...; for more, try '--help'",
            ),
            (
                "quorate check --domain api --cost many a=b",
                "invalid value 'many' for '--cost <COST>': invalid digit found in string; for more, try '--help'",
            ),
            (
                "quorate check --domian api a=b",
                "unexpected argument '--domian' found; tip: a similar argument exists: '--domain'; for more, try '--help'",
            ),
            (
                "quorate snapshot",
                "'quorate snapshot' requires a subcommand but one was not provided [subcommands: save, show, copy, restore]; for more, try '--help'",
            ),
            (
                "quorate schema regions",
                "invalid value 'regions' for '<OF>' [possible values: region, policies, tests]; tip: a similar value exists: 'region'; for more, try '--help'",
            ),
            ("quorate a\n\nb", "unrecognized subcommand 'a; b'; for more, try '--help'"),
        ] {
            assert_eq!(error_line(arguments), line);
        }
    }

    #[test]
    fn help_is_not_treated_as_a_usage_error() {
        for (arguments, stderr) in
            [("quorate", true), ("quorate --help", false), ("quorate region add -h", false)]
        {
            let error = parse(arguments.split(' ').map(OsString::from)).unwrap_err();
            assert!(is_help(&error), "{arguments}");
            assert_eq!(error.use_stderr(), stderr, "{arguments}");
        }
    }

    /// Otherwise `serve` would reject another command's variable as a misspelt setting.
    #[test]
    fn command_variables_are_not_region_settings() {
        fn variables(command: &clap::Command) -> Vec<String> {
            let own = command.get_arguments().filter_map(|arg| arg.get_env()?.to_str());
            let own: Vec<String> = own.map(str::to_owned).collect();
            command.get_subcommands().flat_map(variables).chain(own).collect()
        }
        let all = variables(&Cli::command());
        assert!(all.len() > 3, "{all:?}");
        let file = include_str!("../../config/region.yaml");
        for variable in all {
            assert!(NOT_SETTINGS.contains(&&*variable) && file.contains(&variable), "{variable}");
        }
    }
}
