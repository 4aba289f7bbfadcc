//! Third-party tools that check the shipped files. `./tests/run` installs missing ones.

use std::path::{Path, PathBuf};
use std::process::Command;

/// The repository.
pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// A file of the repository.
pub fn file(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).unwrap_or_else(|e| panic!("{path}: {e}"))
}

/// A program that `./tests/run` has put under `target/tools`.
pub fn tool(path: &str) -> PathBuf {
    let tool = root().join("target/tools").join(path);
    assert!(tool.exists(), "no {}: run ./tests/run, which installs it", tool.display());
    tool
}

/// Runs a program in the repository, asserts success, and returns stdout followed by stderr.
pub fn run(command: &mut Command) -> String {
    let (status, said) = try_to_run(command);
    assert!(status, "{command:?} fails:\n{said}");
    said
}

/// Runs a program in the repository. Returns whether it succeeded, and its output.
pub fn try_to_run(command: &mut Command) -> (bool, String) {
    let output = command.current_dir(root()).output();
    let output = output.unwrap_or_else(|e| panic!("{command:?} does not start ({e}): run ./tests/run"));
    let said =
        format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    (output.status.success(), said)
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

/// The repository's files under these folders with one of these extensions, as paths for [`file`].
pub fn files(folders: &[&str], extensions: &[&str]) -> Vec<String> {
    let mut found = Vec::new();
    let mut pending: Vec<String> = folders.iter().map(ToString::to_string).collect();
    while let Some(folder) = pending.pop() {
        for entry in std::fs::read_dir(root().join(&folder)).expect("a folder") {
            let entry = entry.expect("an entry");
            let path = format!("{folder}/{}", entry.file_name().display());
            if entry.path().is_dir() {
                pending.push(path);
            } else if path.rsplit_once('.').is_some_and(|(_, extension)| extensions.contains(&extension)) {
                found.push(path);
            }
        }
    }
    assert!(!found.is_empty(), "no {extensions:?} files in {folders:?}");
    found.sort();
    found
}
