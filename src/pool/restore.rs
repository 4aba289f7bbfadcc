//! Restores a pool in a new cluster, from a backup that may be stale.
//!
//! The backup misses later leases, spending, resets, and changes of policies or members. The operator
//! promises that no daemon of the old cluster still admits requests. The restored pool keeps the limits as
//! follows:
//!
//! - **Token buckets** start empty, in the pool and in the reserves, so refill covers any earlier spending.
//! - **Reserves** are unusable until every region has acknowledged the new version and the longest lease has
//!   passed. Removing the policies and adding them again achieves this.
//! - **Windows** that have begun have no tokens left. The clocks of the *new* members decide which windows
//!   those are.
//! - **Leases** end at the last deadline that the backup knows, and loans and standing allotments are void.
//! - **Counted limits** are treated as used up for one span. Pooled permits are assigned to one region until
//!   the restore settles, when the old cluster's permits have expired.
//! - **Epochs and node ids** skip past any that the old cluster can have used, so its messages are ignored.

use super::apply::changes;
use super::entry::{Applied, FEATURE_LEVEL, PolicyOutcome, RegionId, SetPolicies};
use super::legacy::loans::Loans;
use super::members::{MemberPhase, REGIONS_MAX};
use super::policies::Returning;
use super::standing::StandingAllotments;
use super::state::PoolState;
use super::windows::Windows;
use crate::quota::amount::Tokens;
use crate::quota::bucket::InitialLevel;
use crate::quota::counted::CountKind;
use crate::quota::policy::{Mode, Policy, RegionName};

/// The spending that a restore assumes for current quota windows and counted limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AssumeSpent {
    /// They are used up. The limits hold whatever happened after the backup.
    All,
    /// Only the spending known to the backup and the stores counts. Tokens granted after the backup may be
    /// spent twice.
    AsKnown,
}

/// Implements [`Pool::restored`](crate::pool::Pool::restored).
pub(super) fn restored(
    mut state: PoolState,
    members: &[RegionName],
    witnesses: &[RegionName],
    spent: AssumeSpent,
) -> Option<PoolState> {
    let serving = members.iter().filter(|name| !witnesses.contains(name)).count();
    if state.members.names().is_empty() || serving == 0 || members.len() > REGIONS_MAX {
        return None;
    }
    state.raise_feature_level(FEATURE_LEVEL);
    let policies: Vec<Policy> = state.policies.iter().map(|(_, policy, _)| Policy::clone(policy)).collect();
    replace_members(&mut state, members, witnesses)?;
    state.resets.clear();
    state.liveness.end_all();
    state.standing = StandingAllotments::default();
    state.windows.clocks.forget();
    // Loans are timed by the old leaders' clocks.
    state.loans = Loans::default();
    if spent == AssumeSpent::All {
        state.corrections.clear();
    }
    // Counted limits keep their state in the stores. Quotas keep their ledgers only if known spending is
    // trusted.
    let stays = |policy: &Policy| match CountKind::of(&policy.limit) {
        Some(_) => true,
        None => policy.period().is_some() && spent == AssumeSpent::AsKnown,
    };
    let first = members.iter().find(|name| !witnesses.contains(name))?;
    let kept = policies.iter().filter(|policy| stays(policy)).map(|policy| {
        match policy.leases_permits() && spent == AssumeSpent::All {
            true => assigned_to(policy, first),
            false => policy.clone(),
        }
    });
    let kept = kept.collect();
    try_set_policies(&mut state, kept)?;
    let exhausted = state.windows.exhaust_removed(&state.policies);
    state.peaks.distrust(exhausted.into_iter());
    try_set_policies(&mut state, policies)?;
    state.advance(|_| true);
    let before = Windows::before_change(&state.policies);
    state.policies.redivide(&state.members, state.raft_time, state.feature_level());
    state.cap_moved_shares(before);
    state.advance(|_| true);
    if spent == AssumeSpent::All {
        state.policies.set_counted_initial_levels(InitialLevel { level: Tokens::ZERO, at: state.raft_time });
    }
    Some(state)
}

/// Gives each of `members` a new node id and epoch, and removes all others.
fn replace_members(state: &mut PoolState, members: &[RegionName], witnesses: &[RegionName]) -> Option<()> {
    state.advance(|_| true);
    state.members.skip_ahead();
    let removed: Vec<RegionId> =
        state.members.all().filter(|m| !members.contains(&m.name)).map(|m| m.id).collect();
    for region in removed {
        state.members.dismiss(region);
        state.policies.retire(region, state.raft_time, state.feature_level());
    }
    for name in members {
        // Active and leaving members alike return as new incarnations.
        if let Some(known) = state.members.find(name) {
            state.members.dismiss(known);
        }
        if !state.members.has_room(name) {
            return None;
        }
        let region = state.members.add(name, witnesses.contains(name))?;
        debug_assert_eq!(state.members.phase(region), MemberPhase::Active);
        if witnesses.contains(name) {
            state.policies.add_witness(region, state.feature_level());
            state.policies.retire(region, state.raft_time, state.feature_level());
        } else {
            state.policies.require_ack(region, state.feature_level());
        }
    }
    state.advance(|_| true);
    Some(())
}

fn try_set_policies(state: &mut PoolState, policies: Vec<Policy>) -> Option<()> {
    let set = SetPolicies { expected: None, policies };
    let outcome = changes::set_policies(state, &set, Returning::StartsEmpty, &mut Applied::default());
    matches!(outcome, PolicyOutcome::Set(_)).then_some(())
}

/// The same limit assigned entirely to one region, which leaves the pool empty.
fn assigned_to(policy: &Policy, region: &RegionName) -> Policy {
    Policy { mode: Mode::Split, weights: [(region.clone(), 1)].into(), ..policy.clone() }
}
