//! Restores a pool in a new cluster, from a backup that may be stale.
//!
//! The backup misses later leases, spending, resets, and changes of policies or members. The operator
//! promises that no daemon of the old cluster still admits requests. The restored pool keeps the limits as
//! follows:
//!
//! - **Token buckets** start empty, in the pool and in the reserves, so refill covers any earlier spending.
//! - **Reserves** are unusable until every region has acknowledged the new version. Removing the policies and
//!   adding them again achieves this.
//! - **Windows** that have begun have no tokens left. The clocks of the *new* members decide which windows
//!   those are.
//! - **Prepaid credit** has the balance of the backup, because its window never ends.
//! - **Leases** end at the last deadline that the backup knows, and loans and standing allotments are void.
//! - **Counted limits** are treated as used up for one span. Pooled permits are assigned to one region until
//!   the restore settles, when the old cluster's permits have expired.
//! - **Usage** is that of the backup, until each region has reported again what its store has.
//! - **Epochs and node ids** skip past any that the old cluster can have used, so its messages are ignored.

use super::Pool;
use super::entry::{Applied, FEATURE_LEVEL, PolicyOutcome, Recounted, RegionId, SetPolicies};
use super::legacy::loans::Loans;
use super::members::{MemberPhase, REGIONS_MAX};
use super::policies::Returning;
use super::standing::StandingAllotments;
use super::windows::Windows;
use crate::quota::amount::{Micros, Tokens};
use crate::quota::bucket::InitialLevel;
use crate::quota::counted::CountKind;
use crate::quota::lease_times::LEASE_MIN;
use crate::quota::policy::{Mode, Policy, RegionName};
use crate::quota::usage::REPORT_WITHIN;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The spending that a restore assumes for current quota windows and counted limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AssumeSpent {
    /// They are used up. The limits hold whatever happened after the backup.
    All,
    /// Only the spending known to the backup and the stores counts. Tokens granted after the backup may be
    /// spent twice.
    AsKnown,
}

/// The restore with which a cluster began.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Restore {
    version: u64,
    /// The backup's cluster time.
    saved_at: Option<Micros>,
    /// See [`Pool::awaits_recount`].
    recounting: BTreeSet<RegionId>,
}

impl Pool {
    /// Turns a backup into the first state of a new cluster. `members` must be sorted and include the
    /// `witnesses`. The result is deterministic, so every member computes the same.
    ///
    /// Returns `None` if all members are witnesses or there are too many. It also does if the backup was
    /// never founded, or has too many unsettled versions.
    #[must_use]
    pub fn restored(
        mut self,
        members: &[RegionName],
        witnesses: &[RegionName],
        spent: AssumeSpent,
    ) -> Option<Pool> {
        let serving = members.iter().filter(|name| !witnesses.contains(name)).count();
        if self.members.names().is_empty() || serving == 0 || members.len() > REGIONS_MAX {
            return None;
        }
        self.raise_feature_level(FEATURE_LEVEL);
        let policies: Vec<Policy> =
            self.policies.iter().map(|(_, policy, _)| Policy::clone(policy)).collect();
        let saved_at = self.cluster_time(self.raft_time);
        // The backup misses later reports, and only regions that go on serving repeat them.
        let gone = self.holders().filter(|old| !members.contains(&old.name) || witnesses.contains(&old.name));
        for region in gone.map(|member| member.id).collect::<Vec<_>>() {
            self.lose_usage(region);
        }
        self.replace_members(members, witnesses)?;
        self.resets.clear();
        self.dataset_notes.withdraw_all();
        self.liveness.end_all();
        self.standing = StandingAllotments::default();
        self.windows.clocks.forget();
        self.lead.forget_reports();
        // Loans are timed by the old leaders' clocks.
        self.loans = Loans::default();
        if spent == AssumeSpent::All {
            let is_prepaid =
                |id| self.policies.slot(id).and_then(|slot| slot.policy()).is_some_and(|p| p.is_prepaid());
            self.corrections
                .retain(|bucket| self.buckets.get(bucket).is_some_and(|ledger| is_prepaid(ledger.policy)));
            self.layouts.exhaust(|id| !is_prepaid(id));
            self.given_back.clear();
            self.lost_allotments = Default::default();
            // Caps empty the running windows.
            self.schedules = Default::default();
        }
        // Counted limits keep their state in the stores. Quotas keep their ledgers only if known spending is
        // trusted.
        let stays = |policy: &Policy| match CountKind::of(&policy.limit) {
            Some(_) => true,
            None => policy.is_prepaid() || policy.period().is_some() && spent == AssumeSpent::AsKnown,
        };
        let first = members.iter().find(|name| !witnesses.contains(name))?;
        let kept = policies.iter().filter(|policy| stays(policy)).map(|policy| {
            match policy.leases_permits() && spent == AssumeSpent::All {
                true => assigned_to(policy, first),
                false => policy.clone(),
            }
        });
        let kept = kept.collect();
        self.try_set_policies(kept)?;
        let exhausted = self.windows.exhaust_removed(&self.policies);
        self.retired.note_restore(exhausted.iter().copied());
        self.peaks.distrust(exhausted.into_iter());
        self.try_set_policies(policies)?;
        self.advance(|_| true);
        let before = Windows::before_change(&self.policies);
        self.policies.redivide(&self.members, self.raft_time, self.feature_level());
        self.cap_moved_shares(before);
        self.advance(|_| true);
        if spent == AssumeSpent::All {
            self.policies
                .set_counted_initial_levels(InitialLevel { level: Tokens::ZERO, at: self.raft_time });
        }
        // Stores void the leases of the old node ids. Acknowledgements add the wait for permits in use.
        self.policies.settle_by(self.raft_time + LEASE_MIN);
        let recounting = self.holders().map(|member| member.id).collect();
        self.restore = Some(Restore { version: self.policies.version(), saved_at, recounting });
        Some(self)
    }

