//! Applies what regions report about the data in their stores (their Redis), and ends leases that were lost
//! with it.
//!
//! A *dataset* is a store's data since it was last empty, so a new dataset id means data loss. A region's
//! *epoch* rises whenever its daemon or store has lost its state.

use crate::Pool;
use crate::entry::{
    DescribeDataset, LEVEL_EXPLAINS_SHORTAGES, LEVEL_REGION_BALANCES, LEVEL_USAGE_RECONCILIATION,
    NameDataset, RegionId,
};
use crate::gaps::{GapCause, GapEnd};
use quorate_quota::amount::Micros;
use quorate_quota::lease_times::stored_ttl;
use quorate_quota::policy::Policy;
use std::collections::BTreeMap;

impl Pool {
    /// Records the id of a region's dataset. A new id means data loss, and a gap in usage. There is no gap if
    /// the region had reported all usage by the end of the epoch `reported`, and no other daemon has joined
    /// since.
    pub(super) fn name_dataset(&mut self, name: &NameDataset, reported: Option<u64>) {
        let epoch = self.cluster.members.epoch(name.region);
        let former = self.cluster.datasets.dataset_id(name.region).unwrap_or_default();
        if self.cluster.datasets.note(name, epoch) {
            self.cluster.liveness.lose(name.region);
            if reported.is_none_or(|reported| reported.saturating_add(1) != epoch.0) {
                self.add_gap(name.region, GapCause::Data(former), GapEnd::Soon);
                self.set_gap_end_times();
            }
            self.note_unknown_permits();
            if self.cluster.feature_level() >= LEVEL_REGION_BALANCES {
                self.ledgers.lose_allotments((&self.limits, &self.cluster), name.region);
                self.schedule_next_step();
            }
        }
    }

    /// Records which windows a region's new dataset lacks, and ends the leases of the lost dataset earlier if
    /// the region knows when that went out of use.
    pub(super) fn describe_dataset(&mut self, op: &DescribeDataset) {
        let Some((dataset_id, since)) = self.cluster.dataset_of(op.region, op.nonce) else { return };
        self.cluster.dataset_notes.gaps.insert(op.region, (dataset_id, op.gaps));
        if let Some(starts_in) = op.starts_in {
            let last = self.cluster.raft_time + stored_ttl(starts_in.or_zero());
            self.end_lost_permits(op.region, since, last);
            // Only in the dataset's first epoch: after that, the former leases may include some on the
            // present data.
            if self.cluster.feature_level() >= LEVEL_USAGE_RECONCILIATION && self.epoch(op.region).0 == since
            {
                self.cluster.liveness.end_former_leases(op.region, last);
            }
            self.end_former_runs(op.region, last);
        }
    }

    /// Ends the region's former leases, including the kept parts that outlast a lapse of its liveness. Nobody
    /// uses them after the Raft time `last`.
    pub(super) fn end_former_runs(&mut self, region: RegionId, last: Micros) {
        let before = self.cluster.liveness.former_until(region);
        self.cluster.liveness.end_former_runs(region, last);
        let end = self.cluster.liveness.former_until(region);
        // From this feature level on, only ledgers of sliding limits need to be told of the new end.
        let is_followed = self.cluster.feature_level() >= LEVEL_USAGE_RECONCILIATION
            && !self.limits.policies.iter().any(|(id, ..)| self.leases_slots(id));
        if end == before || is_followed {
            return;
        }
        let has_markers = self.cluster.feature_level() >= LEVEL_EXPLAINS_SHORTAGES;
        // Ledgers that were brought up to date meanwhile have stored the later end. Leases of permits keep
        // theirs.
        let may_keep =
            |id| self.limits.policies.policy(id).is_none_or(|p| !p.leases_permits() && p.period().is_none());
        for (_, ledger) in self.ledgers.buckets.of_policies_mut(&may_keep) {
            for record in ledger.records.iter_mut().filter(|record| record.region == region) {
                let occupied_for = record.extra.slots().map_or(Micros::ZERO, |slots| slots.window);
                let lease = record.extra.orphan_mut().filter(|orphan| !(has_markers && orphan.is_marker()));
                lease.into_iter().for_each(|orphan| orphan.end_by(end + occupied_for));
            }
        }
    }

    /// Shortens the leases of permits (concurrency slots) that the region took before the epoch `since` and
    /// has lost. They end when a permit issued at Raft time `last` expires. Otherwise they would last more
    /// than twice as long. Under `allow_and_count` they end now.
    fn end_lost_permits(&mut self, region: RegionId, since: u64, last: Micros) {
        let leased = self.limits.policies.iter().filter(|(_, policy, _)| policy.leases_permits());
        let end = |id, policy: &Policy| match policy.counts_permits_later() {
            true => self.cluster.raft_time,
            false => last + self.limits.permit_lifetime(id, self.cluster.raft_time),
        };
        let ends: BTreeMap<u32, Micros> = leased.map(|(id, policy, _)| (id, end(id, policy))).collect();
        if ends.is_empty() {
            return;
        }
        for (_, ledger) in self.ledgers.buckets.of_policies_mut(&|policy| ends.contains_key(&policy)) {
            let Some(end) = ends.get(&ledger.policy).copied() else { continue };
            let Some(record) = ledger.records.iter_mut().find(|record| record.region == region) else {
                continue;
            };
            if record.epoch < since {
                record.expires = record.expires.min(end);
            }
            if let Some(orphan) = record.extra.orphan_mut() {
                orphan.end_by(end);
            }
        }
    }
}
