//! Finds the [prices](crate::prices) of a history.

use super::bound::admitted_if;
use crate::audit::Audit;
use crate::oracle::{History, LimitVersion, Outcome, Renewal, Request, WatchedLimit};
use crate::prices::{Allowance, Excess, Price, Prices, is_in_fault};
use crate::reference::Reference;
use crate::windows::Step;
use quorate_quota::amount::{Rate, Tokens};
use quorate_quota::verdict::Reason;
use std::collections::BTreeMap;

/// Those of the plain checks and of the application together.
#[must_use]
pub fn of(history: &History) -> Prices {
    let mut prices = history.ledger.as_ref().map(|ledger| Audit::of(ledger).prices).unwrap_or_default();
    for (limit, price) in by_limit(history) {
        prices.of(history.limits[limit].policy()).absorb(&price);
    }
    prices
}

/// The index and the price of each limit that plain checks have asked for.
#[must_use]
pub fn by_limit(history: &History) -> Vec<(usize, Price)> {
    // Whether another policy's `over_limit` is true is for `true-reasons` to say.
    let is_over_another = |number: usize, request: &Request| {
        let own = history.limits.get(request.limit).map(WatchedLimit::policy);
        let denying = || history.objections_to(number).iter().filter(|said| !said.allowed);
        denying().any(|said| said.reason == Reason::OverLimit)
            && denying().all(|said| Some(&*said.policy) != own)
    };
    // A request that yields is held back by its policy's own terms.
    let yields =
        |number: usize| history.objections_to(number).iter().any(|said| said.reason == Reason::Yielded);
    let requests = history.requests.iter().enumerate();
    let requests = requests.filter(|(at, request)| !is_over_another(*at, request) && !yields(*at));
    let mut requests = Vec::from_iter(requests.map(|(_, request)| request));
    requests.sort_by_key(|request| (request.limit, request.sent));
    let of_limit = |requests: &[&Request]| {
        let limit = requests.first()?.limit;
        let mut price = denials(history, history.limits.get(limit)?, requests)?;
        excess(history, limit).into_iter().for_each(|excess| price.add_excess(excess));
        Some((limit, price))
    };
    requests.chunk_by(|a, b| a.limit == b.limit).filter_map(of_limit).collect()
}

/// As many requests are within the limit as one ideal limiter admits. Above the limit the cluster may admit
/// others in their place, so a denial counts only if it fits beside all that was admitted or has counted.
fn denials(history: &History, watched: &WatchedLimit, requests: &[&Request]) -> Option<Price> {
    let is_hit = |request: &Request| is_in_fault(&history.faults, request.region, request.sent);
    let (mut ideal, mut actual) = (Counter::default(), Counter::default());
    let (mut price, mut denied, mut admitted) = (None::<Price>, Vec::<&Request>::new(), 0);
    for request in requests {
        let Some(version) = watched.version_at(request.sent).filter(|version| !version.is_unlimited()) else {
            continue;
        };
        let (price, is_admitted) = (price.get_or_insert_default(), request.outcome == Outcome::Allowed);
        match ideal.take(version, version.rate, request, false) {
            true => price.count_within(is_hit(request)),
            false => price.is_reached = true,
        }
        let fits = actual.take(version, history.params.rate_min(version.rate), request, is_admitted);
        denied.extend((fits && !is_admitted).then_some(*request));
        admitted += usize::from(is_admitted);
    }
    let mut price = price?;
    // A bucket's tokens that a later request has got were not lost to the tenant.
    let has_rate = watched.editions.iter().any(|version| version.rate.is_positive());
    let most = price.denied.whole.saturating_sub(if has_rate { admitted } else { 0 });
    for request in denied.into_iter().rev().take(most) {
        price.count_denied(request.outcome, is_hit(request));
    }
    // The ideal limiter may have admitted its share of the requests elsewhere.
    price.denied_in_fault.whole = price.denied_in_fault.whole.max(price.denied_in_fault.part);
    Some(price)
}

fn excess(history: &History, limit: usize) -> Option<Excess> {
    let watched = &history.limits[limit];
    let step = |version: &LimitVersion| {
        let left = version.burst - if version.renewal.is_none() { version.spent } else { Tokens::ZERO };
        Step { from: version.from, rate: version.rate, cap: left.min(version.plan_left.unwrap_or(left)) }
    };
    let allowance = Allowance {
        steps: watched.editions.iter().map(step).collect(),
        renewal: watched.editions.first()?.renewal,
        credit: watched.editions.iter().map(|version| version.credit.0).max()?,
    };
    let values = watched.name.split_once(' ').map_or(&*watched.name, |(_, values)| values);
    let served = admitted_if(history, limit, |_, _| true).into_iter().map(Into::into);
    allowance.excess(&format!("`{values}`"), served.collect())
}

/// By policy and reason, how many requests were denied. Answers over gRPC name neither.
#[must_use]
pub fn causes(history: &History) -> BTreeMap<(&str, Reason), usize> {
    let mut causes = BTreeMap::new();
    for said in history.objections.values().flatten().filter(|said| !said.allowed) {
        *causes.entry((said.policy.as_str(), said.reason)).or_default() += 1;
    }
    causes
}

/// One counter, the other quotas of its plan, and the credit behind them.
#[derive(Default)]
struct Counter {
    own: Reference,
    plan_spent: Tokens,
    credit_spent: Tokens,
    has_begun: bool,
}

