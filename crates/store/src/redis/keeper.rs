//! Supervises one shard of Redis, so that the daemon's session survives broken connections, restarts,
//! failovers and slot migrations.
//!
//! A *shard* is a single Redis server, or one of the hash slots that hold the buckets in a Redis Cluster. A
//! *session* is the daemon's use of the data. The *member* is the region's main daemon, which votes in Raft.
//! A *replica* is a further daemon that uses the same Redis.
//!
//! Each shard has its own supervisor, so the others go on meanwhile. Only the end of the session stops all.

use super::attach::{self, AttachedShard, inspect_shard};
use super::backoff::Backoff;
use super::connection::{Address, Connection};
use super::error::CallError;
use super::lane::renew_on;
use super::recovery::RedisRecovery;
use super::shard_clock::ShardClock;
use super::state::{ConnectionCell, LiveConnection, RedisState, ShardSession, ShardState};
use super::timeouts::ABANDON_AFTER;
use super::writers::Writers;
use super::{follow, heartbeat, installation, stop};
use crate::SessionState;
use quorate_bugs::{Bug, planted};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// Watches one shard, and reconnects to its primary after a fault.
pub(super) struct ShardSupervisor<'a> {
    state: &'a RedisState,
    index: usize,
    /// The control connections of all shards.
    cells: &'a [Arc<ConnectionCell>],
    /// Receives each shard's primary after every periodic look-up.
    located: watch::Receiver<Vec<Address>>,
    /// The shard's former server is known to have stopped serving: it has said that it is no primary, or the
    /// member has fenced it.
    has_former_server_stopped: bool,
}

