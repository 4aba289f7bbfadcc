//! Encodes the calls and decodes the answers by which the store survives a failover without losing writes.
//!
//! Each writing call has a *sequence number*. In a *recovery*, the region's main daemon (its *member*)
//! resends the calls that a server lacks. Each recovery has a rising number, its *term*. The *membership* is
//! the sorted set of the further daemons (*replicas*) that may write.

use super::calls::SessionKeys;
use super::encoding::{AnswerReader, doubles, exact_u64, malformed, put};
use crate::link::Mailbox;
use crate::redis::clock::TimeRange;
use crate::redis::error::CallError;
use crate::redis::scripts::ScriptCall;
use crate::redis::server_info::ServerInfo;
use crate::redis::timeouts::META_TTL;
use crate::resend::{
    CallJournal, MembershipAnswer, MembershipChange, MembershipStatus, REPLICA_REMOVED_AFTER,
    RecoveryOpenAnswer, SequenceNumber, WaitingReplicas,
};
use bytes::{Buf as _, Bytes};
use fred::types::Key;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::EXACT_MAX;

/// Special scores in the membership, by which a replica asks for a recovery or says that it has stopped. See
/// `membership.lua`.
const REQUESTS_RECOVERY: i64 = -2;
const LEAVES: i64 = -4;
/// Where the sequence number begins in a call's second argument.
const SEQUENCE_AT: usize = 16;

/// Appends a call's `sequence` number to its second argument, followed by the `expected` numbers of the
/// daemon's answered calls.
pub(super) fn with_sequence(head: &[u8], sequence: Option<SequenceNumber>, expected: &[u64]) -> Bytes {
    let sequence = sequence
        .map_or([1, 0, 0], |sequence| [1 + 8 * sequence.writer as u64, sequence.after, sequence.number]);
    let mut argument = Vec::with_capacity(head.len() + 8 * (sequence.len() + expected.len()));
    argument.extend_from_slice(head);
    sequence.iter().chain(expected).for_each(|number| put(&mut argument, exact_u64(*number)));
    argument.into()
}

/// The time range for a resent call: it may run at any time, and counts as run `at` its original time.
pub(in crate::redis) fn resent_range(at: Micros) -> TimeRange {
    (at, Micros(-EXACT_MAX))
}

impl ScriptCall {
    /// Adds a `sequence` number to the call, and the `key` under which Redis stores the daemon's numbers, for
    /// `sequence.lua`. Without a `sequence`, the call only checks that Redis has the `expected` numbers.
    pub(in crate::redis) fn numbered(
        mut self,
        key: &Key,
        sequence: Option<SequenceNumber>,
        expected: &[u64],
    ) -> Self {
        self.keys.push(key.clone());
        self.args[1] = with_sequence(&self.args[1], sequence, expected);
        self
    }

    /// This call, with a new range of time in which it may run.
    pub(in crate::redis) fn within(mut self, (from, until): TimeRange) -> Self {
        self.args[1] = doubles(&[from.0, until.0]);
        self
    }

    /// This numbered call with its time range and sequence number replaced.
    pub(in crate::redis) fn renumbered(
        mut self,
        (from, until): TimeRange,
        sequence: SequenceNumber,
    ) -> Option<Self> {
        *self.args.get_mut(1)? = with_sequence(&doubles(&[from.0, until.0]), Some(sequence), &[]);
        Some(self)
    }

    /// Reads the sequence number back from a numbered call.
    pub(in crate::redis) fn sequence(&self) -> Option<SequenceNumber> {
        let mut reader = AnswerReader(Bytes::copy_from_slice(self.args.get(1)?.get(SEQUENCE_AT..)?));
        let mut next = || reader.unsigned().ok();
        Some(SequenceNumber { writer: usize::try_from(next()? / 8).ok()?, after: next()?, number: next()? })
    }
}

impl AnswerReader {
    /// Reads the replicas for which the member must act, from the end of a heartbeat's answer.
    pub(super) fn listed(&mut self) -> Result<WaitingReplicas, CallError> {
        let mut listed = WaitingReplicas::default();
        while !self.0.is_empty() {
            match (self.unsigned()?, self.number()?) {
                (_, REQUESTS_RECOVERY) => listed.requests_recovery = true,
                (id, LEAVES) => listed.leaving.push(id),
                (id, ..0) => listed.applying.push(id),
                (id, _) => listed.silent.push(id),
            }
        }
        Ok(listed)
    }
}

