//! Holds every answer of a [`History`] against the [reference](crate::reference) limiter.
//!
//! A history has only what callers and operators can see, so it may come from any cluster.
//!
//! | module | job |
//! | --- | --- |
//! | [`history`] | the calls, answers, actions and faults |
//! | `bucket` | one tenant's part of a history under one policy, and its limit at any time |
//! | `books` | the least and the most that can be left of a bucket |
//! | `allowances` | the differences from those books that the guarantees allow |
//! | `rules` | what must be true of an answer |
//! | `story` | a bucket's history as text |

mod allowances;
mod books;
mod bucket;
pub mod history;
mod rules;
mod story;

pub use allowances::{AGREE_WITHIN, Circumstance};
pub use bucket::{Kind, resized, size_of};
pub use rules::Rule;

use bucket::Bucket;
use history::History;
use std::collections::BTreeSet;

/// An answer that is not true.
#[derive(Clone, Debug)]
pub struct Finding {
    pub rule: Rule,
    pub kind: Kind,
    pub circumstance: Circumstance,
    /// What led to it, one line for each event, and what is wrong with it.
    pub story: String,
}

/// The first untrue answer of each bucket under each rule.
#[must_use]
pub fn findings(history: &History) -> Vec<Finding> {
    let asked =
        history.calls.iter().flat_map(|call| call.policies.iter().map(|policy| (call.tenant, *policy)));
    let of_bucket = |(tenant, policy)| rules::check(&Bucket::new(history, tenant, policy));
    BTreeSet::from_iter(asked).into_iter().flat_map(of_bucket).collect()
}

#[cfg(test)]
mod tests;
