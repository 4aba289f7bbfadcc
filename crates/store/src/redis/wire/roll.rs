//! The keys, calls and answers of numbered calls, of the roll and of roll calls.

use super::calls::SessionKeys;
use super::encoding::{AnswerReader, doubles, exact_u64, malformed, put};
use crate::link::Mailbox;
use crate::redis::clock::TimeRange;
use crate::redis::error::CallError;
use crate::redis::scripts::ScriptCall;
use crate::redis::server_info::ServerInfo;
use crate::redis::timeouts::META_TTL;
use crate::resend::{STRUCK_OFF_AFTER, Turn};
use bytes::{Buf as _, Bytes};
use fred::types::Key;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::EXACT_MAX;

/// The score of a replica that asks for a roll call.
const PLEADS: i64 = -2;

/// Appends a `turn`, and the `expected` numbers of all writers, to a call's second argument.
pub(super) fn with_turn(head: &[u8], turn: Option<Turn>, expected: &[u64]) -> Bytes {
    let turn = turn.map_or([1, 0, 0], |turn| [1 + 8 * turn.writer as u64, turn.after, turn.number]);
    let mut argument = Vec::with_capacity(head.len() + 8 * (turn.len() + expected.len()));
    argument.extend_from_slice(head);
    turn.iter().chain(expected).for_each(|number| put(&mut argument, exact_u64(*number)));
    argument.into()
}

/// Lets a call run at any time, and count as run `at` this one.
pub(in crate::redis) fn resent_range(at: Micros) -> TimeRange {
    (at, Micros(-EXACT_MAX))
}

impl ScriptCall {
    /// The call as `turn.lua` takes it. Without a `turn`, it only checks the `expected` numbers.
    pub(in crate::redis) fn numbered(mut self, key: &Key, turn: Option<Turn>, expected: &[u64]) -> Self {
        self.keys.push(key.clone());
        self.args[1] = with_turn(&self.args[1], turn, expected);
        self
    }

    /// The call with another time range.
    pub(in crate::redis) fn within(mut self, (from, until): TimeRange) -> Self {
        self.args[1] = doubles(&[from.0, until.0]);
        self
    }
}

/// The replicas that need their member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::redis) struct Listed {
    pub to_admit: Vec<u64>,
    pub silent: Vec<u64>,
    /// One of them misses calls.
    pub has_plea: bool,
}

impl AnswerReader {
    pub(super) fn listed(&mut self) -> Result<Listed, CallError> {
        let mut listed = Listed::default();
        while !self.0.is_empty() {
            match (self.unsigned()?, self.number()?) {
                (_, PLEADS) => listed.has_plea = true,
                (id, ..0) => listed.to_admit.push(id),
                (id, _) => listed.silent.push(id),
            }
        }
        Ok(listed)
    }
}

/// See `roll_call.lua`.
#[derive(Clone, Copy)]
pub(in crate::redis) enum RollCallStep<'a> {
    Begin { raises_term: bool },
    Open,
    Collect,
    Close { server: &'a ServerInfo, is_full: bool },
}

/// See `enrol.lua`.
pub(in crate::redis) enum EnrolStep {
    Sign,
    Deposit(Vec<u8>),
    Leave,
    Look,
}

impl SessionKeys {
    /// The key of a replica's numbers, or of the member's.
    pub fn numbers(&self, replica: Option<u64>) -> Key {
        Key::from(match replica {
            Some(id) => format!("{}numbers:{id:x}", self.prefix),
            None => format!("{}numbers", self.prefix),
        })
    }

    pub(super) fn term(&self) -> Key {
        Key::from(format!("{}term", self.prefix))
    }

    /// The key of the roll of replicas that may write.
    pub(super) fn writers(&self) -> Key {
        Key::from(format!("{}writers", self.prefix))
    }

    fn roll_keys(&self, replica: Option<u64>) -> Vec<Key> {
        let deposits = Key::from(format!("{}deposits", self.prefix));
        vec![self.meta.clone(), self.term(), self.writers(), self.numbers(replica), deposits]
    }

    /// Makes a call that a replica has encoded this session's own.
    pub fn adopt(&self, call: &mut ScriptCall) {
        call.args.iter_mut().take(1).for_each(|caller| caller.clone_from(&self.caller));
    }

    /// A call of `admit.lua`.
    pub fn admit(&self, time_range: TimeRange, listed: &Listed) -> ScriptCall {
        let ids = || listed.to_admit.iter().chain(&listed.silent);
        let keys = std::iter::once(self.writers()).chain(ids().map(|id| self.numbers(Some(*id)))).collect();
        let signed = |(i, id): (usize, &u64)| exact_u64(*id) * if i < listed.to_admit.len() { 1 } else { -1 };
        let ids = doubles(&Vec::from_iter(ids().enumerate().map(signed)));
        let mut call = self.call_on_keys(time_range, keys, ids.into());
        call.args.push(doubles(&[STRUCK_OFF_AFTER.0]));
        call
    }

