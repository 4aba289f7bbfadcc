//! The JSON types of `GET /v1/state` and the other admin endpoints.
//!
//! Amounts are often in *micro-tokens*, which are millionths of a token. A region's *store* is where it keeps
//! its buckets: Redis, or memory.
//!
//! The daemon writes them; `quorate status`, `quorate top` and the console read them. Field names are public
//! API. Readers ignore unknown fields and every field has a default, so a daemon and a reader may differ in
//! version.

mod audit;
mod bucket;
mod clock;
mod cluster;
mod customers;
mod denials;
mod erasure;
mod fail_open;
mod gateway;
mod history;
mod impact;
mod layouts;
mod money;
mod sharing;
mod statements;
mod unit;
mod withheld;

pub use audit::{AuditPage, UnbalancedBucket, Unchecked};
pub use bucket::{
    BucketRegion, BucketReset, BucketState, BucketView, LeaseState, LeasedState, LedgerState, WindowState,
};
pub use clock::{ClockState, TimeSetBack, offset_text, span_text};
pub use cluster::{
    Degradation, Event, HistoriesState, HistoryState, HotBucket, HotRegion, LawfulDenials, OwnLimit,
    PEER_REPORT_BYTES_MAX, PeerBucket, PeerHotBucket, PeerReport, RateState, RegionReport, RegionView,
    ReplicaView, RequestRates, SeriesState, ShareState, StatusQuery, StoreState, TrafficState,
};
pub use customers::{
    Balance, CustomerActivity, CustomerHistoryEntry, CustomerMatch, CustomerMatches, CustomerPage,
    CustomerState, CustomersChanged, CustomersRemoved, DenialCount, Expiring, GapsEnded, QuotaUse,
    ScheduledState, ToppedUp, UsageGap, UsagePage, UsageState,
};
pub use denials::{BucketDenials, BucketPeak, DenialReport, DenialSelection, DenialTotal};
pub use erasure::CustomerErased;
pub use fail_open::{FailOpenOrder, FailOpenState};
pub use gateway::GatewayState;
pub use history::{HistoryEntry, PolicyHistory, rfc3339};
pub use impact::Impact;
pub use layouts::LayoutChangeState;
pub use money::MoneyState;
pub use sharing::{PauseList, PauseState, TenantState};
pub use statements::{CreditStatement, StatementPage};
pub use unit::{UnitState, amount_text};
pub use withheld::{
    GivenBack, UpgradeStep, WithheldInDoubt, WithheldList, WithheldOfPlan, WithholdingCause, WithholdingState,
};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// `GET /v1/state`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "State")]
pub struct DaemonState {
    /// The daemon's version.
    pub version: String,
    /// The cluster's name.
    pub cluster: String,
    /// The answering region.
    pub region: String,
    /// Time since the daemon started.
    pub uptime_ms: u64,
    /// The reasons why the region is not ready; empty if it is ready.
    pub not_ready: Vec<String>,
    /// What the region lacks, gravest first.
    pub degraded: Vec<Degradation>,
    /// Where requests within the limit are being denied.
    pub lawful_denials: Vec<LawfulDenials>,
    /// What needs an operator, but impairs nothing yet.
    pub warnings: Vec<String>,
    /// Up to 20 quotas that withhold a part of their running windows, the largest part first.
    pub withheld: Vec<WithholdingState>,
    /// How many quotas do.
    pub withheld_count: usize,
    /// Up to 20 quotas whose new mode, reserve or weights have yet to begin.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub layout_changes: Vec<LayoutChangeState>,
    /// This region's view of Raft.
    pub raft: RaftState,
    /// The other regions.
    pub peers: Vec<PeerState>,
    /// The region's store.
    pub store: StoreState,
    /// How full the caps on memory are.
    pub caps: Vec<CapState>,
    /// Version of the policies in force.
    pub policies_version: u64,
    /// True once every region has acknowledged the policies and all leases of older versions have expired.
    pub policies_settled: bool,
    /// The policies in force.
    pub policies: Vec<PolicyState>,
    /// The gateways that the regions follow.
    pub gateways: Vec<GatewayState>,
    /// The busiest buckets of this region, busiest first.
    pub buckets: Vec<BucketState>,
    /// True if [`Self::buckets`] is truncated.
    pub buckets_more: bool,
    /// The answering region's wall clock, in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// How changes are authorized: `token`, or `loopback` if no admin token is configured.
    pub changes: String,
    /// All regions, as the answering one knows them, by name.
    pub regions: BTreeMap<String, RegionView>,
    /// The traffic of all regions, by policy. Idle policies are left out.
    pub traffic: BTreeMap<String, TrafficState>,
    /// The busiest buckets of the cluster, busiest first.
    pub hottest: Vec<HotBucket>,
    /// Recent events, newest last.
    pub events: Vec<Event>,
    /// The recent traffic of the busiest policies.
    pub history: HistoriesState,
    /// The cluster time, in milliseconds since the Unix epoch; `None` if no quota needs it or it is not known
    /// yet.
    pub time_of_day_ms: Option<u64>,
}

