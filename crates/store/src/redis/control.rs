//! The control task: attaches to Redis, publishes the session, monitors it, and reattaches after a failure.

use super::attach::{AttachedShard, SessionHistory, attach, clock_stepped};
use super::backoff::Backoff;
use super::clock::{ClockReading, TOLERANCE};
use super::connection::{Address, Connection, info};
use super::error::CallError;
use super::follow::follow;
use super::scripts::{SCRIPTS, run};
use super::server_info::{LONG_PAUSE_MS, ServerInfo};
use super::state::{ConnectionCell, LiveConnection, RedisState, ShardState};
use super::timeouts::{ABANDON_AFTER, META_TTL};
use super::wire::{DatasetMark, decode_heartbeat};
use super::{installation, receipt_room, sample};
use crate::SessionState;
use fred::clients::Client;
use futures::stream::{FuturesUnordered, StreamExt};
use quorate_bugs::{Bug, planted};
use quorate_clock as clock;
use quorate_quota::amount::Micros;
use quorate_telemetry::metrics::StoreCall;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{MissedTickBehavior, interval, timeout};

/// How often the task checks the session, the clock and the round-trip time.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);
/// The same on a replica, of which Redis may have hundreds.
const REPLICA_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// How often a heartbeat writes the meta key, which shows that the daemon is alive.
const HEARTBEATS_PER_WRITE: u32 = 5;
/// How often the task rereads `INFO`, unless the server may evict keys: then every heartbeat does.
const HEARTBEATS_PER_INFO: u32 = 50;
const REPLICA_HEARTBEATS_PER_INFO: u32 = 10;
/// How often the task samples keys and memory, and looks up the primaries.
const SURVEY_INTERVAL: Duration = Duration::from_secs(10);
/// A server that is silent for this long is reported down. After [`ABANDON_AFTER`] its connection is dropped.
const REPORT_DOWN_AFTER: Duration = Duration::from_secs(1);

/// Keeps the store attached, and never returns. `cells` has one element for each shard.
pub(super) async fn supervise(state: &RedisState, cells: &[Arc<ConnectionCell>], history: SessionHistory) {
    let is_member =
        !state.sharing.is_replica && !state.shards.iter().any(|shard| shard.prefix.is_standalone());
    let control = Control { state, cells, history, followed: None, backoff: Backoff::new() };
    tokio::select! {
        never = control.run() => match never {},
        never = state.primary.run(&state.deployment, is_member) => match never {},
    }
}

struct Control<'a> {
    state: &'a RedisState,
    cells: &'a [Arc<ConnectionCell>],
    history: SessionHistory,
    /// On a replica: the last dataset.
    followed: Option<u64>,
    backoff: Backoff,
}

impl Control<'_> {
    async fn run(mut self) -> Infallible {
        let (state, primary) = (self.state, &self.state.primary);
        loop {
            let located = primary.locate(&state.deployment).await;
            let tried = located.clone().unwrap_or_default();
            let why = match located {
                Ok(addresses) => tokio::select! {
                    why = self.serve(addresses) => why,
                    () = primary.moved_from(&tried) => replaced(),
                },
                Err(error) => error,
            };
            self.cells.iter().for_each(|cell| cell.live.store(None));
            detach(state, &why);
            state.installation.iter().for_each(|check| check.set_watching(false));
            primary.set_in_doubt(true);
            tokio::select! {
                () = self.backoff.pause() => {}
                () = state.sharing.consent.given() => {}
                () = primary.moved_from(&tried) => self.backoff.reset(),
            }
        }
    }

    /// Attaches to these servers, and watches them until that fails.
    async fn serve(&mut self, addresses: Vec<Address>) -> CallError {
        let attached = match self.state.sharing.is_replica {
            true => follow(self.state, addresses, &mut self.followed).await,
            false => attach(self.state, addresses, &mut self.history).await,
        };
        let mut shards = match attached {
            Ok(shards) => shards,
            Err(error) => return error,
        };
        let (connections, began) = (publish(self.state, self.cells, &shards), clock::now());
        self.state.primary.set_in_doubt(false);
        let error = watch_all(self.state, &mut shards, &connections).await;
        self.history.ousted |= error == CallError::Fenced;
        if (clock::now() - began).to_duration() > ABANDON_AFTER {
            self.backoff.reset();
        }
        error
    }
}

