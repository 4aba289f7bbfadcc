//! Sends heartbeats to one shard of Redis. They check that the daemon still owns the data, that no write is
//! lost, that the clock has not stepped, and that the server is the same.
//!
//! A *shard* is a single Redis server, or one of the hash slots that hold the buckets in a Redis Cluster. The
//! *meta key* records which daemon owns the buckets. The *member* is the region's main daemon, which votes in
//! Raft. A *replica* is a further daemon that uses the same Redis.

use super::attach::clock_stepped;
use super::clock::{ClockReading, TOLERANCE};
use super::connection::{Connection, ask, info};
use super::error::CallError;
use super::scripts::SCRIPTS;
use super::state::{LiveConnection, RedisState, ShardState, lock};
use super::timeouts::{ABANDON_AFTER, BACKGROUND_TIMEOUT, META_TTL};
use super::wire::{DatasetMark, HeartbeatAnswer, decode_heartbeat};
use super::writers::{write, write_with_effect};
use super::{follow, handover, migration};
use crate::resend::{Effect, REPLICA_REMOVED_AFTER, WaitingReplicas};
use fred::types::Value;
use quorate_clock as clock;
use quorate_quota::amount::Micros;
use quorate_telemetry::metrics::StoreCall;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

/// The heartbeat interval of every daemon but a replica.
const INTERVAL: Duration = Duration::from_millis(200);
/// The heartbeat interval of a replica. It is longer, since one Redis may serve hundreds.
const REPLICA_INTERVAL: Duration = Duration::from_secs(1);
/// One heartbeat in this many writes the meta key, which shows that the daemon is alive.
const HEARTBEATS_PER_WRITE: u32 = 5;
/// The task rereads `INFO` once in this many heartbeats. If the server may evict keys, it does so with every
/// heartbeat.
const HEARTBEATS_PER_INFO: u32 = 50;
const REPLICA_HEARTBEATS_PER_INFO: u32 = 10;
/// A server that is silent for this long is reported down. After [`ABANDON_AFTER`] its connection is dropped.
const REPORT_DOWN_AFTER: Duration = Duration::from_secs(1);

/// Sends heartbeats until the connection, the server or the data can no longer be used. Returns the cause.
pub(super) async fn watch(
    state: &RedisState,
    shard: &ShardState,
    connection: &mut Connection,
    live: &LiveConnection,
) -> CallError {
    let is_replica = state.sharing.is_replica;
    let mut ticks = interval(if is_replica { REPLICA_INTERVAL } else { INTERVAL });
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut heart = Heartbeats::new(state, shard, live);
    // Where `INFO` hides failovers, only a missing write reveals one.
    let per_write = if connection.info.hides_failovers() { 1 } else { HEARTBEATS_PER_WRITE };
    let mut count = 0_u32;
    loop {
        // Only a write reveals that the server is no longer the primary.
        let writes = tokio::select! {
            () = connection.lost() => return CallError::Unknown("the connection was closed".to_owned()),
            () = live.broken.notified() => return CallError::Unknown("a call on it failed".to_owned()),
            _ = ticks.tick() => count.is_multiple_of(if heart.is_refused { 2 } else { per_write }),
            () = shard.check_now.notified() => true,
        };
        if let Err(error) = await_answer(state, shard, heart.beat(writes || is_replica)).await {
            return error;
        }
        count = count.wrapping_add(1);
        let per_info = match (is_replica, shard.health().evicts.is_some()) {
            (_, true) => 1,
            (true, false) => REPLICA_HEARTBEATS_PER_INFO,
            (false, false) => HEARTBEATS_PER_INFO,
        };
        if count.is_multiple_of(per_info) {
            match await_answer(state, shard, info(&live.client)).await {
                Ok(now) if shard.check_evictions(&now) => {
                    return state.declare_lost("Redis has evicted keys");
                }
                Ok(now) if now.unusable.is_none() && now.continues(&connection.info) => {
                    shard.health().evicts = now.evicts;
                    state.sharing.saw_replication.fetch_or(now.is_replicated, Ordering::SeqCst);
                }
                Ok(_) => return CallError::NotPrimary("its role or its replication has changed".to_owned()),
                Err(error) => return error,
            }
        }
    }
}

/// Sends a single heartbeat of the member, which also writes the meta key.
pub(super) async fn once(
    state: &RedisState,
    shard: &ShardState,
    live: &LiveConnection,
) -> Result<(), CallError> {
    await_answer(state, shard, Heartbeats::new(state, shard, live).beat(true)).await
}

/// Waits for an answer. A slow server is first reported as down, which speeds up the search for a new
/// primary, and is then given up.
async fn await_answer<T>(
    state: &RedisState,
    shard: &ShardState,
    exchange: impl Future<Output = Result<T, CallError>>,
) -> Result<T, CallError> {
    tokio::pin!(exchange);
    if let Ok(answer) = timeout(REPORT_DOWN_AFTER, &mut exchange).await {
        return answer;
    }
    shard.set_down(Some(format!("Redis has not answered for {REPORT_DOWN_AFTER:?}")));
    state.primary.set_in_doubt(true);
    let answer = timeout(ABANDON_AFTER.saturating_sub(REPORT_DOWN_AFTER), &mut exchange).await;
    state.primary.set_in_doubt(!matches!(answer, Ok(Ok(_))));
    answer.unwrap_or_else(|_| Err(CallError::no_answer(ABANDON_AFTER)))
}

/// The heartbeats of one connection.
struct Heartbeats<'a> {
    state: &'a RedisState,
    shard: &'a ShardState,
    live: &'a LiveConnection,
    /// Redis has refused the last heartbeat that tried to write.
    is_refused: bool,
    /// The time since which Redis has been up without a break, so that replicas could send heartbeats.
    writable_since: Micros,
}

