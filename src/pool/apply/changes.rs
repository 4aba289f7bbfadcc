//! Founding, and changes of policies and members.
//!
//! Each change advances the ledgers twice. The first pass refills them under the old capacity, and the second
//! clips them to the new one.

use crate::pool::Pool;
use crate::pool::calendars;
use crate::pool::entry::{
    Ack, AddRegion, Applied, ChangeNote, LEASES_STAY, PolicyOutcome, RegionId, RemoveRegion, SetPolicies,
};
use crate::pool::members::{MemberPhase, Members, REGIONS_MAX};
use crate::pool::policies::slot::KEEPS_UNSPENT;
use crate::pool::policies::{Policies, Returning};
use crate::pool::windows::Windows;
use crate::quota::amount::Micros;
use crate::quota::counted::CountKind;
use crate::quota::policy::{Policy, RegionName};
use std::collections::BTreeMap;

impl Pool {
    pub(super) fn found(
        &mut self,
        regions: &[RegionName],
        witnesses: &[RegionName],
        policies: &[Policy],
    ) -> Option<PolicyOutcome> {
        if !self.members.names().is_empty() {
            return None;
        }
        let mut names = regions.to_vec();
        names.sort_unstable();
        names.dedup();
        if regions.is_empty() || regions.len() > REGIONS_MAX || names.len() != regions.len() {
            return Some(PolicyOutcome::Refused);
        }
        let members = Members::found(regions.to_vec(), witnesses);
        if members.serving() == 0 {
            return Some(PolicyOutcome::Refused);
        }
        let Some(policies) = Policies::found(&members, policies, self.raft_time, self.feature_level()) else {
            return Some(PolicyOutcome::Refused);
        };
        (self.policies, self.members) = (policies, members);
        self.layouts.after_change(&self.policies, &self.members);
        self.start_schedules();
        Some(PolicyOutcome::Set(self.policies.version()))
    }

    /// Replaces the policies and records the change, once all members keep an audit trail.
    pub(super) fn change_policies(&mut self, set: &SetPolicies, note: &ChangeNote, applied: &mut Applied) {
        let list =
            |policies: &Policies| policies.iter().map(|(_, policy, _)| policy.clone()).collect::<Vec<_>>();
        let before = list(&self.policies);
        let outcome = match self.needed_by_customers(set.policies.iter()) {
            Some(_) => PolicyOutcome::Refused,
            None => self.set_policies(set, Returning::Resumes, applied),
        };
        if let PolicyOutcome::Set(version) = outcome
            && self.feature_level() >= ChangeNote::FEATURE_LEVEL
        {
            self.trail.add_change(version, note, &before, &list(&self.policies));
        }
        applied.policies = Some(outcome);
    }

    pub(in crate::pool) fn set_policies(
        &mut self,
        set: &SetPolicies,
        returning: Returning,
        applied: &mut Applied,
    ) -> PolicyOutcome {
        let version = self.policies.version();
        if set.expected.is_some_and(|expected| expected != version) {
            return PolicyOutcome::Conflict(version);
        }
        if self.members.names().is_empty() || !self.policies.accepts(&set.policies) {
            return PolicyOutcome::Refused;
        }
        self.drop_retired();
        let now = self.cluster_time(self.raft_time);
        let Some(policies) = calendars::continued(&self.policies, &set.policies, now) else {
            return PolicyOutcome::Refused;
        };
        let policies = if self.leases_stay() { self.policies.continued(policies) } else { policies };
        self.keep_starting_credits(&policies);
        if returning == Returning::Resumes && self.allots_quotas() {
            let replaced = self.policies.drop_replaced_quotas(&policies, self.feature_level());
            self.drop_ledgers(&replaced);
        }
        self.advance(|_| true);
        if self.feature_level() >= KEEPS_UNSPENT {
            // Evict refilled ledgers first: a change takes no tokens from a bucket that has no ledger.
            self.evict_after = None;
            self.evict(usize::MAX);
        }
        let (before, uncounted) = (Windows::before_change(&self.policies), self.policies.without_usage());
        let version =
            self.policies.set(&self.members, &policies, self.raft_time, self.feature_level(), returning);
        for (id, ..) in
            self.policies.iter().filter(|(id, p, _)| p.keeps_usage.is_some() && uncounted.contains(id))
        {
            self.given_back.start_counting(id, now.unwrap_or_default());
        }
        self.cap_moved_shares(before);
        let heirs = self.policies.heirs();
        for (_, ledger) in self.buckets.of_policies_mut(&|policy| heirs.contains_key(&policy)) {
            ledger.policy = heirs.get(&ledger.policy).copied().unwrap_or(ledger.policy);
        }
        self.advance(|_| true); // Clips the levels to the new capacities.
        self.settle(applied);
        PolicyOutcome::Set(version)
    }

