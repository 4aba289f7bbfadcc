//! The metric groups of the store (Redis, or memory), the Raft leader, the pool and a region's replicas. Each
//! of these components holds a clone of its group.

use super::kinds::{ComputedMetric, ComputedMetricFamily, Histogram, family};
use super::labels::{
    ALLOWED, DENIED, OperationLabel, PolicyDimensionLabels, PolicyHolderLabels, PolicyLabel, ResultLabel,
    StoreCall,
};
use super::table::*;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

/// The metrics that the store records. Clones share their values.
#[derive(Clone, Debug)]
pub struct StoreMetrics {
    /// The latency of calls to the store, indexed by [`StoreCall`].
    calls: [Histogram; 6],
    /// Worker threads whose circuit breaker is open, so that they bypass the store.
    pub breakers: Gauge,
    /// How often a circuit breaker has opened.
    pub breaker_opened: Counter,
    /// Calls that were sent again because Redis had lost their effect in a failover or restart.
    pub resent: Counter,
    /// How many requests are batched into one store call that takes tokens.
    pub batch: Histogram,
    /// The estimated number of this region's keys in the store.
    pub keys: ComputedMetric,
    /// The estimated size of this region's keys, in bytes.
    pub memory: ComputedMetric,
    /// All keys in the Redis database, including those of other programs.
    pub redis_keys: ComputedMetric,
    /// Bytes that Redis uses.
    pub redis_memory: ComputedMetric,
    /// Bytes that Redis may use.
    pub redis_memory_max: ComputedMetric,
    /// Keys that Redis has evicted.
    pub redis_evicted: ComputedMetric,
}

impl StoreMetrics {
    pub(super) fn register(r: &mut Registry) -> Self {
        let calls = add_seconds(r, STORE_CALL, family::<OperationLabel>(Histogram::latencies));
        let operations = ["take", "known", "prepare", "install", "beat", "usage"];
        Self {
            calls: operations.map(|operation| calls.get_or_create_owned(&OperationLabel { operation })),
            breakers: add(r, STORE_BREAKERS, Gauge::default()),
            breaker_opened: add(r, STORE_BREAKER_OPENED, Counter::default()),
            resent: add(r, STORE_RESENT, Counter::default()),
            batch: add(r, STORE_BATCH, Histogram::sizes()),
            keys: add(r, STORE_KEYS, ComputedMetric::gauge()),
            memory: add_bytes(r, STORE_MEMORY, ComputedMetric::gauge()),
            redis_keys: add(r, REDIS_KEYS, ComputedMetric::gauge()),
            redis_memory: add_bytes(r, REDIS_MEMORY, ComputedMetric::gauge()),
            redis_memory_max: add_bytes(r, REDIS_MEMORY_MAX, ComputedMetric::gauge()),
            redis_evicted: add(r, REDIS_EVICTED, ComputedMetric::counter()),
        }
    }

    /// Records that a worker thread starts to bypass the store.
    pub fn breaker_opened(&self) {
        self.breakers.inc();
        self.breaker_opened.inc();
    }

    /// Records that a worker thread uses the store again.
    pub fn breaker_closed(&self) {
        self.breakers.dec();
    }

    /// Records the latency of a store call.
    pub fn called(&self, call: StoreCall, time: Duration) {
        self.calls[call as usize].observe(time);
    }
}

/// The metrics that the Raft leader records. Clones share their values.
#[derive(Clone, Debug)]
pub struct RaftMetrics {
    /// The time from finishing a Raft log entry's batch of operations to applying the entry.
    pub commit: Histogram,
    /// How many operations are batched into one Raft log entry.
    pub operations: Histogram,
}

impl RaftMetrics {
    pub(super) fn register(r: &mut Registry) -> Self {
        Self {
            commit: add_seconds(r, RAFT_COMMIT, Histogram::unsharded_latencies()),
            operations: add(r, RAFT_OPERATIONS, Histogram::sizes()),
        }
    }
}

