//! The cluster-wide part of [`DaemonState`](super::DaemonState), and the status queries and reports that
//! regions exchange to build it.
//!
//! A *peer* is another region. A region's *store* is where it keeps its buckets: Redis, or memory. A
//! micro-token is a millionth of a token.

use super::bucket::{LeaseState, LedgerState};
use quorate_quota::amount::{Scale, Tokens};
use quorate_telemetry::metrics::Outcomes;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A region as the answering region sees it, with its latest report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RegionView {
    /// True for the answering region.
    pub me: bool,
    /// `in`, `leaving` or `out`; empty before the cluster was founded.
    pub standing: String,
    /// `leader`, `voter`, `learner`, or `none` if the region does not replicate the log.
    pub role: String,
    /// A witness votes, but has no share of any limit and serves no callers.
    pub witness: bool,
    /// True for the answering region and for peers that answered its latest pings.
    pub reachable: bool,
    /// Smoothed round trip from the answering region, in microseconds.
    pub rtt_us: Option<u64>,
    /// The region's epoch: the number of times it has joined.
    pub epoch: u64,
    /// The age of [`Self::said`]; `None` if the region has not reported yet.
    pub age_ms: Option<u64>,
    /// The region's latest report.
    pub said: RegionReport,
    /// Its requests, with those of its replicas. Null if the region has not reported yet.
    pub requests: Option<RequestRates>,
}

/// In thousandths of a request per second, whatever each costs and however many policies it meets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RequestRates {
    pub admitted: u64,
    pub denied: u64,
}

/// Something that a region relies on and lacks. The region may still be ready.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Degradation {
    /// `disk`, `upgrade`, `quorum`, `restore`, `fail_open`, `enforcement`, `capacity`, `slow`, `standby`,
    /// `peer` or `change`.
    pub cause: String,
    /// What is wrong, and what to do.
    pub detail: String,
}

impl Degradation {
    /// The `cause` if the region lacks a Raft quorum, and so can get no leases.
    pub const QUORUM: &str = "quorum";
}

/// A region's own status. Regions exchange it once a second.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RegionReport {
    /// The daemon's version.
    pub version: String,
    /// Time since the daemon started.
    pub uptime_ms: u64,
    /// The reasons why the region is not ready; empty if it is ready.
    pub not_ready: Vec<String>,
    /// What the region lacks, gravest first.
    pub degraded: Vec<Degradation>,
    /// What needs an operator in this region, but impairs nothing yet.
    pub warnings: Vec<String>,
    /// True if the region reaches a majority of the voters, counting itself if it votes.
    pub quorum: bool,
    /// The leader, if the region knows one.
    pub leader: Option<String>,
    /// The current Raft term.
    pub term: u64,
    /// Index of the last applied entry.
    pub applied: u64,
    /// The version of the policies that the region enforces.
    pub policies_version: u64,
    /// The region's store.
    pub store: StoreState,
    /// The number of replicas beside the region's member.
    pub replica_count: usize,
    /// How many of them are ready.
    pub replicas_ready: usize,
    /// Up to 64 of them, those that are not ready first.
    pub replicas: Vec<ReplicaView>,
    /// Null while the region does not know cluster time.
    pub clock: Option<super::ClockState>,
}

/// A replica, as its member last heard it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ReplicaView {
    pub name: String,
    /// The daemon's version.
    pub version: String,
    pub ready: bool,
    pub policies_version: u64,
    pub uptime_s: u64,
    /// Requests allowed per second.
    pub allowed_per_s: u64,
    /// Requests denied per second.
    pub denied_per_s: u64,
}

/// The region's store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct StoreState {
    /// `redis`, `embedded`, or `none` for a witness.
    pub kind: String,
    /// The store's address without credentials, if reported.
    pub address: Option<String>,
    /// True if this daemon has a session with the store.
    pub attached: bool,
    /// The reason why the store is down.
    pub why: Option<String>,
    /// The store's version, if reported.
    pub version: Option<String>,
    /// Round trip, in microseconds.
    pub rtt_us: Option<u64>,
    /// True if the store may evict keys, which strict policies, usage and credit refuse.
    pub evicts: bool,
    /// What the store hides or refuses while it works, and what that costs.
    pub limitations: Vec<String>,
    /// The shards of a Redis Cluster that are away or moving while the others serve, and why.
    #[serde(default)]
    pub away: Vec<String>,
    /// On a Redis Cluster, what selects a bucket's shard: `customer` or `bucket`.
    pub placement: Option<String>,
    /// The session's nonce.
    pub session: u64,
}

/// The traffic of one policy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TrafficState {
    /// The latest reported values, by region.
    pub regions: BTreeMap<String, RateState>,
    /// The number of buckets with demand in the last minute; `None` if the regions do not report all of them.
    pub buckets: Option<u64>,
    /// The sum of the rates of the reported buckets, in micro-tokens per second, if each has its own limit.
    pub own_rates: Option<i64>,
    /// The sum of up to 32 of those buckets' ledgers, or an unused bucket's ledger if there are none. `None`
    /// if the policy has no pool.
    pub books: Option<LedgerState>,
}

