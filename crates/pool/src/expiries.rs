//! An index of all prepaid balances with [expiring credit](crate::dated), by the next step of their expiry. A
//! *part* of a balance is all its top-ups with the same expiry date.

use super::dated::{ExpiringCredit, ExpiringCreditPart, ExpiryStage};
use super::entry::RegionId;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::{CustomerId, SharedMap};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The balances with expiring credit. Empty below feature level 10. Clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Expiries {
    balances: SharedMap<(CustomerId, BucketId), ExpiringCredit>,
    /// The parts whose expiry is not final yet, ordered by stage, expiry date and bucket.
    open: SharedMap<(ExpiryStage, Micros, BucketId), ()>,
    /// The cluster time before which each region has reported all that it spent.
    counted: BTreeMap<RegionId, Micros>,
}

fn key(bucket: BucketId) -> (CustomerId, BucketId) {
    (CustomerId::in_bucket(bucket), bucket)
}

const FIRST: BucketId = BucketId([0; 16]);

impl Expiries {
    /// Whether no balance has credit whose expiry is still to come or not yet final.
    pub(super) fn is_idle(&self) -> bool {
        self.open.len() == 0
    }

    pub(super) fn get(&self, bucket: BucketId) -> Option<&ExpiringCredit> {
        self.balances.get(&key(bucket))
    }

    pub(super) fn of_customer(
        &self,
        customer: CustomerId,
    ) -> impl Iterator<Item = (BucketId, &ExpiringCredit)> {
        let all = (customer, FIRST)..=(customer, BucketId([u8::MAX; 16]));
        self.balances.range(all).map(|((_, bucket), credit)| (*bucket, credit))
    }

    /// The buckets with credit that has expired although its date is after cluster time `now`, as happens
    /// when the clocks were ahead.
    pub(super) fn expired_after(&self, now: Micros) -> Vec<BucketId> {
        let all = self.balances.into_iter().filter(|(_, of)| of.past().any(|part| part.expires > now));
        all.map(|((_, bucket), _)| *bucket).collect()
    }

    pub(super) fn put(&mut self, bucket: BucketId, credit: ExpiringCredit) {
        let keys = |credit: &ExpiringCredit| {
            let open = credit.parts.iter().filter(|part| part.stage != ExpiryStage::Final);
            Vec::from_iter(open.map(|&ExpiringCreditPart { stage, expires, .. }| (stage, expires, bucket)))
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
            self.put(bucket, ExpiringCredit::default());
        }
    }

    /// The expiry dates and buckets of the parts in this `stage` of expiry, from the date `from` on.
    pub(super) fn in_stage(
        &self,
        stage: ExpiryStage,
        from: Micros,
    ) -> impl Iterator<Item = (Micros, BucketId)> {
        let all = self.open.range((stage, from, FIRST)..).take_while(move |((of, ..), ())| *of == stage);
        all.map(|((_, expires, bucket), ())| (*expires, *bucket))
    }

    /// The expiry dates and buckets of the expired parts that have waited long enough, by cluster time `now`,
    /// for the final costs of estimated requests.
    pub(super) fn settled_by(&self, now: Micros) -> impl Iterator<Item = (Micros, BucketId)> {
        let all = self.open.range((ExpiryStage::Settling(Micros::ZERO), Micros::ZERO, FIRST)..);
        let settled = all.take_while(move |((stage, ..), ())| *stage <= ExpiryStage::Settling(now));
        settled.map(|((_, expires, bucket), ())| (*expires, *bucket))
    }

    /// The cluster time before which the region has reported all that it spent.
    pub(super) fn counted_until(&self, region: RegionId) -> Micros {
        self.counted.get(&region).copied().unwrap_or_default()
    }

    pub(super) fn note_counted(&mut self, region: RegionId, until: Micros) {
        self.counted.insert(region, until.max(self.counted_until(region)));
    }

    /// When cluster time is set back to `now`, lowers to `now` the time up to which each region's usage
    /// counts as reported.
    pub(super) fn set_back(&mut self, now: Micros) {
        self.counted.values_mut().for_each(|until| *until = now.min(*until));
    }
}
