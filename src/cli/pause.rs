//! `quorate pause`: does nothing until it is stopped. It keeps a container and its volumes available to other
//! commands, in an image without `sleep`.

use super::{client, serve};
use anyhow::Context as _;
use std::process::ExitCode;
use tokio::signal::unix::{SignalKind, signal};

/// Waits for SIGTERM or SIGINT. It installs handlers, because a container's first process ignores these
/// signals without one.
///
/// # Errors
/// The signals cannot be caught.
pub fn run() -> anyhow::Result<ExitCode> {
    client::block_on(async {
        let mut terminate = signal(SignalKind::terminate()).context("cannot listen for SIGTERM")?;
        errln!("no daemon runs here; waiting for SIGTERM");
        serve::stop_signal(&mut terminate).await.map(|()| ExitCode::SUCCESS)
    })
}
