//! Saves the journal of cluster events that operators see in the data folder, so that it survives restarts.

use super::journal::EventLog;
use quorate_os::durable;
use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::path::Path;

const NAME: &str = "events.json";
/// The largest file that is read. A full journal is far smaller.
const BYTES_MAX: u64 = 16 * 1_024 * 1_024;

/// Loads the saved journal. Returns an empty one if the file is unreadable: a daemon must start even without
/// its events.
pub fn load(data_dir: &Path) -> EventLog {
    let path = data_dir.join(NAME);
    let read = File::open(&path)
        .and_then(|file| Ok(serde_json::from_reader(io::BufReader::new(file.take(BYTES_MAX)))?));
    read.unwrap_or_else(|error| {
        if error.kind() != ErrorKind::NotFound {
            quorate_logging::warn!(file = %path.display(), %error, "cannot read earlier events; starting without them");
        }
        EventLog::default()
    })
}

/// Replaces the file atomically.
pub fn save(data_dir: &Path, journal: &EventLog) -> io::Result<()> {
    durable::replace(&data_dir.join(NAME), &serde_json::to_vec(journal)?)
}
