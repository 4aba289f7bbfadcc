//! Applies the region's part of an operator's reset or correction to its store.
//!
//! A reset fills the bucket, and a [`Correction`] sets it to a level. The region removes any excess before it
//! confirms through the log, retrying as needed. It adds tokens only after the confirmation is committed, and
//! at most once.

use super::state::{LoopState, RETRY_INTERVAL};
use super::{demand, install};
use crate::clock;
use crate::limiter::active::ActivePolicy;
use crate::pool::{Correction, Op, Pool, Reset, TakeReset};
use crate::quota::amount::{Micros, Tokens};
use crate::quota::bucket::BucketId;
use crate::quota::counted::{CountAction, CountKind};
use crate::raft::Log;
use crate::store::{Charge, ChargeOutcome, RegionStore, StoreError, Take, Taken};

/// How soon a region that holds too much of a corrected quota considers the bucket again.
const RECHECK_AFTER: Micros = Micros::millis(100);

/// A reset or correction that the region has yet to apply.
#[derive(Clone)]
struct DueReset {
    bucket: BucketId,
    number: u64,
    policy: u32,
    /// The tokens to add for a reset, or the target level for a correction.
    tokens: Tokens,
    correction: Option<Correction>,
    by: String,
    reason: String,
}

impl DueReset {
    fn new(pool: &Pool, bucket: BucketId, reset: &Reset, tokens: Tokens) -> Self {
        Self {
            bucket,
            number: reset.number,
            policy: reset.policy,
            tokens,
            correction: pool.correction(&bucket).cloned(),
            by: reset.by.clone(),
            reason: reset.reason.clone(),
        }
    }
}

/// The operations that confirm pending resets. No tokens are added before they are committed.
pub(super) async fn confirm<L: Log, S: RegionStore>(state: &mut LoopState<L, S>, now: Micros) -> Vec<Op> {
    let (Some(region), Some(epoch)) = (state.me, state.epoch) else { return Vec::new() };
    if state.resets.confirmed_at.is_some_and(|at| now < at + RETRY_INTERVAL) {
        return Vec::new();
    }
    let pending: Vec<DueReset> = {
        let pool = state.raft.pool();
        let pool = pool.read();
        let pending = pool.resets().filter_map(|(bucket, reset)| {
            reset.pending_for(region).map(|tokens| DueReset::new(&pool, bucket, reset, tokens))
        });
        pending.collect()
    };
    let mut ops = Vec::new();
    for due in pending {
        if remove_excess(state, &due).await {
            let (bucket, number) = (due.bucket, due.number);
            ops.push(Op::TakeReset(TakeReset { region, epoch, bucket, number }));
        }
    }
    if !ops.is_empty() {
        state.resets.confirmed_at = Some(now);
    }
    ops
}

/// Removes what exceeds the region's share of a correction. Returns `false` if that is not finished.
async fn remove_excess<L: Log, S: RegionStore>(state: &mut LoopState<L, S>, due: &DueReset) -> bool {
    if due.correction.is_none() || state.resets.lacks(&due.bucket, due.number).is_some() {
        return true;
    }
    let active = state.core.active();
    let Some(policy) = active.policy(due.policy) else { return false };
    let permits = matches!(policy.count, Some((CountKind::Permits, _)));
    let lacks = if policy.pooled && policy.period.is_some() {
        if !has_returned(state, due) {
            return false;
        }
        Tokens::ZERO
    } else if permits {
        Tokens::ZERO
    } else {
        if policy.pooled && !has_installed(state, &due.bucket) {
            return false;
        }
        match lower(state, policy, due).await {
            Some(lacks) => lacks,
            None => return false,
        }
    };
    state.resets.lowered.insert(due.bucket, (due.number, lacks));
    true
}

