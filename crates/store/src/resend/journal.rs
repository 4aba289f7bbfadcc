//! The calls on one Redis shard that a daemon could resend after a failover: its own, and those that stopped
//! daemons have handed to it.
//!
//! The *member* is the region's main daemon, which votes in Raft. A *replica* is a further daemon that uses
//! the same Redis. The *membership* is the set of replicas that may write. A *recovery* finds the calls that
//! a server lacks, and resends them. A *session* is one member process's use of the data.

use super::SEQUENCE_TTL;
use super::call_log::{CallLog, REMEMBERED_FOR, Remembered, Resendable};
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::Micros;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The calls that a member keeps for stopped replicas may take this many times the memory of its own calls.
const STOPPED_CALLS_MEMORY_FACTOR: usize = 4;
/// The most stopped replicas whose calls a member keeps.
const STOPPED_REPLICAS_MAX: usize = 256;
/// The most past sessions that a journal lists.
const SESSIONS_MAX: usize = 64;

/// A daemon's remembered calls on one shard, and what a recovery needs besides. A stopping daemon serializes
/// it for the next member, so this is a stored format.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CallJournal<C> {
    /// The daemon's own calls. On a member they include those of its predecessors, back to the first of
    /// `sessions`.
    pub own_calls: CallLog<C>,
    /// The highest term (the number of a recovery) that the daemon has seen. Each recovery has a higher term
    /// than the last.
    term: u64,
    /// The consecutive sessions of the member and its predecessors whose calls are in `own_calls`, oldest
    /// first.
    sessions: Vec<u64>,
    /// The replicas that may write, although no remembered call has admitted them.
    unconfirmed: BTreeSet<u64>,
    /// For each replica that has stopped cleanly, by id: when a member took over its calls, and those calls.
    pub(super) stopped: BTreeMap<u64, (Micros, CallLog<C>)>,
    #[serde(skip)]
    bytes_max: usize,
}

/// The replicas for which the member must act, as its heartbeat finds them in the store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WaitingReplicas {
    /// The ids of the replicas that wait for permission to write.
    pub applying: Vec<u64>,
    /// The replicas whose heartbeats have stopped.
    pub silent: Vec<u64>,
    /// The replicas that have stopped, and left their calls for the member.
    pub leaving: Vec<u64>,
    /// A replica has found that the server lacks its calls, and asks for a recovery.
    pub requests_recovery: bool,
}

/// A change that the member makes to the set of replicas that may write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MembershipChange {
    pub admit: Vec<u64>,
    /// The replicas to remove, unless they have sent a heartbeat meanwhile.
    pub remove_if_silent: Vec<u64>,
    /// The replicas to remove in any case, because they have stopped.
    pub remove: Vec<u64>,
}

