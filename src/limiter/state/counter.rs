//! The count of usage that a charge goes to.

use crate::quota::amount::Micros;
use crate::quota::bucket::BucketId;
use crate::quota::calendar::Window;
use crate::quota::usage::REPORT_WITHIN;
use bytes::Bytes;

#[derive(Clone, Debug)]
pub struct Counter {
    pub bucket: BucketId,
    pub window: Window,
    pub ttl: Micros,
    /// Empty unless the charge may start the count.
    pub label: Bytes,
}

impl Counter {
    /// The count of a window's `bucket`, at cluster time `now`.
    pub fn new(bucket: BucketId, window: Window, now: Micros) -> Box<Self> {
        let ttl = (window.end - now).or_zero() + REPORT_WITHIN;
        Box::new(Self { bucket, window, ttl, label: Bytes::new() })
    }
}
