//! [`Metrics`], which registers, updates and encodes a daemon's metrics.
//!
//! A region's *store* is where it keeps its buckets: Redis, or memory. Its *member* is its main daemon, a
//! Raft node, and *replicas* are further daemons that only answer callers. A *proposal* is an operation that
//! a region submits to the Raft log.

use super::components::{PoolMetrics, RaftMetrics, ReplicaMetrics, StoreMetrics};
use super::kinds::{ComputedMetric, ComputedMetricFamily, Histogram, TokenCounter, family};
use super::labels::*;
use super::per_policy::PolicyCounters;
use super::policy::PolicyMetrics;
use super::process;
use super::table::*;
use super::unmatched::UnmatchedRequests;
use crate::{export, repeats};
use prometheus_client::encoding::{prometheus_text, text};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use quorate_logging::text::printable;
use quorate_quota::amount::Tokens;
use std::collections::HashSet;
use std::sync::atomic::AtomicU64;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// The most distinct values of the `domain` label in [`Metrics::unmatched`]. Further domains count as
/// `other`.
pub(super) const DOMAINS_MAX: usize = 100;

/// All metrics of one daemon. Share it in an `Arc`.
#[derive(Debug)]
pub struct Metrics {
    registry: Registry,
    policies: PolicyCounters,
    /// Tokens that were used but not charged, because their bucket's debt was at its limit.
    written_off: Family<PolicyLabel, TokenCounter>,
    unmatched: Family<DomainLabel, Counter>,
    /// The domains that have a label of their own in `unmatched`.
    domains: Mutex<HashSet<Box<str>>>,
    bad_requests: [Counter; 3],
    timed_out: [Counter; 3],
    connections: [Gauge; 3],
    connections_refused: [Counter; 3],
    unauthenticated: [Counter; 3],
    /// The latency of decisions, by protocol and then by outcome.
    decision: [[Histogram; 3]; 2],
    /// Failed self-checks, indexed by [`InvariantCheck`].
    breaches: [Counter; 4],
    store_errors: Family<KindLabel, Counter>,
    proposals: Family<OutcomeLabel, Counter>,
    process: process::ProcessMetrics,
    log_events: ComputedMetricFamily<LevelLabel>,
    log_suppressed: ComputedMetric,
    spans: ComputedMetricFamily<OutcomeLabel>,
    pub unmatched_requests: UnmatchedRequests,
    pub store: StoreMetrics,
    pub raft: RaftMetrics,
    pub pool: PoolMetrics,
    pub replicas: ReplicaMetrics,
    /// Whether the metrics of Raft, the pool and leases are exported.
    is_member: bool,
    /// Tokens requested from the busiest buckets.
    pub hot_buckets: ComputedMetricFamily<BucketResultLabels>,
    /// Tokens refunded to the busiest buckets.
    pub hot_refunds: ComputedMetricFamily<BucketLabel>,
    /// The most tokens that each of the busiest buckets may admit in a minute.
    pub hot_bucket_bounds: ComputedMetricFamily<BucketLabel>,
    /// 1 for each region that answers pings.
    pub peers_reachable: ComputedMetricFamily<RegionLabel>,
    /// Round trips to other regions, in seconds.
    pub peer_rtt: ComputedMetricFamily<RegionLabel>,
    /// How many entries each Raft follower's log lags behind the leader's.
    pub raft_follower_lag: ComputedMetricFamily<RegionLabel>,
    /// 1 while this daemon has a working session with its store.
    pub store_attached: Gauge,
    /// Sessions begun with the store. One begins when the daemon starts, and when the store has lost its
    /// data.
    pub store_sessions: Counter,
    /// How often the store was found to have lost the region's data.
    pub store_data_losses: Counter,
    /// Requests that are waiting for a lease.
    pub waiting: Gauge,
    /// Lease requests sent to the pool.
    pub lease_requests: Counter,
    /// The time from a lease request to its lease.
    pub lease_latency: Histogram,
    /// Granted leases that this region has added to its buckets in the store.
    pub leases_installed: Counter,
    /// The time from this region's submitting an operation to Raft until it has the result.
    pub proposal_latency: Histogram,
    pub raft_term: Gauge,
    /// 1 while this region is the leader.
    pub raft_leader: Gauge,
    /// Changes of leader that this region has seen.
    pub raft_leader_changes: Counter,
    /// The index of the last entry in this region's Raft log.
    pub raft_last: Gauge,
    /// Index of the last entry known to be committed.
    pub raft_committed: Gauge,
    /// Index of the last applied entry.
    pub raft_applied: Gauge,
    /// Index of the last entry in the newest snapshot.
    pub raft_snapshot: Gauge,
    /// Committed entries that are still to be applied.
    pub raft_lag: Gauge,
    /// Leader only: the seconds since a quorum last acknowledged this leader.
    pub raft_quorum_age: ComputedMetric,
    /// The age of the newest timestamp that this region has applied from the Raft log, in seconds.
    pub raft_age: Gauge<f64, AtomicU64>,
    /// Version of the policies in force.
    pub policies_version: Gauge,
    new_buckets_refused: Counter,
    unknown_costs: Counter,
    /// Entries in the table of customers.
    pub customers: Gauge,
    /// The number of usage rows that the cluster keeps: one for each bucket and window.
    pub usage_rows: Gauge,
    /// Usage counts that the pool has refused, and usage rows that it has dropped early.
    pub usage_dropped: Counter,
    /// Requests that were admitted with an estimated cost, and that nobody settled in time.
    pub estimates_lapsed: Counter,
    /// The end of the latest period for which usage may be missing, in Unix seconds.
    pub usage_gap: Gauge,
    /// The periods of possibly missing usage that have no end yet, because a replica is silent.
    pub usage_open_gaps: Gauge,
    /// 1 while the data directory was empty at the start, and Redis has not confirmed that no other daemon's
    /// directory owns it.
    pub installation_unconfirmed: Gauge,
    /// When this daemon last took its Redis back from a daemon with another data directory, in Unix seconds.
    pub redis_retaken_at: Gauge,
    /// For how many seconds the oldest usage count has waited to be reported to the Raft log.
    pub usage_backlog: Gauge,
    /// Retries with a known request id, which got the earlier answer and were not charged again.
    pub retries_deduplicated: Counter,
    /// Requests that were charged without the receipt (the record for retries and settlement) that they asked
    /// for.
    pub receipts_not_kept: Counter,
    /// The summed charges and the receipts that are held back during a store outage, to be written when the
    /// store returns.
    pub deferred_charges: Gauge,
    /// Requests that went uncharged during a store outage, because the buffer of deferred charges was full.
    pub deferred_dropped: Counter,
    /// Requests that were denied without asking the store.
    pub denials_from_memory: Counter,
    /// 1 while no change of policies or regions is in progress.
    pub policies_settled: Gauge,
    /// 1 while the newest configuration of the gateway (the proxy that supplies the policies) is not in
    /// force.
    pub gateway_failing: Gauge,
    /// The number of policies in which this region's gateway configuration differs from the policies in
    /// force.
    pub gateway_differences: Gauge,
    /// The number of buckets whose demand and leases this region tracks.
    pub buckets: Gauge,
    /// 1 while the daemon is ready.
    pub ready: Gauge,
    /// 1 for each cause that degrades the region.
    pub degraded: ComputedMetricFamily<CauseLabel>,
    /// How full each capacity limit is, such as that on buckets or rows of usage.
    pub capacity: ComputedMetricFamily<CapLabel>,
    /// Free bytes on the disk under the data directory.
    pub data_dir_free: ComputedMetric,
    /// The seconds by which this daemon's wall clock is ahead of the time that the regions agree on.
    pub clock_offset: ComputedMetric,
    /// 1 while the cluster can still go back to an earlier release.
    pub upgrade_unfinished: Gauge,
    /// The tokens per second that the busiest tenants ask for, get and yield of limits that they share.
    pub shared: ComputedMetricFamily<super::TenantResultLabels>,
    /// The number of buckets that callers have blocked for a time.
    pub paused: ComputedMetricFamily<super::PolicyLabel>,
    /// When each policy was last added or changed, in Unix seconds.
    pub policy_changed: ComputedMetricFamily<super::PolicyVersion>,
    /// The fraction of each quota that counts as spent only as a precaution, such as after a data loss.
    pub withheld: ComputedMetricFamily<super::PolicyLabel>,
    /// When each quota's withheld fraction is available again, in Unix seconds.
    pub withheld_until: ComputedMetricFamily<super::PolicyLabel>,
    /// The number of buckets whose remaining tokens differ from their limit minus their usage.
    pub unbalanced_buckets: ComputedMetricFamily<super::PolicyLabel>,
    /// The tokens that the buckets in `unbalanced_buckets` lack together.
    pub unbalanced_missing_tokens: ComputedMetricFamily<super::PolicyLabel>,
    /// The differences between a bucket's balance and its usage that this daemon has had corrected.
    pub balances_corrected: Counter,
    pub certificate_expiry: ComputedMetricFamily<super::CertificateLabel>,
}

