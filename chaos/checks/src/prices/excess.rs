//! How much one bucket has served above its limit.
//!
//! A request is decided at some moment between its sending and its answer. That doubt counts in favour of the
//! cluster, so one that keeps the limit has no excess.

use crate::figures::{decimal, percent, whole};
use crate::oracle::Renewal;
use crate::reference::Reference;
use crate::windows::{Admitted, Bound, Step};
use quorate_quota::amount::{Micros, Tokens};
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt;

/// An answer this close to the end of a fixed window may belong to either window.
const BOUNDARY: Micros = Micros::seconds(1);

/// An admitted request.
#[derive(Clone, Copy, Debug)]
pub struct Served {
    /// With the cost that was left after its refund.
    pub request: Admitted,
    /// When it released its permits.
    pub released: Option<Micros>,
    /// What it got back of its estimate, and by when.
    pub refund: (Tokens, Micros),
}

impl From<Admitted> for Served {
    fn from(request: Admitted) -> Self {
        Self { request, released: None, refund: Default::default() }
    }
}

/// A limit as it is written, without an overshoot.
#[derive(Clone, Debug, Default)]
pub struct Allowance {
    /// Its size and rate over time.
    pub steps: Vec<Step>,
    /// How it comes back without a rate. Permits slide, by their `ttl`.
    pub renewal: Option<Renewal>,
    /// What pays once it is used up.
    pub credit: Tokens,
}

/// Field names are keys of `--json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Excess {
    /// The bucket, in words.
    pub who: String,
    pub served: i64,
    pub allowed: i64,
    /// For a rate, the length of the worst span, to which both amounts refer.
    pub within: Option<Micros>,
}

impl Allowance {
    /// `None` if all that was `served` fits.
    #[must_use]
    pub fn excess(&self, who: &str, mut served: Vec<Served>) -> Option<Excess> {
        served.retain(|own| own.request.cost.is_positive());
        served.sort_by_key(|own| own.request.answered);
        let requests = Vec::from_iter(served.iter().map(|own| own.request));
        let all = requests.iter().map(|request| request.cost).sum();
        let (sum, above, within) = match self.renewal {
            _ if self.steps.iter().any(|step| step.rate.is_positive()) => {
                let worst = Bound::new(self.steps.clone()).worst(&requests)?;
                let above = worst.excess() - refunds_across(&served, worst.opens);
                (worst.admitted(&requests), above, Some(worst.length()))
            }
            Some(Renewal::Sliding { length }) => (all, self.above_sliding(&served, length), None),
            Some(Renewal::Fixed { first, length }) => {
                (all, self.above_windows(&requests, |at| (at - first).0.div_euclid(length.0).max(-1)), None)
            }
            None => (all, self.above_windows(&requests, |_| 0), None),
        };
        let [served, above] = [sum, above - self.credit].map(|tokens| tokens.ceil_to_whole().floor());
        (above > 0).then(|| Excess { who: who.to_owned(), served, allowed: served - above, within })
    }

    /// Each request fills the earliest windows that it may belong to. `window` numbers them.
    fn above_windows(&self, requests: &[Admitted], window: impl Fn(Micros) -> i64) -> Tokens {
        let mut used = BTreeMap::<i64, Tokens>::new();
        let above = |request: &Admitted| {
            let windows = window(request.sent - BOUNDARY)..=window(request.answered + BOUNDARY);
            windows.fold(request.cost, |rest, window| {
                let used = used.entry(window).or_default();
                let fitting = rest.min(self.size_by(request.answered) - *used).or_zero();
                *used += fitting;
                rest - fitting
            })
        };
        requests.iter().map(above).sum()
    }

    /// A request surely counts from its answer until `length` after its sending, or until its release.
    fn above_sliding(&self, served: &[Served], length: Micros) -> Tokens {
        let mut counter = Reference::default();
        let above = |own: &Served| {
            let Admitted { sent, answered, cost } = own.request;
            counter.advance(answered).size = self.size_by(answered);
            if cost > counter.left() {
                counter.size += refunds_across(served, answered - length);
            }
            let fitting = cost.min(counter.left()).or_zero();
            counter.charge(fitting, Some((sent + length).min(own.released.unwrap_or(Micros::MAX))));
            cost - fitting
        };
        served.iter().map(above).sum()
    }

