//! The state machines of a *recovery*: finding the answered calls that a Redis server has lost, and sending
//! them again.
//!
//! The *member* is the region's main daemon, which votes in Raft. A *replica* is a further daemon that uses
//! the same Redis. Replicas *deposit* their missing calls in the store, and the member resends them. Each
//! recovery has a rising number, its *term*. The *membership* is the set of replicas that may write. A
//! *standby* is a daemon that takes the region over if the member fails.
//!
//! [`Recovery`] is the member's side, and [`Rejoin`] a replica's. Each takes the store's answers, and says
//! what to do next. After a failure of the store, both sides begin anew.

use super::RECOVERY_MAX;
use super::call_log::{Effect, Remembered, Resendable};
use super::journal::CallJournal;
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::Micros;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The id under which the standby daemon answers a recovery. No replica has this id.
pub const STANDBY: u64 = 0;
/// The most bytes of calls that the member accepts from all replicas in one recovery.
const DEPOSITED_BYTES_MAX: usize = 512 << 20;

/// Why a recovery has failed, so that the data counts as lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LossReason {
    #[error("Redis lacks more than the member remembers")]
    BeyondMember,
    #[error("Redis lacks more than the replicas remember")]
    BeyondReplicas,
    #[error("a replica does not say whether Redis has all its calls")]
    SilentReplica,
    #[error("the standby may have taken over on the former server")]
    TakenOver,
}

/// What the member does next in a recovery. It begins with [`RecoveryStep::Open`], and must have stopped
/// using all other servers.
#[derive(Debug)]
pub enum RecoveryStep<C> {
    /// Blocks the replicas' writes, and asks them for their calls under a higher term. See
    /// [`Recovery::opened`].
    Open,
    /// Fetches the calls that the replicas have deposited in the store. See [`Recovery::collected`].
    Collect,
    /// Resends these calls in order, each under the session whose number is paired with it. See
    /// [`Recovery::resent`].
    Resend(Vec<(u64, Remembered<C>)>),
    /// Saves the recovery's term to disk, and lets all daemons use the server.
    Close,
}

/// The store's answer to [`RecoveryStep::Open`].
#[derive(Clone, Debug, Default)]
pub struct RecoveryOpenAnswer {
    pub time: Micros,
    pub term: u64,
    /// The session (one member process's use of the data) that the server's data names. It is one of
    /// [`CallJournal::sessions`].
    pub session: u64,
    /// The replicas in the server's membership. They may have made calls that have not reached this server.
    pub membership: Vec<u64>,
    /// The member's sequence numbers on the server.
    pub numbers: Vec<u64>,
    /// The sequence numbers on the server of each replica in [`CallJournal::stopped`].
    pub numbers_of_stopped: BTreeMap<u64, Vec<u64>>,
}

/// A batch of the calls that a server lacks, which a replica hands to the member during a recovery.
#[derive(Clone, Debug)]
pub struct Deposit<C> {
    pub replica: u64,
    pub calls: Vec<Remembered<C>>,
    pub rest: RemainingCalls,
}

/// Whether a replica has more to send after this deposit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RemainingCalls {
    More,
    Nothing,
    /// The server lacks calls that the replica no longer remembers. The standby sends this if it has tried to
    /// take over.
    Forgotten,
}

/// The member's side of a recovery on one server.
#[derive(Debug)]
pub struct Recovery<C> {
    session: u64,
    awaits_standby: bool,
    /// The replicas, and perhaps the standby, that have not finished depositing.
    awaited: BTreeSet<u64>,
    calls: Vec<Remembered<C>>,
    deposited_bytes: usize,
    /// When the recovery was opened, or a replica last said that it has more calls to deposit.
    heard_at: Micros,
    /// The resent calls begin a newer session than the one for which the standby has answered, so the
    /// recovery must run a second round.
    must_repeat: bool,
}

impl<C> Default for Recovery<C> {
    fn default() -> Self {
        let (session, awaits_standby, awaited, calls, deposited_bytes, heard_at, must_repeat) =
            Default::default();
        Self { session, awaits_standby, awaited, calls, deposited_bytes, heard_at, must_repeat }
    }
}

impl<C: Resendable> Recovery<C> {
    /// Handles the answer to [`RecoveryStep::Open`], and returns the next step. `awaits_standby` says that
    /// the standby may have taken over on another server. `now` is on the daemon's clock.
    ///
    /// # Errors
    /// The data cannot be completed.
    pub fn opened(
        &mut self,
        journal: &mut CallJournal<C>,
        opened: RecoveryOpenAnswer,
        awaits_standby: bool,
        now: Micros,
    ) -> Result<RecoveryStep<C>, LossReason> {
        journal.raise_term(opened.term);
        journal.expire(opened.time);
        let mut calls = journal.own_calls.lacking(&opened.numbers).ok_or(LossReason::BeyondMember)?;
        let mut awaited = BTreeSet::from_iter(opened.membership);
        awaited.extend(journal.unconfirmed());
        for call in calls.iter().filter(|_| !planted(Bug::ForgottenAdmissionIgnored)) {
            if let Effect::Admits(replicas) = &call.effect {
                awaited.extend(replicas);
            }
        }
        for (replica, (_, log)) in &mut journal.stopped {
            let numbers = opened.numbers_of_stopped.get(replica).map_or(&[][..], Vec::as_slice);
            calls.extend(log.lacking(numbers).ok_or(LossReason::BeyondReplicas)?);
            awaited.remove(replica);
        }
        awaited.extend(awaits_standby.then_some(STANDBY));
        *self = Self {
            session: opened.session,
            awaits_standby,
            awaited,
            calls,
            heard_at: now,
            ..Self::default()
        };
        Ok(self.next())
    }

