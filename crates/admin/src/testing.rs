//! Helpers for this crate's tests.

use quorate_quota::policy::Policy;
use std::path::Path;

/// Parses a policy file for three regions. Empty if the file is invalid.
pub fn parse_policies(yaml: &str) -> Vec<Policy> {
    let regions = ["ap-south", "eu-west", "us-east"].map(Into::into);
    quorate_config::policies::parse(Path::new("policies.yaml"), yaml, Some(&regions)).unwrap_or_default()
}
