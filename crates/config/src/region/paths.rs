//! Resolves the paths in a region file.

use crate::decode::{self, ValueError};
use std::path::{Path, PathBuf};

const PATH_BYTES_MAX: usize = 4096;

/// Resolves `text` against the file's `folder`, or `~/` against the home directory. Errors never contain
/// `text`, which may be a secret under the wrong key.
pub(super) fn path(folder: &Path, text: &str) -> Result<PathBuf, ValueError> {
    let literal = folder.join(decode::plain(text, PATH_BYTES_MAX)?);
    // A folder that is really named `~` may hold a region's data.
    if literal.exists() {
        return Ok(literal);
    }
    if text.contains("://") {
        return Err(ValueError::new("is a URL", "write the path of a file"));
    }
    if let Ok(rest) = Path::new(text).strip_prefix("~")
        && let Some(home) = std::env::home_dir()
    {
        return Ok(home.join(rest));
    }
    if text.starts_with(['~', '$']) || text.contains("${") || text.contains("/$") {
        let hint = "write the whole path, or override the key with a QUORATE_ variable";
        return Err(ValueError::new("has a `~` or a variable that only a shell would expand", hint));
    }
    Ok(literal)
}
