//! Extends the lifetime of all buckets, so that none expires too early after a policy change. Also stores the
//! note in which the lease loop records this.

use super::connection::send_command;
use super::error::CallError;
use super::lane::Lane;
use super::scripts::{SCRIPTS, run};
use super::shards::Shards;
use super::timeouts::{BACKGROUND_TIMEOUT, META_TTL};
use super::wire::AnswerReader;
use crate::quota::amount::Micros;
use crate::store::StoreError;
use bytes::Bytes;
use fred::clients::Client;
use fred::types::{FromValue, Key, Value};
use futures::future::{try_join, try_join_all};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::timeout;

/// Keys per `SCAN` step. Each step blocks Redis.
const SCAN_COUNT: i64 = 250;
/// With a longer decision timeout, a decision under the old policies may still be in flight when the scan
/// begins.
const TIMEOUT_MAX: Duration = Duration::from_millis(250);

/// Returns `false` if `store.redis.timeout` exceeds [`TIMEOUT_MAX`], or if Redis forbids the commands.
pub(super) async fn keep_for(shards: &Shards, min_ttl: Micros) -> Result<bool, StoreError> {
    if shards.timeout() > TIMEOUT_MAX {
        return Ok(false);
    }
    match try_join_all(shards.lanes.iter().map(|lane| keep_shard_for(lane, min_ttl))).await {
        Ok(_) => Ok(true),
        Err(CallError::Refused(why)) if is_permanent(&why) => {
            if !shards.state.keep_refusal_logged.swap(true, Ordering::Relaxed) {
                tracing::warn!(
                    why,
                    "Redis refuses to scan keys: after a limit is lowered, idle tenants may be denied \
                     until the old limit would have refilled. Give the daemon's user +scan +pttl"
                );
            }
            Ok(false)
        }
        Err(error) => Err(error.to_store_error()),
    }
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
    let disconnected = |_| CallError::Unknown("there is no connection".to_owned());
    let live = lane.live().map_err(disconnected)?;
    let session_keys = &live.attached.keys;
    let millis = (min_ttl.0 / 1_000).saturating_add(1).to_string();
    let keep = async |found: Vec<Bytes>| {
        if found.is_empty() {
            return Ok(());
        }
        let time_range = lane.time_range().map_err(disconnected)?;
        let keys = found.into_iter().map(Key::from).collect();
        let call = session_keys.call_on_keys(time_range, keys, millis.clone().into_bytes());
        in_time(run(&live.client, &SCRIPTS.keep, call)).await.and_then(AnswerReader::open).map(drop)
    };
    let pattern = format!("{}*", session_keys.prefix);
    let (mut cursor, mut found) = ("0".to_owned(), Vec::new());
    loop {
        // Scan the next page while this one is being extended.
        let next = in_time(scan(&live.client, cursor, &pattern));
        ((cursor, found), ()) = try_join(next, keep(found)).await?;
        if cursor == "0" {
            return keep(found).await;
        }
    }
}

async fn scan(client: &Client, cursor: String, pattern: &str) -> Result<(String, Vec<Bytes>), CallError> {
    let (matching, count) = (Value::from_static_str("MATCH"), Value::from_static_str("COUNT"));
    let arguments: Vec<Value> = vec![cursor.into(), matching, pattern.into(), count, SCAN_COUNT.into()];
    send_command(client, "SCAN", arguments).await
}

async fn in_time<T>(call: impl Future<Output = Result<T, CallError>>) -> Result<T, CallError> {
    let late = |_| CallError::no_answer(BACKGROUND_TIMEOUT);
    timeout(BACKGROUND_TIMEOUT, call).await.map_err(late)?
}

/// Whether the command is unknown or forbidden. Inside a script, older versions of Redis report a missing
/// right as `ERR`.
fn is_permanent(why: &str) -> bool {
    why.starts_with("NOPERM") || why.starts_with("ERR")
}
