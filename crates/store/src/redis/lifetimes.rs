//! Samples the TTLs of a few random keys in Redis, to estimate when a full store will have room.

use super::connection::send_command;
use super::handle::RedisStore;
use super::lane::Lane;
use super::timeouts::BACKGROUND_TIMEOUT;
use crate::lifetimes::{KeyLifetime, SAMPLE_KEYS};
use bytes::Bytes;
use fred::types::Value;
use futures::future::join_all;
use quorate_quota::amount::Micros;
use tokio::time::timeout;

/// The length of a bucket's id in its key.
const BUCKET_CHARS: usize = 22;

impl RedisStore {
    /// Samples the lifetimes of random keys. Empty if Redis refuses `RANDOMKEY` or `PTTL`, or does not
    /// answer.
    pub(crate) async fn sample_lifetimes(&self) -> Vec<KeyLifetime> {
        let mut calls = Vec::new();
        for lane in self.shards.lanes.iter().cycle().take(SAMPLE_KEYS) {
            calls.push(of_random_key(lane));
        }
        timeout(BACKGROUND_TIMEOUT, join_all(calls)).await.unwrap_or_default().into_iter().flatten().collect()
    }
}

/// The TTL of one random key. `None` on an error, or if the key is this region's but holds neither a bucket
/// nor a usage count.
async fn of_random_key(lane: &Lane) -> Option<KeyLifetime> {
    let live = lane.live().ok()?;
    let key = send_command::<Option<Bytes>>(&live.client, "RANDOMKEY", Vec::new()).await.ok()??;
    // What follows the shard in a key's name: the dataset, and then the bucket and a suffix.
    let (name, dataset) =
        (key.rsplit(|byte| *byte == b':').next()?, live.attached.keys.prefix.rsplit(':').next()?);
    let (is_ours, suffix) = (lane.shard.prefix.is_ours(&key), name.get(dataset.len() + BUCKET_CHARS..));
    if is_ours && suffix.is_none() {
        return None;
    }
    let is_count =
        is_ours && suffix.is_some_and(|suffix| suffix == b"u") && name.starts_with(dataset.as_bytes());
    let millis: i64 = send_command(&live.client, "PTTL", vec![Value::Bytes(key)]).await.ok()?;
    match millis {
        -1 => Some(KeyLifetime { left: Micros::MAX, is_count: false }),
        ..0 => None,
        _ => Some(KeyLifetime { left: Micros::millis(millis), is_count }),
    }
}