impl Metrics {
    /// Registers all metrics for one region's daemon.
    #[must_use]
    pub fn new(region: &str) -> Self {
        Self::register(region, false)
    }

    /// Like [`Self::new`], for a daemon without a cluster. It exports nothing about Raft, the pool and
    /// leases.
    #[must_use]
    pub fn of_standalone(region: &str) -> Self {
        Self { is_member: false, ..Self::new(region) }
    }

    /// Like [`Self::of_standalone`], for a replica: a further daemon of a region, which only answers callers.
    #[must_use]
    pub fn of_replica(region: &str) -> Self {
        Self::register(region, true)
    }

    fn register(region: &str, is_replica: bool) -> Self {
        let mut registry = Registry::with_labels([("region".into(), region.to_owned().into())].into_iter());
        let r = &mut registry;
        let bad_requests = add(r, BAD_REQUESTS, Family::<ProtocolLabel, Counter>::default());
        let timed_out = add(r, REQUESTS_TIMED_OUT, Family::<ProtocolLabel, Counter>::default());
        let refused = add(r, CONNECTIONS_REFUSED, Family::<ProtocolLabel, Counter>::default());
        let unauthenticated = add(r, UNAUTHENTICATED, Family::<ProtocolLabel, Counter>::default());
        let connections = add(r, CONNECTIONS, Family::<ProtocolLabel, Gauge>::default());
        let breaches = add(r, BREACHES, Family::<CheckLabel, Counter>::default());
        let decision = add_seconds(r, DECISION, family::<AnswerLabels>(Histogram::latencies));
        let store_errors = add(r, STORE_ERRORS, Family::<KindLabel, Counter>::default());
        let proposals = add(r, PROPOSALS, Family::<OutcomeLabel, Counter>::default());
        for kind in ["unavailable", "timeout", "fenced"] {
            drop(store_errors.get_or_create(&KindLabel { kind }));
        }
        for outcome in ["applied", "not_sent", "unknown", "refused", "too_large"] {
            drop(proposals.get_or_create(&OutcomeLabel { outcome }));
        }
        let build = add(r, BUILD, ComputedMetricFamily::gauges());
        build.set(vec![(VersionLabel { version: env!("CARGO_PKG_VERSION") }, 1.0)]);
        Self {
            policies: PolicyCounters::register(r),
            written_off: add(r, WRITTEN_OFF, Family::default()),
            unmatched_requests: UnmatchedRequests::default(),
            unmatched: add(r, UNMATCHED, Family::default()),
            domains: Mutex::default(),
            bad_requests: PROTOCOLS.map(|p| bad_requests.get_or_create_owned(&p)),
            timed_out: PROTOCOLS.map(|p| timed_out.get_or_create_owned(&p)),
            connections: PROTOCOLS.map(|p| connections.get_or_create_owned(&p)),
            connections_refused: PROTOCOLS.map(|p| refused.get_or_create_owned(&p)),
            unauthenticated: PROTOCOLS.map(|p| unauthenticated.get_or_create_owned(&p)),
            decision: ["http", "grpc"].map(|protocol| {
                REQUEST_OUTCOMES
                    .map(|result| decision.get_or_create_owned(&AnswerLabels { protocol, result }))
            }),
            breaches: CHECKS.map(|check| breaches.get_or_create_owned(&CheckLabel { check })),
            store_errors,
            proposals,
            process: process::ProcessMetrics::register(r),
            log_events: add(r, LOG_EVENTS, ComputedMetricFamily::counters()),
            log_suppressed: add(r, LOG_SUPPRESSED, ComputedMetric::counter()),
            spans: add(r, SPANS, ComputedMetricFamily::counters()),
            store: StoreMetrics::register(r),
            raft: RaftMetrics::register(r),
            pool: PoolMetrics::register(r),
            replicas: ReplicaMetrics::register(r, is_replica),
            is_member: !is_replica,
            hot_buckets: add(r, HOT_BUCKETS, ComputedMetricFamily::counters()),
            hot_refunds: add(r, HOT_REFUNDS, ComputedMetricFamily::counters()),
            hot_bucket_bounds: add(r, HOT_BOUNDS, ComputedMetricFamily::gauges()),
            peers_reachable: add(r, PEER_REACHABLE, ComputedMetricFamily::gauges()),
            peer_rtt: add_seconds(r, PEER_RTT, ComputedMetricFamily::gauges()),
            raft_follower_lag: add(r, RAFT_FOLLOWER_LAG, ComputedMetricFamily::gauges()),
            store_attached: add(r, STORE_ATTACHED, Gauge::default()),
            store_sessions: add(r, STORE_SESSIONS, Counter::default()),
            store_data_losses: add(r, STORE_DATA_LOSSES, Counter::default()),
            waiting: add(r, WAITING, Gauge::default()),
            lease_requests: add(r, LEASE_REQUESTS, Counter::default()),
            lease_latency: add_seconds(r, LEASE_LATENCY, Histogram::unsharded_latencies()),
            leases_installed: add(r, LEASES_INSTALLED, Counter::default()),
            proposal_latency: add_seconds(r, PROPOSAL, Histogram::unsharded_latencies()),
            raft_term: add(r, RAFT_TERM, Gauge::default()),
            raft_leader: add(r, RAFT_LEADER, Gauge::default()),
            raft_leader_changes: add(r, RAFT_LEADER_CHANGES, Counter::default()),
            raft_last: add(r, RAFT_LAST, Gauge::default()),
            raft_committed: add(r, RAFT_COMMITTED, Gauge::default()),
            raft_applied: add(r, RAFT_APPLIED, Gauge::default()),
            raft_snapshot: add(r, RAFT_SNAPSHOT, Gauge::default()),
            raft_lag: add(r, RAFT_LAG, Gauge::default()),
            raft_quorum_age: add_seconds(r, RAFT_QUORUM_AGE, ComputedMetric::gauge()),
            raft_age: add_seconds(r, RAFT_AGE, Gauge::default()),
            policies_version: add(r, POLICIES_VERSION, Gauge::default()),
            new_buckets_refused: add(r, NEW_BUCKETS_REFUSED, Counter::default()),
            unknown_costs: add(r, UNKNOWN_COSTS, Counter::default()),
            customers: add(r, CUSTOMERS, Gauge::default()),
            usage_rows: add(r, USAGE_ROWS, Gauge::default()),
            usage_dropped: add(r, USAGE_DROPPED, Counter::default()),
            estimates_lapsed: add(r, ESTIMATES_LAPSED, Counter::default()),
            usage_gap: add_seconds(r, USAGE_GAP, Gauge::default()),
            usage_open_gaps: add(r, USAGE_OPEN_GAPS, Gauge::default()),
            installation_unconfirmed: add(r, INSTALLATION_UNCONFIRMED, Gauge::default()),
            redis_retaken_at: add_seconds(r, REDIS_CONTESTED, Gauge::default()),
            usage_backlog: add_seconds(r, USAGE_BACKLOG, Gauge::default()),
            retries_deduplicated: add(r, RETRIES_REPEATED, Counter::default()),
            receipts_not_kept: add(r, RECEIPTS_NOT_KEPT, Counter::default()),
            deferred_charges: add(r, DEFERRED_CHARGES, Gauge::default()),
            deferred_dropped: add(r, DEFERRED_DROPPED, Counter::default()),
            denials_from_memory: add(r, DENIALS_FROM_MEMORY, Counter::default()),
            gateway_failing: add(r, GATEWAY_FAILING, Gauge::default()),
            gateway_differences: add(r, GATEWAY_DIFFERENCES, Gauge::default()),
            policies_settled: add(r, POLICIES_SETTLED, Gauge::default()),
            buckets: add(r, BUCKETS, Gauge::default()),
            degraded: add(r, DEGRADED, ComputedMetricFamily::gauges()),
            capacity: add(r, CAPACITY, ComputedMetricFamily::gauges()),
            data_dir_free: add(r, DATA_DIR_FREE, ComputedMetric::gauge()),
            clock_offset: add(r, CLOCK_OFFSET, ComputedMetric::gauge()),
            upgrade_unfinished: add(r, UPGRADE_UNFINISHED, Gauge::default()),
            shared: add(r, SHARED, ComputedMetricFamily::gauges()),
            paused: add(r, PAUSED, ComputedMetricFamily::gauges()),
            policy_changed: add_seconds(r, POLICY_CHANGED, ComputedMetricFamily::gauges()),
            withheld: add(r, WITHHELD, ComputedMetricFamily::gauges()),
            withheld_until: add_seconds(r, WITHHELD_UNTIL, ComputedMetricFamily::gauges()),
            unbalanced_buckets: add(r, BOOKS_UNBALANCED, ComputedMetricFamily::gauges()),
            unbalanced_missing_tokens: add(r, BOOKS_WITHHELD, ComputedMetricFamily::gauges()),
            balances_corrected: add(r, BOOKS_MENDED, Counter::default()),
            certificate_expiry: add_seconds(r, CERTIFICATE_EXPIRY, ComputedMetricFamily::gauges()),
            ready: add(r, READY, Gauge::default()),
            registry,
        }
    }