fn replaced() -> CallError {
    CallError::Unknown("another server is the primary".to_owned())
}

fn publish(
    state: &RedisState,
    cells: &[Arc<ConnectionCell>],
    shards: &[AttachedShard],
) -> Vec<Arc<LiveConnection>> {
    let on_cluster_nodes = shards.iter().all(|(connection, _)| connection.info.is_cluster_node);
    // A lone master is its own majority, so it never stops itself.
    let has_several_masters =
        shards.iter().zip(shards.iter().skip(1)).any(|((_, a), (_, b))| a.address != b.address);
    state.sharing.stops_old_primaries.store(on_cluster_nodes && has_several_masters, Ordering::SeqCst);
    let mut connections = Vec::with_capacity(shards.len());
    for ((shard, cell), (connection, attached)) in state.shards.iter().zip(cells).zip(shards) {
        let live = LiveConnection::new(connection.client.clone(), attached.clone());
        cell.open(live.clone());
        shard.attached.send_if_modified(|now| {
            let modified = !now.as_ref().is_some_and(|now| Arc::ptr_eq(now, attached));
            *now = Some(attached.clone());
            modified
        });
        connections.push(live);
    }
    if let Some((_, attached)) = shards.first() {
        if state.session.borrow().session().is_none() {
            quorate_logging::info!(kept = attached.session.kept, server = %attached.address, "attached to Redis");
            for limitation in state.health().limitations {
                quorate_logging::warn!(limitation, "this Redis has a limitation");
            }
            let pause_ms = shards.iter().map(|(connection, _)| connection.info.pause_ms).max();
            if let Some(pause_ms) = pause_ms.filter(|ms| *ms > LONG_PAUSE_MS) {
                quorate_logging::info!(
                    pause_ms,
                    "expiring keys can block Redis for `pause_ms`; set `hz 100` there"
                );
            }
        }
        state.session.send_replace(SessionState::Attached(attached.session));
    }
    connections
}

/// Publishes the loss of the control connection. Workers keep their session unless the data or its ownership
/// is lost.
fn detach(state: &RedisState, error: &CallError) {
    let ends = matches!(error, CallError::Fenced | CallError::NotPrimary(_) | CallError::AwaitsMember(_))
        || state.lost.load(Ordering::SeqCst)
        // Nobody would report what it counts on the old primary.
        || state.sharing.is_replica && *error == replaced();
    // This comes first. A shard without a session no longer knows when its dataset starts, and the lease loop
    // reports that time for as long as it is attached.
    let before = state.session.send_replace(SessionState::Detached { why: error.to_string() });
    state.has_failed.store(true, Ordering::Relaxed);
    if ends {
        for shard in &state.shards {
            shard.end_session();
        }
    }
    if before.session().is_some() {
        quorate_logging::warn!(fault = %error, "detached from Redis");
    }
}

/// Monitors all shards until one fails.
async fn watch_all(
    state: &RedisState,
    shards: &mut [AttachedShard],
    connections: &[Arc<LiveConnection>],
) -> CallError {
    let addresses: Vec<Address> = shards.iter().map(|(_, attached)| attached.address.clone()).collect();
    let all = state.shards.iter().zip(shards.iter_mut()).zip(connections);
    let watched = all.map(|((shard, (connection, _)), live)| watch(state, shard, connection, live));
    let mut watched: FuturesUnordered<_> = watched.collect();
    tokio::select! {
        Some(error) = watched.next() => error,
        error = survey(state, &addresses, connections) => error,
        never = installation::keep(state, connections) => match never {},
        never = receipt_room::follow(state, connections) => match never {},
    }
}

