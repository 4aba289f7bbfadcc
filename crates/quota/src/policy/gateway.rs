//! The part of a policy that comes from a gateway's configuration, in envoyproxy/ratelimit's terms.

use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// One descriptor in a gateway's rate limit configuration. It matches by the rules of envoyproxy/ratelimit,
/// which `Policy::matches` only approximates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayRule {
    /// The descriptors from the domain down to this one.
    pub path: Vec<GatewayLevel>,
    /// `rate_limit.name`, or empty. It need not be unique.
    pub name: Arc<str>,
    /// The names of limits that do not apply to a request that matches this one.
    pub replaces: Vec<Arc<str>>,
    /// `unlimited: true`, as opposed to a descriptor without a `rate_limit`.
    pub unlimited: bool,
    /// A request passes while at least one of its limits with this flag has room.
    pub quota_mode: bool,
    /// A descriptor's own `hits_addend` is charged even if it does not fit: Envoy reports usage that way.
    pub charges_usage: bool,
    /// A JSON object for Envoy's dynamic metadata.
    pub metadata: Option<Arc<str>>,
}

impl GatewayRule {
    /// The limit's name in statistics: `domain.key_value.key`.
    #[must_use]
    pub fn full_key(&self, domain: &str) -> String {
        self.path.iter().fold(domain.to_owned(), |key, level| format!("{key}.{level}"))
    }

    /// Whether the limit has statistics for each value.
    #[must_use]
    pub fn has_value_stats(&self) -> bool {
        self.path.iter().any(|level| level.value_in_stats)
    }
}

/// One level of a [`GatewayRule`]'s path. A `*` in the key or value matches any text.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayLevel {
    pub key: Arc<str>,
    /// The value to match. Empty for any value.
    pub value: Arc<str>,
    /// Among siblings whose wildcards match, the lowest rank wins.
    pub rank: u32,
    /// Whether the names of statistics include the request's value, because of `detailed_metric` or
    /// `value_to_metric`.
    pub value_in_stats: bool,
}

impl GatewayLevel {
    #[must_use]
    pub fn has_wildcard(&self) -> bool {
        self.key.contains('*') || self.value.contains('*')
    }

    /// Whether a policy's `match` can express this level: `match` allows a `*` only at the end of a value.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        !self.value.trim_end_matches('*').contains('*')
    }
}

impl std::fmt::Display for GatewayLevel {
    /// Formats as `key` or `key_value`.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}{}{}", self.key, if self.value.is_empty() { "" } else { "_" }, self.value)
    }
}