    /// Looks up the counters of a policy. Call this when policies change, not for each request.
    ///
    /// `mode` is the policy's [mode name](quorate_quota::policy::Policy::mode_name).
    #[must_use]
    pub fn policy(&self, name: &str, mode: &'static str) -> PolicyMetrics {
        self.policies.get_or_create(name, mode)
    }

    /// Whether the policy with these counters is exported. If there are many policies, those without traffic
    /// are not.
    #[must_use]
    pub fn exports(&self, policy: &PolicyMetrics) -> bool {
        policy.has_traffic() || self.policies.exports_idle_policies()
    }

    /// Drops the counters of a deleted policy.
    pub fn remove_policy(&self, name: &str) {
        self.policies.remove(name);
        self.written_off.remove(&PolicyLabel { policy: name.to_owned() });
    }

    /// Counts usage that was not charged, because the bucket's debt is at its limit.
    pub fn written_off(&self, policy: &str, tokens: Tokens) {
        let counter = self.written_off.get_or_create(&PolicyLabel { policy: policy.to_owned() });
        counter.add(u64::try_from(tokens.0).unwrap_or(0));
    }

    /// Counts a descriptor that matched no policy.
    pub fn unmatched(&self, domain: &str) {
        let mut domains = self.domains.lock().unwrap_or_else(PoisonError::into_inner);
        let known = domains.contains(domain)
            || (domains.len() < DOMAINS_MAX && domain.len() <= 128 && domains.insert(domain.into()));
        drop(domains);
        let domain = if known { domain } else { "other" };
        self.unmatched
            .get_or_create(&DomainLabel {
                domain: domain.split('\n').map(printable).collect::<Vec<_>>().join("\n"),
            })
            .inc();
    }

