//! The cluster's members and their epochs. A *member* is a region's Raft node, or a *witness*, which only
//! votes. An *epoch* numbers one daemon's use of its region's store, and grows when either of them restarts
//! or loses state.
//!
//! A name keeps its [`RegionId`] forever. A region that is removed and added again continues its epoch count,
//! so the pool ignores its messages from before. It gets a new Raft node id, because a node that lost its
//! disk must not vote under its old identity.

use super::entry::RegionId;
use quorate_quota::policy::{Layout, Policy, RegionName};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The most regions that a cluster has at one time.
pub const REGIONS_MAX: usize = 64;

/// The most distinct member names over a cluster's lifetime.
pub const NAMES_MAX: usize = 256;

/// Raft node ids are below this.
pub const NODE_IDS: u64 = 1 << 16;

/// A restore skips at least this many node ids: more than the old cluster can have assigned since the backup.
const RESTORE_NODE_GAP: u64 = 256;

/// A restore skips this many epochs: more than the old cluster can have begun since the backup.
const RESTORE_EPOCH_GAP: u64 = 1 << 32;

const NAME_BYTES_MAX: usize = 255;

/// The stage of a member's lifecycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberPhase {
    /// A full member. A region has a share of every limit once its addition settles, and may hold leases.
    Active,
    /// The region has no share and gets no leases. It is removed when `version` settles.
    Leaving {
        /// The first policy version without the region.
        version: u64,
    },
    Removed,
}

/// A current or former member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub id: RegionId,
    pub name: RegionName,
    /// The Raft node id. A region gets a new one each time it is added.
    pub node: u64,
    pub phase: MemberPhase,
    /// A witness votes, but has no share of any limit and serves no callers.
    pub witness: bool,
}

impl Member {
    /// Whether the member is an active region that serves callers, and not a witness.
    pub(super) fn serves(&self) -> bool {
        self.phase == MemberPhase::Active && !self.witness
    }
}

/// All current and former members, indexed by [`RegionId`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Members {
    pub(super) names: Vec<RegionName>,
    pub(super) states: Vec<MemberState>,
    pub(super) next_node: u64,
    pub(super) witnesses: BTreeSet<RegionId>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MemberState {
    node: u64,
    phase: MemberPhase,
    /// The epoch, and the nonce of the `Join` that began it.
    pub(super) epoch: (u64, u64),
}

impl Members {
    /// The founding members, with node ids from 1.
    pub(super) fn found(names: Vec<RegionName>, witnesses: &[RegionName]) -> Self {
        let founder = |node| MemberState { node, phase: MemberPhase::Active, epoch: (0, 0) };
        let states: Vec<MemberState> = (1..).map(founder).take(names.len()).collect();
        let next_node = states.last().map_or(1, |last| last.node.saturating_add(1));
        let mut founders = Self { names, states, next_node, witnesses: BTreeSet::new() };
        founders.witnesses = witnesses.iter().filter_map(|name| founders.find(name)).collect();
        founders
    }

    pub(super) fn names(&self) -> &[RegionName] {
        &self.names
    }

    pub(super) fn find(&self, name: &str) -> Option<RegionId> {
        self.names.iter().zip(0_u16..).find(|(r, _)| &***r == name).map(|(_, i)| RegionId(i))
    }

    pub(super) fn get(&self, id: RegionId) -> Option<Member> {
        let at = usize::from(id.0);
        let (name, state) = (self.names.get(at)?.clone(), self.states.get(at)?);
        let witness = self.witnesses.contains(&id);
        Some(Member { id, name, node: state.node, phase: state.phase, witness })
    }

    pub(super) fn all(&self) -> impl Iterator<Item = Member> {
        (0_u16..).map_while(|i| self.get(RegionId(i)))
    }

    /// The regions that may hold part of a limit: all members except witnesses and removed regions.
    pub(super) fn holders(&self) -> impl Iterator<Item = Member> {
        self.all().filter(|member| member.phase != MemberPhase::Removed && !member.witness)
    }

    pub(super) fn phase(&self, id: RegionId) -> MemberPhase {
        self.state(id).map_or(MemberPhase::Removed, |state| state.phase)
    }

