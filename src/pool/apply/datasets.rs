//! Epochs, and what regions say about the data in their stores.

use crate::pool::Pool;
use crate::pool::entry::{Applied, DescribeDataset, Join, NameDataset, OfferDataset, RegionId, TakeOver};
use crate::pool::policies::slot::PolicySlot;
use crate::quota::amount::Micros;
use crate::quota::lease_times::stored_ttl;
use std::collections::BTreeMap;

impl Pool {
    pub(super) fn join(&mut self, join: &Join, applied: &mut Applied) {
        if self.members.join(join.region, join.previous, join.nonce) {
            self.dataset_notes.withdraw(join.region);
            applied.joined.push(join.region);
        }
    }

    pub(super) fn take_over(&mut self, &TakeOver { join, data }: &TakeOver, applied: &mut Applied) {
        if self.offered_dataset(join.region) == Some(data)
            && self.members.join(join.region, join.previous, join.nonce)
        {
            applied.joined.push(join.region);
        }
    }

    pub(super) fn name_dataset(&mut self, name: &NameDataset) {
        if self.datasets.note(name, self.members.epoch(name.region)) {
            self.liveness.lose(name.region);
            self.lose_usage(name.region);
            self.lose_allotments(name.region);
        }
    }

    pub(super) fn offer_dataset(&mut self, &OfferDataset { region, nonce }: &OfferDataset) {
        if let Some((data, _)) = self.dataset_of(region, nonce) {
            self.dataset_notes.offer(region, data);
        }
    }

    pub(super) fn describe_dataset(&mut self, op: &DescribeDataset) {
        let Some((data, since)) = self.dataset_of(op.region, op.nonce) else { return };
        self.dataset_notes.describe(op.region, data, op.gaps);
        if let Some(starts_in) = op.starts_in {
            let last = self.raft_time + stored_ttl(starts_in.or_zero());
            self.end_lost_permits(op.region, since, last);
            self.end_former_runs(op.region, last);
        }
    }

    /// Ends the kept parts that the region cannot return, which nobody uses after the Raft time `last`.
    pub(super) fn end_former_runs(&mut self, region: RegionId, last: Micros) {
        let before = self.liveness.former_until(region);
        self.liveness.end_former_runs(region, last);
        let end = self.liveness.former_until(region);
        if end == before {
            return;
        }
        // Ledgers that were advanced meanwhile have noted the later end. Permits keep their own.
        let may_keep = |id| {
            self.policies.slot(id).and_then(PolicySlot::capacity).is_some_and(|c| !c.permits && !c.windowed)
        };
        for (_, ledger) in self.buckets.of_policies_mut(&may_keep) {
            let records = ledger.records.iter_mut().filter(|record| record.region == region);
            records.filter_map(|record| record.orphan.as_mut()).for_each(|orphan| orphan.end_by(end));
        }
    }

    /// The data that the region has named under the epoch with this `nonce`, and its first epoch.
    fn dataset_of(&self, region: RegionId, nonce: u64) -> Option<(u64, u64)> {
        let (epoch, current) = self.members.epoch(region);
        let since = self.datasets.first_epoch_with_data(region, epoch).filter(|_| current == nonce)?;
        Some((self.datasets.data(region)?, since))
    }

    /// Ends the region's leases of permits from before the epoch `since`, once a permit that was issued at
    /// Raft time `last` has expired. Such a lease would last more than twice as long.
    fn end_lost_permits(&mut self, region: RegionId, since: u64, last: Micros) {
        let leased = self.policies.iter().filter(|(_, policy, _)| policy.leases_permits());
        let ends: BTreeMap<u32, Micros> =
            leased.map(|(id, ..)| (id, last + self.permit_lifetime(id, self.raft_time))).collect();
        for (_, ledger) in self.buckets.of_policies_mut(&|policy| ends.contains_key(&policy)) {
            let Some(end) = ends.get(&ledger.policy).copied() else { continue };
            let Some(record) = ledger.records.iter_mut().find(|record| record.region == region) else {
                continue;
            };
            if record.epoch < since {
                record.expires = record.expires.min(end);
            }
            if let Some(orphan) = &mut record.orphan {
                orphan.end_by(end);
            }
        }
    }
}
