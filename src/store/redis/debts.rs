//! Searches Redis for quota buckets in debt. It only reads, so it needs no script.

use super::connection::send_command;
use super::error::CallError;
use super::lane::Lane;
use super::scan::{Scan, in_time, unless_refused};
use super::shards::Shards;
use super::wire::decode_stored_level;
use crate::store::{DebtSearch, FoundDebt, StoreError};
use fred::types::Value;

/// Reads one shard at a time, because no caller waits for the result.
pub(super) async fn find(shards: &Shards, search: &DebtSearch) -> Result<Vec<FoundDebt>, StoreError> {
    let mut found = Vec::new();
    for lane in shards.lanes.iter() {
        if unless_refused(shards, find_in_shard(lane, search, &mut found).await)?.is_none() {
            break;
        }
    }
    found.truncate(search.found_max);
    Ok(found)
}

async fn find_in_shard(
    lane: &Lane,
    search: &DebtSearch,
    found: &mut Vec<FoundDebt>,
) -> Result<(), CallError> {
    let live = lane.live().map_err(|_| CallError::disconnected())?;
    let session_keys = &live.attached.keys;
    let mut scan = Scan::new(&live.client, &session_keys.prefix);
    while found.len() < search.found_max
        && let Some(keys) = scan.next_page().await?
    {
        let arguments = keys.iter().cloned().map(Value::Bytes).collect();
        let values: Value = in_time(send_command(&live.client, "MGET", arguments)).await?;
        for (key, value) in keys.iter().zip(values.into_array()) {
            let stored = value.as_bytes().and_then(decode_stored_level);
            found.extend(
                session_keys.bucket_of(key).zip(stored).and_then(|(id, level)| search.check(id, level)),
            );
        }
    }
    Ok(())
}
