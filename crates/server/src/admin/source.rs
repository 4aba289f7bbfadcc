//! The traits through which the admin listener's handlers call the daemon, with their request and error
//! types.
//!
//! A *member* is a region's main daemon, which is a Raft node. *Cluster time* is the wall-clock time that a
//! majority of the regions agrees on. A quota *withholds* tokens by counting them as spent when it no longer
//! knows whether they were, such as after Redis has lost its data.

use super::denials::DenialQuery;
use super::feed::Feed;
use crate::state::{
    AppliedPolicies, BucketReset, BucketView, DaemonState, Degradation, DenialReport, GapsEnded, GivenBack,
    PauseList, PolicyHistory, PolicyVersion, RegionStep, RegionsState, TimeSetBack, UpgradeStep,
    WithholdingState,
};
use axum::http::{HeaderMap, header};
use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;

/// The health and metrics that every kind of daemon reports on its admin listener.
pub trait HealthSource: Send + Sync + 'static {
    /// The reasons why the daemon is not ready; empty if it is ready.
    fn not_ready(&self) -> Vec<String>;

    /// Whether the daemon answers requests, if only by its policies' fallback rules for outages. That can be
    /// true while the daemon is not ready.
    fn is_serving(&self) -> bool {
        false
    }

    /// The reasons why the region is degraded, the most severe first.
    fn degraded(&self) -> Vec<Degradation> {
        Vec::new()
    }

    /// True if this daemon is a witness: it votes in Raft, but serves no callers.
    fn is_witness(&self) -> bool {
        false
    }

    /// Encodes the current metrics.
    ///
    /// # Errors
    /// Encoding failed, which is a bug.
    fn metrics(&self, format: MetricsFormat) -> Result<String, std::fmt::Error>;
}

/// The reads and changes of the cluster that a member (a region's Raft node) implements for its admin
/// listener.
pub trait AdminSource: Send + Sync + 'static {
    /// Everything that the console shows.
    fn state(&self) -> BoxFuture<'_, DaemonState>;

    /// The version of the policies in force, and the policies as YAML.
    fn policies(&self) -> (u64, String);

    /// Replaces all policies atomically.
    fn apply(&self, change: PolicyChange) -> BoxFuture<'_, Result<AppliedPolicies, ApplyError>>;

    /// The recorded changes of the policies.
    fn history(&self) -> PolicyHistory {
        PolicyHistory::default()
    }

    /// One past version of the policies.
    ///
    /// # Errors
    /// The recorded history of the policies does not have this version.
    fn policy_version(&self, version: u64) -> Result<PolicyVersion, ApplyError> {
        Err(ApplyError::NotFound(format!("the history has no version {version}")))
    }

    /// The cluster's members.
    fn regions(&self) -> RegionsState;

    /// Takes the next step of a membership change. The client repeats the call until the step reports `done`.
    fn change_region(
        &self,
        region: String,
        action: RegionAction,
    ) -> BoxFuture<'_, Result<RegionStep, ApplyError>>;

    /// The state of one bucket in every region. `values` are the keys and values that pick the bucket, such
    /// as `tenant=42`.
    fn bucket<'a>(
        &'a self,
        policy: &'a str,
        values: Vec<(String, String)>,
    ) -> BoxFuture<'a, Result<BucketView, BucketError>>;

    /// Like [`Self::bucket`], for a bucket id in hex.
    fn bucket_by_id<'a>(
        &'a self,
        policy: &'a str,
        id: &'a str,
    ) -> BoxFuture<'a, Result<BucketView, BucketError>>;

    /// The buckets that callers have blocked for a time with `POST /v1/pause`.
    fn pauses(&self) -> PauseList {
        PauseList::default()
    }

    /// The denied requests of all regions that the query selects, counted by bucket.
    fn denials(&self, _: DenialQuery) -> BoxFuture<'_, Result<DenialReport, BucketError>> {
        Box::pin(async { Ok(DenialReport::default()) })
    }

    /// The feed behind `/v1/events`.
    fn feed(&self) -> Arc<Feed>;

    /// Streams a snapshot of the pool for `quorate snapshot save`. Holds `permit` as long as it keeps a copy
    /// of the pool in memory, so that only one copy exists at a time.
    fn save(&self, permit: OwnedSemaphorePermit) -> BoxStream<'static, std::io::Result<Bytes>> {
        drop(permit);
        stream::once(async { Err(std::io::ErrorKind::Unsupported.into()) }).boxed()
    }

    /// Refills one bucket, or sets its remaining tokens, in every region.
    fn reset_bucket(&self, request: ResetRequest) -> BoxFuture<'_, Result<BucketReset, ResetError>>;

    /// The quotas that count some tokens as spent only as a precaution. The quota that withholds the largest
    /// fraction comes first.
    fn withheld(&self) -> BoxFuture<'_, Vec<WithholdingState>>;

    /// Makes the tokens that quotas withhold spendable again.
    fn give_back(&self, request: GiveBackRequest) -> BoxFuture<'_, Result<GivenBack, ApplyError>>;

    /// Sets cluster time back to the time that most regions' wall clocks show, after wrong clocks have pushed
    /// it ahead.
    fn set_back(&self, _: SetBackRequest) -> BoxFuture<'_, Result<TimeSetBack, ApplyError>> {
        Box::pin(async { Err(ApplyError::Unavailable("this daemon has no cluster time".into())) })
    }

    /// Closes a region's open usage gaps: the periods for which a silent replica's usage may be missing.
    fn end_gaps(&self, request: EndGapsRequest) -> BoxFuture<'_, Result<GapsEnded, ApplyError>>;

    /// Turns this release's features on in the cluster. `by` names the requester. The client repeats the call
    /// until the step reports `done`.
    fn finish_upgrade(&self, by: String) -> BoxFuture<'_, Result<UpgradeStep, ApplyError>>;
}

