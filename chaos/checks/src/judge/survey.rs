//! Judges many histories, and groups their untrue answers.

use super::history::History;
use super::{Finding, Kind, Rule, findings};
use quorate_quota::amount::Micros;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// A tenant's history is what its own draws made of it. The tenants of one run share the cluster, its
/// policies and its faults.
#[derive(Debug)]
pub struct Survey {
    pub runs: usize,
    /// Tenants' histories in runs without a fault, and with.
    pub histories: [usize; 2],
    /// Those with an untrue answer.
    pub untrue: [usize; 2],
    pub answers: usize,
    /// Actions that no region has confirmed. Little can be said of their buckets.
    pub unconfirmed: usize,
    /// How many stories each group shows.
    examples: usize,
    groups: BTreeMap<(Rule, Kind, String), Group>,
}

#[derive(Debug, Default)]
struct Group {
    buckets: usize,
    /// The shortest first: the length, the run and the text.
    stories: Vec<(usize, String, String)>,
}

impl Survey {
    #[must_use]
    pub fn new(examples: usize) -> Self {
        let (runs, histories, untrue, answers, unconfirmed, groups) = Default::default();
        Self { runs, histories, untrue, answers, unconfirmed, examples, groups }
    }

    /// Judges a run, which goes by this `name`.
    pub fn add(&mut self, name: &str, history: &History) {
        let (findings, has_faults) = (findings(history), usize::from(!history.faults.is_empty()));
        self.runs += 1;
        self.histories[has_faults] += history.tenants;
        self.untrue[has_faults] += BTreeSet::from_iter(findings.iter().map(|finding| finding.tenant)).len();
        self.answers += history.calls.iter().filter(|call| call.answer.is_some()).count();
        self.unconfirmed += history.actions.iter().filter(|action| action.span.to == Micros::MAX).count();
        for Finding { rule, kind, circumstance, story, .. } in findings {
            let group = self.groups.entry((rule, kind, circumstance)).or_default();
            group.buckets += 1;
            group.stories.push((story.lines().count(), name.to_owned(), story));
            group.stories.sort();
            group.stories.truncate(self.examples);
        }
    }

    /// Each class of untrue answers, with the number of its buckets in each circumstance.
    #[must_use]
    pub fn classes(&self) -> BTreeMap<(Rule, Kind), Vec<(&str, usize)>> {
        let mut classes = BTreeMap::<_, Vec<_>>::new();
        for ((rule, kind, circumstance), group) in &self.groups {
            classes.entry((*rule, *kind)).or_default().push((&**circumstance, group.buckets));
        }
        classes
    }
}

impl fmt::Display for Survey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for ((rule, kind, circumstance), Group { buckets, stories }) in &self.groups {
            for (_, run, story) in stories {
                writeln!(
                    f,
                    "{rule:?} {kind:?}, {circumstance}: {buckets} buckets, such as in {run}\n{story}\n"
                )?;
            }
        }
        for ((rule, kind), counts) in self.classes() {
            let all: usize = counts.iter().map(|(_, buckets)| buckets).sum();
            let counts = Vec::from_iter(counts.iter().map(|(when, buckets)| format!("{buckets} {when}")));
            writeln!(f, "{all:>6} {:<26} {}", format!("{rule:?} {kind:?}"), counts.join(", "))?;
        }
        let Self { runs, histories, untrue, answers, unconfirmed, .. } = self;
        writeln!(f, "{runs} runs, {answers} answers, {unconfirmed} actions never confirmed")?;
        write!(
            f,
            "histories with an untrue answer: {} of {} without a fault, {} of {} with",
            untrue[0], histories[0], untrue[1], histories[1]
        )
    }
}