/// A policy's traffic in one region. Rates are in thousandths of a token per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RateState {
    /// Admitted tokens.
    pub admitted: u64,
    /// Denied tokens. For a shadow policy, the tokens that it would deny.
    pub denied: u64,
    /// Requests that `on_store_failure` decided because the store did not answer, in thousandths per second.
    pub fallbacks: u64,
    /// The number of decisions in the last minute.
    pub decisions: u64,
    /// How many of them came after a wait for a lease.
    pub waited: u64,
    /// How many of them denied a request within the limit. Absent if none did.
    #[serde(skip_serializing_if = "is_zero")]
    pub lawful_denied: u64,
    /// The decisions of the last ten seconds, if any denied a request within the limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recent: Option<Outcomes>,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// A region is denying requests within the limit, for one reason.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct LawfulDenials {
    pub region: String,
    /// As in a decision, such as `no_lease`.
    pub reason: String,
    /// Why, how many, and what to do.
    pub detail: String,
}

/// The share of each of a policy's buckets that a region may spend without coordination.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ShareState {
    /// The region.
    pub region: String,
    /// Micro-tokens per second.
    pub rate: i64,
    /// Micro-tokens, without the overdraft.
    pub burst: i64,
    /// How far below zero the level may go, in micro-tokens (approximate mode).
    pub overdraft: i64,
}

/// One of the busiest buckets of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct HotBucket {
    /// The policy's name.
    pub policy: String,
    /// The bucket's id, in hex.
    pub bucket: String,
    /// The bucket's description, such as `tenant=42`. Long values are truncated and redacted values are
    /// hashed.
    pub what: String,
    /// Admitted by all regions with a fresh report, in thousandths of a token per second.
    pub admitted: u64,
    /// Denied by all regions with a fresh report, in thousandths of a token per second.
    pub denied: u64,
    /// The policy is a shadow: `denied` is what it would deny, here and in `regions`.
    pub shadow: bool,
    /// The latest reported values, by region.
    pub regions: BTreeMap<String, HotRegion>,
    /// The bucket's ledger; `None` if the policy has no pool.
    pub books: Option<LedgerState>,
    /// Its limit, if the policy gives each customer its own.
    pub own: Option<OwnLimit>,
}

/// What takes the place of a policy's fields for one bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct OwnLimit {
    /// For people to read.
    pub limit: String,
    /// Micro-tokens per second.
    pub rate: i64,
    pub parts: Vec<ShareState>,
}

/// A hot bucket in one region.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct HotRegion {
    /// Admitted, in thousandths of a token per second.
    pub admitted: u64,
    /// Denied, in thousandths of a token per second.
    pub denied: u64,
    /// The remaining whole tokens that the latest verdict reported.
    pub remaining: Option<u64>,
    /// The level, in micro-tokens: the burst that the region would admit if it were partitioned.
    pub level: Option<i64>,
    /// The refill rate, in micro-tokens per second: the reserve's rate plus that of an unexpired lease.
    pub rate: Option<i64>,
    /// The region's lease, as the pool records it.
    pub lease: Option<LeaseState>,
}

/// The recent traffic of one policy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct HistoryState {
    /// By region, oldest step first; the last step ends at [`HistoriesState::end_ms`]. A region that appeared
    /// later has fewer steps. A step without a report is `null`.
    pub regions: BTreeMap<String, SeriesState>,
}

/// One region's traffic over time, in thousandths of a token per second.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SeriesState {
    /// Admitted tokens.
    pub admitted: Vec<Option<u64>>,
    /// Denied tokens.
    pub denied: Vec<Option<u64>>,
}

/// The recent traffic of the busiest policies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct HistoriesState {
    /// The length of a step. Each value is the average over one step.
    pub step_ms: u64,
    /// When the last step ended: milliseconds since the Unix epoch.
    pub end_ms: u64,
    /// By policy.
    pub policies: BTreeMap<String, HistoryState>,
}

/// An entry of the event journal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Event {
    /// Counts up from 1 in each data folder.
    pub id: u64,
    /// When the answering region noticed: milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The same time in RFC 3339.
    pub at: String,
    /// `leader`, `epoch`, `fallback`, `policies`, `region`, `store`, `peer`, `ready`, `reset`, `books` or
    /// `estimate`.
    pub kind: String,
    /// `info`, `warn` or `error`. An error needs an operator's attention.
    pub level: String,
    /// The region that the event concerns, if any.
    pub region: Option<String>,
    /// The message for operators.
    pub text: String,
}