    /// Records the time from reading a request to answering it.
    pub fn decided(&self, protocol: Protocol, answer: RequestOutcome, time: Duration) {
        if let Some(histograms) = self.decision.get(protocol as usize) {
            histograms[answer as usize].observe(time);
        }
    }

    /// The numbers of requests allowed and denied.
    #[must_use]
    pub fn requests(&self) -> [u64; 2] {
        [RequestOutcome::Allowed, RequestOutcome::Denied]
            .map(|outcome| self.decision.iter().map(|by_outcome| by_outcome[outcome as usize].total()).sum())
    }

    /// Counts a failed invariant check.
    pub fn breached(&self, check: InvariantCheck) {
        self.breaches[check as usize].inc();
    }

    /// The total number of failed invariant checks.
    #[must_use]
    pub fn breaches(&self) -> u64 {
        self.breaches.iter().map(Counter::get).sum()
    }

    /// Counts an invalid request.
    pub fn bad_request(&self, protocol: Protocol) {
        self.bad_requests[protocol as usize].inc();
    }

    /// Counts a request that was not answered in time.
    pub fn timed_out(&self, protocol: Protocol) {
        self.timed_out[protocol as usize].inc();
    }

    /// The gauge of open connections.
    #[must_use]
    pub fn connections(&self, protocol: Protocol) -> &Gauge {
        &self.connections[protocol as usize]
    }

