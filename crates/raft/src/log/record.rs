//! The encoding of the log's records, and `raft-log`'s type parameters.

use crate::types::{Command, LogId, Payload, Vote};
use openraft::EntryPayload;
use raft_log::codeq;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::{self, Read};

/// The largest valid record. A greater length indicates corruption.
const RECORD_BYTES_MAX: u32 = 16 * 1_024 * 1_024;
/// The format version, which is the first byte of every encoded `WalRecord`.
const FORMAT: u8 = 1;
/// The bytes with which `raft-log` begins the record of an appended entry. The id, the payload and a checksum
/// follow.
const APPEND: [u8; 4] = [0, 0, 0, 1];

/// The approximate encoded size of a log entry's payload.
pub(crate) fn payload_bytes(payload: &Payload) -> usize {
    match payload {
        EntryPayload::Blank => 1,
        EntryPayload::Normal(command) => Command::bytes(command),
        EntryPayload::Membership(_) => 4_096,
    }
}

/// raft-log's type parameters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct WalTypes;

impl raft_log::Types for WalTypes {
    type LogId = WalRecord<LogId>;
    type LogPayload = WalRecord<Payload>;
    type Vote = WalRecord<Vote>;
    type Callback = SyncCallback;
    type UserData = String;

    fn log_index(log_id: &Self::LogId) -> u64 {
        log_id.0.index
    }

    fn payload_size(payload: &Self::LogPayload) -> u64 {
        // A decoded entry takes about twice its encoded size.
        u64::try_from(payload_bytes(&payload.0)).unwrap_or(u64::MAX).saturating_mul(2)
    }
}

type OnSync = Box<dyn FnOnce(io::Result<()>) + Send + Sync>;

/// Receives the result of a sync, or an error if the writer stops first.
pub(super) struct SyncCallback(Option<OnSync>);

impl SyncCallback {
    pub fn new(on_sync: impl FnOnce(io::Result<()>) + Send + Sync + 'static) -> Self {
        Self(Some(Box::new(on_sync)))
    }
}

impl raft_log::Callback for SyncCallback {
    fn send(mut self, result: io::Result<()>) {
        if let Some(on_sync) = self.0.take() {
            on_sync(result);
        }
    }
}

impl Drop for SyncCallback {
    fn drop(&mut self) {
        if let Some(on_sync) = self.0.take() {
            on_sync(Err(io::Error::other("its writer has stopped")));
        }
    }
}

/// A value in the log: a format byte, a length and the postcard encoding. `raft-log` adds checksums.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WalRecord<T>(pub T);

impl<T: Serialize> codeq::Encode for WalRecord<T> {
    fn encode<W: io::Write>(&self, mut writer: W) -> io::Result<usize> {
        let content = postcard::to_stdvec(&self.0).map_err(io::Error::other)?;
        let length =
            u32::try_from(content.len()).ok().filter(|&n| n <= RECORD_BYTES_MAX).ok_or_else(|| {
                io::Error::new(
                    io::ErrorKind::InvalidInput,
                    format!("a log record of {} bytes is too large", content.len()),
                )
            })?;
        writer.write_all(&[FORMAT])?;
        writer.write_all(&length.to_be_bytes())?;
        writer.write_all(&content)?;
        Ok(content.len().saturating_add(5))
    }
}

impl<T: DeserializeOwned> codeq::Decode for WalRecord<T> {
    fn decode<R: Read>(mut reader: R) -> io::Result<Self> {
        let mut format = [0; 1];
        reader.read_exact(&mut format)?;
        if format != [FORMAT] {
            return Err(unreadable(format!("has format {}, this version reads {FORMAT}", format[0])));
        }
        postcard::from_bytes(&read_content(reader)?).map(Self).map_err(|e| unreadable(e.to_string()))
    }
}

/// Reads a record's length and content, which follow its format byte.
fn read_content(mut reader: impl Read) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    reader.read_exact(&mut length)?;
    let length = u32::from_be_bytes(length);
    if length > RECORD_BYTES_MAX {
        return Err(unreadable(format!("claims {length} bytes")));
    }
    let mut content = Vec::new();
    reader.take(u64::from(length)).read_to_end(&mut content)?;
    if u32::try_from(content.len()) != Ok(length) {
        // A torn record at the end of the file.
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(content)
}

/// Whether `bytes` begin with an entry whose checksum holds, whatever its format and content.
pub(super) fn is_intact_entry(bytes: &[u8]) -> bool {
    let Some(mut rest) = bytes.strip_prefix(&APPEND) else { return false };
    (0..2).all(|_| rest.read_exact(&mut [0]).and_then(|()| read_content(&mut rest)).is_ok())
        && rest.starts_with(&u64::from(crc32fast::hash(&bytes[..bytes.len() - rest.len()])).to_be_bytes())
}

/// Decodes arbitrary bytes as each record type, for fuzzing.
pub(crate) fn decode_any(data: &[u8]) {
    use codeq::Decode as _;
    let _ = WalRecord::<LogId>::decode(data);
    let _ = WalRecord::<Vote>::decode(data);
    let _ = WalRecord::<Payload>::decode(data);
}

fn unreadable(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("a record cannot be read: {what}"))
}