impl<'a> Heartbeats<'a> {
    fn new(state: &'a RedisState, shard: &'a ShardState, live: &'a LiveConnection) -> Self {
        Self { state, shard, live, is_refused: false, writable_since: clock::now() }
    }

    /// Sends one heartbeat and acts on its answer. Fails only if the connection is of no more use.
    async fn beat(&mut self, writes: bool) -> Result<(), CallError> {
        let (state, shard) = (self.state, self.shard);
        let (sent, was_moving) = (clock::now(), shard.migration().is_some());
        if shard.is_down() {
            self.writable_since = sent;
        }
        let (began, outcome) = (Instant::now(), self.send(writes).await);
        let received = clock::now();
        if let Some(metrics) = shard.metrics.get() {
            metrics.called(StoreCall::Heartbeat, (received - sent).to_duration());
        }
        let answer = match outcome {
            Ok(answer) => answer,
            // Redis is full, for example, or the slot is migrating. The session stays valid.
            Err(error @ CallError::Refused(_)) => {
                shard.note_migration(&error, &self.live.attached);
                shard.set_down(Some(error.to_string()));
                self.is_refused = true;
                self.find_target().await;
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        if was_moving && !state.is_standalone() {
            return Err(state.declare_lost(migration::MIGRATION_BROKEN_OFF));
        }
        if writes {
            *lock(&state.sharing.heartbeat_stored_at) = Some(began);
        }
        self.live.attached.note_dataset_full(answer.full);
        state.observe_rtt((received - sent).to_duration());
        follow_clock(shard, (sent, received, answer.time))?;
        // Just after Redis has been frozen, replicas look silent until their next heartbeat.
        if !shard.is_down() {
            self.update_membership(answer.listed, answer.time).await?;
        }
        // A server that refuses writes may still serve reads, so only a write proves its recovery.
        if writes || !self.is_refused {
            self.is_refused = false;
            shard.set_down(None);
        }
        Ok(())
    }

    async fn send(&self, writes: bool) -> Result<HeartbeatAnswer, CallError> {
        let (live, attached) = (self.live, &self.live.attached);
        if self.state.sharing.is_replica {
            return follow::send_heartbeat(live).await;
        }
        let may_remove = clock::now() >= self.writable_since + REPLICA_REMOVED_AFTER;
        let silence = if may_remove { REPLICA_REMOVED_AFTER } else { Micros::ZERO };
        if writes {
            let call = attached.keys.heartbeat(
                META_TTL,
                silence,
                DatasetMark::Unchanged,
                self.shard.clock_checkpoint(),
            );
            return write(live, &SCRIPTS.heartbeat, call, |answer| Ok((decode_heartbeat(answer)?, None)))
                .await;
        }
        let mut call = attached.keys.heartbeat(Micros::ZERO, silence, DatasetMark::Unchanged, None);
        if let Some(writers) = &attached.writers {
            call = call.numbered(&writers.key, None, &writers.expected());
        }
        super::scripts::run(&live.client, &SCRIPTS.heartbeat, call).await.and_then(decode_heartbeat)
    }

    /// Finds out to which server the shard's slot is migrating, by reading a key that never exists. Redis
    /// names the target only when it has none of a command's keys.
    async fn find_target(&self) {
        if self.shard.migration().as_ref().is_some_and(|migration| !migration.knows_target()) {
            let absent = vec![Value::Bytes(self.live.attached.keys.absent().into_bytes())];
            if let Err(error) = ask::<Value>(&self.live.client, "GET", absent).await {
                self.shard.note_migration(&error, &self.live.attached);
            }
        }
    }

    /// Lets the replicas that have asked for it write, and removes those that are silent or have stopped.
    /// `now` is the store's time.
    async fn update_membership(&self, mut listed: WaitingReplicas, now: Micros) -> Result<(), CallError> {
        let Some(writers) = &self.live.attached.writers else { return Ok(()) };
        if listed.requests_recovery {
            return Err(CallError::LacksCalls);
        }
        handover::collect(self.live, writers, &mut listed.leaving, now).await;
        let change = writers.journal().update_membership(listed, now);
        let Some((change, range)) = change.zip(self.shard.call_range(clock::now(), BACKGROUND_TIMEOUT))
        else {
            return Ok(());
        };
        let call = self.live.attached.keys.admit(range, &change);
        match write_with_effect(self.live, &SCRIPTS.admit, call, Effect::Admits(change.admit)).await {
            Ok(()) => writers.journal().confirm_membership(),
            Err(error) if error.ends_connection() => return Err(error),
            Err(error) => {
                quorate_logging::debug!(fault = %error, "the replicas' membership cannot be updated")
            }
        }
        Ok(())
    }
}

/// Narrows the bounds on the offset of Redis' clock with one reading of it. A clock step that is too large to
/// tolerate counts as data loss.
fn follow_clock(
    shard: &ShardState,
    (sent, received, time): (Micros, Micros, Micros),
) -> Result<(), CallError> {
    let mut clock = shard.clock();
    let Some(clock) = clock.as_mut() else { return Ok(()) };
    let lag = clock.lag();
    if let ClockReading::Step(by) = clock.observe(sent, received, time) {
        shard.lost.store(true, Ordering::SeqCst);
        return Err(clock_stepped(by));
    }
    if clock.lag() > lag + TOLERANCE {
        quorate_logging::info!(
            ms = clock.lag().0 / 1_000,
            "Redis' clock has stepped back; its data stays in use"
        );
    }
    Ok(())
}