    /// Handles the answer to [`RecoveryStep::Collect`], and returns the next step.
    ///
    /// # Errors
    /// The data cannot be completed.
    pub fn collected(
        &mut self,
        journal: &mut CallJournal<C>,
        deposits: Vec<Deposit<C>>,
        now: Micros,
    ) -> Result<RecoveryStep<C>, LossReason> {
        if deposits.is_empty() && now > self.heard_at + RECOVERY_MAX {
            return Err(if self.awaited.contains(&STANDBY) {
                LossReason::TakenOver
            } else {
                LossReason::SilentReplica
            });
        }
        for Deposit { replica, calls, rest } in deposits {
            let was_awaited = self.awaited.remove(&replica);
            if replica == STANDBY {
                if was_awaited && rest == RemainingCalls::Forgotten {
                    return Err(LossReason::TakenOver);
                }
                continue;
            }
            self.deposited_bytes += calls.iter().map(|one| one.call.bytes()).sum::<usize>();
            if rest == RemainingCalls::Forgotten || self.deposited_bytes > DEPOSITED_BYTES_MAX {
                return Err(LossReason::BeyondReplicas);
            }
            if rest == RemainingCalls::More {
                self.heard_at = now;
                self.awaited.insert(replica);
            }
            // The former server may have removed the replica in a call whose answer was lost, and may come
            // back.
            journal.add_unconfirmed_replicas([replica]);
            self.calls.extend(calls);
        }
        Ok(self.next())
    }

    /// Returns the next step, once the server has run all calls of [`RecoveryStep::Resend`].
    #[must_use]
    pub fn resent(&self) -> RecoveryStep<C> {
        if self.must_repeat { RecoveryStep::Open } else { RecoveryStep::Close }
    }

    fn next(&mut self) -> RecoveryStep<C> {
        if !self.awaited.is_empty() && !planted(Bug::ReplicaNotAwaited) {
            return RecoveryStep::Collect;
        }
        let (mut calls, mut session) = (std::mem::take(&mut self.calls), self.session);
        if !planted(Bug::ResentOutOfOrder) {
            calls.sort_by_key(|one| (one.at, one.call.tie_breaker(), one.sequence.number));
        }
        let under_its_session = |one: Remembered<C>| match one.effect {
            Effect::BeginsSession(next) => (std::mem::replace(&mut session, next), one),
            Effect::Data | Effect::Admits(_) => (session, one),
        };
        let calls = calls.into_iter().map(under_its_session).collect();
        self.must_repeat = self.awaits_standby && session != self.session;
        RecoveryStep::Resend(calls)
    }
}

/// The store's answer when a replica sends a heartbeat, deposits its calls or leaves: whether the replica may
/// write, and the current term.
#[derive(Clone, Debug)]
pub struct MembershipAnswer {
    pub time: Micros,
    /// See [`DatasetOrigin::full`](quorate_quota::bucket::DatasetOrigin::full).
    pub full: bool,
    pub term: u64,
    pub status: MembershipStatus,
}

/// Whether a replica may write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipStatus {
    Admitted,
    /// The replica waits for the member to admit it to the membership, or to remove it.
    AwaitsMember,
    /// A recovery is open. Holds the replica's sequence numbers on this server.
    InRecovery(Vec<u64>),
    /// The server lacks some of the replica's calls or has an outdated term, so the member will begin a
    /// recovery.
    RequestsRecovery,
}

