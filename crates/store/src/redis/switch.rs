//! Decides which placement new data gets, and whether a member replaces data that has another.
//!
//! Buckets cannot move between shards, since each shard has its own clock and its own pages of receipts. So
//! a switch starts a new dataset, like any loss of data. It waits for a start at which the log has all usage.

use super::connection::{Connection, ask};
use super::error::CallError;
use super::placement::Placement;
use super::state::RedisState;
use super::wire::{AttachAnswer, KEPT, SessionKeys};
use fred::types::Value;
use futures::future::try_join_all;
use std::time::Duration;
use tokio::time::sleep;

/// How often, and how many times, a new member looks at its log before it connects anew.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const POLLS_MAX: usize = 50;

/// Waits briefly for a new member's log.
pub(super) async fn for_new_data(state: &RedisState) -> Result<Placement, CallError> {
    if state.shards.len() == 1 {
        return Ok(Placement::ByBucket);
    }
    for _ in 0..POLLS_MAX {
        if let Some(placement) = state.placement_rule.for_new_data() {
            return Ok(placement);
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(CallError::AwaitsLog)
}

/// Whether a member that has just started replaces the data that it has `found` with data placed as `new`.
pub(super) async fn is_due(
    state: &RedisState,
    connections: &[Connection],
    found: &AttachAnswer,
    new: Placement,
) -> Result<bool, CallError> {
    if found.kind != KEPT || found.placement == new || state.placement_rule.chosen != Some(new) {
        return Ok(false);
    }
    let unreported = state.shards.iter().zip(connections).map(|(shard, connection)| {
        let key = SessionKeys::of_replica(&shard.prefix, found.dataset_id).unreported();
        ask::<u64>(&connection.client, "ZCARD", vec![Value::Bytes(key.into_bytes())])
    });
    let is_due = try_join_all(unreported).await?.iter().all(|counts| *counts == 0);
    if is_due {
        quorate_logging::warn!(placement = new.name(), "`store.redis.placement` replaces Redis' data");
    }
    Ok(is_due)
}

/// Why the data that is `in_use` lacks the placement that the operator has asked for. New data would be
/// placed as `new`.
pub(super) fn limitation(state: &RedisState, in_use: Placement, new: Placement) -> Option<String> {
    let chosen = state.placement_rule.chosen.filter(|chosen| *chosen != in_use)?;
    let (why, first) = match chosen == new {
        true => ("Redis had usage that the log lacked", "stop all replicas"),
        false => ("the upgrade was not finished", "run `quorate upgrade finish`"),
    };
    Some(format!(
        "its data is still placed by {}, because {why} when the member started; {first}, and restart the member",
        in_use.name()
    ))
}
