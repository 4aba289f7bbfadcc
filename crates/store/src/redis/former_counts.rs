//! Deletes the usage counts (totals for billing) that remain in Redis from before a loss of data, as after a
//! failover. Counts of prepaid credit would never expire.

use super::connection::scan;
use super::handle::RedisStore;
use super::scripts::SCRIPTS;
use super::wire::decode_time;
use super::writers::write_resendable;
use crate::{KeyCursor, LabelFilter, StoreError};
use bytes::Bytes;
use quorate_quota::amount::Micros;
use quorate_telemetry::metrics::StoreCall;

/// The length of the total with which a stored usage count begins: see `usage.lua`.
const TOTAL_BYTES: usize = 8;

impl RedisStore {
    /// See [`RegionStore::erase_former_counts`](crate::RegionStore::erase_former_counts).
    pub(crate) async fn erase_former_counts(&self, is_erased: &LabelFilter<'_>) -> Result<(), StoreError> {
        let (lanes, mut cursor) = (&self.shards.lanes, Some(KeyCursor::default()));
        while let Some((from, lane)) = cursor.and_then(|from| Some((from, lanes.get(from.shard)?))) {
            let live = lane.live()?;
            let (from, keys) = (from.on(live.attached.generation), &live.attached.keys);
            let is_former = |key: &Bytes| !key.starts_with(keys.prefix.as_bytes());
            let step = scan(&live.client, keys.counts_of_any_dataset(), from.at, is_former);
            let (at, mut found) = lane.await_call(&live, StoreCall::Usage, step).await?;
            found.retain(|(_, value)| value.get(TOTAL_BYTES..).is_some_and(is_erased));
            for (key, _) in found {
                let call = keys.write_value(lane.time_range()?, key.into(), Bytes::new(), Micros::ZERO);
                let deleted = write_resendable(&live, &SCRIPTS.set_value, call, decode_time);
                lane.await_call(&live, StoreCall::Usage, deleted).await?;
            }
            cursor = from.next(at, lanes.len());
        }
        Ok(())
    }
}