    /// The counter of connections that were closed because their address had too many.
    #[must_use]
    pub fn connections_refused(&self, protocol: Protocol) -> &Counter {
        &self.connections_refused[protocol as usize]
    }

    /// Counts a request without a valid access token.
    pub fn unauthenticated(&self, protocol: Protocol) {
        self.unauthenticated[protocol as usize].inc();
    }

    /// Counts a failed call to the store, by `kind`: `unavailable`, `timeout` or `fenced`.
    pub fn store_error(&self, kind: &'static str) {
        self.store_errors.get_or_create(&KindLabel { kind }).inc();
    }

    /// Counts an operation that this region submitted to Raft, by its outcome, such as `applied`, `refused`
    /// or `unknown`.
    pub fn proposed(&self, outcome: &'static str) {
        self.proposals.get_or_create(&OutcomeLabel { outcome }).inc();
    }

    /// Counts buckets that were not created, because their caller has created too many or the store is full.
    pub fn new_buckets_refused(&self, count: usize) {
        self.new_buckets_refused.inc_by(u64::try_from(count).unwrap_or(u64::MAX));
    }

    /// Counts the names in a request's `costs` that no matching policy charges.
    pub fn unknown_costs(&self, count: usize) {
        self.unknown_costs.inc_by(u64::try_from(count).unwrap_or(u64::MAX));
    }

