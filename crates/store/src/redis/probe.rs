//! Tests that a Redis server can run decisions, before the daemon uses it. Heartbeats use one key and few
//! commands, so they can succeed where every decision would fail.

use super::connection::Connection;
use super::error::CallError;
use super::scripts::{SCRIPTS, ScriptCall, run};
use super::timeouts::ABANDON_AFTER;
use super::wire::{KeyPrefix, decode_probe};
use tokio::time::timeout;

/// Returns warnings about what the server does not report or allow, or an error if it cannot serve decisions.
pub(super) async fn probe(connection: &Connection, prefix: &KeyPrefix) -> Result<Vec<String>, CallError> {
    if connection.info.is_too_old {
        let version = connection.info.version.as_deref().unwrap_or_default();
        return Err(CallError::Refused(format!(
            "it is {version}, which lacks commands that Quorate needs; use Redis 6.2 or newer, or Valkey"
        )));
    }
    let call = ScriptCall { keys: prefix.probes(), args: Vec::new() };
    let answer = timeout(ABANDON_AFTER, run(&connection.client, &SCRIPTS.probe, call)).await;
    let counts_keys = match answer.map_err(|_| CallError::no_answer(ABANDON_AFTER))? {
        Ok(answer) => decode_probe(answer)?,
        Err(error) if error.is_migration() => true,
        Err(CallError::Refused(why)) if why.contains("CROSSSLOT") => {
            return Err(CallError::Refused(
                "it is in cluster mode (CROSSSLOT); begin store.redis.url with redis-cluster://, or with \
                 rediss-cluster:// for TLS"
                    .to_owned(),
            ));
        }
        Err(error) => return Err(error),
    };
    let uncounted = "scripts may not call DBSIZE, so caller_limits.buckets has no effect";
    Ok(connection.info.limitation().into_iter().chain((!counts_keys).then(|| uncounted.to_owned())).collect())
}