    pub fn roll_call(&self, term: u64, step: RollCallStep<'_>) -> ScriptCall {
        let mut keys = self.roll_keys(None);
        keys.push(self.mailbox(Mailbox::Member));
        let mut args = vec![self.caller.clone(), doubles(&[META_TTL.0, exact_u64(term)])];
        match step {
            RollCallStep::Begin { raises_term } => {
                args.extend(["begin".into(), u8::from(raises_term).to_string().into()])
            }
            RollCallStep::Open => args.push("open".into()),
            RollCallStep::Collect => args.push("collect".into()),
            RollCallStep::Close { server, is_full } => {
                let ids = format!("{}{}", server.run_id, server.replication);
                args.extend(["close".into(), ids.into(), u8::from(is_full).to_string().into()]);
            }
        }
        ScriptCall { keys, args }
    }

    pub fn enrol(&self, (replica, term): (u64, u64), expected: &[u64], step: EnrolStep) -> ScriptCall {
        let head = doubles(&[exact_u64(replica), exact_u64(term)]);
        let mut args = vec![self.caller.clone(), with_turn(&head, None, expected)];
        match step {
            EnrolStep::Sign => args.push("sign".into()),
            EnrolStep::Deposit(deposit) => args.extend(["deposit".into(), deposit.into()]),
            EnrolStep::Leave => args.push("leave".into()),
            EnrolStep::Look => args.push("look".into()),
        }
        ScriptCall { keys: self.roll_keys(Some(replica)), args }
    }
}

/// What every answer of `roll_call.lua` begins with.
#[derive(Clone, Copy)]
pub(in crate::redis) struct Terms {
    pub time: Micros,
    /// The server's term before the step, and after it.
    pub found: u64,
    pub term: u64,
}

/// The answer to [`RollCallStep::Open`].
pub(in crate::redis) struct OpenCall {
    pub terms: Terms,
    pub roll: Vec<u64>,
    pub numbers: Vec<u64>,
}

pub(in crate::redis) fn decode_terms(answer: Bytes) -> Result<Terms, CallError> {
    open_roll_call(answer).map(|(terms, _)| terms)
}

fn open_roll_call(answer: Bytes) -> Result<(Terms, AnswerReader), CallError> {
    let mut reader = AnswerReader::open(answer)?;
    Ok((
        Terms { time: Micros(reader.number()?), found: reader.unsigned()?, term: reader.unsigned()? },
        reader,
    ))
}

pub(in crate::redis) fn decode_open(answer: Bytes) -> Result<OpenCall, CallError> {
    let (terms, mut reader) = open_roll_call(answer)?;
    let roll = (0..reader.unsigned()?).map(|_| reader.unsigned()).collect::<Result<_, _>>()?;
    Ok(OpenCall { terms, roll, numbers: decode_numbers(reader.0)? })
}

pub(in crate::redis) fn decode_deposits(answer: Bytes) -> Result<Vec<Bytes>, CallError> {
    let (mut rest, mut deposits) = (open_roll_call(answer)?.1.0, Vec::new());
    while !rest.is_empty() {
        let length = rest.try_get_u32_le().ok().and_then(|length| usize::try_from(length).ok());
        deposits.push(rest.split_to(length.filter(|length| *length <= rest.len()).ok_or_else(malformed)?));
    }
    Ok(deposits)
}

/// Decodes the value of a daemon's numbers: see `numbers.lua`.
pub(in crate::redis) fn decode_numbers(value: Bytes) -> Result<Vec<u64>, CallError> {
    let mut reader = AnswerReader(value.slice(value.len().min(1)..));
    (0..reader.0.len().div_ceil(8)).map(|_| reader.unsigned()).collect()
}

/// The answer of `enrol.lua`.
pub(in crate::redis) struct Enrolment {
    pub time: Micros,
    pub full: bool,
    pub term: u64,
    pub standing: Standing,
}

#[derive(PartialEq, Eq)]
pub(in crate::redis) enum Standing {
    Admitted,
    Applies,
    /// A roll call is open. These are the replica's numbers.
    Called(Vec<u64>),
    /// The server lacks calls, and the member will ask for them.
    Pleads,
}

pub(in crate::redis) fn decode_enrolment(answer: Bytes) -> Result<Enrolment, CallError> {
    let mut reader = AnswerReader(answer);
    let letter = reader.byte()?;
    if letter == b'F' {
        return Err(CallError::Fenced);
    }
    let (time, full, term) = (Micros(reader.number()?), reader.flag()?, reader.unsigned()?);
    let standing = match letter {
        b'K' => Standing::Admitted,
        b'W' => Standing::Applies,
        b'H' => Standing::Called(decode_numbers(reader.0)?),
        b'B' => Standing::Pleads,
        _ => return Err(malformed()),
    };
    Ok(Enrolment { time, full, term, standing })
}
