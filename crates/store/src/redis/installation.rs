//! Checks that this Redis belongs to the daemon's data folder (its *installation*), and keeps the *record* of
//! that in Redis up to date.
//!
//! Only the region's main daemon (its *member*) does this, before it takes the buckets.
//! [`store::installation`](crate::installation) has the rules. The record is on the first shard.

use super::connection::{CONNECT_TIMEOUT, Connection, scan};
use super::error::CallError;
use super::scripts::{SCRIPTS, ScriptCall, run};
use super::state::{LiveConnection, RedisState, ShardState};
use super::timeouts::ABANDON_AFTER;
use super::wire::{FoundTraces, SessionKeys, decode_record_write, decode_traces};
use crate::installation::{
    CheckProgress, Folder, InstallationCheck, InstallationConflict, InstallationRefusal, Origin, Phase,
    RedisUseBasis, Traces,
};
use bytes::Bytes;
use fred::clients::Client;
use futures::future::try_join_all;
use quorate_clock as clock;
use quorate_quota::amount::Micros;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const WATCH_INTERVAL: Duration = Duration::from_millis(100);
/// How often an unchanged record is rewritten. After a failure, `RETRY_INTERVAL` applies.
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long the check may scan Redis for another installation's usage counts.
const SEARCH_MAX: Duration = Duration::from_secs(2);

/// Waits until the ownership check allows the member to use Redis. `connections` has one element for each
/// shard.
pub(super) async fn await_permission(
    state: &RedisState,
    check: &InstallationCheck,
    connections: &[Connection],
) -> Result<(), CallError> {
    if matches!(*check.watch_progress().borrow(), CheckProgress::Refused(_)) {
        return Err(CallError::Fenced);
    }
    let (shard, client) = first_shard(state, connections)?;
    let (found, judged) = judge(state, &check.folder(), connections, || check.set_watching(true)).await?;
    // Read the folder's state again, since its Raft log may have advanced during a wait.
    let folder = check.folder();
    let basis = match judged {
        Ok(basis) => basis,
        Err(refusal) => {
            let is_in_its_place = refusal.objection == InstallationConflict::OldCopy
                || refusal.objection == InstallationConflict::HadCustomersOrUsage
                    && folder.origin == Origin::Founded;
            if is_in_its_place && check.conditions().borrow().has_unlogged_gap {
                record_gap(shard, client, &found).await;
            }
            check.refuse(refusal);
            return Err(CallError::Fenced);
        }
    };
    let record = check.first_record(found.traces.record.as_ref(), found.time);
    let discards_data = folder.discards_data(basis, &found.traces);
    if discards_data
        && matches!(basis, RedisUseBasis::Own | RedisUseBasis::Unrecorded | RedisUseBasis::Successor)
    {
        quorate_logging::warn!(
            "this Redis has older data than the log names, as after a start on another Redis; it counts as lost"
        );
    }
    state.lost.fetch_or(discards_data, Ordering::SeqCst);
    // The member's own record is rewritten later, under its session. A standby daemon may still own the
    // buckets now.
    if basis != RedisUseBasis::Own {
        decode_record_write(call(client, shard.prefix.replace_record(&found, &record)).await?)?;
    }
    check.confirm(basis, found.traces.record, record);
    Ok(())
}

/// Notes in the rightful owner's record that billable usage is missing. This daemon has admitted requests in
/// place of that owner's member, and they will never be counted.
async fn record_gap(shard: &ShardState, client: &Client, found: &FoundTraces) {
    let Some(mut record) = found.traces.record.clone() else { return };
    record.condition.has_unlogged_gap = true;
    if let Err(error) =
        call(client, shard.prefix.replace_record(found, &record)).await.and_then(decode_record_write)
    {
        quorate_logging::warn!(fault = %error, "the usage that this daemon has admitted is lost, and no row will say so");
    }
}

/// Runs the ownership check for a data `folder` that does not exist yet, and changes nothing. Returns what a
/// stopped daemon has left in Redis, or `None` if Redis is unreachable.
pub(super) async fn preview(
    state: &RedisState,
    folder: &Folder,
) -> Result<Option<Traces>, InstallationRefusal> {
    let deployment = &state.deployment;
    let connect = async {
        let addresses = deployment.locate().await?;
        try_join_all(addresses.iter().map(|address| deployment.connect(address))).await
    };
    let Ok(Ok(connections)) = timeout(CONNECT_TIMEOUT, connect).await else { return Ok(None) };
    if connections.iter().any(|connection| connection.info.unusable.is_some()) {
        return Ok(None);
    }
    let Ok((found, judged)) = judge(state, folder, &connections, || ()).await else { return Ok(None) };
    judged.map(|_| Some(found.traces))
}

