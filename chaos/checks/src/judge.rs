//! Holds every answer of a [`History`] against the [reference](crate::reference) limiter.
//!
//! A history has only what callers and operators can see, so it may come from any cluster.
//!
//! | module | job |
//! | --- | --- |
//! | [`history`] | the calls, answers, actions and faults |
//! | `bucket` | one tenant's part of a history under one policy, and its limit at any time |
//! | `marks` | the least and the most that a request must leave to others |
//! | `pauses` | when a bucket must be paused, and when it may be |
//! | `books` | the least and the most that can be left of a bucket |
//! | `allowances` | the differences from those books that the guarantees allow |
//! | `everyday` | where those do not apply |
//! | `rules` | what must be true of an answer |
//! | `plain` | stricter rules for one region without a fault, in place of `books` to `rules` |
//! | `story` | a bucket's history as text |
//! | `survey` | the findings of many histories, by class |
//! | [`command`] | prints them |

mod allowances;
mod books;
mod bucket;
pub mod command;
mod everyday;
pub mod history;
mod marks;
mod pauses;
mod plain;
mod rules;
mod story;
mod survey;

pub use allowances::AGREE_WITHIN;
pub use bucket::{Kind, resized, size_of};
pub use rules::{Edges, Rule};
pub use survey::Survey;

use bucket::Bucket;
use history::{Call, History};
use quorate_quota::amount::Micros;
use rules::Untrue;
use std::collections::BTreeSet;

/// An answer that is not true.
#[derive(Clone, Debug)]
pub struct Finding {
    pub tenant: usize,
    /// When it was given.
    pub at: Micros,
    pub rule: Rule,
    pub kind: Kind,
    /// What had happened to its bucket, in a few words.
    pub circumstance: String,
    /// What led to it, one line for each event, and what is wrong with it.
    pub story: String,
}

/// The first untrue answer of each bucket under each rule.
#[must_use]
pub fn findings(history: &History) -> Vec<Finding> {
    let mut findings = Vec::new();
    for bucket in buckets(history) {
        findings.extend(untrue(&bucket).into_iter().map(|untrue| Finding {
            tenant: bucket.tenant,
            at: untrue.call.span.to,
            rule: untrue.rule,
            kind: bucket.kind,
            story: story::up_to(&bucket, &untrue),
            circumstance: untrue.circumstance,
        }));
    }
    findings
}

/// Judges only the reasons of these calls, under the first policy of the first tenant. Returns each untrue
/// one's number, with the rule that it breaks and what would be true.
pub fn false_reasons(history: &History, calls: impl Iterator<Item = usize>) -> Vec<(usize, Rule, String)> {
    let bucket = Bucket::new(history, 0, 0);
    let judged = |call| rules::reason(&bucket, bucket.call(call)).map(|(rule, truth)| (call, rule, truth));
    calls.filter_map(judged).collect()
}

/// The edges of a policy's bucket, if this call were the next.
#[must_use]
pub fn edges(history: &History, call: &Call, policy: usize) -> Edges {
    rules::edges(&Bucket::new(history, call.tenant, policy), call)
}

/// All that happened to each of a tenant's buckets, with what is untrue in it.
#[must_use]
pub fn story_of(history: &History, tenant: usize) -> String {
    let own = buckets(history).filter(|bucket| bucket.tenant == tenant);
    Vec::from_iter(own.map(|bucket| story::whole(&bucket, &untrue(&bucket)))).join("\n\n")
}

fn untrue(bucket: &Bucket<'_>) -> Vec<Untrue> {
    if bucket.history.is_plain { plain::check(bucket) } else { rules::check(bucket) }
}

/// Those that any call has matched.
fn buckets(history: &History) -> impl Iterator<Item = Bucket<'_>> {
    let asked =
        history.calls.iter().flat_map(|call| call.policies.iter().map(|policy| (call.tenant, *policy)));
    BTreeSet::from_iter(asked).into_iter().map(|(tenant, policy)| Bucket::new(history, tenant, policy))
}

#[cfg(test)]
mod tests;