/// A cap on what callers or operators can make a region keep.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CapState {
    /// `buckets`, `new_buckets` (in a second), `ledgers`, `tracked_buckets`, `usage_rows` or `customers`.
    pub cap: String,
    /// How many there are. Registered customers may take it above the limit.
    pub used: u64,
    /// How many there may be.
    pub limit: u64,
}

/// One region's view of Raft.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RaftState {
    /// The leading region, if one is known.
    pub leader: Option<String>,
    /// The current term.
    pub term: u64,
    /// `leader`, `follower`, `candidate` or `learner`.
    pub role: String,
    /// Index of the last entry in the log.
    pub last: u64,
    /// Index of the last applied entry.
    pub applied: u64,
    /// The Raft time, in microseconds.
    pub tau_us: i64,
    /// Time since this region applied the newest Raft time stamp.
    pub age_ms: u64,
    /// Regions with a vote.
    pub voters: Vec<String>,
    /// Regions that replicate the log without a vote.
    pub learners: Vec<String>,
    /// Regions that are leaving the cluster.
    pub leaving: Vec<String>,
    /// This region's epoch: the number of times it has joined.
    pub epoch: u64,
}

/// `GET /v1/regions`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RegionsState {
    /// The answering region.
    pub region: String,
    /// The members, including those that are joining or leaving.
    pub regions: Vec<RegionState>,
}

/// A region of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RegionState {
    /// The name.
    pub region: String,
    /// The Raft node id.
    pub node: u64,
    /// The URL of the peer listener, if the region replicates the log.
    pub url: Option<String>,
    /// `in`, `leaving`, or `out` (removed from the pool, but still a Raft member).
    pub standing: String,
    /// `voter`, `learner`, or `none` if the region does not replicate the log.
    pub role: String,
    /// A witness has no share of any limit and serves no callers.
    pub witness: bool,
    /// True for the leader, as far as the answering region knows.
    pub leads: bool,
    /// True for the answering region and for peers that answered its latest pings.
    pub reachable: bool,
    /// The reason why adding or removing the region is not complete yet.
    pub waits_for: Option<String>,
}

/// The result of one step of a membership change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RegionStep {
    /// The region.
    pub region: String,
    /// The Raft node id.
    pub node: u64,
    /// True if the change is complete.
    pub done: bool,
    /// The condition that the next step waits for.
    pub waits_for: Option<String>,
}

/// Another region, as seen from here.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PeerState {
    /// The name.
    pub region: String,
    /// The URL of the peer listener.
    pub address: String,
    /// True if the last exchange succeeded.
    pub reachable: bool,
    /// The reason why the peer is unreachable, if known.
    pub why: Option<String>,
    /// Round trip, in microseconds.
    pub rtt_us: Option<u64>,
    /// Index of the last entry that the leader knows the peer to have.
    pub matched: Option<u64>,
}

