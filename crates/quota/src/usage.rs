//! The labels of usage counters for billing. A label says which policy, window and bucket a counter belongs
//! to. It travels with the count from a request, through the region's store (Redis, or memory) and the Raft
//! log, to an invoice.

use super::amount::Micros;
use super::bucket::BucketId;
use super::calendar::Window;
use super::customers::CustomerId;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// How long a store keeps a usage counter after its window has ended, in case the region cannot report it to
/// the cluster yet.
pub const REPORT_WITHIN: Micros = Micros::seconds(7 * 86_400);

/// Usage is counted only in windows of at least this length.
pub const WINDOW_MIN: Micros = Micros::seconds(3_600);
/// The most bytes of a request's value that a usage label keeps. A longer value is truncated in the label,
/// but still has its own bucket.
pub const VALUE_BYTES_MAX: usize = 256;

/// A policy's window in which usage is counted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsagePeriod {
    /// The policy's name. It is not the id, because usage outlives a removed policy.
    pub policy: Arc<str>,
    pub window: Window,
    /// How long the usage is kept after the window's end.
    pub keep: Micros,
}

impl UsagePeriod {
    /// The time until which this window's usage is kept.
    #[must_use]
    pub fn kept_until(&self) -> Micros {
        self.window.end + self.keep
    }
}

/// The policy, window and bucket that a count of usage belongs to. Stores keep this label encoded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageLabel {
    pub period: UsagePeriod,
    pub bucket: BucketId,
    pub values: Values,
}

impl UsageLabel {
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

/// The most quotas that may fall back on the same prepaid credit with `then`.
pub const QUOTAS_PER_CREDIT_MAX: usize = 8;

/// The label of a counter that tracks an *advance*: the tokens that prepaid credit has paid because its
/// quotas were used up. There is one counter for each combination of the quotas' windows and sizes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdvanceLabel {
    /// The quotas that the credit has paid for, sorted by bucket id.
    pub quotas: Vec<PaidQuotaWindow>,
    pub credit: Payer,
    /// The request's keys and values, as in the related rows of the usage table. Empty if no policy records
    /// usage.
    pub values: Values,
}

/// One window of a quota, for which prepaid credit has paid because the quota was used up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PaidQuotaWindow {
    pub payer: Payer,
    pub window: Window,
    /// The quota with its top-ups, in whole tokens.
    pub size: i64,
}

/// One id for several buckets of a customer, in any order. For a single bucket, this is the bucket's own id.
#[must_use]
pub fn combined_bucket_id(buckets: impl IntoIterator<Item = BucketId>) -> BucketId {
    let join = |a: BucketId, b: BucketId| {
        CustomerId::in_bucket(a)
            .mark(BucketId((u128::from_be_bytes(a.0) ^ u128::from_be_bytes(b.0)).to_be_bytes()))
    };
    buckets.into_iter().reduce(join).unwrap_or_default()
}

/// A bucket that pays for a request: that of a quota in one window, or that of the prepaid credit on which
/// the quota falls back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Payer {
    pub policy: Arc<str>,
    pub bucket: BucketId,
}

impl AdvanceLabel {
    /// The prefix of an encoded `AdvanceLabel`. Decoded as a [`UsageLabel`], it is a policy name that is not
    /// UTF-8, so earlier releases skip such a counter.
    const MARK: [u8; 2] = [1, 0xff];

    /// One id for the quotas' buckets in their windows, whatever their sizes.
    #[must_use]
    pub fn id(&self) -> BucketId {
        combined_bucket_id(self.quotas.iter().map(|quota| quota.payer.bucket))
    }

    /// The span of time in which all the quotas' windows overlap.
    #[must_use]
    pub fn window(&self) -> Window {
        let shared = |a: Window, b: Window| Window { start: a.start.max(b.start), end: a.end.min(b.end) };
        self.quotas.iter().map(|quota| quota.window).reduce(shared).unwrap_or_default()
    }

    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        // Serializing these types to memory cannot fail.
        postcard::to_extend(&(Self::MARK, self), Vec::with_capacity(160)).unwrap_or_default()
    }

    /// Whether `bytes` are an encoded advance label.
    #[must_use]
    pub fn marks(bytes: &[u8]) -> bool {
        bytes.starts_with(&Self::MARK)
    }

    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes.strip_prefix(&Self::MARK)?).ok()
    }
}

/// The request's keys and values that identify a bucket. They are packed into bytes, because the pool holds
/// millions of them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Values(Box<[u8]>);

impl std::fmt::Display for Values {
    /// Formats as `customer=acme, model=large`.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let separators = std::iter::once("").chain(std::iter::repeat(", "));
        self.entries()
            .zip(separators)
            .try_for_each(|((key, value), before)| write!(f, "{before}{key}={value}"))
    }
}

impl Values {
    /// The size of the packed keys and values, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.0.len()
    }

    #[must_use]
    pub fn of<'a, V: AsRef<str>>(entries: impl Iterator<Item = (&'a str, V)>) -> Self {
        let pack = |packed, (key, value): (&str, V)| {
            postcard::to_extend(&(key, Self::shortened(value.as_ref())), packed).unwrap_or_default()
        };
        Self(entries.fold(Vec::new(), pack).into())
    }

    /// `value`, cut to at most `VALUE_BYTES_MAX` bytes at a character boundary.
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