/// Periodically samples the servers and looks up the primaries, because a partitioned primary does not know
/// that it was replaced.
async fn survey(state: &RedisState, addresses: &[Address], connections: &[Arc<LiveConnection>]) -> CallError {
    let mut ticks = interval(SURVEY_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut first = true;
    loop {
        ticks.tick().await;
        if let (Some(metrics), Some(shard)) = (state.metrics.get(), state.shards.first())
            && !state.sharing.is_replica
            && let Err(error) =
                sample::update_metrics(&client_per_server(connections), &shard.prefix, metrics).await
        {
            // The next heartbeat detects any effect on the session.
            quorate_logging::debug!(fault = %error, "Redis' keys cannot be sampled");
        }
        if std::mem::take(&mut first) || !state.deployment.primary_may_move() {
            continue;
        }
        match state.primary.locate(&state.deployment).await {
            Ok(now) if now != addresses => return replaced(),
            Ok(_) => {}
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

/// Sends heartbeats until the connection, the session or the data is lost. Returns the cause.
async fn watch(
    state: &RedisState,
    shard: &ShardState,
    connection: &mut Connection,
    live: &LiveConnection,
) -> CallError {
    let client = connection.client.clone();
    let is_replica = state.sharing.is_replica;
    let mut ticks = interval(if is_replica { REPLICA_HEARTBEAT_INTERVAL } else { HEARTBEAT_INTERVAL });
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut heartbeats, mut refused) = (0_u32, false);
    let mut trail = HeartbeatTrail::default();
    // Where `INFO` hides failovers, only a missing write reveals one.
    let per_write = if connection.info.hides_failovers() { 1 } else { HEARTBEATS_PER_WRITE };
    loop {
        // Only a write reveals that the server is no longer the primary.
        let writes = tokio::select! {
            () = connection.lost() => return CallError::Unknown("the connection was closed".to_owned()),
            () = live.broken.notified() => return CallError::Unknown("a call on it failed".to_owned()),
            _ = ticks.tick() => heartbeats.is_multiple_of(if refused { 2 } else { per_write }),
            () = shard.check_now.notified() => true,
        };
        // A server that refuses writes may still serve reads, so only a write proves its recovery.
        let proves_health = writes || !refused;
        let writes = writes && !is_replica;
        match await_answer(state, shard, heartbeat(state, shard, live, &mut trail, writes, proves_health))
            .await
        {
            Ok(accepted) if proves_health => refused = !accepted,
            Ok(_) => {}
            Err(error) => return error,
        }
        heartbeats = heartbeats.wrapping_add(1);
        let per_info = match (is_replica, shard.health().evicts.is_some()) {
            (_, true) => 1,
            (true, false) => REPLICA_HEARTBEATS_PER_INFO,
            (false, false) => HEARTBEATS_PER_INFO,
        };
        if heartbeats.is_multiple_of(per_info) {
            match await_answer(state, shard, info(&client)).await {
                Ok(now) if shard.check_evictions(&now) => {
                    return CallError::Unknown(
                        "Redis has evicted keys, so its data counts as lost".to_owned(),
                    );
                }
                Ok(now) if now.run_id == connection.info.run_id && same_lineage(&connection.info, &now) => {
                    shard.health().evicts = now.evicts;
                    state.sharing.saw_replication.fetch_or(now.is_replicated, Ordering::SeqCst);
                }
                // Reattaching determines whether data was lost.
                Ok(_) => return CallError::Unknown("Redis' role or its replication has changed".to_owned()),
                Err(error) => return error,
            }
        }
    }
}

fn same_lineage(before: &ServerInfo, now: &ServerInfo) -> bool {
    now.unusable.is_none() && (now.replication == before.replication || now.replication_may_change)
}

/// Waits for an answer. A slow server is reported down and doubted, and eventually given up.
async fn await_answer<T>(
    state: &RedisState,
    shard: &ShardState,
    exchange: impl Future<Output = Result<T, CallError>>,
) -> Result<T, CallError> {
    tokio::pin!(exchange);
    if let Ok(answer) = timeout(REPORT_DOWN_AFTER, &mut exchange).await {
        return answer;
    }
    shard.health().down = Some(format!("Redis has not answered for {REPORT_DOWN_AFTER:?}"));
    state.primary.set_in_doubt(true);
    let answer = timeout(ABANDON_AFTER.saturating_sub(REPORT_DOWN_AFTER), &mut exchange).await;
    state.primary.set_in_doubt(!matches!(answer, Ok(Ok(_))));
    answer.unwrap_or_else(|_| Err(CallError::no_answer(ABANDON_AFTER)))
}

/// What earlier heartbeats on one connection saw.
#[derive(Default)]
struct HeartbeatTrail {
    /// The meta key has left for another server of the cluster.
    migrating: bool,
}

/// Checks the session and reads the clock. Returns `false` if Redis refuses the call.
async fn heartbeat(
    state: &RedisState,
    shard: &ShardState,
    live: &LiveConnection,
    trail: &mut HeartbeatTrail,
    writes: bool,
    proves_health: bool,
) -> Result<bool, CallError> {
    let ttl = if writes { META_TTL } else { Micros::ZERO };
    let checkpoint = if writes { shard.clock_checkpoint() } else { None };
    let call = live.attached.keys.heartbeat(
        ttl,
        live.attached.writes.written_at(),
        DatasetMark::Unchanged,
        checkpoint,
    );
    let sent = clock::now();
    let outcome = run(&live.client, &SCRIPTS.heartbeat, call).await.and_then(decode_heartbeat);
    let received = clock::now();
    if let Some(metrics) = shard.metrics.get() {
        metrics.called(StoreCall::Heartbeat, (received - sent).to_duration());
    }
    let answer = match outcome {
        Ok(answer) => answer,
        // The other shards still serve, so the store is not down. The migration ends with `MOVED`.
        Err(error) if error.is_migration() => {
            if !std::mem::replace(&mut trail.migrating, true) {
                let limitation = format!("a slot is migrating, and its buckets are unavailable ({error})");
                quorate_logging::warn!(limitation, "this Redis has a limitation");
                shard.health().limitations.push(limitation);
            }
            return Ok(false);
        }
        // For example out of memory: writes fail, but the session stays valid.
        Err(error @ CallError::Refused(_)) => {
            shard.health().down = Some(error.to_string());
            return Ok(false);
        }
        Err(error) => {
            if matches!(error, CallError::NotPrimary(_)) {
                shard.lost.store(true, Ordering::SeqCst);
            }
            return Err(error);
        }
    };
    // A reversed migration may have left buckets on the other server.
    let has_migrated = trail.migrating && !planted(Bug::RollbackUndetected);
    if has_migrated || live.attached.writes.confirm(answer.write).is_err() {
        shard.lost.store(true, Ordering::SeqCst);
        return Err(CallError::lost_writes());
    }
    live.attached.record_marks(answer);
    if proves_health {
        shard.health().down = None;
    }
    state.observe_rtt((received - sent).to_duration());
    follow_clock(shard, (sent, received, answer.time)).map(|()| true)
}

/// Narrows the bounds on Redis' clock with one exchange. A step that they cannot follow is data loss.
fn follow_clock(
    shard: &ShardState,
    (sent, received, time): (Micros, Micros, Micros),
) -> Result<(), CallError> {
    let mut clock = shard.clock();
    let Some(clock) = clock.as_mut() else { return Ok(()) };
    let lag = clock.lag();
    if let ClockReading::Step(by) = clock.observe(sent, received, time) {
        shard.lost.store(true, Ordering::SeqCst);
        return Err(clock_stepped(by));
    }
    if clock.lag() > lag + TOLERANCE {
        quorate_logging::info!(
            ms = clock.lag().0 / 1_000,
            "Redis' clock has stepped back; its data stays in use"
        );
    }
    Ok(())
}
