//! Decides when to change the *placement*: the rule that assigns buckets to the shards (hash slots) of a
//! Redis Cluster.
//!
//! Buckets cannot move between shards, since each shard has its own clock and its own records of idempotency
//! ids. So a switch discards the data, like any loss of data. The region's main daemon switches only when it
//! starts, and only if the Raft log has all billable usage.

use super::connection::{Connection, ask};
use super::error::CallError;
use super::placement::{Placement, PlacementRule};
use super::state::RedisState;
use super::wire::{AttachAnswer, DATA_KEPT, SessionKeys};
use fred::types::Value;
use futures::future::try_join_all;

/// The placement to use if Redis starts with empty data.
pub(super) fn placement_for_new_data(state: &RedisState) -> Placement {
    let PlacementRule { chosen, otherwise } = state.placement_rule;
    if state.shards.len() == 1 { Placement::ByBucket } else { chosen.unwrap_or(otherwise) }
}

/// Whether a daemon that has just started must discard the data that it has `found`, to switch to the
/// placement `new`.
pub(super) async fn is_due(
    state: &RedisState,
    connections: &[Connection],
    found: &AttachAnswer,
    new: Placement,
) -> Result<bool, CallError> {
    if found.kind != DATA_KEPT || found.placement == new || state.placement_rule.chosen != Some(new) {
        return Ok(false);
    }
    let unreported = state.shards.iter().zip(connections).map(|(shard, connection)| {
        let key = SessionKeys::without_session(&shard.prefix, found.dataset_id).unreported();
        ask::<u64>(&connection.client, "ZCARD", vec![Value::Bytes(key.into_bytes())])
    });
    let is_due = try_join_all(unreported).await?.iter().all(|counts| *counts == 0);
    if is_due {
        quorate_logging::warn!(placement = new.name(), "`store.redis.placement` replaces Redis' data");
    }
    Ok(is_due)
}

/// A warning for operators, if the placement `in_use` is not the one that they have asked for. New data would
/// be placed as `new`.
pub(super) fn limitation(state: &RedisState, in_use: Placement, new: Placement) -> Option<String> {
    (state.placement_rule.chosen == Some(new) && new != in_use).then(|| {
        format!(
            "its data is still placed by {}, because Redis had usage that the log lacked when the member started; stop all replicas, and restart the member",
            in_use.name()
        )
    })
}
