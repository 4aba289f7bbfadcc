//! Maintains a worker thread's own connection to Redis. It follows the *session* (the daemon's use of the
//! data on one server) that the store's control task has opened.

use super::backoff::Backoff;
use super::connection::Connection;
use super::error::CallError;
use super::scripts::{SCRIPTS, run};
use super::state::{ConnectionCell, LiveConnection, ShardSession, ShardState};
use super::wire::{DatasetMark, decode_heartbeat};
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::Micros;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// How long a new connection may take to verify that the daemon still owns the data.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a new connection polls for the owner's next heartbeat, on a server that hides failovers.
const HEARTBEAT_POLL: Duration = Duration::from_millis(25);

/// Keeps a working connection to the `shard` in `cell`, through reconnects and new sessions.
pub(super) async fn supervise(shard: &ShardState, cell: &ConnectionCell) {
    let mut sessions = shard.attached.subscribe();
    while let Some(attached) = next_session(&mut sessions).await {
        tokio::select! {
            never = stay_connected(shard, cell, &attached) => match never {},
            () = session_replaced(&mut sessions, &attached) => cell.live.store(None),
        }
    }
}

async fn stay_connected(
    shard: &ShardState,
    cell: &ConnectionCell,
    attached: &Arc<ShardSession>,
) -> Infallible {
    let mut backoff = Backoff::new();
    loop {
        match open(shard, attached).await {
            Ok(mut connection) => {
                backoff.reset();
                let live = LiveConnection::new(connection.client.clone(), attached.clone());
                cell.open(live.clone());
                tokio::select! {
                    () = connection.lost() => {}
                    () = live.broken.notified() => {}
                }
                cell.live.store(None);
            }
            Err(error) => {
                quorate_logging::debug!(fault = %error, "a worker has no connection to Redis");
                if error == CallError::Fenced {
                    shard.check_now.notify_one();
                }
            }
        }
        backoff.pause().await;
    }
}

/// Waits until there is a session.
async fn next_session(
    sessions: &mut watch::Receiver<Option<Arc<ShardSession>>>,
) -> Option<Arc<ShardSession>> {
    sessions.wait_for(|now| now.as_ref().is_some_and(|now| !now.is_over())).await.ok()?.clone()
}

/// Waits until the daemon has stopped using the server of the `current` session.
async fn session_replaced(
    sessions: &mut watch::Receiver<Option<Arc<ShardSession>>>,
    current: &Arc<ShardSession>,
) {
    if sessions.wait_for(|_| current.is_over()).await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// Connects to the session's server, and verifies that the session is current there.
async fn open(shard: &ShardState, attached: &ShardSession) -> Result<Connection, CallError> {
    let connection = shard.deployment.connect(&attached.address).await?;
    if let Some(why) = &connection.info.unusable {
        return Err(CallError::NotPrimary(why.clone()));
    }
    if connection.info.run_id != attached.server.run_id && !planted(Bug::RollbackUndetected) {
        return Err(CallError::Fenced);
    }
    let late = |_| CallError::no_answer(CHECK_TIMEOUT);
    timeout(CHECK_TIMEOUT, check_session(shard, attached, &connection)).await.map_err(late)??;
    Ok(connection)
}

/// Checks that the session is current on this connection. A server that hides failovers may be another one,
/// with an old copy of the session. Then only a new heartbeat shows that the owner still uses the same data.
async fn check_session(
    shard: &ShardState,
    attached: &ShardSession,
    connection: &Connection,
) -> Result<(), CallError> {
    let written_at = || async {
        let check = attached.keys.heartbeat(Micros::ZERO, Micros::ZERO, DatasetMark::Unchanged, None);
        let answer = run(&connection.client, &SCRIPTS.heartbeat, check).await;
        answer.and_then(decode_heartbeat).map(|answer| answer.written_at)
    };
    let first = written_at().await?;
    if connection.info.hides_failovers() {
        shard.check_now.notify_one();
        while written_at().await? == first {
            tokio::time::sleep(HEARTBEAT_POLL).await;
        }
    }
    Ok(())
}
