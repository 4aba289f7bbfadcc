//! Builds this benchmark as the last release had it.

use crate::support::tools::{last_release, root, unpack_commit};
use anyhow::{Context as _, ensure};
use serde_json::Value;
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// Returns the program and its daemon. They have a target folder of their own, or that daemon would replace
/// this build's.
pub fn build() -> anyhow::Result<(PathBuf, PathBuf)> {
    ensure!(!cfg!(debug_assertions), "only optimised builds are compared with the release: remove --profile");
    let folder = root().join("target/tools/released-counts");
    let source = folder.join("source");
    if source.exists() {
        std::fs::remove_dir_all(&source)?;
    }
    std::fs::create_dir_all(&source)?;
    unpack_commit(&last_release(), ".", &source);
    let output = Command::new(env!("CARGO"))
        .args([
            "bench",
            "--bench",
            "counts",
            "--no-run",
            "--locked",
            "--message-format=json-render-diagnostics",
        ])
        .env("CARGO_TARGET_DIR", &folder)
        .current_dir(&source)
        .stderr(Stdio::inherit())
        .output()
        .context("cargo does not start")?;
    ensure!(output.status.success(), "the last release does not build");
    let messages =
        serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>().map_while(Result::ok);
    let mut artifacts = messages.filter(|message| message["target"]["name"] == "counts");
    let counts = artifacts.find_map(|artifact| artifact["executable"].as_str().map(PathBuf::from));
    Ok((counts.context("cargo names no program")?, folder.join("release/quorate")))
}
