//! One hour's denials by bucket, and its buckets' peak demand. Callers can create any number of buckets, so
//! the size is bounded. A flood on one policy displaces only that policy's smallest counts.

use super::NewDenials;
use super::peaks::{Peak, PeakKey};
use quorate_limiter::bucket_denials::{BucketDenialCause, CauseCount};
use quorate_limiter::meter::rank_hottest;
use quorate_pool::ErasedNames;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The capacity of one hour's file: the denials of about 1,400 IP addresses, and the peaks. The files of 14
/// days take at most 64 MiB.
const FILE_CAPACITY: HourCapacity = HourCapacity { denial_bytes: 96 << 10, peaks: 256 };
/// The capacity of the current hour in memory. It is larger than a file's, since small counts may yet grow.
const MEMORY_CAPACITY: HourCapacity = HourCapacity { denial_bytes: 1 << 20, peaks: 4_096 };

#[derive(Clone, Copy)]
struct HourCapacity {
    denial_bytes: usize,
    peaks: usize,
}

/// One hour's denials by bucket, and its peaks. This is a stored format, so it must not change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HourOfBucketDenials {
    /// Each count of denied requests, with the first and the last minute of the hour that added to it.
    pub denials: BTreeMap<BucketDenialCause, (CauseCount, [u8; 2])>,
    pub peaks: BTreeMap<PeakKey, Peak>,
    /// The hour's file could not be read, so counts may be missing.
    pub is_damaged: bool,
}

impl HourOfBucketDenials {
    pub fn damaged() -> Self {
        Self { is_damaged: true, ..Self::default() }
    }

    /// An hour that has only the `new_denials`, dated to this `minute` of the hour.
    pub fn of(NewDenials { denials, peaks }: NewDenials, minute: u8) -> Self {
        let mut hour = Self { peaks, ..Self::default() };
        denials.into_iter().for_each(|(cause, count)| hour.count(cause, count, [minute; 2]));
        hour
    }

    pub fn add(&mut self, later: Self) {
        later.denials.into_iter().for_each(|(cause, (count, minutes))| self.count(cause, count, minutes));
        later.peaks.into_iter().for_each(|(key, peak)| peak.add_to(&mut self.peaks, key));
        let bytes: usize = self.denials.values().map(|(count, _)| count.size()).sum();
        if bytes > MEMORY_CAPACITY.denial_bytes || self.peaks.len() > MEMORY_CAPACITY.peaks {
            // Shrink to half the capacity, so that the next additions need no sorting.
            self.fit(HourCapacity {
                denial_bytes: MEMORY_CAPACITY.denial_bytes / 2,
                peaks: MEMORY_CAPACITY.peaks / 2,
            });
        }
    }

    /// Shrinks the hour to the capacity of its file.
    pub fn shrink_to_file_capacity(&mut self) {
        self.fit(FILE_CAPACITY);
    }

    pub fn hide_values(&mut self) {
        self.denials.values_mut().for_each(|(count, _)| count.label.hide());
        self.peaks.values_mut().for_each(|peak| peak.label.hide());
    }

    pub fn has(&self, names: &ErasedNames) -> bool {
        self.peaks.values().any(|peak| names.matches_hashed_values(peak.bucket, peak.label.hashes()))
            || self.named().any(|(_, count)| names.matches_hashed_values(count.bucket, count.label.hashes()))
    }

    pub fn erase(&mut self, names: &ErasedNames) {
        self.peaks.retain(|_, peak| !names.matches_hashed_values(peak.bucket, peak.label.hashes()));
        let erased =
            self.named().filter(|(_, count)| names.matches_hashed_values(count.bucket, count.label.hashes()));
        let erased = Vec::from_iter(erased.map(|(cause, _)| cause));
        erased.iter().for_each(|cause| self.anonymize_count(*cause));
    }

    pub fn encode(&self) -> Vec<u8> {
        // Serializing these types to memory cannot fail.
        postcard::to_stdvec(self).unwrap_or_default()
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }

    fn count(&mut self, cause: BucketDenialCause, more: CauseCount, [first, last]: [u8; 2]) {
        let (count, minutes) = self.denials.entry(cause).or_insert((CauseCount::default(), [first, last]));
        *count = CauseCount { requests: count.requests.saturating_add(more.requests), ..more };
        *minutes = [minutes[0].min(first), minutes[1].max(last)];
    }

    /// The counts that still identify their bucket.
    fn named(&self) -> impl Iterator<Item = (BucketDenialCause, &CauseCount)> {
        self.denials
            .iter()
            .filter(|(cause, _)| cause.name.is_some())
            .map(|(cause, (count, _))| (*cause, count))
    }

    /// Moves a bucket's count into the anonymous count of the same policy and reason.
    fn anonymize_count(&mut self, cause: BucketDenialCause) {
        if let Some((CauseCount { requests, .. }, minutes)) = self.denials.remove(&cause) {
            self.count(cause.unnamed(), CauseCount { requests, ..CauseCount::default() }, minutes);
        }
    }

    /// Shrinks the hour to the capacity `room`. The policies take turns to keep their largest counts and
    /// peaks.
    fn fit(&mut self, room: HourCapacity) {
        let mut counts =
            Vec::from_iter(self.named().map(|(cause, count)| (cause, count.requests, count.size())));
        rank_hottest(&mut counts, |(cause, requests, _)| (cause.policy, [0, *requests]));
        let mut bytes = 0;
        for (cause, _, size) in counts {
            bytes += size;
            if bytes > room.denial_bytes {
                self.anonymize_count(cause);
            }
        }
        let mut peaks = Vec::from_iter(self.peaks.iter().map(|(key, peak)| (*key, peak.share())));
        rank_hottest(&mut peaks, |(key, share)| (key.policy, [*share, 0]));
        let kept = BTreeSet::from_iter(peaks.into_iter().take(room.peaks).map(|(key, _)| key));
        self.peaks.retain(|key, _| kept.contains(key));
    }
}