    /// Whether this cluster began with a restore.
    #[must_use]
    pub fn is_restored(&self) -> bool {
        self.restore.is_some()
    }

    /// The policy version of the restore, until it has settled.
    #[must_use]
    pub fn unsettled_restore(&self) -> Option<u64> {
        let version = self.restore.as_ref()?.version;
        (!self.policies.has_settled(version)).then_some(version)
    }

    /// Whether the region's store may have usage that it reported only to the old cluster.
    #[must_use]
    pub fn awaits_recount(&self, region: RegionId) -> bool {
        self.restore.as_ref().is_some_and(|restore| restore.recounting.contains(&region))
    }

    pub(super) fn note_recount(&mut self, Recounted { region, is_whole }: Recounted) {
        let Some(now) = self.furthest_time() else { return };
        let Some(restore) = &mut self.restore else { return };
        let may_have_expired = restore.saved_at.is_some_and(|at| at + REPORT_WITHIN <= now);
        if restore.recounting.remove(&region) && (!is_whole || may_have_expired) {
            self.lose_usage(region);
        }
    }

    /// Gives each of `members` a new node id and epoch, and removes all others.
    fn replace_members(&mut self, members: &[RegionName], witnesses: &[RegionName]) -> Option<()> {
        self.advance(|_| true);
        self.members.skip_ahead();
        let removed: Vec<RegionId> =
            self.members.all().filter(|m| !members.contains(&m.name)).map(|m| m.id).collect();
        for region in removed {
            self.members.dismiss(region);
            self.policies.retire(region, self.raft_time, self.feature_level());
        }
        for name in members {
            // Active and leaving members alike return as new incarnations.
            if let Some(known) = self.members.find(name) {
                self.members.dismiss(known);
            }
            if !self.members.has_room(name) {
                return None;
            }
            let region = self.members.add(name, witnesses.contains(name))?;
            debug_assert_eq!(self.members.phase(region), MemberPhase::Active);
            if witnesses.contains(name) {
                self.policies.add_witness(region, self.feature_level());
                self.policies.retire(region, self.raft_time, self.feature_level());
            } else {
                self.policies.require_ack(region, self.feature_level());
            }
        }
        self.advance(|_| true);
        Some(())
    }

    fn try_set_policies(&mut self, policies: Vec<Policy>) -> Option<()> {
        let set = SetPolicies { expected: None, policies };
        let outcome = self.set_policies(&set, Returning::StartsEmpty, &mut Applied::default());
        matches!(outcome, PolicyOutcome::Set(_)).then_some(())
    }
}

/// The same limit assigned entirely to one region, which leaves the pool empty.
fn assigned_to(policy: &Policy, region: &RegionName) -> Policy {
    Policy { mode: Mode::Split, weights: [(region.clone(), 1)].into(), ..policy.clone() }
}