    /// A quota that is lowered still has its larger size in the running window.
    fn size_by(&self, at: Micros) -> Tokens {
        self.steps.iter().filter(|step| step.from <= at).map(|step| step.cap).max().unwrap_or(Tokens::MAX)
    }
}

/// What requests from before this time got back after it. A span that `opens` then can spend that too.
fn refunds_across(served: &[Served], opens: Micros) -> Tokens {
    served
        .iter()
        .filter(|own| own.request.sent < opens && opens <= own.refund.1)
        .map(|own| own.refund.0)
        .sum()
}

impl Excess {
    #[must_use]
    pub fn above(&self) -> i64 {
        self.served - self.allowed
    }

    /// Infinite if nothing was allowed.
    #[must_use]
    pub fn ratio(&self) -> f64 {
        self.above() as f64 / self.allowed as f64
    }
}

impl fmt::Display for Excess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let within = self.within.map(|time| format!(" in {} s", decimal(time.0, 1))).unwrap_or_default();
        let (served, allowed) = (whole(self.served), whole(self.allowed));
        write!(f, "{} got {served}{within} where the limit allows {allowed}", self.who)?;
        if self.allowed > 0 { write!(f, ": {} more", percent(self.ratio())) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_quota::amount::Rate;

    fn limit(rate: i64, size: i64, renewal: Option<Renewal>) -> Allowance {
        let step = Step { from: Micros::ZERO, rate: Rate::per_second(rate), cap: Tokens::whole(size) };
        Allowance { steps: vec![step], renewal, credit: Tokens::ZERO }
    }

    /// Each has a second and a cost.
    fn served(requests: &[(i64, i64)]) -> Vec<Served> {
        let request = |&(second, cost): &(i64, i64)| {
            let at = Micros::seconds(second);
            Admitted { sent: at, answered: at, cost: Tokens::whole(cost) }.into()
        };
        requests.iter().map(request).collect()
    }

    fn above(limit: &Allowance, served: Vec<Served>) -> i64 {
        limit.excess("a", served).map_or(0, |excess| excess.above())
    }

    #[test]
    fn a_quota_is_exceeded_by_what_neither_it_nor_its_credit_covers() {
        let (quota, requests) = (limit(0, 600, None), served(&[(0, 500), (9, 404)]));
        let excess = quota.excess("acme", requests.clone()).unwrap();
        assert_eq!(excess.to_string(), "acme got 904 where the limit allows 600: 50.7% more");
        let with = |credit| Allowance { credit: Tokens::whole(credit), ..quota.clone() };
        assert_eq!([303, 304].map(|credit| above(&with(credit), requests.clone())), [1, 0]);
        let nothing = limit(0, 0, None).excess("acme", requests).unwrap();
        assert_eq!(nothing.to_string(), "acme got 904 where the limit allows 0");
    }

    #[test]
    fn each_fixed_window_counts_alone_and_a_request_at_its_end_may_belong_to_either() {
        let (first, length) = (Micros::seconds(10), Micros::seconds(20));
        let quota = limit(0, 5, Some(Renewal::Fixed { first, length }));
        assert_eq!(above(&quota, served(&[(2, 7), (15, 1), (35, 8)])), 5);
        assert_eq!(above(&quota, served(&[(2, 1), (10, 7), (15, 2)])), 0);
        assert_eq!(above(&quota, served(&[(2, 1), (10, 7), (15, 3)])), 1);
    }

    #[test]
    fn a_rate_is_exceeded_in_its_worst_span_apart_from_earlier_requests_refunds() {
        let (rate, mut requests) = (limit(10, 20, None), served(&[(0, 1), (30, 20), (31, 15)]));
        let excess = rate.excess("acme", requests.clone()).unwrap();
        assert_eq!(excess.to_string(), "acme got 35 in 1 s where the limit allows 30: 16.7% more");
        for (second, left) in [(29, 5), (31, 1)] {
            requests[0].refund = (Tokens::whole(4), Micros::seconds(second));
            assert_eq!(above(&rate, requests.clone()), left);
        }
    }

    #[test]
    fn a_sliding_limit_and_permits_count_what_is_still_held() {
        let sliding = limit(0, 5, Some(Renewal::Sliding { length: Micros::seconds(10) }));
        let mut requests = served(&[(0, 4), (9, 3), (10, 4)]);
        assert_eq!(above(&sliding, requests.clone()), 2);
        requests[0].released = Some(Micros::seconds(8));
        assert_eq!(above(&sliding, requests[..2].to_vec()), 0);
    }
}
