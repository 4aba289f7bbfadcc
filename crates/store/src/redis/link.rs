//! [`ReplicaLink`] on Redis: how a region's main daemon (its *member*) and its further daemons (*replicas*)
//! communicate.
//!
//! The *gate* says which *editions* (versions of the policies) replicas may use, and is stored on every
//! shard. Editions, *bulletins* (frequent news) and mailboxes are on the first shard that is up, so replicas
//! keep getting leases while another is down. All else is on the first shard.

use super::connection::send_command;
use super::error::CallError;
use super::handle::RedisStore;
use super::lane::Lane;
use super::scripts::{SCRIPTS, ScriptCall, run};
use super::timeouts::{ABANDON_AFTER, META_TTL};
use super::wire::{KeyPrefix, SessionKeys, decode_publication, decode_time};
use super::writers::write_resendable;
use crate::Consent;
use crate::link::{
    ABSENT_REPLICAS_MAX, CustomersPart, LastPublication, Mailbox, OtherDaemons, Publication,
    REPLICA_STOPPED_CLEANLY, ReplicaLink, SharedClock,
};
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
use tokio::time::{sleep, timeout};

const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long `BLPOP` waits.
const BLOCK_SECONDS: i64 = 3;
/// How often a daemon that waits for messages checks whether the mailboxes have moved to another shard.
const MOVE_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The most further messages that the member pops after `BLPOP` has returned one.
const BACKLOG_PER_CALL: i64 = 64;

impl RedisStore {
    pub(super) fn first_lane(&self) -> Result<&Lane, StoreError> {
        self.shards.lanes.first().ok_or(StoreError::Unavailable)
    }

    /// The index of the shard that holds the editions, bulletins and mailboxes, and the connection to it.
    fn publication_lane(&self) -> Result<(usize, &Lane), StoreError> {
        self.shards.present().next().ok_or(StoreError::Unavailable)
    }

    /// Reads a key of the first shard.
    pub(super) async fn get(&self, key: Key) -> Result<Bytes, StoreError> {
        get_on(self.first_lane()?, key).await
    }

    /// Stores a value on the first shard, for other daemons. If `session` is given, it must be current.
    pub(super) async fn write_value(
        &self,
        session: Option<Session>,
        key: impl FnOnce(&SessionKeys, &KeyPrefix) -> Key,
        content: Bytes,
        ttl: Micros,
    ) -> Result<(), StoreError> {
        let lane = self.first_lane()?;
        let live = lane.live()?;
        if session.is_some_and(|session| session != live.attached.session) {
            return Err(StoreError::Fenced);
        }
        let keys = &live.attached.keys;
        let call = keys.write_value(lane.time_range()?, key(keys, &lane.shard.prefix), content, ttl);
        within(CALL_TIMEOUT, write_resendable(&live, &SCRIPTS.set_value, call, decode_time)).await.map(drop)
    }

