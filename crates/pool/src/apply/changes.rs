//! Founds the cluster, and applies changes of its policies, regions and witnesses.
//!
//! Each change creates a policy *version*. The version *settles* once all regions have acknowledged it and
//! older leases have run out. A *ledger* is the pool's state of one bucket. Each change brings the ledgers up
//! to date twice: first to refill them under the old capacity, and then to clip them to the new one.

use crate::Pool;
use crate::cluster::Cluster;
use crate::entry::{
    Ack, AddRegion, Applied, ChangeNote, LEVEL_EXACT_SINGLE_REGION, LEVEL_LIVENESS_LEASES,
    LEVEL_PER_POLICY_SETTLING, LEVEL_SAFE_DEFAULTS, PolicyOutcome, RegionId, RemoveRegion, SetPolicies,
};
use crate::limits::Limits;
use crate::members::{MemberPhase, Members, REGIONS_MAX};
use crate::policies::slot::LEVEL_KEEPS_POOL_TOKENS;
use crate::policies::{Policies, ReturningPolicy};
use crate::{calendars, unpooled};
use quorate_quota::amount::Micros;
use quorate_quota::counted::CountKind;
use quorate_quota::policy::{Policy, RegionName};
use std::collections::{BTreeMap, BTreeSet};

impl Pool {
    /// Founds the cluster. Returns `None`, and changes nothing, if it already has members.
    pub(super) fn found(
        &mut self,
        regions: &[RegionName],
        witnesses: &[RegionName],
        policies: &[Policy],
    ) -> Option<PolicyOutcome> {
        if !self.cluster.members.names().is_empty() {
            return None;
        }
        let members = Members::found(regions.iter().take(REGIONS_MAX).cloned().collect(), witnesses);
        let has_repeats = BTreeSet::from_iter(regions).len() < regions.len();
        if regions.len() > REGIONS_MAX || has_repeats || members.serving() == 0 {
            return Some(PolicyOutcome::Refused);
        }
        let cluster = Cluster { members, ..self.cluster.clone() };
        let mut policies = policies.to_vec();
        unpooled::drop_pools(&mut policies, |_| !cluster.has_one_serving_region());
        let Some(founded) = Policies::found(&policies, &cluster) else { return Some(PolicyOutcome::Refused) };
        self.cluster = cluster;
        self.limits.change(&self.cluster, |policies| *policies = founded);
        Some(PolicyOutcome::Set(self.version()))
    }

    /// Replaces the policies. Records the change in the audit trail, if the cluster's feature level has one.
    pub(crate) fn change_policies(&mut self, set: &SetPolicies, note: &ChangeNote, applied: &mut Applied) {
        let list =
            |policies: &Policies| policies.iter().map(|(_, policy, _)| policy.clone()).collect::<Vec<_>>();
        let before = list(&self.limits.policies);
        let outcome = match self.conflict(set) {
            Some(conflict) => conflict,
            None if self.needed_by_customers(set.policies.iter()).is_some() => PolicyOutcome::Refused,
            None => self.set_policies(set, ReturningPolicy::Resumes, applied),
        };
        if let PolicyOutcome::Set(version) = outcome
            && self.cluster.feature_level() >= ChangeNote::FEATURE_LEVEL
        {
            self.trail.add_change(version, note, &before, &list(&self.limits.policies));
        }
        applied.policies = Some(outcome);
    }

    /// `Conflict` if the change expects another version of the policies than the one in force.
    fn conflict(&self, set: &SetPolicies) -> Option<PolicyOutcome> {
        let version = self.version();
        set.expected.filter(|expected| *expected != version).map(|_| PolicyOutcome::Conflict(version))
    }

