//! Walks over a shard's keys with `SCAN`, for the work that follows a policy change.

use super::connection::send_command;
use super::error::CallError;
use super::shards::Shards;
use super::timeouts::BACKGROUND_TIMEOUT;
use crate::store::StoreError;
use bytes::Bytes;
use fred::clients::Client;
use fred::types::Value;
use std::sync::atomic::Ordering;
use tokio::time::timeout;

/// Keys per `SCAN` step. Each step blocks Redis.
const SCAN_COUNT: i64 = 250;
/// The cursor with which a scan begins and ends.
const START: &str = "0";

/// A scan of the keys that begin with a prefix. It may return a key twice.
pub(super) struct Scan<'a> {
    client: &'a Client,
    pattern: String,
    /// `None` after the last page.
    cursor: Option<String>,
}

impl<'a> Scan<'a> {
    pub(super) fn new(client: &'a Client, prefix: &str) -> Self {
        Self { client, pattern: format!("{prefix}*"), cursor: Some(START.to_owned()) }
    }

    /// The next keys, at least one. `None` at the end.
    pub(super) async fn next_page(&mut self) -> Result<Option<Vec<Bytes>>, CallError> {
        while let Some(cursor) = self.cursor.take() {
            let (matching, count) = (Value::from_static_str("MATCH"), Value::from_static_str("COUNT"));
            let arguments =
                vec![cursor.into(), matching, self.pattern.as_str().into(), count, SCAN_COUNT.into()];
            let (cursor, keys): (String, Vec<Bytes>) =
                in_time(send_command(self.client, "SCAN", arguments)).await?;
            self.cursor = (cursor != START).then_some(cursor);
            if !keys.is_empty() {
                return Ok(Some(keys));
            }
        }
        Ok(None)
    }
}

/// The result of a scan, or `None` if Redis does not allow one. The first refusal is logged.
pub(super) fn unless_refused<T>(
    shards: &Shards,
    result: Result<T, CallError>,
) -> Result<Option<T>, StoreError> {
    match result {
        Ok(found) => Ok(Some(found)),
        // Inside a script, older versions of Redis report a missing right as `ERR`.
        Err(CallError::Refused(why)) if why.starts_with("NOPERM") || why.starts_with("ERR") => {
            if !shards.state.scan_refusal_logged.swap(true, Ordering::Relaxed) {
                tracing::warn!(
                    why,
                    "Redis refuses to scan keys: after a rate is lowered, idle tenants may be denied until \
                     the old limit would have refilled, and a lowered quota may not count all that was \
                     spent. Give the daemon's user +scan +pttl"
                );
            }
            Ok(None)
        }
        Err(error) => Err(error.to_store_error()),
    }
}

pub(super) async fn in_time<T>(call: impl Future<Output = Result<T, CallError>>) -> Result<T, CallError> {
    let late = |_| CallError::no_answer(BACKGROUND_TIMEOUT);
    timeout(BACKGROUND_TIMEOUT, call).await.map_err(late)?
}
