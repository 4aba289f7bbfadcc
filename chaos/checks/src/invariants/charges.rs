//! When requests may have been charged, and what they cost in total.

use crate::oracle::{Outcome, Request};
use quorate_quota::amount::{Micros, Tokens};

/// An undecided request may still be charged this long after its caller stopped waiting.
const LATE_CHARGE: Micros = Micros::seconds(1);

/// The latest time at which the request may have been charged, or `None` if it certainly was not.
pub(super) fn charged_by(request: &Request) -> Option<Micros> {
    match request.outcome {
        Outcome::Allowed => Some(request.answered),
        Outcome::Unknown | Outcome::Unavailable => Some(request.answered + LATE_CHARGE),
        Outcome::Denied => None,
    }
}

/// Prefix sums of request costs, sorted by time sent.
pub(super) struct RunningTotal(Vec<(Micros, Tokens)>);

impl RunningTotal {
    pub(super) fn of<'a>(requests: impl Iterator<Item = &'a Request>) -> Self {
        let mut sums: Vec<(Micros, Tokens)> = requests.map(|r| (r.sent, r.cost)).collect();
        sums.sort_unstable();
        let mut sum = Tokens::ZERO;
        for (_, cost) in &mut sums {
            sum += *cost;
            *cost = sum;
        }
        Self(sums)
    }

    /// The total for requests sent in `from..=to`.
    pub(super) fn between(&self, from: Micros, to: Micros) -> Tokens {
        let before = |n: usize| n.checked_sub(1).map_or(Tokens::ZERO, |last| self.0[last].1);
        before(self.0.partition_point(|(at, _)| *at <= to))
            - before(self.0.partition_point(|(at, _)| *at < from))
    }
}
