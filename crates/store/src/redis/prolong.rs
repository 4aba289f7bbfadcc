//! Extends the TTL of the token buckets whose refill rate has been lowered, since they now take longer to
//! fill.
//!
//! That never adds a token and never shortens a TTL, so it needs no script, ownership check or sequence
//! number. After a failover the lease loop scans again.

use super::connection::{scan, send_command};
use super::error::CallError;
use super::handle::RedisStore;
use crate::{KeyCursor, StoreError};
use bytes::Buf;
use fred::clients::Client;
use fred::types::Value;
use futures::future::try_join_all;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::Slowdowns;
use tokio::time::timeout;

impl RedisStore {
    /// See [`RegionStore::prolong`](crate::RegionStore::prolong).
    pub(crate) async fn prolong(
        &self,
        slowdowns: &Slowdowns,
        from: KeyCursor,
    ) -> Result<Option<KeyCursor>, StoreError> {
        let lanes = &self.shards.lanes;
        let Some(lane) = lanes.get(from.shard) else { return Ok(None) };
        let live = match lane.live() {
            // A shard that is down must not hold up the others.
            Err(_) if lanes.len() > 1 => return Ok(from.next(0, lanes.len())),
            live => live?,
        };
        let from = from.on(live.attached.generation);
        let step = step(&live.client, live.attached.keys.bucket_pattern(), slowdowns, from.at);
        match timeout(lane.shard.background_timeout(), step).await.map_err(|_| StoreError::Unknown)? {
            Ok(at) => Ok(from.next(at, lanes.len())),
            Err(error @ CallError::Refused(_)) if !error.is_migration() => {
                quorate_logging::warn!(
                    %error,
                    "idle tenants may get their burst back at the former rate: this needs Redis 7 and SCAN"
                );
                Ok(None)
            }
            Err(error) => Err(error.to_store_error()),
        }
    }
}

/// Runs one step of `SCAN`, and extends the TTL of the buckets that need it. Returns the next cursor.
async fn step(client: &Client, pattern: String, slowdowns: &Slowdowns, at: u64) -> Result<u64, CallError> {
    let (next, found) = scan(client, pattern, at, |_| true).await?;
    let due = found.into_iter().filter_map(|(key, value)| {
        let millis = lifetime(&value, slowdowns)?.0 / 1_000;
        Some(send_command::<i64>(client, "PEXPIRE", vec![Value::Bytes(key), millis.into(), "GT".into()]))
    });
    try_join_all(due.collect::<Vec<_>>()).await?;
    Ok(next)
}

/// The TTL that a `stored` bucket needs after these `slowdowns`, if they concern it. `core.lua` has the
/// bucket's layout.
#[expect(clippy::cast_possible_truncation, reason = "a bucket's doubles are integers below 2^53")]
fn lifetime(mut stored: &[u8], slowdowns: &Slowdowns) -> Option<Micros> {
    let mut next = || stored.try_get_f64_le().ok().map(|number| number as i64);
    let (level, _advanced_to, rate, cap) = (next()?, next()?, next()?, next()?);
    slowdowns.lifetime(Tokens(level), Rate(rate), Tokens(cap))
}
