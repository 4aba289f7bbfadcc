//! One ideal limiter for all regions, and the bound, both judged from the callers' answers alone.

use super::answer::{Answer, Moment};
use crate::sim::checks::meter::{Meter, slack};
use anyhow::bail;
use quorate::quota::amount::{MICROS_PER_SECOND, Micros, Rate, Tokens};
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

    /// Takes answers in the order in which their requests were sent.
    pub fn compare(&mut self, answer: &Answer) -> Comparison {
        let &Answer { tenant, cost, sent, admitted, .. } = answer;
        let is_ideal = self.ideal.left(tenant, sent) >= cost;
        if is_ideal {
            self.ideal.charge(tenant, sent, cost);
        }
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
