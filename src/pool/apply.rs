//! Applies a log entry: checks its stamp, dispatches its operations, and does a bounded amount of cleanup.

pub(super) mod changes;
mod corrections;
pub(super) mod evict;
mod gateways;
mod leases;
mod resets;
mod standing;

use super::entry::{
    Applied, ChangeNote, ClockReport, Entry, FoundWithWitnesses, Join, Op, PolicyOutcome, WindowLeaseRequest,
};
use super::members::MemberPhase;
use super::state::PoolState;
use super::{compression, legacy};
use crate::bugs::{Bug, planted};

/// The most operations applied from one entry. The pool ignores the rest, and their proposers retry.
pub const APPLIED_OPS_MAX: usize = 16_384;

/// Each entry examines this many buckets for eviction, plus one for each of its operations.
const EVICT_STEP: usize = 16;

/// Implements [`Pool::apply`](crate::pool::Pool::apply).
pub(super) fn apply(state: &mut PoolState, term: u64, entry: &Entry) -> Applied {
    let mut applied = Applied::default();
    state.term = term;
    let stale = entry.stamp.term != term;
    if stale && !planted(Bug::StaleStampAccepted) && !planted(Bug::StaleStampOpsApplied) {
        // The node stamped this entry in an earlier term, so the stamp may be ahead of this term's clock.
        // A lease needs a valid start time, so the region must retry.
        applied.refused = true;
        return applied;
    }
    let previous_time = state.raft_time;
    if !(stale && planted(Bug::StaleStampOpsApplied)) {
        state.raft_time = state.raft_time.max(entry.stamp.raft_time);
    }
    state.liveness.lapse(state.raft_time);
    changes::settle(state, &mut applied);
    for op in entry.ops.iter().take(APPLIED_OPS_MAX) {
        apply_op(state, op, &mut applied);
    }
    if state.feature_level() >= ChangeNote::FEATURE_LEVEL {
        state.trail.start(state.policies.version());
    }
    state.windows.clocks.advance(&state.members, state.raft_time);
    let step = EVICT_STEP.saturating_add(entry.ops.len().min(APPLIED_OPS_MAX));
    evict::evict(state, step.max(evict::due_since(state, previous_time)));
    if let Some(now) = state.cluster_time(state.raft_time) {
        state.standing.sweep(state.raft_time - previous_time, now);
    }
    state.loans.sweep(step, state.raft_time);
    state.former_ttls.sweep(state.raft_time);
    applied
}

fn apply_op(state: &mut PoolState, op: &Op, applied: &mut Applied) {
    match op {
        Op::Found { regions, policies } => {
            applied.policies = changes::found(state, regions, &[], policies).or(applied.policies);
            raise_feature_level(state, op, applied);
        }
        Op::FoundWithWitnesses(FoundWithWitnesses { members, witnesses, policies }) => {
            applied.policies = changes::found(state, members, witnesses, policies).or(applied.policies);
            raise_feature_level(state, op, applied);
        }
        Op::RaiseFeatureLevel(level) => changes::raise_feature_level(state, *level, applied),
        Op::AddWitness(add) => applied.policies = Some(changes::add_witness(state, add)),
        Op::RenewLiveness(renewal) => {
            raise_feature_level(state, op, applied);
            leases::renew_liveness(state, renewal);
        }
        Op::RequestRate(request) => leases::request_rate(state, request, applied),
        Op::OpenWindow(open) => standing::open_window(state, open),
        Op::RequestLease(request) => leases::request_timed(state, request, None, applied),
        // Allotments replace window leases once all members support them.
        Op::RequestWindowLease(_) if state.allots_quotas() => {}
        Op::RequestWindowLease(WindowLeaseRequest { start, request }) => {
            leases::request_timed(state, request, Some(*start), applied)
        }
        Op::RequestAllotment(request) => leases::request_allotment(state, request, applied),
        Op::StoreData(data) => {
            if state.stores.note(data, state.members.epoch(data.region)) {
                state.liveness.lose(data.region);
            }
        }
        Op::ReportClock(report) => report_clock(state, report),
        Op::LendReserve(lend) => {
            raise_feature_level(state, op, applied);
            if leases::is_valid(state, &lend.request, None) && !state.leases_stay() {
                legacy::lend(state, lend);
            }
            leases::request_timed(state, &lend.request, None, applied);
        }
        Op::Join(op) => join(state, op, applied),
        Op::SetPolicies(set) => changes::change_policies(state, set, &ChangeNote::default(), applied),
        Op::ChangePolicies(set, note) => {
            raise_feature_level(state, op, applied);
            changes::change_policies(state, set, note, applied);
        }
        Op::FollowGateway(follow) => {
            raise_feature_level(state, op, applied);
            gateways::follow(state, follow, applied);
        }
        Op::Compressed(bytes) => match compression::expand(bytes) {
            Some(op) => apply_op(state, &op, applied),
            None => applied.policies = Some(PolicyOutcome::Refused),
        },
        Op::NoteReset(note) => {
            raise_feature_level(state, op, applied);
            if let Some(PolicyOutcome::Reset(number)) = applied.policies {
                state.trail.add_reset(number, note);
            }
        }
        Op::Ack(ack) => changes::ack(state, ack, applied),
        Op::AddRegion(add) => applied.policies = Some(changes::add_region(state, add, applied)),
        Op::RemoveRegion(remove) => applied.policies = Some(changes::remove_region(state, remove, applied)),
        Op::ResetBucket(reset) => {
            let outcome = resets::reset_bucket(state, reset, applied);
            applied.policies = Some(outcome.map_or_else(PolicyOutcome::NotReset, PolicyOutcome::Reset));
        }
        Op::TakeReset(take) => resets::take_reset(state, take, applied),
        Op::SetBucket(set) => {
            raise_feature_level(state, op, applied);
            let outcome = corrections::set_bucket(state, set, applied);
            applied.policies = Some(outcome.map_or_else(PolicyOutcome::NotReset, PolicyOutcome::Reset));
        }
    }
}

fn raise_feature_level(state: &mut PoolState, op: &Op, applied: &mut Applied) {
    let level = op.feature_level();
    if level > 1 {
        changes::raise_feature_level(state, level, applied);
    }
}

fn join(state: &mut PoolState, join: &Join, applied: &mut Applied) {
    if state.members.join(join.region, join.previous, join.nonce) {
        applied.joined.push(join.region);
    }
}

fn report_clock(state: &mut PoolState, report: &ClockReport) {
    if state.members.phase(report.region) != MemberPhase::Active {
        return;
    }
    state.windows.clocks.read(report.region, report.wall_clock, state.raft_time);
    state.windows.clocks.advance(&state.members, state.raft_time);
    if let Some(cluster_time) = state.cluster_time(state.raft_time) {
        state.windows.drop_expired_caps(&state.policies, cluster_time);
        state.peaks.drop_ended(&state.policies, cluster_time);
        state.late_regions.sweep(&state.policies, cluster_time);
    }
}
