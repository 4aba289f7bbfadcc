//! Identifies the usage count in the store that a charge is added to.

use bytes::Bytes;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::estimates::EstimateLabel;
use quorate_quota::usage::{AdvanceLabel, REPORT_WITHIN};

#[derive(Clone, Debug)]
pub struct Counter {
    pub bucket: BucketId,
    pub window: Window,
    pub ttl: Micros,
    /// The count's encoded label. Empty unless the charge may start the count.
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

    /// Whether this is the count of an [open estimate](quorate_quota::estimates).
    pub fn is_of_estimate(&self) -> bool {
        EstimateLabel::marks(&self.label)
    }
}
