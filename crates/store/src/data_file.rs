//! A file in the daemon's data folder, for billable usage that Redis or the Raft log cannot take yet. The
//! file exists only while there is such usage.
//!
//! It holds a checksum, [`FORMAT`] and one value. A change replaces it whole, so a crash or a full disk
//! leaves its former content.

use quorate_os::durable;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

const FORMAT: u8 = 1;

/// What a [`DataFile`] holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Content<T> {
    Absent,
    /// The file exists without a value, which needs no disk space. A damaged file also reads as `Empty`.
    Empty,
    Value(T),
}

impl Content<Vec<u8>> {
    /// The file content that holds `value`, serialized.
    pub fn of(value: &impl Serialize) -> Self {
        postcard::to_extend(value, vec![FORMAT]).map_or(Self::Empty, Self::Value)
    }
}

/// Whether a write has reached the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Written {
    /// The content would survive a power failure.
    Durably,
    /// The file has the content, but a power failure may bring its former value back.
    Perhaps,
    /// The file has its former value, if any.
    Not,
}

/// A checksummed file with one value. Writes take effect in the order in which they began, even if their
/// caller is dropped.
#[derive(Clone, Debug)]
pub struct DataFile(Arc<FileState>);

#[derive(Debug)]
struct FileState {
    path: PathBuf,
    writing: Arc<tokio::sync::Mutex<()>>,
    is_failing: AtomicBool,
}

impl DataFile {
    #[must_use]
    pub fn new(data_dir: &Path, name: &str) -> Self {
        let (writing, is_failing) = Default::default();
        Self(Arc::new(FileState { path: data_dir.join(name), writing, is_failing }))
    }

    /// Reads the file. This blocks, so call it only while the daemon starts.
    #[must_use]
    pub fn read<T: DeserializeOwned>(&self) -> Content<T> {
        let value = match fs::read(&self.0.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Content::Absent,
            Ok(bytes) if bytes.is_empty() => return Content::Empty,
            Ok(bytes) => decode(&bytes),
            Err(_) => None,
        };
        value.map(Content::Value).unwrap_or_else(|| {
            quorate_logging::warn!(path = %self.0.path.display(), "this file cannot be read, so its usage is lost");
            Content::Empty
        })
    }

    pub async fn write(&self, content: Content<Vec<u8>>) -> Written {
        let (shared, guard) = (Arc::clone(&self.0), Arc::clone(&self.0.writing).lock_owned().await);
        let write = move || {
            let written = shared.write(&content);
            drop(guard);
            written
        };
        tokio::task::spawn_blocking(write).await.unwrap_or(Written::Perhaps)
    }

    /// Writes the file and blocks. Only for a thread that is the file's sole writer.
    pub fn write_now(&self, content: &Content<Vec<u8>>) -> Written {
        self.0.write(content)
    }
}

impl FileState {
    fn write(&self, content: &Content<Vec<u8>>) -> Written {
        let written = match content {
            Content::Absent => remove(&self.path),
            Content::Empty => File::create(&self.path).and_then(|file| file.sync_all()),
            Content::Value(body) => {
                let content = [&crc32fast::hash(body).to_le_bytes()[..], body].concat();
                durable::replace(&self.path, &content)
            }
        };
        let if_unsynced = if written.is_ok() { Written::Perhaps } else { Written::Not };
        let written = written.and_then(|()| durable::sync_folder_of(&self.path));
        if let (false, Err(error)) = (self.is_failing.swap(written.is_err(), Relaxed), &written) {
            let path = self.path.display();
            quorate_logging::warn!(%path, %error, "usage cannot be kept on disk, so a restart may lose it; check data_dir");
        }
        if written.is_ok() { Written::Durably } else { if_unsynced }
    }
}

fn remove(path: &Path) -> io::Result<()> {
    fs::remove_file(path)
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (checksum, body) = bytes.split_first_chunk()?;
    (crc32fast::hash(body) == u32::from_le_bytes(*checksum)).then_some(())?;
    postcard::from_bytes(body.strip_prefix(&[FORMAT])?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_damaged_file_reads_as_empty_and_a_failed_write_changes_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let (file, path) = (DataFile::new(folder.path(), "kept"), folder.path().join("kept"));
        assert_eq!(file.read::<String>(), Content::Absent);
        assert_eq!(file.write(Content::of(&"first")).await, Written::Durably);
        fs::create_dir(path.with_extension("tmp")).unwrap();
        assert_eq!(file.write(Content::of(&"second")).await, Written::Not);
        assert_eq!(file.read(), Content::Value("first".to_owned()));

        let whole = fs::read(&path).unwrap();
        for at in 0..whole.len() {
            let mut flipped = whole.clone();
            flipped[at] ^= 16;
            for bytes in [&flipped[..], &whole[..at]] {
                fs::write(&path, bytes).unwrap();
                assert_eq!(file.read::<String>(), Content::Empty, "byte {at}");
            }
        }
        assert!(file.write(Content::Absent).await == Written::Durably && !path.exists());
    }
}
