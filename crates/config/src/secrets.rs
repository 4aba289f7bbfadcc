//! Secrets and the files that hold them. No error in this module contains a secret.

use super::decode::{self, ValueError};
use super::error::excerpt;
use std::collections::HashSet;
use std::fmt;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

const SECRET_FILE_BYTES_MAX: u64 = 64 * 1024;
const TOKEN_CHARS_MIN: usize = 16;
const CALLER_TOKENS_MAX: usize = 10_000;
/// The largest file of callers' tokens. It fits [`CALLER_TOKENS_MAX`] lines of 800 bytes.
const CALLER_FILE_BYTES_MAX: u64 = 8 * 1024 * 1024;
const NAME_BYTES_MAX: usize = 128;

/// A string that never appears in errors, logs or `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(Arc<str>);

impl Secret {
    #[must_use]
    pub fn new(secret: &str) -> Self {
        Self(secret.into())
    }

    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}

/// Reads the admin token from its file.
///
/// # Errors
/// The file is unreadable or the token is invalid. The error never contains the token.
pub fn admin_token(file: &Path) -> Result<Secret, ValueError> {
    token(&read_secret(file)?)
}

/// Reads callers' tokens from a file of `NAME TOKEN` lines. Skips empty lines and lines that begin with `#`.
///
/// # Errors
/// The file is unreadable or invalid. The error never contains a token.
pub fn caller_tokens(file: &Path) -> Result<Vec<(Arc<str>, Secret)>, ValueError> {
    let text = secret_text(file, CALLER_FILE_BYTES_MAX)?;
    let mut tokens: Vec<(Arc<str>, Secret)> = Vec::new();
    let (mut names, mut secrets) = (HashSet::new(), HashSet::new());
    for (number, line) in (1..).zip(text.lines()) {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let invalid = |problem: &str, hint: &str| {
            Err(ValueError::new(
                format!("names a file with a fault: {}:{number}: {problem}", file.display()),
                hint,
            ))
        };
        let form = "write `NAME TOKEN` on each line";
        let mut words = line.split_whitespace();
        let (Some(name), Some(word), None) = (words.next(), words.next(), words.next()) else {
            return invalid("it is not a name and a token", form);
        };
        if decode::plain(name, NAME_BYTES_MAX).is_err() {
            return invalid("the name has characters that are not printable, or too many", form);
        }
        let secret = match token(word) {
            Ok(secret) => secret,
            Err(error) => return invalid(&format!("the token {}", error.problem()), error.hint()),
        };
        if !names.insert(name) {
            return invalid(&format!("the name {} is there twice", excerpt(name)), "give each caller one");
        }
        if !secrets.insert(word) {
            return invalid("the token is there twice", "give each caller its own");
        }
        if tokens.len() >= CALLER_TOKENS_MAX {
            return invalid(
                "there are too many tokens",
                &format!("at most {CALLER_TOKENS_MAX} are possible"),
            );
        }
        tokens.push((name.into(), secret));
    }
    if tokens.is_empty() {
        let problem = format!("names a file without tokens: {}", file.display());
        return Err(ValueError::new(problem, "write `NAME TOKEN` on each line, or leave the key out"));
    }
    Ok(tokens)
}

/// Validates a token. Errors never contain it.
pub(super) fn token(text: &str) -> Result<Secret, ValueError> {
    let hint = format!("use at least {TOKEN_CHARS_MIN} printable ASCII characters without spaces");
    if text.len() < TOKEN_CHARS_MIN || text.len() > 4096 {
        return Err(ValueError::new(format!("has {} characters", text.len()), hint));
    }
    if !text.bytes().all(|b| b.is_ascii_graphic()) {
        return Err(ValueError::new("has characters that a header cannot carry", hint));
    }
    Ok(Secret::new(text))
}

/// Reads a secret file and trims surrounding white space.
pub(super) fn read_secret(file: &Path) -> Result<String, ValueError> {
    secret_text(file, SECRET_FILE_BYTES_MAX).map(|text| text.trim().to_owned())
}

/// Reads a secret file of bounded size.
fn secret_text(file: &Path, bytes_max: u64) -> Result<String, ValueError> {
    let unreadable = |error: std::io::Error| {
        // A long name with digits and without an extension may be the secret itself.
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        if name.len() >= TOKEN_CHARS_MIN && name.contains(char::is_numeric) && !name.contains('.') {
            let hint = "check that it is the path of a readable file, and not the secret itself";
            return ValueError::new(format!("names a file that cannot be read: {error}"), hint);
        }
        let problem = format!("names a file that cannot be read: {}: {error}", file.display());
        ValueError::new(problem, "check the path and its permissions")
    };
    let mut bytes = Vec::new();
    let opened = std::fs::File::open(file).map_err(unreadable)?;
    let read = opened.take(bytes_max + 1).read_to_end(&mut bytes).map_err(unreadable)?;
    if u64::try_from(read).unwrap_or(u64::MAX) > bytes_max {
        let problem = format!("names a file that is too large for a secret: {}", file.display());
        return Err(ValueError::new(problem, format!("at most {bytes_max} bytes are possible")));
    }
    super::file::to_text(&bytes).map_err(|_| {
        ValueError::new(format!("names a file that is not text: {}", file.display()), "save it as UTF-8")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Vec<(Arc<str>, Secret)>, String> {
        let temp = tempfile::tempdir().unwrap();
        let file = temp.path().join("tokens");
        std::fs::write(&file, text).unwrap();
        caller_tokens(&file).map_err(|invalid| invalid.to_string())
    }

    #[test]
    fn token_files_are_validated_without_echoing_tokens() {
        let good = "# checkout\ncheckout  aaaaaaaaaaaaaaaa\n\n  search\tbbbbbbbbbbbbbbbb\r\n";
        let tokens = read(good).unwrap();
        assert_eq!(tokens.iter().map(|(name, _)| &**name).collect::<Vec<_>>(), ["checkout", "search"]);
        assert_eq!(tokens[1].1.expose(), "bbbbbbbbbbbbbbbb");
        for (text, expected) in [
            ("", "without tokens"),
            ("# nothing\n", "without tokens"),
            ("a\n", ":1: it is not a name and a token"),
            ("\na b c\n", ":2: it is not a name and a token"),
            ("a short\n", ":1: the token has 5 characters"),
            ("a aaaaaaaaaaaaaaaa\na bbbbbbbbbbbbbbbb\n", ":2: the name `a` is there twice"),
            ("a aaaaaaaaaaaaaaaa\nb aaaaaaaaaaaaaaaa\n", ":2: the token is there twice"),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.contains(expected), "{text:?}: {error}");
            assert!(!error.contains("aaaaaaaa"), "a token is shown: {error}");
        }
    }
}
