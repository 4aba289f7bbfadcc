//! Records the give-backs that concern quotas' running windows. `apply/give_back.rs` applies them.
//!
//! A *give-back* returns tokens that a quota has *withheld*: assumed spent after a data loss or a policy
//! change. A *reserve* is the part of a bucket's limit that a region may spend without asking the pool.

use super::entry::{LEVEL_REFILLS_MOVED_SHARES, RegionId};
use super::policies::Policies;
use super::policies::slot::PolicySlot;
use super::windows::last_end;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::policy::{Policy, Share};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// How long a give-back to a token bucket is remembered. A region that has missed it for longer waits for the
/// bucket's normal refill.
const TOKEN_BUCKET_GIVE_BACK_TTL: Micros = Micros::seconds(86_400);

/// The last give-back of each policy, by id, for as long as a window that it concerns is running.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct GivenBack {
    give_backs: BTreeMap<u32, GiveBackAmount>,
    /// By policy id: the cluster time at which an existing quota began to keep usage.
    counted_since: BTreeMap<u32, Micros>,
}

/// What one give-back adds to the pools of a policy's buckets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct GiveBackAmount {
    /// The cluster time of the give-back.
    pub(super) at: Micros,
    /// The regions whose stores have lost their reserves, which the pool gets instead. Each comes with a
    /// cluster time, and applies to the windows that began by then.
    pub(super) reserves: Vec<(RegionId, Micros)>,
    /// For buckets that keep usage: the tokens that stores had been granted before losing their data, minus
    /// the usage that they had reported. May be negative, also for a bucket that an operator's correction has
    /// refilled.
    pub(super) unused: BTreeMap<BucketId, Tokens>,
}

impl GiveBackAmount {
    /// The tokens that this give-back adds to the pool of a bucket whose window begins at `start`. `reserve`
    /// gives each region's reserve.
    pub(super) fn tokens(
        &self,
        bucket: BucketId,
        start: Micros,
        reserve: impl Fn(RegionId) -> Share,
    ) -> Tokens {
        let lost = self.reserves.iter().filter(|(_, until)| start <= *until);
        self.unused.get(&bucket).copied().unwrap_or_default() + lost.map(|(of, _)| reserve(*of).burst).sum()
    }

    /// Whether this give-back adds the region's lost reserve to the pool of the window that begins at
    /// `start`.
    pub(super) fn has_reserve(&self, region: RegionId, start: Micros) -> bool {
        self.reserves.iter().any(|(of, until)| *of == region && start <= *until)
    }
}

impl GivenBack {
    pub(super) fn of(&self, policy: u32) -> Option<&GiveBackAmount> {
        self.give_backs.get(&policy)
    }

    /// The unspent tokens of lost stores that the policy's last give-back has added to the bucket. See
    /// [`GiveBackAmount::unused`].
    pub(super) fn unused(&self, policy: u32, bucket: BucketId) -> Tokens {
        self.of(policy).and_then(|give_back| give_back.unused.get(&bucket)).copied().unwrap_or_default()
    }

    pub(super) fn set(&mut self, policy: u32, give_back: GiveBackAmount) {
        self.give_backs.insert(policy, give_back);
    }

    pub(super) fn take(&mut self, policy: u32) -> Option<GiveBackAmount> {
        self.give_backs.remove(&policy)
    }

    pub(super) fn retain_policies(&mut self, policies: &BTreeSet<u32>) {
        self.give_backs.retain(|policy, _| policies.contains(policy));
    }

    pub(super) fn start_counting(&mut self, policy: u32, now: Micros) {
        self.counted_since.insert(policy, now);
    }

    /// Whether the policy has kept usage for all of the window that begins at `start`.
    pub(super) fn has_counted(&self, policy: u32, start: Micros) -> bool {
        self.counted_since.get(&policy).is_none_or(|since| *since < start)
    }

    /// Handles a set-back of cluster time: redates later give-backs to just before `now`. They then precede
    /// the data losses that are redated to `now`, so those can be given back again.
    pub(super) fn set_back(&mut self, now: Micros) {
        for give_back in self.give_backs.values_mut() {
            give_back.at = give_back.at.min(now - Micros(1));
            give_back.reserves.iter_mut().for_each(|(_, until)| *until = now.min(*until));
        }
        self.counted_since.values_mut().for_each(|since| *since = now.min(*since));
    }

    /// Drops the give-backs, and the start times of counting, that concern no running window.
    pub(super) fn drop_ended(&mut self, policies: &Policies, cluster_time: Micros, feature_level: u32) {
        let runs = |id: u32, at: Micros| {
            let policy = policies.slot(id).and_then(PolicySlot::latest_policy);
            let end = |policy: &Policy| last_end(policy, at).or_else(|| Some(at + policy.slides_over()?));
            policy.and_then(end).is_some_and(|end| cluster_time < end)
        };
        let is_recent = |id: u32, at: Micros| {
            let is_bucket = policies.policy(id).is_some_and(|p| p.is_token_bucket());
            is_bucket && cluster_time < at + TOKEN_BUCKET_GIVE_BACK_TTL
        };
        let keeps_buckets = feature_level >= LEVEL_REFILLS_MOVED_SHARES;
        self.give_backs
            .retain(|id, give_back| runs(*id, give_back.at) || keeps_buckets && is_recent(*id, give_back.at));
        self.counted_since.retain(|id, since| runs(*id, *since));
    }
}