impl<C> CallJournal<C> {
    /// An empty journal. `bytes_max` limits the memory for the daemon's own calls.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        let (term, sessions, unconfirmed, stopped) = Default::default();
        Self { own_calls: CallLog::new(bytes_max), term, sessions, unconfirmed, stopped, bytes_max }
    }

    /// See [`CallLog::convert`].
    pub fn convert<D>(&self, mut convert: impl FnMut(&Remembered<C>) -> Option<D>) -> Option<CallJournal<D>> {
        let own_calls = self.own_calls.convert(&mut convert)?;
        let stopped = self.stopped.iter().map(|(id, (at, of))| Some((*id, (*at, of.convert(&mut convert)?))));
        Some(CallJournal {
            own_calls,
            term: self.term,
            sessions: self.sessions.clone(),
            unconfirmed: self.unconfirmed.clone(),
            stopped: stopped.collect::<Option<_>>()?,
            bytes_max: 0,
        })
    }

    #[must_use]
    pub fn term(&self) -> u64 {
        self.term
    }

    pub fn raise_term(&mut self, term: u64) {
        self.term = self.term.max(term);
    }

    /// The members' sessions whose calls the journal has, oldest first. A recovery works on any server whose
    /// data is from one of them.
    #[must_use]
    pub fn sessions(&self) -> &[u64] {
        &self.sessions
    }

    pub fn begin_session(&mut self, session: u64) {
        self.sessions.drain(..self.sessions.len().saturating_sub(SESSIONS_MAX - 1));
        self.sessions.push(session);
    }

    /// Forgets the sessions after the data was lost or another daemon has taken it over. The remembered calls
    /// then serve only to recover their usage totals.
    pub fn end_sessions(&mut self) {
        (self.sessions, self.unconfirmed, self.stopped) = Default::default();
    }

    /// The stopped replicas whose calls the member holds.
    pub fn stopped(&self) -> impl Iterator<Item = u64> {
        self.stopped.keys().copied()
    }

    /// Notes that a remembered call has admitted every replica that may write. Call this once the store has
    /// answered the last [`MembershipChange`].
    pub fn confirm_membership(&mut self) {
        self.unconfirmed.clear();
    }

    pub(super) fn unconfirmed(&self) -> &BTreeSet<u64> {
        &self.unconfirmed
    }

    /// Makes every recovery wait for these `replicas`, until a remembered call has admitted them.
    pub(super) fn add_unconfirmed_replicas(&mut self, replicas: impl IntoIterator<Item = u64>) {
        self.unconfirmed.extend(replicas);
        self.unconfirmed.retain(|replica| !self.stopped.contains_key(replica));
    }

    /// Drops the calls of those stopped replicas whose sequence numbers may have expired in the store by
    /// `now`.
    pub(super) fn expire(&mut self, now: Micros) {
        self.stopped.retain(|_, (at, _)| now < *at + SEQUENCE_TTL);
    }
}

impl<C: Resendable> CallJournal<C> {
    /// Makes a stopped member's journal usable, with `bytes_max` of memory for the daemon's own calls.
    pub fn resume(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
        self.own_calls.resume(bytes_max);
        self.stopped.values_mut().for_each(|(_, calls)| calls.resume(bytes_max));
    }

    /// Takes over the `calls` of a `replica` that has stopped. `now` is the store's time.
    pub fn inherit(&mut self, replica: u64, mut calls: CallLog<C>, now: Micros) {
        calls.resume(self.bytes_max);
        if planted(Bug::HandedCallsDropped) {
            calls.require_no_calls();
        }
        self.stopped.insert(replica, (now, calls));
        // Recovering a server that lacks the calls dropped here counts as data loss.
        if self.stopped.len() > STOPPED_REPLICAS_MAX {
            let oldest = self.stopped.iter().min_by_key(|(_, (at, _))| *at).map(|(id, _)| *id);
            self.stopped.retain(|id, _| Some(*id) != oldest);
        }
        let (room, count) = (self.bytes_max.saturating_mul(STOPPED_CALLS_MEMORY_FACTOR), self.stopped.len());
        if self.stopped.values().map(|(_, calls)| calls.bytes()).sum::<usize>() > room {
            self.stopped.values_mut().for_each(|(_, calls)| calls.limit(room / count));
        }
    }

    /// Returns the change that the member must make to the membership, at store time `now`. The member must
    /// first have [inherited](Self::inherit) the calls of leaving replicas, as far as the store still had
    /// them.
    pub fn update_membership(&mut self, listed: WaitingReplicas, now: Micros) -> Option<MembershipChange> {
        self.stopped.retain(|_, (at, _)| now < *at + REMEMBERED_FOR);
        // A replica may write as soon as the call has run, even if its answer is lost.
        self.add_unconfirmed_replicas(listed.applying);
        let admit = self.unconfirmed.iter().copied().filter(|id| !listed.leaving.contains(id)).collect();
        let change = MembershipChange { admit, remove_if_silent: listed.silent, remove: listed.leaving };
        (change != MembershipChange::default()).then_some(change)
    }
}
