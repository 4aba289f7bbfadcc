//! Searches the archive of denials by bucket: adds up the hours of one region, and then the answers of all
//! regions. A *peak* is the most tokens that a tenant requested in one period of its limit.

use super::hour::HourOfBucketDenials;
use super::peaks::{Peak, PeakKey};
use crate::denials::history::HourNumber;
use crate::denials::hour::MINUTES;
use crate::status::bucket::parse_bucket_id;
use quorate_limiter::bucket_denials::{BucketDenialCause, CauseCount};
use quorate_limiter::denial_log::Minute;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::verdict::Reason;
use quorate_server::state::DenialSelection;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

/// Limits on one region's answer, so that its JSON fits in a call between peers.
const DENIAL_BYTES_MAX: usize = 128 << 10;
const TOTALS_MAX: usize = 2_000;
const SERIES_MAX: usize = 20;

/// One region's answer to a search of the denials by bucket.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct RegionBucketDenials {
    /// The denials, those with the most requests first.
    pub denials: Vec<DeniedBucket>,
    /// True if some denials were left out.
    pub more: bool,
    /// By policy id and reason: the number of all denied requests, and of those whose bucket was not
    /// recorded.
    pub totals: Vec<((u32, Reason), [u64; 2])>,
    pub series: Vec<PeakSeries>,
    pub is_incomplete: bool,
}

/// The denials of one bucket by one policy for one reason, with the first and the last minute that had any.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DeniedBucket {
    pub cause: BucketDenialCause,
    pub count: CauseCount,
    pub first: Minute,
    pub last: Minute,
}

/// One tenant's peak demand over time.
#[derive(Debug, Serialize, Deserialize)]
pub struct PeakSeries {
    pub tenant: BucketId,
    /// The newest peak. Earlier peaks count only if their period has the same length as this one's.
    pub latest: Peak,
    /// The tokens requested, by [`PeakKey::start`].
    asked: BTreeMap<i64, Tokens>,
}

impl DeniedBucket {
    /// Adds the denials of the same cause in another hour or region.
    pub fn absorb(&mut self, other: Self) {
        let requests = self.count.requests.saturating_add(other.count.requests);
        self.first = self.first.min(other.first);
        if other.last >= self.last {
            (self.count, self.last) = (other.count, other.last);
        }
        self.count.requests = requests;
    }
}

impl PeakSeries {
    /// Adds the same tenant's peaks in a later hour, or in another region.
    pub fn absorb(&mut self, other: Self) {
        if other.latest.per != self.latest.per {
            self.asked.clear();
        }
        other.asked.into_iter().for_each(|(start, asked)| *self.asked.entry(start).or_default() += asked);
        self.latest = other.latest;
    }

    /// The start of the tenant's busiest period, and the tokens requested in it.
    pub fn highest(&self) -> (Micros, Tokens) {
        let highest = self.asked.iter().max_by_key(|(_, asked)| **asked);
        highest.map(|(start, asked)| (Micros(*start), *asked)).unwrap_or_default()
    }

    fn of(key: PeakKey, peak: &Peak) -> Self {
        Self { tenant: key.tenant, latest: peak.clone(), asked: [(key.start.0, peak.asked)].into() }
    }
}

/// Adds up the denials and peaks that the selection matches. The `hours` must come oldest first.
pub(super) fn search<'a>(
    hours: impl Iterator<Item = (HourNumber, Cow<'a, HourOfBucketDenials>)>,
    DenialSelection { policy, bucket, values, .. }: &DenialSelection,
) -> RegionBucketDenials {
    let bucket = bucket.as_deref().and_then(parse_bucket_id);
    let is_bucket = |ids: [BucketId; 2]| bucket.is_none_or(|bucket| ids.contains(&bucket));
    let has_values = |count: &CauseCount| {
        values.iter().all(|any| count.label.hashes().any(|(_, hash)| any.contains(&hash.0)))
    };
    let (mut denials, mut series) =
        (HashMap::<BucketDenialCause, DeniedBucket>::new(), HashMap::<BucketId, PeakSeries>::new());
    let (mut totals, mut is_incomplete) = (BTreeMap::<_, [u64; 2]>::new(), false);
    for (number, hour) in hours {
        is_incomplete |= hour.is_damaged;
        let of_policy = hour.denials.iter().filter(|(cause, _)| policy.is_none_or(|id| id == cause.policy));
        for (&cause, (count, minutes)) in of_policy {
            let [all, unnamed] = totals.entry((cause.policy, cause.reason)).or_default();
            *all = all.saturating_add(count.requests);
            match cause.name {
                None => *unnamed = unnamed.saturating_add(count.requests),
                Some(name) if is_bucket([name, count.bucket]) && has_values(count) => {
                    let [first, last] = minutes.map(|at| Minute(number * i64::from(MINUTES)).plus(at.into()));
                    let more = DeniedBucket { cause, count: count.clone(), first, last };
                    match denials.get_mut(&cause) {
                        Some(sum) => sum.absorb(more),
                        None => drop(denials.insert(cause, more)),
                    }
                }
                Some(_) => {}
            }
        }
        let is_wanted = |(key, peak): &(&PeakKey, &Peak)| {
            Some(key.policy) == *policy && values.is_empty() && is_bucket([key.tenant, peak.bucket])
        };
        for (key, peak) in hour.peaks.iter().filter(is_wanted) {
            match series.get_mut(&key.tenant) {
                Some(sum) => sum.absorb(PeakSeries::of(*key, peak)),
                None => drop(series.insert(key.tenant, PeakSeries::of(*key, peak))),
            }
        }
    }
    let (mut denials, mut series) =
        (Vec::from_iter(denials.into_values()), Vec::from_iter(series.into_values()));
    denials.sort_unstable_by_key(|of| (Reverse(of.count.requests), of.cause));
    let (found, mut bytes) = (denials.len(), 0);
    denials.retain(|of| {
        bytes += of.count.size();
        bytes <= DENIAL_BYTES_MAX
    });
    series.sort_by_cached_key(|of| {
        (Reverse(Peak { asked: of.highest().1, ..of.latest.clone() }.share()), of.tenant)
    });
    series.truncate(SERIES_MAX);
    is_incomplete |= totals.len() > TOTALS_MAX;
    let totals = totals.into_iter().take(TOTALS_MAX).collect();
    RegionBucketDenials { more: denials.len() < found, denials, totals, series, is_incomplete }
}
