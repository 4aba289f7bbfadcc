//! The demand step: finds the buckets that are due, and lets their borrowers plan lease requests.

use super::borrowed::URGENT;
use super::borrower::{Borrower, LeasePlan, Situation};
use super::memory::{self, Eviction};
use super::state::{LoopState, RETRY_INTERVAL, ROUND_GAP, ROUND_MAX};
use crate::clock;
use crate::limiter::active::ActivePolicy;
use crate::limiter::demand::{DemandSample, RequestState};
use crate::pool::{LendReserve, SLOW_RATE};
use crate::quota::amount::{Micros, Tokens};
use crate::quota::bucket::BucketId;
use crate::raft::Log;
use crate::store::RegionStore;
use std::collections::BTreeSet;

/// Requests that the store failed count as no demand, so a busy reserve may look idle for this long.
const DEMAND_KNOWN_AFTER: Micros = Micros::seconds(5);

/// Tracks the buckets that the limiter has flagged, and takes those due in this round.
pub(super) fn due_buckets<L: Log, S: RegionStore>(state: &mut LoopState<L, S>, now: Micros) -> Vec<BucketId> {
    let behind = state.borrowed.is_behind(now);
    for demand in state.core.demand.take_flagged() {
        let bucket = demand.bucket;
        state.borrowed.track(demand, now);
        if behind {
            state.borrowed.wake(bucket, URGENT);
        }
    }
    if now < state.last_round + ROUND_GAP {
        return Vec::new();
    }
    let due = state.borrowed.take_due(now, ROUND_MAX);
    // After a full round, the next one follows without a gap.
    if !due.is_empty() && due.len() < ROUND_MAX {
        state.last_round = now;
    }
    due
}

/// Feeds each bucket's demand to its borrower and collects the plans. Reschedules buckets without a plan.
pub(super) fn plan<L: Log, S: RegionStore>(
    state: &mut LoopState<L, S>,
    batch: &[BucketId],
    now: Micros,
) -> Vec<(BucketId, LeasePlan)> {
    let mut plans = Vec::new();
    let active = state.core.active.load_full();
    let store_now = state.store.now();
    let has_started = state.has_generation_started();
    let may_lend = state.raft.all_members_support(LendReserve::FEATURE_LEVEL)
        && has_started
        && now - state.core.store_failed_at() > DEMAND_KNOWN_AFTER;
    let pool = state.raft.pool();
    let pool = pool.read();
    let applied_at = state.raft.applied_at();
    let (stamp_age, raft_time) = ((now - applied_at.at).or_zero(), applied_at.raft_time(&pool, now));
    for bucket in batch {
        let Some(tracked) = state.borrowed.get_mut(bucket) else { continue };
        let sample = tracked.demand.take_sample();
        tracked.borrower.observe(now, sample.cost, sample.largest);
        tracked.borrower.add_refund(sample.refunded);
        let eviction = memory::next_step(tracked, &sample, now);
        let spec = tracked.spec(&active, &state.core.time).filter(|spec| spec.policy.pooled);
        let (Some(spec), Some(me), Some(epoch)) = (spec, state.me, state.epoch) else {
            tracked.demand.set_request_state(RequestState::Idle);
            let over = tracked.is_window_over(&state.core.time)
                || tracked.borrower.is_idle(now)
                || eviction.is_some();
            state.borrowed.reschedule(*bucket, now + RETRY_INTERVAL, now);
            if over {
                state.borrowed.forget(bucket, &state.core.demand);
            }
            continue;
        };
        let policy = spec.policy;
        let pending_fill = state.resets.pending_fill(&pool, bucket, me, epoch);
        let situation = Situation {
            pool: &pool,
            policy: policy.id,
            bucket: *bucket,
            region: me,
            share: spec.share_if(has_started),
            now,
            level: tracked.level(spec.shape, store_now, now) + pending_fill,
            queued: sample.queued + sample.denied,
            denied: sample.denied,
            queued_max: sample.largest,
            rtt: state.rtt,
            stamp_age,
            may_lend,
        };
        let plan = match eviction.filter(|_| !pending_fill.is_positive()) {
            Some(Eviction::Forget) => {
                state.borrowed.reschedule(*bucket, now + RETRY_INTERVAL, now);
                state.borrowed.forget(bucket, &state.core.demand);
                continue;
            }
            // A partitioned region would lose what it returns.
            Some(Eviction::Return) if !state.core.is_partitioned() => {
                Some(tracked.borrower.plan_eviction(spec.share.cap()))
            }
            _ if state.ledgers_full && pool.policy_of(*bucket).is_none() => {
                // The pool is out of this bucket's reach, as in a partition.
                tracked.demand.set_partitioned(true);
                None
            }
            _ => tracked.borrower.consider(&situation),
        };
        tracked.demand.set_low_water(tracked.borrower.low_water());
        let free = tracked.publish_pool_level(&pool, raft_time);
        tracing::trace!(%bucket, region = me.0, level = ?situation.level, ?sample, ?free, ?plan, "considered");
        match plan {
            // Keep the leased burst: shrinking would leave no space for the reset's tokens.
            Some(plan) if pending_fill.is_positive() => {
                plans.push((*bucket, LeasePlan { hold_burst: Tokens::MAX, ..plan }));
            }
            Some(plan) => plans.push((*bucket, plan)),
            None => {
                let refill =
                    tracked.borrower.awaited_refill(&situation).filter(|_| !state.core.is_partitioned());
                if refill.is_some_and(|refill| refill.is_ready) {
                    tracked.demand.notify_installed();
                }
                let keeps_waiting = pending_fill.is_positive()
                    || refill.is_some()
                    || lease_may_come(&tracked.borrower, &situation, policy, &sample, free, raft_time);
                if !keeps_waiting {
                    tracked.demand.set_request_state(RequestState::Idle);
                }
                let next =
                    tracked.borrower.next_wake(now).min(refill.map_or(Micros::MAX, |refill| refill.next));
                state.borrowed.reschedule(*bucket, next, now);
                if state.borrowed.get(bucket).is_some_and(|tracked| tracked.borrower.is_idle(now)) {
                    state.borrowed.forget(bucket, &state.core.demand);
                }
            }
        }
    }
    plans
}