    /// The number of active members.
    pub(super) fn count(&self) -> usize {
        self.states.iter().filter(|state| state.phase == MemberPhase::Active).count()
    }

    /// The number of active members that are not witnesses.
    pub(super) fn serving(&self) -> usize {
        self.all().filter(Member::serves).count()
    }

    pub(super) fn epoch(&self, id: RegionId) -> (u64, u64) {
        self.state(id).map_or((0, 0), |state| state.epoch)
    }

    /// Increments the epoch. Returns false if it is not `previous`, or if the region is removed.
    pub(super) fn join(&mut self, id: RegionId, previous: u64, nonce: u64) -> bool {
        let state = self.state_mut(id).filter(|s| s.phase != MemberPhase::Removed && s.epoch.0 == previous);
        state.map(|state| state.epoch = (previous.saturating_add(1), nonce)).is_some()
    }

    /// Whether a member of this name fits within the limits on members, names and node ids.
    pub(super) fn has_room(&self, name: &str) -> bool {
        let known = self.find(name).is_some();
        self.count() < REGIONS_MAX
            && self.next_node < NODE_IDS
            && (known || self.names.len() < NAMES_MAX)
            && (1..=NAME_BYTES_MAX).contains(&name.len())
    }

    /// Activates a new or former member under a new node id.
    pub(super) fn add(&mut self, name: &RegionName, witness: bool) -> Option<RegionId> {
        let node = self.next_node;
        self.next_node = node.saturating_add(1);
        let id = match self.find(name) {
            Some(id) => id,
            None => {
                self.names.push(name.clone());
                self.states.push(MemberState { node, phase: MemberPhase::Removed, epoch: (0, 0) });
                self.find(name)?
            }
        };
        let state = self.state_mut(id)?;
        (state.node, state.phase) = (node, MemberPhase::Active);
        if witness {
            self.witnesses.insert(id);
        } else {
            self.witnesses.remove(&id);
        }
        Some(id)
    }

    /// Skips all epochs and node ids that the old cluster may have used between a backup and its restore.
    pub(super) fn skip_old_epochs_and_node_ids(&mut self) {
        self.next_node =
            self.next_node.div_euclid(RESTORE_NODE_GAP).saturating_add(2).saturating_mul(RESTORE_NODE_GAP);
        for state in &mut self.states {
            state.epoch = (state.epoch.0.saturating_add(RESTORE_EPOCH_GAP), 0);
        }
    }

    /// Removes a member immediately and ends its epoch. A region with a share must [`Self::leave`] first.
    pub(super) fn dismiss(&mut self, id: RegionId) {
        if let Some(state) = self.state_mut(id) {
            state.phase = MemberPhase::Removed;
        }
        self.retire(id);
    }

    /// Marks the region as leaving: it has no share of any limit from this policy `version` on.
    pub(super) fn leave(&mut self, id: RegionId, version: u64) {
        if let Some(state) = self.state_mut(id) {
            state.phase = MemberPhase::Leaving { version };
        }
    }

    /// Ends the region's epoch, so that the pool ignores its requests.
    pub(super) fn retire(&mut self, id: RegionId) {
        if let Some(state) = self.state_mut(id) {
            state.epoch = (state.epoch.0.saturating_add(1), 0);
        }
    }

    /// Removes the leaving regions whose departure is in a policy version up to `settled`, and returns their
    /// ids.
    pub(super) fn complete_departures(&mut self, settled: u64) -> Vec<RegionId> {
        let mut out = Vec::new();
        for (state, i) in self.states.iter_mut().zip(0_u16..) {
            if matches!(state.phase, MemberPhase::Leaving { version } if version <= settled) {
                state.phase = MemberPhase::Removed;
                out.push(RegionId(i));
            }
        }
        out
    }

    /// How the policy divides a limit of any size among the regions that serve.
    pub(super) fn layout(&self, policy: &Policy) -> Layout {
        policy.layout(self.all().map(|m| if m.serves() { policy.weight(&m.name) } else { 0 }).collect())
    }

    fn state(&self, id: RegionId) -> Option<&MemberState> {
        self.states.get(usize::from(id.0))
    }

    fn state_mut(&mut self, id: RegionId) -> Option<&mut MemberState> {
        self.states.get_mut(usize::from(id.0))
    }
}
