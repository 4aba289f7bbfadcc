//! `quorate upgrade`: finishes a rolling upgrade, by turning on the features that earlier releases lack.

use super::client;
use super::out::EXIT_NO;
use quorate_server::state::UpgradeStep;
use reqwest::{Method, StatusCode};
use std::process::ExitCode;
use std::time::Duration;

const STEP_INTERVAL: Duration = Duration::from_secs(1);
/// How often the command asks the daemon to finish the upgrade before it gives up. With the Raft log of an
/// older release, finishing takes up to 30 s.
const STEPS_MAX: usize = 90;

/// Finish an upgrade, once every daemon runs this release.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The subcommand
    #[command(subcommand)]
    pub action: Action,
    /// The admin listener and token
    #[command(flatten)]
    pub admin: client::AdminArgs,
}

/// The subcommands.
#[derive(Debug, clap::Subcommand)]
pub enum Action {
    /// Turn new features on. Members cannot go back to a release without them. Exit code 1: one is not
    /// upgraded
    Finish,
}

/// Runs the command.
///
/// # Errors
/// The daemon is unreachable, or the step does not complete in time.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let (admin, mut said) = (args.admin.connect()?, None);
    client::block_on(async {
        for _ in 0..STEPS_MAX {
            let answer = admin.answer(admin.request(Method::POST, "upgrade/finish", &[])).await?;
            if answer.status() == StatusCode::CONFLICT {
                errln!("quorate: {}", client::detail(&answer.text().await.unwrap_or_default()));
                return Ok(ExitCode::from(EXIT_NO));
            }
            let (_, step): (_, UpgradeStep) = admin.read(answer).await?;
            if step.done {
                outln!("the upgrade is finished: the cluster uses all features of this release");
                return Ok(ExitCode::SUCCESS);
            }
            if said != step.waits_for {
                step.waits_for.iter().for_each(|why| errln!("waiting for {why}"));
                said = step.waits_for;
            }
            tokio::time::sleep(STEP_INTERVAL).await;
        }
        anyhow::bail!("timed out while waiting for {}; repeat the command", said.unwrap_or_default())
    })
}
