//! A policy's *scope*: its `only`, `except`, `replaces` and `prices`. They decide which matching requests the
//! policy counts, and at what cost. None of them is part of a bucket's id, so changing them keeps all counts.

use super::ValueMatch;
use super::route::{Route, fold, loose_path};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;

/// The conditions under which a policy counts a matching request, and the prices that it charges.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scope {
    /// The policy counts a request only if one of these conditions holds. Empty means all requests.
    pub only: Vec<Condition>,
    /// The policy does not count a request for which one of these conditions holds.
    pub except: Vec<Condition>,
    /// The names of the policies that do not apply to a request that this policy counts.
    pub replaces: Vec<Arc<str>>,
    /// The first price whose condition holds multiplies the request's cost.
    pub prices: Vec<Price>,
}

/// A condition on a request, which holds if all its clauses do. The clauses are sorted by key, and there is
/// at least one.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Condition(pub Vec<Clause>);

/// A test of one key, which holds if the key's value fits any of the patterns.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Clause {
    pub key: Arc<str>,
    pub patterns: Vec<Pattern>,
}

/// What a clause accepts as the value of its key.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Pattern {
    /// An exact value, a prefix, a network, or any value.
    Value(ValueMatch),
    Route(Route),
    /// The key is missing or its value is empty. Proxies differ in which of the two they send.
    Absent,
}

/// A multiplier of the request's cost, with the conditions under which it applies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Price {
    /// The price applies if one of these conditions holds.
    pub when: Vec<Condition>,
    pub cost: u32,
}

impl Scope {
    /// The scope of a policy without `only`, `except`, `replaces` and `prices`.
    pub const ALL: &'static Self =
        &Self { only: Vec::new(), except: Vec::new(), replaces: Vec::new(), prices: Vec::new() };

    /// The keys that the scope's conditions read, with repeats.
    pub fn keys(&self) -> impl Iterator<Item = &Arc<str>> {
        let prices = self.prices.iter().flat_map(|price| &price.when);
        self.only.iter().chain(&self.except).chain(prices).flat_map(|all| &all.0).map(|clause| &clause.key)
    }

    /// Whether both scopes have the same `only` and `except`.
    #[must_use]
    pub fn selects_like(&self, other: &Self) -> bool {
        (&self.only, &self.except) == (&other.only, &other.except)
    }

    /// Whether both scopes have the same `only`, `except` and `prices`.
    #[must_use]
    pub fn charges_like(&self, other: &Self) -> bool {
        self.selects_like(other) && self.prices == other.prices
    }
}

impl Clause {
    /// Whether the clause holds for this value as it is spelt.
    #[must_use]
    pub fn accepts(&self, value: Option<&str>) -> bool {
        let value = value.filter(|value| !value.is_empty());
        self.patterns.iter().any(|pattern| match (pattern, value) {
            (Pattern::Value(wanted), Some(value)) => wanted.accepts(value),
            (Pattern::Route(route), Some(value)) => route.accepts(value),
            (pattern, _) => value.is_none() && *pattern == Pattern::Absent,
        })
    }
}

impl Pattern {
    /// This pattern, normalized to match the [loose form](loose_path) of paths. `None` if it is not a path
    /// pattern.
    #[must_use]
    pub fn loosened(&self) -> Option<Self> {
        match self {
            Self::Route(route) => Some(Self::Route(route.loosened())),
            // The loose form has no query, so it would accept other queries too.
            Self::Value(ValueMatch::Exact(text) | ValueMatch::Prefix(text)) if text.contains('?') => None,
            Self::Value(ValueMatch::Exact(path)) => {
                Some(Self::Value(ValueMatch::Exact(loose_path(path)?.into())))
            }
            Self::Value(ValueMatch::Prefix(start)) if start.starts_with('/') => {
                Some(Self::Value(ValueMatch::Prefix(fold(start).into())))
            }
            Self::Value(_) | Self::Absent => None,
        }
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Absent => f.write_str("absent"),
            Self::Route(route) => f.write_str(route.as_str()),
            Self::Value(ValueMatch::Exact(value)) => f.write_str(value),
            Self::Value(ValueMatch::Prefix(start) | ValueMatch::Shared(start)) => write!(f, "{start}*"),
            Self::Value(ValueMatch::Any | ValueMatch::Grouped(_)) => f.write_str("present"),
            Self::Value(ValueMatch::Network(network) | ValueMatch::SharedNetwork(network)) => {
                write!(f, "in {}", network.as_str())
            }
        }
    }
}

impl fmt::Display for Clause {
    /// Formats as `method is POST or PUT`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is {}", self.key, join_first_few(&self.patterns, " or "))
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&join_first_few(&self.0, " and "))
    }
}

impl fmt::Display for Scope {
    /// Formats as `only if method is POST; replaces anonymous`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [
            ("only if", join_first_few(&self.only, ", or ")),
            ("except if", join_first_few(&self.except, ", or ")),
            ("replaces", join_first_few(&self.replaces, ", ")),
            ("costs", join_first_few(&self.prices, "; ")),
        ];
        let parts = parts.iter().filter(|(_, text)| !text.is_empty());
        f.write_str(&Vec::from_iter(parts.map(|(word, text)| format!("{word} {text}"))).join("; "))
    }
}

impl fmt::Display for Price {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} if {}", self.cost, join_first_few(&self.when, ", or "))
    }
}

/// Joins the first few `items`, and counts the others.
fn join_first_few(items: &[impl fmt::Display], separator: &str) -> String {
    const SHOWN: usize = 4;
    let more = items.len().checked_sub(SHOWN).filter(|more| *more > 0).map(|more| format!("{more} more"));
    Vec::from_iter(items.iter().take(SHOWN).map(ToString::to_string).chain(more)).join(separator)
}
