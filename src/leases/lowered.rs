//! Makes a lowered quota count what its window has already spent.
//!
//! The pool does not know what a region has spent of its reserve, and a region looks at a bucket only when a
//! request comes. So after a reduction each region searches for two kinds of buckets, and tracks them as if
//! one had come:
//!
//! | bucket | its borrower then |
//! | --- | --- |
//! | its level in the store is negative under the new reserve | reports the debt to the other regions |
//! | its level in the pool is negative | returns the region's reserve |
//!
//! It searches at once, and again in each later [`Stage`] of the change. The bound does not depend on this,
//! because the former quota holds until its window ends.

use super::lowered_progress::{Overdrawn, Stage};
use super::memory;
use super::retention::SCAN_AFTER;
use super::state::{LoopState, ROUND_MAX};
use crate::bugs::{Bug, planted};
use crate::limiter::active::ActivePolicies;
use crate::quota::amount::{Micros, Tokens};
use crate::quota::calendar::Window;
use crate::raft::Log;
use crate::store::{DebtSearch, RegionStore};
use std::time::Duration;
use tokio::time::sleep;

/// The retry interval for a failed search.
const RETRY: Duration = Duration::from_secs(1);
/// A search of the store ends once it has found this many debts.
const FOUND_MAX: usize = 250_000;
/// The ledgers that a search reads at a time.
const LEDGER_PAGE: usize = 1_024;
/// Notices reductions, starts the search that is due, and tracks some of the buckets that it has found.
pub(super) fn step<L: Log, S: RegionStore>(state: &mut LoopState<L, S>, now: Micros) {
    let active = state.core.active();
    state.lowered.note_policies(&active, state.raft.acknowledged_version(), now);
    if state.epoch.is_none() || planted(Bug::LoweringNotSearched) {
        return;
    }
    let stage = |lowered_at: Micros| {
        let is_recent = now < lowered_at + Micros::from_duration(SCAN_AFTER);
        if is_recent || !state.core.replicas().has_fenced_changes_until(lowered_at) {
            return Stage::Active;
        }
        let is_awaited = state.raft.pool().read().unacked(active.version).next().is_some();
        if is_awaited { Stage::Quiet } else { Stage::Acknowledged }
    };
    if let Some(cluster_time) = state.core.time().now()
        && state.lowered.begins_search(stage)
    {
        start_search(state, &active, cluster_time);
    }
    track_found(state, now);
}

fn start_search<L: Log, S: RegionStore>(
    state: &mut LoopState<L, S>,
    active: &ActivePolicies,
    cluster_time: Micros,
) {
    let pooled = active.in_order().filter(|policy| policy.pooled);
    let (windows, shapes): (Vec<(u32, Window)>, Vec<_>) = pooled
        .filter_map(|policy| {
            let window = policy.policy.window_at(cluster_time)?;
            Some(((policy.id, window), policy.shape_in(window)))
        })
        .unzip();
    let (raft, store, search) = (state.raft.clone(), state.store.clone(), DebtSearch::new(shapes, FOUND_MAX));
    state.lowered.search.spawn(async move {
        let mut found = overdrawn_ledgers(raft).await;
        let debts = loop {
            match store.find_debts(&search).await {
                Ok(debts) => break debts,
                Err(error) => tracing::debug!(%error, "the store cannot be searched for debts yet"),
            }
            sleep(RETRY).await;
        };
        if debts.len() == FOUND_MAX {
            warn_of_too_many();
        }
        found.extend(debts.into_iter().filter_map(|debt| {
            let &(policy, window) = windows.get(debt.shape)?;
            Some(Overdrawn { bucket: debt.bucket, policy, window, level: Some(debt.level) })
        }));
        found
    });
}

/// Reads the pool a page at a time, because Raft cannot apply entries meanwhile.
async fn overdrawn_ledgers(raft: impl Log) -> Vec<Overdrawn> {
    let (mut found, mut after) = (Vec::new(), None);
    loop {
        {
            let pool = raft.pool();
            let pool = pool.read();
            let page: Vec<_> = pool.buckets_after(after).take(LEDGER_PAGE).collect();
            found.extend(page.iter().filter_map(|&(bucket, policy)| {
                let window = pool.overdrawn_window(policy, bucket)?;
                Some(Overdrawn { bucket, policy, window, level: None })
            }));
            after = page.get(LEDGER_PAGE - 1).map(|(bucket, _)| *bucket);
        }
        if after.is_none() {
            return found;
        }
        tokio::task::yield_now().await;
    }
}

/// Tracks one round of buckets, unless callers' own buckets are overdue.
fn track_found<L: Log, S: RegionStore>(state: &mut LoopState<L, S>, now: Micros) {
    state.lowered.collect();
    if state.lowered.found.is_empty() || state.borrowed.is_behind(now) {
        return;
    }
    let (core, store_now) = (&state.core, state.store.now());
    let pool = state.raft.pool();
    let pool = pool.read();
    // A debt needs a ledger until its window ends.
    let may_open_ledgers = !state.memory.is_short();
    for _ in 0..ROUND_MAX {
        if !memory::has_room_for_chores(core.demand()) {
            return;
        }
        let Some(Overdrawn { bucket, policy, window, level }) = state.lowered.found.pop() else { return };
        if !may_open_ledgers && pool.policy_of(bucket).is_none() {
            state.lowered.found.retain(|other| pool.policy_of(other.bucket).is_some());
            warn_of_too_many();
            continue;
        }
        let free = pool.free(policy, bucket, pool.raft_time());
        let tracked = state.borrowed.track_unflagged(core, (policy, bucket, Some(window)), free, now);
        if let Some((tracked, level)) = tracked.zip(level) {
            tracked.demand.count_charged(Tokens::ZERO, level, store_now);
        }
    }
}

fn warn_of_too_many() {
    tracing::warn!(
        "a lowered quota has overdrawn too many buckets to report them all; other regions may admit the new \
         quota of the rest until this region gets a request for them"
    );
}
