//! Predicts what a change of policies withholds, by applying it to a copy of the pool without its ledgers.

use crate::pool::api::Pool;
use crate::pool::apply::changes;
use crate::pool::entry::{Ack, Applied, PolicyOutcome, RegionId, SetPolicies};
use crate::pool::policies::slot::PolicySlot;
use crate::pool::policies::{Returning, VERSIONS_MAX};
use crate::pool::state::PoolState;
use crate::pool::windows::last_start;
use crate::quota::amount::{Micros, Tokens};
use crate::quota::counted::CountKind;
use crate::quota::policy::{Policy, Share};
use std::sync::Arc;

/// The part of a limit that stays out of reach after a change has settled, because it may have been spent
/// under the former shares.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Withheld {
    /// The policy's name.
    pub policy: Arc<str>,
    /// What each bucket lacks.
    pub tokens: Tokens,
    /// The limit, with its overshoot.
    pub whole: Tokens,
    /// When all of it is available, in microseconds since the Unix epoch.
    pub until: Micros,
}

/// A copy of the state that policy changes read, so that a prediction needs no lock.
#[derive(Debug)]
pub struct ChangePreview(PoolState);

impl ChangePreview {
    #[must_use]
    pub fn of(Pool { state }: &Pool) -> Self {
        Self(PoolState {
            members: state.members.clone(),
            raft_time: state.raft_time,
            policies: state.policies.clone(),
            windows: state.windows.without_buckets(),
            feature_level: state.feature_level,
            peaks: state.peaks.clone(),
            ..PoolState::default()
        })
    }

    /// What `policies` would withhold, if they were set at the Unix time `now` and every region acknowledged
    /// them at once. Empty if the pool would refuse them.
    #[must_use]
    pub fn withheld(self, policies: Vec<Policy>, now: Micros) -> Vec<Withheld> {
        let Self(mut state) = self;
        let set_at = state.raft_time;
        if set_and_settle(&mut state, policies).is_none() {
            return Vec::new();
        }
        let settled = now + (state.raft_time - set_at);
        let withheld = state.policies.iter().filter_map(|(id, policy, division)| {
            let (slot, division) = (state.policies.slot(id)?, division?);
            let (tokens, until) = match CountKind::of(&policy.limit) {
                Some((_, span)) => of_counts(&state, slot, span + settled)?,
                None => of_windows(&state, slot, settled)?,
            };
            let whole = division.burst + division.overshoot();
            Some(Withheld { policy: Arc::clone(&policy.name), tokens: tokens.min(whole), whole, until })
        });
        withheld.filter(|withheld| withheld.tokens.is_positive() && withheld.until > now).collect()
    }
}

fn set_and_settle(state: &mut PoolState, policies: Vec<Policy>) -> Option<()> {
    let (set, applied) = (SetPolicies { expected: None, policies }, &mut Applied::default());
    let PolicyOutcome::Set(version) = changes::set_policies(state, &set, Returning::Resumes, applied) else {
        return None;
    };
    for region in state.policies.unacked(version).collect::<Vec<_>>() {
        changes::ack(state, &Ack { region, version }, applied);
    }
    for _ in 0..VERSIONS_MAX {
        let Some(next) = state.policies.settles_at() else { break };
        state.raft_time = state.raft_time.max(next);
        changes::settle(state, applied);
    }
    Some(())
}

/// Each region with its share.
fn shares(slot: &PolicySlot) -> impl Iterator<Item = (RegionId, &Share)> {
    (0..).map(RegionId).zip(slot.all_usable())
}

/// What the caps of a fixed-window quota withhold, and the end of the last window that they apply to.
fn of_windows(state: &PoolState, slot: &PolicySlot, settled: Micros) -> Option<(Tokens, Micros)> {
    let last = (state.windows.capped_before(slot.id)? - Micros(1)).min(last_start(settled));
    let (window, capacity) = (slot.policy()?.window_at(last)?, slot.capacity()?);
    let of_pool = capacity.burst - state.windows.capacity_in(slot.id, window, capacity).burst;
    let of_regions = shares(slot).filter_map(|(region, share)| {
        Some((share.cap() - state.windows.caps(slot.id, region)?.1.cap()).or_zero())
    });
    let of_pool = if capacity.division.pooled { of_pool } else { Tokens::ZERO };
    Some((of_pool + of_regions.sum(), window.end))
}

/// What the caps of a counted limit withhold, and until when. A cap set at this moment lasts until `end`.
fn of_counts(state: &PoolState, slot: &PolicySlot, end: Micros) -> Option<(Tokens, Micros)> {
    let caps = shares(slot).filter_map(|(region, share)| {
        let cap = slot.initial_level(region, state.raft_time)?;
        Some((share.cap() - cap.level, end + (cap.at - state.raft_time)))
    });
    caps.reduce(|(tokens, until), (more, other)| (tokens + more, until.max(other)))
}
