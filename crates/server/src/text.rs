//! Decodes bytes from a client, such as a header value, as text even if they are not valid UTF-8.

use std::borrow::Cow;

/// Decodes UTF-8, and any invalid byte as Latin-1. Using one replacement character for all invalid bytes
/// would put different clients into one bucket.
pub fn from_bytes(bytes: &[u8]) -> Cow<'_, str> {
    if let Ok(text) = std::str::from_utf8(bytes) {
        return Cow::Borrowed(text);
    }
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().copied().map(char::from));
    }
    Cow::Owned(text)
}