    /// Encodes all metrics as OpenMetrics text.
    ///
    /// # Errors
    /// A metric failed to encode, which is a bug.
    pub fn encode(&self) -> Result<String, std::fmt::Error> {
        self.write(text::encode)
    }

    /// Encodes all metrics in the Prometheus text format 0.0.4, for scrapers without OpenMetrics.
    ///
    /// # Errors
    /// A metric failed to encode, which is a bug.
    pub fn encode_plain(&self) -> Result<String, std::fmt::Error> {
        self.write(prometheus_text::encode)
    }

    fn write(
        &self,
        encode: impl FnOnce(&mut String, &Registry) -> std::fmt::Result,
    ) -> Result<String, std::fmt::Error> {
        self.process.read();
        let process = repeats::counts();
        let level = |level, count| (LevelLabel { level }, count as f64);
        self.log_events.set(vec![level("warn", process.warnings), level("error", process.errors)]);
        self.log_suppressed.set(Some(process.suppressed as f64));
        let (exported, lost) = export::counts();
        let span = |outcome, count| (OutcomeLabel { outcome }, count as f64);
        self.spans.set(vec![span("exported", exported), span("lost", lost)]);
        let mut out = String::with_capacity(32 * 1024);
        encode(&mut out, &self.registry)?;
        if !self.is_member {
            return Ok(out.split_inclusive('\n').filter(|line| !is_member_only(line)).collect());
        }
        Ok(out)
    }
}
