//! The per-policy counters that each rate limit decision updates.
//!
//! A *replica* is a further daemon of a region, which reports its counts to the region's main daemon. A
//! *shadow* policy only observes: it admits the requests that it would deny.

use super::kinds::{Histogram, TokenCounter};
use super::labels::{ACTIONS, WAIT_OUTCOMES, WaitOutcome};
use super::outcomes::Outcomes;
use prometheus_client::metrics::counter::Counter;
use quorate_quota::amount::Tokens;
use quorate_quota::policy::{Mode, OnStoreFailure, UNLIMITED};
use quorate_quota::verdict::{LimitVerdict, Reason};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The counters of one policy. The limiter looks them up once, so counting a request takes only a few atomic
/// additions.
#[derive(Clone, Debug)]
pub struct PolicyMetrics {
    /// The allowed requests, indexed by [`Reason`].
    pub(super) allowed: [Counter; Reason::ALL.len()],
    /// The denied requests, indexed by [`Reason`].
    pub(super) denied: [Counter; Reason::ALL.len()],
    /// The allowed and denied requests that waited for a lease.
    pub(super) waited: Counter,
    /// The tokens of the allowed and of the denied requests.
    pub(super) cost: [TokenCounter; 2],
    /// The decisions that were made without the store, by the policy's `on_store_failure` action.
    pub(super) fallbacks: [Counter; ACTIONS.len()],
    /// The durations of waits for a lease, by outcome. `None` for policies without a pool, whose requests
    /// never wait.
    pub(super) waits: Option<[Histogram; WAIT_OUTCOMES.len()]>,
    cursor: Arc<Mutex<OutcomeCursor>>,
}

/// What [`PolicyMetrics::take_outcomes`] remembers between its calls.
#[derive(Debug, Default)]
struct OutcomeCursor {
    /// This daemon's own counts at the last call.
    taken: Outcomes,
    /// The outcomes that replicas have reported since the last call.
    of_replicas: Outcomes,
    /// The sum of the outcomes that replicas have reported since this daemon started.
    replica_outcomes_total: Outcomes,
    /// The requests that replicas have admitted only because the policy is a shadow.
    shadowed_by_replicas: u64,
}

impl PolicyMetrics {
    /// Creates a policy's counters for a `mode`. If the policy had another mode before, the counters without
    /// a `mode` label are shared with the `previous` ones.
    pub(super) fn new(mode: &str, previous: Option<&Self>) -> Self {
        let may_wait = mode != Mode::Split.name() && mode != UNLIMITED;
        let waits = || may_wait.then(|| WAIT_OUTCOMES.map(|_| Histogram::unsharded_latencies()));
        Self {
            allowed: Default::default(),
            denied: Default::default(),
            waited: previous.map(|previous| previous.waited.clone()).unwrap_or_default(),
            cost: Default::default(),
            fallbacks: previous.map(|previous| previous.fallbacks.clone()).unwrap_or_default(),
            waits: previous.and_then(|previous| previous.waits.clone()).or_else(waits),
            cursor: Arc::default(),
        }
    }

    /// Whether the policy has counted a request or reported usage.
    pub(super) fn has_traffic(&self) -> bool {
        let mut counters = self.allowed.iter().chain(&self.denied).chain(&self.fallbacks);
        counters.any(|counter| counter.get() > 0) || !self.cost[0].is_zero()
    }

    /// Counts this policy's verdict on a request. `admitted` is true if no limit denied the request.
    ///
    /// A request that only another limit denied counts here as neither allowed nor denied.
    pub fn count(&self, verdict: &LimitVerdict, cost: Tokens, admitted: bool, has_waited: bool) {
        if verdict.allowed && !admitted {
            return;
        }
        let counters = if verdict.allowed { &self.allowed } else { &self.denied };
        counters[verdict.reason as usize].inc();
        if has_waited {
            self.waited.inc();
        }
        self.cost[usize::from(!verdict.allowed)].add(u64::try_from(cost.0).unwrap_or(0));
    }

