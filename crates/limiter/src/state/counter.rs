//! Identifies the usage count in the store that a charge is added to.
//!
//! *Usage* is the count of tokens for billing, which the store keeps beside the bucket and reports to the
//! Raft log.

use bytes::Bytes;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::estimates::EstimateLabel;
use quorate_quota::usage::{AdvanceLabel, REPORT_WITHIN};

/// Identifies one usage count in the store: that of a bucket in one window.
#[derive(Clone, Debug)]
pub struct Counter {
    pub bucket: BucketId,
    pub window: Window,
    pub ttl: Micros,
    /// The encoded description of what is counted, such as the policy and descriptor values. Empty unless the
    /// charge may create the count.
    pub label: Bytes,
}

impl Counter {
    /// The count of a window's `bucket`, at cluster time `now`.
    pub fn new(bucket: BucketId, window: Window, now: Micros) -> Box<Self> {
        let ttl = (window.end - now).or_zero() + REPORT_WITHIN;
        Box::new(Self { bucket, window, ttl, label: Bytes::new() })
    }

    /// Whether this counts an advance: what credit has paid in a quota's place.
    pub fn is_advance(&self) -> bool {
        AdvanceLabel::marks(&self.label)
    }

    /// Whether this count stands for an [open estimate](quorate_quota::estimates): a charge that is billed
    /// only once it is settled.
    pub fn counts_open_estimate(&self) -> bool {
        EstimateLabel::marks(&self.label)
    }
}