/// A status query from one region to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StatusQuery {
    /// Requests the region's status and traffic: a [`PeerReport`].
    Report,
    /// Requests one bucket's level in the region: a [`PeerBucket`].
    Bucket {
        /// The policy's name.
        policy: String,
        /// The bucket's id, in hex.
        bucket: String,
        /// The asked region first waits until its table of customers has reached this revision.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        revision: Option<u64>,
    },
    /// Requests the counts of a customer's denied requests in the last hour.
    Denials {
        /// The customer's id.
        customer: u64,
        /// Always true. Without this flag, a region on release 0.7.0 leaves out the details, and the denials
        /// by limits that customers share.
        detailed: bool,
    },
    /// Requests the counts of a customer's denied requests from the minute `from` up to, but excluding, the
    /// minute `to`. Minutes count from the Unix epoch.
    DenialsWithin { customer: u64, from: i64, to: i64, detailed: bool },
    /// Requests the tenants with the most denied requests in the last 24 hours. Tenants that are not
    /// registered as customers come with their names.
    MostDeniedRequests,
    /// For the audit: requests by how many tokens each bucket's level in the region's store disagrees with
    /// its recorded usage.
    Books {
        /// Pairs of a policy's id and a bucket's id in hex.
        buckets: Vec<(u32, String)>,
    },
    /// Requests the busiest tenants of a bucket that many tenants share, given the policy's id and the
    /// bucket's id in hex.
    Tenants { policy: u32, bucket: String },
    /// Requests the recent demand for tokens in the busiest buckets of the named policies.
    Demand { policies: Vec<String> },
    /// Requests the counts of denied requests by bucket, and the peak demand of the busiest buckets.
    BucketDenials(super::DenialSelection),
    /// Asks whether the region's records of denied requests mention the customer with this id, as the value
    /// of one of these attribute `keys`.
    RecordsName { customer: u64, keys: Vec<Arc<str>> },
}

/// A region's status and traffic, which its peers fetch once a second.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PeerReport {
    /// The region's status.
    pub region: RegionReport,
    /// Traffic by policy; only the busiest policies if there are too many.
    pub policies: BTreeMap<String, RateState>,
    /// The names of the policies for which [`Self::buckets`] covers all traffic, with no bucket left out.
    pub complete: Vec<String>,
    /// The region's busiest buckets.
    pub buckets: Vec<PeerHotBucket>,
    /// The region's rates of admitted and denied requests.
    pub requests: Option<RequestRates>,
}

/// The largest size of a [`PeerReport`] as JSON.
pub const PEER_REPORT_BYTES_MAX: usize = 48 * 1024;

/// One of a region's busiest buckets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PeerHotBucket {
    /// The policy's name.
    pub policy: String,
    /// The bucket's id, in hex.
    pub bucket: String,
    /// The bucket's description, such as `tenant=42`. See [`HotBucket::what`].
    pub what: String,
    /// The admitted rate, in thousandths of a token per second.
    pub admitted: u64,
    /// The denied rate, in thousandths of a token per second.
    pub denied: u64,
    /// The remaining whole tokens that the latest decision reported.
    pub remaining: u64,
    /// The bucket's level, rate and capacity in the region's store; `None` if the store did not answer.
    pub holds: Option<PeerBucket>,
}

/// One bucket's level, refill rate and capacity, as read from one region's store (its Redis, or memory).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PeerBucket {
    /// The tokens in the bucket, in micro-tokens.
    pub level: i64,
    /// The refill rate, in micro-tokens per second.
    pub rate: i64,
    /// The capacity, in micro-tokens.
    pub cap: i64,
    /// For a sliding-window limit with a pool: the milliseconds until the oldest admitted request leaves the
    /// window.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_free_ms: Option<i64>,
    /// The micro-tokens of a quota's overdraft that are missing from `level`, because the store has lost its
    /// data. The overdraft is the region's allowance above the limit in `approximate` mode.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost_overdraft: Option<i64>,
}

impl PeerBucket {
    /// Converts the amounts from the store's unit, `scale`, to micro-tokens.
    #[must_use]
    pub fn shown(self, scale: Scale) -> Self {
        let shown = |amount| scale.shown(Tokens(amount)).0;
        let lost_overdraft = self.lost_overdraft.map(shown);
        Self { level: shown(self.level), cap: shown(self.cap), lost_overdraft, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// During an upgrade, regions of different versions query each other.
    #[test]
    fn peer_messages_are_compatible_across_versions() {
        let bucket = StatusQuery::Bucket { policy: "p".into(), bucket: "0f".into(), revision: None };
        for (question, wire) in [
            (StatusQuery::Report, json!("report")),
            (bucket, json!({"bucket": {"policy": "p", "bucket": "0f"}})),
        ] {
            assert_eq!(serde_json::to_value(&question).unwrap(), wire);
            assert_eq!(serde_json::from_value::<StatusQuery>(wire).unwrap(), question);
        }
        let newer = json!({"from_the_future": 1, "buckets": [{"what": "tenant=42", "shape": {}}],
            "region": {"quorum": true, "mood": "calm"}, "policies": {"p": {"admitted": 7}}});
        let read: PeerReport = serde_json::from_value(newer).unwrap();
        assert_eq!((read.region.quorum, read.policies["p"].admitted), (true, 7));
        assert_eq!(read.buckets[0].what, "tenant=42");
        assert_eq!(serde_json::from_value::<PeerReport>(json!({})).unwrap(), PeerReport::default());
    }
}
