//! The lease loop's periodic duties besides leases.

use super::state::{LoopState, RETRY_INTERVAL};
use super::{handover, memory, policies, request, resets, session};
use crate::clock;
use crate::pool::{FEATURE_LEVEL, Op, RegionId};
use crate::quota::amount::Micros;
use crate::raft::{Log, PEER_LEVEL_MIN};
use crate::store::RegionStore;
use tracing::Span;

/// The sweep pauses while more proposals than this are in flight.
const PROPOSALS_MAX: usize = 32;

/// Refreshes the policies, proposes operations that have not taken effect, and updates the store.
pub(super) async fn run<L: Log, S: RegionStore>(state: &mut LoopState<L, S>) {
    let now = clock::now();
    if state.raft.node_id() != state.node {
        // Peers report that the region was removed, or have stopped reporting it.
        policies::read(state);
    }
    let lacks_policies = state.core.active().awaits_store || state.progress.borrow().policies == 0;
    if lacks_policies && state.core.replicas().are_expected() {
        // Policies stay inactive until the region has joined, or has the version of the stored terms.
        policies::read(state);
    }
    let settling = state.progress.borrow().policies > 0 && !state.raft.pool().read().is_settled();
    if settling || state.settling {
        // The usable reserve grows with Raft time while a change settles, and once more at the end.
        policies::refresh(state);
    }
    state.settling = settling;
    memory::check(state, now);
    handover::resume(state);
    store_liveness(state, now).await;
    sweep(state, now);
    let mut ops = Vec::new();
    ops.extend(session::join(state, now));
    ops.extend(session::report_data(state, now));
    ops.extend(renew_liveness(state, now).await);
    if let Some(me) = state.me {
        let me = state.takeover.as_ref().map_or(me, |takeover| takeover.clock);
        ops.extend(state.clock_reports.sync(&state.raft, &state.core, me, state.rtt, now));
    }
    ops.extend(policies::acknowledge(state, now).await);
    ops.extend(resets::confirm(state, now).await);
    ops.extend(raise_feature_level(state, now));
    let tick = tick_due(state, now);
    if !ops.is_empty() || tick {
        request::propose(state, ops, Vec::new(), Span::none());
    }
    session::mark_full(state).await;
    session::mark_loans_known(state).await;
    resets::fill(state).await;
    if state.session.is_some() {
        state.absent.write_note(&state.store).await;
    }
}

async fn renew_liveness<L: Log, S: RegionStore>(state: &mut LoopState<L, S>, now: Micros) -> Option<Op> {
    let (me, session) = state.me.zip(state.session).filter(|_| state.needs_liveness())?;
    state.liveness.next(&state.store, me, session, now).await
}

/// Passes the region's newest deadline from the pool to the store.
async fn store_liveness<L: Log, S: RegionStore>(state: &mut LoopState<L, S>, now: Micros) {
    let (Some(me), Some(epoch), Some(session)) = (state.me, state.epoch, state.session) else { return };
    let (granted, raft_time) = {
        let pool = state.raft.pool();
        let pool = pool.read();
        (pool.liveness(me, epoch), pool.raft_time())
    };
    if let Some(granted) = granted
        && state.liveness.store(&state.store, session, granted, (now, raft_time)).await
    {
        tracing::info!("the region could not renew its liveness in time, so its buckets ask for new leases");
        state.borrowed.restart(now);
    }
}

/// Assigns chores to the next leases that need one, unless the loop has enough to do.
fn sweep<L: Log, S: RegionStore>(state: &mut LoopState<L, S>, now: Micros) {
    let (pool, version) = (state.raft.pool(), state.core.active().version);
    let pool = pool.read();
    if let Some(me) = state.me {
        state.sweep.note_version(&pool, me, version);
    }
    if now < state.sweep.next_at() {
        return;
    }
    let is_busy = state.borrowed.is_behind(now)
        || state.proposals.len() > PROPOSALS_MAX
        || !memory::has_room_for_chores(state.core.demand());
    // Until then the pool does not know which of its records the store holds.
    let has_joined = |me: &RegionId| state.epoch.is_some() && pool.knows_store_data(*me);
    let Some(me) = state.me.filter(|me| has_joined(me) && !is_busy) else { return state.sweep.postpone(now) };
    for (bucket, policy, chore) in state.sweep.step(&pool, me, state.memory.is_short(), now) {
        let level = pool.reach(policy, bucket, pool.raft_time(), me).level();
        let tracked =
            state.borrowed.track_unflagged(&state.core, (policy, bucket, pool.window_of(bucket)), level, now);
        if let Some(tracked) = tracked.filter(|tracked| !tracked.borrower.awaits_answer(now)) {
            tracked.borrower.assign(chore);
        }
    }
}

/// Whether the leader must propose an empty entry: see [`Pool::needs_ticks`](crate::pool::Pool::needs_ticks).
fn tick_due<L: Log, S: RegionStore>(state: &mut LoopState<L, S>, now: Micros) -> bool {
    // An election loses the Raft time since the last entry. Regions notice that only from a new stamp. Until
    // they report their clocks again, the pool may refuse requests for the current window.
    let has_lost_time = || state.raft.is_clock_new() && state.core.active().has_windows;
    let due = now >= state.ticked_at + RETRY_INTERVAL
        && (has_lost_time() || state.raft.pool().read().needs_ticks())
        && state.raft.is_leader();
    if due {
        state.ticked_at = now;
    }
    due
}

/// The leader raises the feature level once all members support it. New rules thus start at the same log
/// entry on every member.
fn raise_feature_level<L: Log, S: RegionStore>(state: &mut LoopState<L, S>, now: Micros) -> Option<Op> {
    let (current, newest) = {
        let pool = state.raft.pool();
        let pool = pool.read();
        if pool.regions().is_empty() || pool.feature_level() >= FEATURE_LEVEL {
            return None;
        }
        // The newest level knows no loans. Leases need only the one before it.
        let is_lent = pool.has_loans(state.raft.applied_at().raft_time(&pool, now));
        (pool.feature_level(), if is_lent { PEER_LEVEL_MIN } else { FEATURE_LEVEL })
    };
    if now < state.level_raised_at + RETRY_INTERVAL || !state.raft.is_leader() {
        return None;
    }
    let mut levels = (PEER_LEVEL_MIN..=newest).rev();
    let level = levels.find(|level| *level > current && state.raft.all_members_support(*level))?;
    state.level_raised_at = now;
    Some(Op::RaiseFeatureLevel(level))
}
