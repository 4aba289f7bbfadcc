//! Compiles the pool's policies for the limiter, and acknowledges them.

use super::absent::IN_FLIGHT_MAX;
use super::clock_reports::ClockReports;
use super::state::{LoopState, RETRY_INTERVAL};
use crate::bugs::{Bug, planted};
use crate::clock;
use crate::limiter::active::{ActivePolicies, ActivePolicy};
use crate::pool::{Ack, Op};
use crate::quota::amount::{Micros, Tokens};
use crate::quota::bucket::InitialLevel;
use crate::quota::counted::CountKind;
use crate::quota::policy::Share;
use crate::raft::Log;
use crate::store::{RegionStore, Session};
use std::collections::BTreeSet;

/// The level of absent buckets until the store's clock is read: empty and not refilling.
const EMPTY: InitialLevel = InitialLevel { level: Tokens::ZERO, at: Micros(i64::MAX / 4) };

/// Reads the region's membership and the policies from the local pool.
pub(super) fn read<L: Log, S: RegionStore>(state: &mut LoopState<L, S>) {
    state.node = state.raft.node_id();
    let member = state.node.map(|own| state.takeover.as_ref().map_or(own, |takeover| takeover.node));
    let me = member.and_then(|node| state.raft.pool().read().region_of_node(&state.region, node));
    if me != state.me {
        state.me = me;
        // Clock reports belong to one membership.
        state.clock_reports = ClockReports::default();
        state.core.time().set_anchor(None);
        if me.is_none() {
            leave(state);
        }
        state.read_epoch();
    }
    if refresh(state) {
        state.activated_at = clock::now();
    }
}

/// Activates the pool's policies with the shares that the region may currently use. Returns whether
/// anything changed.
pub(super) fn refresh<L: Log, S: RegionStore>(state: &mut LoopState<L, S>) -> bool {
    let Some(me) = state.me else { return false };
    if state.takeover.is_some() && state.epoch.is_none() {
        return false;
    }
    let before = state.core.active();
    let pool = state.raft.pool();
    let pool = pool.read();
    let version = pool.version();
    if version < state.raft.acknowledged_version() && !planted(Bug::WordForgotten) {
        // An earlier daemon acknowledged a newer version, and this one has yet to catch up with it.
        return false;
    }
    let shares = || pool.policies().map(|p| (p.id, pool.usable_reserve(p.id, me).unwrap_or_default()));
    let raft_time = state.raft.applied_at().raft_time(&pool, clock::now());
    let cluster_time = state.core.time().now();
    let capped = |id| pool.capped_reserve(id, me, cluster_time);
    let lifetime = |id| pool.permit_lifetime(id, raft_time);
    let same = |(id, share): (u32, Share)| {
        before.policy(id).is_some_and(|p| {
            (p.share, p.previous_share, p.permit_lifetime) == (share, capped(id), lifetime(id))
                && p.was_never_pooled == pool.was_never_pooled(id)
        })
    };
    // Buckets may have expired under newer policies of another daemon, long before these would refill them.
    let is_behind = |session: Session| {
        session.kept && state.epoch.is_none() && state.core.replicas().may_have_used_newer(version, session)
    };
    let awaits_store = state.session.is_none_or(is_behind) || !state.absent.is_note_read();
    if before.version == version && before.awaits_store == awaits_store && shares().all(same) {
        return false;
    }
    if awaits_store {
        state.absent.forget_levels();
    } else {
        state.absent.update(&pool, me, raft_time, &state.store);
    }
    let policies = pool
        .policies()
        .map(|view| {
            let share = pool.usable_reserve(view.id, me).unwrap_or_default();
            let lent = pool.may_lend(view.id);
            let initial = if planted(Bug::FullAfterPolicyChange) || view.policy.period().is_some() {
                None
            } else if awaits_store {
                Some(EMPTY)
            } else if CountKind::of(&view.policy.limit).is_some() {
                // Local counts are in the store, or presumed used after a loss. Only the usage of other
                // regions is missing.
                pool.initial_level(view.id, me).map(|level| level.on_clock(raft_time, state.store.now()))
            } else {
                state.absent.level(view.id)
            };
            let (policy, metrics) = (view.policy.clone(), state.core.metrics());
            let mut next = ActivePolicy::new(view.id, policy, view.division, share, initial, metrics);
            next.settled_share = view
                .division
                .and_then(|division| division.shares.get(usize::from(me.0)))
                .copied()
                .unwrap_or(share);
            next.previous_share = capped(view.id);
            next.was_never_pooled = pool.was_never_pooled(view.id);
            next.permit_lifetime = lifetime(view.id);
            next.lends_reserve = lent && pool.regions().len() > 1;
            next
        })
        .collect();
    let names: BTreeSet<&str> = pool.policies().map(|view| &*view.policy.name).collect();
    for gone in before.policies().filter(|p| !names.contains(&*p.policy.name)) {
        state.core.metrics().remove_policy(&gone.policy.name);
    }
    drop(pool);
    let mut next = ActivePolicies::new(version, policies, state.unmatched_allowed, state.core.metrics());
    next.awaits_store = awaits_store;
    state.core.activate(next);
    state.core.metrics().policies_version.set(i64::try_from(version).unwrap_or(i64::MAX));
    if before.version != version {
        tracing::info!(version, "policies are in use");
    }
    state.progress.send_modify(|p| p.policies = version);
    true
}

/// Drops all policies, because a removed region has no share of any limit.
fn leave<L: Log, S: RegionStore>(state: &mut LoopState<L, S>) {
    tracing::warn!(region = %state.region, "the region has left the cluster and now denies all requests");
    for gone in state.core.active().policies() {
        state.core.metrics().remove_policy(&gone.policy.name);
    }
    state.absent.forget_levels();
    let none = ActivePolicies::none(state.unmatched_allowed, state.core.metrics());
    state.core.activate(none);
    state.progress.send_modify(|p| p.policies = 0);
}

/// Acknowledges the active policy version, once the region's leases fit it and no decision under an older one
/// can be in flight.
pub(super) async fn acknowledge<L: Log, S: RegionStore>(
    state: &mut LoopState<L, S>,
    now: Micros,
) -> Option<Op> {
    let me = state.me.filter(|_| state.takeover.is_none())?;
    let in_use = state.core.active().version;
    let may_be_in_flight = now < state.activated_at + IN_FLIGHT_MAX && !planted(Bug::AckAtOnce);
    let is_fenced =
        state.core.replicas().has_fenced_version(in_use, state.session) || planted(Bug::AckBeforeFence);
    if may_be_in_flight
        || !is_fenced
        || !state.sweep.has_fitted(in_use)
        || now < state.acked_at + RETRY_INTERVAL
    {
        return None;
    }
    let version = {
        let pool = state.raft.pool();
        let pool = pool.read();
        let version = pool.version();
        let due = in_use == version && pool.unacked(version).any(|region| region == me);
        due.then_some(version)?
    };
    state.acked_at = now;
    if let Err(error) = state.raft.acknowledge(version).await {
        tracing::warn!(%error, version, "policies cannot be acknowledged until data_dir is writable");
        return None;
    }
    Some(Op::Ack(Ack { region: me, version }))
}