/// The exposition format of `/metrics`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricsFormat {
    /// OpenMetrics 1.0, the default.
    OpenMetrics,
    /// Prometheus text format 0.0.4, for clients that accept `text/plain` but not OpenMetrics.
    Prometheus,
}

impl MetricsFormat {
    pub(super) fn wanted(headers: &HeaderMap) -> Self {
        let accepts: Vec<&str> =
            headers.get_all(header::ACCEPT).iter().filter_map(|value| value.to_str().ok()).collect();
        let accepts = accepts.join(",").to_ascii_lowercase();
        if accepts.contains("text/plain") && !accepts.contains("application/openmetrics-text") {
            Self::Prometheus
        } else {
            Self::OpenMetrics
        }
    }

    pub(super) fn content_type(self) -> &'static str {
        match self {
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
            Self::Prometheus => "text/plain; version=0.0.4; charset=utf-8",
        }
    }
}

/// A request to replace the policies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyChange {
    /// The policy file's text.
    pub yaml: String,
    /// For a rollback: the past version of the policies to restore. `yaml` is then ignored.
    pub restores: Option<u64>,
    /// The requester, for the recorded history of the policies.
    pub by: String,
    /// The operator's reason; may be empty.
    pub reason: String,
    /// If set, the change applies only while this version is in force.
    pub expected: Option<u64>,
    /// Checks the change without applying it.
    pub dry_run: bool,
    /// The change is refused if it would void, give away or otherwise
    /// [affect](crate::state::MoneyState::exceed) more than this many tokens of customers' credit or limits.
    pub max_at_stake: u64,
}

/// A membership change for one region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RegionAction {
    /// Adds the region as a learner.
    Add {
        /// The URL at which the other regions reach the new one.
        url: String,
        /// Whether the region only votes in Raft. Such a witness has no share of any limit and serves no
        /// callers.
        witness: bool,
    },
    /// Removes the region.
    Remove {
        /// The operator promises that the region's daemon has stopped permanently.
        presume_dead: bool,
    },
    /// Changes the URL at which the other regions reach this region.
    SetUrl {
        /// The new URL.
        url: String,
    },
    /// Lets this daemon, the region's standby, replace the region's main daemon. The operator promises that
    /// the main daemon has stopped.
    TakeOver,
    /// Makes a learner a voter.
    Promote,
    /// Makes a voter a learner.
    Demote,
    /// Transfers leadership to the region.
    Lead,
}

/// An operator's request to refill a bucket, or to set its remaining tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResetRequest {
    /// The policy's name.
    pub policy: String,
    /// The keys and values that pick the policy's bucket, such as `tenant=42`.
    pub values: Vec<(String, String)>,
    /// The whole tokens to leave across all regions; `None` fills the bucket.
    pub left: Option<u64>,
    /// The requester, for the logs.
    pub by: String,
    /// The operator's reason; never empty.
    pub reason: String,
}

/// An operator's request to close a region's open usage gaps. A gap stays open while a silent replica (a
/// further daemon of the region) may still admit requests. The operator confirms that those replicas have
/// stopped.
#[derive(Clone, Debug)]
pub struct EndGapsRequest {
    pub region: String,
    pub by: String,
    pub reason: String,
}

/// An operator's request to release the tokens that quotas count as spent only as a precaution.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GiveBackRequest {
    /// The policy whose withheld tokens are released. `None` means all policies.
    pub policy: Option<String>,
    /// Only reports which tokens would be released, and changes nothing.
    pub dry_run: bool,
    /// The requester and the reason, for the audit trail.
    pub by: String,
    pub reason: String,
}

/// An operator's request to set cluster time back, after wrong wall clocks have pushed it ahead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetBackRequest {
    /// Says what would happen, and changes nothing.
    pub dry_run: bool,
    /// The requester and the reason, for the audit trail.
    pub by: String,
    pub reason: String,
}

/// Why an admin request failed, such as a change of policies, regions, customers or a bucket.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// The input is invalid. Each message has the location and a hint.
    #[error("it has {} fault{}", .0.len(), if .0.len() == 1 { "" } else { "s" })]
    Invalid(Vec<String>),
    /// The version in force is not the expected one.
    #[error("version {0} is in force, not the one that was expected; read it and apply your change to it")]
    Conflict(u64),
    /// What the request names does not exist, such as a customer or a past version of the policies.
    #[error("{0}")]
    NotFound(String),
    /// The input is valid, but the cluster cannot accept it in its current state.
    #[error("{0}")]
    Refused(String),
    /// The cluster cannot take the change at the moment; a retry is safe.
    #[error("{0}")]
    Unavailable(String),
    /// The change may have been committed, or may still be.
    #[error("the outcome is not known: {0}; look at what is in force before you try again")]
    Unknown(String),
}

/// Why a bucket cannot be shown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BucketError {
    /// No such policy.
    #[error("there is no policy `{0}`")]
    NoPolicy(String),
    /// The policy has no bucket for these values.
    #[error("{0}")]
    NoMatch(String),
}

/// Why a bucket was not reset.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ResetError {
    /// There is no such bucket.
    #[error(transparent)]
    Bucket(#[from] BucketError),
    /// The change failed, or its outcome is unknown.
    #[error(transparent)]
    Apply(#[from] ApplyError),
}
