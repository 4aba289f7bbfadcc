//! Hides sensitive descriptor values from stores, logs and displays.
//!
//! Bucket ids are hashes, but values such as addresses and account numbers are few enough to find by brute
//! force. Redacted values therefore enter the id as a *keyed* hash. All regions need the same descriptor keys
//! and the same secret, or they do not share buckets.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

/// The descriptor keys to redact, and the hash key for their values.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Redaction {
    keys: BTreeSet<Arc<str>>,
    key: [u8; blake3::KEY_LEN],
}

impl Redaction {
    #[must_use]
    pub fn new(keys: BTreeSet<Arc<str>>, secret: &str) -> Self {
        Self { keys, key: blake3::derive_key("quorate 2026 redacted values", secret.as_bytes()) }
    }

    /// The keyed hash that replaces `value`, or `None` if `key` is not redacted.
    #[must_use]
    pub fn hash(&self, key: &str, value: &str) -> Option<[u8; blake3::OUT_LEN]> {
        // Hash the key too, so equal values under different keys cannot be linked.
        let hash = || {
            let mut hasher = blake3::Hasher::new_keyed(&self.key);
            hasher.update(&u64::try_from(key.len()).unwrap_or(u64::MAX).to_le_bytes());
            hasher.update(key.as_bytes()).update(value.as_bytes());
            *hasher.finalize().as_bytes()
        };
        self.keys.contains(key).then(hash)
    }

    /// The value for display. A redacted value appears as `#` and the first half of its hash in hexadecimal.
    #[must_use]
    pub fn display<'v>(&self, key: &str, value: &'v str) -> Cow<'v, str> {
        let Some(hash) = self.hash(key, value) else { return Cow::Borrowed(value) };
        let half = hash.iter().take(16).map(|byte| format!("{byte:02x}"));
        Cow::Owned(std::iter::once("#".to_owned()).chain(half).collect())
    }

    /// Like [`Self::display`], for a value typed by an operator, which may already be the displayed hash.
    #[must_use]
    pub fn display_once<'v>(&self, key: &str, value: &'v str) -> Cow<'v, str> {
        if Self::is_hash(value) { Cow::Borrowed(value) } else { self.display(key, value) }
    }

    /// Whether this is the form in which a redacted value is displayed.
    #[must_use]
    pub fn is_hash(value: &str) -> bool {
        let is_hex = |hex: &str| hex.len() == 32 && hex.bytes().all(|byte| byte.is_ascii_hexdigit());
        value.strip_prefix('#').is_some_and(is_hex)
    }

    /// A digest of the settings, which regions compare to detect a mismatch. `None` if nothing is redacted.
    #[must_use]
    pub fn fingerprint(&self) -> Option<u64> {
        let mut hasher = blake3::Hasher::new_keyed(&self.key);
        for key in &self.keys {
            hasher.update(&u64::try_from(key.len()).unwrap_or(u64::MAX).to_le_bytes()).update(key.as_bytes());
        }
        let mut digest = [0; 8];
        // The suffix separates fingerprints from the hashes of values.
        hasher.update(b"fingerprint").finalize_xof().fill(&mut digest);
        (!self.keys.is_empty()).then(|| u64::from_le_bytes(digest))
    }
}

impl fmt::Debug for Redaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Redaction").field("keys", &self.keys).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn redaction(keys: &[&str], secret: &str) -> Redaction {
        Redaction::new(keys.iter().map(|key| Arc::from(*key)).collect(), secret)
    }

    #[test]
    fn display_hides_redacted_values() {
        let one = redaction(&["api_key", "account"], "one");
        assert_eq!(one.display("tenant", "7"), "7");
        let shown = one.display("api_key", "sk-1");
        assert!(shown.len() == 33 && shown.starts_with('#') && !shown.contains("sk-1"), "{shown}");
        assert_ne!(shown, one.display("account", "sk-1"));
        assert_ne!(shown, redaction(&["api_key"], "two").display("api_key", "sk-1"));
        assert_eq!(format!("{:?}", redaction(&["k"], "s3cret")), "Redaction { keys: {\"k\"}, .. }");
    }

    #[test]
    fn fingerprint_depends_on_keys_and_secret() {
        let one = redaction(&["a", "b"], "one").fingerprint();
        assert_eq!(one, redaction(&["b", "a"], "one").fingerprint());
        for other in [redaction(&["ab"], "one"), redaction(&["a"], "one"), redaction(&["a", "b"], "two")] {
            assert_ne!(one, other.fingerprint());
        }
        assert_eq!(redaction(&[], "one").fingerprint(), None);
    }
}
