//! Reads and writes the bytes of a snapshot, in a file or a standard stream.

use crate::cli::client;
use anyhow::{Context as _, bail};
use std::fs::{self, File};
use std::io::{self, IsTerminal as _, Read as _, Write as _};
use std::num::NonZeroUsize;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// The suffix of a file's name while the file is being written.
pub const TEMPORARY: &str = ".tmp";
/// The most GiB that are read from standard input. This is far above the largest snapshot, so it only stops
/// endless input.
const STDIN_GIB_MAX: u64 = 4;

/// Where a snapshot goes.
pub enum Destination<'a> {
    Stdout,
    File(&'a Path),
    /// A folder, with the number of snapshots to keep there.
    Folder(&'a Path, Option<NonZeroUsize>),
}

impl<'a> Destination<'a> {
    pub fn new(path: &'a Path, keep: Option<NonZeroUsize>) -> anyhow::Result<Self> {
        if is_folder(path) {
            Ok(Self::Folder(path, keep))
        } else if keep.is_some() {
            bail!("{}: is no folder; --keep needs one that exists", path.display())
        } else if !is_stream(path) {
            Ok(Self::File(path))
        } else if io::stdout().is_terminal() {
            bail!("a terminal would damage the snapshot; redirect it to a file, and give `exec` no -t")
        } else {
            Ok(Self::Stdout)
        }
    }
}

/// Whether the path means standard input or output.
pub fn is_stream(path: &Path) -> bool {
    path.as_os_str() == "-"
}

pub fn is_folder(path: &Path) -> bool {
    !is_stream(path) && path.is_dir()
}

pub fn read(file: &Path) -> anyhow::Result<Vec<u8>> {
    if !is_stream(file) {
        return Ok(fs::read(file).map_err(|error| client::unreadable(file, error))?);
    }
    if io::stdin().is_terminal() {
        bail!("standard input is a terminal; redirect it from the snapshot file, and give `exec` no -t");
    }
    let (mut input, mut content) = (io::stdin().lock().take(STDIN_GIB_MAX << 30), Vec::new());
    input.read_to_end(&mut content).context("standard input cannot be read")?;
    if input.limit() == 0 {
        bail!("standard input has over {STDIN_GIB_MAX} GiB; give the snapshot as a file");
    }
    Ok(content)
}

/// Writes a snapshot to standard output. Unlike other output, this fails on a closed pipe: half a backup must
/// not look like success.
pub fn write_to_stdout(content: &[u8]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(content).and_then(|()| out.flush())
}

/// Writes a file atomically and durably. Only its owner can read it.
pub fn write(file: &Path, content: &[u8]) -> anyhow::Result<()> {
    replace(file, content).map_err(|error| {
        let hint = match error.kind() {
            io::ErrorKind::ReadOnlyFilesystem => "; in a container, name `-` and redirect standard output",
            _ => "",
        };
        anyhow::anyhow!("{}: cannot be written: {error}{hint}", file.display())
    })
}

fn replace(file: &Path, content: &[u8]) -> io::Result<()> {
    let mut name = file.file_name().unwrap_or_default().to_owned();
    name.push(TEMPORARY);
    let temporary = file.with_file_name(name);
    // Remove any leftover temporary file: it would keep its permissions, and a symbolic link would be
    // followed.
    let _ = fs::remove_file(&temporary);
    let mut out = File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
    let written = out.write_all(content).and_then(|()| out.sync_all());
    written.and_then(|()| fs::rename(&temporary, file)).inspect_err(|_| {
        let _ = fs::remove_file(&temporary);
    })?;
    // Sync the folder, so that the new name is on the disk before older snapshots are removed. Ignore a
    // failure: some network file systems cannot sync a folder.
    let _ = File::open(file.with_file_name(".")).and_then(|folder| folder.sync_all());
    Ok(())
}
