//! Removes an erased customer's rows from the usage table. A *usage row* is what one bucket has used in one
//! window, for billing.

use super::{RowKey, Usage};
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::CustomerId;

impl Usage {
    /// The buckets of all the customer's usage rows, including expired rows that have not been removed yet.
    pub(crate) fn buckets_of(&self, customer: CustomerId) -> impl Iterator<Item = BucketId> {
        let bound = |fill| RowKey::of(customer.mark(BucketId([fill; 16])));
        self.rows.range(bound(0)..=bound(u8::MAX)).map(|(key, _)| key.bucket())
    }

    pub(crate) fn erase_row(&mut self, bucket: BucketId) {
        self.estimated.remove_cow(&bucket);
        let Some(row) = self.rows.remove_cow(&RowKey::of(bucket)) else { return };
        match self.periods.get_mut_cow(&row.period) {
            Some(period) => period.rows = period.rows.saturating_sub(1),
            None => self.orphans = self.orphans.saturating_sub(1),
        }
        self.revision = self.revision.saturating_add(1);
    }
}
