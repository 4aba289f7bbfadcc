//! The repository's files, and programs that run in it.

use std::path::Path;
use std::process::Command;

/// The repository.
pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("this crate is in `crates`")
}

/// A file of the repository.
pub fn file(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).unwrap_or_else(|e| panic!("{path}: {e}"))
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
