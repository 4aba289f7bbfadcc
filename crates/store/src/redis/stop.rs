//! A clean stop, in which a daemon hands its recent calls to another daemon. That one can resend them if
//! Redis loses them in a failover.
//!
//! The *member* is the region's main daemon, which votes in Raft. A *replica* is a further daemon that uses
//! the same Redis.
//!
//! A replica leaves its calls in Redis, and waits until the member has taken them. A member leaves its own,
//! with those of such replicas, in its [note](crate::StopNote) on disk. It also leaves them in Redis for a
//! moment, for a successor that starts on another data folder.

use super::error::CallError;
use super::handover::{self, Handover, ShardAtStop};
use super::lane::Lane;
use super::shards::Shards;
use super::state::{LiveConnection, RedisState, ShardState};
use super::succession::MEMBER_HANDOVER_TTL;
use super::wire::{MembershipStep, SessionKeys};
use super::writers::Writers;
use super::{follow, heartbeat};
use crate::resend::MembershipStatus;
use futures::future::join_all;
use quorate_quota::amount::Micros;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How long a member waits for each step of its stop.
const STEP_WITHIN: Duration = Duration::from_secs(1);
/// How long Redis keeps a stopped replica's calls until the member collects them. A failover to a copy of
/// Redis that lags further cannot be recovered anyway.
const KEPT_FOR: Micros = Micros::seconds(60);
/// How long a stopping replica waits for the member to collect its calls, if Redis cannot fail over.
const BRIEF_WAIT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Hands the daemon's recent calls to a member, and ends the tasks of all handles. A replica waits up to
/// `within` for Redis and its member, but at least for [`STEP_WITHIN`].
pub(super) async fn close(shards: &Shards, within: Duration) {
    let state = &shards.state;
    let within = if state.sharing.is_replica { within.max(STEP_WITHIN) } else { STEP_WITHIN };
    let is_first = !state.stopping.send_replace(true);
    // Each shard's supervisor holds a receiver until it has made its last call.
    if timeout(within, state.stopping.closed()).await.is_err() && state.sharing.is_replica {
        warn_of_calls(&state.health().down.unwrap_or_else(|| "the member is away".to_owned()));
    }
    if is_first && !state.sharing.is_replica && !state.sharing.is_standby {
        join_all(shards.lanes.iter().enumerate().map(|(index, lane)| leave_calls(state, index, lane))).await;
    }
    state.closed.send_replace(true);
    let _ = timeout(STEP_WITHIN, state.closed.closed()).await;
}

/// Makes a stopping daemon's last call on one shard. A member sends a heartbeat, and a replica hands over its
/// calls. After an error, a replica must find the shard again and repeat this.
pub(super) async fn last_call(
    state: &RedisState,
    shard: &ShardState,
    live: &LiveConnection,
) -> Result<(), CallError> {
    let Some(writers) = live.attached.writers.as_ref().filter(|_| !state.sharing.is_standby) else {
        return Ok(());
    };
    if !state.sharing.is_replica {
        // This collects the calls of replicas that have stopped together with their member.
        return heartbeat::once(state, shard, live).await;
    }
    match leave_membership(state, shard, (live, writers)).await {
        // A full Redis would refuse again.
        Err(error @ CallError::Refused(_)) if !error.is_migration() => warn_of_calls(&error.to_string()),
        Err(error) => return Err(error),
        Ok(()) => {}
    }
    Ok(())
}

/// Stores a stopping replica's calls in Redis, and waits until the member has taken them.
async fn leave_membership(
    state: &RedisState,
    shard: &ShardState,
    (live, writers): (&LiveConnection, &Writers),
) -> Result<(), CallError> {
    let (keys, began) = (&live.attached.keys, Instant::now());
    let calls = encode(shard, keys, writers);
    let calls = calls.ok_or_else(|| CallError::Refused("a call cannot be sent again".to_owned()))?;
    handover::store(&live.client, keys.handover(Some(writers.id)), calls.into(), KEPT_FOR).await?;
    loop {
        match follow::call(&live.client, keys, writers, MembershipStep::Leave).await?.status {
            MembershipStatus::Admitted => return Ok(()),
            MembershipStatus::AwaitsMember if !state.can_fail_over() && began.elapsed() > BRIEF_WAIT => {
                quorate_logging::info!(
                    "the member is away, so Redis keeps this replica's last calls for it; save Redis' data before you stop it"
                );
                return Ok(());
            }
            MembershipStatus::AwaitsMember => sleep(POLL_INTERVAL).await,
            MembershipStatus::InRecovery(_) | MembershipStatus::RequestsRecovery => {
                return Err(CallError::ReplicaBlocked);
            }
        }
    }
}

fn warn_of_calls(why: &str) {
    quorate_logging::warn!(
        why,
        "no member has taken this replica's last calls, so a failover to a copy of Redis that lacks them will count as data loss"
    );
}

/// Leaves a member's remembered calls on one shard for the next member, in the stop note and in Redis.
async fn leave_calls(state: &RedisState, index: usize, Lane { shard, cell, .. }: &Lane) {
    let is_of_use =
        |writers: &Writers| !writers.journal().sessions().is_empty() && !state.lost.load(Ordering::SeqCst);
    let Some(writers) = shard.writers().filter(|writers| is_of_use(writers)) else { return };
    // A member that has never reached Redis has no session. It only passes on its predecessor's calls, which
    // are already encoded.
    let keys = shard.attached.borrow().as_ref().map(|attached| attached.keys.clone());
    let keys = keys.unwrap_or_else(|| SessionKeys::without_session(&shard.prefix, writers.dataset_id));
    let Some(calls) = encode(shard, &keys, &writers) else { return };
    state.stop_note.set_calls(index, &calls);
    if let Some(live) = cell.live.load_full() {
        let stored = handover::store(&live.client, keys.handover(None), calls.into(), MEMBER_HANDOVER_TTL);
        if let Ok(Err(error)) = timeout(STEP_WITHIN, stored).await {
            quorate_logging::debug!(fault = %error, "Redis does not take the member's last calls");
        }
    }
}

/// Ends the daemon's calls on the shard, and encodes those that it remembers.
fn encode(shard: &ShardState, keys: &SessionKeys, writers: &Writers) -> Option<Vec<u8>> {
    shard.leave();
    let journal = {
        let mut journal = writers.journal();
        journal.own_calls.stop();
        journal.clone()
    };
    let is_full = shard.attached.borrow().as_ref().map(|attached| attached.dataset_origin().full);
    let now = shard.offset().map(|(low, _)| quorate_clock::now() + low);
    let stopped =
        now.zip(is_full).map(|(at, is_full)| ShardAtStop { at, is_full }).or(*shard.predecessor())?;
    Handover { dataset_id: writers.dataset_id, stopped, journal }.encode(keys, &writers.key)
}
