//! Attaches a replica to Redis. It uses the data that the region's member owns, and opens no session of its
//! own.
//!
//! The *member* is the region's main daemon, which votes in Raft. A *replica* is a further daemon that uses
//! the same Redis. The *meta key* records which daemon owns the buckets. The *membership* is the set of
//! replicas that may write. In a *recovery*, the member collects and resends the calls that a server has
//! lost.
//!
//! Only the member may declare data lost, or move it to another server. If the replica doubts the data or the
//! clock, it waits until the member replaces them, or vouches for them with its next *publication* (its
//! regular write for replicas).
//!
//! The member normally puts a replica in the membership. Where no second primary is possible, a replica puts
//! itself there once the member has been silent for 3 s.

use super::attach::{AttachedShard, inspect};
use super::checkpoint::{ClockCheckpoint, MachineClocks};
use super::clock::{ClockBounds, ClockReading};
use super::connection::{Address, Connection};
use super::error::CallError;
use super::resending::ResendEncoder;
use super::scripts::{SCRIPTS, ScriptCall, run, run_in_time};
use super::state::{LiveConnection, RedisState, ShardSession, ShardState};
use super::wire::{
    HeartbeatAnswer, MembershipStep, MetaKey, SessionKeys, decode_membership_answer, decode_meta,
};
use super::writers::Writers;
use crate::Session;
use crate::resend::{MembershipAnswer, MembershipStatus, Rejoin, RejoinStep, SEQUENCE_TTL, WaitingReplicas};
use fred::clients::Client;
use futures::future::try_join_all;
use quorate_clock as clock;
use quorate_quota::amount::Micros;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How often a replica that waits for its member checks Redis.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a replica waits for its member on one connection.
const POLL_MAX: Duration = Duration::from_millis(2_500);

/// A shard's meta key, and when the call that read it was sent and answered.
type MetaReading = (MetaKey, Micros, Micros);

/// Connects to every shard, and on each waits until this replica may use the member's data.
pub(super) async fn follow(
    state: &RedisState,
    addresses: Vec<Address>,
) -> Result<Vec<AttachedShard>, CallError> {
    let connections = try_join_all(addresses.iter().map(|address| state.deployment.connect(address))).await?;
    if let Some(why) = connections.iter().find_map(|connection| connection.info.unusable.clone()) {
        return Err(CallError::NotPrimary(why));
    }
    inspect(state, &connections, &addresses).await?;
    let shards = state.shards.iter().zip(&connections).zip(&addresses);
    let joined = shards.map(|((shard, connection), address)| join(state, shard, connection, address));
    let joined = try_join_all(joined).await.map_err(|error| match error {
        CallError::Fenced => CallError::AwaitsMember(
            "it has not attached to this Redis; start it with the same region, cluster.name and store.redis",
        ),
        error => error,
    })?;
    if joined.iter().zip(joined.iter().skip(1)).any(|(a, b)| a.session != b.session) {
        return Err(CallError::AwaitsMember("it has not claimed all shards yet"));
    }
    state.lost.store(false, Ordering::SeqCst);
    Ok(connections.into_iter().zip(joined).collect())
}

async fn join(
    state: &RedisState,
    shard: &ShardState,
    connection: &Connection,
    address: &Address,
) -> Result<Arc<ShardSession>, CallError> {
    let (MetaKey { dataset_id, placement, dataset_origin, .. }, ..) = read(shard, connection).await?;
    let keys = SessionKeys::without_session(&shard.prefix, dataset_id).placed(&shard.prefix, placement);
    // The call numbers and remembered calls are reused across sessions, until Redis loses its data.
    let writers = shard.writers().filter(|writers| writers.dataset_id == dataset_id).unwrap_or_else(|| {
        *shard.clock() = None;
        shard.use_writers(Writers::new(state, &keys, None))
    });
    enrol(shard, connection, &keys, &writers).await?;
    // The member's restarts do not concern a replica, so its session lasts as long as the data.
    let session = Session { nonce: dataset_id, kept: true, dataset_id };
    let clock_offset = shard.offset().map_or(Micros::ZERO, |(low, _)| low);
    let server = (&connection.info, address);
    Ok(Arc::new(ShardSession::new(session, keys, server, (dataset_origin, clock_offset), Some(writers))))
}

/// After a reconnect, waits until the replica may go on writing on this connection.
pub(super) async fn rejoin(
    shard: &ShardState,
    connection: &Connection,
    attached: &ShardSession,
) -> Result<(), CallError> {
    enrol(shard, connection, &attached.keys, attached.writers.as_ref().ok_or(CallError::Fenced)?).await
}

