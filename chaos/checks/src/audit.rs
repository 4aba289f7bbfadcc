//! Judges a [`Ledger`] as its customers would. What they cannot know counts in favour of the cluster.
//!
//! | module | job |
//! | --- | --- |
//! | `finding` | one kind of harm under one policy, and who is to blame |
//! | `room` | whether the limits had room for a request |
//! | `denials` | the requests that a customer could have paid for |
//! | `oversold` | what a bucket has served above its limit |
//! | `books` | credit and its expiry, balances and rows |
//! | `advice` | the setting that would have avoided a cost |

mod advice;
mod books;
mod denials;
mod finding;
mod oversold;
mod room;

pub use finding::{Blame, Finding, Harm, Topic};

use crate::ledger::Ledger;
use crate::prices::Prices;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// What a run has cost its customers, or several runs together.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Audit {
    pub requests: usize,
    pub prices: Prices,
    /// Of each topic, how many requests or buckets were judged. Requests count if their customer could pay.
    pub judged: BTreeMap<Topic, usize>,
    /// The worst blame first.
    pub findings: Vec<Finding>,
    /// What could not be judged, and why.
    pub unjudged: BTreeSet<String>,
}

impl Audit {
    #[must_use]
    pub fn of(ledger: &Ledger) -> Self {
        let unjudged = ledger.notes.iter().cloned().collect();
        let mut audit = Self { requests: ledger.calls().count(), unjudged, ..Self::default() };
        denials::judge(ledger, &mut audit);
        books::judge(ledger, &mut audit);
        audit
    }

    /// Whether every row and every balance is right.
    #[must_use]
    pub fn books_agree(ledger: &Ledger) -> bool {
        let mut audit = Self::default();
        books::judge(ledger, &mut audit);
        let is_late = |finding: &Finding| matches!(finding.harm.topic(), Topic::Balances | Topic::Rows);
        !audit.findings.iter().any(|finding| is_late(finding) && finding.harm != Harm::RowMarked)
    }

    pub fn about(&self, topic: Topic) -> impl Iterator<Item = &Finding> {
        self.findings.iter().filter(move |finding| finding.harm.topic() == topic)
    }

    #[must_use]
    pub fn count_judged(&self, topic: Topic) -> usize {
        self.judged.get(&topic).copied().unwrap_or(0)
    }

    #[must_use]
    pub fn is_broken(&self) -> bool {
        self.findings.iter().any(|finding| finding.blame == Blame::Broken)
    }

    /// Whether it has found harm that is neither of the two prices.
    #[must_use]
    pub fn touches_books(&self) -> bool {
        self.findings.iter().any(|finding| !matches!(finding.harm.topic(), Topic::Requests | Topic::Plans))
    }

    /// Adds another run.
    pub fn absorb(&mut self, other: &Self) {
        self.requests += other.requests;
        self.prices.absorb(&other.prices);
        other.judged.iter().for_each(|(topic, count)| self.count(*topic, *count));
        other.findings.iter().for_each(|finding| self.add(finding.clone()));
        self.unjudged.extend(other.unjudged.iter().cloned());
    }

    fn count(&mut self, topic: Topic, judged: usize) {
        *self.judged.entry(topic).or_default() += judged;
    }

    fn add(&mut self, finding: Finding) {
        match self.findings.binary_search_by(|known| known.kind().cmp(&finding.kind())) {
            Ok(at) => self.findings[at].join(finding),
            Err(at) => self.findings.insert(at, finding),
        }
    }
}

#[cfg(test)]
mod tests;
