//! Label sets and label values. The field names are the exported label names.

use prometheus_client::encoding::EncodeLabelSet;

macro_rules! labels {
    ($($(#[$doc:meta])* $visibility:vis $name:ident { $($(#[$field_doc:meta])* $field:ident: $type:ty),* })*) => {$(
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
        $visibility struct $name {
            $($(#[$field_doc])* pub $field: $type),*
        }
    )*};
}

labels! {
    pub(super) DecisionLabels {
        policy: String,
        mode: &'static str,
        result: &'static str,
        reason: &'static str
    }
    pub(super) CostLabels { policy: String, mode: &'static str, result: &'static str }
    pub(super) WaitLabels { policy: String, outcome: &'static str }
    pub(super) ActionLabel { policy: String, action: &'static str }
    pub(super) DomainLabel { domain: String }
    pub(super) ProtocolLabel { protocol: &'static str }
    pub(super) AnswerLabels { protocol: &'static str, result: &'static str }
    pub(super) CheckLabel { check: &'static str }
    pub(super) ResultLabel { result: &'static str }
    pub(super) KindLabel { kind: &'static str }
    pub(super) OutcomeLabel { outcome: &'static str }
    pub(super) OperationLabel { operation: &'static str }
    pub(super) LevelLabel { level: &'static str }
    pub(super) VersionLabel { version: &'static str }
    /// The label for the cause of a region's degradation.
    pub CauseLabel {
        cause: &'static str
    }
    /// The label for one of the limits on what a region keeps in memory, such as buckets or usage rows.
    pub CapLabel {
        cap: &'static str
    }
    /// The label for a certificate file: its key in the daemon's configuration file.
    pub CertificateLabel {
        certificate: &'static str
    }
    /// The label for another region's name.
    pub RegionLabel {
        peer: String
    }
    /// The label for a policy's name.
    pub PolicyLabel {
        policy: String
    }
    /// The labels for a policy and one dimension of its limit: burst or rate.
    pub PolicyDimensionLabels {
        policy: String,
        /// `burst` or `rate`.
        of: &'static str
    }
    /// The labels for one part of a policy's buckets, and the region that holds that part.
    pub PolicyHolderLabels {
        policy: String,
        /// `reserve`, `leased` or `free`.
        part: &'static str,
        /// The region that holds the share, or empty if none does.
        holder: String
    }
    /// The labels for one tenant's requests to a limit that many tenants share: their priority class and
    /// their result.
    pub TenantResultLabels { policy: String, class: String, tenant: String, result: &'static str }
    /// The labels for a policy, and the version of the policy set in which it last changed.
    pub PolicyVersion { policy: String, version: u64 }
    pub BucketLabel { policy: String, bucket: String }
    /// The labels for a bucket and the result of requests to it.
    pub BucketResultLabels {
        policy: String,
        /// The bucket id, in hex.
        bucket: String,
        /// `admitted` or `denied`, or `would_deny` for a shadow (observe-only) policy.
        result: &'static str
    }
}

/// The listener that received a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Protocol {
    Http,
    Grpc,
    Admin,
}

/// How a request was answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RequestOutcome {
    Allowed,
    Denied,
    /// The request was invalid, so no limit was checked.
    Refused,
}

/// The runtime self-checks that all regions together admit no more than a limit. A failure means a bug or
/// damaged data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum InvariantCheck {
    /// A bucket's reserved, leased and free parts add up to its limit. The pool checks this when it applies a
    /// Raft log entry.
    Ledger,
    /// The regions together hold no more than a bucket's limit. The periodic scan of the pool checks this.
    Committed,
    /// A bucket's level in the store goes no further below zero than is allowed.
    Level,
    /// This region admits no more than a bucket's global limit.
    Admitted,
}

/// How a wait for a lease ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum WaitOutcome {
    /// A sufficient lease arrived.
    Granted,
    /// The pool had too little to grant.
    Denied,
    /// No lease arrived in time.
    TimedOut,
}

impl WaitOutcome {
    /// The value used in metric labels and spans.
    #[must_use]
    pub fn name(self) -> &'static str {
        WAIT_OUTCOMES[self as usize]
    }
}

/// The kinds of call to the store (Redis, or memory) whose latency is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum StoreCall {
    /// Charges requests to their buckets.
    Take,
    /// The limiter asks which buckets exist, and how many the store holds.
    Known,
    /// The region stops spending the leased tokens that it is about to return to the pool.
    Prepare,
    /// The region adds newly granted leases to its buckets.
    Install,
    /// The daemon's periodic heartbeat to the store.
    Heartbeat,
    /// The region reads its usage counters, or confirms that they have been reported.
    Usage,
}

// Label values. Their order matters, because arrays of counters use the same indexes.
pub(super) const ALLOWED: &str = "allowed";
pub(super) const DENIED: &str = "denied";
pub(super) const RESULTS: [&str; 2] = [ALLOWED, DENIED];
pub(super) const REQUEST_OUTCOMES: [&str; 3] = [ALLOWED, DENIED, "refused"];
pub(super) const ACTIONS: [&str; 4] = ["allow", "deny", "local", "allow_and_count"];
pub(super) const WAIT_OUTCOMES: [&str; 3] = ["granted", "denied", "timed_out"];
pub(super) const CHECKS: [&str; 4] = ["books", "committed", "level", "admitted"];
pub(super) const PROTOCOLS: [ProtocolLabel; 3] = [
    ProtocolLabel { protocol: "http" },
    ProtocolLabel { protocol: "grpc" },
    ProtocolLabel { protocol: "admin" },
];