    async fn publish_on(
        &self,
        (lane, is_link): (&Lane, bool),
        session: Session,
        publication: Option<&Publication>,
    ) -> Result<(), StoreError> {
        let live = lane.live()?;
        let clock = (lane.time_range()?, lane.shard.clock_checkpoint().ok_or(StoreError::Unavailable)?);
        if live.attached.session != session {
            return Err(StoreError::Fenced);
        }
        let lasts = publication
            .filter(|_| self.shards.state.may_have_two_primaries())
            .map_or(Micros::MAX, |p| p.lasts);
        let call = live.attached.keys.publish((&lane.shard.prefix, is_link), clock, publication, lasts);
        within(CALL_TIMEOUT, write_resendable(&live, &SCRIPTS.publish, call, decode_time)).await.map(drop)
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

    fn expect_daemons(&self, other_daemons: OtherDaemons) {
        self.shards.state.sharing.expect_daemons(other_daemons);
    }

    async fn read_publication(&self) -> Result<LastPublication, StoreError> {
        let (index, lane) = self.publication_lane()?;
        let live = lane.live()?;
        let call = live.attached.keys.read_publication(&lane.shard.prefix, lane.time_range()?);
        let read = async { decode_publication(run(&live.client, &SCRIPTS.read_publication, call).await?) };
        let mut publication = within(CALL_TIMEOUT, read).await?;
        if let Some(gate) = publication.gate.as_mut().filter(|_| index > 0) {
            // Convert the gate's times from this shard's clock to the shared one.
            let offsets = self.first_lane()?.shard.offset().zip(lane.shard.offset());
            let shift = offsets.map(|(shared, own)| shared.0 - own.0).ok_or(StoreError::Unavailable)?;
            (gate.published_at, gate.until) = (gate.published_at + shift, gate.until + shift);
        }
        Ok(publication)
    }

    async fn read_edition(&self) -> Result<Bytes, StoreError> {
        let (_, lane) = self.publication_lane()?;
        get_on(lane, lane.shard.prefix.edition()).await
    }

    async fn publish(&self, session: Session, publication: Option<Publication>) -> Result<bool, StoreError> {
        let mut present = self.shards.present();
        let (index, link) = present.next().ok_or(StoreError::Unavailable)?;
        let has_moved = self.shards.state.sharing.publication_shard.swap(index, Ordering::SeqCst) != index;
        if has_moved && publication.as_ref().is_some_and(|publication| publication.edition.is_none()) {
            // The next attempt brings the edition, which this shard lacks.
            return Err(StoreError::Unavailable);
        }
        let mut others = Vec::new();
        for (_, lane) in present {
            others.push(self.publish_on((lane, false), session, publication.as_ref()));
        }
        // The other shards' gates admit a new edition first, before any replica can read it.
        let reached = 1 + try_join_all(others).await?.len();
        self.publish_on((link, true), session, publication.as_ref()).await?;
        Ok(reached == self.shards.lanes.len())
    }

    async fn write_customers_part(
        &self,
        session: Session,
        part: CustomersPart,
        content: Bytes,
    ) -> Result<(), StoreError> {
        self.write_value(Some(session), |_, prefix| prefix.customers_part(part), content, META_TTL).await
    }

    async fn read_customers_part(&self, part: CustomersPart) -> Result<Bytes, StoreError> {
        self.get(self.first_lane()?.shard.prefix.customers_part(part)).await
    }

    async fn write_opened_account(
        &self,
        bucket: BucketId,
        opened: Bytes,
        ttl: Micros,
    ) -> Result<(), StoreError> {
        self.write_value(None, |keys, _| keys.opened(&bucket), opened, ttl).await
    }

    async fn read_opened_account(&self, bucket: BucketId) -> Result<Bytes, StoreError> {
        let lane = self.first_lane()?;
        // This is on the decision path.
        if lane.cell.overdue.load(Ordering::Relaxed) {
            return Err(StoreError::Unavailable);
        }
        let key = lane.live()?.attached.keys.opened(&bucket);
        timeout(lane.shard.timeout, self.get(key)).await.unwrap_or(Err(StoreError::Unknown))
    }

    async fn send(&self, to: Mailbox, message: Bytes) -> Result<(), StoreError> {
        let live = self.publication_lane()?.1.live()?;
        let call = ScriptCall { keys: vec![live.attached.keys.mailbox(to)], args: vec![message] };
        within(CALL_TIMEOUT, run(&live.client, &SCRIPTS.send, call)).await.map(drop)
    }

    async fn update_unbilled_list(&self, replica: u64, at: Option<Micros>) -> Result<(), StoreError> {
        let lane = self.first_lane()?;
        let live = lane.live()?;
        let (unbilled, replica) = (live.attached.keys.unbilled(), replica.to_string());
        let Some(at) = at.filter(|at| *at != REPLICA_STOPPED_CLEANLY) else {
            let mut call =
                live.attached.keys.call_on_keys(lane.time_range()?, vec![unbilled], replica.into());
            call.args.extend(at.map(|at| at.0.to_string().into()));
            let removed = write_resendable(&live, &SCRIPTS.unbilled_remove, call, decode_time);
            return within(CALL_TIMEOUT, removed).await.map(drop);
        };
        let call = ScriptCall { keys: vec![unbilled], args: vec![replica.into(), at.0.to_string().into()] };
        within(CALL_TIMEOUT, run(&live.client, &SCRIPTS.unbilled_update, call)).await.map(drop)
    }

    async fn absent_since(&self, time: Micros) -> Result<Vec<(u64, Micros)>, StoreError> {
        let live = self.first_lane()?.live()?;
        let mut arguments = vec![name(live.attached.keys.unbilled()), "-inf".into(), time.0.into()];
        arguments.extend(["WITHSCORES", "LIMIT", "0", &ABSENT_REPLICAS_MAX.to_string()].map(Value::from));
        let listed: Vec<String> =
            within(CALL_TIMEOUT, send_command(&live.client, "ZRANGEBYSCORE", arguments)).await?;
        #[expect(clippy::cast_possible_truncation, reason = "the scores are integers below 2^53")]
        let read = |[id, at]: &[String; 2]| Some((id.parse().ok()?, Micros(at.parse::<f64>().ok()? as i64)));
        Ok(listed.as_chunks().0.iter().filter_map(read).collect())
    }

    async fn receive(&self, mailbox: Mailbox) -> Result<Vec<Bytes>, StoreError> {
        let (index, Lane { shard, .. }) = self.publication_lane()?;
        let mut sessions = shard.attached.subscribe();
        let attached = sessions.borrow_and_update().clone().filter(|attached| !attached.is_over());
        let attached = attached.ok_or(StoreError::Unavailable)?;
        let mut idle = self.shards.state.sharing.mailbox_connection.lock().await;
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
        let moved = async {
            while self.publication_lane().is_ok_and(|(now, _)| now == index) {
                sleep(MOVE_CHECK_INTERVAL).await;
            }
        };
        let messages = tokio::select! {
            messages = within(ABANDON_AFTER, popped) => messages?,
            () = moved => return Ok(Vec::new()),
            _ = sessions.changed() => return Ok(Vec::new()),
        };
        *idle = Some((connection, attached));
        Ok(messages)
    }
}

async fn get_on(lane: &Lane, key: Key) -> Result<Bytes, StoreError> {
    let live = lane.live()?;
    let value: Option<Bytes> =
        within(CALL_TIMEOUT, send_command(&live.client, "GET", vec![name(key)])).await?;
    Ok(value.unwrap_or_default())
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

/// Awaits a call for at most `limit`. Warns only of missing rights: the heartbeat detects other failures.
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
