//! Reads the unreported billable usage from the healthy shards of a Redis Cluster, after another shard has
//! lost its data.
//!
//! The region then starts over under new keys on all shards. The old keys stay, and nobody can charge them
//! any more.

use super::connection::{Connection, ask};
use super::error::CallError;
use super::wire::SessionKeys;
use crate::StoredCount;
use bytes::{Buf as _, Bytes};
use fred::types::Value;
use quorate_quota::bucket::BucketId;
use std::collections::BTreeSet;

const COUNTS_PER_CALL: usize = 1_000;
/// The most usage counts that are read from each of the two sorted sets that list a shard's unreported
/// counts.
const COUNTS_MAX: usize = 100_000;

/// Reads the usage counts under these `keys` that were not yet reported to the Raft log.
pub(super) async fn counts(
    connection: &Connection,
    keys: &SessionKeys,
) -> Result<Vec<StoredCount>, CallError> {
    let mut buckets = BTreeSet::new();
    for set in keys.unreported_sets() {
        let arguments = vec![Value::Bytes(set.into_bytes()), "0".into(), (COUNTS_MAX - 1).to_string().into()];
        let listed = elements(ask(&connection.client, "ZRANGE", arguments).await?);
        buckets.extend(listed.flatten().filter_map(|id| Some(BucketId(id[..].try_into().ok()?))));
    }
    let mut counts = Vec::new();
    for buckets in Vec::from_iter(buckets).chunks(COUNTS_PER_CALL) {
        let names = keys.usage(buckets).map(|key| Value::Bytes(key.into_bytes())).collect();
        let values = elements(ask(&connection.client, "MGET", names).await?);
        counts.extend(buckets.iter().zip(values).filter_map(|(bucket, value)| decode(*bucket, value?)));
    }
    Ok(counts)
}

fn elements(answer: Value) -> impl Iterator<Item = Option<Bytes>> {
    answer.into_array().into_iter().map(|value| value.into_bytes().filter(|bytes| !bytes.is_empty()))
}

/// Decodes a stored usage count: its total, then its label. See `usage.lua`.
#[allow(clippy::cast_possible_truncation)]
fn decode(bucket: BucketId, mut value: Bytes) -> Option<StoredCount> {
    Some(StoredCount { bucket, total: value.try_get_f64_le().ok()? as i64, label: value })
}
