//! Lets a standby watch the daemon that owns a region's buckets, without disturbing it.
//!
//! A *standby* is a daemon that takes the region over if its main daemon (the *member*) fails. The *meta key*
//! records which daemon owns the buckets. A *session* is one daemon's ownership of them.

use super::checkpoint::{ClockCheckpoint, MachineClocks};
use super::connection::{Connection, info};
use super::error::CallError;
use super::scripts::{SCRIPTS, ScriptCall, run};
use super::standby_promise;
use super::state::RedisState;
use super::timeouts::ABANDON_AFTER;
use super::wire::{MetaKey, decode_meta};
use crate::{SessionOwner, TAKEOVER_AFTER};
use futures::future::try_join_all;
use quorate_clock as clock;
use quorate_quota::amount::Micros;
use tokio::time::timeout;

/// A standby's connections to the Redis primaries, on which it watches the owner of the buckets.
pub struct OwnerWatch {
    pub(super) state: RedisState,
    pub(super) connections: Vec<Connection>,
}

/// What a standby has read in the meta keys of its region's Redis.
#[derive(Clone, Debug)]
pub struct OwnerObservation {
    /// The last owner of the buckets, and the age of its heartbeat. `None` if a takeover would not keep the
    /// data.
    pub owner: Option<SessionOwner>,
    /// The run ids of the servers that the standby saw. A takeover attaches to no others.
    pub(super) run_ids: Vec<String>,
    /// The session in the first shard's meta key.
    session: Option<u64>,
    is_in_recovery: bool,
}

impl OwnerWatch {
    /// Reads every shard's meta key.
    ///
    /// # Errors
    /// The reason why Redis is unusable, for operators.
    pub async fn look(&mut self) -> Result<OwnerObservation, String> {
        let seen = timeout(ABANDON_AFTER, self.read()).await;
        let seen = seen.unwrap_or_else(|_| Err(CallError::no_answer(ABANDON_AFTER)));
        let owner = seen.as_ref().ok().and_then(|seen| seen.owner);
        let is_in_recovery = seen.as_ref().is_ok_and(|seen| seen.is_in_recovery);
        if is_in_recovery || owner.is_none_or(|owner| owner.silent_for >= TAKEOVER_AFTER) {
            // The member may have moved to another primary.
            self.connections.clear();
        }
        seen.map_err(|error| error.to_string())
    }

    /// Records on disk that the standby is about to take over from the owner that it has `seen`. Returns
    /// false if that fails, and the takeover must then not begin.
    pub async fn record_takeover(&self, seen: &OwnerObservation) -> bool {
        standby_promise::record_takeover(&self.state.server_record, seen.session).await
    }

    async fn read(&mut self) -> Result<OwnerObservation, CallError> {
        let deployment = &self.state.deployment;
        if self.connections.is_empty() {
            let addresses = deployment.locate().await?;
            self.connections =
                try_join_all(addresses.iter().map(|address| deployment.connect(address))).await?;
        }
        let shards = self.connections.iter().enumerate();
        let read = shards.map(|(index, connection)| read_owner((&self.state, index), connection));
        let (metas, owners): (Vec<_>, Vec<_>) = try_join_all(read).await?.into_iter().unzip();
        let session = metas.iter().flatten().next().map(|meta| meta.session);
        let is_in_recovery = metas.iter().flatten().any(MetaKey::is_in_recovery);
        let common = owners.into_iter().reduce(|a, b| {
            a.zip(b).filter(|(a, b)| a.dataset_id == b.dataset_id).map(|(a, b)| SessionOwner {
                silent_for: a.silent_for.min(b.silent_for),
                replica_gate_open_for: a.replica_gate_open_for.min(b.replica_gate_open_for),
                ..a
            })
        });
        let run_ids = self.connections.iter().map(|connection| connection.info.run_id.clone()).collect();
        Ok(OwnerObservation { owner: common.flatten(), run_ids, session, is_in_recovery })
    }
}

async fn read_owner(
    (state, index): (&RedisState, usize),
    connection: &Connection,
) -> Result<(Option<MetaKey>, Option<SessionOwner>), CallError> {
    let server = info(&connection.client).await?;
    if let Some(why) = server.unusable {
        return Err(CallError::NotPrimary(why));
    }
    let call = ScriptCall { keys: state.shards[index].prefix.metas(), args: Vec::new() };
    let sent = clock::now();
    let meta = match decode_meta(run(&connection.client, &SCRIPTS.follow, call).await?) {
        Err(CallError::Fenced) => return Ok((None, None)),
        other => other?,
    };
    let owner = SessionOwner {
        dataset_id: meta.dataset_id,
        silent_for: meta.time - meta.written_at,
        replica_gate_open_for: meta.gate.map(|gate| gate.until - meta.time),
    };
    let is_alive = (Micros::ZERO..TAKEOVER_AFTER).contains(&owner.silent_for);
    // These are the checks by which a new session decides whether to keep the data.
    let same_server = meta.records_server(&server) && !server.hides_restarts() && !server.may_have_evicted();
    let clock =
        ClockCheckpoint::resume(meta.checkpoint, MachineClocks::read(), (sent, clock::now(), meta.time));
    standby_promise::follow_session((state, index), connection, &meta, is_alive).await?;
    Ok((Some(meta), (is_alive || same_server && clock.is_ok()).then_some(owner)))
}
