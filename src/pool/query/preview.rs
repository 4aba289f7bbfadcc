//! Predicts what a change of policies withholds, by applying it to a copy of the pool without its ledgers.

use crate::pool::entry::{Ack, Applied, PolicyOutcome, RegionId, SetPolicies};
use crate::pool::policies::slot::PolicySlot;
use crate::pool::policies::{Returning, VERSIONS_MAX};
use crate::pool::windows::last_start;
use crate::pool::{LayoutChange, Pool};
use crate::quota::amount::{Micros, Scale, Tokens};
use crate::quota::counted::CountKind;
use crate::quota::policy::{Division, Policy, Share};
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
    /// Of both amounts.
    pub scale: Scale,
    /// When all of it is available, in microseconds since the Unix epoch.
    pub until: Micros,
}

/// A copy of the state that policy changes read, so that a prediction needs no lock.
#[derive(Debug)]
pub struct ChangePreview(Pool);

impl ChangePreview {
    #[must_use]
    pub fn of(pool: &Pool) -> Self {
        Self(Pool {
            members: pool.members.clone(),
            raft_time: pool.raft_time,
            policies: pool.policies.clone(),
            windows: pool.windows.without_buckets(),
            feature_level: pool.feature_level,
            peaks: pool.peaks.clone(),
            lead: pool.lead.clone(),
            layouts: pool.layouts.clone(),
            schedules: pool.schedules.clone(),
            retired: pool.retired.clone(),
            ..Pool::default()
        })
    }

    /// What `policies` would withhold, if they were set at the Unix time `now` and every region acknowledged
    /// them at once. Empty if the pool would refuse them.
    #[must_use]
    pub fn withheld(&mut self, policies: Vec<Policy>, now: Micros) -> Vec<Withheld> {
        let Self(pool) = self;
        let set_at = pool.raft_time;
        if pool.set_and_settle(policies).is_none() {
            return Vec::new();
        }
        let settled = now + (pool.raft_time - set_at);
        let withheld = pool.policies.iter().filter_map(|(id, policy, division)| {
            let (slot, division) = (pool.policies.slot(id)?, division?);
            let (tokens, until) = match CountKind::of(&policy.limit) {
                _ if pool.schedules.of(slot).is_some() => return None,
                _ if policy.is_sized() => pool.withheld_by_layouts(id, policy, settled)?,
                Some((_, span)) => pool.withheld_of_counts(slot, span + settled)?,
                None => pool.withheld_of_windows(slot, settled)?,
            };
            let whole = division.burst + division.overshoot();
            Some(Withheld {
                policy: Arc::clone(&policy.name),
                tokens: tokens.min(whole),
                whole,
                scale: policy.scale,
                until,
            })
        });
        withheld.filter(|withheld| withheld.tokens.is_positive() && withheld.until > now).collect()
    }

    /// The layouts that would have yet to begin, after the change that [`Self::withheld`] has tried.
    #[must_use]
    pub fn layout_changes(&self, now: Micros) -> Vec<LayoutChange> {
        self.0.layout_changes(now)
    }
}

impl Pool {
    fn set_and_settle(&mut self, policies: Vec<Policy>) -> Option<()> {
        let (set, applied) = (SetPolicies { expected: None, policies }, &mut Applied::default());
        let PolicyOutcome::Set(version) = self.set_policies(&set, Returning::Resumes, applied) else {
            return None;
        };
        for region in self.policies.unacked(version).collect::<Vec<_>>() {
            self.ack(&Ack { region, version }, applied);
        }
        for _ in 0..VERSIONS_MAX {
            let Some(next) = self.policies.settles_at() else { break };
            self.raft_time = self.raft_time.max(next);
            self.settle(applied);
        }
        Some(())
    }

    /// What the caps of a fixed-window quota withhold, and the end of the last window that they apply to.
    fn withheld_of_windows(&self, slot: &PolicySlot, settled: Micros) -> Option<(Tokens, Micros)> {
        let last = (self.windows.capped_before(slot.id)? - Micros(1)).min(last_start(settled));
        let (window, capacity) = (slot.policy()?.window_at(last)?, slot.capacity()?);
        let of_pool = capacity.burst - self.windows.capacity_in(slot.id, window, capacity.clone()).burst;
        let of_regions = shares(slot).filter_map(|(region, share)| {
            Some((share.cap() - self.windows.caps(slot.id, region)?.1.cap()).or_zero())
        });
        let of_pool = if capacity.division.pooled { of_pool } else { Tokens::ZERO };
        Some((of_pool + of_regions.sum(), window.end))
    }

    /// What former layouts withhold of a sized policy's default limit, and until when.
    fn withheld_by_layouts(&self, id: u32, policy: &Policy, settled: Micros) -> Option<(Tokens, Micros)> {
        let (window, layouts) = (policy.window_at(settled), self.layouts.all().get(&id)?);
        let held = layouts.holdings(&policy.limit, policy.scale, window.map(|window| window.start))?;
        let all = |division: &Division, pool: Tokens| pool + division.shares.iter().map(Share::cap).sum();
        let whole = layouts.settled(&policy.limit, policy.scale)?;
        let until =
            window.map(|window| window.end).or_else(|| Some(settled + CountKind::of(&policy.limit)?.1))?;
        Some((all(&whole, whole.pool().1) - all(&held.division, held.pool.1), until))
    }

    /// What the caps of a counted limit withhold, and until when. A cap set at this moment lasts until `end`.
    fn withheld_of_counts(&self, slot: &PolicySlot, end: Micros) -> Option<(Tokens, Micros)> {
        let caps = shares(slot).filter_map(|(region, share)| {
            let cap = slot.initial_level(region, self.raft_time)?;
            Some((share.cap() - cap.level, end + (cap.at - self.raft_time)))
        });
        caps.reduce(|(tokens, until), (more, other)| (tokens + more, until.max(other)))
    }
}

/// Each region with its share.
fn shares(slot: &PolicySlot) -> impl Iterator<Item = (RegionId, &Share)> {
    (0..).map(RegionId).zip(slot.all_usable())
}
