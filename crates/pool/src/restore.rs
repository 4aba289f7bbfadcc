//! Restores a pool in a new cluster, from a backup that may be stale.
//!
//! The backup misses later leases, spending, resets, and changes of policies or members. The operator
//! promises that no daemon of the old cluster still admits requests. The restored pool keeps the limits as
//! follows:
//!
//! - **Token buckets** start empty, in the pool and in the reserves, so refill covers any earlier spending.
//! - **Their reserves** are unusable until every region has acknowledged the new version. Removing the
//!   policies and adding them again achieves this.
//! - **Windows** that have begun have no tokens left. The clocks of the *new* members decide which windows
//!   those are.
//! - **Prepaid credit** has the balance of the backup, because its window never ends.
//! - **Leases** end at the last deadline that the backup knows, and loans and standing allotments are void.
//! - **Sliding limits and permits** are treated as used up for one span. Pooled permits are assigned to one
//!   region until the restore settles, when the old cluster's permits have expired.
//! - **Usage** is that of the backup, until each region has reported again what its store has.
//! - **Epochs and node ids** skip past any that the old cluster can have used, so its messages are ignored.
//!
//! A policy that [serves through faults](Policy::serves_through_faults) presumes nothing spent. Its quota
//! windows continue from the counts in the backup and the stores, and its other buckets start with full
//! pools.
//!
//! A *reserve* is the part of a bucket's limit that a region may spend without asking the pool. A *permit* is
//! one slot of a concurrency limit. An *epoch* numbers one daemon's use of its region's store, and grows when
//! either of them restarts or loses state. A policy change has *settled* once all regions have acknowledged
//! it and older leases have expired.

use super::Pool;
use super::entry::{Applied, FEATURE_LEVEL, PolicyOutcome, Recounted, RegionId, SetPolicies};
use super::legacy::loans::Loans;
use super::limits::Limits;
use super::members::{Member, MemberPhase, REGIONS_MAX};
use super::policies::ReturningPolicy;
use super::standing::StandingAllotments;
use super::walks::Walks;
use quorate_quota::amount::Micros;
use quorate_quota::lease_times::LEASE_MIN;
use quorate_quota::limit::Limit;
use quorate_quota::policy::{Mode, Policy, RegionName};
use quorate_quota::usage::REPORT_WITHIN;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// How much a restore assumes to be spent of running quota windows, sliding limits and concurrency limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AssumeSpent {
    /// All are used up, unless their policy prefers to keep serving through faults. The other policies'
    /// limits hold whatever happened after the backup.
    All,
    /// Only the spending known to the backup and the stores counts. Tokens granted after the backup may be
    /// spent twice.
    AsKnown,
}

