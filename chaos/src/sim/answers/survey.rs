//! Judges many histories, and groups their untrue answers.

use crate::judge::{self, Circumstance, Finding, Kind, Rule};
use crate::sim::campaign::campaign;
use crate::sim::lock::lock;
use crate::sim::options::Options;
use crate::sim::outcome::Outcome;
use crate::sim::violation::Violation;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Mutex;

#[derive(Debug, Default)]
pub struct Survey {
    pub histories: u64,
    pub answers: usize,
    /// The seeds that fail one of the simulation's own checks.
    pub violations: Vec<(u64, Violation)>,
    groups: BTreeMap<(Rule, Kind, Circumstance), Group>,
}

#[derive(Debug)]
struct Group {
    buckets: usize,
    /// The length, the seed and the text of the shortest story.
    sample: (usize, u64, String),
}

impl Survey {
    /// Plays and judges the histories of these seeds.
    ///
    /// # Errors
    /// If a simulation cannot run.
    pub fn run(
        &mut self,
        seeds: RangeInclusive<u64>,
        options: Options,
        threads: usize,
    ) -> anyhow::Result<()> {
        let survey = Mutex::new(self);
        let judge = |seed, outcome: &Outcome| {
            let Some(history) = &outcome.answers else { return };
            let (findings, mut survey) = (judge::findings(history), lock(&survey));
            survey.histories += 1;
            survey.answers += history.calls.iter().filter(|call| call.answer.is_some()).count();
            survey.violations.extend(outcome.violation.clone().map(|violation| (seed, violation)));
            findings.into_iter().for_each(|finding| survey.add(seed, finding));
        };
        campaign(seeds, Options { answers: true, ..options }, threads, false, judge).map(drop)
    }

    /// Each class of untrue answers, once.
    #[must_use]
    pub fn classes(&self) -> Vec<(Rule, Kind)> {
        let mut classes = Vec::from_iter(self.groups.keys().map(|(rule, kind, _)| (*rule, *kind)));
        classes.dedup();
        classes
    }

    fn add(&mut self, seed: u64, Finding { rule, kind, circumstance, story }: Finding) {
        let sample = (story.lines().count(), seed, story);
        let group = self.groups.entry((rule, kind, circumstance));
        let group = group.or_insert_with(|| Group { buckets: 0, sample: sample.clone() });
        group.buckets += 1;
        if sample < group.sample {
            group.sample = sample;
        }
    }
}

impl fmt::Display for Survey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for ((rule, kind, circumstance), Group { buckets, sample: (_, seed, story) }) in &self.groups {
            writeln!(
                f,
                "{rule:?} {kind:?} {circumstance:?}: {buckets} buckets, such as in seed {seed}\n{story}\n"
            )?;
        }
        for (seed, violation) in &self.violations {
            writeln!(f, "seed {seed}: {}", violation.message)?;
        }
        let (buckets, classes) =
            (self.groups.values().map(|group| group.buckets).sum::<usize>(), self.classes().len());
        write!(
            f,
            "{} histories, {} answers: {buckets} findings in {classes} classes",
            self.histories, self.answers
        )
    }
}
