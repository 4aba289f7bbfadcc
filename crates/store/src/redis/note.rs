//! Stores the note that the lease loop leaves for later daemons.

use super::connection::send_command;
use super::error::CallError;
use super::shards::Shards;
use super::timeouts::{BACKGROUND_TIMEOUT, META_TTL};
use crate::StoreError;
use bytes::Bytes;
use fred::types::{FromValue, Value};
use tokio::time::timeout;

pub(super) async fn write(shards: &Shards, note: Vec<u8>) -> Result<(), StoreError> {
    let ttl_ms = Value::from(META_TTL.0 / 1_000);
    command(shards, "PSETEX", vec![ttl_ms, Value::Bytes(note.into())]).await
}

pub(super) async fn read(shards: &Shards) -> Result<Vec<u8>, StoreError> {
    let note: Option<Bytes> = command(shards, "GET", Vec::new()).await?;
    Ok(note.unwrap_or_default().into())
}

/// Runs a command on the note's key. The first shard suffices, because all shards lose their data together.
async fn command<T: FromValue>(
    shards: &Shards,
    name: &'static str,
    rest: Vec<Value>,
) -> Result<T, StoreError> {
    let live = shards.lanes.first().ok_or(StoreError::Unavailable)?.live()?;
    // Bucket keys are longer, so this one cannot collide with them.
    let key = std::iter::once(Value::from(format!("{}note", live.attached.keys.prefix)));
    let answer =
        timeout(BACKGROUND_TIMEOUT, send_command(&live.client, name, key.chain(rest).collect())).await;
    let answer = answer.unwrap_or_else(|_| Err(CallError::no_answer(BACKGROUND_TIMEOUT)));
    answer.map_err(|error| error.to_store_error())
}
