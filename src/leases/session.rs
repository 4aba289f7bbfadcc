//! Starts a new epoch for each store session, and tells the store what to presume about absent buckets.

use super::policies;
use super::state::{LONG_AGO, LoopState, RETRY_INTERVAL};
use crate::bugs::{Bug, planted};
use crate::pool::{Join, Op, StoreData};
use crate::quota::amount::Micros;
use crate::raft::Log;
use crate::store::{RegionStore, Session};

/// Handles a change of store session. The loop forgets its leases, and resumes those that the store kept.
pub(super) fn on_change<L: Log, S: RegionStore>(state: &mut LoopState<L, S>, session: Option<Session>) {
    if session.map(|s| s.nonce) == state.session.map(|s| s.nonce) {
        return;
    }
    if let Some(session) = session {
        tracing::info!(kept = session.kept, "a new session with the store");
        state.core.metrics().store_sessions.inc();
        state.core.denials().invalidate_all();
        // The region may have spent tokens in an earlier session, even without joining.
        let forgets = planted(Bug::FullAfterLoss) || planted(Bug::NoEpoch);
        state.marked_full = state.session.is_some() && !forgets;
        // Another daemon had the store in between, so this one knows no more of it than after a restart.
        let is_regained = state.session.replace(session).is_some() && session.kept;
        if is_regained {
            state.absent.forget_note();
        }
        if !session.kept {
            state.absent.clear_note();
        }
        // Policies that were read before the store's clock was known lack their initial levels.
        if is_regained || state.core.active().awaits_store {
            policies::read(state);
        }
        state.marked_known = false;
        state.liveness.restart();
        state.joined_at = LONG_AGO;
        state.data_reported_at = LONG_AGO;
        if planted(Bug::NoEpoch) && state.epoch.is_some() {
            return;
        }
        state.set_epoch(None);
        state.read_epoch();
    }
}

/// The operation that joins under the current session, until the pool has applied it.
pub(super) fn join<L: Log, S: RegionStore>(state: &mut LoopState<L, S>, now: Micros) -> Option<Op> {
    let (region, session) = (state.me?, state.session?);
    let (previous, nonce) = state.raft.pool().read().epoch(region);
    let has_joined = nonce == session.nonce || planted(Bug::TwoSessions) && state.epoch.is_some();
    if has_joined || now < state.joined_at + RETRY_INTERVAL {
        return None;
    }
    // A daemon that has lost the store must not end the epoch of one that has taken it over.
    state.store.session().borrow().session()?;
    state.joined_at = now;
    Some(Op::Join(Join { region, previous, nonce: session.nonce }))
}

/// Reports the store's data id with or after the join. Allotments and liveness need it.
pub(super) fn report_data<L: Log, S: RegionStore>(state: &mut LoopState<L, S>, now: Micros) -> Option<Op> {
    let (Some(region), Some(session)) = (state.me, state.session) else { return None };
    let due = {
        let pool = state.raft.pool();
        let pool = pool.read();
        let known = pool.epoch(region).1 == session.nonce && pool.knows_store_data(region);
        pool.allots_quotas() && !known
    };
    if !due || now < state.data_reported_at + RETRY_INTERVAL {
        return None;
    }
    state.data_reported_at = now;
    Some(Op::StoreData(StoreData { region, nonce: session.nonce, data: session.data_id }))
}

/// Marks absent buckets as full on the region's first join, because it cannot have spent anything.
pub(super) async fn mark_full<L: Log, S: RegionStore>(state: &mut LoopState<L, S>) {
    let (Some(session), Some(epoch), false) = (state.session, state.epoch, state.marked_full) else {
        return;
    };
    if epoch != 1 && !planted(Bug::FullAfterLoss) {
        return;
    }
    if session.kept {
        state.marked_full = true;
        return;
    }
    let marked = state.store.mark_full(session).await;
    state.core.denials().invalidate_all();
    match marked {
        Ok(()) => state.marked_full = true,
        Err(error) => tracing::debug!(%error, "buckets cannot be marked as full yet"),
    }
}

/// Tells a store that lost its data that none of its reserves is on loan. Until then it presumes that a
/// daemon of 0.2.0 has just lent them all.
///
/// The local pool has every loan that may still run once the region has joined, or all members have stopped
/// lending.
pub(super) async fn mark_loans_known<L: Log, S: RegionStore>(state: &mut LoopState<L, S>) {
    let (Some(session), false) = (state.session, state.marked_known) else { return };
    let generation = state.store.generation();
    if generation.loans_known || generation.full {
        state.marked_known = true;
        return;
    }
    let may_be_lent = {
        let pool = state.raft.pool();
        let pool = pool.read();
        !pool.leases_stay() && (state.epoch.is_none() || pool.has_loans(pool.raft_time()))
    };
    if may_be_lent {
        return;
    }
    let marked = state.store.mark_known(session).await;
    state.core.denials().invalidate_all();
    match marked {
        Ok(()) => state.marked_known = true,
        Err(error) => tracing::debug!(%error, "the store cannot be told yet that nothing is on loan"),
    }
}
