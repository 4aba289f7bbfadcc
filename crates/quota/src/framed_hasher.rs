//! The hasher behind the ids of buckets and customers.

use crate::bucket::BucketId;
use crate::redaction::Redaction;

/// A hasher that length-prefixes texts, so their boundaries are unambiguous. It gathers its input first,
/// because BLAKE3 takes twice as long for small pieces.
pub(crate) struct FramedHasher {
    short: [u8; 128],
    length: usize,
    /// Holds all the input once it no longer fits in `short`.
    long: Vec<u8>,
}

impl FramedHasher {
    #[inline]
    pub(crate) fn new(kind: &[u8]) -> Self {
        let mut hasher = Self { short: [0; 128], length: 0, long: Vec::new() };
        hasher.bytes(kind);
        hasher
    }

    #[inline]
    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> &mut Self {
        let to = self.length.saturating_add(bytes.len());
        match self.short.get_mut(self.length..).and_then(|rest| rest.get_mut(..bytes.len())) {
            Some(place) => place.copy_from_slice(bytes),
            None => self.spill(bytes),
        }
        self.length = to;
        self
    }

    /// Appends `bytes` to the heap buffer `long`. The first call moves the input from `short` there.
    #[cold]
    fn spill(&mut self, bytes: &[u8]) {
        self.long.extend_from_slice(self.short.get(..self.length).unwrap_or_default());
        self.long.extend_from_slice(bytes);
    }

    pub(crate) fn text(&mut self, text: &str) -> &mut Self {
        self.number(u64::try_from(text.len()).unwrap_or(u64::MAX)).bytes(text.as_bytes())
    }

    /// Writes a redacted value as its keyed hash, after a length that no string can have.
    pub(crate) fn value(&mut self, redaction: &Redaction, key: &str, value: &str) -> &mut Self {
        match redaction.hash(key, value) {
            None => self.text(value),
            Some(hash) => self.number(u64::MAX).bytes(&hash),
        }
    }

    #[inline]
    pub(crate) fn number(&mut self, number: u64) -> &mut Self {
        self.bytes(&number.to_le_bytes())
    }

    pub(crate) fn finish(&self) -> BucketId {
        let input = self.short.get(..self.length).unwrap_or(&self.long);
        BucketId(blake3::hash(input).as_bytes().first_chunk().copied().unwrap_or_default())
    }
}
