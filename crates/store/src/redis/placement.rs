//! The *placement*: the rule that assigns buckets and receipts to the shards (hash slots) of a Redis Cluster.
//! A *receipt* is the store's record of a request's idempotency id.
//!
//! A bucket that is looked up in the wrong shard is absent, and therefore full. So the data keeps its
//! placement until it is lost, and every daemon reads the placement from Redis. A call runs only under the
//! placement by which it was routed.

use super::slots::SHARDS;
use crate::ReceiptStep;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::CustomerId;

/// Which part of a bucket's id selects its shard. Both choices are part of the stored format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Placement {
    /// The first bytes of the bucket's id. A single server always has this placement.
    #[default]
    ByBucket,
    /// The last bytes of the bucket's id. They come from its customer if it has one, and otherwise from a
    /// digest.
    ByCustomer,
}

impl Placement {
    /// The placement's name, as `store.redis.placement` spells it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::ByBucket => "bucket",
            Self::ByCustomer => "customer",
        }
    }

    pub(super) fn shard_of(self, BucketId(id): &BucketId) -> usize {
        let [first, second, .., last_but_one, last] = *id;
        let selector = match self {
            Self::ByBucket => [first, second],
            Self::ByCustomer => [last_but_one, last],
        };
        usize::from(u16::from_le_bytes(selector)) % SHARDS
    }

    /// The customer on whose shard the receipt is stored, if any.
    pub(super) fn customer_of(self, step: &ReceiptStep) -> Option<CustomerId> {
        step.home.customer().filter(|_| self == Self::ByCustomer)
    }

    pub(super) fn shard_of_receipt(self, step: &ReceiptStep) -> usize {
        let id = BucketId(step.id.0);
        match self.customer_of(step) {
            Some(customer) => self.shard_of(&customer.mark(id)),
            None => Self::ByBucket.shard_of(&id),
        }
    }
}

/// Chooses the placement when Redis starts with empty data. The default always chooses
/// [`Placement::ByBucket`].
#[derive(Clone, Copy, Default)]
pub struct PlacementRule {
    /// The placement that the operator has asked for. A daemon that starts and finds data with another
    /// placement discards that data.
    pub chosen: Option<Placement>,
    /// The placement to use if the operator has not chosen one.
    pub otherwise: Placement,
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_quota::amount::Micros;
    use quorate_quota::counted::CountKind;
    use quorate_quota::matching::bucket_id;

    #[test]
    fn buckets_spread_evenly_and_stay_on_their_shards() {
        let buckets: Vec<_> = (0..6_000).map(|n: u32| bucket_id("p", [("k", &*n.to_string())])).collect();
        for placement in [Placement::ByBucket, Placement::ByCustomer] {
            let mut counts = [0; SHARDS];
            buckets.iter().for_each(|bucket| counts[placement.shard_of(bucket)] += 1);
            assert!(counts.iter().all(|count| (400..600).contains(count)), "{counts:?}");
        }
        let id = BucketId([3, 1, 9, 9, 9, 9, 9, 9, 9, 9, 9, 9, 9, 9, 5, 2]);
        assert_eq!([Placement::ByBucket, Placement::ByCustomer].map(|by| by.shard_of(&id)), [7, 1]);
    }

    #[test]
    fn all_buckets_of_a_customer_share_a_shard() {
        for customer in (0..100).map(|n: u32| CustomerId::of(&n.to_string())) {
            let [one, other] = ["p", "q"].map(|policy| customer.mark(bucket_id(policy, [])));
            let counted = CountKind::Log.bucket_id(other, Micros::seconds(366 * 86_400));
            let shard = Placement::ByCustomer.shard_of(&one);
            assert_eq!([other, counted].map(|bucket| Placement::ByCustomer.shard_of(&bucket)), [shard; 2]);
        }
    }
}