    pub(crate) fn set_policies(
        &mut self,
        set: &SetPolicies,
        returning: ReturningPolicy,
        applied: &mut Applied,
    ) -> PolicyOutcome {
        if let Some(conflict) = self.conflict(set) {
            return conflict;
        }
        if self.cluster.members.names().is_empty() || !self.limits.policies.accepts(&set.policies) {
            return PolicyOutcome::Refused;
        }
        self.drop_retired();
        let now = self.cluster.now();
        let Some(policies) = calendars::continued(&self.limits.policies, &set.policies, now) else {
            return PolicyOutcome::Refused;
        };
        let mut policies = if self.cluster.has_liveness_leases() {
            self.limits.policies.continued(policies)
        } else {
            policies
        };
        self.choose_pooling(&mut policies, returning);
        let is_sole = returning != ReturningPolicy::StartsEmpty
            && self.cluster.has_one_serving_region()
            && self.unsettled_restore().is_none();
        let changed = self.count_capacity_moves(&mut policies, is_sole);
        self.keep_starting_credits(&policies);
        self.note_former_policies(&policies);
        if returning == ReturningPolicy::Resumes && self.cluster.allots_quotas() {
            let replaced = self.limits.policies.drop_replaced_quotas(&policies, &self.cluster);
            self.ledgers.drop_policies(&mut self.limits, &replaced);
        }
        self.advance(|_| true);
        if self.cluster.feature_level() >= LEVEL_KEEPS_POOL_TOKENS {
            // Evict refilled ledgers first: a change takes no tokens from a bucket that has no ledger.
            self.ledgers.evict_after = None;
            self.ledgers.evict(&mut self.limits, &self.cluster, usize::MAX);
        }
        let uncounted = self.limits.policies.without_usage();
        self.ledgers.drop_policies(&mut self.limits, &changed.moved);
        self.limits.layouts.forget(&changed.moved);
        self.limits.change(&self.cluster, |all| {
            all.set(&policies, &self.cluster, returning);
            if is_sole {
                all.change_for_sole_region(&changed, &self.cluster);
            }
        });
        for id in uncounted {
            if self.limits.policies.policy(id).is_some_and(|policy| policy.keeps_usage.is_some()) {
                self.limits.given_back.start_counting(id, now.unwrap_or_default());
            }
        }
        let successor_policy_ids = self.limits.policies.successor_policy_ids();
        for (_, ledger) in
            self.ledgers.buckets.of_policies_mut(&|policy| successor_policy_ids.contains_key(&policy))
        {
            ledger.policy = successor_policy_ids.get(&ledger.policy).copied().unwrap_or(ledger.policy);
        }
        self.advance(|_| true); // Clips the levels to the new capacities.
        self.open_overdrawn_windows(|_| true);
        self.settle(applied);
        PolicyOutcome::Set(self.version())
    }

    /// Raises the feature level, and converts the state that the new level treats differently.
    pub(crate) fn declare_feature_level(&mut self, level: u32, applied: &mut Applied) {
        let before = self.cluster.feature_level();
        self.raise_feature_level(level);
        if before < LEVEL_LIVENESS_LEASES && level >= LEVEL_LIVENESS_LEASES {
            self.add_minimum_reserves(applied);
        }
        if before < LEVEL_EXACT_SINGLE_REGION && level >= LEVEL_EXACT_SINGLE_REGION {
            self.presume_unknown_permits();
        }
        if before < level {
            self.limits.start_schedules(&self.cluster);
        }
    }

    /// Advances the ledgers of the selected policies to the current Raft time, under their current capacity.
    pub(crate) fn advance(&mut self, selected: impl Fn(u32) -> bool) {
        let Limits { loans, policies, .. } = &mut self.limits;
        loans.clamp_to_reserves(|loan| policies.reserved_of(loan.policy, loan.region).0);
        self.ledgers.advance((&self.limits, &self.cluster), &selected, |_, _, _| {});
    }

    /// Creates a policy version that divides the unchanged limits among the present members.
    pub(crate) fn redivide(&mut self) {
        self.advance(|_| true);
        self.limits.change(&self.cluster, |policies| policies.redivide(&self.cluster));
        self.advance(|_| true);
    }

    /// Drops the removed quotas whose windows have ended.
    pub(super) fn drop_retired(&mut self) {
        let Some((now, furthest)) = self.cluster.now().zip(self.cluster.latest_region_time()) else { return };
        self.limits.caps.drop_ended_restores();
        let dropped = self.limits.retired.take_ended(&self.limits.policies, now, furthest);
        self.limits.policies.drop_slots(&dropped);
        self.ledgers.drop_policies(&mut self.limits, &dropped);
    }