/// A policy in force.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PolicyState {
    /// The name.
    pub name: String,
    /// The domain.
    pub domain: String,
    /// The match rules as text: `tenant=*, op=search`.
    pub matches: String,
    /// The limit as text: `1000/s, burst 2000`.
    pub limit: String,
    /// `strict`, `approximate` or `split`; without a limit `unlimited` or `exempt`.
    pub mode: String,
    /// The guaranteed bound as text.
    pub guarantee: String,
    /// A shadow policy counts requests but never denies them.
    pub shadow: bool,
    /// Requests that the region has admitted since its member started, with those of its replicas.
    pub admitted: u64,
    /// Requests that it has denied.
    pub denied: u64,
    /// Admitted requests that it would have denied, if the policy were no shadow.
    pub would_deny: u64,
    /// The matched keys, in order.
    pub keys: Vec<String>,
    /// The whole limit's rate, in micro-tokens per second; `None` if the policy is unlimited.
    pub rate: Option<i64>,
    /// The whole limit's burst, in micro-tokens.
    pub burst: Option<i64>,
    /// How far above the limit all regions together may go, in micro-tokens.
    pub overshoot: i64,
    /// Each region's reserve.
    pub parts: Vec<ShareState>,
    /// `reserve`, `keep` or `local`, also by default; empty if a partition changes nothing.
    pub on_partition: String,
    /// `allow`, `allow_and_count`, `deny` or `local`.
    pub on_store_failure: String,
    /// How long a request may wait for a lease, in milliseconds.
    pub wait_ms: u64,
    /// The key whose value names a customer, if any.
    pub customer_key: Option<String>,
    /// The names of its plans.
    pub plans: Vec<String>,
    /// The limits of the first 8 plans, for people to read.
    pub plan_limits: BTreeMap<String, String>,
    /// The named cost that it charges, which is the unit of its limit and traffic.
    pub cost: Option<String>,
    /// Whether it counts usage.
    pub keeps_usage: bool,
    /// `burst`, `quota` or `permits`: what [`Self::burst`] counts.
    pub holds: String,
    /// The end of a quota's running window, in milliseconds since the Unix epoch. Customers may have their
    /// own.
    pub window_end_ms: Option<u64>,
    /// The length of a pooled sliding limit's window, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slides_over_ms: Option<i64>,
    /// It is prepaid credit. Left out if false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub prepaid: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unit: Option<UnitState>,
}

impl DaemonState {
    /// The display unit, such as a currency, of the policy with this name. `None` if it has none.
    #[must_use]
    pub fn unit_of(&self, policy: &str) -> Option<&UnitState> {
        self.policies.iter().find(|known| known.name == policy)?.unit.as_ref()
    }
}

/// The response to a successful `PUT /v1/policies`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AppliedPolicies {
    /// The version that is now in force. For a dry run, always the one after that.
    pub version: u64,
    /// True if the policies were only checked.
    pub dry_run: bool,
    /// True if these policies were in force already. Applying them makes no version.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unchanged: bool,
    /// The policies that differ.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<PolicyChangeState>,
    /// Effects that an operator may not expect.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Describes a removal so large that a client should ask its user first.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub large_removal: Option<String>,
    /// What the change voids, gives away or doubles. A client should ask its user first. [`Self::warnings`]
    /// has it as text.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub money: Vec<MoneyState>,
    /// The changed limits that cannot be used in full at first. [`Self::warnings`] has them as text.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub withheld: Vec<WithheldState>,
    /// The changed quotas whose new shares begin with a later window. [`Self::warnings`] has them as text.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub layout_changes: Vec<LayoutChangeState>,
}

/// The part of a changed limit that each bucket lacks for a while.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct WithheldState {
    /// The policy's name.
    pub policy: String,
    /// Whole tokens or permits.
    pub tokens: i64,
    /// The limit with its overshoot, in the same unit.
    pub of: i64,
    /// When all of it is available, in milliseconds since the Unix epoch.
    pub until_ms: u64,
}

impl std::fmt::Display for WithheldState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (Self { policy, tokens, of, .. }, until) = (self, rfc3339(self.until_ms));
        write!(
            f,
            "`{policy}` withholds {tokens} of {of} from every caller until {until}, because they may have been \
             spent under the former shares"
        )
    }
}

/// `GET /v1/policies/history/{version}`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PolicyVersion {
    pub version: u64,
    /// How it differs from the version before.
    pub changes: Vec<PolicyChangeState>,
    /// Its policies, as a policy file.
    pub yaml: String,
}

/// How a policy changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PolicyChangeState {
    /// The name.
    pub name: String,
    /// The old policy as YAML; `None` if the policy is added.
    pub before: Option<String>,
    /// The new policy as YAML; `None` if the policy is removed.
    pub after: Option<String>,
    /// The old policy's [`PolicyState::guarantee`].
    pub guaranteed_before: Option<String>,
    /// The new policy's [`PolicyState::guarantee`].
    pub guarantees_after: Option<String>,
    /// The old limit for people to read, with the plans that differ; `None` if the policy is added.
    pub limit_before: Option<String>,
    /// The same of the new limit; `None` if the policy is removed.
    pub limit_after: Option<String>,
    /// Whom the new limit would deny. Only a dry run has it, if the limit or its requests change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub impact: Option<Impact>,
}

/// `GET /readyz`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Readiness {
    /// True if the region is ready.
    pub ready: bool,
    /// True for a witness, which must never receive callers. Omitted if false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    /// The reasons why the region is not ready.
    pub reasons: Vec<String>,
    /// What the region lacks, gravest first. Omitted if empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub degraded: Vec<Degradation>,
}
