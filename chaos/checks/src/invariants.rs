//! The invariants that a [`History`] must satisfy, one per file.
//!
//! A request is decided at an unknown moment between its sending and its answer. Invariants resolve that
//! doubt in favour of the cluster, so they raise no false alarms. Their tests break each of them with
//! synthetic histories.

mod answered;
mod approximate_bound;
mod bound;
mod charges;
mod conservation;
mod customers;
mod floor;
mod newcomers_served;
mod no_false_denial;
mod partition_served;
mod pass_marks;
pub mod pricing;
mod quiet_logs;
mod recovery;
mod reserve_available;
mod sliding_bound;
mod spans;
mod split_bound;
mod strict_bound;
pub mod synthetic;
pub mod true_reasons;
pub mod usage_exact;
mod verdict;

pub(crate) use bound::{admitted, global_bound};

pub use answered::Answered;
pub use approximate_bound::ApproximateBound;
pub use conservation::Conservation;
pub use customers::ToCustomers;
pub use newcomers_served::NewcomersServed;
pub use no_false_denial::NoFalseDenial;
pub use partition_served::PartitionServed;
pub use pass_marks::{Measure, PassMarks};
pub use quiet_logs::QuietLogs;
pub use recovery::Recovery;
pub use reserve_available::ReserveAvailable;
pub use sliding_bound::SlidingBound;
pub use spans::late_without_fault;
pub use split_bound::SplitBound;
pub use strict_bound::StrictBound;
pub use true_reasons::TrueReasons;
pub use usage_exact::UsageExact;
pub use verdict::{BREACHES_MAX, Breach, Invariant, Verdict};

use crate::audit::Topic;
use crate::oracle::{History, Outcome};
use serde::{Deserialize, Serialize};

/// All invariants, in display order.
pub const ALL: [&dyn Invariant; 19] = [
    &StrictBound,
    &ApproximateBound,
    &SplitBound,
    &SlidingBound,
    &Conservation,
    &ReserveAvailable,
    &PartitionServed,
    &Answered,
    &Recovery,
    &NoFalseDenial,
    &QuietLogs,
    &NewcomersServed,
    &TrueReasons,
    &UsageExact,
    &ToCustomers(Topic::Requests),
    &ToCustomers(Topic::Credit),
    &ToCustomers(Topic::Balances),
    &ToCustomers(Topic::Rows),
    &ToCustomers(Topic::Plans),
];
/// The last so many of them judge an application's ledger.
const TO_CUSTOMERS: usize = 5;

/// An invariant's name and promise, with its verdict.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Judgement {
    pub name: String,
    pub promise: String,
    pub verdict: Verdict,
}

impl Judgement {
    /// Whether an overloaded machine can break the invariant.
    #[must_use]
    pub fn is_timing_sensitive(&self) -> bool {
        TIMING_SENSITIVE.contains(&&*self.name) || self.name == Measure::Denied.name()
    }

    /// Whether the user has asked for it. Quorate promises all others.
    #[must_use]
    pub fn is_pass_mark(&self) -> bool {
        Measure::ALL.iter().any(|measure| measure.name() == self.name)
    }

    /// Whether it has no verdict because it judges plain checks, and only an application has called.
    #[must_use]
    pub fn lacks_plain_checks(&self, history: &History) -> bool {
        let judges_checks = !self.is_to_customers() && self.name != QuietLogs.name();
        let has_none = history.limits.is_empty() && history.ledger.is_some();
        judges_checks && has_none && matches!(self.verdict, Verdict::NotApplicable { .. })
    }

    #[must_use]
    pub fn is_to_customers(&self) -> bool {
        ALL[ALL.len() - TO_CUSTOMERS..].iter().any(|invariant| invariant.name() == self.name)
    }
}

/// Checks all invariants.
#[must_use]
pub fn judge(history: &History) -> Vec<Judgement> {
    judge_by(&ALL, history)
}

/// Checks the given invariants.
#[must_use]
pub fn judge_by(invariants: &[&dyn Invariant], history: &History) -> Vec<Judgement> {
    let judged = |invariant: &&dyn Invariant| {
        let (name, promise) = (invariant.name().into(), invariant.promise().into());
        let mut judged = Judgement { name, promise, verdict: invariant.check(history) };
        if judged.lacks_plain_checks(history) {
            judged.verdict = Verdict::NotApplicable { why: "only an application has called".into() };
        }
        judged
    };
    invariants.iter().map(judged).collect()
}

/// The result of a whole run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Overall {
    Kept,
    Broken,
    /// Only timing-sensitive invariants broke, and the machine was [too
    /// busy](crate::oracle::LateWakeups::too_busy).
    TooBusy,
    /// Nothing broke, but a cluster that admits nothing keeps every bound.
    NothingAdmitted,
}

/// What is said of a run that is [`Overall::NothingAdmitted`].
pub const PROVES_NOTHING: &str = "no request was admitted, so this run proves nothing";

/// An overloaded machine breaks these even if the cluster is correct. It never excuses a broken bound.
const TIMING_SENSITIVE: [&str; 6] =
    ["customers-served", "partition-served", "newcomers-served", "answered", "recovery", "no-false-denial"];

#[must_use]
pub fn overall(history: &History, judged: &[Judgement]) -> Overall {
    let mut broken = judged.iter().filter(|j| j.verdict.is_broken()).peekable();
    if broken.peek().is_none() {
        let calls = history.ledger.iter().flat_map(|ledger| ledger.calls()).map(|call| call.outcome);
        let mut outcomes = history.requests.iter().map(|request| request.outcome).chain(calls);
        let has_admitted = outcomes.any(|outcome| outcome == Outcome::Allowed);
        return if has_admitted || history.omits_requests { Overall::Kept } else { Overall::NothingAdmitted };
    }
    let excused = history.wakes.too_busy() && broken.all(Judgement::is_timing_sensitive);
    if excused { Overall::TooBusy } else { Overall::Broken }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::oracle::LateWakeups;
    use quorate_quota::amount::Micros;

    #[test]
    fn a_busy_machine_excuses_only_timing_sensitive_invariants() {
        let judged = |names: &[&str]| -> Vec<Judgement> {
            let verdict = || Verdict::Broken { breaches: vec![Breach::default()] };
            names
                .iter()
                .map(|name| Judgement { name: (*name).into(), promise: String::new(), verdict: verdict() })
                .collect()
        };
        let history = |late: &[i64]| {
            let mut wakes = LateWakeups::default();
            late.iter().for_each(|late| wakes.add(Micros::millis(*late)));
            History { wakes, omits_requests: true, ..History::default() }
        };
        let (idle, busy) = (history(&[900, 3, 249, 260, 300, 200]), history(&[260, 260, 260, 260, 260]));
        assert_eq!(overall(&busy, &[]), Overall::Kept);
        assert_eq!(overall(&busy, &judged(&["recovery", "answered"])), Overall::TooBusy);
        assert_eq!(overall(&history(&[2_000]), &judged(&["no-false-denial"])), Overall::TooBusy);
        assert_eq!(
            overall(&idle, &judged(&["recovery"])),
            Overall::Broken,
            "three late wakeups are not overload"
        );
        assert_eq!(overall(&busy, &judged(&["max-denied"])), Overall::TooBusy);
        for bound in ["max-oversold", "strict-bound", "approximate-bound", "split-bound", "conservation"] {
            assert_eq!(overall(&busy, &judged(&["recovery", bound])), Overall::Broken);
        }
        assert!(TIMING_SENSITIVE.iter().all(|name| ALL.iter().any(|invariant| invariant.name() == *name)));
    }
}