/// The state of the restore from a backup with which this cluster began.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Restore {
    /// The policy version that the restore has created.
    version: u64,
    /// The backup's cluster time.
    saved_at: Option<Micros>,
    /// The regions that have yet to report their stores' usage again: see [`Pool::awaits_recount`].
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
        if self.cluster.members.names().is_empty() || serving == 0 || members.len() > REGIONS_MAX {
            return None;
        }
        self.ledgers.continue_loss_scan((&self.limits, &self.cluster), usize::MAX);
        self.walks = Walks::default();
        self.estimates.restore();
        self.raise_feature_level(FEATURE_LEVEL);
        self.limits.start_schedules(&self.cluster);
        let policies: Vec<Policy> =
            self.limits.policies.iter().map(|(_, policy, _)| Policy::clone(policy)).collect();
        let saved_at = self.cluster.now();
        // None of the policy changes below may settle before the last one, so the version is filled in at the
        // end.
        self.restore = Some(Restore { version: u64::MAX, saved_at, recounting: BTreeSet::new() });
        // The backup misses later reports, and only regions that go on serving repeat them.
        let is_gone = |old: &Member| !members.contains(&old.name) || witnesses.contains(&old.name);
        for region in self.cluster.holders().filter(is_gone).map(|member| member.id).collect::<Vec<_>>() {
            self.lose_usage(region);
        }
        // The operator has promised that the old cluster's replicas have stopped too, so no further usage can
        // go missing there.
        self.members().collect::<Vec<_>>().iter().for_each(|old| self.gaps.end_open_gaps(&old.name, None));
        self.replace_members(members, witnesses)?;
        self.restore.as_mut()?.recounting = self.cluster.holders().map(|member| member.id).collect();
        self.note_unknown_permits();
        self.ledgers.resets.clear();
        self.cluster.dataset_notes.offers.clear();
        self.cluster.liveness.end_all();
        self.ledgers.standing = StandingAllotments::default();
        self.cluster.clocks.forget();
        self.cluster.lead.forget_reports();
        // Loans are timed by the old leaders' clocks.
        self.limits.loans = Loans::default();
        let serving = self.limits.policies.iter().filter(|(_, policy, _)| policy.serves_through_faults());
        let serving: BTreeSet<u32> = serving.map(|(id, ..)| id).collect();
        self.refill_pools(&serving);
        if spent == AssumeSpent::All {
            self.exhaust_windows(&serving);
        }
        // Counted limits keep their state in the stores, and quotas their ledgers.
        let stays = |policy: &Policy| {
            matches!(policy.limit, Limit::Quota(_) | Limit::Concurrent(_)) || policy.serves_through_faults()
        };
        let first = members.iter().find(|name| !witnesses.contains(name))?;
        let is_spent = |policy: &Policy| spent == AssumeSpent::All && !policy.serves_through_faults();
        let kept = |policy: &Policy| match policy.leases_permits() && is_spent(policy) {
            true => assigned_to(policy, first),
            false => policy.clone(),
        };
        self.try_set_policies(policies.iter().filter(|policy| stays(policy)).map(kept).collect())?;
        self.try_set_policies(policies)?;
        self.redivide();
        if spent == AssumeSpent::All {
            self.limits.policies.exhaust_counts(self.cluster.raft_time);
        }
        // Stores void the leases of the old node ids. Acknowledgements add the wait for permits in use.
        self.limits.policies.settle_by(self.cluster.raft_time + LEASE_MIN);
        self.restore.as_mut()?.version = self.limits.policies.version();
        Some(self)
    }

    /// Forgets the old cluster's leases under these `policies`, so that their pools start full. Quotas with
    /// fixed windows are left as they are.
    fn refill_pools(&mut self, policies: &BTreeSet<u32>) {
        let has_no_windows =
            |id: &u32| self.limits.policies.policy(*id).is_some_and(|p| p.period().is_none());
        let refilled: Vec<u32> = policies.iter().copied().filter(has_no_windows).collect();
        self.ledgers.drop_policies(&mut self.limits, &refilled);
    }

    /// Treats the running windows as spent, except those of the `spared` policies.
    fn exhaust_windows(&mut self, spared: &BTreeSet<u32>) {
        let Limits { policies, corrections, .. } = &mut self.limits;
        let stays =
            |id| spared.contains(&id) || policies.policy(id).is_some_and(|policy| policy.is_prepaid());
        corrections.retain(|bucket| self.ledgers.policy_of(*bucket).is_some_and(stays));
        self.ledgers.forget_lost(spared);
        self.limits.exhaust(&self.cluster, spared);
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
        (!self.limits.policies.has_settled(version)).then_some(version)
    }

    /// Whether the region's store may have usage that it reported only to the old cluster.
    #[must_use]
    pub fn awaits_recount(&self, region: RegionId) -> bool {
        self.restore.as_ref().is_some_and(|restore| restore.recounting.contains(&region))
    }

    /// Records that a region has reported its store's usage again after the restore. Records a gap in usage
    /// if some may be missing.
    pub(super) fn note_recount(&mut self, Recounted { region, is_whole }: Recounted) {
        let Some(now) = self.cluster.latest_region_time() else { return };
        let Some(restore) = &mut self.restore else { return };
        let may_have_expired = restore.saved_at.is_some_and(|at| at + REPORT_WITHIN <= now);
        if !restore.recounting.remove(&region) {
            return;
        }
        if is_whole && !may_have_expired {
            self.release_restored_estimates(region);
        } else {
            self.lose_usage(region);
            self.set_gap_end_times();
        }
    }

    /// Whether this cluster was restored from a backup that was saved at or after the cluster time `time`.
    pub(super) fn precedes_restore(&self, time: Micros) -> bool {
        self.restore.as_ref().is_some_and(|restore| time <= restore.saved_at.unwrap_or_default())
    }

    /// Gives each of `members` a new node id and epoch, and removes all others.
    fn replace_members(&mut self, members: &[RegionName], witnesses: &[RegionName]) -> Option<()> {
        self.advance(|_| true);
        self.cluster.members.skip_old_epochs_and_node_ids();
        for old in self.members().collect::<Vec<_>>() {
            // Active and leaving members alike are removed here, and return below under new node ids.
            self.cluster.members.dismiss(old.id);
            if !members.contains(&old.name) {
                self.limits.policies.retire(old.id, &self.cluster);
            }
        }
        for name in members {
            if !self.cluster.members.has_room(name) {
                return None;
            }
            let region = self.cluster.members.add(name, witnesses.contains(name))?;
            debug_assert_eq!(self.cluster.members.phase(region), MemberPhase::Active);
            if witnesses.contains(name) {
                self.limits.policies.add_witness(region, &self.cluster);
                self.limits.policies.retire(region, &self.cluster);
            } else {
                self.limits.policies.require_ack(region, &self.cluster);
            }
        }
        self.advance(|_| true);
        Some(())
    }

    fn try_set_policies(&mut self, policies: Vec<Policy>) -> Option<()> {
        let set = SetPolicies { expected: None, policies };
        let outcome = self.set_policies(&set, ReturningPolicy::StartsEmpty, &mut Applied::default());
        matches!(outcome, PolicyOutcome::Set(_)).then_some(())
    }
}

/// A copy of `policy` with its limit assigned entirely to one region, which leaves the pool empty.
fn assigned_to(policy: &Policy, region: &RegionName) -> Policy {
    Policy { mode: Mode::Split, weights: [(region.clone(), 1)].into(), ..policy.clone() }
}
