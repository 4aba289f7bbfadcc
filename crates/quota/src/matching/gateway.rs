//! Matches descriptors against the rate limit configuration of a gateway (such as Envoy Gateway), by the
//! rules of envoyproxy/ratelimit. That configuration is a tree of descriptors.
//!
//! Each entry selects one child: the exact key and value, else the first wildcard that matches, else the bare
//! key. The search never backtracks, and a limit applies only at the descriptor's last entry.

use crate::policy::GatewayLevel;
use std::collections::HashMap;
use std::sync::Arc;

/// A node in a gateway's tree of configured descriptors. The root is the domain.
#[derive(Clone, Debug, Default)]
pub(super) struct GatewayTree {
    /// The index of the rule that ends here.
    rule: Option<usize>,
    /// The child descriptors, by key and then by value as written. A bare key has the empty value.
    children: HashMap<Arc<str>, HashMap<Arc<str>, Self>>,
    /// The children that have a `*`, in order of precedence. Each comes with the pattern that an entry's
    /// `key_value` text must match.
    wildcards: Vec<(String, GatewayLevel)>,
}

impl GatewayTree {
    pub(super) fn add(&mut self, path: &[GatewayLevel], rule: usize) {
        let mut node = self;
        for level in path {
            let values = node.children.entry(Arc::clone(&level.key)).or_default();
            if level.has_wildcard() && !values.contains_key(&level.value) {
                let at = node.wildcards.partition_point(|(_, other)| other.rank <= level.rank);
                node.wildcards.insert(at, (level.to_string(), level.clone()));
            }
            node = values.entry(Arc::clone(&level.value)).or_default();
        }
        node.rule = Some(rule);
    }

    pub(super) fn find(&self, entries: &[(&str, &str)]) -> Option<usize> {
        entries.iter().try_fold(self, |node, (key, value)| node.select(key, value))?.rule
    }

    fn select(&self, key: &str, value: &str) -> Option<&Self> {
        let exact = self.child(key, value).filter(|_| !value.is_empty());
        exact.or_else(|| self.first_wildcard(key, value)).or_else(|| self.child(key, ""))
    }

    fn first_wildcard(&self, key: &str, value: &str) -> Option<&Self> {
        if self.wildcards.is_empty() {
            return None;
        }
        let entry = [key, "_", value].concat();
        let (_, level) = self.wildcards.iter().find(|(pattern, _)| wildcard_matches(pattern, &entry))?;
        self.child(&level.key, &level.value)
    }

    fn child(&self, key: &str, value: &str) -> Option<&Self> {
        self.children.get(key)?.get(value)
    }
}

/// Whether `text` matches `pattern`, in which each `*` stands for any text.
#[must_use]
pub fn wildcard_matches(pattern: &str, text: &str) -> bool {
    let Some((start, rest)) = pattern.split_once('*') else { return pattern == text };
    let (middle, end) = rest.rsplit_once('*').unwrap_or(("", rest));
    let inner = text.strip_prefix(start).and_then(|text| text.strip_suffix(end));
    inner
        .and_then(|inner| middle.split('*').try_fold(inner, |left, part| Some(left.split_once(part)?.1)))
        .is_some()
}
