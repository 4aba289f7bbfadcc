//! Holds the answers of a replay against the reference limiter and the bound.

use super::answer::{Answer, Moment};
use crate::checks::meter::slack;
use anyhow::bail;
use quorate_checks::judge::history::Sender;
use quorate_checks::marks;
use quorate_checks::reference::Reference;
use quorate_quota::amount::{DRIFT_PPM, Micros, Rate, Scale, Tokens};
use quorate_quota::limit::{Concurrent, Limit, TokenBucket};
use quorate_quota::policy::{Charging, Fraction, Policy, Sharing};
use std::collections::BTreeMap;

/// How long callers hold a permit: well within its lifetime.
pub fn hold_time(permits: Concurrent) -> Micros {
    permits.ttl.percent(25).min(Micros::seconds(5))
}

/// The usage of every tenant under one limit. A quota is a bucket for each window, with no rate.
#[derive(Clone, Debug)]
struct Usage {
    rate: Rate,
    size: Tokens,
    /// Sliding quotas and permits give each charge back after this time.
    returns_after: Option<Micros>,
    buckets: BTreeMap<(usize, Option<Micros>), Reference>,
}

impl Usage {
    fn left(&mut self, tenant: usize, when: Moment) -> Tokens {
        self.bucket(tenant, when).left()
    }

    fn charge(&mut self, tenant: usize, when: Moment, cost: Tokens) {
        let until = self.returns_after.map(|after| when.at + after);
        self.bucket(tenant, when).charge(cost, until);
    }

    fn bucket(&mut self, tenant: usize, when: Moment) -> &mut Reference {
        let bucket = self.buckets.entry((tenant, when.window));
        bucket.or_insert_with(|| Reference::new(self.size, self.rate)).advance(when.at)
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
    charging: Charging,
    marks: Option<(Sharing, TokenBucket)>,
    /// By tenant, `leave` and user: what they had lately taken at their last admission, and when that was.
    taken: BTreeMap<(usize, Fraction, usize), (Tokens, Micros)>,
}

impl Ideal {
    /// For the three regions of a replay.
    pub fn new(policy: &Policy) -> anyhow::Result<Self> {
        Self::among(policy, 3)
    }

    /// The default overshoot grows with the number of `regions`.
    pub fn among(policy: &Policy, regions: usize) -> anyhow::Result<Self> {
        let (rate, size, returns_after) = match policy.limit {
            Limit::TokenBucket(bucket) => (bucket.rate(), bucket.burst(), None),
            Limit::Quota(quota) if policy.period().is_some() => (Rate::ZERO, quota.tokens(), None),
            Limit::Quota(quota) => (Rate::ZERO, quota.tokens(), Some(Micros::seconds(quota.per.seconds()))),
            Limit::Concurrent(permits) => (Rate::ZERO, permits.tokens(), Some(hold_time(permits))),
            Limit::Unlimited | Limit::Exempt => bail!("a replay needs a limit"),
        };
        let floors = policy.mode.overdraft_min(Scale::Micro).mul_div(regions.try_into()?, 1);
        let overshoot = policy.mode.overshoot().of_tokens(size) + floors;
        let usage = Usage { rate, size, returns_after, buckets: BTreeMap::new() };
        Ok(Self {
            ideal: usage.clone(),
            real: usage.clone(),
            bound: Usage { size: size + overshoot, ..usage },
            charging: policy.charge,
            marks: match policy.limit {
                Limit::TokenBucket(limit) => policy.floors().map(|sharing| (sharing.clone(), limit)),
                _ => None,
            },
            taken: BTreeMap::new(),
        })
    }

    /// Lets the ideal limiter refill as slowly as the stores, which allow for drift.
    pub fn discounted(mut self) -> Self {
        self.ideal.rate = self.ideal.rate.discount(DRIFT_PPM);
        self
    }

    /// Whether the ideal limiter admits this request. Takes requests in the order of sending.
    pub fn decide(&mut self, tenant: usize, sent: Moment, cost: Tokens) -> bool {
        let left = self.ideal.left(tenant, sent);
        let fits = left >= cost;
        if fits || self.charging == Charging::Always {
            // A debt is at most the limit's size.
            self.ideal.charge(tenant, sent, cost.min(left + self.ideal.size));
        }
        fits
    }

    /// The same for a request that must leave its `sender`'s mark.
    pub fn decide_for(&mut self, sender: Sender, tenant: usize, sent: Moment, cost: Tokens) -> bool {
        let Some((sharing, limit)) = &self.marks else { return self.decide(tenant, sent, cost) };
        let rule = sender.class.checked_sub(1).and_then(|place| sharing.yields.get(place));
        let leave = rule.map_or(Fraction::NONE, |rule| rule.leave);
        let who = (tenant, leave, sender.user);
        let lately =
            self.taken.get(&who).map_or(0.0, |(taken, at)| marks::lately(*limit, *taken, sent.at - *at));
        let kept = marks::tokens(marks::part(sharing, leave, lately), limit.burst(), cost);
        let fits = cost + kept <= self.ideal.left(tenant, sent);
        if fits || self.charging == Charging::Always {
            self.taken.insert(who, (Tokens((lately * limit.burst().0 as f64) as i64) + cost, sent.at));
            self.decide(tenant, sent, cost);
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
    use crate::policies::base::base_policy;
    use quorate_quota::limit::{Algorithm, Period, Quota, Unit};
    use quorate_quota::policy::{KeyMatch, Mode, ValueMatch, Yield};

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
        Answer {
            tenant: 0,
            cost: Tokens::whole(cost),
            admitted,
            is_held_back: false,
            sent: moment,
            answered: moment,
        }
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
    fn a_request_leaves_the_mark_of_its_class_and_of_its_recent_use() {
        let when = KeyMatch { key: "class".into(), value: ValueMatch::Any };
        let yields =
            Sharing { yields: vec![Yield { when, leave: Fraction::percent(50) }], ..Sharing::default() };
        let fair = Sharing { fair_by: Some("user".into()), ..Sharing::default() };
        for (sharing, first) in [(yields, Sender { class: 1, user: 0 }), (fair, Sender { class: 0, user: 1 })]
        {
            let policy = Policy { sharing: Some(sharing.into()), ..base_policy("p", BUCKET, Mode::Strict) };
            let mut ideal = Ideal::new(&policy).expect("a limit");
            let admitted = [(first, 4), (first, 3), (Sender::default(), 6)].map(|(sender, cost)| {
                let Answer { sent, cost, .. } = answer(0, cost, true);
                ideal.decide_for(sender, 0, sent, cost)
            });
            assert_eq!(admitted, [true, false, true], "{first:?}");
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
    fn sliding_quotas_and_permits_give_each_charge_back_in_its_turn() {
        let log = Quota { quota: 3, per: Period::Length { seconds: 5 }, algorithm: Algorithm::SlidingLog };
        for limit in
            [Limit::Quota(log), Limit::Concurrent(Concurrent { permits: 3, ttl: Micros::seconds(60) })]
        {
            let answers =
                [(0, 2), (3, 1), (4, 1), (5, 2), (7, 1), (8, 1)].map(|(at, cost)| answer(at, cost, true));
            let mut ideal = ideal(limit, Mode::Split);
            assert_eq!(
                answers.map(|answer| ideal.compare(&answer).is_ideal),
                [true, true, false, true, false, true]
            );
            assert_eq!(ideal.excess(&answers), Tokens::whole(2));
        }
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
