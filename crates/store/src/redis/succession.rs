//! Lets a region's main daemon (its *member*) take over the recent calls of its predecessor, if that has
//! stopped cleanly.
//!
//! With those calls the member restores the lost writes of a server that has failed over or restarted in
//! between. It then continues their sequence numbers, so that it can later also complete a Redis replica from
//! before the stop. A *session* is one member process's use of the data, and `Writers` holds its numbered
//! calls.

use super::connection::{Address, Connection};
use super::error::CallError;
use super::follow;
use super::handover::{self, Handover};
use super::recovery::RedisRecovery;
use super::scripts::{SCRIPTS, run_in_time};
use super::state::{LiveConnection, RedisState, ShardSession, ShardState};
use super::timeouts::{ABANDON_AFTER, BACKGROUND_TIMEOUT};
use super::wire::{DatasetMark, MetaKey, SessionKeys, decode_heartbeat};
use super::writers::{Writers, write_with_effect};
use crate::Session;
use crate::resend::Effect;
use futures::future::try_join_all;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::{DatasetOrigin, EXACT_MAX};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::time::timeout;

/// For this long after a member's stop, Redis keeps its calls for a successor. Meanwhile no other daemon of
/// the region may start to write without a member's permission.
pub(super) const MEMBER_HANDOVER_TTL: Micros = Micros::seconds(15);

/// Gives each shard the calls that the last member has left in the data folder.
pub(super) fn read_note(state: &RedisState) {
    for (index, shard) in state.shards.iter().enumerate() {
        if let Some(handover) = state.stop_note.take_calls(index).and_then(|bytes| Handover::decode(&bytes)) {
            let keys = SessionKeys::without_session(&shard.prefix, handover.dataset_id);
            *shard.predecessor() = Some(handover.stopped);
            shard.use_writers(Writers::new(state, &keys, Some(handover.journal)));
        }
    }
}

/// Resends those of the last member's calls that each shard's server lacks, before the first session. Returns
/// whether all servers are then known to have every call.
pub(super) async fn complete(
    state: &RedisState,
    connections: &[Connection],
    addresses: &[Address],
) -> Result<bool, CallError> {
    if state.lost.load(Ordering::SeqCst) || state.sharing.is_standby || state.is_standalone() {
        return Ok(false);
    }
    let shards = connections.iter().zip(addresses).enumerate();
    let completed = shards.map(|(index, server)| complete_shard(state, index, server));
    Ok(try_join_all(completed).await?.into_iter().all(|is_complete| is_complete))
}

async fn complete_shard(
    state: &RedisState,
    index: usize,
    (connection, address): (&Connection, &Address),
) -> Result<bool, CallError> {
    let (shard, info) = (&state.shards[index], &connection.info);
    let meta = match follow::read(shard, connection).await {
        Err(CallError::Fenced) => return Ok(false),
        reading => reading?.0,
    };
    let Some(writers) = predecessor(state, index, &meta) else { return Ok(false) };
    let nonce = writers.journal().sessions().last().copied().unwrap_or_default();
    let keys = SessionKeys::new(&shard.prefix, nonce, meta.dataset_id).placed(&shard.prefix, meta.placement);
    if meta.records_server(info) && !info.hides_restarts() {
        let check = keys.heartbeat(Micros::ZERO, Micros::ZERO, DatasetMark::Unchanged, None);
        let check = check.numbered(&writers.key, None, &writers.expected());
        match decode_heartbeat(run_in_time(&connection.client, &SCRIPTS.heartbeat, check).await?) {
            Err(CallError::Fenced | CallError::LacksCalls) => {}
            checked => return checked.map(|_| true),
        }
    }
    let stopped = shard.predecessor().unwrap_or_default();
    if meta.gate.is_some_and(|gate| gate.until.0 >= EXACT_MAX) && meta.time > stopped.at + MEMBER_HANDOVER_TTL
    {
        return Err(
            state.declare_lost("it may lack the calls of a replica that has started while no member ran")
        );
    }
    let session = Session { nonce, kept: true, dataset_id: meta.dataset_id };
    let origin = DatasetOrigin { full: stopped.is_full, ..meta.dataset_origin };
    let former = ShardSession::new(session, keys, (info, address), (origin, Micros::ZERO), None);
    let call = RedisRecovery::new((state, index), (&former, &writers), connection);
    call.close(call.restore(false).await?).await?;
    Ok(true)
}

/// The last member's numbered calls, if the server's data, as its `meta` key describes it, is from one of
/// their sessions.
fn predecessor(state: &RedisState, index: usize, meta: &MetaKey) -> Option<Arc<Writers>> {
    let shard = &state.shards[index];
    if state.server_record.last_write(index) == Some((meta.session, meta.written_at)) {
        // A server that has the last write of a member of release 0.7.0 has all of that member's calls.
        let writers =
            Writers::new(state, &SessionKeys::without_session(&shard.prefix, meta.dataset_id), None);
        writers.journal().begin_session(meta.session);
        return Some(writers);
    }
    shard
        .writers()
        .filter(|of| of.dataset_id == meta.dataset_id && of.journal().sessions().contains(&meta.session))
}

/// The last member's numbered calls, which the `new` session may continue. They come from the data folder, or
/// else from Redis.
pub(super) async fn inherited(
    state: &RedisState,
    shard: &ShardState,
    connection: &Connection,
    new: &ShardSession,
) -> Result<Option<Arc<Writers>>, CallError> {
    if !new.session.kept || state.sharing.is_standby {
        return Ok(None);
    }
    if let Some(writers) = shard.writers().filter(|writers| writers.dataset_id == new.keys.dataset_id) {
        return Ok(Some(writers));
    }
    let left = handover::fetch(&connection.client, new.keys.handover(None)).await?;
    Ok(Handover::decode(&left).map(|handover| Writers::new(state, &new.keys, Some(handover.journal))))
}

/// Lets a `new` session continue the sequence numbers that it has inherited from the last member. Returns
/// false if it cannot, as when another session has come in between.
pub(super) async fn succeed(
    shard: &ShardState,
    connection: &Connection,
    new: Arc<ShardSession>,
) -> Result<bool, CallError> {
    let former = new.writers.as_ref().and_then(|writers| writers.journal().sessions().last().copied());
    let Some((former, range)) = former.zip(shard.call_range(quorate_clock::now(), BACKGROUND_TIMEOUT)) else {
        return Ok(false);
    };
    let (call, effect) =
        (new.keys.succeed(range, former, new.session.nonce), Effect::BeginsSession(new.session.nonce));
    let live = LiveConnection::new(connection.client.clone(), new);
    match timeout(ABANDON_AFTER, write_with_effect(&live, &SCRIPTS.succeed, call, effect)).await {
        Ok(Err(CallError::Fenced | CallError::LacksCalls | CallError::Repeated | CallError::Clock)) => {
            Ok(false)
        }
        Ok(done) => done.map(|()| true),
        Err(_) => Err(CallError::no_answer(ABANDON_AFTER)),
    }
}
