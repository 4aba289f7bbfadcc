//! Snapshot files, written atomically: write a temporary file, sync it, rename it, sync the directory.
//!
//! | bytes | content |
//! | --- | --- |
//! | 6 | `QRSNAP` |
//! | 1 | format: 15, or 14 until the upgrade from 0.7.0 is finished |
//! | 4 | length of the metadata, big-endian |
//! | variable | metadata, then the pool, both in postcard |
//! | 4 | CRC-32 of all preceding bytes |
//!
//! Formats 4, 5 and 7 to 14 are read too. `pool/wire/snapshots.rs` lists the differences.

use super::error::NewerData;
use super::types::SnapshotMeta;
use quorate_pool::{FEATURE_LEVEL, Pool, SNAPSHOT_FORMAT};
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

pub(super) const SNAPSHOT_BYTES_MAX: u64 = 4 * 1_024 * 1_024 * 1_024;
/// How many snapshots are kept: the newest, and a fallback in case it is unreadable.
const SNAPSHOTS_KEPT: usize = 2;
const MAGIC: &[u8; 6] = b"QRSNAP";
const HEADER_BYTES: usize = MAGIC.len() + 1 + 4;
const CHECKSUM_BYTES: usize = 4;
/// The file extension of snapshots that are not complete or not yet in place.
const TEMPORARY: &str = "tmp";
/// The size of the write buffer.
const CHUNK_BYTES: usize = 16 * 1_024;

/// The directory of one node's snapshots.
#[derive(Debug)]
pub(super) struct SnapshotDir {
    dir: PathBuf,
    /// Numbers the temporary files.
    serial: AtomicU64,
}

/// An open, complete snapshot file. It stays readable even after a newer snapshot replaces it.
#[derive(Clone, Debug)]
pub struct SnapshotFile {
    file: Arc<File>,
    bytes: u64,
    /// The file's temporary path, until `SnapshotDir::adopt` gives it its final name. Dropping the last clone
    /// before then deletes the file.
    temporary: Option<Arc<Temporary>>,
}

#[derive(Debug)]
struct Temporary(PathBuf);

impl Drop for Temporary {
    fn drop(&mut self) {
        // The file is already gone if it was renamed to its final name.
        let _ = fs::remove_file(&self.0);
    }
}

impl SnapshotFile {
    /// The file's size.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Reads up to `buffer.len()` bytes at `offset`; 0 at the end.
    pub fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buffer, offset)
    }

    /// Reads, verifies and decodes the whole file.
    pub fn decode(&self) -> io::Result<(SnapshotMeta, Pool)> {
        if self.bytes > SNAPSHOT_BYTES_MAX {
            return Err(damaged("it is too large"));
        }
        let mut content = vec![0; usize::try_from(self.bytes).map_err(io::Error::other)?];
        self.file.read_exact_at(&mut content, 0)?;
        decode(&content)
    }
}

/// Encodes a snapshot.
pub(super) fn write_to(out: impl Write, meta: &SnapshotMeta, pool: &Pool) -> io::Result<()> {
    let mut sum = crc32fast::Hasher::new();
    let hashing = InspectWriter { out, inspect: |bytes: &[u8]| sum.update(bytes) };
    let mut out = BufWriter::with_capacity(CHUNK_BYTES, hashing);
    let encoded = postcard::to_stdvec(meta).map_err(io::Error::other)?;
    out.write_all(MAGIC)?;
    out.write_all(&[pool.snapshot_format()])?;
    out.write_all(&u32::try_from(encoded.len()).map_err(io::Error::other)?.to_be_bytes())?;
    out.write_all(&encoded)?;
    postcard::to_io(pool, &mut out).map_err(io::Error::other)?;
    let InspectWriter { mut out, .. } = out.into_inner().map_err(io::IntoInnerError::into_error)?;
    out.write_all(&sum.finalize().to_be_bytes())?;
    out.flush()
}