    /// Counts the cost of reported usage, which involves no decision.
    pub fn reported(&self, cost: Tokens) {
        self.cost[0].add(u64::try_from(cost.0).unwrap_or(0));
    }

    /// Counts a decision that the policy's `on_store_failure` action made because the store (Redis) failed.
    pub fn fell_back(&self, action: OnStoreFailure) {
        let action = match action {
            OnStoreFailure::Allow => 0,
            OnStoreFailure::Deny => 1,
            OnStoreFailure::Local => 2,
            OnStoreFailure::AllowAndCount => 3,
        };
        self.fallbacks[action].inc();
    }

    /// Records a request's wait for a lease.
    pub fn waited(&self, outcome: WaitOutcome, time: Duration) {
        if let Some(waits) = &self.waits {
            waits[outcome as usize].observe(time);
        }
    }

    /// The number of admitted requests.
    #[must_use]
    pub fn admitted(&self) -> u64 {
        self.allowed.iter().map(Counter::get).fold(0, u64::saturating_add)
    }

    /// The cost of the admitted and of the denied requests, in whole tokens.
    #[must_use]
    pub fn whole_tokens(&self) -> [u64; 2] {
        self.cost.each_ref().map(TokenCounter::whole)
    }

    /// The number of requests that passed only because the policy is a shadow (observe-only).
    #[must_use]
    pub fn shadowed(&self) -> u64 {
        self.allowed[Reason::Shadow as usize].get()
    }

    /// The counts of the decisions since the last call, including those that replicas have reported. `None`
    /// if there were none.
    #[must_use]
    pub fn take_outcomes(&self) -> Option<Outcomes> {
        let (mut cursor, denied) = (self.cursor(), |reason: Reason| self.denied[reason as usize].get());
        let all = Outcomes {
            admitted: self.admitted(),
            over_limit: [Reason::OverLimit, Reason::Suspended, Reason::Yielded, Reason::Paused]
                .map(denied)
                .into_iter()
                .fold(0, u64::saturating_add),
            no_lease: denied(Reason::NoLease),
            withheld: denied(Reason::Withheld),
            store_unavailable: denied(Reason::StoreUnavailable),
            too_many_buckets: denied(Reason::TooManyBuckets),
        };
        let own = all.since(std::mem::replace(&mut cursor.taken, all));
        Some(own.plus(std::mem::take(&mut cursor.of_replicas))).filter(|new| *new != Outcomes::default())
    }

    /// Adds the decisions that a replica has reported to the next [outcomes](Self::take_outcomes). They are
    /// not exported here, since the replica exports its own metrics.
    pub fn add_outcomes(&self, more: Outcomes) {
        let mut cursor = self.cursor();
        cursor.of_replicas = cursor.of_replicas.plus(more);
        cursor.replica_outcomes_total = cursor.replica_outcomes_total.plus(more);
    }

    /// Adds the requests that a replica admitted only because the policy is a shadow.
    pub fn add_replica_shadow_denials(&self, requests: u64) {
        let mut cursor = self.cursor();
        cursor.shadowed_by_replicas = cursor.shadowed_by_replicas.saturating_add(requests);
    }

    /// The requests of this daemon and its replicas together: `[admitted, denied, shadowed]`. The last are
    /// those that passed only because the policy is a shadow.
    #[must_use]
    pub fn requests_in_region(&self) -> [u64; 3] {
        let cursor = self.cursor();
        let replicas = cursor.replica_outcomes_total;
        [
            self.admitted().saturating_add(replicas.admitted),
            self.denied().saturating_add(replicas.over_limit).saturating_add(replicas.denied_within_limit()),
            self.shadowed().saturating_add(cursor.shadowed_by_replicas),
        ]
    }

    fn cursor(&self) -> MutexGuard<'_, OutcomeCursor> {
        self.cursor.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The number of denied requests.
    #[must_use]
    pub fn denied(&self) -> u64 {
        self.denied.iter().map(Counter::get).fold(0, u64::saturating_add)
    }
}
