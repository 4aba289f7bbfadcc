//! A replica's counterpart of `attach`: it follows the member's dataset, and opens no session.
//!
//! Only the member may declare data lost. A replica that doubts the data or the clock waits until the member
//! vouches for them with a new publication, or replaces them.

use super::attach::{AttachedShard, inspect};
use super::checkpoint::{ClockCheckpoint, MachineClocks};
use super::clock::{ClockBounds, ClockReading};
use super::connection::{Address, Connection};
use super::error::CallError;
use super::scripts::{SCRIPTS, ScriptCall, run};
use super::state::{RedisState, ShardSession, ShardState};
use super::timeouts::ABANDON_AFTER;
use super::wire::{Meta, SessionKeys, decode_meta};
use crate::Session;
use futures::future::try_join_all;
use quorate_clock as clock;
use quorate_quota::amount::Micros;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How often, and how many times, a replica looks for a new publication.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const POLLS_MAX: usize = 25;

/// Connects to every shard. `followed` is the dataset of the last call.
pub(super) async fn follow(
    state: &RedisState,
    addresses: Vec<Address>,
    followed: &mut Option<u64>,
) -> Result<Vec<AttachedShard>, CallError> {
    let connections = try_join_all(addresses.iter().map(|address| state.deployment.connect(address))).await?;
    if let Some(why) = connections.iter().find_map(|connection| connection.info.unusable.clone()) {
        return Err(CallError::NotPrimary(why));
    }
    inspect(state, &connections, &addresses).await?;
    let shards = state.shards.iter().zip(&connections);
    let known = *followed;
    let verified = try_join_all(shards.map(|(shard, connection)| verify(shard, connection, known))).await?;
    let dataset_id = verified.first().map_or(0, |(meta, _)| meta.dataset_id);
    if verified.iter().any(|(meta, _)| meta.dataset_id != dataset_id) {
        return Err(CallError::AwaitsMember("it has not claimed all shards yet"));
    }
    *followed = Some(dataset_id);
    state.lost.store(false, Ordering::SeqCst);
    // The member's restarts do not concern a replica, so its session lasts as long as the data.
    let session = Session { nonce: dataset_id, kept: true, dataset_id };
    let shards = state.shards.iter().zip(connections).zip(addresses.into_iter().zip(verified));
    let attached = shards.map(|((shard, connection), (address, (meta, clock)))| {
        let same = |current: &Arc<ShardSession>| current.session == session && current.address == address;
        let current = shard.attached.borrow().clone().filter(same);
        if current.is_none() {
            shard.end_session();
        }
        *shard.clock() = Some(clock);
        let attached = current.unwrap_or_else(|| {
            let keys =
                SessionKeys::of_replica(&shard.prefix, dataset_id).placed(&shard.prefix, meta.placement);
            let server = (connection.info.run_id.clone(), address.clone());
            let clock_offset = shard.offset().map_or(Micros::ZERO, |(low, _)| low);
            Arc::new(ShardSession::new(session, keys, server, (meta.dataset_origin, clock_offset)))
        });
        (connection, attached)
    });
    Ok(attached.collect())
}

/// Reads a shard's meta key and clock, once both can be trusted.
async fn verify(
    shard: &ShardState,
    connection: &Connection,
    followed: Option<u64>,
) -> Result<(Meta, ClockBounds), CallError> {
    let (first, sent, received) = read(shard, connection).await?;
    if first.gate.is_none() {
        // Nothing can be spent before the next publication.
        let clock = ClockBounds::new(sent, received, first.time);
        return Ok((first, clock));
    }
    let known = shard.clock().filter(|_| followed == Some(first.dataset_id));
    let clock = match known {
        Some(_) if shard.lost.load(Ordering::SeqCst) => None,
        Some(mut clock) => {
            (clock.observe(sent, received, first.time) == ClockReading::Consistent).then_some(clock)
        }
        None => {
            ClockCheckpoint::resume(first.checkpoint, MachineClocks::read(), (sent, received, first.time))
                .ok()
        }
    };
    if let Some(clock) = clock.filter(|_| !connection.info.hides_failovers()) {
        return Ok((first, clock));
    }
    for _ in 0..POLLS_MAX {
        sleep(POLL_INTERVAL).await;
        let (meta, sent, received) = read(shard, connection).await?;
        if meta.gate != first.gate {
            // After a step back, the member's store time is ahead of Redis' clock.
            let time = meta.gate.map_or(meta.time, |gate| gate.published_at.max(meta.time));
            let clock = ClockBounds::new(sent, received, time);
            return Ok((meta, clock));
        }
    }
    Err(CallError::AwaitsMember("only it can tell whether Redis' clock has stepped or its data is old"))
}

/// Also returns when the call was sent and answered.
async fn read(shard: &ShardState, connection: &Connection) -> Result<(Meta, Micros, Micros), CallError> {
    let call = ScriptCall { keys: shard.prefix.metas(), args: Vec::new() };
    let sent = clock::now();
    let answer = timeout(ABANDON_AFTER, run(&connection.client, &SCRIPTS.follow, call)).await;
    let received = clock::now();
    let meta = match decode_meta(answer.map_err(|_| CallError::no_answer(ABANDON_AFTER))??) {
        Err(CallError::Fenced) => Err(CallError::AwaitsMember(
            "it has not attached to this Redis; start it with the same region, cluster.name and store.redis",
        )),
        other => other,
    }?;
    let info = &connection.info;
    if meta.run_id != info.run_id || meta.replication != info.replication && !info.replication_may_change {
        return Err(CallError::AwaitsMember("Redis has restarted or failed over since it last attached"));
    }
    Ok((meta, sent, received))
}
