//! Prepaid credit that a region held when it lost its data or was removed.
//!
//! It counts as spent, like any lost allotment. But no next window mends that, so the region's record keeps
//! what was unspent at its last report, as an endless orphan, until an operator gives it back.

use super::Pool;
use super::entry::{RegionId, SERVES_THROUGH_FAULTS};
use super::ledger::Ledger;
use super::members::{Member, MemberPhase};
use super::policies::slot::PolicySlot;
use super::record::{LeaseRecord, OrphanedLease};
use crate::quota::amount::{Micros, Tokens};
use std::collections::BTreeMap;

impl Pool {
    pub(super) fn keeps_lost_credit(&self, policy: u32) -> bool {
        let policy = self.policies.slot(policy).and_then(PolicySlot::policy);
        self.feature_level() >= SERVES_THROUGH_FAULTS && policy.is_some_and(|policy| policy.is_prepaid())
    }

    /// The removed regions that may have taken credit of this policy with them.
    pub(super) fn gone_with_credit(&self, policy: u32) -> impl Iterator<Item = Member> {
        let is_kept = self.keeps_lost_credit(policy);
        self.members.all().filter(move |m| is_kept && m.phase == MemberPhase::Removed && !m.witness)
    }

    /// Puts all lost credit and allotments of the policy back into its buckets' pools.
    pub(super) fn free_lost_credit(&mut self, policy: u32) {
        let is_prepaid = self.keeps_lost_credit(policy);
        self.lost_allotments.forget(policy);
        let since = |member: Member| (member.id, self.datasets.first_epoch(member.id).unwrap_or(0));
        let live: BTreeMap<RegionId, u64> = self.holders().map(since).collect();
        for (_, ledger) in self.buckets.of_policies_mut(&|id| id == policy) {
            for record in &mut ledger.records {
                if is_prepaid
                    && !live.get(&record.region).is_some_and(|since| record.is_allotment_since(*since))
                {
                    orphan_beyond(record, Tokens::ZERO);
                }
                ledger.level.tokens += take(record).map_or(Tokens::ZERO, |lost| lost.burst);
            }
        }
    }
}

/// Call this before a region's record is rewritten for the data that it has had `since` this epoch.
pub(super) fn set_aside(ledger: &mut Ledger, region: RegionId, since: u64) {
    ledger
        .records
        .iter_mut()
        .filter(|r| r.region == region && !r.is_allotment_since(since))
        .for_each(|record| orphan_beyond(record, Tokens::ZERO));
}

/// Removes the lost credit from a record.
pub(super) fn take(record: &mut LeaseRecord) -> Option<Box<OrphanedLease>> {
    record.orphan.take_if(|orphan| orphan.until == Micros::MAX)
}

/// Sets aside what the record shows as unspent beyond the `reserve`.
pub(super) fn orphan_beyond(record: &mut LeaseRecord, reserve: Tokens) {
    let unspent = (record.balance() - reserve).min(record.burst);
    if !unspent.is_positive() {
        return;
    }
    (record.burst, record.offer_burst) = (record.burst - unspent, Tokens::ZERO);
    let orphan = record.orphan.get_or_insert_default();
    (orphan.burst, orphan.until) = (orphan.burst + unspent, Micros::MAX);
}
