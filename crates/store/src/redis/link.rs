//! [`ReplicaLink`] on Redis. The gate is in every shard's meta key; all else is on the first shard.

use super::connection::send_command;
use super::error::CallError;
use super::handle::RedisStore;
use super::lane::Lane;
use super::scripts::{SCRIPTS, ScriptCall, run};
use super::timeouts::ABANDON_AFTER;
use super::wire::{AnswerReader, decode_board};
use crate::Consent;
use crate::link::{ABSENT_MAX, Board, BookPart, Company, Mailbox, Publication, ReplicaLink, SharedClock};
use crate::{Session, StoreError};
use bytes::Bytes;
use fred::clients::Client;
use fred::types::{Key, Value};
use futures::future::try_join_all;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::timeout;

const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long `BLPOP` waits.
const BLOCK_SECONDS: i64 = 3;
/// The most messages that the member collects behind the first.
const BACKLOG_PER_CALL: i64 = 64;

impl RedisStore {
    fn first_lane(&self) -> Result<&Lane, StoreError> {
        self.shards.lanes.first().ok_or(StoreError::Unavailable)
    }

    async fn get(&self, key: Key) -> Result<Bytes, StoreError> {
        let live = self.first_lane()?.live()?;
        let value: Option<Bytes> =
            within(CALL_TIMEOUT, send_command(&live.client, "GET", vec![name(key)])).await?;
        Ok(value.unwrap_or_default())
    }

    async fn publish_on(
        &self,
        (index, lane): (usize, &Lane),
        session: Session,
        publication: Option<&Publication>,
    ) -> Result<(), StoreError> {
        let live = lane.live()?;
        let clock = (lane.time_range()?, lane.shard.clock_checkpoint().ok_or(StoreError::Unavailable)?);
        if live.attached.session != session || live.attached.is_over() {
            return Err(StoreError::Fenced);
        }
        let lasts = publication
            .filter(|_| self.shards.state.may_have_two_primaries())
            .map_or(Micros::MAX, |p| p.lasts);
        let prefix = (index == 0).then_some(&lane.shard.prefix);
        let call = live.attached.keys.publish(prefix, clock, publication, lasts);
        let published = async { AnswerReader::open(run(&live.client, &SCRIPTS.publish, call).await?) };
        within(CALL_TIMEOUT, published).await.map(drop)
    }

    /// See [`RegionStore::consent`](crate::RegionStore::consent).
    #[must_use]
    pub fn consent(&self) -> &Consent {
        &self.shards.state.sharing.consent
    }
}

impl ReplicaLink for RedisStore {
    fn shared_clock(&self) -> Option<SharedClock> {
        let (low, high) = self.shards.lanes.first()?.shard.offset()?;
        let ahead_of_store = match self.shards.lanes.len() {
            1 => Default::default(),
            _ => self.shards.state.clock_offset().map(|offset| (low - offset, high - offset))?,
        };
        Some(SharedClock { ahead_of_daemon: (low, high), ahead_of_store })
    }

    fn expect(&self, company: Company) {
        self.shards.state.sharing.expect(company);
    }

    async fn read_board(&self) -> Result<Board, StoreError> {
        let lane = self.first_lane()?;
        let live = lane.live()?;
        let call = live.attached.keys.board(&lane.shard.prefix, lane.time_range()?);
        within(CALL_TIMEOUT, async { decode_board(run(&live.client, &SCRIPTS.board, call).await?) }).await
    }

    async fn read_edition(&self) -> Result<Bytes, StoreError> {
        self.get(self.first_lane()?.shard.prefix.edition()).await
    }

    async fn publish(&self, session: Session, publication: Option<Publication>) -> Result<(), StoreError> {
        let mut others = Vec::new();
        for lane in self.shards.lanes.iter().enumerate().skip(1) {
            others.push(self.publish_on(lane, session, publication.as_ref()));
        }
        // Every shard admits a new edition before a replica can read it.
        try_join_all(others).await?;
        self.publish_on((0, self.first_lane()?), session, publication.as_ref()).await
    }

    async fn write_book(&self, session: Session, part: BookPart, content: Bytes) -> Result<(), StoreError> {
        let lane = self.first_lane()?;
        let live = lane.live()?;
        let call = live.attached.keys.write_book(lane.time_range()?, lane.shard.prefix.book(part), content);
        if live.attached.session != session || live.attached.is_over() {
            return Err(StoreError::Fenced);
        }
        let written = async { AnswerReader::open(run(&live.client, &SCRIPTS.book, call).await?) };
        within(CALL_TIMEOUT, written).await.map(drop)
    }

    async fn read_book(&self, part: BookPart) -> Result<Bytes, StoreError> {
        self.get(self.first_lane()?.shard.prefix.book(part)).await
    }

    async fn write_opened(&self, bucket: BucketId, opened: Bytes, ttl: Micros) -> Result<(), StoreError> {
        let live = self.first_lane()?.live()?;
        let ttl_ms = Value::from((ttl.0 / 1_000).max(1));
        let arguments = vec![name(live.attached.keys.opened(&bucket)), ttl_ms, Value::Bytes(opened)];
        within(CALL_TIMEOUT, send_command(&live.client, "PSETEX", arguments)).await
    }

