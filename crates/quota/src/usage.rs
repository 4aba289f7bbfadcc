//! What names a count of usage on its way from a request, through the store and the log, to an invoice.

use super::amount::Micros;
use super::bucket::BucketId;
use super::calendar::Window;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// How long a store keeps a count after its window, for a region that cannot report.
pub const REPORT_WITHIN: Micros = Micros::seconds(7 * 86_400);

/// Usage is counted only in windows of at least this length.
pub const WINDOW_MIN: Micros = Micros::seconds(3_600);
/// A longer value is cut off in its label. Its bucket is still its own.
pub const VALUE_BYTES_MAX: usize = 256;

/// A policy's window in which usage is counted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsagePeriod {
    /// By name, because usage outlives a removed policy.
    pub policy: Arc<str>,
    pub window: Window,
    /// How long the usage is kept after the window's end.
    pub keep: Micros,
}

impl UsagePeriod {
    #[must_use]
    pub fn kept_until(&self) -> Micros {
        self.window.end + self.keep
    }
}

/// Says what a count stands for. Stores keep it encoded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Label {
    pub period: UsagePeriod,
    pub bucket: BucketId,
    pub values: Values,
}

impl Label {
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        // Serializing these types to memory cannot fail.
        postcard::to_extend(self, Vec::with_capacity(128)).unwrap_or_default()
    }

    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }
}

/// A bucket's keys and values, packed, because the pool holds millions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Values(Box<[u8]>);

impl Values {
    #[must_use]
    pub fn of<'a, V: AsRef<str>>(entries: impl Iterator<Item = (&'a str, V)>) -> Self {
        let pack = |packed, (key, value): (&str, V)| {
            postcard::to_extend(&(key, Self::shortened(value.as_ref())), packed).unwrap_or_default()
        };
        Self(entries.fold(Vec::new(), pack).into())
    }

    /// The part of a value that a label keeps.
    #[must_use]
    pub fn shortened(value: &str) -> &str {
        (0..=value.len().min(VALUE_BYTES_MAX)).rev().find_map(|end| value.get(..end)).unwrap_or_default()
    }

    /// The keys and values, in the order of the policy's `match`.
    pub fn entries(&self) -> impl Iterator<Item = (&str, &str)> {
        let mut rest = &*self.0;
        std::iter::from_fn(move || {
            let (entry, after) = postcard::take_from_bytes(rest).ok()?;
            rest = after;
            Some(entry)
        })
    }
}