    /// Raises the feature level. From [`LEASES_STAY`] on, a default reserve holds a token: that is a policy
    /// version of its own, because the pool must shrink before the reserves grow.
    pub(super) fn declare_feature_level(&mut self, level: u32, applied: &mut Applied) {
        let gets_floors = self.feature_level < LEASES_STAY && level >= LEASES_STAY;
        let is_raised = self.feature_level < level;
        self.raise_feature_level(level);
        if !gets_floors || !self.policies.would_redivide(self.members.divider(level)) {
            if is_raised {
                self.start_schedules();
            }
            return;
        }
        self.advance(|_| true);
        let before = Windows::before_change(&self.policies);
        self.policies.redivide(&self.members, self.raft_time, level);
        self.cap_moved_shares(before);
        self.advance(|_| true);
        applied.acknowledged = true;
    }

    pub(super) fn add_region(&mut self, add: &AddRegion, applied: &mut Applied) -> PolicyOutcome {
        let before = self.members.find(&add.name).and_then(|region| self.members.get(region));
        let allowed = match &before {
            Some(member) if member.phase == MemberPhase::Active && member.witness => {
                return PolicyOutcome::Refused;
            }
            Some(member) if member.phase == MemberPhase::Active => {
                return PolicyOutcome::Set(self.policies.version());
            }
            // A leaving region may still use its share, unless it is presumed dead.
            Some(member) => member.node == add.previous && !self.policies.is_awaited(member.id),
            None => add.previous == 0 && !self.members.names().is_empty(),
        };
        if !allowed || !self.members.has_room(&add.name) || !self.policies.has_room() {
            return PolicyOutcome::Refused;
        }
        self.advance(|_| true);
        let before = Windows::before_change(&self.policies);
        let Some(region) = self.members.add(&add.name, false) else {
            return PolicyOutcome::Refused;
        };
        let version = self.policies.redivide(&self.members, self.raft_time, self.feature_level());
        self.policies.add_region(region, self.feature_level());
        self.cap_moved_shares(before);
        self.advance(|_| true);
        self.settle(applied);
        PolicyOutcome::Set(version)
    }

    pub(super) fn add_witness(&mut self, add: &AddRegion) -> PolicyOutcome {
        let before = self.members.find(&add.name).and_then(|region| self.members.get(region));
        let done = PolicyOutcome::Set(self.policies.version());
        let allowed = match &before {
            Some(member) if member.phase == MemberPhase::Active && member.witness => return done,
            // A region must finish leaving before it returns as a witness.
            Some(member) => member.node == add.previous && member.phase == MemberPhase::Removed,
            None => add.previous == 0 && !self.members.names().is_empty(),
        };
        if !allowed || !self.members.has_room(&add.name) {
            return PolicyOutcome::Refused;
        }
        let Some(region) = self.members.add(&add.name, true) else { return PolicyOutcome::Refused };
        self.policies.add_witness(region, self.feature_level());
        done
    }

    pub(super) fn remove_region(&mut self, remove: &RemoveRegion, applied: &mut Applied) -> PolicyOutcome {
        let Some(member) = self.members.get(remove.region) else { return PolicyOutcome::Refused };
        let done = PolicyOutcome::Set(self.policies.version());
        if member.node != remove.node || member.phase == MemberPhase::Removed {
            return done;
        }
        if member.witness {
            // A witness has no share to redistribute.
            self.members.dismiss(member.id);
            applied.joined.push(member.id);
            return done;
        }
        if member.phase == MemberPhase::Active {
            // A region presumed dead is exempt from the limit on pending versions, because they may all be
            // waiting for it.
            if self.members.serving() < 2 || !remove.presume_dead && !self.policies.has_room() {
                return PolicyOutcome::Refused;
            }
            self.advance(|_| true);
            let next = self.policies.version().saturating_add(1);
            let before = Windows::before_change(&self.policies);
            self.members.leave(member.id, next);
            self.policies.redivide(&self.members, self.raft_time, self.feature_level());
            self.cap_moved_shares(before);
            self.clear_demand(member.id);
        }
        if remove.presume_dead && self.policies.is_awaited(member.id) {
            self.advance(|_| true);
            self.members.retire(member.id);
            self.liveness.end_run(member.id);
            self.end_former_runs(member.id, self.raft_time);
            self.policies.retire(member.id, self.raft_time, self.feature_level());
            self.tighten_caps(None);
            applied.joined.push(member.id);
        }
        self.advance(|_| true);
        self.settle(applied);
        PolicyOutcome::Set(self.policies.version())
    }