    pub(super) fn add_region(&mut self, add: &AddRegion, applied: &mut Applied) -> PolicyOutcome {
        let before = self.cluster.members.find(&add.name).and_then(|region| self.cluster.members.get(region));
        let allowed = match &before {
            Some(member) if member.phase == MemberPhase::Active && member.witness => {
                return PolicyOutcome::Refused;
            }
            Some(member) if member.phase == MemberPhase::Active => {
                return PolicyOutcome::Set(self.version());
            }
            // A leaving region may still use its share, unless it is presumed dead.
            Some(member) => member.node == add.previous && !self.limits.policies.is_awaited(member.id),
            None => add.previous == 0 && !self.cluster.members.names().is_empty(),
        };
        if !allowed || !self.cluster.members.has_room(&add.name) || !self.limits.policies.has_room() {
            return PolicyOutcome::Refused;
        }
        if !self.pool_for_growth(applied) || !self.limits.policies.has_room() {
            return PolicyOutcome::Refused;
        }
        self.advance(|_| true);
        let Some(region) = self.cluster.members.add(&add.name, false) else { return PolicyOutcome::Refused };
        self.limits.change(&self.cluster, |policies| {
            policies.redivide(&self.cluster);
            policies.require_ack(region, &self.cluster);
        });
        self.advance(|_| true);
        self.settle(applied);
        PolicyOutcome::Set(self.version())
    }

    pub(super) fn add_witness(&mut self, add: &AddRegion) -> PolicyOutcome {
        let before = self.cluster.members.find(&add.name).and_then(|region| self.cluster.members.get(region));
        let done = PolicyOutcome::Set(self.version());
        let allowed = match &before {
            Some(member) if member.phase == MemberPhase::Active && member.witness => return done,
            // A region must finish leaving before it returns as a witness.
            Some(member) => member.node == add.previous && member.phase == MemberPhase::Removed,
            None => add.previous == 0 && !self.cluster.members.names().is_empty(),
        };
        if !allowed || !self.cluster.members.has_room(&add.name) {
            return PolicyOutcome::Refused;
        }
        let Some(region) = self.cluster.members.add(&add.name, true) else { return PolicyOutcome::Refused };
        self.limits.policies.add_witness(region, &self.cluster);
        done
    }

    pub(super) fn remove_region(&mut self, remove: &RemoveRegion, applied: &mut Applied) -> PolicyOutcome {
        let Some(member) = self.cluster.members.get(remove.region) else { return PolicyOutcome::Refused };
        let done = PolicyOutcome::Set(self.version());
        if member.node != remove.node || member.phase == MemberPhase::Removed {
            return done;
        }
        if member.witness {
            // A witness has no share to redistribute.
            self.cluster.members.dismiss(member.id);
            applied.joined.push(member.id);
            return done;
        }
        if member.phase == MemberPhase::Active {
            // A region presumed dead is exempt from the limit on pending versions, because they may all be
            // waiting for it.
            if self.cluster.members.serving() < 2 || !remove.presume_dead && !self.limits.policies.has_room()
            {
                return PolicyOutcome::Refused;
            }
            self.cluster.members.leave(member.id, self.version().saturating_add(1));
            self.clear_demand(member.id);
            self.end_standing(member.id);
            self.redivide();
        }
        if remove.presume_dead && self.limits.policies.is_awaited(member.id) {
            self.advance(|_| true);
            self.cluster.members.retire(member.id);
            self.cluster.liveness.end_run(member.id);
            self.end_former_runs(member.id, self.cluster.raft_time);
            self.limits.policies.retire(member.id, &self.cluster);
            self.limits.follow_reserves(None);
            applied.joined.push(member.id);
        }
        self.advance(|_| true);
        self.settle(applied);
        PolicyOutcome::Set(self.version())
    }

    /// Clears a leaving region's demand, so that the pool grants it nothing more.
    fn clear_demand(&mut self, region: RegionId) {
        // Finish the scan for lost allotments first: it needs the reserves that are about to be cleared.
        self.ledgers.continue_loss_scan((&self.limits, &self.cluster), usize::MAX);
        let records =
            self.ledgers.buckets.of_policies_mut(&|_| true).flat_map(|(_, ledger)| ledger.records.iter_mut());
        for record in records.filter(|record| record.region == region) {
            (record.demand, record.need) = Default::default();
            record.clear_debt();
            record.lose_reserve();
        }
    }

