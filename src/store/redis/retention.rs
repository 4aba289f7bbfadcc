//! Extends the lifetime of all buckets, so that none expires too early after a policy change. Also stores the
//! note in which the lease loop records this.

use super::connection::send_command;
use super::error::CallError;
use super::lane::Lane;
use super::scan::{Scan, in_time, unless_refused};
use super::scripts::{SCRIPTS, run};
use super::shards::Shards;
use super::timeouts::META_TTL;
use super::wire::AnswerReader;
use crate::quota::amount::Micros;
use crate::store::StoreError;
use bytes::Bytes;
use fred::types::{FromValue, Key, Value};
use futures::future::{try_join, try_join_all};
use std::time::Duration;

/// With a longer decision timeout, a decision under the old policies may still be in flight when the scan
/// begins.
const TIMEOUT_MAX: Duration = Duration::from_millis(250);

/// Returns `false` if `store.redis.timeout` exceeds [`TIMEOUT_MAX`], or if Redis forbids the commands.
pub(super) async fn keep_for(shards: &Shards, min_ttl: Micros) -> Result<bool, StoreError> {
    if shards.timeout() > TIMEOUT_MAX {
        return Ok(false);
    }
    let kept = try_join_all(shards.lanes.iter().map(|lane| keep_shard_for(lane, min_ttl))).await;
    Ok(unless_refused(shards, kept)?.is_some())
}

pub(super) async fn write_note(shards: &Shards, note: Vec<u8>) -> Result<(), StoreError> {
    let ttl_ms = Value::from(META_TTL.0 / 1_000);
    note_command(shards, "PSETEX", vec![ttl_ms, Value::Bytes(note.into())]).await
}

pub(super) async fn read_note(shards: &Shards) -> Result<Vec<u8>, StoreError> {
    let note: Option<Bytes> = note_command(shards, "GET", Vec::new()).await?;
    Ok(note.unwrap_or_default().into())
}

/// Runs a command on the note's key. The first shard suffices, because all shards lose their data
/// together.
async fn note_command<T: FromValue>(
    shards: &Shards,
    command: &'static str,
    rest: Vec<Value>,
) -> Result<T, StoreError> {
    let live = shards.lanes.first().ok_or(StoreError::Unavailable)?.live()?;
    // Bucket keys are longer, so this one cannot collide with them.
    let key = std::iter::once(Value::from(format!("{}note", live.attached.keys.prefix)));
    in_time(send_command(&live.client, command, key.chain(rest).collect()))
        .await
        .map_err(|error| error.to_store_error())
}

async fn keep_shard_for(lane: &Lane, min_ttl: Micros) -> Result<(), CallError> {
    let live = lane.live().map_err(|_| CallError::disconnected())?;
    let session_keys = &live.attached.keys;
    let millis = (min_ttl.0 / 1_000).saturating_add(1).to_string();
    let keep = async |found: Vec<Bytes>| {
        let time_range = lane.time_range().map_err(|_| CallError::disconnected())?;
        let keys = found.into_iter().map(Key::from).collect();
        let call = session_keys.call_on_keys(time_range, keys, millis.clone().into_bytes());
        in_time(run(&live.client, &SCRIPTS.keep, call)).await.and_then(AnswerReader::open).map(drop)
    };
    let mut scan = Scan::new(&live.client, &session_keys.prefix);
    let mut page = scan.next_page().await?;
    while let Some(found) = page {
        // Scan the next page while this one is being extended.
        (page, ()) = try_join(scan.next_page(), keep(found)).await?;
    }
    Ok(())
}
