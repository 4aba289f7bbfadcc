//! Opens the windows of short quotas, and sizes their [standing allotments](crate::pool::standing).

use crate::pool::allocate::allotments;
use crate::pool::entry::{OpenWindow, RegionId, StandingAsk};
use crate::pool::members::MemberPhase;
use crate::pool::standing::Circumstances;
use crate::pool::state::{BUCKETS_MAX, PoolState};
use crate::quota::matching::window_bucket;

pub(super) fn open_window(state: &mut PoolState, op: &OpenWindow) {
    if state.leases_stay() {
        open(state, op);
        // The window may have ended on the way, and the region still wants more of the next.
        op.ask.and_then(|ask| enlarge(state, op, &ask));
    }
}

fn open(state: &mut PoolState, &OpenWindow { policy, name, start, .. }: &OpenWindow) -> Option<()> {
    let slot = state.policies.slot(policy).filter(|slot| slot.has_standing_allotments())?;
    let window = state.open_window(slot, Some(start)).ok()??;
    let bucket = window_bucket(name, slot.policy()?.period()?, start);
    if state.buckets.contains_key(&bucket) {
        return None;
    }
    let with_epoch = |(region, tokens)| (region, state.members.epoch(region).0, tokens);
    let standing: Vec<_> = state.standing.counted(name, window).map(with_epoch).collect();
    state.with_any_ledger(policy, bucket, Some(window), |capacity, ledger, _| {
        for (region, epoch, tokens) in standing {
            allotments::allot_unasked(capacity, ledger, (region, epoch), tokens);
        }
    })
}

fn enlarge(state: &mut PoolState, op: &OpenWindow, ask: &StandingAsk) -> Option<()> {
    let is_member = state.members.phase(ask.region) == MemberPhase::Active;
    let slot = state.policies.slot(op.policy).filter(|_| is_member)?;
    let (policy, now) = (slot.policy()?, state.cluster_time(state.raft_time)?);
    let window = policy.window_at(now)?;
    let ledger = state.buckets.get(&window_bucket(op.name, policy.period()?, window.start));
    let records = ledger.into_iter().flat_map(|ledger| &ledger.records);
    let active: Vec<RegionId> = records.filter(|r| r.demand.is_positive()).map(|r| r.region).collect();
    let (revision, pool) = (state.standing_revision(slot, window)?, slot.capacity()?.burst);
    let ask = StandingAsk { saves_memory: ask.saves_memory || state.standing.len() >= BUCKETS_MAX, ..*ask };
    state.standing.enlarge(op.name, &ask, &Circumstances { revision, pool, now, window, active: &active });
    Some(())
}