/// The results of the periodic scan of the pool and this region's buckets. Clones share their values.
#[derive(Clone, Debug)]
pub struct PoolMetrics {
    /// The reserves and leases of all regions as a fraction of the limit, for the bucket where that fraction
    /// is largest.
    pub committed: ComputedMetricFamily<PolicyDimensionLabels>,
    /// The number of buckets that grant no leases because their ledger (the record of who holds which part of
    /// the pool) did not add up.
    pub frozen: ComputedMetricFamily<PolicyLabel>,
    /// The most tokens that all regions together may admit from one bucket at once: its burst plus the
    /// allowed overshoot.
    pub bound: ComputedMetricFamily<PolicyLabel>,
    /// The tokens per second that all regions together may admit from one bucket.
    pub bound_rate: ComputedMetricFamily<PolicyLabel>,
    /// The most tokens by which any bucket in this region is below zero.
    pub overdraft: ComputedMetricFamily<PolicyLabel>,
    /// The most tokens by which a bucket in this region may go below zero.
    pub overdraft_bound: ComputedMetricFamily<PolicyLabel>,
    /// The number of buckets for which the pool keeps a ledger of leases.
    pub buckets: ComputedMetricFamily<PolicyLabel>,
    /// The summed burst of the buckets in the pool, split into reserved, leased and free parts.
    pub tokens: ComputedMetricFamily<PolicyHolderLabels>,
    /// The summed refill rate of the buckets in the pool, split into reserved, leased and free parts.
    pub rates: ComputedMetricFamily<PolicyHolderLabels>,
    /// The tokens that the pool could lease out now.
    pub level: ComputedMetricFamily<PolicyLabel>,
    /// The age of the oldest value in this group, in seconds.
    pub scan_age: Gauge<f64, AtomicU64>,
}

impl PoolMetrics {
    pub(super) fn register(r: &mut Registry) -> Self {
        Self {
            committed: add(r, COMMITTED, ComputedMetricFamily::gauges()),
            frozen: add(r, FROZEN, ComputedMetricFamily::gauges()),
            bound: add(r, BOUND, ComputedMetricFamily::gauges()),
            bound_rate: add(r, BOUND_RATE, ComputedMetricFamily::gauges()),
            overdraft: add(r, OVERDRAFT, ComputedMetricFamily::gauges()),
            overdraft_bound: add(r, OVERDRAFT_BOUND, ComputedMetricFamily::gauges()),
            buckets: add(r, POOL_BUCKETS, ComputedMetricFamily::gauges()),
            tokens: add(r, POOL_TOKENS, ComputedMetricFamily::gauges()),
            rates: add(r, POOL_RATE, ComputedMetricFamily::gauges()),
            level: add(r, POOL_LEVEL, ComputedMetricFamily::gauges()),
            scan_age: add_seconds(r, POOL_WALK_AGE, Gauge::default()),
        }
    }
}

/// The metrics of a region with several daemons: one *member* (its Raft node), and *replicas* that only
/// answer callers.
#[derive(Clone, Debug)]
pub struct ReplicaMetrics {
    /// The replicas that the member has heard from in the last five seconds.
    pub alive: Gauge,
    /// How many of those replicas are ready.
    pub ready: Gauge,
    /// Requests that the member's replicas have allowed and denied.
    pub decisions: [Counter; 2],
    /// On a replica: the seconds since its member last published an update.
    pub member_silence: Gauge<f64, AtomicU64>,
}

impl ReplicaMetrics {
    pub(super) fn register(r: &mut Registry, is_replica: bool) -> Self {
        add(r, REPLICA, <Gauge>::default()).set(i64::from(is_replica));
        let decisions = add(r, REPLICA_DECISIONS, Family::<ResultLabel, Counter>::default());
        Self {
            alive: add(r, REPLICAS, Gauge::default()),
            ready: add(r, REPLICAS_READY, Gauge::default()),
            decisions: [ALLOWED, DENIED].map(|result| decisions.get_or_create_owned(&ResultLabel { result })),
            member_silence: add_seconds(r, MEMBER_SILENCE, Gauge::default()),
        }
    }
}