/// Verifies and decodes a snapshot.
pub(super) fn decode(content: &[u8]) -> io::Result<(SnapshotMeta, Pool)> {
    let (body, checksum) = content
        .split_at_checked(content.len().saturating_sub(CHECKSUM_BYTES))
        .filter(|(body, _)| body.len() >= HEADER_BYTES)
        .ok_or_else(|| damaged("it is too short"))?;
    if checksum != crc32fast::hash(body).to_be_bytes() {
        return Err(damaged("its checksum is wrong"));
    }
    let (head, rest) = body.split_at(HEADER_BYTES);
    let (magic, length) = head.split_at(MAGIC.len() + 1);
    if magic.strip_prefix(MAGIC).is_some_and(|format| format > [SNAPSHOT_FORMAT].as_slice()) {
        return Err(io::Error::other(NewerData));
    }
    let length = u32::from_be_bytes(length.try_into().map_err(io::Error::other)?);
    let (meta, pool) = usize::try_from(length)
        .ok()
        .and_then(|length| rest.split_at_checked(length))
        .ok_or_else(|| damaged("its metadata is cut short"))?;
    let meta = postcard::from_bytes(meta).map_err(|e| damaged(&e.to_string()))?;
    let pool = match magic.strip_prefix(MAGIC) {
        Some([format @ 1..=3]) => return Err(unsupported(*format)),
        Some([format]) => Pool::from_snapshot(*format, pool),
        _ => None,
    };
    let pool = pool.ok_or_else(|| damaged("it has an unknown format"))?;
    // The checksum holds, so content that cannot be decoded comes from a newer release.
    let pool = pool.ok().filter(|pool: &Pool| pool.cluster().feature_level() <= FEATURE_LEVEL);
    Ok((meta, pool.ok_or_else(|| io::Error::other(NewerData))?))
}

impl SnapshotDir {
    /// Opens or creates the directory and removes incomplete files.
    pub fn open(dir: PathBuf) -> io::Result<Self> {
        fs::create_dir_all(&dir)?;
        for entry in fs::read_dir(&dir)? {
            let path = entry?.path();
            if path.extension().is_some_and(|ext| ext == TEMPORARY) {
                // On a read-only disk the file stays until the next start.
                let _ = fs::remove_file(path);
            }
        }
        Ok(Self { dir, serial: AtomicU64::new(0) })
    }

