//! Says which policies cannot run on a Redis that evicts keys. A policy change and the readiness check both
//! ask this.

use quorate_quota::policy::{Mode, Policy};

/// Whether the policy needs a Redis that never evicts.
#[must_use]
pub fn forbids_eviction(policy: &Policy) -> bool {
    policy.counts_money() || policy.written_mode() == Mode::Strict
}

/// The message that refuses a `policy` because Redis evicts keys. `why` describes the eviction.
#[must_use]
pub fn refusal(policy: &str, why: &str) -> String {
    format!("{why}; `{policy}` is strict, or has usage or credit, and so needs a Redis that never evicts")
}