/// The operations of `recovery.lua`, which describes each.
#[derive(Clone, Copy)]
pub(in crate::redis) enum RecoveryCall<'a> {
    Begin,
    Open,
    Collect,
    Close { server: &'a ServerInfo, is_full: bool },
}

/// A replica's or standby's operations in `enrol.lua`, which describes each.
pub(in crate::redis) enum MembershipStep {
    Heartbeat,
    Deposit(Vec<u8>),
    Leave,
    Look,
}

impl SessionKeys {
    /// The key of a replica's sequence numbers, or with `None` of the member's.
    pub fn numbers(&self, replica: Option<u64>) -> Key {
        Key::from(match replica {
            Some(id) => format!("{}numbers:{id:x}", self.prefix),
            None => format!("{}numbers", self.prefix),
        })
    }

    pub(super) fn term(&self) -> Key {
        Key::from(format!("{}term", self.prefix))
    }

    /// The key of the sorted set of the replicas that may write.
    pub(super) fn membership(&self) -> Key {
        Key::from(format!("{}writers", self.prefix))
    }

    /// The key of the calls that a stopping replica leaves, or with `None` a stopping member.
    pub fn handover(&self, replica: Option<u64>) -> Key {
        Key::from(match replica {
            Some(id) => format!("{}handover:{id:x}", self.prefix),
            None => format!("{}handover", self.prefix),
        })
    }

    fn membership_keys(&self, replica: Option<u64>) -> Vec<Key> {
        let deposits = Key::from(format!("{}deposits", self.prefix));
        vec![
            self.meta.clone(),
            self.term(),
            self.membership(),
            self.numbers(replica),
            deposits,
            self.handover(None),
        ]
    }

    /// Rewrites any daemon's `call` so that it runs as the member with this `session` number.
    pub fn under_session(&self, session: u64, mut call: ScriptCall) -> ScriptCall {
        if let Some(session_arg) = call.args.first_mut() {
            *session_arg = doubles(&[exact_u64(session), exact_u64(self.dataset_id)]);
        }
        call
    }

    /// Encodes a call of `admit.lua`, which changes the set of replicas that may write.
    pub fn admit(&self, time_range: TimeRange, change: &MembershipChange) -> ScriptCall {
        let (mut keys, mut replicas) = (vec![self.membership()], Vec::new());
        let silences =
            [(&change.admit, -1), (&change.remove_if_silent, REPLICA_REMOVED_AFTER.0), (&change.remove, 0)];
        for (ids, silence) in silences {
            for id in ids {
                keys.extend([self.numbers(Some(*id)), self.handover(Some(*id))]);
                replicas.extend([exact_u64(*id), silence]);
            }
        }
        self.call_on_keys(time_range, keys, doubles(&replicas).into())
    }

    /// Encodes a call of `succeed.lua`, which lets the `new` session continue the sequence numbers of the
    /// `former`.
    pub fn succeed(&self, time_range: TimeRange, former: u64, new: u64) -> ScriptCall {
        let sessions = doubles(&[exact_u64(former), exact_u64(new), META_TTL.0]);
        self.call_on_keys(time_range, vec![self.term()], sessions.into())
    }

    pub fn recovery<C>(&self, journal: &CallJournal<C>, step: RecoveryCall<'_>) -> ScriptCall {
        let mut keys = self.membership_keys(None);
        keys.push(self.mailbox(Mailbox::Member));
        let mut known = vec![META_TTL.0, exact_u64(journal.term())];
        known.extend(journal.sessions().iter().map(|session| exact_u64(*session)));
        let mut args = vec![self.session_arg.clone(), doubles(&known)];
        match step {
            RecoveryCall::Begin => args.push("begin".into()),
            RecoveryCall::Open => {
                keys.extend(journal.stopped().map(|id| self.numbers(Some(id))));
                args.push("open".into());
            }
            RecoveryCall::Collect => args.push("collect".into()),
            RecoveryCall::Close { server, is_full } => {
                let ids = format!("{}{}", server.run_id, server.replication);
                args.extend(["close".into(), ids.into(), u8::from(is_full).to_string().into()]);
            }
        }
        ScriptCall { keys, args }
    }

