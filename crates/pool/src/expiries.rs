//! All balances with [dated credit](crate::dated), and what happens to each of them next.

use super::dated::{DatedCredit, DatedPart, ExpiryStage};
use super::entry::RegionId;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::{CustomerId, SharedMap};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Empty below feature level 10. Clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Expiries {
    balances: SharedMap<(CustomerId, BucketId), DatedCredit>,
    /// Each part that is not final, by its stage, its date and its bucket.
    open: SharedMap<(ExpiryStage, Micros, BucketId), ()>,
    /// The cluster time before which each region has reported all that it spent.
    counted: BTreeMap<RegionId, Micros>,
}

fn key(bucket: BucketId) -> (CustomerId, BucketId) {
    (CustomerId::in_bucket(bucket), bucket)
}

const FIRST: BucketId = BucketId([0; 16]);

impl Expiries {
    pub(super) fn is_idle(&self) -> bool {
        self.open.len() == 0
    }

    pub(super) fn get(&self, bucket: BucketId) -> Option<&DatedCredit> {
        self.balances.get(&key(bucket))
    }

    pub(super) fn of_customer(&self, customer: CustomerId) -> impl Iterator<Item = (BucketId, &DatedCredit)> {
        let all = (customer, FIRST)..=(customer, BucketId([u8::MAX; 16]));
        self.balances.range(all).map(|((_, bucket), credit)| (*bucket, credit))
    }

    /// The buckets with a part that has expired, and whose date is after cluster time `now`.
    pub(super) fn expired_after(&self, now: Micros) -> Vec<BucketId> {
        let all = self.balances.into_iter().filter(|(_, of)| of.past().any(|part| part.expires > now));
        all.map(|((_, bucket), _)| *bucket).collect()
    }

    pub(super) fn put(&mut self, bucket: BucketId, credit: DatedCredit) {
        let keys = |credit: &DatedCredit| {
            let open = credit.parts.iter().filter(|part| part.stage != ExpiryStage::Final);
            Vec::from_iter(open.map(|&DatedPart { stage, expires, .. }| (stage, expires, bucket)))
        };
        let (before, after) = (self.get(bucket).map(keys).unwrap_or_default(), keys(&credit));
        if before != after {
            before.iter().for_each(|key| _ = self.open.remove_cow(key));
            after.into_iter().for_each(|key| _ = self.open.insert_cow(key, ()));
        }
        match credit.parts.is_empty() {
            true => drop(self.balances.remove_cow(&key(bucket))),
            false => drop(self.balances.insert_cow(key(bucket), credit)),
        }
    }

    pub(super) fn erase(&mut self, customer: CustomerId) {
        for bucket in Vec::from_iter(self.of_customer(customer).map(|(bucket, _)| bucket)) {
            self.put(bucket, DatedCredit::default());
        }
    }

    /// The dates and buckets of the parts in a `stage`, from the date `from` on.
    pub(super) fn in_stage(
        &self,
        stage: ExpiryStage,
        from: Micros,
    ) -> impl Iterator<Item = (Micros, BucketId)> {
        let all = self.open.range((stage, from, FIRST)..).take_while(move |((of, ..), ())| *of == stage);
        all.map(|((_, expires, bucket), ())| (*expires, *bucket))
    }

    /// The dates and buckets of the parts whose settling stage is over by cluster time `now`.
    pub(super) fn settled_by(&self, now: Micros) -> impl Iterator<Item = (Micros, BucketId)> {
        let all = self.open.range((ExpiryStage::Settling(Micros::ZERO), Micros::ZERO, FIRST)..);
        let settled = all.take_while(move |((stage, ..), ())| *stage <= ExpiryStage::Settling(now));
        settled.map(|((_, expires, bucket), ())| (*expires, *bucket))
    }

    pub(super) fn counted_until(&self, region: RegionId) -> Micros {
        self.counted.get(&region).copied().unwrap_or_default()
    }

    pub(super) fn note_counted(&mut self, region: RegionId, until: Micros) {
        self.counted.insert(region, until.max(self.counted_until(region)));
    }

    /// Caps the times until which regions have counted at `now`, when cluster time is set back.
    pub(super) fn set_back(&mut self, now: Micros) {
        self.counted.values_mut().for_each(|until| *until = now.min(*until));
    }
}
