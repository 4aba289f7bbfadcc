//! Reads a configuration file from disk as text of bounded size.

use super::error::{ConfigError, Diagnostics, Position};
use super::yaml;
use encoding_rs::{Encoding, UTF_8};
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
    to_text(&bytes).map_err(|NotText { line, column }| {
        let mut errors = Diagnostics::new(file);
        errors.push(&Position::At { line, column }, "this is not UTF-8 text", "save the file as UTF-8");
        ConfigError::Invalid(errors)
    })
}

/// The position of the first bytes that cannot be decoded as text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NotText {
    pub line: u64,
    pub column: u64,
}

/// Decodes UTF-8, or UTF-16 with a byte order mark, as PowerShell's `>` writes it.
///
/// # Errors
/// The bytes are neither.
pub fn to_text(bytes: &[u8]) -> Result<String, NotText> {
    decode_text(bytes, UTF_8)
}

/// Decodes text by its byte order mark, which is dropped, or else by this `encoding`.
///
/// # Errors
/// Some bytes are no text in that encoding.
pub fn decode_text(bytes: &[u8], encoding: &'static Encoding) -> Result<String, NotText> {
    let (text, _, is_malformed) = encoding.decode(bytes);
    if !is_malformed {
        return Ok(text.into_owned());
    }
    let valid = text.split(char::REPLACEMENT_CHARACTER).next().unwrap_or_default();
    let line = valid.split('\n').count();
    let column = valid.rsplit('\n').next().map_or(0, |last| last.chars().count()).saturating_add(1);
    let position = |n: usize| u64::try_from(n).unwrap_or(u64::MAX);
    Err(NotText { line: position(line), column: position(column) })
}
