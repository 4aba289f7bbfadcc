//! Reads a configuration file from disk as text of bounded size.

use super::error::{ConfigError, Diagnostics, Mark};
use super::yaml;
use std::io::Read;
use std::path::Path;

/// Reads a configuration file, or standard input for `-`. Stops one byte past the size limit, so the parser
/// can reject an oversized file.
pub fn read(file: &Path) -> Result<String, ConfigError> {
    let unreadable = |error| ConfigError::Unreadable { file: file.to_owned(), error };
    let mut bytes = Vec::new();
    let bytes_max = u64::try_from(yaml::FILE_BYTES_MAX).unwrap_or(u64::MAX).saturating_add(1);
    let opened: Box<dyn Read> = match file.to_str() {
        Some("-") => Box::new(std::io::stdin()),
        _ => Box::new(std::fs::File::open(file).map_err(unreadable)?),
    };
    opened.take(bytes_max).read_to_end(&mut bytes).map_err(unreadable)?;
    if bytes.len() > yaml::FILE_BYTES_MAX {
        // Truncation may have split the last character.
        return Ok(String::from_utf8_lossy(&bytes).into_owned());
    }
    to_text(bytes).map_err(|error| ConfigError::Invalid(invalid_utf8(file, error.as_bytes())))
}

/// Decodes UTF-8, or UTF-16 with a byte order mark, as PowerShell's `>` writes it. Drops the mark.
///
/// # Errors
/// The bytes are neither.
pub fn to_text(bytes: Vec<u8>) -> Result<String, std::string::FromUtf8Error> {
    let utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| match rest.as_chunks() {
        (pairs, []) => char::decode_utf16(pairs.iter().copied().map(unit)).map(Result::ok).collect(),
        _ => None,
    };
    let marked: Option<String> = match &bytes[..] {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] => std::str::from_utf8(rest).ok().map(str::to_owned),
        _ => None,
    };
    marked.map_or_else(|| String::from_utf8(bytes), Ok)
}

/// Reports the position of the first invalid UTF-8 sequence.
fn invalid_utf8(file: &Path, bytes: &[u8]) -> Diagnostics {
    let valid = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    let line = valid.split('\n').count();
    let column = valid.rsplit('\n').next().map_or(0, |last| last.chars().count()).saturating_add(1);
    let position = |n: usize| u64::try_from(n).unwrap_or(u64::MAX);
    let mut errors = Diagnostics::new(file);
    let mark = Mark::At { line: position(line), column: position(column) };
    errors.push(&mark, "this is not UTF-8 text", "save the file as UTF-8");
    errors
}