impl Counter {
    /// Whether a request fits the limit then in force. It is charged if it does, or if it `is_forced`.
    fn take(&mut self, version: &LimitVersion, rate: Rate, request: &Request, is_forced: bool) -> bool {
        let &Request { sent, cost, .. } = request;
        (self.own.size, self.own.rate) = (version.burst, rate);
        let until = version.renewal.map(|renewal| match renewal {
            Renewal::Sliding { length } => sent + length,
            Renewal::Fixed { first, length } => {
                first + length.mul_div((sent - first).0.div_euclid(length.0) + 1, 1)
            }
        });
        if !std::mem::replace(&mut self.has_begun, true) {
            self.own.charge(version.spent, until);
        }
        let left = self.own.advance(sent).left();
        let left = version.plan_left.map_or(left, |others| left.min(others - self.plan_spent));
        let lacking = (cost - left.or_zero()).or_zero();
        let by_credit = lacking.min(version.credit.0 - self.credit_spent).or_zero();
        let fits = by_credit == lacking;
        if fits || is_forced {
            self.own.charge(cost - by_credit, until);
            self.plan_spent += cost - by_credit;
            self.credit_spent += by_credit;
        }
        fits
    }
}

#[cfg(test)]
mod tests {
    use super::super::synthetic::*;
    use super::*;
    use crate::oracle::Mode;
    use Outcome::{Allowed, Denied, Unavailable, Unknown};

    fn price(history: &History) -> Price {
        of(history).0.into_values().next().unwrap()
    }

    /// Thirty requests a second for 20 s under this limit, of which `admits` gets the numbers.
    fn flooded(rate: i64, size: i64, admits: impl Fn(i64) -> bool) -> Price {
        let mut history = history_of(1, vec![version(0, Mode::Approximate, rate, size)]);
        for n in 0..600 {
            history.add_request(
                0,
                ms(n * 100 / 3),
                ms(n * 100 / 3),
                if admits(n) { Allowed } else { Denied },
            );
        }
        price(&history)
    }

    #[test]
    fn a_request_that_fits_counts_as_denied_also_without_a_decision_or_an_answer() {
        let mut history = history_of(1, vec![version(0, Mode::Strict, 1, 2)]);
        history.fault(0, ms(8_000), ms(9_500), "a fault").disables = true;
        for (at, outcome) in
            [(0, Allowed), (1, Allowed), (2, Denied), (9_000, Unavailable), (9_001, Unknown), (9_002, Denied)]
        {
            history.add_request(0, ms(at), ms(at), outcome);
        }
        assert_eq!(
            price(&history).to_string(),
            "served nothing above its limit, and denied 2 of 4 requests within its limit \
             (50%, and 100% of those that a fault hit)"
        );
        assert_eq!(price(&history).unanswered, 1);
    }

    #[test]
    fn a_tenant_above_its_rate_is_wrongly_denied_only_what_it_lacks_of_the_rate() {
        let other_requests = flooded(10, 5, |n| n % 3 == 2 || (12..18).contains(&n));
        assert_eq!((other_requests.denied.part, other_requests.denied.whole), (0, 204));
        let half = flooded(10, 5, |n| n % 6 == 0);
        assert_eq!((half.denied.part, half.oversold), (100, 0), "98% of the rate and the burst, less 100");
        let twice = flooded(10, 5, |n| n % 3 > 0);
        assert_eq!((twice.denied.part, twice.oversold), (0, 196));
    }

    #[test]
    fn a_quota_has_both_prices_if_it_is_served_late_and_too_much() {
        assert_eq!(
            flooded(0, 100, |n| (30..180).contains(&n)).to_string(),
            "served 50 above its limit (`tenant=42` got 150 where the limit allows 100: 50% more), \
             and denied 30 of 100 requests within its limit (30%)"
        );
    }

    #[test]
    fn a_request_that_yields_is_neither_within_the_limit_nor_demand() {
        for (reason, count) in [(Reason::NoLease, 2), (Reason::Yielded, 1)] {
            let mut history = history_of(1, vec![version(0, Mode::Strict, 1, 2)]);
            [Allowed, Denied].into_iter().for_each(|outcome| history.add_request(0, ms(0), ms(0), outcome));
            history.limits[0].name = "p k=x".into();
            history.object(1, reason);
            assert_eq!((price(&history).denied.whole, history.demand(0).count()), (count, count));
        }
    }

    #[test]
    fn credit_pays_once_another_quota_of_the_plan_is_used_up() {
        for (plan_left, within) in [(None, 7), (Some(9), 7), (Some(1), 3)] {
            let (plan_left, credit) = (plan_left.map(Tokens::whole), (Tokens::whole(2), Tokens::ZERO));
            let version = LimitVersion { plan_left, credit, ..version(0, Mode::Strict, 0, 5) };
            let mut history = history_of(1, vec![version]);
            (0..9).for_each(|at| history.add_request(0, ms(at), ms(at), Unknown));
            assert_eq!(price(&history).denied.whole, within, "{plan_left:?}");
        }
    }

    #[test]
    fn a_quota_comes_back_by_its_kind() {
        let (first, length) = (ms(1_000), ms(4_000));
        for (renewal, within) in
            [(None, 1), (Some(Renewal::Sliding { length }), 2), (Some(Renewal::Fixed { first, length }), 3)]
        {
            let mut history = history_of(1, vec![LimitVersion { renewal, ..version(0, Mode::Strict, 0, 1) }]);
            (0..7).for_each(|second| history.add_request(0, ms(second * 1_000), ms(second * 1_000), Denied));
            assert_eq!(price(&history).denied.whole, within, "{renewal:?}");
        }
    }
}
