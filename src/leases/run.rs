//! The lease loop's task: waits for an event, then runs the steps.

use super::borrowed::BucketSpec;
use super::handover::LastRenewals;
use super::liveness::Renewals;
use super::request::Round;
use super::standby::Takeover;
use super::state::{BATCH, LoopState, Progress, RETRY_INTERVAL, ROUND_GAP};
use super::{demand, drain, install, policies, request, session, upkeep};
use crate::clock;
use crate::limiter::Core;
use crate::pool::{RegionId, UncoveredDebt};
use crate::quota::amount::Micros;
use crate::quota::bucket::BucketId;
use crate::quota::policy::RegionName;
use crate::raft::{Changes, Log};
use crate::store::RegionStore;
use crate::telemetry::metrics::InvariantCheck;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// The lease loop of one region.
pub struct LeaseLoop<L, S> {
    state: LoopState<L, S>,
    drain_within: Duration,
}

impl<L: Log, S: RegionStore> LeaseLoop<L, S> {
    /// A loop that does nothing until [`Self::run`].
    #[must_use]
    pub fn new(raft: L, store: S, core: Arc<Core>, region: RegionName, unmatched_allowed: bool) -> Self {
        let state = LoopState::new(raft, store, core, region, unmatched_allowed);
        Self { state, drain_within: drain::WITHIN_DEFAULT }
    }

    /// Limits the time spent returning leases at shutdown.
    #[must_use]
    pub fn draining_within(self, drain_within: Duration) -> Self {
        Self { drain_within, ..self }
    }

    /// Sets how long one renewal keeps the region live.
    #[must_use]
    pub fn live_for(mut self, length: Duration) -> Self {
        self.state.liveness = Renewals::new(Micros::from_duration(length));
        self
    }

    /// Makes this the loop of a standby for the member `node`. It reports its wall clock as `own_id`.
    #[must_use]
    pub fn standing_in_for(mut self, node: u64, own_id: RegionId) -> Self {
        self.state.takeover = Some(Takeover::new(node, own_id, clock::now()));
        self
    }

    /// Subscribes to the loop's progress.
    #[must_use]
    pub fn progress(&self) -> watch::Receiver<Progress> {
        self.state.progress.subscribe()
    }

    /// Runs until `stop` is set, then renews or returns the region's leases. A standby's loop also ends with
    /// its takeover.
    pub async fn run(mut self, mut stop: watch::Receiver<bool>) {
        let state = &mut self.state;
        let mut feed = state.raft.changes();
        let mut sessions = state.store.session();
        on_applied(state, &Changes { everything: true, policies: true, ..Changes::default() });
        session::on_change(state, sessions.borrow_and_update().session());
        let (mut stops, mut renewals) = (*stop.borrow(), None);
        loop {
            if stops {
                let last = renewals.get_or_insert_with(|| LastRenewals::begin(state, self.drain_within));
                if last.are_over(state) {
                    return drain::run(state, &last.kept, last.time_left()).await;
                }
            }
            if state.session.is_some() && state.absent.read_note(&state.store).await {
                policies::read(state);
            }
            let wake = wake_at(state);
            // Biased, so that simulations are reproducible. All steps run after every event anyway.
            tokio::select! {
                biased;
                _ = stop.changed(), if !stops => {
                    stops = true;
                    continue;
                }
                changes = feed.next() => on_applied(state, &changes),
                () = state.core.demand().flagged() => {}
                Ok(()) = sessions.changed() => {
                    let current = sessions.borrow_and_update().session();
                    session::on_change(state, current);
                }
                Some(done) = state.proposals.join_next(), if !state.proposals.is_empty() => {
                    if let Ok(done) = done {
                        request::on_proposed(state, &done);
                    }
                }
                () = sleep_until(wake) => {}
            }
            if let Some(takeover) = &mut state.takeover {
                let current = sessions.borrow().session();
                if let Some(why) = takeover.end(&state.raft.pool().read(), state.me, current, clock::now()) {
                    tracing::info!(why, "the standby is no longer in charge");
                    return;
                }
            }
            upkeep::run(state).await;
            // Leases from earlier rounds go in first, so that this round plans with their tokens.
            install::queued(state).await;
            run_round(state).await;
        }
    }
}

