//! `quorate schema`: the JSON Schema of the configuration files, for editors.

use super::out::Stdout;
use std::io::Write as _;
use std::process::ExitCode;

/// Print the JSON Schema of a file, for an editor. (With yaml-language-server, a file's first line names it:
/// `# yaml-language-server: $schema=policies.schema.json`.)
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The kind of file
    #[arg(value_enum)]
    pub of: File,
    /// Print JSON, as without this flag
    #[arg(long)]
    pub json: bool,
}

/// A kind of configuration file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum File {
    /// region.yaml
    Region,
    /// policies.yaml
    Policies,
    /// A file for `quorate test`
    #[value(alias = "test")]
    Tests,
}

impl File {
    /// The JSON Schema in draft 7, which editors support.
    #[must_use]
    pub const fn schema(self) -> &'static str {
        match self {
            Self::Region => quorate_config::REGION_SCHEMA,
            Self::Policies => quorate_config::POLICIES_SCHEMA,
            Self::Tests => quorate_config::TESTS_SCHEMA,
        }
    }
}

/// Prints a schema.
///
/// # Errors
/// It cannot be written.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    Stdout.write_all(args.of.schema().as_bytes())?;
    Ok(ExitCode::SUCCESS)
}