    /// Records that a region has acknowledged a policy version, and settles the versions that waited for it.
    pub(crate) fn ack(&mut self, ack: &Ack, applied: &mut Applied) {
        if !self.limits.policies.awaits(ack.region, ack.version) {
            return;
        }
        self.limits.late_regions.note(&self.limits.policies, ack, self.cluster.now());
        let changing = self.limits.policies.changing();
        self.advance(&changing);
        self.limits.policies.ack(ack.region, ack.version, &self.cluster);
        self.limits.follow_reserves(None);
        self.advance(&changing);
        self.settle(applied);
        applied.acknowledged = true;
    }

    /// Lets buckets without a fixed window stop honouring former layouts (ways of dividing a limit among
    /// regions), once the change has settled. A sliding or concurrency limit keeps its former layout for one
    /// more window or permit lifetime. Pooled permits do not, since the settling has already waited for them.
    fn settle_layouts(&mut self) {
        if !self.limits.layouts.awaits_time() {
            return;
        }
        let policies = &self.limits.policies;
        // Except during a restore, a policy with per-customer limits gets a new revision whenever its layout
        // changes. So it can settle without waiting for other policies.
        let is_apart = self.cluster.feature_level() >= LEVEL_PER_POLICY_SETTLING;
        let is_settled = |id: u32| {
            let is_alone_settled =
                || policies.slot(id).is_some_and(|slot| slot.is_sized() && slot.is_settled());
            self.unsettled_restore().is_none() && (policies.is_settled() || is_apart && is_alone_settled())
        };
        let span = |id: u32| {
            let policy = self.limits.policies.policy(id).filter(|policy| !policy.leases_permits())?;
            let span = policy.slides_over().or_else(|| Some(CountKind::of(policy)?.1))?;
            Some(span.max(self.limits.permit_lifetime(id, self.cluster.raft_time)))
        };
        let capped = self
            .limits
            .layouts
            .all()
            .iter()
            .filter(|(id, layouts)| layouts.is_capped(None) && is_settled(**id));
        let spans: BTreeMap<u32, Option<Micros>> = capped.map(|(id, _)| (*id, span(*id))).collect();
        let ends_now = |id| spans.get(&id) == Some(&None);
        if spans.values().any(Option::is_none) {
            self.advance(ends_now);
        }
        let span = |id| spans.get(&id).map(|span| span.unwrap_or_default());
        self.limits.layouts.settle(self.cluster.raft_time, span);
    }

    /// Settles the policy versions that no longer wait for any region or lease, and removes regions whose
    /// departure has thereby settled. A removal may unblock further versions, hence the loop.
    pub(crate) fn settle(&mut self, applied: &mut Applied) {
        loop {
            let mut cleanup = self.limits.policies.settle(&self.cluster);
            self.limits.former_ttls.settled(&cleanup, self.cluster.raft_time);
            // A running window keeps its pool.
            cleanup.dropped.retain(|id| !self.limits.schedules.governs(*id) || self.division(*id).is_none());
            self.ledgers.drop_policies(&mut self.limits, &cleanup.dropped);
            self.limits.follow_reserves(match self.cluster.feature_level() {
                1 => Some(self.cluster.now().unwrap_or_default()),
                _ => self.cluster.latest_region_time(),
            });
            self.settle_layouts();
            self.limits.schedules.decide(&self.limits.policies, &self.limits.late_regions, &self.cluster);
            if cleanup.has_settled {
                self.follow_restore();
                self.drop_retired();
                self.limits.start_schedules(&self.cluster);
            }
            let removed = self.cluster.members.complete_departures(self.limits.policies.settled());
            if removed.is_empty() {
                return;
            }
            self.note_unknown_permits();
            self.ledgers.resets.forget(|region| removed.contains(&region));
            for region in removed {
                // A region that is not presumed dead has acknowledged, which it does only after reporting all
                // usage.
                let is_alive = self.limits.policies.is_awaited(region);
                if !is_alive || self.cluster.feature_level() < LEVEL_SAFE_DEFAULTS {
                    self.lose_usage(region);
                }
                self.set_gap_end_times();
                if is_alive {
                    self.cluster.members.retire(region);
                    // The region's share is zero in all remaining versions, so no ledger needs advancing.
                    self.limits.policies.retire(region, &self.cluster);
                    applied.joined.push(region);
                }
            }
        }
    }
}
