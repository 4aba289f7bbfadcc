//! The name and help text of every metric, and the functions that register one.

use prometheus_client::registry::{Metric, Registry, Unit};

/// Describes one metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MetricInfo {
    /// The name, without the suffixes for its unit and type.
    pub name: &'static str,
    pub help: &'static str,
}

macro_rules! table {
    ($($constant:ident: $name:literal, $help:literal;)*) => {
        $(pub(super) const $constant: MetricInfo = MetricInfo { name: $name, help: $help };)*
        /// Every metric of a daemon.
        pub const TABLE: &[MetricInfo] = &[$($constant),*];
    };
}

table! {
    BREACHES: "quorate_promise_breaches", "Times that a check of the promise failed, by check (books, committed, level, admitted): anything but 0 is a bug or damaged data";
    COMMITTED: "quorate_pool_committed_ratio", "Reserves plus leases as a fraction of the limit's burst or rate, for the worst bucket";
    FROZEN: "quorate_pool_frozen_buckets", "Buckets that are frozen because their ledger did not balance";
    BOUND: "quorate_policy_bound_tokens", "Burst and overshoot: what all regions together may admit at once, of a bucket";
    BOUND_RATE: "quorate_policy_bound_tokens_per_second", "What all regions together may admit beyond that, of a bucket";
    OVERDRAFT: "quorate_overdraft_used_tokens", "The most that any bucket of this region is below zero";
    OVERDRAFT_BOUND: "quorate_overdraft_bound_tokens", "The most that a bucket of this region may be below zero";
    HOT_BUCKETS: "quorate_hot_bucket_tokens", "Tokens that the hottest buckets were asked for, by result (at most 20 buckets)";
    HOT_REFUNDS: "quorate_hot_bucket_refunded_tokens", "Tokens that refunds and settlements gave back to the hottest buckets";
    HOT_BOUNDS: "quorate_hot_bucket_bound_tokens", "What all regions together may admit of a hot bucket in a minute, net of refunds, by its own limit; absent for permits";
    DECISIONS: "quorate_decisions", "Answers of limits, by policy, result and reason";
    WAITED: "quorate_decisions_waited", "Answers of limits that came after a wait for a lease, by policy";
    COST: "quorate_cost_tokens", "Tokens that requests asked of limits, by policy and result";
    SHARED: "quorate_shared_tokens_per_second", "What the region's busiest tenants lately ask for, get and yield of limits with yield or fair_by, by policy and class";
    PAUSED: "quorate_paused_buckets", "Buckets that callers have paused, by policy";
    WRITTEN_OFF: "quorate_written_off_tokens", "Tokens that were used and not counted, because their bucket owed as much as it may already, by policy";
    UNMATCHED: "quorate_unmatched", "Descriptors that no policy matched, by domain (the first 100 domains; then `other`)";
    BAD_REQUESTS: "quorate_bad_requests", "Requests that could not be checked as they were, by protocol";
    REQUESTS_TIMED_OUT: "quorate_requests_timed_out", "Requests that were not answered in time, by protocol";
    DECISION: "quorate_decision", "Time from a request read to its answer, by protocol and result";
    CONNECTIONS: "quorate_connections", "Open connections of callers, by protocol";
    CONNECTIONS_REFUSED: "quorate_connections_refused", "Connections of callers that were hung up on because their address had too many, by protocol";
    UNAUTHENTICATED: "quorate_unauthenticated", "Requests of callers without a token that may ask, by protocol";
    NEW_BUCKETS_REFUSED: "quorate_new_buckets_refused", "Buckets that were not made because a caller brought too many, or the store holds too many keys";
    UNKNOWN_COSTS: "quorate_unknown_costs", "Named costs that no matching policy charges";
    CUSTOMERS: "quorate_customers", "Entries in the table of customers";
    USAGE_ROWS: "quorate_usage_rows", "Rows in the table of usage: one for each bucket and window";
    USAGE_DROPPED: "quorate_usage_dropped", "Counts of usage that were refused, and rows that were dropped early";
    ESTIMATES_LAPSED: "quorate_estimates_lapsed", "Open estimates of this region that nobody settled in time";
    USAGE_GAP: "quorate_usage_gap_timestamp", "When a region last may have lost usage, in Unix time; 0 if never";
    USAGE_OPEN_GAPS: "quorate_usage_open_gaps", "Gaps in usage that have no end yet, because a replica is silent";
    USAGE_BACKLOG: "quorate_usage_backlog", "How long the oldest count of usage has waited for room in a report";
    RETRIES_REPEATED: "quorate_retries_repeated", "Requests with a known id, which were answered without a charge";
    RECEIPTS_NOT_KEPT: "quorate_receipts_not_kept", "Requests that passed without a receipt, because the memory for receipts was full or the store failed";
    DEFERRED_CHARGES: "quorate_deferred_charges", "Sums and receipts that allow_and_count holds until the store is back";
    DEFERRED_DROPPED: "quorate_deferred_dropped", "Requests that allow_and_count could not count, because its memory was full";
    DENIALS_FROM_MEMORY: "quorate_denials_from_memory", "Requests that were denied without asking the store: it had just denied, and the bucket cannot have refilled";
    WAIT: "quorate_wait", "Time that requests waited for a lease, by policy and outcome";
    WAITING: "quorate_waiting", "Requests that wait for a lease now";
    FALLBACKS: "quorate_fallbacks", "Answers of limits without the store, by policy and what it says to do then";
    INSTALLATION_UNCONFIRMED: "quorate_installation_unconfirmed", "1 while data_dir was empty at the start, and Redis has not confirmed that it belongs to no other installation";
    REDIS_CONTESTED: "quorate_redis_contested_timestamp", "When this member last took its Redis back from another installation, in Unix time; 0 if never";
    STORE_CALL: "quorate_store_call", "Time of a store call, by operation";
    STORE_BATCH: "quorate_store_batch_requests", "Requests in one call that takes tokens";
    STORE_ERRORS: "quorate_store_errors", "Decisions that the store gave no answer to, by kind (unavailable, timeout, fenced)";
    STORE_BREAKERS: "quorate_store_breakers_open", "Worker threads that do without the store because a call to it is overdue";
    STORE_BREAKER_OPENED: "quorate_store_breaker_opened", "Times that a worker thread began to do without the store because a call was overdue";
    STORE_RESENT: "quorate_store_resent_calls", "Calls that Redis had forgotten in a failover or restart, and that the member sent again";
    STORE_ATTACHED: "quorate_store_attached", "1: the store serves this daemon";
    STORE_SESSIONS: "quorate_store_sessions", "Sessions begun with the store: the daemon started, or the store lost its data";
    STORE_DATA_LOSSES: "quorate_store_data_losses", "Times that Redis had lost the region's data, also while the daemon was down";
    STORE_KEYS: "quorate_store_keys", "Keys of this region in its store, as estimated from a sample";
    STORE_MEMORY: "quorate_store_memory", "What they take of the store's memory, as estimated from a sample";
    REDIS_KEYS: "quorate_redis_keys", "Keys in the database of this region's Redis, including foreign ones";
    REDIS_MEMORY: "quorate_redis_memory", "Memory that this region's Redis uses";
    REDIS_MEMORY_MAX: "quorate_redis_memory_max", "Memory that this region's Redis may use; 0: no limit";
    REDIS_EVICTED: "quorate_redis_evicted_keys", "Keys that this region's Redis has evicted since it started";
    POOL_BUCKETS: "quorate_pool_buckets", "Buckets that have a ledger in the pool, by policy";
    POOL_TOKENS: "quorate_pool_tokens", "Burst of the buckets that have a ledger, by policy and part: reserve, leased, free";
    POOL_RATE: "quorate_pool_tokens_per_second", "Rate of the buckets that have a ledger, by policy and part: reserve, leased, free";
    POOL_LEVEL: "quorate_pool_level_tokens", "Tokens that could be leased now, of the buckets that have a ledger";
    POOL_WALK_AGE: "quorate_pool_walk_age", "How old the figures about the pool's buckets are at most";
    LEASE_REQUESTS: "quorate_asks", "Lease requests sent to the pool";
    LEASE_LATENCY: "quorate_ask", "Time from a lease request to its lease";
    LEASES_INSTALLED: "quorate_records", "The pool's records installed in buckets";
    BUCKETS: "quorate_buckets", "Buckets that the lease loop tracks";
    PROPOSALS: "quorate_proposals", "This region's proposals to the log, by outcome";
    PROPOSAL: "quorate_proposal", "Time from a proposal of this region to its answer";
    RAFT_TERM: "quorate_raft_term", "The current term";
    RAFT_LEADER: "quorate_raft_leader", "1: this region leads, and a majority follows it";
    RAFT_LEADER_CHANGES: "quorate_raft_leader_changes", "Times that this region saw another leader than before";
    RAFT_LAST: "quorate_raft_last_index", "Index of the last entry in this region's log";
    RAFT_COMMITTED: "quorate_raft_committed_index", "Index of the last entry known here to be committed";
    RAFT_APPLIED: "quorate_raft_applied_index", "Index of the last entry applied here";
    RAFT_SNAPSHOT: "quorate_raft_snapshot_index", "Index of the last entry in the newest snapshot";
    RAFT_LAG: "quorate_raft_apply_lag_entries", "Committed entries that are still to be applied here";
    RAFT_FOLLOWER_LAG: "quorate_raft_replication_lag_entries", "Entries that another region's log is behind the leader's (shown by the leader)";
    RAFT_QUORUM_AGE: "quorate_raft_quorum_ack_age", "Time since a quorum acknowledged the leader (shown by the leader)";
    RAFT_AGE: "quorate_raft_stamp_age", "Age of the newest stamp of the Raft clock";
    RAFT_COMMIT: "quorate_raft_commit", "Time from an entry closed to its being applied (by the leader)";
    RAFT_OPERATIONS: "quorate_raft_entry_operations", "Operations in one entry (by the leader)";
    PEER_REACHABLE: "quorate_peer_reachable", "1: the region has answered the last pings";
    PEER_RTT: "quorate_peer_rtt", "Smoothed round trip to the region";
    POLICIES_VERSION: "quorate_policies_version", "Version of the policies in use here";
    POLICY_CHANGED: "quorate_policy_changed_timestamp", "When a policy was last added or changed, in Unix time, with the version that did it (the last 100 of the last day)";
    GATEWAY_FAILING: "quorate_gateway_failing", "1: the gateway cannot be reached, or its configuration cannot be applied";
    GATEWAY_DIFFERENCES: "quorate_gateway_differences", "Policies in which this region's gateway differs from those in force";
    POLICIES_SETTLED: "quorate_policies_settled", "1: no change of policies or regions is under way";
    UPGRADE_UNFINISHED: "quorate_upgrade_unfinished", "1: the cluster can still go back to an earlier release";
    WITHHELD: "quorate_withheld_ratio", "The part of a quota that its running windows withhold, by policy (the 100 largest)";
    WITHHELD_UNTIL: "quorate_withheld_until_timestamp", "When that part is available again, since the Unix epoch";
    BOOKS_UNBALANCED: "quorate_withheld_buckets", "Buckets whose balance differs from their limit less their usage, by policy";
    BOOKS_WITHHELD: "quorate_withheld_tokens", "The whole tokens that those buckets lack together";
    BOOKS_MENDED: "quorate_reconciled_buckets", "Differences in a bucket's books that this member has found and had mended";
    CERTIFICATE_EXPIRY: "quorate_certificate_expiry_timestamp", "When a certificate in use ends, since the Unix epoch, by its key in the region file";
    REPLICA: "quorate_replica", "1: this daemon is a replica";
    REPLICAS: "quorate_replicas", "Replicas that this member has heard in the last five seconds";
    REPLICAS_READY: "quorate_replicas_ready", "Those of them that are ready";
    REPLICA_DECISIONS: "quorate_replica_decisions", "Requests that this member's replicas have decided, by result";
    MEMBER_SILENCE: "quorate_member_silence", "Age of the member's last publication, as a replica sees it; 0 on a member";
    READY: "quorate_ready", "1: ready";
    DEGRADED: "quorate_degraded", "1: the region is degraded by this cause";
    CAPACITY: "quorate_cap_used_ratio", "How full a cap on memory is; registered customers may take it above 1";
    DATA_DIR_FREE: "quorate_data_dir_free_bytes", "Free space on the disk under data_dir";
    CLOCK_OFFSET: "quorate_clock_offset_seconds", "How far a member's wall clock is ahead of cluster time";
    BUILD: "quorate_build_info", "The daemon's version; always 1";
    LOG_EVENTS: "quorate_log_events", "Warnings and errors of this process, by level, those left out of the log included";
    LOG_SUPPRESSED: "quorate_log_suppressed", "Log lines of this process that were left out because they repeat themselves";
    SPANS: "quorate_spans", "Trace spans of this process, by outcome (exported, lost)";
    PROCESS_START: "process_start_time", "When this process started, since the Unix epoch";
    PROCESS_CPU: "process_cpu", "CPU time of this process";
    PROCESS_MEMORY: "process_resident_memory", "Resident memory of this process";
    PROCESS_FDS: "process_open_fds", "Open files of this process";
    PROCESS_FDS_MAX: "process_max_fds", "Open files that this process may have";
}