    /// Clears a leaving region's demand, so that the pool pushes nothing more to it.
    fn clear_demand(&mut self, region: RegionId) {
        let records =
            self.buckets.of_policies_mut(&|_| true).flat_map(|(_, ledger)| ledger.records.iter_mut());
        for record in records.filter(|record| record.region == region) {
            (record.demand, record.need) = Default::default();
            record.clear_debt();
            record.lose_reserve();
        }
    }

    pub(in crate::pool) fn ack(&mut self, ack: &Ack, applied: &mut Applied) {
        if !self.policies.awaits(ack.region, ack.version) {
            return;
        }
        self.late_regions.note(&self.policies, ack, self.cluster_time(self.raft_time));
        let changing = self.policies.changing();
        self.advance(&changing);
        self.policies.ack(ack.region, ack.version, self.raft_time, self.feature_level());
        self.tighten_caps(None);
        self.advance(&changing);
        self.settle(applied);
        applied.acknowledged = true;
    }

    /// Drops the ledgers of these policies, whose ids are sorted.
    pub(in crate::pool) fn drop_ledgers(&mut self, policies: &[u32]) {
        if !policies.is_empty() {
            self.buckets.remove_policies(|policy| policies.binary_search(&policy).is_ok());
            self.windows.retain(|bucket| self.buckets.contains_key(bucket));
            self.corrections.retain(|bucket| self.buckets.contains_key(bucket));
        }
    }

    /// Ends the former layouts of the buckets without a window. Counts outlast them by their span, but pooled
    /// permits have delayed the settling already.
    fn settle_layouts(&mut self) {
        if !self.layouts.awaits_time() || !self.policies.is_settled() {
            return;
        }
        let span = |id: u32| {
            let policy = self.policies.slot(id)?.policy().filter(|policy| !policy.leases_permits())?;
            Some(CountKind::of(&policy.limit)?.1.max(self.permit_lifetime(id, self.raft_time)))
        };
        let capped = self.layouts.all().iter().filter(|(_, layouts)| layouts.is_capped(None));
        let spans: BTreeMap<u32, Option<Micros>> = capped.map(|(id, _)| (*id, span(*id))).collect();
        let ends_now = |id| spans.get(&id) == Some(&None);
        if spans.values().any(Option::is_none) {
            self.advance(ends_now);
        }
        self.layouts.settle(self.raft_time, |id| spans.get(&id).copied().flatten().unwrap_or_default());
    }

    /// Settles policy versions and removes regions whose departure has settled. A removal may unblock further
    /// versions, hence the loop.
    pub(in crate::pool) fn settle(&mut self, applied: &mut Applied) {
        loop {
            let mut settlement = self.policies.settle(self.raft_time, self.feature_level());
            self.former_ttls.settled(&settlement, self.raft_time);
            // A running window keeps its pool.
            settlement.dropped.retain(|id| !self.schedules.governs(*id) || self.division(*id).is_none());
            self.drop_ledgers(&settlement.dropped);
            self.tighten_caps(match self.feature_level() {
                1 => Some(self.cluster_time(self.raft_time).unwrap_or_default()),
                _ => self.furthest_time(),
            });
            self.settle_layouts();
            self.decide_schedules();
            if settlement.has_settled {
                self.drop_retired();
            }
            let removed = self.members.complete_departures(self.policies.settled());
            if removed.is_empty() {
                return;
            }
            self.resets.forget(|region| removed.contains(&region));
            for region in removed {
                self.lose_usage(region);
                if self.policies.is_awaited(region) {
                    self.members.retire(region);
                    // The region's share is zero in all remaining versions, so no ledger needs advancing.
                    self.policies.retire(region, self.raft_time, self.feature_level());
                    applied.joined.push(region);
                }
            }
        }
    }
}
