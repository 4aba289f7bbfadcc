//! One ideal limiter for all regions, and the bound, both judged from the callers' answers alone.

use super::answer::{Answer, Moment};
use crate::sim::checks::meter::{Meter, slack};
use anyhow::bail;
use quorate::quota::amount::{DRIFT_PPM, MICROS_PER_SECOND, Micros, Rate, Tokens};
use quorate::quota::limit::Limit;
use quorate::quota::policy::{Mode, Policy};
use std::collections::BTreeMap;

/// The usage of every tenant under one limit. A quota is a bucket for each window, with no rate.
#[derive(Clone, Debug)]
struct Usage {
    rate: Rate,
    size: Tokens,
    used: BTreeMap<(usize, Option<Micros>), Meter>,
}

impl Usage {
    fn left(&mut self, tenant: usize, when: Moment) -> Tokens {
        let meter = self.used.entry((tenant, when.window)).or_default();
        meter.drain(self.rate, when.at);
        self.size - meter.level()
    }

    /// Call [`Self::left`] first, which brings the bucket up to date.
    fn charge(&mut self, tenant: usize, when: Moment, cost: Tokens) {
        let meter = self.used.entry((tenant, when.window)).or_default();
        meter.level += i128::from(cost.0) * i128::from(MICROS_PER_SECOND);
    }
}

/// How one request compares with the ideal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Comparison {
    /// An ideal limiter that decided all requests would have admitted this one.
    pub is_ideal: bool,
    /// It was denied, although it fitted beside what the cluster had admitted.
    pub is_wrongly_denied: bool,
}

/// Follows the answers of all passes.
#[derive(Debug)]
pub struct Ideal {
    ideal: Usage,
    real: Usage,
    /// Includes the overshoot.
    bound: Usage,
}

impl Ideal {
    pub fn new(policy: &Policy) -> anyhow::Result<Self> {
        let (rate, size) = match &policy.limit {
            Limit::TokenBucket(bucket) => (bucket.rate(), bucket.burst()),
            Limit::Quota(quota) => (Rate::ZERO, quota.tokens()),
            _ => bail!("a replay needs a token bucket or a quota"),
        };
        let overshoot = match policy.mode {
            Mode::Approximate { max_overshoot } => max_overshoot.of_tokens(size),
            Mode::Strict | Mode::Split => Tokens::ZERO,
        };
        let usage = Usage { rate, size, used: BTreeMap::new() };
        Ok(Self {
            ideal: usage.clone(),
            real: usage.clone(),
            bound: Usage { size: size + overshoot, ..usage },
        })
    }

    /// Lets the ideal limiter refill as slowly as the stores, which allow for drift.
    pub fn discounted(mut self) -> Self {
        self.ideal.rate = self.ideal.rate.discount(DRIFT_PPM);
        self
    }

    /// Whether the ideal limiter admits this request. Takes requests in the order of sending.
    pub fn decide(&mut self, tenant: usize, sent: Moment, cost: Tokens) -> bool {
        let fits = self.ideal.left(tenant, sent) >= cost;
        if fits {
            self.ideal.charge(tenant, sent, cost);
        }
        fits
    }

    /// Takes answers in the order in which their requests were sent.
    pub fn compare(&mut self, answer: &Answer) -> Comparison {
        let &Answer { tenant, cost, sent, admitted, .. } = answer;
        let is_ideal = self.decide(tenant, sent, cost);
        let fits = self.real.left(tenant, sent) >= cost;
        if admitted {
            self.real.charge(tenant, sent, cost);
        }
        Comparison { is_ideal, is_wrongly_denied: fits && !admitted }
    }

    /// The tokens that these answers admitted above the bound.
    ///
    /// Tokens are spent at the instant of the answer. If a window ended during the wait, they count towards
    /// the earlier window as far as they fit.
    pub fn excess(&mut self, answers: &[Answer]) -> Tokens {
        let mut admitted: Vec<&Answer> = answers.iter().filter(|answer| answer.admitted).collect();
        admitted.sort_by_key(|answer| (answer.answered.window, answer.answered.at));
        let mut excess = Tokens::ZERO;
        for &Answer { tenant, mut cost, sent, answered, .. } in admitted {
            for when in [Moment { window: sent.window, ..answered }, answered] {
                let fitting = self.bound.left(tenant, when).or_zero().min(cost);
                self.bound.charge(tenant, when, fitting);
                cost -= fitting;
            }
            if cost > slack(self.bound.rate) {
                excess += cost;
            }
        }
        excess
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::policies::base::base_policy;
    use quorate::quota::limit::{Algorithm, Period, Quota, TokenBucket, Unit};
    use quorate::quota::policy::Fraction;

    const BUCKET: Limit = Limit::TokenBucket(TokenBucket { amount: 1, per: Unit::Second, burst: 10 });
    const QUOTA: Limit = Limit::Quota(Quota {
        quota: 10,
        per: Period::Length { seconds: 1 },
        algorithm: Algorithm::FixedWindow,
    });

    fn ideal(limit: Limit, mode: Mode) -> Ideal {
        Ideal::new(&base_policy("p", limit, mode)).expect("a limit")
    }

    fn answer(second: i64, cost: i64, admitted: bool) -> Answer {
        let moment = Moment { at: Micros::seconds(second), window: None };
        Answer { tenant: 0, cost: Tokens::whole(cost), admitted, sent: moment, answered: moment }
    }

    #[test]
    fn a_denial_is_wrong_if_the_request_fitted_beside_those_admitted() {
        let mut ideal = ideal(BUCKET, Mode::Strict);
        for (answer, is_ideal, is_wrongly_denied) in [
            (answer(0, 8, false), true, true),
            (answer(0, 8, true), false, false),
            (answer(0, 3, false), false, false),
            (answer(1, 3, false), true, true),
        ] {
            assert_eq!(ideal.compare(&answer), Comparison { is_ideal, is_wrongly_denied }, "{answer:?}");
        }
    }

    #[test]
    fn tokens_above_the_burst_the_overshoot_and_the_rate_are_counted() {
        let other = Answer { tenant: 1, ..answer(0, 10, true) };
        let answers = [answer(0, 10, true), other, answer(1, 9, false), answer(2, 5, true)];
        assert_eq!(ideal(BUCKET, Mode::Strict).excess(&answers), Tokens::whole(3));
        let approximate = Mode::Approximate { max_overshoot: Fraction::percent(20) };
        assert_eq!(ideal(BUCKET, approximate).excess(&answers), Tokens::whole(1));
    }

    #[test]
    fn a_request_counts_towards_a_window_in_which_it_waited() {
        let moment = |second| Moment { at: Micros::seconds(second), window: Some(Micros::seconds(second)) };
        let between =
            |from, to, cost| Answer { sent: moment(from), answered: moment(to), ..answer(0, cost, true) };
        let answers = [between(0, 0, 6), between(0, 1, 4), between(1, 1, 10), between(2, 2, 12)];
        assert_eq!(ideal(QUOTA, Mode::Strict).excess(&answers), Tokens::whole(2));
    }
}