    /// Encodes a call of `enrol.lua`, for the `replica` with this id and highest known `term`.
    pub fn enrol(&self, (replica, term): (u64, u64), expected: &[u64], step: MembershipStep) -> ScriptCall {
        let head = doubles(&[exact_u64(replica), exact_u64(term)]);
        let mut args = vec![self.session_arg.clone(), with_sequence(&head, None, expected)];
        match step {
            MembershipStep::Heartbeat => args.push("sign".into()),
            MembershipStep::Deposit(deposit) => args.extend(["deposit".into(), deposit.into()]),
            MembershipStep::Leave => args.push("leave".into()),
            MembershipStep::Look => args.push("look".into()),
        }
        let mut keys = self.membership_keys(Some(replica));
        keys.push(self.handover(Some(replica)));
        ScriptCall { keys, args }
    }
}

/// Decodes the recovery's term from the answer to any step of `recovery.lua`.
pub(in crate::redis) fn decode_term(answer: Bytes) -> Result<u64, CallError> {
    open_recovery(answer).map(|(_, term, _)| term)
}

fn open_recovery(answer: Bytes) -> Result<(Micros, u64, AnswerReader), CallError> {
    let mut reader = AnswerReader::open(answer)?;
    Ok((Micros(reader.number()?), reader.unsigned()?, reader))
}

/// Decodes the answer to [`RecoveryCall::Open`], which has asked for the sequence numbers of these `stopped`
/// replicas.
pub(in crate::redis) fn decode_open(
    answer: Bytes,
    stopped: impl Iterator<Item = u64>,
) -> Result<RecoveryOpenAnswer, CallError> {
    let (time, term, mut reader) = open_recovery(answer)?;
    let session = reader.unsigned()?;
    let membership = (0..reader.unsigned()?).map(|_| reader.unsigned()).collect::<Result<_, _>>()?;
    let mut each = values(reader.0)?.into_iter();
    let mut next = || decode_numbers(each.next().ok_or_else(malformed)?);
    let numbers = next()?;
    let numbers_of_stopped = stopped.map(|id| Ok((id, next()?))).collect::<Result<_, CallError>>()?;
    Ok(RecoveryOpenAnswer { time, term, session, membership, numbers, numbers_of_stopped })
}

pub(in crate::redis) fn decode_deposits(answer: Bytes) -> Result<Vec<Bytes>, CallError> {
    values(open_recovery(answer)?.2.0)
}

/// Splits a series of length-prefixed values.
fn values(mut rest: Bytes) -> Result<Vec<Bytes>, CallError> {
    let mut values = Vec::new();
    while !rest.is_empty() {
        let length = rest.try_get_u32_le().ok().and_then(|length| usize::try_from(length).ok());
        values.push(rest.split_to(length.filter(|length| *length <= rest.len()).ok_or_else(malformed)?));
    }
    Ok(values)
}

/// Decodes the stored value of a daemon's sequence numbers: see `numbers.lua`.
pub(in crate::redis) fn decode_numbers(value: Bytes) -> Result<Vec<u64>, CallError> {
    let mut reader = AnswerReader(value.slice(value.len().min(1)..));
    (0..reader.0.len().div_ceil(8)).map(|_| reader.unsigned()).collect()
}

/// Decodes the answer of `enrol.lua`.
pub(in crate::redis) fn decode_membership_answer(answer: Bytes) -> Result<MembershipAnswer, CallError> {
    let mut reader = AnswerReader(answer);
    let letter = reader.byte()?;
    if letter == b'F' {
        return Err(CallError::Fenced);
    }
    let (time, full, term) = (Micros(reader.number()?), reader.flag()?, reader.unsigned()?);
    let status = match letter {
        b'K' => MembershipStatus::Admitted,
        b'W' => MembershipStatus::AwaitsMember,
        b'H' => MembershipStatus::InRecovery(decode_numbers(reader.0)?),
        b'B' => MembershipStatus::RequestsRecovery,
        _ => return Err(malformed()),
    };
    Ok(MembershipAnswer { time, full, term, status })
}