    async fn read_opened(&self, bucket: BucketId) -> Result<Bytes, StoreError> {
        let lane = self.first_lane()?;
        // This is on the decision path.
        if lane.cell.overdue.load(Ordering::Relaxed) {
            return Err(StoreError::Unavailable);
        }
        let key = lane.live()?.attached.keys.opened(&bucket);
        timeout(lane.shard.timeout, self.get(key)).await.unwrap_or(Err(StoreError::Unknown))
    }

    async fn send(&self, to: Mailbox, message: Bytes) -> Result<(), StoreError> {
        let live = self.first_lane()?.live()?;
        let call = ScriptCall { keys: vec![live.attached.keys.mailbox(to)], args: vec![message] };
        within(CALL_TIMEOUT, run(&live.client, &SCRIPTS.send, call)).await.map(drop)
    }

    async fn sign_roll(&self, replica: u64, at: Option<Micros>) -> Result<(), StoreError> {
        let live = self.first_lane()?.live()?;
        let (roll, replica) = (live.attached.keys.roll(), Bytes::from(replica.to_string()));
        let Some(at) = at else {
            let removed = send_command(&live.client, "ZREM", vec![name(roll), Value::Bytes(replica)]);
            return within::<i64>(CALL_TIMEOUT, removed).await.map(drop);
        };
        let call = ScriptCall { keys: vec![roll], args: vec![replica, at.0.to_string().into()] };
        within(CALL_TIMEOUT, run(&live.client, &SCRIPTS.sign, call)).await.map(drop)
    }

    async fn absent_since(&self, time: Micros) -> Result<Vec<u64>, StoreError> {
        let live = self.first_lane()?.live()?;
        let range = ["-inf".into(), time.0.into(), "LIMIT".into(), 0.into(), ABSENT_MAX.to_string().into()];
        let arguments = [name(live.attached.keys.roll())].into_iter().chain(range).collect();
        let ids: Vec<String> =
            within(CALL_TIMEOUT, send_command(&live.client, "ZRANGEBYSCORE", arguments)).await?;
        Ok(ids.iter().filter_map(|id| id.parse().ok()).collect())
    }

    async fn receive(&self, mailbox: Mailbox) -> Result<Vec<Bytes>, StoreError> {
        let shard = &self.first_lane()?.shard;
        let mut sessions = shard.attached.subscribe();
        let attached = sessions.borrow_and_update().clone().ok_or(StoreError::Unavailable)?;
        let mut idle = self.shards.state.sharing.mail.lock().await;
        // The connection is put back only after a whole answer, so an error or a cancellation closes it.
        let connection = match idle.take().filter(|(_, session)| Arc::ptr_eq(session, &attached)) {
            Some((connection, _)) => connection,
            None => tokio::select! {
                connection = within(ABANDON_AFTER, shard.deployment.connect(&attached.address)) => connection?,
                _ = sessions.changed() => return Ok(Vec::new()),
            },
        };
        let popped =
            pop(&connection.client, name(attached.keys.mailbox(mailbox)), mailbox == Mailbox::Member);
        let messages = tokio::select! {
            messages = within(ABANDON_AFTER, popped) => messages?,
            _ = sessions.changed() => return Ok(Vec::new()),
        };
        *idle = Some((connection, attached));
        Ok(messages)
    }
}

async fn pop(client: &Client, list: Value, with_backlog: bool) -> Result<Vec<Bytes>, CallError> {
    let first: Option<(Bytes, Bytes)> =
        send_command(client, "BLPOP", vec![list.clone(), BLOCK_SECONDS.into()]).await?;
    let mut messages: Vec<Bytes> = first.into_iter().map(|(_, message)| message).collect();
    if with_backlog && !messages.is_empty() {
        let backlog: Value = send_command(client, "LPOP", vec![list, BACKLOG_PER_CALL.into()]).await?;
        if let Value::Array(backlog) = backlog {
            messages.extend(backlog.into_iter().filter_map(Value::into_bytes));
        }
    }
    Ok(messages)
}

fn name(key: Key) -> Value {
    Value::Bytes(key.into_bytes())
}

/// Failures are left to the heartbeat to detect, except for missing rights.
async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, CallError>>,
) -> Result<T, StoreError> {
    timeout(limit, call).await.map_err(|_| StoreError::Unknown)?.map_err(|error| {
        match &error {
            // Inside a script, Redis reports a missing right as `ERR`.
            CallError::Refused(why) if why.starts_with("NOPERM") || why.starts_with("ERR") => {
                quorate_logging::warn!(
                    why,
                    "Redis refuses a command that replicas need; give its user +rpush +ltrim +lpop +blpop"
                )
            }
            _ => quorate_logging::debug!(fault = %error, "a call between member and replica failed"),
        }
        // A refusal would make a replica unready, although the other slots keep deciding.
        if error.is_migration() { StoreError::Unknown } else { error.to_store_error() }
    })
}
