//! The demand step: finds the buckets that are due, and lets their borrowers plan lease requests.

use super::borrowed::{BucketSpec, URGENT};
use super::borrower::{Decision, Kind, LeasePlan, Situation};
use super::memory::{self, Eviction};
use super::state::{LoopState, RETRY_INTERVAL, ROUND_GAP, ROUND_MAX};
use crate::clock;
use crate::limiter::active::ActivePolicies;
use crate::limiter::demand::{DemandSample, RequestState};
use crate::pool::{Pool, RegionId};
use crate::quota::amount::{Micros, Rate};
use crate::quota::bucket::BucketId;
use crate::raft::Log;
use crate::store::RegionStore;
use std::collections::BTreeSet;

/// How soon a bucket is considered again while the pool does not answer the region yet.
const RETRY_JOINING: Micros = Micros::millis(50);

/// Tracks the buckets that the limiter has flagged, and takes those due in this round.
pub(super) fn due_buckets<L: Log, S: RegionStore>(state: &mut LoopState<L, S>, now: Micros) -> Vec<BucketId> {
    let behind = state.borrowed.is_behind(now);
    for demand in state.core.demand().take_flagged() {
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

/// What all buckets of a batch are planned with.
struct Batch<'a> {
    pool: &'a Pool,
    active: &'a ActivePolicies,
    now: Micros,
    store_now: Micros,
    raft_time: Micros,
    has_started: bool,
}

/// Feeds each bucket's demand to its borrower, reschedules it, and collects the plans.
pub(super) fn plan<L: Log, S: RegionStore>(
    state: &mut LoopState<L, S>,
    buckets: &[BucketId],
    now: Micros,
) -> Vec<(BucketId, LeasePlan)> {
    let (active, pool) = (state.core.active(), state.raft.pool());
    let pool = pool.read();
    let batch = Batch {
        pool: &pool,
        active: &active,
        now,
        store_now: state.store.now(),
        raft_time: state.raft.applied_at().raft_time(&pool, now),
        has_started: state.has_generation_started(),
    };
    buckets.iter().filter_map(|bucket| Some((*bucket, plan_one(state, &batch, *bucket)?))).collect()
}

fn plan_one<L: Log, S: RegionStore>(
    state: &mut LoopState<L, S>,
    batch: &Batch<'_>,
    bucket: BucketId,
) -> Option<LeasePlan> {
    let &Batch { pool, now, .. } = batch;
    let tracked = state.borrowed.get_mut(&bucket)?;
    let sample = tracked.demand.take_sample();
    tracked.borrower.observe(now, sample.cost, sample.largest, state.core.replicas().demand_lag());
    tracked.borrower.add_refund(sample.refunded);
    let eviction = memory::next_step(tracked, &sample, now);
    let (Some(spec), Some(me), Some(epoch)) =
        (tracked.spec(batch.active, state.core.time(), &state.store), state.me, state.epoch)
    else {
        let is_over = tracked.is_window_over(state.core.time()) || tracked.borrower.is_idle(now);
        return rest(state, bucket, is_over || eviction.is_some(), now);
    };
    if let Some(update) = tracked.take_standing(pool, me) {
        state.borrowed.queue_install(bucket, update, now);
        state.borrowed.reschedule(bucket, now + RETRY_INTERVAL, now);
        return None;
    }
    if let Some(record) = pool.lease(bucket, me) {
        tracked.borrower.adopt(record, now + (record.expires - batch.raft_time));
    }
    let return_all = tracked.borrower.plan_return(spec.kind, spec.share.cap());
    let is_answered = match spec.kind {
        Kind::Rate if pool.leases_stay() => pool.liveness(me, epoch).is_some(),
        _ => pool.knows_store_data(me),
    };
    if !spec.is_pooled {
        let stays = pool.lease(bucket, me).is_some_and(|record| record.stays_in().is_some());
        let may_return = stays && is_answered && !tracked.borrower.awaits_answer(now);
        return rest(state, bucket, !stays, now).or(may_return.then_some(return_all));
    }
    if !is_answered {
        if state.core.pool().is_partitioned() {
            return rest(state, bucket, false, now);
        }
        // The region's join or renewal is on its way, and requests wait for that.
        state.borrowed.reschedule(
            bucket,
            now + if sample.queued.is_positive() { RETRY_JOINING } else { RETRY_INTERVAL },
            now,
        );
        return None;
    }
    let is_filling = state.resets.pending_fill(pool, &bucket, me, epoch).is_positive();
    match eviction.filter(|_| !is_filling) {
        Some(Eviction::Forget) => rest(state, bucket, true, now),
        // A partitioned region would lose what it returns.
        Some(Eviction::Return) if !state.core.pool().is_partitioned() => {
            rest(state, bucket, false, now).or(Some(return_all))
        }
        _ if state.memory.is_full() && pool.policy_of(bucket).is_none() => {
            // The pool is out of this bucket's reach, as in a partition.
            tracked.demand.set_partitioned(true);
            let is_idle = tracked.borrower.is_idle(now);
            rest(state, bucket, is_idle, now)
        }
        _ => consider(state, batch, (bucket, &spec), (me, epoch), &sample),
    }
}

/// Ends the waits for a bucket that gets no tokens, and looks at it again later unless it `is_over`.
fn rest<L: Log, S: RegionStore>(
    state: &mut LoopState<L, S>,
    bucket: BucketId,
    is_over: bool,
    now: Micros,
) -> Option<LeasePlan> {
    state.borrowed.get(&bucket)?.demand.set_request_state(RequestState::Idle);
    state.borrowed.reschedule(bucket, now + RETRY_INTERVAL, now);
    if is_over {
        state.borrowed.forget(&bucket, state.core.demand());
    }
    None
}

/// Asks the bucket's borrower, and passes its decision on to the limiter.
fn consider<L: Log, S: RegionStore>(
    state: &mut LoopState<L, S>,
    batch: &Batch<'_>,
    (bucket, spec): (BucketId, &BucketSpec),
    (me, epoch): (RegionId, u64),
    sample: &DemandSample,
) -> Option<LeasePlan> {
    let &Batch { pool, now, raft_time, .. } = batch;
    let pending_fill = state.resets.pending_fill(pool, &bucket, me, epoch);
    let tracked = state.borrowed.get_mut(&bucket)?;
    let situation = Situation {
        pool,
        policy: tracked.demand.policy,
        bucket,
        kind: spec.kind,
        region: me,
        share: spec.share_if(batch.has_started),
        now,
        level: tracked.level(spec.shape, batch.store_now, now) - spec.credit + pending_fill,
        queued: sample.queued + sample.denied,
        denied: sample.denied,
        queued_max: tracked.borrower.largest_cost().min(sample.queued + sample.denied),
        rtt: state.rtt,
        stamp_age: raft_time - pool.raft_time(),
        doubted_before: state.liveness.doubted_before(),
        saves_ledgers: state.memory.is_short(),
    };
    let decision = tracked.borrower.consider(&situation);
    tracing::trace!(%bucket, region = me.0, level = ?situation.level, ?sample, ?decision, "considered");
    let Decision { plan, low_water, keeps_waiting, has_refilled, again_at } = decision;
    tracked.demand.set_low_water(low_water + spec.credit);
    tracked.publish_pool_level(pool, raft_time, me);
    if has_refilled {
        tracked.demand.notify_installed();
    }
    if !keeps_waiting && !pending_fill.is_positive() && !tracked.is_installing() {
        tracked.demand.set_request_state(RequestState::Idle);
    }
    let is_idle = plan.is_none() && tracked.borrower.is_idle(now);
    let again_at = if pending_fill.is_positive() { again_at.min(now + RETRY_INTERVAL) } else { again_at };
    state.borrowed.reschedule(bucket, again_at, now);
    if is_idle {
        state.borrowed.forget(&bucket, state.core.demand());
    }
    // Shrinking would leave no space for a reset's tokens.
    plan.map(|plan| {
        if pending_fill.is_positive() { LeasePlan { hold: plan.hold.everything(), ..plan } } else { plan }
    })
}

/// Tracks the buckets of which other regions need what this one holds, even without local demand.
pub(super) fn track_claimed<L: Log, S: RegionStore>(
    state: &mut LoopState<L, S>,
    buckets: &BTreeSet<BucketId>,
) {
    let (Some(me), Some(_)) = (state.me, state.epoch) else { return };
    let (now, pool) = (clock::now(), state.raft.pool());
    let pool = pool.read();
    for &bucket in buckets {
        let Some(policy) = pool.policy_of(bucket).filter(|_| state.borrowed.get(&bucket).is_none()) else {
            continue;
        };
        let (window, raft_time) = (pool.window_of(bucket), pool.raft_time());
        let is_claimed = match window {
            Some(_) => pool
                .quota(policy, bucket, raft_time, me)
                .is_some_and(|view| (view.others_wait || view.is_drained) && view.claimed.is_positive()),
            None => {
                (pool.lease(bucket, me).and_then(|_| pool.rate(policy, bucket, raft_time, me, Rate::ZERO)))
                    .is_some_and(|view| view.is_claimed())
            }
        };
        if is_claimed {
            let level = pool.reach(policy, bucket, raft_time, me).level();
            state.borrowed.track_unflagged(&state.core, (policy, bucket, window), level, now);
        }
    }
}
