//! What a soak has seen so far. Its size does not depend on the soak's length.

mod cost;
mod series;

pub use cost::{Cost, ShortRows};
pub use series::{Series, Trend};

use crate::audit::Audit;
use crate::figures::count;
use crate::invariants::{self, BREACHES_MAX, Breach, Judgement, Overall, Verdict};
use crate::oracle::{History, RunInfo};
use quorate_quota::amount::Micros;
use quorate_quota::policy::RegionName;
use std::collections::BTreeMap;

/// More would hide a chart.
const FAULTS_SHOWN_MAX: usize = 150;
const NOTES_MAX: usize = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    /// A daemon's resident memory, in MiB.
    Memory,
    /// A daemon's data folder, in MiB.
    Disk,
    /// A daemon's open files.
    Files,
    /// The keys in a Redis.
    Keys,
    /// The `used_memory` of a Redis, in MiB.
    StoreMemory,
}

impl Resource {
    pub const ALL: [Self; 5] = [Self::Memory, Self::Disk, Self::Files, Self::Keys, Self::StoreMemory];

    /// A smaller rise is no growth.
    #[must_use]
    pub fn noise(self) -> f64 {
        match self {
            Self::Memory => 1.0,
            Self::Disk | Self::StoreMemory => 0.1,
            Self::Files | Self::Keys => 5.0,
        }
    }
}

#[derive(Debug, Default)]
pub struct Tally {
    /// The title, regions, logs and notes of all rounds, and the time of the last sample. It has no requests.
    pub outline: History,
    /// The rounds that were judged.
    pub rounds: usize,
    pub requests: usize,
    /// By the kind of fault.
    pub costs: BTreeMap<String, Cost>,
    /// The same for the application's customers, if one has called.
    pub audits: BTreeMap<String, Audit>,
    /// By resource and process, the highest values.
    pub resources: BTreeMap<(Resource, String), Series>,
    /// By policy, the requests within the limit that were denied, at the start of their round's fault.
    pub denied: BTreeMap<String, Series>,
    /// When faults lasted. Empty if they are too many to show.
    pub faults: Vec<(Micros, Micros)>,
    /// The most resident memory of the harness itself, in MiB.
    pub own_memory: f64,
    /// Why the soak could not go on.
    pub failure: Option<String>,
    kept: usize,
    too_busy: usize,
    promises: Vec<Promise>,
}

/// One invariant's verdicts.
#[derive(Debug, Default)]
struct Promise {
    name: String,
    promise: String,
    held: usize,
    broken: usize,
    /// Rounds in which it broke on a machine that was too busy.
    excused: usize,
    /// The worst of each of the first rounds that broke it.
    breaches: Vec<Breach>,
    /// Why it last did not apply.
    why_not: String,
}

impl Tally {
    #[must_use]
    pub fn new(run: RunInfo, regions: &[RegionName], mut notes: Vec<String>) -> Self {
        notes.truncate(NOTES_MAX / 2);
        let regions = regions.iter().map(ToString::to_string).collect();
        Self { outline: History { run, regions, notes, ..History::default() }, ..Self::default() }
    }

    pub fn sample(&mut self, resource: Resource, process: &str, at: Micros, value: f64) {
        self.outline.end = self.outline.end.max(at);
        self.resources.entry((resource, process.to_owned())).or_insert_with(Series::highest).add(at, value);
    }

    /// Adds a round with this `kind` of fault, which began at `start`.
    pub fn add(&mut self, kind: &str, start: Micros, history: &History, judged: &[Judgement], cost: &Cost) {
        self.rounds += 1;
        self.requests += history.requests.len();
        self.outline.end = self.outline.end.max(start + history.end);
        *self.costs.entry(kind.to_owned()).or_default() += cost;
        if let Some(ledger) = &history.ledger {
            self.requests += ledger.calls().count();
            self.audits.entry(kind.to_owned()).or_default().absorb(&Audit::of(ledger));
        }

        let first_fault = history.faults.iter().map(|fault| start + fault.from).min();
        for (policy, price) in &cost.prices.0 {
            let series = self.denied.entry(policy.clone()).or_insert_with(Series::sums);
            series.add(first_fault.unwrap_or(start), (price.denied.part - price.unanswered) as f64);
        }
        self.faults.extend(first_fault.map(|from| (from, start + history.healed.unwrap_or(history.end))));
        if self.rounds > FAULTS_SHOWN_MAX {
            self.faults.clear();
        }

        let round = format!("round {}, {kind}", self.rounds);
        let room = NOTES_MAX.saturating_sub(self.outline.notes.len());
        self.outline.notes.extend(history.notes.iter().take(room).map(|note| format!("{round}: {note}")));
        let overall = invariants::overall(history, judged);
        self.kept += usize::from(overall == Overall::Kept);
        self.too_busy += usize::from(overall == Overall::TooBusy);
        self.promises.resize_with(judged.len(), Promise::default);
        for (promise, judged) in self.promises.iter_mut().zip(judged) {
            promise.add(judged, (&round, start), history.wakes.too_busy());
        }
    }

    /// A round that the machine was too busy to judge does not void the others.
    #[must_use]
    pub fn overall(&self) -> Overall {
        match (self.promises.iter().any(|promise| promise.broken > 0), self.kept, self.too_busy) {
            (true, ..) => Overall::Broken,
            (_, 1.., _) => Overall::Kept,
            (_, _, 1..) => Overall::TooBusy,
            _ => Overall::NothingAdmitted,
        }
    }

    /// One verdict for each invariant, over all rounds.
    #[must_use]
    pub fn judged(&self) -> Vec<Judgement> {
        self.promises.iter().map(Promise::judgement).collect()
    }

    /// The names of the broken invariants, each with the number of its rounds.
    pub fn broken(&self) -> impl Iterator<Item = (&str, usize)> {
        self.promises.iter().filter(|promise| promise.broken > 0).map(|p| (p.name.as_str(), p.broken))
    }
}

impl Promise {
    fn add(&mut self, judged: &Judgement, (round, start): (&str, Micros), was_too_busy: bool) {
        self.name.clone_from(&judged.name);
        self.promise.clone_from(&judged.promise);
        match &judged.verdict {
            Verdict::Held { .. } => self.held += 1,
            Verdict::NotApplicable { why } => self.why_not.clone_from(why),
            Verdict::Broken { .. } if was_too_busy && judged.is_timing_sensitive() => self.excused += 1,
            Verdict::Broken { breaches } => {
                self.broken += 1;
                let (from, to) = breaches.first().map(|worst| worst.span).unwrap_or_default();
                let detail = format!("{round}: {}", judged.verdict.detail());
                self.breaches.push(Breach { detail, span: (start + from, start + to), ..Breach::default() });
                self.breaches.truncate(BREACHES_MAX);
            }
        }
    }

    fn judgement(&self) -> Judgement {
        let busy = format!("the machine was too busy to judge {}", count(self.excused, "round"));
        let verdict = match (self.broken, self.held, self.excused) {
            (1.., ..) => Verdict::Broken { breaches: self.breaches.clone() },
            (_, 1.., 0) => Verdict::Held { detail: format!("in {}", count(self.held, "round")) },
            (_, 1.., _) => Verdict::Held { detail: format!("in {}; {busy}", count(self.held, "round")) },
            (_, _, 0) => Verdict::NotApplicable { why: self.why_not.clone() },
            _ => Verdict::NotApplicable { why: busy },
        };
        Judgement { name: self.name.clone(), promise: self.promise.clone(), verdict }
    }
}