/// The name prefixes of the metrics that only a member (a region's Raft node) exports. Other daemons would
/// export zeros for them, which would set off alerts.
const MEMBER_ONLY_PREFIXES: &[&str] = &[
    "quorate_raft_",
    "quorate_pool_",
    "quorate_peer_",
    "quorate_proposal",
    "quorate_ask",
    "quorate_records",
    "quorate_buckets",
    "quorate_policies_settled",
    "quorate_policy_changed_",
    "quorate_upgrade_",
    "quorate_withheld_",
    "quorate_shared_",
    "quorate_paused_",
    "quorate_reconciled_",
    "quorate_store_sessions",
    "quorate_store_data_losses",
    "quorate_replicas",
    "quorate_replica_decisions",
];

/// Whether a line of encoded metrics belongs to a metric that only members have.
pub(super) fn is_member_only(line: &str) -> bool {
    // In a `# HELP` or `# TYPE` line, the metric's name is the third word.
    let name = if line.starts_with('#') { line.split(' ').nth(2).unwrap_or_default() } else { line };
    MEMBER_ONLY_PREFIXES.iter().any(|start| name.starts_with(start))
}

/// Registers `metric`, and returns a handle for updating it.
pub(super) fn add<M: Metric + Clone>(registry: &mut Registry, info: MetricInfo, metric: M) -> M {
    registry.register(info.name, info.help, metric.clone());
    metric
}

pub(super) fn add_seconds<M: Metric + Clone>(registry: &mut Registry, info: MetricInfo, metric: M) -> M {
    registry.register_with_unit(info.name, info.help, Unit::Seconds, metric.clone());
    metric
}

pub(super) fn add_bytes<M: Metric + Clone>(registry: &mut Registry, info: MetricInfo, metric: M) -> M {
    registry.register_with_unit(info.name, info.help, Unit::Bytes, metric.clone());
    metric
}