impl<'a> ShardSupervisor<'a> {
    pub(super) fn new(
        (state, index): (&'a RedisState, usize),
        cells: &'a [Arc<ConnectionCell>],
        located: watch::Receiver<Vec<Address>>,
    ) -> Self {
        Self { state, index, cells, located, has_former_server_stopped: false }
    }

    /// Supervises the shard, and returns why the session has ended. A stopping daemon waits for all holders
    /// of `stopping`, so subscribe to it before the session is announced.
    pub(super) async fn run(
        mut self,
        (mut connection, mut attached): AttachedShard,
        mut stopping: watch::Receiver<bool>,
    ) -> CallError {
        loop {
            let Some(mut why) = self.watch(&mut connection, &attached, &mut stopping).await else {
                drop(stopping);
                return std::future::pending().await;
            };
            drop(connection);
            // Make a stopping replica wait for the shard. Unlike a member, it has no disk on which to leave
            // its calls.
            let _stopping = self.state.sharing.is_replica.then_some(stopping);
            let (since, mut backoff) = (Instant::now(), Backoff::new());
            (connection, attached) = loop {
                if why == CallError::Fenced || self.state.lost.load(Ordering::SeqCst) {
                    return why;
                }
                self.note_absence(&why);
                let tried = match self.state.primary.locate(&self.state.deployment).await {
                    Ok(mut addresses) => Ok(addresses.swap_remove(self.index)),
                    Err(error) => Err(error),
                };
                let moved =
                    || self.state.primary.moved_from(tried.as_ref().map_or(&[], std::slice::from_ref));
                let rejoined = match &tried {
                    Ok(address) => tokio::select! {
                        rejoined = self.rejoin(&attached, address) => rejoined,
                        () = moved() => Err(CallError::Replaced),
                    },
                    Err(error) => Err(error.clone()),
                };
                match rejoined {
                    Ok(rejoined) => break rejoined,
                    Err(error) => why = error,
                }
                if why != CallError::Fenced && !self.state.lost.load(Ordering::SeqCst) {
                    self.note_absence(&why);
                    tokio::select! {
                        () = backoff.pause() => {}
                        () = moved() => backoff.reset(),
                    }
                }
            };
            stopping = self.state.stopping.subscribe();
            self.note_return(&connection, &attached, since);
        }
    }

    fn shard(&self) -> &ShardState {
        &self.state.shards[self.index]
    }

    /// Watches the shard until its connection is of no more use, and returns why. `None` if the daemon is
    /// stopping and has made its last call.
    async fn watch(
        &mut self,
        connection: &mut Connection,
        attached: &Arc<ShardSession>,
        stopping: &mut watch::Receiver<bool>,
    ) -> Option<CallError> {
        let (state, shard, index) = (self.state, &self.state.shards[self.index], self.index);
        let Some(live) = self.cells[index].live.load_full() else { return Some(CallError::server_left()) };
        self.located.mark_unchanged();
        let located = &mut self.located;
        let is_elsewhere = async {
            while located.changed().await.is_ok() && located.borrow().get(index) == Some(&attached.address) {}
        };
        let keep_record = async {
            match index {
                0 => installation::keep_record_current(state, std::slice::from_ref(&live)).await,
                _ => std::future::pending().await,
            }
        };
        let why = tokio::select! {
            why = heartbeat::watch(state, shard, connection, &live) => Some(why),
            () = state.primary.moved_from(std::slice::from_ref(&attached.address)) => Some(CallError::Replaced),
            () = is_elsewhere => Some(CallError::Replaced),
            never = keep_record => match never {},
            _ = stopping.wait_for(|stops| *stops) => None,
        };
        let why = match why {
            Some(why) => why,
            None => stop::last_call(state, shard, &live).await.err()?,
        };
        self.cells[index].live.store(None);
        self.has_former_server_stopped = matches!(why, CallError::NotPrimary(_));
        let is_member = !state.sharing.is_replica && !state.sharing.is_standby;
        if let Some(writers) = attached.writers.as_ref().filter(|_| why == CallError::Replaced && is_member) {
            shard.leave();
            self.has_former_server_stopped =
                RedisRecovery::new((state, index), (attached, writers), connection).stop_server().await;
        }
        Some(why)
    }

    /// Records that the shard is down. Workers keep using its server unless `why` casts doubt on it.
    fn note_absence(&self, why: &CallError) {
        let (state, shard) = (self.state, self.shard());
        if why.doubts_server() || *why == CallError::ReplicaBlocked {
            shard.leave();
        }
        let was_down = shard.is_down();
        shard.set_down(Some(why.to_string()));
        state.primary.set_in_doubt(true);
        if self.cells.iter().all(|cell| cell.live.load().is_none()) {
            state.detach(why);
        } else if !was_down {
            quorate_logging::warn!(shard = self.index, fault = %why, "a shard of Redis is away");
        }
    }

    /// Records that the shard is usable again, and lets workers use its server.
    fn note_return(&self, connection: &Connection, attached: &Arc<ShardSession>, since: Instant) {
        let state = self.state;
        self.shard().open(&self.cells[self.index], connection, attached);
        state.primary.set_in_doubt(false);
        let (server, after_ms) = (&attached.address, since.elapsed().as_millis());
        if state.session.borrow().session().is_some() {
            return quorate_logging::info!(shard = self.index, %server, after_ms, "a shard of Redis is back");
        }
        quorate_logging::info!(kept = true, %server, after_ms, "attached to Redis");
        state.session.send_replace(SessionState::Attached(attached.session));
    }

    /// Connects to the shard's primary, and makes sure that it has all of the `former` session's data.
    async fn rejoin(
        &self,
        former: &Arc<ShardSession>,
        address: &Address,
    ) -> Result<AttachedShard, CallError> {
        let (state, shard) = (self.state, self.shard());
        let connection = state.deployment.connect(address).await?;
        if let Some(why) = &connection.info.unusable {
            return Err(CallError::NotPrimary(why.clone()));
        }
        inspect_shard(state, shard, &connection, address).await?;
        let info = &connection.info;
        if *address != former.address || !info.continues(&former.server) || info.hides_failovers() {
            shard.leave();
        }
        if state.lost.load(Ordering::SeqCst) {
            return Err(state.declare_lost("Redis has evicted keys"));
        }
        let attached = match former.is_over() {
            true => Arc::new(former.on(info, address)),
            false => Arc::clone(former),
        };
        match &former.writers {
            None => attach::rejoin_shared(shard, &connection).await?,
            Some(_) if state.sharing.is_replica => follow::rejoin(shard, &connection, &attached).await?,
            Some(writers) if former.is_over() => {
                let is_sole_primary = self.has_former_server_stopped || info.run_id == former.server.run_id;
                let has_moved = shard.migration().is_some()
                    || info.is_cluster_node
                        && *address != former.address
                        && !info.descends_from(&former.server);
                let is_sole_primary = is_sole_primary && !info.hides_failovers();
                self.run_recovery(&connection, (&attached, writers), is_sole_primary, has_moved).await?;
            }
            Some(_) => self.catch_up(&connection, &attached).await?,
        }
        if former.is_over() {
            *shard.migration() = None;
        }
        Ok((connection, attached))
    }

    /// Resends the calls that the server lacks. `is_sole_primary` says that the former server is known to
    /// have stopped. `has_moved` says that the shard may have migrated here key by key.
    async fn run_recovery(
        &self,
        connection: &Connection,
        (attached, writers): (&Arc<ShardSession>, &Writers),
        is_sole_primary: bool,
        has_moved: bool,
    ) -> Result<(), CallError> {
        let (state, shard) = (self.state, self.shard());
        if state.sharing.is_standby {
            // A standby gives up: the member may be back on the former server, and nothing would stop both
            // from spending.
            return Err(CallError::Fenced);
        }
        let doubt =
            shard.migration().as_ref().and_then(|of| of.why_incomplete(&connection.info, &attached.address));
        if let Some(why) = doubt.filter(|_| !planted(Bug::RollbackUndetected)) {
            return Err(state.declare_lost(why));
        }
        let call = RedisRecovery::new((state, self.index), (attached, writers), connection);
        let resent = call.restore(is_sole_primary).await?;
        self.catch_up(connection, attached).await?;
        if has_moved {
            // A copy of this server from during the migration may have all sequence numbers, and yet lack
            // keys.
            let live = LiveConnection::new(connection.client.clone(), Arc::clone(attached));
            let renewed = timeout(ABANDON_AFTER, renew_on(shard, &live, None)).await;
            renewed.map_err(|_| CallError::no_answer(ABANDON_AFTER))??;
            writers.journal().own_calls.require_all_calls();
        }
        call.close(resent).await
    }

    /// Writes the latest liveness (the deadline of the region's leases) to a shard of a Redis Cluster, which
    /// has missed renewals while it was down.
    async fn catch_up(&self, connection: &Connection, attached: &Arc<ShardSession>) -> Result<(), CallError> {
        let Some((_, liveness)) = self.state.liveness().filter(|(of, _)| *of == attached.session) else {
            return Ok(());
        };
        let clock = ShardClock::of(self.state, self.shard()).ok_or_else(CallError::server_left)?;
        let live = LiveConnection::new(connection.client.clone(), Arc::clone(attached));
        let renewed =
            timeout(ABANDON_AFTER, renew_on(self.shard(), &live, Some(clock.liveness(liveness)))).await;
        renewed.map_err(|_| CallError::no_answer(ABANDON_AFTER))?.map(drop)
    }
}