/// Lowers the bucket and returns the tokens that it lacks, or `None` to retry later.
async fn lower<L: Log, S: RegionStore>(
    state: &mut LoopState<L, S>,
    policy: &ActivePolicy,
    due: &DueReset,
) -> Option<Tokens> {
    if is_over(state, policy, due)? {
        return Some(Tokens::ZERO);
    }
    let probe = state.store.take(charge(state, policy, due, Tokens::ZERO)?).await.ok()?;
    let above = level_of(&probe)? - due.tokens;
    if above.is_positive() {
        // If requests spend some tokens first, this charge does not fit and is retried.
        let lowered = state.store.take(charge(state, policy, due, above)?).await.ok()?;
        publish_level(state, policy, due, &lowered);
        return lowered.allowed.then_some(Tokens::ZERO);
    }
    Some(-above)
}

/// Whether all leases granted before a correction are installed. A later install would add to the
/// corrected level.
fn has_installed<L: Log, S: RegionStore>(state: &mut LoopState<L, S>, bucket: &BucketId) -> bool {
    install::read_records(state, [*bucket].into());
    state.borrowed.get(bucket).is_none_or(|tracked| !tracked.is_installing())
}

/// Whether the region has returned its tokens, if regions hold more of a quota than remains.
fn has_returned<L: Log, S: RegionStore>(state: &mut LoopState<L, S>, due: &DueReset) -> bool {
    let Some(me) = state.me else { return false };
    let view = {
        let pool = state.raft.pool();
        let pool = pool.read();
        if let Some(tracked) = state.borrowed.get(&due.bucket) {
            tracked.publish_pool_level(&pool, pool.raft_time(), me);
        }
        pool.quota(due.policy, due.bucket, pool.raft_time(), me)
    };
    if view.is_none_or(|view| !view.overdrawn || !view.claimed.is_positive()) {
        return true;
    }
    demand::track_claimed(state, &[due.bucket].into());
    state.borrowed.wake(due.bucket, clock::now() + RECHECK_AFTER);
    false
}

/// Whether the correction's window has ended. Returns `None` while cluster time is unknown.
fn is_over<L: Log, S: RegionStore>(
    state: &LoopState<L, S>,
    policy: &ActivePolicy,
    due: &DueReset,
) -> Option<bool> {
    let start = due.correction.as_ref().and_then(|correction| correction.start);
    match (policy.period, start) {
        (None, None) => Some(false),
        (Some(_), Some(start)) => {
            let now = state.core.time().now()?;
            Some(policy.policy.window_starting_at(start).is_none_or(|window| window.end <= now))
        }
        // The policy has changed kind, so it has other buckets.
        _ => Some(true),
    }
}

/// The store call that takes `cost` from the bucket.
fn charge<L: Log, S: RegionStore>(
    state: &LoopState<L, S>,
    policy: &ActivePolicy,
    due: &DueReset,
    cost: Tokens,
) -> Option<Take> {
    let start = due.correction.as_ref().and_then(|correction| correction.start);
    match policy.period.and(start) {
        None => Some(policy.take(due.bucket, cost)),
        Some(start) => {
            let window = policy.policy.window_starting_at(start)?;
            Some(policy.take_in(
                (window, state.core.time().now()?),
                state.core.time().initial_level(window)?,
                due.bucket,
                cost,
            ))
        }
    }
}

