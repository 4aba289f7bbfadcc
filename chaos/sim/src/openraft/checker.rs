//! Checks of the daemon's Raft.
//!
//! - R1: all nodes apply the same entry at each index, and reach the same pool.
//! - R2: within a term, the Raft clock never runs faster than true time.
//! - R3: every answer to a proposal agrees with the log (see [`Proposals`]).

use super::proposals::{ProposalCounts, Proposals};
use crate::lock::lock;
use crate::machine::TrueTime;
use quorate_pool::{Entry, Op, Pool, Stamp};
use quorate_quota::amount::Micros;
use quorate_raft::sim::digest;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

/// Called once for each pool entry from the founding on, in log order, with its term and the true time of its
/// stamp.
pub type OnCommit = Box<dyn Fn(u64, &Entry, Micros) + Send + Sync>;

/// Activity counters, by which tests reject a run in which nothing happened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RaftCounts {
    /// The last index that was applied anywhere.
    pub last: u64,
    /// Terms in which an entry was stamped.
    pub terms: u64,
    /// Entries applied, on all nodes.
    pub applied: u64,
    /// Snapshots installed.
    pub restored: u64,
    /// Writes lost in crashes.
    pub lost: u64,
    pub proposals: ProposalCounts,
}

/// Records and compares everything that the nodes stamp and apply.
pub struct LogChecker {
    pub time: TrueTime,
    pub state: Mutex<State>,
    pub on_commit: OnCommit,
}

#[derive(Debug, Default)]
pub struct State {
    log: BTreeMap<u64, FirstApplied>,
    pub(super) proposals: Proposals,
    /// The true time of each stamp, by term and Raft time.
    stamps: BTreeMap<(u64, Micros), Micros>,
    /// The true time and Raft time of each term's first stamp.
    terms: BTreeMap<u64, (Micros, Micros)>,
    applied: u64,
    restored: u64,
    pub(super) lost: u64,
    founded: bool,
    pub(super) violation: Option<String>,
}

/// The entry that was first applied at an index, and the digest of the resulting pool.
#[derive(Debug)]
struct FirstApplied {
    term: u64,
    entry: Option<Entry>,
    pool: u32,
}

impl LogChecker {
    pub fn counts(&self) -> RaftCounts {
        let state = self.state();
        RaftCounts {
            last: state.log.last_key_value().map_or(0, |(index, _)| *index),
            terms: state.terms.len() as u64,
            applied: state.applied,
            restored: state.restored,
            lost: state.lost,
            proposals: state.proposals.counts(),
        }
    }

    pub fn stamped(&self, stamp: Stamp) {
        let now = self.time.now();
        let mut state = self.state();
        let (since, raft_time) = *state.terms.entry(stamp.term).or_insert((now, stamp.raft_time));
        // Allow for rounding to whole microseconds.
        if stamp.raft_time - raft_time > now - since + Micros(2) {
            let (ran, passed) = (stamp.raft_time - raft_time, now - since);
            state.report(format!("R2: the Raft clock ran {ran:?} in {passed:?} of term {}", stamp.term));
        }
        state.stamps.insert((stamp.term, stamp.raft_time), now);
    }

    pub fn applied(&self, index: u64, term: u64, entry: Option<&Entry>, pool: &Pool) {
        let pool = digest(pool);
        let mut state = self.state();
        state.applied += 1;
        if let Some(first) = state.log.get(&index) {
            if first.term != term || first.entry.as_ref() != entry {
                let message =
                    format!("R1: two entries at index {index}: {first:?}, and {entry:?} of term {term}");
                state.report(message);
            } else if first.pool != pool {
                state.report(format!("R1: two pools after index {index}"));
            }
            return;
        }
        if state.log.last_key_value().is_some_and(|(last, _)| last + 1 != index) {
            state.report(format!("R1: entry {index} was applied before the one before it"));
        }
        state.log.insert(index, FirstApplied { term, entry: entry.cloned(), pool });
        let result = entry.map_or(Ok(()), |entry| state.proposals.applied(term, entry));
        state.require(result);
        let stamped = entry
            .and_then(|e| state.stamps.get(&(e.stamp.term, e.stamp.raft_time)).copied())
            .unwrap_or_default();
        let Some(mut entry) = entry.cloned() else { return };
        if !state.founded {
            // Operations before the founding have no effect.
            let founding = entry.ops.iter().position(|op| matches!(op, Op::Found { .. }));
            let Some(founding) = founding.filter(|_| entry.stamp.term == term) else { return };
            entry.ops.drain(..founding);
            state.founded = true;
        }
        drop(state);
        (self.on_commit)(term, &entry, stamped);
    }

    pub fn restored(&self, index: u64, pool: &Pool) {
        let pool = digest(pool);
        let mut state = self.state();
        state.restored += 1;
        if state.log.get(&index).is_none_or(|first| first.pool != pool) {
            state.report(format!("R1: a snapshot at index {index} holds another pool"));
        }
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

impl State {
    pub fn report(&mut self, message: String) {
        self.violation.get_or_insert(message);
    }

    pub fn require(&mut self, result: Result<(), String>) {
        if let Err(message) = result {
            self.report(message);
        }
    }
}