/// Whether requests should keep waiting although the borrower has no new plan. The pool has `free` tokens.
fn lease_may_come(
    borrower: &Borrower,
    situation: &Situation<'_>,
    policy: &ActivePolicy,
    sample: &DemandSample,
    free: Tokens,
    raft_time: Micros,
) -> bool {
    let &Situation { pool, bucket, region, now, rtt, .. } = situation;
    let pool_has_enough = free.is_positive() && free >= sample.largest_waiting();
    if borrower.is_in_flight() || pool_has_enough && borrower.is_held_back() {
        return true;
    }
    // Other regions may still return tokens for the waiting requests.
    let is_recent = borrower.may_be_returned(now, rtt);
    let elsewhere = match pool.quota(policy.id, bucket, raft_time, region) {
        Some(_) if !is_recent => Tokens::ZERO,
        Some(quota) => quota.elsewhere,
        None => pool.leased_elsewhere(bucket, region),
    };
    let is_slow =
        pool.division(policy.id).is_some_and(|division| division.rate < SLOW_RATE) && policy.period.is_none();
    let others_know = pool.lacks_tokens(bucket, region) && is_recent;
    (is_slow || borrower.is_on_demand() || others_know)
        && sample.queued.is_positive()
        && elsewhere >= sample.largest.max(Tokens::whole(1))
}

/// Tracks buckets that other regions are short of, even without local demand, so that their idle reserve
/// can be lent.
pub(super) fn track_lendable<L: Log, S: RegionStore>(
    state: &mut LoopState<L, S>,
    buckets: &BTreeSet<BucketId>,
) {
    let (Some(me), Some(_)) = (state.me, state.epoch) else { return };
    let mut untracked = buckets.iter().filter(|bucket| state.borrowed.get(bucket).is_none()).peekable();
    if untracked.peek().is_none() || !state.raft.all_members_support(LendReserve::FEATURE_LEVEL) {
        return;
    }
    let untracked: Vec<&BucketId> = untracked.collect();
    let now = clock::now();
    let pool = state.raft.pool();
    let pool = pool.read();
    for bucket in untracked {
        // A bucket cannot be evicted during its loan, so leave room for this region's own callers.
        if state.core.demand.len() >= state.core.demand.capacity() / 2 {
            return;
        }
        let Some(policy) = pool.policy_of(*bucket) else { continue };
        let raft_time = pool.raft_time();
        if !pool.wants_loan(policy, *bucket, me, raft_time) || pool.loan(*bucket, me, raft_time).is_some() {
            continue;
        }
        let free = pool.free(policy, *bucket, raft_time);
        if let Some(demand) = state.core.demand.get_or_insert(policy, *bucket, None, free) {
            state.borrowed.track(demand, now);
        }
    }
}

/// Tracks quota buckets that have run out elsewhere, even without local demand, so that the region
/// returns its tokens.
pub(super) fn track_scarce_quotas<L: Log, S: RegionStore>(
    state: &mut LoopState<L, S>,
    buckets: &BTreeSet<BucketId>,
) {
    let (Some(me), Some(_)) = (state.me, state.epoch) else { return };
    let now = clock::now();
    let pool = state.raft.pool();
    let pool = pool.read();
    if !pool.allots_quotas() {
        return;
    }
    for bucket in buckets {
        if state.borrowed.get(bucket).is_some() {
            continue;
        }
        let Some(policy) = pool.policy_of(*bucket) else { continue };
        let Some(window) = pool.window_of(*bucket) else { continue };
        let Some(view) = pool.quota(policy, *bucket, pool.raft_time(), me) else { continue };
        let needed = (view.others_wait || !view.left.is_positive()) && view.claimed.is_positive();
        let demand = || state.core.demand.get_or_insert(policy, *bucket, Some(window), view.left);
        if let Some(demand) = needed.then(demand).flatten() {
            state.borrowed.track(demand, now);
        }
    }
}