/// Plans the due buckets and proposes their lease requests.
async fn run_round<L: Log, S: RegionStore>(state: &mut LoopState<L, S>) {
    let now = clock::now();
    let due = demand::due_buckets(state, now);
    if due.is_empty() {
        return;
    }
    let mut round = Round::default();
    for batch in due.chunks(BATCH) {
        let plans = demand::plan(state, batch, now);
        if !plans.is_empty() {
            // On an error, `prepare` has already rescheduled the buckets.
            let _ = request::prepare(state, plans, &mut round).await;
        }
    }
    request::propose_round(state, round);
    state.core.metrics().buckets.set(i64::try_from(state.borrowed.len()).unwrap_or(i64::MAX));
}

/// Handles entries that the local pool has applied.
fn on_applied<L: Log, S: RegionStore>(state: &mut LoopState<L, S>, changes: &Changes) {
    let has_joined = state.me.is_some_and(|me| changes.joined.contains(&me));
    if changes.policies || changes.acknowledged || changes.everything || has_joined {
        policies::read(state);
    }
    if changes.everything || has_joined {
        state.read_epoch();
    }
    for bucket in &changes.breached {
        tracing::error!(%bucket, "a bucket's ledger does not balance, so it is frozen and grants no leases");
        state.core.metrics().breached(InvariantCheck::Ledger);
    }
    let buckets: BTreeSet<BucketId> = if changes.everything {
        state.borrowed.buckets().collect()
    } else {
        changes.records.iter().map(|(_, bucket)| *bucket).collect()
    };
    publish_debts(state, changes);
    demand::track_claimed(state, &buckets);
    install::read_records(state, buckets);
}

/// Publishes the debts of other regions to the limiter, after records or policies have changed.
fn publish_debts<L: Log, S: RegionStore>(state: &LoopState<L, S>, changes: &Changes) {
    let Some(me) = state.me else { return };
    let debts = state.core.pool().debts();
    let pool = state.raft.pool();
    let pool = pool.read();
    let raft_time = state.raft.applied_at().raft_time(&pool, clock::now());
    let active = state.core.active();
    let with_closed_credit = |bucket: BucketId, debt: Option<UncoveredDebt>| {
        let lasts = pool.closes_credit(bucket, raft_time, debts.closes_credit(&bucket))?;
        let policy = active.policy(pool.policy_of(bucket)?)?;
        let spec = BucketSpec::of(policy, pool.window_of(bucket), state.core.time(), &state.store)?;
        let debt = debt.unwrap_or_default();
        Some(UncoveredDebt { closed_credit: spec.credit, lasts: lasts.max(debt.lasts), ..debt })
    };
    let publish = |bucket: BucketId| {
        let debt = pool.uncovered_debt(me, bucket, raft_time);
        debts.set(bucket, with_closed_credit(bucket, debt).or(debt));
    };
    // An acknowledgement gives the pool what a region's reserve has shrunk by, which may cover a debt.
    if changes.everything || changes.policies || changes.acknowledged {
        debts.buckets().into_iter().for_each(publish);
    }
    if changes.everything {
        pool.buckets_in_debt().for_each(publish);
    } else {
        changes.records.iter().for_each(|(_, bucket)| publish(*bucket));
    }
}

/// When the loop must run again if no event wakes it.
fn wake_at<L: Log, S: RegionStore>(state: &LoopState<L, S>) -> Instant {
    let now = clock::now();
    let mut at = state.sweep.next_at().clamp(now + ROUND_GAP, now + RETRY_INTERVAL);
    if let Some(due) = state.borrowed.next_wake() {
        at = at.min(due.max(state.last_round + ROUND_GAP));
    }
    if let Some(retry) = state.borrowed.next_install() {
        at = at.min(retry);
    }
    Instant::now() + (at - now).or_zero().to_duration()
}
