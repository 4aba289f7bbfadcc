//! Failed checks and their descriptions.

use quorate_bugs::Bug;
use quorate_checks::invariants::{Breach, Judgement, Verdict};
use quorate_checks::judge::history::History;
use quorate_checks::judge::{Finding, findings};
use quorate_quota::amount::Micros;

const UNTRUE: &str = "an answer is untrue";

/// A failed check.
#[derive(Clone, Debug)]
pub struct Violation {
    /// True time of the failure.
    pub at: Micros,
    /// Starts with the check's name, such as `S2`.
    pub message: String,
}

impl Violation {
    /// The first untrue answer, with its story. The judge says little after an action that is not confirmed.
    #[must_use]
    pub fn in_answers(history: &History) -> Option<Self> {
        if let Some(action) = history.actions.iter().find(|action| action.span.to == Micros::MAX) {
            return Some(Self {
                at: action.span.from,
                message: format!("L1: no region confirms {action:?}"),
            });
        }
        let Finding { at, rule, story, .. } = findings(history).into_iter().min_by_key(|one| one.at)?;
        Some(Self { at, message: format!("{UNTRUE} ({rule:?})\n{story}") })
    }

    /// Whether this is the kind of failure that `bug` should cause. A safety bug that trips a liveness check
    /// proves nothing.
    #[must_use]
    pub fn exposes(&self, bug: Bug) -> bool {
        match bug {
            // This bug can stop the Raft clock, so that the cluster never settles.
            Bug::LeaderWallClock => true,
            // The region uses capacity that it has returned.
            Bug::ForgetUnanswered => self.message.starts_with("S3"),
            // Demand is advisory, so this bug cannot break the bound.
            Bug::DemandCountedTwice => self.message.starts_with("L4"),
            _ => !self.message.starts_with('L'),
        }
    }

    /// A short description for the README's bug table.
    #[must_use]
    pub fn summary(&self) -> &str {
        const SUMMARIES: &[(&str, &str)] = &[
            ("S1", "spending exceeds the bound (S1)"),
            ("S2", "spendable tokens exceed the bound (S2)"),
            ("S3", "a lease exceeds its record (S3)"),
            ("S4", "a ledger does not balance (S4)"),
            ("S5", "a lease outlasts its deadline in the pool (S5)"),
            ("S6", "reserves and leases exceed the limit (S6)"),
            ("B1", "a reset creates more than a burst (B1)"),
            ("B2", "a region refills more than its share of a reset (B2)"),
            ("C1", "a correction hands out too much (C1)"),
            ("C2", "a region fills more than a correction gave it (C2)"),
            ("M1", "a removed region uses a reserve (M1)"),
            ("M2", "a region uses policies from before it joined (M2)"),
            ("T1", "a daemon can spend under policies older than acknowledged (T1)"),
            ("T2", "a region has its reserves on two servers (T2)"),
            ("F1", "a failover loses data (F1)"),
            ("F2", "a failover changes a bill or an answer (F2)"),
            ("F3", "a bucket differs after a failover (F3)"),
            ("Q1", "a window exceeds its quota (Q1)"),
            ("Q2", "cluster time is ahead of the majority (Q2)"),
            ("Q3", "reported usage is not counted (Q3)"),
            ("P1", "too many permits are held (P1)"),
            ("W1", "a sliding window exceeds its limit (W1)"),
            ("W2", "free slots exceed a sliding limit (W2)"),
            ("U1", "a customer's window exceeds its quota (U1)"),
            ("U2", "a customer gets a second quota (U2)"),
            ("U3", "a customer exceeds its rate (U3)"),
            ("U4", "a customer holds too many permits (U4)"),
            ("U5", "usage differs from the callers' count (U5)"),
            ("U6", "leases stay above a lowered limit (U6)"),
            ("U7", "a suspended customer is served (U7)"),
            ("A1", "a region that is alone denies tenants within their limit (A1)"),
            ("A2", "a tenant in one region gets too much or too little (A2)"),
            ("A3", "a tenant in all regions exceeds the bound of `local` (A3)"),
            ("O1", "an estimate is not open, or never ends (O1)"),
            ("O2", "a customer pays more than was confirmed (O2)"),
            ("O3", "a row lacks a confirmed cost (O3)"),
            ("O4", "`abandoned` is wrong, or a settlement is refused (O4)"),
            ("O5", "an estimate lapses although its caller lives (O5)"),
            ("O6", "a final row holds an estimate (O6)"),
            ("O7", "promotions pay for the wrong calls (O7)"),
            ("X1:", "the parts of a cost do not add up (X1)"),
            ("X2", "credit pays although the quotas have room (X2)"),
            ("X3", "a refund goes to the wrong source (X3)"),
            ("X4", "a retry is divided in another way (X4)"),
            ("X5", "a check exceeds a bound (X5)"),
            ("X6", "a check that fits is denied (X6)"),
            ("X7", "the rows do not add up (X7)"),
            ("X8", "the books do not balance (X8)"),
            ("X9", "what is left cannot be spent (X9)"),
            ("X10", "books are mended without a fault (X10)"),
            ("X11", "credit was spent after its date (X11)"),
            ("X12", "credit has expired that was spent (X12)"),
            ("X13", "an expiry has left a debt (X13)"),
            ("X14", "credit takes over what no report has charged (X14)"),
            ("X15", "a quota pays beyond its bound, although there is credit (X15)"),
            ("L1", "the healed cluster does not settle (L1)"),
            ("L2", "the healed cluster underuses a limit (L2)"),
            ("L3", "an idle pool keeps a ledger (L3)"),
            ("L4", "regions overstate their demand (L4)"),
            ("L5", "an idle lease is renewed or stays large (L5)"),
            ("L6", "the healed cluster withholds slots (L6)"),
            ("strict-bound", "callers exceed the limit (strict-bound)"),
            ("approximate-bound", "callers exceed the limit (approximate-bound)"),
            ("split-bound", "callers exceed a region's share (split-bound)"),
        ];
        let found = SUMMARIES.iter().find(|(check, _)| self.message.starts_with(check));
        let untrue = self.message.lines().next().filter(|line| line.starts_with(UNTRUE));
        found.map(|(_, summary)| *summary).or(untrue).unwrap_or("the log itself is broken")
    }

    pub fn into_report(self) -> Judgement {
        let breach = Breach { detail: self.message, span: (self.at, self.at), limit: None, region: None };
        Judgement {
            name: "simulation".into(),
            promise: "The bound holds at every instant, and the healed cluster uses its limits.".into(),
            verdict: Verdict::Broken { breaches: vec![breach] },
        }
    }
}
