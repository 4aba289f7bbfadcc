//! Encodes the calls of `installation.lua` and decodes its answers. That script reads and writes the *record*
//! that says to which data folder (*installation*) this Redis belongs.

use super::calls::KeyPrefix;
use super::encoding::{AnswerReader, doubles, exact_u64};
use crate::installation::{LastSession, Record, Traces};
use crate::redis::error::CallError;
use crate::redis::scripts::ScriptCall;
use crate::redis::timeouts::META_TTL;
use bytes::Bytes;
use quorate_quota::amount::Micros;

/// What one read of Redis has found of earlier daemons: the installation's record and the last owner of the
/// buckets.
pub(in crate::redis) struct FoundTraces {
    pub time: Micros,
    pub traces: Traces,
    /// The record's raw bytes. If they cannot be parsed, `traces` has no record.
    stored: Bytes,
}

impl KeyPrefix {
    pub fn read_traces(&self) -> ScriptCall {
        ScriptCall { keys: [vec![self.installation()], self.metas()].concat(), args: vec!["read".into()] }
    }

    /// A call that writes `record`, unless the stored record has changed since it was `found`.
    pub fn replace_record(&self, found: &FoundTraces, record: &Record) -> ScriptCall {
        self.write_record("replace", found.stored.clone(), record)
    }

    /// A call that writes the `record`, if the daemon's session that it names still owns the buckets.
    pub fn renew_record(&self, record: &Record) -> ScriptCall {
        self.write_record("renew", doubles(&[exact_u64(record.session)]), record)
    }

    fn write_record(&self, step: &'static str, expected: Bytes, record: &Record) -> ScriptCall {
        let (json, ttl_ms) =
            (serde_json::to_vec(record).unwrap_or_default(), (META_TTL.0 / 1_000).to_string());
        ScriptCall { args: vec![step.into(), expected, json.into(), ttl_ms.into()], ..self.read_traces() }
    }
}

pub(in crate::redis) fn decode_traces(answer: Bytes) -> Result<FoundTraces, CallError> {
    let mut reader = AnswerReader::open(answer)?;
    let time = Micros(reader.number()?);
    let mut id = || reader.number().map(|id| u64::try_from(id).unwrap_or(0));
    let last = LastSession { nonce: id()?, dataset_id: id()?, written_at: Micros(reader.number()?) };
    let (record, session) = (serde_json::from_slice(&reader.0).ok(), (last.nonce != 0).then_some(last));
    Ok(FoundTraces { time, traces: Traces { record, session }, stored: reader.0 })
}

pub(in crate::redis) fn decode_record_write(answer: Bytes) -> Result<(), CallError> {
    AnswerReader::open(answer).map(drop)
}
