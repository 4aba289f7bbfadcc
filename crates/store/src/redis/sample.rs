//! Estimates the region's key count and memory from a few random keys.
//!
//! The cost is constant, whereas `KEYS` or a full `SCAN` would hold Redis up.

use super::connection::send_command;
use super::error::CallError;
use super::server_info::info_field;
use super::wire::KeyPrefix;
use bytes::Bytes;
use fred::clients::Client;
use fred::types::Value;
use futures::future::try_join_all;
use quorate_telemetry::metrics::StoreMetrics;
use std::time::Duration;
use tokio::time::timeout;

const SAMPLE_KEYS: usize = 32;
/// The timeout for the whole sample, whose commands queue behind requests.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Samples each server and publishes the totals. A refused command clears only the gauges that need it.
pub(super) async fn update_metrics(
    clients: &[Client],
    prefix: &KeyPrefix,
    metrics: &StoreMetrics,
) -> Result<(), CallError> {
    let late = |_| CallError::no_answer(SAMPLE_TIMEOUT);
    let samples = try_join_all(clients.iter().map(|client| sample_server(client, prefix)));
    let sampled = timeout(SAMPLE_TIMEOUT, samples).await.map_err(late)?;
    let shown = sampled.as_ref().ok();
    let sum = |of: fn(&KeySample) -> Option<f64>| {
        shown.and_then(|samples| samples.iter().map(of).sum::<Option<f64>>())
    };
    metrics.keys.set(sum(KeySample::keys));
    metrics.memory.set(sum(KeySample::bytes));
    metrics.redis_keys.set(sum(|sample| sample.total_keys.map(|keys| keys as f64)));
    metrics.redis_memory.set(sum(|sample| sample.server.used));
    metrics.redis_memory_max.set(sum(|sample| sample.server.max));
    metrics.redis_evicted.set(sum(|sample| sample.server.evicted));
    sampled.map(drop)
}

#[derive(Debug, Default, PartialEq)]
struct KeySample {
    total_keys: Option<u64>,
    /// The fraction of the sampled keys that belongs to this region.
    own_part: Option<f64>,
    /// The size of each sampled key that belongs to this region.
    own_key_bytes: Option<Vec<u64>>,
    server: ServerMemory,
}

/// Memory figures from `INFO`.
#[derive(Debug, Default, PartialEq)]
struct ServerMemory {
    used: Option<f64>,
    max: Option<f64>,
    evicted: Option<f64>,
}

impl KeySample {
    fn keys(&self) -> Option<f64> {
        Some(self.total_keys? as f64 * self.own_part?)
    }

    fn bytes(&self) -> Option<f64> {
        let sizes = self.own_key_bytes.as_ref()?;
        let sum: f64 = sizes.iter().map(|bytes| *bytes as f64).sum();
        Some(self.keys()? * sum / sizes.len().max(1) as f64)
    }
}

impl ServerMemory {
    fn parse(info: &str) -> Self {
        let field = |name| info_field(info, name).and_then(|value| value.parse().ok());
        Self { used: field("used_memory"), max: field("maxmemory"), evicted: field("evicted_keys") }
    }
}

async fn sample_server(client: &Client, prefix: &KeyPrefix) -> Result<KeySample, CallError> {
    let info: String = send_command(client, "INFO", vec![]).await?;
    let total_keys = unless_refused(send_command(client, "DBSIZE", vec![]).await)?;
    let server = ServerMemory::parse(&info);
    // Sent concurrently, so they share a round trip.
    let random = (0..SAMPLE_KEYS).map(|_| send_command::<Option<Bytes>>(client, "RANDOMKEY", vec![]));
    let Some(found) = unless_refused(try_join_all(random).await)? else {
        return Ok(KeySample { total_keys, server, ..KeySample::default() });
    };
    let ours: Vec<Bytes> = found.into_iter().flatten().filter(|key| prefix.is_ours(key)).collect();
    let own_part = Some(ours.len() as f64 / SAMPLE_KEYS as f64);
    let sizes = ours.into_iter().map(|key| {
        send_command::<Option<u64>>(
            client,
            "MEMORY",
            vec![Value::from_static_str("USAGE"), Value::Bytes(key)],
        )
    });
    // A key that has expired meanwhile has no size.
    let own_key_bytes =
        unless_refused(try_join_all(sizes).await)?.map(|sizes| sizes.into_iter().flatten().collect());
    Ok(KeySample { total_keys, own_part, own_key_bytes, server })
}

fn unless_refused<T>(answer: Result<T, CallError>) -> Result<Option<T>, CallError> {
    match answer {
        Err(CallError::Refused(_) | CallError::NotPrimary(_)) => Ok(None),
        answer => answer.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_extrapolates_to_all_keys() {
        let sample = KeySample {
            total_keys: Some(1_000),
            own_part: Some(0.25),
            own_key_bytes: Some(vec![100; 8]),
            server: ServerMemory::default(),
        };
        assert_eq!((sample.keys(), sample.bytes()), (Some(250.0), Some(25_000.0)));
        assert_eq!((KeySample::default().keys(), KeySample::default().bytes()), (None, None));
    }

    #[test]
    fn parses_memory_info() {
        let info = "# Memory\r\nused_memory:1024\r\nused_memory_human:1.00K\r\nmaxmemory:0\r\n# Stats\r\nevicted_keys:7\r\n";
        let expected = ServerMemory { used: Some(1_024.0), max: Some(0.0), evicted: Some(7.0) };
        assert_eq!(ServerMemory::parse(info), expected);
        assert_eq!(ServerMemory::parse(""), ServerMemory::default());
    }
}
