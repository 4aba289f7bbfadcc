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
    /// Why a region is degraded.
    pub CauseLabel {
        cause: &'static str
    }
    /// A cap on memory.
    pub CapLabel {
        cap: &'static str
    }
    /// A file of certificates, by its key in the region file.
    pub CertificateLabel {
        certificate: &'static str
    }
    /// Another region.
    pub RegionLabel {
        peer: String
    }
    /// A policy.
    pub PolicyLabel {
        policy: String
    }
    /// A policy and one dimension of its limit.
    pub PolicyOf {
        policy: String,
        /// `burst` or `rate`.
        of: &'static str
    }
    /// One holder's share of a policy's buckets.
    pub PolicyPart {
        policy: String,
        /// `reserve`, `leased` or `free`.
        part: &'static str,
        /// The region that holds the share, or empty if none does.
        holder: String
    }
    /// A tenant's requests of one class to a shared limit, and what became of them.
    pub TenantResult { policy: String, class: String, tenant: String, result: &'static str }
    /// A policy, and a version of all policies.
    pub PolicyVersion { policy: String, version: u64 }
    pub BucketLabel { policy: String, bucket: String }
    /// A bucket and the result of requests to it.
    pub BucketResult {
        policy: String,
        /// The bucket id, in hex.
        bucket: String,
        /// `admitted` or `denied`, or for a shadow `would_deny`.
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

/// The runtime checks of the global bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum InvariantCheck {
    /// A bucket's ledger balances. The pool checks this when it applies an entry.
    Ledger,
    /// The regions together hold no more than a bucket's limit. The periodic scan of the pool checks this.
    Committed,
    /// A bucket's level in the store stays within its overdraft.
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

/// The store operations whose latency is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum StoreCall {
    /// Requests take tokens.
    Take,
    /// The limiter asks which buckets exist, and how many the store holds.
    Known,
    /// The lease loop stops using the capacity that it is about to return.
    Prepare,
    /// The lease loop installs leases in buckets.
    Install,
    /// The session's heartbeat.
    Heartbeat,
    /// The lease loop reads or confirms counts of usage.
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
