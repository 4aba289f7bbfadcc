//! What a store keeps so that it can go on after a failover: numbers, the membership, and a recovery's
//! deposits.
//!
//! These are the twins of `numbers.lua`, `enrol.lua`, `admit.lua` and `recovery.lua`.

use super::change::{DaemonId, Placed};
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::Micros;
use quorate_store::resend::{
    CallJournal, CallLog, Deposit, MembershipChange, MembershipStatus, REPLICA_REMOVED_AFTER,
    RecoveryOpenAnswer, SequenceNumber, WaitingReplicas,
};
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default)]
pub struct StoreMembership {
    /// The server that the member has recorded as the one with all data. `None` during a recovery.
    pub named: Option<u64>,
    pub term: u64,
    pub replicas: BTreeMap<DaemonId, Entry>,
    /// Set while a recovery is open.
    pub deposits: Option<Vec<Deposit<Placed>>>,
    /// The last number of each writer.
    numbers: BTreeMap<DaemonId, Vec<u64>>,
}

/// A replica in the membership.
#[derive(Clone, Debug)]
pub enum Entry {
    Applies,
    /// It may take, and has last signed at this time.
    Admitted(Micros),
    RequestsRecovery,
    /// It has stopped, and left these calls for the member.
    Leaves(Box<CallLog<Placed>>),
}

/// Why a script does not run a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    LacksEarlierCalls,
    HasRun,
}

impl StoreMembership {
    /// Whether this replica may take.
    pub fn admits(&self, replica: DaemonId) -> bool {
        let is_admitted = matches!(self.replicas.get(&replica), Some(Entry::Admitted(_)));
        (is_admitted || planted(Bug::TakesOffTheRoll)) && self.deposits.is_none()
    }

    fn numbers_of(&self, daemon: DaemonId) -> Vec<u64> {
        self.numbers.get(&daemon).cloned().unwrap_or_default()
    }

    /// Whether the server has all calls that the `daemon` with this `journal` was answered.
    pub fn has_calls(&self, daemon: DaemonId, journal: &CallJournal<Placed>) -> bool {
        let stored = self.numbers_of(daemon).into_iter().chain(std::iter::repeat(0));
        journal.own_calls.expected().zip(stored).all(|(expected, stored)| stored >= expected)
    }

    /// Stores the number of a call that is about to run.
    pub fn enter(&mut self, daemon: DaemonId, sequence: SequenceNumber) -> Result<(), Refusal> {
        let numbers = self.numbers.entry(daemon).or_default();
        numbers.resize(numbers.len().max(sequence.writer + 1), 0);
        let stored = &mut numbers[sequence.writer];
        if *stored < sequence.after {
            return Err(Refusal::LacksEarlierCalls);
        }
        if *stored >= sequence.number {
            return Err(Refusal::HasRun);
        }
        *stored = sequence.number;
        Ok(())
    }

    pub fn sign(
        &mut self,
        replica: DaemonId,
        journal: &CallJournal<Placed>,
        now: Micros,
    ) -> MembershipStatus {
        if self.deposits.is_some() {
            return MembershipStatus::InRecovery(self.numbers_of(replica));
        }
        let is_former = self.term < journal.term() && !planted(Bug::OldServerNotLeft);
        let (entry, standing) = match () {
            () if is_former || !self.has_calls(replica, journal) => {
                (Entry::RequestsRecovery, MembershipStatus::RequestsRecovery)
            }
            () if planted(Bug::TakesOffTheRoll) => return MembershipStatus::Admitted,
            () if self.admits(replica) => (Entry::Admitted(now), MembershipStatus::Admitted),
            () if matches!(self.replicas.get(&replica), Some(Entry::Leaves(_))) => {
                return MembershipStatus::AwaitsMember;
            }
            () => (Entry::Applies, MembershipStatus::AwaitsMember),
        };
        self.replicas.insert(replica, entry);
        standing
    }

    /// The replicas that need the member.
    pub fn listed(&self, now: Micros) -> WaitingReplicas {
        let mut listed = WaitingReplicas::default();
        for (&replica, entry) in &self.replicas {
            match entry {
                Entry::Applies => listed.applying.push(replica),
                Entry::Admitted(at) => {
                    listed.silent.extend((now >= *at + REPLICA_REMOVED_AFTER).then_some(replica))
                }
                Entry::RequestsRecovery => listed.requests_recovery = true,
                Entry::Leaves(_) => listed.leaving.push(replica),
            }
        }
        listed
    }

    pub fn change(&mut self, change: &MembershipChange, now: Micros) {
        let silent = self.listed(now).silent;
        let is_silent = |replica| silent.contains(replica) && change.remove_if_silent.contains(replica);
        let struck = Vec::from_iter(change.remove.iter().chain(silent.iter().filter(|id| is_silent(*id))));
        self.replicas.retain(|replica, _| !struck.contains(&replica));
        self.replicas.extend(change.admit.iter().map(|replica| (*replica, Entry::Admitted(now))));
    }

    /// Opens a recovery of the `member`, whose `session` the server has.
    pub fn open(
        &mut self,
        member: DaemonId,
        journal: &CallJournal<Placed>,
        session: u64,
        time: Micros,
    ) -> RecoveryOpenAnswer {
        self.term = (self.term.max(journal.term()) + 1).max(time.0.unsigned_abs());
        (self.named, self.deposits) = (None, Some(Vec::new()));
        let may_have_written =
            |(_, entry): &(_, &Entry)| matches!(entry, Entry::Admitted(_) | Entry::RequestsRecovery);
        RecoveryOpenAnswer {
            time,
            term: self.term,
            session,
            membership: self.replicas.iter().filter(may_have_written).map(|(replica, _)| *replica).collect(),
            numbers: self.numbers_of(member),
            numbers_of_stopped: journal
                .stopped()
                .map(|replica| (replica, self.numbers_of(replica)))
                .collect(),
        }
    }

    /// Ends a recovery on this `server`. The replicas have had no chance to sign.
    pub fn close(&mut self, server: u64, now: Micros) {
        (self.named, self.deposits) = (Some(server), None);
        for entry in self.replicas.values_mut() {
            match entry {
                Entry::Admitted(_) | Entry::RequestsRecovery => *entry = Entry::Admitted(now),
                Entry::Applies | Entry::Leaves(_) => {}
            }
        }
    }
}
