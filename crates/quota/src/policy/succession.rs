//! Decides what a policy inherits from its earlier versions, and from a gateway's less specific rules, so
//! that changing policies loses no counts.

use super::{GatewayLevel, Policy};
use crate::amount::{Micros, Scale, TOKENS_MAX};
use crate::limit::Limit;
use crate::matching::wildcard_matches;
use std::collections::BTreeMap;
use std::sync::Arc;

impl Policy {
    /// Whether the policy's buckets must count whole tokens instead of millionths.
    #[must_use]
    pub fn needs_whole_scale(&self) -> bool {
        let is_large = matches!(self.limit, Limit::Quota(quota) if quota.quota > TOKENS_MAX.unsigned_abs());
        self.period().is_some() && (is_large || self.plans.is_some() || self.takes_overrides())
            || self.slides_over().is_some()
            || self.meter.is_some()
    }

    /// Whether a newly created policy counts whole tokens or millionths.
    #[must_use]
    pub fn usual_scale(&self) -> Scale {
        if self.needs_whole_scale() || self.keeps_usage.is_some() { Scale::Whole } else { Scale::Micro }
    }

    /// This policy, with the token scale (whole or millionths) of its previous version `before`, if both
    /// versions can use the same buckets.
    #[must_use]
    pub fn continuing(self, before: &Self) -> Self {
        let is_same =
            (self.window_period(), self.customer_key()) == (before.window_period(), before.customer_key());
        if is_same && !self.needs_whole_scale() { Self { scale: before.scale, ..self } } else { self }
    }

    /// The name that the ids of the policy's buckets are derived from.
    #[must_use]
    pub fn bucket_name(&self) -> Arc<str> {
        let of_slots = |window: Micros| format!("{}\0{}", self.counting_name(), window.0).into();
        self.slides_over().map_or_else(|| Arc::clone(self.counting_name()), of_slots)
    }

    /// The name of the policy whose counts this policy uses.
    #[must_use]
    pub fn counting_name(&self) -> &Arc<str> {
        self.counted_as.as_ref().unwrap_or(&self.name)
    }

    /// The policy's path of descriptors in a gateway's configuration. `None` unless it is a fixed-window
    /// quota whose buckets are not shared between values and all have the same size.
    fn per_value_gateway_path(&self) -> Option<&[GatewayLevel]> {
        let is_shared = self.matches.iter().any(|m| m.value.shared_as().is_some());
        let is_plain = self.period().is_some() && !is_shared && !self.is_sized();
        self.gateway.as_ref().filter(|_| is_plain).map(|rule| &rule.path[..])
    }
}

/// Lets each new quota of a gateway use the buckets of the wider rule that its descriptors would match
/// otherwise. A value that gets its own rule thus keeps its count, as in envoyproxy/ratelimit.
///
/// For an existing policy name, `known` returns its [`Policy::counted_as`]. For a new name it returns `None`.
pub fn share_counts(policies: &mut [Policy], known: impl Fn(&str) -> Option<Option<Arc<str>>>) {
    let mut rules: Vec<&mut Policy> =
        policies.iter_mut().filter(|policy| policy.per_value_gateway_path().is_some()).collect();
    rules.sort_by_cached_key(|policy| policy.per_value_gateway_path().map(specificity));
    // The rules so far that match several values, by their keys.
    let mut wide = BTreeMap::<_, Vec<&Policy>>::new();
    for policy in rules {
        let path = policy.per_value_gateway_path().unwrap_or_default();
        let keys: Vec<Arc<str>> = path.iter().map(|level| Arc::clone(&level.key)).collect();
        let alike = wide.entry((Arc::clone(&policy.domain), keys)).or_default();
        let is_wider = |other: &&&Policy| {
            other.period() == policy.period()
                && other.per_value_gateway_path().unwrap_or_default().iter().zip(path).all(covers)
        };
        let is_wide = specificity(path).iter().any(|rank| *rank < EXACT);
        let inherited = || alike.iter().rev().find(is_wider).map(|wider| Arc::clone(wider.counting_name()));
        policy.counted_as = known(&policy.name).unwrap_or_else(inherited);
        if is_wide {
            alike.push(policy);
        }
    }
}

/// The specificity rank of a level with an exact value, which is the highest.
const EXACT: u8 = 2;

/// Ranks a rule's path by specificity. Of the rules that match a descriptor, the one with the greatest rank
/// applies.
fn specificity(path: &[GatewayLevel]) -> Vec<u8> {
    let rank = |level: &GatewayLevel| {
        if level.has_wildcard() {
            1
        } else if level.value.is_empty() {
            0
        } else {
            EXACT
        }
    };
    path.iter().map(rank).collect()
}

fn covers((wide, narrow): (&GatewayLevel, &GatewayLevel)) -> bool {
    wide.value.is_empty() || wildcard_matches(&wide.value, &narrow.value)
}