/// What a replica does next.
#[derive(Debug, PartialEq, Eq)]
pub enum RejoinStep {
    /// Resumes deciding requests on this server.
    Serve,
    /// Stops using all servers, and deposits the calls that a server with these sequence numbers
    /// [lacks](super::CallLog::lacking). Then sends another heartbeat.
    Deposit(Vec<u64>),
    /// Sends another heartbeat later. The text says what the member has yet to do.
    Wait(&'static str),
}

/// A replica's side of a recovery: the steps by which it regains permission to write on one server.
#[derive(Debug, Default)]
pub struct Rejoin {
    /// The term of the last recovery that the replica has answered.
    answered: Option<u64>,
}

impl Rejoin {
    /// Chooses the next step from the `answer` to the replica's heartbeat. `is_recorded_server` says that the
    /// member had, before that heartbeat, recorded this server as the one with all data.
    pub fn next_step<C>(
        &mut self,
        journal: &mut CallJournal<C>,
        is_recorded_server: bool,
        answer: MembershipAnswer,
    ) -> RejoinStep {
        match answer.status {
            // `is_recorded_server` is needed because a recovery seen here may have ended on another server.
            MembershipStatus::Admitted if is_recorded_server => {
                journal.raise_term(answer.term);
                RejoinStep::Serve
            }
            MembershipStatus::InRecovery(numbers) if self.answered != Some(answer.term) => {
                journal.raise_term(answer.term);
                self.answered = Some(answer.term);
                RejoinStep::Deposit(numbers)
            }
            MembershipStatus::AwaitsMember => {
                RejoinStep::Wait("it has yet to admit this replica; is it running?")
            }
            MembershipStatus::Admitted
            | MembershipStatus::InRecovery(_)
            | MembershipStatus::RequestsRecovery => {
                RejoinStep::Wait("it is checking that Redis has all calls")
            }
        }
    }

    /// Whether the replica has taken part in a recovery on this server, in which the member has checked the
    /// server.
    #[must_use]
    pub fn has_answered(&self) -> bool {
        self.answered.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resend::call_log::tests::call;
    use crate::resend::{CallLog, WaitingReplicas};

    const REPLICA: u64 = 7;

    fn resent(step: Result<RecoveryStep<char>, LossReason>) -> Vec<(u64, char)> {
        let Ok(RecoveryStep::Resend(calls)) = step else { panic!("{step:?}") };
        calls.into_iter().map(|(session, one)| (session, one.call)).collect()
    }

    fn deposit(replica: u64, rest: RemainingCalls) -> Vec<Deposit<char>> {
        vec![Deposit { replica, calls: Vec::new(), rest }]
    }

    /// Session 1 makes the call `a`, and hands on to session 2, which makes `c`.
    fn restarted_member() -> CallJournal<char> {
        let mut journal = CallJournal::new(1_000);
        call(&mut journal.own_calls, 1, Some('a'));
        let sequence = journal.own_calls.begin().unwrap();
        journal.own_calls.remember(sequence, Micros::seconds(3), Effect::BeginsSession(2), 'b');
        journal.own_calls.end(sequence);
        call(&mut journal.own_calls, 4, Some('c'));
        journal
    }

    #[test]
    fn the_calls_of_stopped_daemons_are_resent_in_order_and_under_their_sessions() {
        let (mut journal, mut replica) = (restarted_member(), CallLog::new(1_000));
        call(&mut replica, 2, Some('x'));
        call(&mut replica, 5, Some('y'));
        journal.inherit(REPLICA, replica, Micros::seconds(6));
        let opened =
            RecoveryOpenAnswer { session: 1, membership: vec![REPLICA], ..RecoveryOpenAnswer::default() };
        let step = Recovery::default().opened(&mut journal, opened, false, Micros::ZERO);
        assert_eq!(resent(step), [(1, 'a'), (1, 'x'), (1, 'b'), (2, 'c'), (2, 'y')]);
    }

    #[test]
    fn a_standby_must_vouch_for_the_servers_session_and_for_the_members() {
        let (mut journal, mut recovery) = (restarted_member(), Recovery::default());
        for (session, numbers, repeats) in [(1, vec![], true), (2, vec![3], false)] {
            let opened = RecoveryOpenAnswer { session, numbers, ..RecoveryOpenAnswer::default() };
            assert!(matches!(
                recovery.opened(&mut journal, opened, true, Micros::ZERO),
                Ok(RecoveryStep::Collect)
            ));
            resent(recovery.collected(&mut journal, deposit(STANDBY, RemainingCalls::Nothing), Micros::ZERO));
            assert_eq!(matches!(recovery.resent(), RecoveryStep::Open), repeats);
        }
    }

    #[test]
    fn a_replica_that_has_answered_is_awaited_on_a_server_that_has_struck_it_off() {
        let (mut journal, mut recovery) = (CallJournal::new(1_000), Recovery::default());
        let opened = RecoveryOpenAnswer { membership: vec![REPLICA], ..RecoveryOpenAnswer::default() };
        recovery.opened(&mut journal, opened, false, Micros::ZERO).unwrap();
        resent(recovery.collected(&mut journal, deposit(REPLICA, RemainingCalls::Nothing), Micros::ZERO));
        assert_eq!(
            journal.update_membership(WaitingReplicas::default(), Micros::ZERO).unwrap().admit,
            [REPLICA]
        );

        recovery.opened(&mut journal, RecoveryOpenAnswer::default(), false, Micros::ZERO).unwrap();
        let late = recovery.collected(&mut journal, Vec::new(), RECOVERY_MAX + Micros(1));
        assert_eq!(late.unwrap_err(), LossReason::SilentReplica);
    }
}
