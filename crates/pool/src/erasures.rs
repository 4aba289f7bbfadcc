//! The list of customers whose data was erased, each named only by a hash. Regions read this list to erase
//! what the pool cannot reach: their stores, and their own files. Each region then *confirms* the erasure.

use super::entry::{CustomerRefusal, RegionId};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::{CustomerId, SharedMap};
use quorate_quota::estimates::{EstimateLabel, EstimatedCost, OpenEstimate};
use quorate_quota::usage::{AdvanceLabel, UsageLabel, Values};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

/// The most erasures on the list. A new one replaces the oldest, unless a region has yet to confirm that one.
pub const ERASURES_MAX: usize = 100_000;
/// The most buckets that one erasure lists.
pub const ERASED_BUCKETS_MAX: usize = 16_384;
/// How long an erasure stays on the list, so that regions that are down still learn of it. That is longer
/// than regions keep their records of denied requests.
const ERASURE_LISTED_FOR: Micros = Micros::seconds(40 * 86_400);

/// The erasure of one customer's data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Erasure {
    pub customer: CustomerId,
    /// The request attributes whose values are customers' names.
    pub keys: Vec<Arc<str>>,
    /// The cluster time of the erasure.
    pub at: Micros,
}

/// The recent erasures, and which regions have yet to confirm them. Empty below feature level 11. Clones are
/// cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Erasures {
    /// The erasures by number. Numbers derive from the time, so they also grow across a restore.
    all: SharedMap<u64, Erasure>,
    last: u64,
    /// The number of the first erasure that each region has yet to confirm.
    awaited: BTreeMap<RegionId, u64>,
    /// By erasure number: the customer's buckets that had recorded usage. Kept until all regions have
    /// confirmed the erasure.
    buckets: SharedMap<u64, Arc<[BucketId]>>,
    revision: u64,
}

impl Erasures {
    /// The number of the last erasure, or 0.
    #[must_use]
    pub fn last(&self) -> u64 {
        self.last
    }

    /// A number that grows with each erasure and each confirmation. Log entries from before its last change
    /// may contain an erased name.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The erasures after this number, oldest first.
    pub fn after(&self, number: u64) -> impl Iterator<Item = &Erasure> {
        self.all.range((Bound::Excluded(number), Bound::Unbounded)).map(|(_, erasure)| erasure)
    }

    /// The erasures from about this cluster time on, oldest first.
    pub fn since(&self, time: Micros) -> impl Iterator<Item = &Erasure> {
        self.after(number_at(time))
    }

    /// Whether the region has yet to confirm an erasure.
    #[must_use]
    pub fn awaits(&self, region: RegionId) -> bool {
        self.awaited.contains_key(&region)
    }

    /// The number of the first erasure that the region has yet to confirm.
    #[must_use]
    pub fn first_unconfirmed_erasure(&self, region: RegionId) -> Option<u64> {
        self.awaited.get(&region).copied()
    }

    /// The names that the region has yet to erase from its store, if any.
    #[must_use]
    pub fn due_in(&self, region: RegionId) -> Option<ErasedNames> {
        Some(self.after(self.awaited.get(&region)?.saturating_sub(1)).collect())
    }

    /// The buckets whose usage the region has yet to erase. A store that cannot be searched by name needs
    /// this list.
    pub fn buckets_to_erase_in(&self, region: RegionId) -> impl Iterator<Item = BucketId> {
        let first = self.awaited.get(&region).copied().unwrap_or(u64::MAX);
        self.buckets.range(first..).flat_map(|(_, buckets)| buckets.iter().copied())
    }

    pub(super) fn make_room(&mut self) -> Result<(), CustomerRefusal> {
        if self.all.len() >= ERASURES_MAX {
            let (oldest, _) = self.oldest_confirmed().ok_or(CustomerRefusal::TooManyErasures)?;
            self.all.remove_cow(&oldest);
        }
        Ok(())
    }

    /// Lists an erasure, which these `regions` must confirm.
    pub(super) fn add(
        &mut self,
        erasure: Erasure,
        buckets: &[BucketId],
        regions: impl Iterator<Item = RegionId>,
    ) {
        self.last = self.last.saturating_add(1).max(number_at(erasure.at));
        self.all.insert_cow(self.last, erasure);
        self.buckets.insert_cow(self.last, buckets.iter().take(ERASED_BUCKETS_MAX).copied().collect());
        regions.for_each(|region| _ = self.awaited.entry(region).or_insert(self.last));
        self.revision = self.revision.saturating_add(1);
    }

    /// Records that the region has carried out in its store all erasures up to this `number`.
    pub(super) fn confirm(&mut self, region: RegionId, number: u64) {
        if self.awaited.get(&region).is_some_and(|first| *first <= number) {
            match number < self.last {
                true => self.awaited.insert(region, number.saturating_add(1)),
                false => self.awaited.remove(&region),
            };
            self.revision = self.revision.saturating_add(1);
        }
    }