/// Waits until the replica may write, and knows the offset of Redis' clock. Meanwhile takes part in a
/// recovery, if there is one.
async fn enrol(
    shard: &ShardState,
    connection: &Connection,
    keys: &SessionKeys,
    writers: &Writers,
) -> Result<(), CallError> {
    let (began, mut rejoin) = (Instant::now(), Rejoin::default());
    if writers.last_heartbeat_at().is_some_and(|at| clock::now() > at + SEQUENCE_TTL) {
        writers.journal().own_calls.require_no_calls();
    }
    loop {
        let reading @ (meta, ..) = &read(shard, connection).await?;
        if meta.dataset_id != keys.dataset_id {
            return Err(CallError::Fenced);
        }
        let is_recorded_server = meta.records_server(&connection.info);
        let mut why = "Redis has restarted or failed over since it last attached";
        if is_recorded_server || meta.is_in_recovery() {
            let enrolment = call(&connection.client, keys, writers, MembershipStep::Heartbeat).await?;
            let (term, now) = (enrolment.term, enrolment.time);
            let step = rejoin.next_step(&mut writers.journal(), is_recorded_server, enrolment);
            why = match step {
                RejoinStep::Serve => {
                    return set_clock(shard, connection, reading, rejoin.has_answered()).await;
                }
                RejoinStep::Deposit(numbers) => {
                    shard.leave();
                    deposit(connection, (keys, writers), &numbers, (term, now)).await?;
                    continue;
                }
                RejoinStep::Wait(why) => why,
            };
        }
        if began.elapsed() > POLL_MAX {
            return Err(CallError::AwaitsMember(why));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Leaves in Redis, for the member to resend, the calls that a server with these sequence `numbers` lacks.
/// Repeating this does no harm.
async fn deposit(
    connection: &Connection,
    (keys, writers): (&SessionKeys, &Writers),
    numbers: &[u64],
    (term, now): (u64, Micros),
) -> Result<(), CallError> {
    let calls = writers.journal().own_calls.lacking(numbers);
    for deposit in (ResendEncoder { keys, numbers: &writers.key, now }).deposits(writers.id, calls) {
        let call = keys.enrol((writers.id, term), &[], MembershipStep::Deposit(deposit));
        decode_membership_answer(run_in_time(&connection.client, &SCRIPTS.enrol, call).await?)?;
    }
    Ok(())
}

/// Sends a replica's heartbeat. Fails unless the replica is still admitted, and has missed no recovery.
pub(super) async fn send_heartbeat(live: &LiveConnection) -> Result<HeartbeatAnswer, CallError> {
    let writers = live.attached.writers.as_ref().ok_or(CallError::Fenced)?;
    let call = live.attached.keys.enrol(
        (writers.id, writers.term()),
        &writers.expected(),
        MembershipStep::Heartbeat,
    );
    match decode_membership_answer(run(&live.client, &SCRIPTS.enrol, call).await?)? {
        MembershipAnswer { time, full, term, status: MembershipStatus::Admitted }
            if term == writers.term() =>
        {
            writers.note_heartbeat();
            Ok(HeartbeatAnswer { time, full, written_at: time, listed: WaitingReplicas::default() })
        }
        _ => Err(CallError::ReplicaBlocked),
    }
}

/// Runs a step of `enrol.lua`, which first checks that the server has the replica's answered calls.
pub(super) async fn call(
    client: &Client,
    keys: &SessionKeys,
    writers: &Writers,
    step: MembershipStep,
) -> Result<MembershipAnswer, CallError> {
    let call = keys.enrol((writers.id, writers.term()), &writers.expected(), step);
    decode_membership_answer(run_in_time(client, &SCRIPTS.enrol, call).await?)
}

/// Sets the bounds on the offset of the shard's clock, once that clock can be trusted. `was_recovered` says
/// that the member has checked this server in a recovery.
async fn set_clock(
    shard: &ShardState,
    connection: &Connection,
    (first, sent, received): &MetaReading,
    was_recovered: bool,
) -> Result<(), CallError> {
    let (sent, received, known) = (*sent, *received, *shard.clock());
    let clock = match known {
        // Nothing can be spent before the next publication.
        _ if first.gate.is_none() => Some(ClockBounds::new(sent, received, first.time)),
        _ if connection.info.hides_failovers() && !was_recovered => None,
        Some(_) if shard.lost.load(Ordering::SeqCst) => None,
        Some(mut clock) => {
            let observe = if was_recovered { ClockBounds::observe_other } else { ClockBounds::observe };
            (observe(&mut clock, sent, received, first.time) == ClockReading::Consistent).then_some(clock)
        }
        None => {
            ClockCheckpoint::resume(first.checkpoint, MachineClocks::read(), (sent, received, first.time))
                .ok()
        }
    };
    let clock = match clock {
        Some(clock) => clock,
        None => await_publication(shard, connection, first, sent).await?,
    };
    *shard.clock() = Some(clock);
    Ok(())
}

/// Waits for the member's next publication, and derives the clock bounds from its time. `first` is the
/// current meta key, which was read after `read_after`.
async fn await_publication(
    shard: &ShardState,
    connection: &Connection,
    first: &MetaKey,
    mut read_after: Micros,
) -> Result<ClockBounds, CallError> {
    let began = Instant::now();
    while began.elapsed() < POLL_MAX {
        sleep(POLL_INTERVAL).await;
        let (meta, sent, received) = read(shard, connection).await?;
        if meta.gate != first.gate {
            // The member's store time may be ahead of Redis' clock, or behind it.
            let published_at = meta.gate.map_or(meta.time, |gate| gate.published_at);
            let time = meta.time.min(published_at + (received - read_after)).max(published_at);
            let mut clock = ClockBounds::new(sent, received, time);
            if clock.observe_other(sent, received, meta.time) == ClockReading::Consistent {
                return Ok(clock);
            }
        }
        read_after = sent;
    }
    Err(CallError::AwaitsMember("only it can tell whether Redis' clock has stepped or its data is old"))
}

/// Reads the shard's meta key.
pub(super) async fn read(shard: &ShardState, connection: &Connection) -> Result<MetaReading, CallError> {
    let (call, sent) = (ScriptCall { keys: shard.prefix.metas(), args: Vec::new() }, clock::now());
    let meta = decode_meta(run_in_time(&connection.client, &SCRIPTS.follow, call).await?)?;
    Ok((meta, sent, clock::now()))
}