/// Waits until any other daemon has proved to be running or stopped, and decides whether `folder` may use
/// Redis.
async fn judge(
    state: &RedisState,
    folder: &Folder,
    connections: &[Connection],
    on_wait: impl Fn(),
) -> Result<(FoundTraces, Result<RedisUseBasis, InstallationRefusal>), CallError> {
    let (shard, client) = first_shard(state, connections)?;
    let read = || async { decode_traces(call(client, shard.prefix.read_traces()).await?) };
    let mut found = read().await?;
    let mut silent_at = clock::now() + folder.silence_needed(&found.traces, found.time);
    if clock::now() < silent_at {
        quorate_logging::info!(
            "another daemon may be using this Redis; waiting to see whether it has stopped"
        );
        on_wait();
    }
    while clock::now() < silent_at {
        sleep(WATCH_INTERVAL).await;
        let before = std::mem::replace(&mut found, read().await?).traces;
        if found.traces != before {
            let needed = folder.silence_needed(&found.traces, found.time);
            if needed > Micros::ZERO && found.traces.phase() == Phase::Running {
                let refusal = found.traces.refusal(InstallationConflict::InUse);
                return Ok((found, Err(refusal)));
            }
            silent_at = clock::now() + needed;
        }
    }
    let judged = match folder.basis_for_use(&found.traces) {
        Some(judged) => judged,
        None => {
            folder.basis_for_replacing(&found.traces, has_counts(state, connections, &found.traces).await?)
        }
    };
    Ok((found, judged))
}

/// Whether the data in Redis has any usage count for billing, as far as a short scan can tell.
async fn has_counts(
    state: &RedisState,
    connections: &[Connection],
    traces: &Traces,
) -> Result<bool, CallError> {
    let Some(last) = traces.session else { return Ok(false) };
    let searches = state.shards.iter().zip(connections).map(|(shard, connection)| {
        has_key(
            &connection.client,
            SessionKeys::without_session(&shard.prefix, last.dataset_id).usage_pattern(),
        )
    });
    let found = timeout(SEARCH_MAX + ABANDON_AFTER, try_join_all(searches)).await;
    Ok(found.map_err(|_| CallError::no_answer(ABANDON_AFTER))??.contains(&true))
}

async fn has_key(client: &Client, pattern: String) -> Result<bool, CallError> {
    let (until, mut at) = (Instant::now() + SEARCH_MAX, 0);
    loop {
        match scan(client, pattern.clone(), at, |_| true).await {
            Ok((next, found)) if found.is_empty() && next != 0 && Instant::now() < until => at = next,
            Ok((_, found)) => return Ok(!found.is_empty()),
            Err(CallError::Refused(_)) => return Ok(false),
            Err(error) => return Err(error),
        }
    }
}

/// Rewrites the installation's record in Redis whenever its content changes. `connections` are those of the
/// member's session.
pub(super) async fn keep_record_current(
    state: &RedisState,
    connections: &[Arc<LiveConnection>],
) -> Infallible {
    let (Some(check), Some(shard), Some(live)) =
        (&state.installation, state.shards.first(), connections.first())
    else {
        return std::future::pending().await;
    };
    let mut conditions = check.conditions();
    loop {
        let time = clock::now() + shard.offset().map_or(live.attached.clock_offset, |(low, _)| low);
        let record = check.next_record(*conditions.borrow_and_update(), live.attached.session.nonce, time);
        // The next heartbeat finds out what a failure means for the session.
        match call(&live.client, shard.prefix.renew_record(&record)).await.and_then(decode_record_write) {
            Ok(()) => {
                check.note_written(&record);
                let _ = timeout(RENEW_INTERVAL, conditions.changed()).await;
            }
            Err(_) => sleep(RETRY_INTERVAL).await,
        }
    }
}

fn first_shard<'a>(
    state: &'a RedisState,
    connections: &'a [Connection],
) -> Result<(&'a ShardState, &'a Client), CallError> {
    let first = state.shards.first().zip(connections.first());
    let first = first.ok_or_else(|| CallError::Unknown("Redis has no shard".to_owned()));
    first.map(|(shard, connection)| (&**shard, &connection.client))
}

async fn call(client: &Client, call: ScriptCall) -> Result<Bytes, CallError> {
    let answer = timeout(ABANDON_AFTER, run(client, &SCRIPTS.installation, call)).await;
    answer.map_err(|_| CallError::no_answer(ABANDON_AFTER))?
}
