//! The two prices of a run, for each policy: what was served above the limit, and what was denied within it.
//!
//! Both compare what callers saw with the limit as it is written, whatever a policy's settings allow.

mod excess;

pub use excess::{Allowance, Excess, Served};

use crate::figures::{count, percent, whole};
use crate::observed::{FaultSpan, Outcome};
use quorate_quota::amount::Micros;
use quorate_quota::policy::Policy;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::AddAssign;

/// By the policy's name. A quota and the credit behind it have one price.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Prices(pub BTreeMap<String, Price>);

/// Field names are keys of `--json`.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Price {
    /// The tokens that were served above the limit, in all buckets.
    pub oversold: i64,
    /// The bucket that exceeded its limit by the largest share.
    pub worst: Option<Excess>,
    /// Whether anyone asked for more than the limit. If not, nothing could be oversold.
    pub is_reached: bool,
    /// The requests within the limit that were not served, out of all requests within it.
    pub denied: Share,
    /// The same among the requests to a region that was cut off or disabled at the time.
    pub denied_in_fault: Share,
    /// Those of the denied requests that got no answer.
    pub unanswered: usize,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Share {
    pub part: usize,
    pub whole: usize,
}

impl Share {
    /// Zero of nothing is zero.
    #[must_use]
    pub fn ratio(self) -> f64 {
        self.part as f64 / self.whole.max(1) as f64
    }
}

impl AddAssign for Share {
    fn add_assign(&mut self, other: Self) {
        self.part += other.part;
        self.whole += other.whole;
    }
}

impl Prices {
    pub fn of(&mut self, policy: &str) -> &mut Price {
        self.0.entry(policy.to_owned()).or_default()
    }

    pub fn absorb(&mut self, other: &Self) {
        other.0.iter().for_each(|(policy, price)| self.of(policy).absorb(price));
    }
}

impl Price {
    /// Counts a request as within the limit.
    pub fn count_within(&mut self, is_in_fault: bool) {
        self.denied.whole += 1;
        self.denied_in_fault.whole += usize::from(is_in_fault);
    }

    /// Counts a request within the limit as not served.
    pub fn count_denied(&mut self, outcome: Outcome, is_in_fault: bool) {
        self.denied.part += 1;
        self.denied_in_fault.part += usize::from(is_in_fault);
        self.unanswered += usize::from(outcome == Outcome::Unknown);
    }

    pub fn add_excess(&mut self, excess: Excess) {
        self.absorb(&Self {
            oversold: excess.above(),
            worst: Some(excess),
            is_reached: true,
            ..Self::default()
        });
    }

    pub fn absorb(&mut self, other: &Self) {
        if other.oversold_ratio() > self.oversold_ratio() {
            self.worst.clone_from(&other.worst);
        }
        self.oversold += other.oversold;
        self.is_reached |= other.is_reached;
        self.denied += other.denied;
        self.denied_in_fault += other.denied_in_fault;
        self.unanswered += other.unanswered;
    }

    /// By how much the worst bucket exceeded its limit.
    #[must_use]
    pub fn oversold_ratio(&self) -> f64 {
        self.worst.as_ref().map_or(0.0, Excess::ratio)
    }

    /// Follows the policy's name in a sentence.
    #[must_use]
    pub fn oversold_text(&self) -> String {
        match &self.worst {
            Some(worst) => format!("served {} above its limit ({worst})", whole(self.oversold)),
            None if self.is_reached => "served nothing above its limit".into(),
            None => "was never asked for more than its limit".into(),
        }
    }

    /// Follows the policy's name in a sentence.
    #[must_use]
    pub fn denied_text(&self) -> String {
        let (denied, all) = (self.denied, count(self.denied.whole, "request"));
        let shares = match (denied.part, self.denied_in_fault) {
            (0, _) => String::new(),
            (_, Share { part: 0, .. }) => format!(" ({})", percent(denied.ratio())),
            (_, hit) => {
                format!(
                    " ({}, and {} of those that a fault hit)",
                    percent(denied.ratio()),
                    percent(hit.ratio())
                )
            }
        };
        format!("denied {} of {all} within its limit{shares}", whole(denied.part as i64))
    }
}

impl fmt::Display for Price {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, and {}", self.oversold_text(), self.denied_text())
    }
}

/// A meter and a shadow deny nothing, so they have no price.
#[must_use]
pub fn is_priced(policy: &Policy) -> bool {
    policy.limit.amount().is_some() && !policy.shadow
}

/// Whether one of the faults has this region cut off or disabled `at` this time.
#[must_use]
pub fn is_in_fault(faults: &[FaultSpan], region: usize, at: Micros) -> bool {
    let mut hitting = faults.iter().filter(|fault| fault.disables || fault.isolates);
    hitting.any(|fault| {
        fault.regions.contains(&region) && (fault.from..=fault.to.unwrap_or(Micros::MAX)).contains(&at)
    })
}
