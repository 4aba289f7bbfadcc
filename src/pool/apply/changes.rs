//! Founding, and changes of policies and members.
//!
//! Each change advances the ledgers twice. The first pass refills them under the old capacity, and the second
//! clips them to the new one.

use super::evict;
use crate::pool::calendars;
use crate::pool::entry::{
    Ack, AddRegion, Applied, ChangeNote, LEASES_STAY, PolicyOutcome, RegionId, RemoveRegion, SetPolicies,
};
use crate::pool::members::{MemberPhase, Members, REGIONS_MAX};
use crate::pool::policies::slot::KEEPS_UNSPENT;
use crate::pool::policies::{Policies, Returning};
use crate::pool::state::PoolState;
use crate::pool::windows::Windows;
use crate::quota::policy::{Policy, RegionName};

pub(super) fn found(
    state: &mut PoolState,
    regions: &[RegionName],
    witnesses: &[RegionName],
    policies: &[Policy],
) -> Option<PolicyOutcome> {
    if !state.members.names().is_empty() {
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
    let Some(policies) = Policies::found(&members, policies, state.raft_time, state.feature_level()) else {
        return Some(PolicyOutcome::Refused);
    };
    (state.policies, state.members) = (policies, members);
    Some(PolicyOutcome::Set(state.policies.version()))
}

/// Replaces the policies and records the change, once all members keep an audit trail.
pub(super) fn change_policies(
    state: &mut PoolState,
    set: &SetPolicies,
    note: &ChangeNote,
    applied: &mut Applied,
) {
    let list = |policies: &Policies| policies.iter().map(|(_, policy, _)| policy.clone()).collect::<Vec<_>>();
    let before = list(&state.policies);
    let outcome = set_policies(state, set, Returning::Resumes, applied);
    if let PolicyOutcome::Set(version) = outcome
        && state.feature_level() >= ChangeNote::FEATURE_LEVEL
    {
        state.trail.add_change(version, note, &before, &list(&state.policies));
    }
    applied.policies = Some(outcome);
}

pub(in crate::pool) fn set_policies(
    state: &mut PoolState,
    set: &SetPolicies,
    returning: Returning,
    applied: &mut Applied,
) -> PolicyOutcome {
    let version = state.policies.version();
    if set.expected.is_some_and(|expected| expected != version) {
        return PolicyOutcome::Conflict(version);
    }
    if state.members.names().is_empty() || !state.policies.accepts(&set.policies) {
        return PolicyOutcome::Refused;
    }
    let now = state.cluster_time(state.raft_time);
    let Some(policies) = calendars::continued(&state.policies, &set.policies, now) else {
        return PolicyOutcome::Refused;
    };
    if returning == Returning::Resumes && state.allots_quotas() {
        let replaced = state.policies.drop_replaced_quotas(&policies);
        drop_ledgers(state, &replaced);
    }
    state.advance(|_| true);
    if state.feature_level() >= KEEPS_UNSPENT {
        // Evict refilled ledgers first: a change takes no tokens from a bucket that has no ledger.
        state.evict_after = None;
        evict::evict(state, usize::MAX);
    }
    let before = Windows::before_change(&state.policies);
    let version =
        state.policies.set(&state.members, &policies, state.raft_time, state.feature_level(), returning);
    state.cap_moved_shares(before);
    state.advance(|_| true); // Clips the levels to the new capacities.
    settle(state, applied);
    PolicyOutcome::Set(version)
}

/// Raises the feature level. From [`LEASES_STAY`] on, a default reserve holds a token: that is a policy
/// version of its own, because the pool must shrink before the reserves grow.
pub(super) fn raise_feature_level(state: &mut PoolState, level: u32, applied: &mut Applied) {
    let gets_floors = state.feature_level < LEASES_STAY && level >= LEASES_STAY;
    state.raise_feature_level(level);
    if !gets_floors || !state.policies.would_redivide(state.members.divider(level)) {
        return;
    }
    state.advance(|_| true);
    let before = Windows::before_change(&state.policies);
    state.policies.redivide(&state.members, state.raft_time, level);
    state.cap_moved_shares(before);
    state.advance(|_| true);
    applied.acknowledged = true;
}

pub(super) fn add_region(state: &mut PoolState, add: &AddRegion, applied: &mut Applied) -> PolicyOutcome {
    let before = state.members.find(&add.name).and_then(|region| state.members.get(region));
    let allowed = match &before {
        Some(member) if member.phase == MemberPhase::Active && member.witness => {
            return PolicyOutcome::Refused;
        }
        Some(member) if member.phase == MemberPhase::Active => {
            return PolicyOutcome::Set(state.policies.version());
        }
        // A leaving region may still use its share, unless it is presumed dead.
        Some(member) => member.node == add.previous && !state.policies.is_awaited(member.id),
        None => add.previous == 0 && !state.members.names().is_empty(),
    };
    if !allowed || !state.members.has_room(&add.name) || !state.policies.has_room() {
        return PolicyOutcome::Refused;
    }
    state.advance(|_| true);
    let before = Windows::before_change(&state.policies);
    let Some(region) = state.members.add(&add.name, false) else {
        return PolicyOutcome::Refused;
    };
    let version = state.policies.redivide(&state.members, state.raft_time, state.feature_level());
    state.policies.add_region(region, state.feature_level());
    state.cap_moved_shares(before);
    state.advance(|_| true);
    settle(state, applied);
    PolicyOutcome::Set(version)
}

pub(super) fn add_witness(state: &mut PoolState, add: &AddRegion) -> PolicyOutcome {
    let before = state.members.find(&add.name).and_then(|region| state.members.get(region));
    let done = PolicyOutcome::Set(state.policies.version());
    let allowed = match &before {
        Some(member) if member.phase == MemberPhase::Active && member.witness => return done,
        // A region must finish leaving before it returns as a witness.
        Some(member) => member.node == add.previous && member.phase == MemberPhase::Removed,
        None => add.previous == 0 && !state.members.names().is_empty(),
    };
    if !allowed || !state.members.has_room(&add.name) {
        return PolicyOutcome::Refused;
    }
    let Some(region) = state.members.add(&add.name, true) else { return PolicyOutcome::Refused };
    state.policies.add_witness(region, state.feature_level());
    done
}

pub(super) fn remove_region(
    state: &mut PoolState,
    remove: &RemoveRegion,
    applied: &mut Applied,
) -> PolicyOutcome {
    let Some(member) = state.members.get(remove.region) else { return PolicyOutcome::Refused };
    let done = PolicyOutcome::Set(state.policies.version());
    if member.node != remove.node || member.phase == MemberPhase::Removed {
        return done;
    }
    if member.witness {
        // A witness has no share to redistribute.
        state.members.dismiss(member.id);
        applied.joined.push(member.id);
        return done;
    }
    if member.phase == MemberPhase::Active {
        // A region presumed dead is exempt from the limit on pending versions, because they may all be
        // waiting for it.
        if state.members.serving() < 2 || !remove.presume_dead && !state.policies.has_room() {
            return PolicyOutcome::Refused;
        }
        state.advance(|_| true);
        let next = state.policies.version().saturating_add(1);
        let before = Windows::before_change(&state.policies);
        state.members.leave(member.id, next);
        state.policies.redivide(&state.members, state.raft_time, state.feature_level());
        state.cap_moved_shares(before);
        clear_demand(state, member.id);
    }
    if remove.presume_dead && state.policies.is_awaited(member.id) {
        state.advance(|_| true);
        state.members.retire(member.id);
        state.policies.retire(member.id, state.raft_time, state.feature_level());
        state.tighten_caps(None);
        applied.joined.push(member.id);
    }
    state.advance(|_| true);
    settle(state, applied);
    PolicyOutcome::Set(state.policies.version())
}

/// Clears a leaving region's demand, so that the pool pushes nothing more to it.
fn clear_demand(state: &mut PoolState, region: RegionId) {
    let records = state.buckets.of_policies_mut(&|_| true).flat_map(|(_, ledger)| ledger.records.iter_mut());
    for record in records.filter(|record| record.region == region) {
        (record.demand, record.need) = Default::default();
    }
}

pub(in crate::pool) fn ack(state: &mut PoolState, ack: &Ack, applied: &mut Applied) {
    if !state.policies.awaits(ack.region, ack.version) {
        return;
    }
    state.late_regions.note(&state.policies, ack, state.cluster_time(state.raft_time));
    let changing = state.policies.changing();
    state.advance(&changing);
    state.policies.ack(ack.region, ack.version, state.raft_time, state.feature_level());
    state.tighten_caps(None);
    state.advance(&changing);
    settle(state, applied);
    applied.acknowledged = true;
}

/// Drops the ledgers of these policies, whose ids are sorted.
fn drop_ledgers(state: &mut PoolState, policies: &[u32]) {
    if !policies.is_empty() {
        state.buckets.remove_policies(|policy| policies.binary_search(&policy).is_ok());
        state.windows.retain(|bucket| state.buckets.contains_key(bucket));
        state.corrections.retain(|bucket| state.buckets.contains_key(bucket));
    }
}

/// Settles policy versions and removes regions whose departure has settled. A removal may unblock further
/// versions, hence the loop.
pub(in crate::pool) fn settle(state: &mut PoolState, applied: &mut Applied) {
    loop {
        let settlement = state.policies.settle(state.raft_time, state.feature_level());
        state.former_ttls.settled(&settlement, state.raft_time);
        drop_ledgers(state, &settlement.dropped);
        let cluster_time = match state.feature_level() {
            1 => Some(state.cluster_time(state.raft_time).unwrap_or_default()),
            _ => state.agreed_cluster_time(),
        };
        state.tighten_caps(cluster_time);
        let removed = state.members.complete_departures(state.policies.settled());
        if removed.is_empty() {
            return;
        }
        state.resets.forget(|region| removed.contains(&region));
        for region in removed {
            if state.policies.is_awaited(region) {
                state.members.retire(region);
                // The region's share is zero in all remaining versions, so no ledger needs advancing.
                state.policies.retire(region, state.raft_time, state.feature_level());
                applied.joined.push(region);
            }
        }
    }
}
