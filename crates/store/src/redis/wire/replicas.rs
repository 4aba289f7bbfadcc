//! The keys, calls and answers through which a region's main daemon (its *member*) and its further daemons
//! (*replicas*) communicate.
//!
//! The member publishes an *edition* (a version of the policies), a *bulletin* (frequent news) and a *gate*
//! (which editions replicas may use, and until when). The *meta key* records which daemon owns the buckets.

use super::calls::{KeyPrefix, SessionKeys};
use super::encoding::{AnswerReader, doubles, exact_u64};
use crate::link::{LastPublication, Mailbox, Publication, ReplicaGate};
use crate::redis::checkpoint::{CHECKPOINT_BYTES, ClockCheckpoint};
use crate::redis::clock::TimeRange;
use crate::redis::error::CallError;
use crate::redis::placement::Placement;
use crate::redis::scripts::ScriptCall;
use crate::redis::server_info::ServerInfo;
use crate::redis::timeouts::META_TTL;
use bytes::Bytes;
use fred::types::Key;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::{BucketId, DatasetOrigin};

/// The length of Redis' `run_id` or replication id.
const ID_BYTES: usize = 40;

impl SessionKeys {
    pub fn mailbox(&self, mailbox: Mailbox) -> Key {
        Key::from(match mailbox {
            Mailbox::Member => format!("{}mail", self.prefix),
            Mailbox::Replica(id) => format!("{}mail:{id:x}", self.prefix),
        })
    }

    /// The key of the sorted set that shows when each replica last had no uncharged usage.
    pub fn unbilled(&self) -> Key {
        Key::from(format!("{}roll", self.prefix))
    }

    /// The key that tells replicas how many tokens of a `split` quota's bucket the member has released for
    /// spending.
    pub fn opened(&self, id: &BucketId) -> Key {
        Key::from(Bytes::from([self.bucket(id).as_bytes(), b"o"].concat()))
    }

    pub fn read_publication(&self, prefix: &KeyPrefix, time_range: TimeRange) -> ScriptCall {
        self.call_on_keys(time_range, vec![self.mailbox(Mailbox::Member), prefix.bulletin()], Vec::new())
    }

    /// The key of the note that the lease loop leaves for later daemons. Bucket keys are longer, so it cannot
    /// collide with them.
    pub fn note(&self) -> Key {
        Key::from(format!("{}note", self.prefix))
    }

    /// Encodes a call of `set_value.lua`, which stores `content` under `key` for other daemons.
    pub fn write_value(&self, time_range: TimeRange, key: Key, content: Bytes, ttl: Micros) -> ScriptCall {
        let mut call = self.call_on_keys(time_range, vec![key], content.into());
        call.args.push((ttl.0 / 1_000).max(1).to_string().into());
        call
    }

    /// Encodes a call of `publish.lua`. Every shard stores the gate, but only the one with `is_link` stores
    /// the edition and the bulletin.
    pub fn publish(
        &self,
        (prefix, is_link): (&KeyPrefix, bool),
        (time_range, checkpoint): (TimeRange, ClockCheckpoint),
        publication: Option<&Publication>,
        lasts: Micros,
    ) -> ScriptCall {
        let keys = vec![prefix.edition(), prefix.bulletin()];
        let gate = publication.map(|p| doubles(&[exact_u64(p.oldest), exact_u64(p.newest), lasts.0]));
        let mut call = self.call_on_keys(time_range, keys, gate.unwrap_or_default().into());
        call.args.extend([Bytes::from(checkpoint.encode()), (META_TTL.0 / 1_000).to_string().into()]);
        if let Some(publication) = publication.filter(|_| is_link) {
            call.args.extend([publication.edition.clone().unwrap_or_default(), publication.bulletin.clone()]);
        }
        call
    }
}

/// The decoded meta key of a shard, as `follow.lua` returns it.
#[derive(Clone, Debug)]
pub(in crate::redis) struct MetaKey {
    pub time: Micros,
    /// The time of the owner's last heartbeat.
    pub written_at: Micros,
    pub session: u64,
    pub dataset_id: u64,
    pub dataset_origin: DatasetOrigin,
    pub placement: Placement,
    pub run_id: Bytes,
    pub replication: Bytes,
    pub checkpoint: Option<ClockCheckpoint>,
    pub gate: Option<ReplicaGate>,
}

impl MetaKey {
    /// Whether the member is resending lost calls to this server.
    pub fn is_in_recovery(&self) -> bool {
        self.run_id.starts_with(b"?")
    }

    /// Whether the member has recorded this `server` as the one with all data.
    pub fn records_server(&self, server: &ServerInfo) -> bool {
        self.run_id == server.run_id
            && (self.replication == server.replication || server.replication_may_change)
    }
}

pub(in crate::redis) fn decode_meta(answer: Bytes) -> Result<MetaKey, CallError> {
    let mut reader = AnswerReader::open(answer)?;
    let (time, placement, session) = (Micros(reader.number()?), reader.placement()?, reader.unsigned()?);
    let (dataset_id, start) = (reader.unsigned()?, Micros(reader.number()?));
    let (written_at, mark) = (Micros(reader.number()?), reader.byte()?);
    let mut next = |length: usize| reader.0.split_to(length.min(reader.0.len()));
    let (run_id, replication) = (next(ID_BYTES), next(ID_BYTES));
    let checkpoint = ClockCheckpoint::decode(&next(CHECKPOINT_BYTES));
    let dataset_origin = DatasetOrigin { start, full: mark == 1 };
    Ok(MetaKey {
        time,
        written_at,
        session,
        dataset_id,
        dataset_origin,
        placement,
        run_id,
        replication,
        checkpoint,
        // A gate of zeros means no gate. It only keeps the offset of the field that follows it.
        gate: gate(&mut reader)?.filter(|gate| gate.until != Micros::ZERO),
    })
}

pub(in crate::redis) fn decode_publication(answer: Bytes) -> Result<LastPublication, CallError> {
    let mut reader = AnswerReader::open(answer)?;
    Ok(LastPublication { has_mail: reader.flag()?, gate: gate(&mut reader)?, bulletin: reader.0 })
}

fn gate(reader: &mut AnswerReader) -> Result<Option<ReplicaGate>, CallError> {
    if reader.0.is_empty() {
        return Ok(None);
    }
    let (oldest, newest) = (reader.unsigned()?, reader.unsigned()?);
    Ok(Some(ReplicaGate {
        oldest,
        newest,
        published_at: Micros(reader.number()?),
        until: Micros(reader.number()?),
    }))
}
