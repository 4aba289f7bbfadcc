//! The command `quorate-chaos judge`, and the flags that it shares with the commands that play histories.

use super::history::History;
use super::{Survey, story_of};
use crate::outln;
use anyhow::{Context as _, ensure};
use std::path::PathBuf;
use std::process::ExitCode;

/// What to print of the histories.
#[derive(Clone, Debug, clap::Args)]
pub struct ShowArgs {
    /// Print this many of the shortest stories for each class of untrue answers.
    #[arg(long, value_name = "N", default_value_t = 1)]
    examples: usize,
    /// Print only what happened to the tenant with this number, and what is untrue in it.
    #[arg(long, value_name = "TENANT")]
    story: Option<usize>,
}

/// Judges histories that `sim --answers --save` or `cluster --answers --keep` have written.
#[derive(Debug, clap::Args)]
pub struct JudgeArgs {
    /// The histories.
    #[arg(value_name = "FILE.json", required = true)]
    files: Vec<PathBuf>,
    #[command(flatten)]
    show: ShowArgs,
}

impl ShowArgs {
    /// Prints the verdict on runs, each with its name. Returns the exit code: 1 if an answer is untrue, and 2
    /// if there was none.
    ///
    /// # Errors
    /// At the first run that is an error, or lacks the tenant.
    pub fn print(
        &self,
        runs: impl IntoIterator<Item = anyhow::Result<(String, History)>>,
    ) -> anyhow::Result<u8> {
        let mut survey = Survey::new(self.examples);
        for run in runs {
            let (name, history) = run?;
            survey.add(&name, &history);
            if let Some(tenant) = self.story {
                ensure!(tenant < history.tenants, "--story {tenant}: {name} has {} tenants", history.tenants);
                outln!("{name}\n{}", story_of(&history, tenant));
            }
        }
        if self.story.is_none() {
            outln!("{survey}");
        }
        Ok(if survey.answers == 0 { 2 } else { u8::from(survey.untrue != [0, 0]) })
    }
}

impl JudgeArgs {
    /// # Errors
    /// If a file is no history.
    pub fn run(&self) -> anyhow::Result<ExitCode> {
        let read = |file: &PathBuf| {
            let name = file.display().to_string();
            let bytes = std::fs::read(file).with_context(|| format!("{name} cannot be read"))?;
            let history: History =
                serde_json::from_slice(&bytes).with_context(|| format!("{name} is no history"))?;
            ensure!(history.is_whole(), "{name} names a call, policy or region that it does not have");
            Ok((name, history))
        };
        self.show.print(self.files.iter().map(read)).map(ExitCode::from)
    }
}
