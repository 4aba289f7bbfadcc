//! Stores the counts of denied requests on disk: one file for each hour, named by the hour's number.
//!
//! A file is a series of frames, which add up to the hour. A frame is a length, a CRC-32 and an encoded
//! [`HourOfCustomerDenials`]. A damaged frame loses the rest of its file. Appends are not synced, because the
//! Raft log needs the disk more. The files of the denials by bucket have one frame each.

use super::history::{DenialHistory, HourFileChange, HourNumber};
use super::hour::HourOfCustomerDenials;
use quorate_os::durable;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

/// The extension of the files. A format that earlier releases cannot read needs another one.
const EXTENSION: &str = "v1";
/// The size of a frame's length and checksum.
pub const HEAD_BYTES: usize = 8;
/// The largest file that is read. A full hour is smaller.
const FILE_BYTES_MAX: u64 = 32 << 20;

/// Loads the history, skipping what is unreadable: a daemon must start even without its denials.
pub fn load(folder: &Path) -> DenialHistory {
    let mut history = DenialHistory::default();
    for number in numbers(folder) {
        let (hour, is_compact) = read(&folder.join(name(number)));
        history.restore(number, hour, is_compact);
    }
    history
}

/// The hours that have a file.
pub fn numbers(folder: &Path) -> impl Iterator<Item = HourNumber> + use<> {
    let entries = fs::read_dir(folder).inspect_err(|error| {
        if error.kind() != ErrorKind::NotFound {
            quorate_logging::warn!(folder = %folder.display(), %error, "cannot read earlier denials; going on without them");
        }
    });
    entries.into_iter().flatten().flatten().filter_map(|entry| {
        let path = entry.path();
        let number = path.file_stem()?.to_str()?.parse().ok()?;
        if path.extension()? == "tmp" {
            // A daemon was killed while it replaced a file.
            drop(fs::remove_file(&path));
        }
        path.ends_with(name(number)).then_some(number)
    })
}

/// Reads an hour's file that has a single frame, and returns that frame's body. `None` if there is no such
/// file.
pub fn read_whole(folder: &Path, number: HourNumber) -> io::Result<Option<Vec<u8>>> {
    let mut bytes = Vec::new();
    match read_into(&folder.join(name(number)), &mut bytes) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => {
            result.and_then(|_| Ok(Some(split_first_frame(&bytes).ok_or(ErrorKind::InvalidData)?.0.to_vec())))
        }
    }
}

fn read_into(path: &Path, bytes: &mut Vec<u8>) -> io::Result<usize> {
    File::open(path)?.take(FILE_BYTES_MAX).read_to_end(bytes)
}

/// Reads an hour's file. Also returns whether the file is exactly one undamaged frame.
fn read(path: &Path) -> (HourOfCustomerDenials, bool) {
    let mut bytes = Vec::new();
    let is_read = read_into(path, &mut bytes).is_ok();
    let (mut hour, mut rest, mut frames) = (HourOfCustomerDenials::default(), &bytes[..], 0);
    while let Some((frame, after)) = split_first_frame(rest)
        && let Some(more) = HourOfCustomerDenials::decode(frame)
    {
        hour.append(&more);
        (rest, frames) = (after, frames + 1);
    }
    hour.sort();
    let is_sound = is_read && rest.is_empty() && frames > 0;
    if !is_sound {
        quorate_logging::warn!(file = %path.display(), "a file of denials is damaged; that hour is marked as incomplete");
        hour.parts.iter_mut().for_each(|part| part.mark_lost(u64::MAX));
    }
    (hour, is_sound && frames == 1)
}

/// Applies the changes to the files, and returns the hours whose change failed.
pub fn save(folder: &Path, changes: Vec<(HourNumber, HourFileChange)>) -> Vec<(HourNumber, io::Error)> {
    let make = |number, change| match change {
        HourFileChange::Append(more) => {
            File::options().append(true).open(folder.join(name(number)))?.write_all(&framed(&more))
        }
        HourFileChange::Replace(whole) => replace(folder, number, &whole),
        HourFileChange::Remove => remove(folder, number),
    };
    changes.into_iter().filter_map(|(number, change)| Some((number, make(number, change).err()?))).collect()
}

pub fn replace(folder: &Path, number: HourNumber, frame: &[u8]) -> io::Result<()> {
    // Create only this folder, not its parents: a `data_dir` that was deleted must not come back.
    unless(ErrorKind::AlreadyExists, DirBuilder::new().mode(0o700).create(folder))?;
    durable::replace(&folder.join(name(number)), &framed(frame))
}

pub fn remove(folder: &Path, number: HourNumber) -> io::Result<()> {
    unless(ErrorKind::NotFound, fs::remove_file(folder.join(name(number))))
}

/// Turns an error of the `harmless` kind into success.
fn unless(harmless: ErrorKind, result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == harmless { Ok(()) } else { Err(error) })
}

fn name(number: HourNumber) -> String {
    format!("{number}.{EXTENSION}")
}

fn framed(body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len()).unwrap_or(u32::MAX);
    [&length.to_le_bytes(), &crc32fast::hash(body).to_le_bytes(), body].concat()
}

/// Splits `bytes` into the first frame's body and the rest. `None` if that frame is damaged.
fn split_first_frame(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    let (sum, rest) = rest.split_first_chunk()?;
    let (body, rest) = rest.split_at_checked(u32::from_le_bytes(*length).try_into().ok()?)?;
    (crc32fast::hash(body) == u32::from_le_bytes(*sum)).then_some((body, rest))
}