/// Adds the tokens of resets confirmed in the current epoch, at most once. It retries only calls that
/// certainly had no effect.
pub(super) async fn fill<L: Log, S: RegionStore>(state: &mut LoopState<L, S>) {
    for due in confirmed(state) {
        let active = state.core.active();
        let Some(policy) = active.policy(due.policy) else { continue };
        state.resets.filled.insert(due.bucket, due.number);
        let mut filled = match fill_call(state, policy, &due) {
            Some(take) => state.store.take(take).await.map(Some),
            None => Ok(None),
        };
        if due.correction.is_none()
            && let Ok(Some(taken)) = &filled
            && let Some(debt) = still_missing(taken, due.tokens)
        {
            filled = state.store.take(policy.take(due.bucket, -debt)).await.map(Some);
        }
        state.core.denials().invalidate(&due.bucket);
        let name = &policy.policy.name;
        let DueReset { bucket, number, by, reason, .. } = &due;
        match filled {
            Ok(taken) => {
                match due.correction.as_ref().and_then(|correction| correction.left) {
                    Some(left) => tracing::info!(
                        policy = %name, %bucket, number, by, reason, left = left.floor(),
                        "an operator has set what is left of a bucket"
                    ),
                    None => tracing::info!(
                        policy = %name, %bucket, number, by, reason,
                        "an operator has reset a bucket"
                    ),
                }
                if let Some(taken) = taken {
                    publish_level(state, policy, &due, &taken);
                }
            }
            Err(StoreError::Unavailable) => {
                state.resets.filled.remove(bucket);
                return;
            }
            Err(error @ (StoreError::Unknown | StoreError::Fenced)) => tracing::warn!(
                policy = %name, %bucket, number, by, reason, %error,
                "an operator has reset a bucket, and this region's part of it may be lost"
            ),
        }
    }
}

fn confirmed<L: Log, S: RegionStore>(state: &mut LoopState<L, S>) -> Vec<DueReset> {
    let (Some(me), Some(epoch)) = (state.me, state.epoch) else { return Vec::new() };
    let pool = state.raft.pool();
    let pool = pool.read();
    let is_known = |bucket: &BucketId| pool.reset(bucket).is_some();
    state.resets.filled.retain(|bucket, _| is_known(bucket));
    state.resets.lowered.retain(|bucket, _| is_known(bucket));
    let taken = pool.resets().filter_map(|(bucket, reset)| {
        let tokens = reset.taken(me, epoch)?;
        state.resets.is_unfilled(&bucket, reset).then(|| DueReset::new(&pool, bucket, reset, tokens))
    });
    taken.collect()
}

/// The store call that adds the region's part, or `None` if nothing is missing.
fn fill_call<L: Log, S: RegionStore>(
    state: &LoopState<L, S>,
    policy: &ActivePolicy,
    due: &DueReset,
) -> Option<Take> {
    if due.correction.is_none() {
        return Some(policy.take(due.bucket, -due.tokens));
    }
    let lacks = state.resets.lacks(&due.bucket, due.number).unwrap_or_default();
    let permits = matches!(policy.count, Some((CountKind::Permits, _)));
    if !permits && !lacks.is_positive() || is_over(state, policy, due) != Some(false) {
        return None;
    }
    if policy.count.is_none() {
        let mut take = charge(state, policy, due, -lacks)?;
        take.accounts.corrected_to = Some(due.tokens);
        return Some(take);
    }
    let mut take = policy.take(due.bucket, lacks);
    if let [Charge::Count(count)] = &mut take.charges[..] {
        count.action = CountAction::Forget;
    }
    Some(take)
}

/// Publishes the new level to waiting requests and to the borrower.
fn publish_level<L: Log, S: RegionStore>(
    state: &mut LoopState<L, S>,
    policy: &ActivePolicy,
    due: &DueReset,
    taken: &Taken,
) {
    let key = state.raft.pool().read().ledger_key(policy.id, due.bucket);
    if let (Some(demand), Some(level)) = (state.core.demand().get(policy.id, &key), level_of(taken)) {
        demand.set_level(level, taken.now);
        demand.notify_installed();
    }
    state.borrowed.wake(key, clock::now());
}

/// The tokens that a bucket still lacks after a fill, because the fill paid a debt.
fn still_missing(taken: &Taken, filled: Tokens) -> Option<Tokens> {
    Some(filled - level_of(taken)?).filter(|missing| missing.is_positive())
}

/// The level in the answer to a single charge.
fn level_of(taken: &Taken) -> Option<Tokens> {
    taken.outcomes.first().map(ChargeOutcome::level)
}
