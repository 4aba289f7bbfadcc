//! The unspent allotments of long windows that a store has lost with its data.
//!
//! Like [lost credit](super::lost_credit), they stay on their records until an operator gives them back. This
//! notes the most that one bucket lacks, so that telling it needs no scan of the ledgers.

use super::Pool;
use super::entry::{KEEPS_BALANCES, RegionId};
use super::lost_credit;
use super::windows::Windows;
use crate::quota::amount::{Micros, Tokens};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// By policy id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LostAllotments(BTreeMap<u32, Worst>);

/// The bucket that lacks the largest part of its quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Worst {
    /// In proportion, for a bucket of the policy's own size.
    tokens: Tokens,
    /// The cluster time at which the last window with a loss ends.
    until: Micros,
}

impl LostAllotments {
    /// The most that a bucket of the policy's own size lacks at cluster time `now`.
    pub(super) fn of(&self, policy: u32, now: Micros) -> Tokens {
        self.0.get(&policy).filter(|worst| now < worst.until).map_or(Tokens::ZERO, |worst| worst.tokens)
    }

    pub(super) fn forget(&mut self, policy: u32) {
        self.0.remove(&policy);
    }
}

impl Pool {
    /// Sets aside what the region held in the data that it has just lost.
    pub(super) fn lose_allotments(&mut self, region: RegionId) {
        if self.feature_level() < KEEPS_BALANCES {
            return;
        }
        let now = self.cluster_time(self.raft_time).unwrap_or_default();
        let budgets = self.policies.iter().filter(|(_, p, _)| p.period().is_some() && !p.has_short_windows());
        let sizes: BTreeMap<u32, Tokens> =
            budgets.filter_map(|(id, _, division)| Some((id, division?.burst))).collect();
        let mut found = BTreeMap::new();
        let (ledgers, windows, capacities) = self.ledgers_mut();
        for (bucket, ledger) in ledgers.of_policies_mut(&|id| sizes.contains_key(&id)) {
            let Some(capacity) = capacities.of(windows, ledger.policy, *bucket) else { continue };
            let Some(until) = windows.get(*bucket).map(|open| open.window.end).filter(|end| now < *end)
            else {
                continue;
            };
            Windows::rebase(windows.get_mut(bucket), &capacity, ledger);
            for record in ledger.records.iter_mut().filter(|r| r.region == region && r.is_allotment()) {
                // The reserve is withheld by itself.
                let reserve =
                    if capacity.is_own() { record.reserve() } else { capacity.share_of(region).burst };
                lost_credit::orphan_beyond(record, reserve);
                record.offer_burst = record.offer_burst.min(Tokens::ZERO);
                record.lose_reserve();
            }
            let lost: Tokens = ledger.records.iter().filter_map(|r| Some(r.orphan.as_ref()?.burst)).sum();
            let size = sizes.get(&ledger.policy).copied().unwrap_or_default();
            let tokens = lost.mul_div(size.0, capacity.division.burst.0);
            if tokens.is_positive() {
                let worst = found.entry(ledger.policy).or_insert(Worst { tokens, until });
                *worst = Worst { tokens: tokens.max(worst.tokens), until: until.max(worst.until) };
            }
        }
        self.lost_allotments = LostAllotments(found);
    }
}
