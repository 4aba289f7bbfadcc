//! Deletes counts of usage that earlier datasets have left in Redis, as after a failover. Those of prepaid
//! credit would never expire.
//!
//! Nobody charges them any more, so this needs no script, session or number.

use super::connection::send_command;
use super::error::CallError;
use super::handle::RedisStore;
use super::wire::SessionKeys;
use crate::{LabelFilter, StoreError};
use bytes::Bytes;
use fred::clients::Client;
use fred::types::Value;
use tokio::time::timeout;

/// The keys that Redis looks at in one step.
const STEP_KEYS: i64 = 1_000;
/// A stored count begins with its total: see `usage.lua`.
const TOTAL_BYTES: usize = 8;

impl RedisStore {
    /// See [`RegionStore::erase_former_counts`](crate::RegionStore::erase_former_counts).
    pub(crate) async fn erase_former_counts(&self, is_erased: &LabelFilter<'_>) -> Result<(), StoreError> {
        for lane in self.shards.lanes.iter() {
            let mut cursor = Some(0);
            while let Some(at) = cursor {
                let live = lane.live()?;
                let step = step(&live.client, &live.attached.keys, is_erased, at);
                let next = timeout(lane.shard.background_timeout(), step).await;
                let next = next.map_err(|_| StoreError::Unknown)?.map_err(|error| error.to_store_error())?;
                cursor = (next != 0).then_some(next);
            }
        }
        Ok(())
    }
}

/// Returns the next cursor of `SCAN`.
async fn step(
    client: &Client,
    own: &SessionKeys,
    is_erased: &LabelFilter<'_>,
    at: u64,
) -> Result<u64, CallError> {
    let pattern = own.counts_of_any_dataset();
    let search =
        vec![at.to_string().into(), "MATCH".into(), pattern.into(), "COUNT".into(), STEP_KEYS.into()];
    let (next, mut keys): (u64, Vec<Bytes>) = send_command(client, "SCAN", search).await?;
    keys.retain(|key| !key.starts_with(own.prefix.as_bytes()));
    if keys.is_empty() {
        return Ok(next);
    }
    let values: Value =
        send_command(client, "MGET", keys.iter().cloned().map(Value::Bytes).collect()).await?;
    let erased = keys.into_iter().zip(values.into_array()).filter_map(|(key, value)| {
        is_erased(value.as_bytes()?.get(TOTAL_BYTES..)?).then_some(Value::Bytes(key))
    });
    let erased = Vec::from_iter(erased);
    if !erased.is_empty() {
        send_command::<i64>(client, "DEL", erased).await?;
    }
    Ok(next)
}
