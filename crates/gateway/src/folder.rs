//! Polls a folder of configuration files in envoyproxy/ratelimit's format, and converts them to policies.
//! Polling also notices swapped symlinks and updates of mounted ConfigMaps.

use super::source::SourcePublisher;
use quorate_config as config;
use quorate_config::envoy_ratelimit::{GatewayPolicies, from_files};
use std::path::{Path, PathBuf};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The most files and subfolders that are read. This bound also ends a loop of symlinks.
const ENTRIES_MAX: usize = 10_000;
/// The most bytes of all files together.
const BYTES_MAX: usize = 32 * 1024 * 1024;

/// Reads the folder's files once, and converts them to policies.
///
/// # Errors
/// A file is unreadable or invalid.
pub fn load(folder: &Path) -> Result<GatewayPolicies, String> {
    from_files(&read(folder)?)
}

/// Polls the folder forever, and publishes its policies or its error to `source` after each change.
pub(super) async fn follow(folder: PathBuf, source: SourcePublisher) {
    let (mut previous, mut is_handled) = (None, false);
    loop {
        let folder = folder.clone();
        let files = blocking(move || read(&folder)).await;
        // A change counts once two reads agree, so that a half-written file removes no limits.
        if previous.as_ref().is_some_and(|previous| *previous != files) {
            is_handled = false;
        } else if !std::mem::replace(&mut is_handled, true) {
            let files = files.clone();
            match blocking(move || from_files(&files?)).await {
                Ok(policies) => source.accept("", policies),
                Err(problem) => drop(source.fail(problem)),
            }
        }
        previous = Some(files);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Runs blocking `work`, such as file access or a conversion, on another thread, because the async runtime
/// also serves Raft.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    tokio::task::spawn_blocking(work).await.map_err(|error| error.to_string())?
}

/// The paths and contents of all files below `root`, sorted by path. Hidden files are skipped, because a
/// ConfigMap has a hidden copy of each file.
fn read(root: &Path) -> Result<Vec<(PathBuf, String)>, String> {
    let (mut files, mut folders) = (Vec::new(), vec![root.to_owned()]);
    let (mut entries, mut bytes) = (0, 0);
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(&folder).map_err(unreadable(&folder))? {
            let entry = entry.map_err(unreadable(&folder))?;
            if entry.file_name().as_encoded_bytes().starts_with(b".") {
                continue;
            }
            let path = entry.path();
            let kind = path.metadata().map_err(unreadable(&path))?;
            if kind.is_dir() {
                folders.push(path);
            } else if kind.is_file() {
                let text = config::read(&path).map_err(|error| error.to_string())?;
                bytes += text.len();
                files.push((path, text));
            }
            entries += 1;
            if entries > ENTRIES_MAX || bytes > BYTES_MAX {
                let limit = format!("more than {ENTRIES_MAX} files or {BYTES_MAX} bytes");
                return Err(format!("{}: it holds {limit}; keep only limits there", root.display()));
            }
        }
    }
    files.sort();
    Ok(files)
}

fn unreadable(path: &Path) -> impl FnOnce(std::io::Error) -> String {
    move |error| config::ConfigError::Unreadable { file: path.to_owned(), error }.to_string()
}
