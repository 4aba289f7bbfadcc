//! Third-party tools that check the shipped files. `./tests/run` installs missing ones.

#[allow(unused_imports, reason = "not all are for the benches")]
pub use quorate_testing::repository::{file, files, root, run, try_to_run};
use std::path::{Path, PathBuf};
use std::process::Command;

/// A program that `./tests/run` has put under `target/tools`.
pub fn tool(path: &str) -> PathBuf {
    let tool = root().join("target/tools").join(path);
    assert!(tool.exists(), "no {}: run ./tests/run, which installs it", tool.display());
    tool
}

/// The commit of the last release, which `tests/run` names.
pub fn last_release() -> String {
    let script = file("tests/run");
    script.lines().find_map(|line| line.strip_prefix("RELEASE=")).expect("the last release").into()
}

/// Copies a `path` of a `commit` from the Git history into `folder`.
pub fn unpack_commit(commit: &str, path: &str, folder: &Path) {
    let archive = tempfile::NamedTempFile::new().expect("a file");
    run(Command::new("git").args(["archive", "--output"]).arg(archive.path()).args([commit, path]));
    run(Command::new("tar").arg("-xf").arg(archive.path()).arg("-C").arg(folder));
}

/// YAML (of one document) or JSON.
pub fn yaml(text: &str) -> serde_json::Value {
    serde_saphyr::from_str(text).unwrap_or_else(|e| panic!("{e}\n{text}"))
}
