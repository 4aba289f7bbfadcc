//! The control task: the background task that keeps a daemon attached to Redis.
//!
//! It opens a *session* (the daemon's exclusive use of the data) on all shards, and has a supervisor from
//! `keeper` watch each shard. When the session ends, it opens another. A *shard* is a single Redis server, or
//! one of the hash slots that hold the buckets in a Redis Cluster.

use super::attach::{AttachedShard, LastSessionState, attach};
use super::backoff::Backoff;
use super::connection::Address;
use super::error::CallError;
use super::follow::follow;
use super::keeper::ShardSupervisor;
use super::server_info::LONG_PAUSE_MS;
use super::state::{ConnectionCell, LiveConnection, RedisState};
use super::timeouts::ABANDON_AFTER;
use super::{receipt_room, sample};
use crate::SessionState;
use fred::clients::Client;
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval};

/// How often the task samples keys and memory, and looks up the primaries.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);

/// Keeps the store attached to Redis, and never returns. `cells` holds the control task's connection to each
/// shard.
pub(super) async fn supervise(state: &RedisState, cells: &[Arc<ConnectionCell>], history: LastSessionState) {
    let is_member = !state.sharing.is_replica && !state.is_standalone();
    let control = ControlTask { state, cells, history, backoff: Backoff::new() };
    tokio::select! {
        never = control.run() => match never {},
        never = state.primary.run(&state.deployment, is_member) => match never {},
    }
}

struct ControlTask<'a> {
    state: &'a RedisState,
    cells: &'a [Arc<ConnectionCell>],
    history: LastSessionState,
    backoff: Backoff,
}

impl ControlTask<'_> {
    async fn run(mut self) -> Infallible {
        let (state, primary) = (self.state, &self.state.primary);
        loop {
            let located = primary.locate(&state.deployment).await;
            let tried = located.clone().unwrap_or_default();
            let attached = match located {
                Ok(addresses) => tokio::select! {
                    attached = self.attach(addresses) => attached,
                    () = primary.moved_from(&tried) => Err(CallError::Replaced),
                },
                Err(error) => Err(error),
            };
            let why = match attached {
                Ok(shards) => self.serve(shards).await,
                Err(error) => error,
            };
            self.cells.iter().for_each(|cell| cell.live.store(None));
            // Detach first. While the store is attached, the lease loop reports when its data began, and a
            // shard without a session no longer knows that.
            state.detach(&why);
            for shard in &state.shards {
                shard.end_session();
            }
            state.installation.iter().for_each(|check| check.set_watching(false));
            primary.set_in_doubt(true);
            tokio::select! {
                () = self.backoff.pause() => {}
                () = state.sharing.consent.given() => {}
                () = primary.moved_from(&tried) => self.backoff.reset(),
            }
        }
    }

    async fn attach(&mut self, addresses: Vec<Address>) -> Result<Vec<AttachedShard>, CallError> {
        match self.state.sharing.is_replica {
            true => follow(self.state, addresses).await,
            false => attach(self.state, addresses, &mut self.history).await,
        }
    }

    /// Announces the session and supervises its shards. Returns why the session has ended.
    async fn serve(&mut self, shards: Vec<AttachedShard>) -> CallError {
        let (state, cells, began) = (self.state, self.cells, Instant::now());
        let stopping = Vec::from_iter(shards.iter().map(|_| state.stopping.subscribe()));
        publish(state, cells, &shards);
        state.primary.set_in_doubt(false);
        let located = watch::Sender::new(Vec::new());
        let keep = |(index, (shard, stopping))| {
            ShardSupervisor::new((state, index), cells, located.subscribe()).run(shard, stopping)
        };
        let mut keepers: FuturesUnordered<_> =
            shards.into_iter().zip(stopping).enumerate().map(keep).collect();
        let why = tokio::select! {
            Some(why) = keepers.next() => why,
            never = sample_and_locate(state, cells, &located) => match never {},
            never = receipt_room::follow(state, cells) => match never {},
        };
        self.history.note_end(state, &why);
        if began.elapsed() > ABANDON_AFTER {
            self.backoff.reset();
        }
        why
    }
}

/// Makes a new session's connections available to calls, and announces the session.
fn publish(state: &RedisState, cells: &[Arc<ConnectionCell>], shards: &[AttachedShard]) {
    for ((shard, cell), (connection, attached)) in state.shards.iter().zip(cells).zip(shards) {
        *shard.migration() = None;
        shard.open(cell, connection, attached);
    }
    note_masters(state);
    let Some((_, attached)) = shards.first() else { return };
    quorate_logging::info!(kept = attached.session.kept, server = %attached.address, "attached to Redis");
    for limitation in state.health().limitations {
        quorate_logging::warn!(limitation, "this Redis has a limitation");
    }
    let pause_ms = shards.iter().map(|(connection, _)| connection.info.pause_ms).max();
    if let Some(pause_ms) = pause_ms.filter(|ms| *ms > LONG_PAUSE_MS) {
        quorate_logging::info!(pause_ms, "expiring keys can block Redis for `pause_ms`; set `hz 100` there");
    }
    state.session.send_replace(SessionState::Attached(attached.session));
}

/// Notes how many masters a Redis Cluster has. That matters because a lone master is its own majority, and so
/// keeps serving after it has been replaced.
fn note_masters(state: &RedisState) {
    let all = Vec::from_iter(state.shards.iter().filter_map(|shard| shard.attached.borrow().clone()));
    let has_several = all.iter().zip(all.iter().skip(1)).any(|(a, b)| a.address != b.address);
    let are_nodes = all.iter().all(|attached| attached.server.is_cluster_node);
    state.sharing.stops_old_primaries.store(are_nodes && has_several, Ordering::SeqCst);
    let masters = BTreeSet::from_iter(all.iter().map(|attached| attached.address.to_string()));
    state.has_two_masters.store(are_nodes && masters.len() == 2, Ordering::Relaxed);
}

/// Periodically samples the servers and looks up the primaries, because a partitioned primary does not know
/// that it was replaced.
async fn sample_and_locate(
    state: &RedisState,
    cells: &[Arc<ConnectionCell>],
    located: &watch::Sender<Vec<Address>>,
) -> Infallible {
    let mut ticks = interval(SAMPLE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut first = true;
    loop {
        ticks.tick().await;
        note_masters(state);
        let connections: Option<Vec<_>> = cells.iter().map(|cell| cell.live.load_full()).collect();
        if let (Some(metrics), Some(shard), Some(connections)) =
            (state.metrics.get(), state.shards.first(), connections)
            && !state.sharing.is_replica
            && let Err(error) =
                sample::update_metrics(&client_per_server(&connections), &shard.prefix, metrics).await
        {
            // The next heartbeat detects any effect on the session.
            quorate_logging::debug!(fault = %error, "Redis' keys cannot be sampled");
        }
        if std::mem::take(&mut first) || !state.deployment.primary_may_move() {
            continue;
        }
        match state.primary.locate(&state.deployment).await {
            Ok(addresses) => drop(located.send_replace(addresses)),
            Err(error) => quorate_logging::debug!(fault = %error, "cannot look up the Redis primary"),
        }
    }
}

fn client_per_server(connections: &[Arc<LiveConnection>]) -> Vec<Client> {
    let mut servers: Vec<&Arc<LiveConnection>> = Vec::new();
    for live in connections {
        if !servers.iter().any(|known| known.attached.address == live.attached.address) {
            servers.push(live);
        }
    }
    servers.into_iter().map(|live| live.client.clone()).collect()
}
