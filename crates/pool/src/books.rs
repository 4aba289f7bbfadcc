//! The tokens that the pool has added to quota buckets so that their *books* balance: a bucket's remaining
//! tokens must equal its limit minus its reported usage. `query/statements.rs` has the equation.
//!
//! A *give-back* returns tokens that a quota has *withheld*: assumed spent after a data loss or a policy
//! change. A *gap* is a time for which some usage may be missing. A *dataset* is the data of a region's store
//! (its Redis) since that was last empty.

use super::entry::RegionId;
use super::usage::UsageSource;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::SharedMap;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The most buckets of ended windows that one cleanup pass drops.
const SWEEP_STEP: usize = 16_384;

/// The adjustments that make each bucket's remaining tokens agree with its usage. Empty below feature
/// level 10. Clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Books {
    entries: SharedMap<BucketId, BucketBalanceAdjustment>,
    /// The buckets of `entries`, ordered by the end of their windows.
    ending: SharedMap<(Micros, BucketId), ()>,
    /// By policy id: the cluster time at which an operator last gave withheld tokens back. With that, the
    /// operator has accepted that earlier usage may be missing.
    gaps_accepted: BTreeMap<u32, Micros>,
    /// The unfinished give-backs, by policy id.
    pending: BTreeMap<u32, PendingGiveBack>,
}

/// The tokens that a give-back has added to a policy's buckets so far, while it works through them over
/// several log entries. They are dropped when a give-back finishes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PendingGiveBack {
    buckets: SharedMap<BucketId, Tokens>,
    /// The latest end of these buckets' windows.
    until: Micros,
}

/// One bucket's adjustment, and the drifts that regions have reported for it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct BucketBalanceAdjustment {
    policy: u32,
    /// The tokens added to the bucket's pool so that it agrees with the usage. May be negative.
    added: Tokens,
    /// Each region's last reported drift, with its dataset. The drift is what its store has charged to the
    /// bucket beyond the usage that it has counted.
    drifts: Vec<(UsageSource, Tokens)>,
}

/// A quota's bucket in one window.
#[derive(Clone, Copy, Debug)]
pub(super) struct WindowAccount {
    pub(super) policy: u32,
    pub(super) bucket: BucketId,
    pub(super) end: Micros,
}

impl Books {
    /// The tokens that were added to the bucket's pool to balance its books. May be negative.
    pub(super) fn added(&self, bucket: BucketId) -> Tokens {
        self.entries.get(&bucket).map_or(Tokens::ZERO, |entry| entry.added)
    }

    /// The drift: the tokens that the dataset `source` has charged to the bucket beyond the usage that it has
    /// counted.
    pub(super) fn drift(&self, bucket: BucketId, source: UsageSource) -> Tokens {
        let mut drifts = self.entries.get(&bucket).into_iter().flat_map(|entry| &entry.drifts);
        drifts.find(|(of, _)| *of == source).map_or(Tokens::ZERO, |(_, drift)| *drift)
    }

    /// The cluster time of an operator's last give-back for the policy, which accepts earlier gaps in usage.
    pub(super) fn usage_gaps_accepted_at(&self, policy: u32) -> Option<Micros> {
        self.gaps_accepted.get(&policy).copied()
    }

    pub(super) fn add(&mut self, account: WindowAccount, tokens: Tokens) {
        if tokens != Tokens::ZERO {
            self.entry(account).added += tokens;
        }
    }

    /// The tokens that an unfinished give-back has added to the bucket. `None` if none has reached the bucket
    /// yet.
    pub(super) fn pending(&self, policy: u32, bucket: BucketId) -> Option<Tokens> {
        self.pending.get(&policy)?.buckets.get(&bucket).copied()
    }

    pub(super) fn add_pending(
        &mut self,
        WindowAccount { policy, bucket, end }: WindowAccount,
        tokens: Tokens,
    ) {
        let pending = self.pending.entry(policy).or_default();
        *pending.buckets.get_or_insert_cow(bucket, Tokens::default) += tokens;
        pending.until = pending.until.max(end);
    }

    pub(super) fn take_pending(&mut self, policy: u32) -> Option<PendingGiveBack> {
        self.pending.remove(&policy)
    }

    pub(super) fn put_pending(&mut self, policy: u32, pending: PendingGiveBack) {
        self.pending.insert(policy, pending);
    }

    pub(super) fn set_drift(
        &mut self,
        account: WindowAccount,
        source @ (region, _): (RegionId, u64),
        drift: Tokens,
    ) {
        let drifts = &mut self.entry(account).drifts;
        drifts.retain(|((of, _), _)| *of != region);
        drifts.push((source, drift));
    }

    /// Records that an operator's give-back at cluster time `now` accepts the policy's earlier gaps in usage.
    pub(super) fn accept_gaps(&mut self, policy: u32, now: Micros) {
        self.gaps_accepted.insert(policy, now);
    }

    fn entry(
        &mut self,
        WindowAccount { policy, bucket, end }: WindowAccount,
    ) -> &mut BucketBalanceAdjustment {
        if self.entries.get(&bucket).is_none() {
            self.ending.insert_cow((end, bucket), ());
        }
        self.entries.get_or_insert_cow(bucket, || BucketBalanceAdjustment {
            policy,
            ..BucketBalanceAdjustment::default()
        })
    }

    /// Drops windows that have ended by cluster time `now`.
    pub(super) fn drop_ended(&mut self, now: Micros) {
        let ended = self.ending.into_iter().map(|(key, ())| *key).take_while(|(end, _)| *end <= now);
        self.remove(ended.take(SWEEP_STEP).collect());
        self.pending.retain(|_, pending| now < pending.until);
    }

    /// Drops all adjustments except those of the `selected` policies.
    pub(super) fn retain(&mut self, selected: impl Fn(u32) -> bool) {
        let stays = |bucket| self.entries.get(&bucket).is_some_and(|entry| selected(entry.policy));
        self.remove(self.ending.into_iter().map(|(key, ())| *key).filter(|key| !stays(key.1)).collect());
        self.gaps_accepted.retain(|policy, _| selected(*policy));
        self.pending.retain(|policy, _| selected(*policy));
    }

    /// Caps the times of operators' give-backs at `now`, when cluster time is set back.
    pub(super) fn set_back(&mut self, now: Micros) {
        self.gaps_accepted.values_mut().for_each(|at| *at = now.min(*at));
    }

    fn remove(&mut self, keys: Vec<(Micros, BucketId)>) {
        for key in keys {
            self.ending.remove_cow(&key);
            self.entries.remove_cow(&key.1);
        }
    }
}
