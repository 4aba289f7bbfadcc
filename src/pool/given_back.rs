//! What operators have given back of the quotas' running windows. `apply/give_back.rs` explains it.

use super::capacity::PoolCapacity;
use super::entry::RegionId;
use super::policies::Policies;
use super::policies::slot::PolicySlot;
use super::windows::{Windows, last_end};
use crate::quota::amount::{Micros, Tokens};
use crate::quota::bucket::BucketId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// By policy id, for as long as a window runs that it concerns.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct GivenBack {
    gifts: BTreeMap<u32, Gift>,
    /// The cluster time at which a quota that had buckets already began to keep usage.
    counted_since: BTreeMap<u32, Micros>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Gift {
    /// In cluster time.
    pub(super) at: Micros,
    /// The pool has each of these regions' reserves, in the windows that began by its time.
    pub(super) reserves: Vec<(RegionId, Micros)>,
    /// For buckets with usage: what lost stores had been allotted, less what they had used.
    pub(super) unused: BTreeMap<BucketId, Tokens>,
}

impl Gift {
    /// Whether the pool has the region's reserve in the window that begins at `start`.
    pub(super) fn has_reserve(&self, region: RegionId, start: Micros) -> bool {
        self.reserves.iter().any(|(of, until)| *of == region && start <= *until)
    }
}

impl GivenBack {
    pub(super) fn of(&self, policy: u32) -> Option<&Gift> {
        self.gifts.get(&policy)
    }

    pub(super) fn set(&mut self, policy: u32, gift: Gift) {
        self.gifts.insert(policy, gift);
    }

    pub(super) fn clear(&mut self) {
        self.gifts.clear();
    }

    pub(super) fn start_counting(&mut self, policy: u32, now: Micros) {
        self.counted_since.insert(policy, now);
    }

    /// Whether the policy's usage covers all of the window that begins at `start`.
    pub(super) fn has_counted(&self, policy: u32, start: Micros) -> bool {
        self.counted_since.get(&policy).is_none_or(|since| *since < start)
    }

    /// Adds what was given back to the `capacity` of a bucket whose window begins at `start`.
    pub(super) fn added_to<'a>(
        &self,
        capacity: PoolCapacity<'a>,
        (slot, windows): (&PolicySlot, &Windows),
        (bucket, start): (BucketId, Micros),
    ) -> PoolCapacity<'a> {
        let Some(gift) = self.of(slot.id).filter(|_| capacity.division.pooled) else { return capacity };
        let reserve = |region: RegionId| match capacity.is_own() {
            true => capacity.share_of(region).burst,
            false => windows.share_in(slot.id, start, region, slot.usable(region).unwrap_or_default()).burst,
        };
        let reserves =
            gift.reserves.iter().filter(|(_, until)| start <= *until).map(|(region, _)| reserve(*region));
        let burst = capacity.burst + reserves.sum() + gift.unused.get(&bucket).copied().unwrap_or_default();
        PoolCapacity { burst, ..capacity }
    }

    /// Drops what concerns no running window.
    pub(super) fn drop_ended(&mut self, policies: &Policies, cluster_time: Micros) {
        let runs = |id: u32, at: Micros| {
            let policy = policies.slot(id).and_then(PolicySlot::latest_policy);
            policy.and_then(|policy| last_end(policy, at)).is_some_and(|end| cluster_time < end)
        };
        self.gifts.retain(|id, gift| runs(*id, gift.at));
        self.counted_since.retain(|id, since| runs(*id, *since));
    }
}