    /// Stops waiting for regions that have left, and drops a little of what is no longer needed at cluster
    /// time `now`.
    pub(super) fn sweep(&mut self, now: Micros, is_member: impl Fn(RegionId) -> bool) {
        let awaited = self.awaited.len();
        self.awaited.retain(|region, _| is_member(*region));
        self.revision = self.revision.saturating_add((self.awaited.len() < awaited).into());
        let oldest = self.buckets.into_iter().next().map(|(number, _)| *number);
        if let Some(number) = oldest.filter(|number| self.is_confirmed(*number)) {
            self.buckets.remove_cow(&number);
        }
        if let Some((number, _)) = self.oldest_confirmed().filter(|(_, at)| *at + ERASURE_LISTED_FOR <= now) {
            self.all.remove_cow(&number);
        }
    }

    /// The number and time of the oldest erasure, if all regions have confirmed it.
    fn oldest_confirmed(&self) -> Option<(u64, Micros)> {
        let (number, oldest) = self.all.into_iter().next()?;
        self.is_confirmed(*number).then_some((*number, oldest.at))
    }

    fn is_confirmed(&self, number: u64) -> bool {
        self.awaited.values().all(|first| number < *first)
    }
}

fn number_at(time: Micros) -> u64 {
    time.0.try_into().unwrap_or(0)
}

/// Recognizes some erased names by their hashes.
#[derive(Clone, Debug, Default)]
pub struct ErasedNames {
    customers: BTreeSet<CustomerId>,
    keys: BTreeSet<Arc<str>>,
}

impl<'a> FromIterator<&'a Erasure> for ErasedNames {
    fn from_iter<I: IntoIterator<Item = &'a Erasure>>(erasures: I) -> Self {
        let mut names = Self::default();
        for Erasure { customer, keys, .. } in erasures {
            names.customers.insert(*customer);
            names.keys.extend(keys.iter().cloned());
        }
        names
    }
}

impl ErasedNames {
    /// Recognizes one customer's name under these `keys`.
    #[must_use]
    pub fn of(customer: CustomerId, keys: &[Arc<str>]) -> Self {
        Self { customers: [customer].into(), keys: keys.iter().cloned().collect() }
    }

    #[must_use]
    pub fn contains(&self, customer: CustomerId) -> bool {
        self.customers.contains(&customer)
    }

    /// Whether an erased customer owns the bucket, or is named by the bucket's attribute `values`. Under a
    /// policy without a `customer_key`, only the values have the name.
    #[must_use]
    pub fn matches_bucket_values(&self, bucket: BucketId, values: &Values) -> bool {
        let named = values.entries().filter(|(key, _)| self.keys.contains(*key));
        self.matches_hashed_values(bucket, named.map(|(key, value)| (key, CustomerId::of(value))))
    }

    /// Whether an erased customer owns the bucket, or is named by one of `all` pairs of key and hashed value.
    pub fn matches_hashed_values<'a>(
        &self,
        bucket: BucketId,
        mut all: impl Iterator<Item = (&'a str, CustomerId)>,
    ) -> bool {
        self.contains(CustomerId::in_bucket(bucket))
            || all.any(|(key, hash)| self.keys.contains(key) && self.contains(hash))
    }

    /// Whether an `estimate` (a provisional charge) concerns a bucket of an erased customer. Its request id
    /// may contain the customer's name too.
    pub(crate) fn matches_estimate(&self, estimate: &OpenEstimate) -> bool {
        let mut payers = estimate.costs.iter().flat_map(EstimatedCost::payers);
        payers.any(|payer| self.matches_bucket_values(payer.name, &payer.values))
    }

    /// Whether a store's usage counter, which this encoded `label` describes, belongs to an erased customer.
    #[must_use]
    pub fn matches_usage_label(&self, bucket: BucketId, label: &[u8]) -> bool {
        if let Some(EstimateLabel::Opened(estimate)) = EstimateLabel::decode(label) {
            return self.matches_estimate(&estimate);
        }
        let of_advance = || AdvanceLabel::decode(label).map(|of| (of.credit.bucket, of.values));
        let decoded = UsageLabel::decode(label).map(|of| (of.bucket, of.values)).or_else(of_advance);
        let (bucket, values) = decoded.unwrap_or((bucket, Values::default()));
        self.matches_bucket_values(bucket, &values)
    }

    /// Whether an erased customer owns the bucket, or is named in `values` such as `customer=acme,
    /// model=large`.
    #[must_use]
    pub fn matches_values_text(&self, bucket: BucketId, values: &str) -> bool {
        let has_value = |rest: &str| {
            // A name may have a comma too.
            let ends = rest.match_indices(", ").map(|(end, _)| end).chain([rest.len()]);
            ends.filter_map(|end| rest.get(..end)).any(|value| self.contains(CustomerId::of(value)))
        };
        let later = values.match_indices(", ").filter_map(|(at, _)| values.get(at..)?.strip_prefix(", "));
        let mut pairs = std::iter::once(values).chain(later).filter_map(|pair| pair.split_once('='));
        self.contains(CustomerId::in_bucket(bucket))
            || pairs.any(|(key, rest)| self.keys.contains(key) && has_value(rest))
    }
}