    /// The snapshots' paths, newest first.
    pub fn list(&self) -> io::Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let path = entry?.path();
            if path.extension().is_some_and(|ext| ext == "snapshot") {
                paths.push(path);
            }
        }
        // Names sort by the last log index, which only grows because snapshots hold committed entries.
        paths.sort_unstable_by(|a, b| b.cmp(a));
        Ok(paths)
    }

    /// Opens a snapshot.
    pub fn get(&self, path: &Path) -> io::Result<SnapshotFile> {
        let file = File::open(path)?;
        let bytes = file.metadata()?.len();
        Ok(SnapshotFile { file: Arc::new(file), bytes, temporary: None })
    }

    /// Opens the snapshot with this metadata, without reading it.
    pub fn of(&self, meta: &SnapshotMeta) -> io::Result<SnapshotFile> {
        self.get(&self.dir.join(name(meta)))
    }

    /// Writes a snapshot, which is durable when this returns.
    pub fn write(&self, meta: &SnapshotMeta, pool: &Pool) -> io::Result<SnapshotFile> {
        let mut incoming = self.incoming()?;
        write_to(&mut incoming, meta, pool)?;
        let file = incoming.complete()?;
        self.adopt(&file, meta)
    }

    /// Creates a temporary file for a snapshot. The file is deleted unless it is completed and passed to
    /// [`Self::adopt`].
    pub fn incoming(&self) -> io::Result<Incoming> {
        let serial = self.serial.fetch_add(1, Ordering::Relaxed);
        let path = self.dir.join(format!("incoming-{serial}.{TEMPORARY}"));
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(&path)?;
        Ok(Incoming { file, bytes: 0, temporary: Arc::new(Temporary(path)) })
    }

    /// Moves a snapshot to its final name, where the next start finds it, and deletes all but the newest two.
    pub fn adopt(&self, file: &SnapshotFile, meta: &SnapshotMeta) -> io::Result<SnapshotFile> {
        let target = self.dir.join(name(meta));
        let mut adopted = file.clone();
        match adopted.temporary.take().as_deref() {
            Some(Temporary(path)) => {
                // An earlier attempt may have failed after the rename.
                if path.exists() || !target.exists() {
                    fs::rename(path, &target)?;
                }
                quorate_os::durable::sync_folder_of(&target)?;
            }
            // After a restart, the snapshot is the node's own, and already has its final name.
            None if target.exists() => (),
            None => return self.adopt(&self.copy(file)?, meta),
        }
        for old in self.list()?.iter().skip(SNAPSHOTS_KEPT) {
            fs::remove_file(old)?;
        }
        Ok(adopted)
    }

    /// Deletes the snapshots that end before the entry with this `index`.
    pub fn remove_before(&self, index: u64) -> io::Result<()> {
        let first_kept = self.dir.join(format!("{index:020}"));
        self.list()?.iter().filter(|path| **path < first_kept).try_for_each(fs::remove_file)?;
        quorate_os::durable::sync_folder_of(&first_kept)
    }

    fn copy(&self, file: &SnapshotFile) -> io::Result<SnapshotFile> {
        let mut incoming = self.incoming()?;
        let mut buffer = vec![0; 64 * 1_024];
        loop {
            let read = file.read_at(&mut buffer, incoming.bytes)?;
            if read == 0 {
                return incoming.complete();
            }
            incoming.write_all(buffer.get(..read).unwrap_or_default())?;
        }
    }
}

fn name(meta: &SnapshotMeta) -> String {
    let (term, node, index) =
        meta.last_log_id.map_or((0, 0, 0), |id| (id.leader_id.term, id.leader_id.node_id, id.index));
    format!("{index:020}-{term:020}-{node:05}.snapshot")
}

/// A snapshot that is being written or received.
#[derive(Debug)]
pub(super) struct Incoming {
    file: File,
    bytes: u64,
    temporary: Arc<Temporary>,
}

impl Write for Incoming {
    fn write(&mut self, chunk: &[u8]) -> io::Result<usize> {
        let written = self.file.write(chunk)?;
        self.bytes = self.bytes.saturating_add(u64::try_from(written).map_err(io::Error::other)?);
        if self.bytes > SNAPSHOT_BYTES_MAX {
            return Err(io::Error::new(
                io::ErrorKind::FileTooLarge,
                format!("a snapshot may have {SNAPSHOT_BYTES_MAX} bytes at most"),
            ));
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Incoming {
    /// Syncs the fully written file.
    pub fn complete(self) -> io::Result<SnapshotFile> {
        self.file.sync_all()?;
        Ok(SnapshotFile { file: Arc::new(self.file), bytes: self.bytes, temporary: Some(self.temporary) })
    }
}

/// Passes all written bytes to `inspect`, for checksums.
pub(super) struct InspectWriter<W, F> {
    pub out: W,
    pub inspect: F,
}

impl<W: Write, F: FnMut(&[u8])> Write for InspectWriter<W, F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        (self.inspect)(bytes.get(..written).unwrap_or(bytes));
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

fn unsupported(format: u8) -> io::Error {
    let message = format!(
        "snapshot format {format} predates the first release and is not supported; \
         the first release can read it and write a newer snapshot"
    );
    io::Error::new(io::ErrorKind::InvalidData, message)
}

fn damaged(problem: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("a snapshot is damaged: {problem}"))
}

#[cfg(test)]
mod tests;
