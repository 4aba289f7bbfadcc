//! Validates lease requests, finds their ledger, and hands them to the allocator of their kind.

use crate::bugs::{Bug, planted};
use crate::pool::allocate::offer::Answer;
use crate::pool::allocate::{allotments, rate, timed};
use crate::pool::capacity::PoolCapacity;
use crate::pool::entry::{Applied, LeaseRequest, RateRequest, RenewLiveness, WindowLeaseRequest};
use crate::pool::ledger::{Ledger, Sender};
use crate::pool::members::MemberPhase;
use crate::pool::policies::slot::PolicySlot;
use crate::pool::record::REQUEST_AGE_MAX;
use crate::pool::resets::Reset;
use crate::pool::state::PoolState;
use crate::quota::amount::Micros;
use crate::quota::lease_times::LEASE_MAX;

pub(super) fn renew_liveness(state: &mut PoolState, renewal: &RenewLiveness) {
    let (epoch, nonce) = state.members.epoch(renewal.region);
    // A region that has left has a new epoch too.
    if nonce == renewal.nonce && state.stores.first_epoch_with_data(renewal.region, epoch).is_some() {
        state.liveness.renew(renewal, epoch, state.raft_time);
        if let Some(now) = state.agreed_cluster_time() {
            state.standing.cover(renewal.region, now + renewal.length.min(LEASE_MAX), state.raft_time);
        }
    }
}

/// Answers a live region. One may return its lease even if the policy no longer leases anything.
pub(super) fn request_rate(state: &mut PoolState, op: &RateRequest, applied: &mut Applied) {
    let LeaseRequest { region, epoch, policy, bucket, .. } = op.request;
    let since = state.stores.first_epoch_with_data(region, epoch);
    let Some((since, incarnation)) = since.zip(state.liveness.incarnation(region)) else { return };
    if !is_current(state, &op.request) {
        return;
    }

    if !state.policies.slot(policy).is_some_and(PolicySlot::leases_rate) {
        let ledger = state.buckets.get_mut(&bucket).filter(|ledger| ledger.policy == policy);
        if ledger.is_some_and(|ledger| rate::take_back(ledger, &op.request, since)) {
            applied.records.push((region, bucket));
        }
        return;
    }
    let sender = sender(state, &op.request, since);
    answer_with(state, &op.request, None, applied, |capacity, ledger, _| {
        rate::answer(capacity, ledger, op, (sender, incarnation))
    });
}

pub(super) fn request_timed(
    state: &mut PoolState,
    request: &LeaseRequest,
    start: Option<Micros>,
    applied: &mut Applied,
) {
    if state.leases_stay() && state.policies.slot(request.policy).is_some_and(PolicySlot::leases_rate) {
        return;
    }

    let since = match state.stores.first_epoch_with_data(request.region, request.epoch) {
        Some(since) => since,
        // A lease in unidentified data could later pass for one in the data before it.
        None if state.stores.data(request.region).is_some() => return,
        None => request.epoch,
    };
    let sender = sender(state, request, since);
    answer_with(state, request, start, applied, |capacity, ledger, reset| {
        timed::answer(capacity, ledger, request, sender, reset)
    });
}

pub(super) fn request_allotment(
    state: &mut PoolState,
    WindowLeaseRequest { start, request }: &WindowLeaseRequest,
    applied: &mut Applied,
) {
    let Some(since) = state.stores.first_epoch_with_data(request.region, request.epoch) else { return };
    let policy = state.policies.slot(request.policy).and_then(PolicySlot::policy);
    let is_budget = state.leases_stay() && policy.is_some_and(|policy| !policy.has_short_windows());
    let sender = sender(state, request, since);
    answer_with(state, request, Some(*start), applied, |capacity, ledger, _| {
        allotments::answer(capacity, ledger, request, sender, is_budget)
    });
}

/// Runs `answer` on the request's ledger, and freezes the ledger if it does not balance afterwards.
fn answer_with(
    state: &mut PoolState,
    request: &LeaseRequest,
    start: Option<Micros>,
    applied: &mut Applied,
    answer: impl FnOnce(&PoolCapacity<'_>, &mut Ledger, Option<&Reset>) -> Option<Answer>,
) {
    if !is_valid(state, request, start) {
        return;
    }

    let Some(slot) = state.policies.slot(request.policy) else { return };
    let Ok(window) = state.open_window(slot, start) else { return };
    let written = state.with_ledger(request.policy, request.bucket, window, |capacity, ledger, reset| {
        let written = answer(capacity, ledger, reset)?;
        let balances = written.balance.and_then(|()| ledger.check(capacity)).is_ok();
        ledger.frozen |= !balances;
        Some((written.regions, balances))
    });
    let Some((regions, balances)) = written.flatten() else { return };
    applied.records.extend(regions.into_iter().map(|region| (region, request.bucket)));
    if !balances {
        applied.breached.push(request.bucket);
    }
}

/// Whether the request is valid, apart from its sequence number, which the ledger checks.
pub(super) fn is_valid(state: &PoolState, request: &LeaseRequest, start: Option<Micros>) -> bool {
    let slot = state.policies.slot(request.policy);
    let slot = slot.filter(|slot| slot.capacity().is_some_and(|capacity| capacity.division.pooled));
    is_current(state, request) && slot.is_some_and(|slot| state.open_window(slot, start).is_ok())
}

/// Whether the request comes from a member's current epoch, and is not too old.
fn is_current(state: &PoolState, request: &LeaseRequest) -> bool {
    let sent = request.seen.raft_time + request.age.or_zero();
    let stale_epoch = request.epoch != state.members.epoch(request.region).0
        && !planted(Bug::NoEpoch)
        && !planted(Bug::TwoSessions);
    let too_late = state.raft_time - sent > REQUEST_AGE_MAX;
    state.members.phase(request.region) != MemberPhase::Removed && !stale_epoch && !too_late
}

fn sender(state: &PoolState, request: &LeaseRequest, since: u64) -> Sender {
    let pending = state.correction(&request.bucket).and(state.resets.get(&request.bucket));
    Sender {
        is_active: state.members.phase(request.region) == MemberPhase::Active,
        since,
        is_corrected: pending.is_some_and(|reset| reset.pending_for(request.region).is_some()),
    }
}
