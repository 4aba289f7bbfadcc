//! Counts the requests within the limit that a cluster did not admit. A request is within the limit if one
//! ideal limiter admits it.

use crate::figures::count;
use crate::oracle::{History, LimitVersion, Outcome, Renewal, Request, WatchedLimit};
use crate::reference::Reference;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::verdict::Reason;
use std::collections::BTreeMap;
use std::fmt;

/// The requests of one limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lawful {
    /// The requests within the limit.
    pub lawful: usize,
    /// Those of them that were denied, undecided or unanswered.
    pub denied: usize,
    /// Those of them that got no answer.
    pub unanswered: usize,
    /// Those of them that were sent before the first fault.
    pub denied_before_faults: usize,
    /// Above its limit, a cluster may admit other requests than the ideal limiter does.
    pub admitted_instead: usize,
}

/// The name and the counts of each limit that was asked for. The newcomers of a policy share one entry.
#[must_use]
pub fn of(history: &History) -> Vec<(String, Lawful)> {
    let mut entries = Vec::<(String, Lawful)>::new();
    for (limit, counts) in by_limit(history) {
        let (watched, is_newcomer) = (&history.limits[limit], history.newcomers.contains(&limit));
        let name =
            if is_newcomer { format!("{} (newcomers)", watched.policy()) } else { watched.name.clone() };
        match entries.iter_mut().find(|(known, _)| is_newcomer && *known == name) {
            Some((_, sum)) => *sum += counts,
            None => entries.push((name, counts)),
        }
    }
    entries
}

/// The index and the counts of each limit that was asked for.
#[must_use]
pub fn by_limit(history: &History) -> Vec<(usize, Lawful)> {
    let first_fault = history.faults.iter().map(|fault| fault.from).min().unwrap_or(Micros::MAX);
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
        let watched = history.limits.get(limit)?;
        let (mut ideal, mut counts) = (Ideal::default(), None);
        for request in requests {
            let Some(version) = watched.version_at(request.sent).filter(|version| !version.is_unlimited())
            else {
                continue;
            };
            let (is_lawful, is_admitted) =
                (ideal.admits(version, request), request.outcome == Outcome::Allowed);
            let counts: &mut Lawful = counts.get_or_insert_default();
            counts.lawful += usize::from(is_lawful);
            counts.denied += usize::from(is_lawful && !is_admitted);
            counts.unanswered += usize::from(is_lawful && request.outcome == Outcome::Unknown);
            counts.denied_before_faults +=
                usize::from(is_lawful && !is_admitted && request.sent < first_fault);
            counts.admitted_instead += usize::from(is_admitted && !is_lawful);
        }
        Some((limit, counts?))
    };
    requests.chunk_by(|a, b| a.limit == b.limit).filter_map(of_limit).collect()
}

impl std::ops::AddAssign for Lawful {
    fn add_assign(&mut self, other: Self) {
        self.lawful += other.lawful;
        self.denied += other.denied;
        self.unanswered += other.unanswered;
        self.denied_before_faults += other.denied_before_faults;
        self.admitted_instead += other.admitted_instead;
    }
}

impl fmt::Display for Lawful {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} within the limit denied", self.denied, count(self.lawful, "request"))?;
        if self.denied > 0 {
            let percent = 100.0 * self.denied as f64 / self.lawful as f64;
            write!(f, " ({percent:.1}%), {} before any fault", self.denied_before_faults)?;
        }
        match self.admitted_instead {
            0 => Ok(()),
            others => write!(f, "; {} admitted", count(others, "other")),
        }
    }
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
struct Ideal {
    counter: Reference,
    plan_spent: Tokens,
    credit_spent: Tokens,
    has_begun: bool,
}

impl Ideal {
    /// Whether it admits a request, under the limit then in force.
    fn admits(&mut self, version: &LimitVersion, &Request { sent, cost, .. }: &Request) -> bool {
        (self.counter.size, self.counter.rate) = (version.burst, version.rate);
        let until = version.renewal.map(|renewal| match renewal {
            Renewal::Sliding { length } => sent + length,
            Renewal::Fixed { first, length } => {
                first + length.mul_div((sent - first).0.div_euclid(length.0) + 1, 1)
            }
        });
        if !std::mem::replace(&mut self.has_begun, true) {
            self.counter.charge(version.spent, until);
        }
        let left = self.counter.advance(sent).left();
        let left = version.plan_left.map_or(left, |others| left.min(others - self.plan_spent));
        let by_credit = (cost - left.or_zero()).or_zero();
        let fits = by_credit == Tokens::ZERO || self.credit_spent + by_credit <= version.credit.0;
        if fits {
            self.counter.charge(cost - by_credit, until);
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

    #[test]
    fn only_requests_that_an_ideal_limiter_admits_count_as_within_the_limit() {
        let mut history = history_of(1, vec![version(0, Mode::Strict, 1, 2)]);
        history.fault(0, ms(500), ms(600), "a fault");
        for (at, outcome) in [
            (0, Denied),
            (1, Allowed),
            (2, Allowed),
            (3, Denied),
            (9_000, Unavailable),
            (9_001, Unknown),
            (9_002, Denied),
        ] {
            history.add_request(0, ms(at), ms(at), outcome);
        }
        assert_eq!(
            of(&history)[0].1.to_string(),
            "3 of 4 requests within the limit denied (75.0%), 1 before any fault; 1 other admitted"
        );
    }

    #[test]
    fn a_request_that_yields_is_neither_within_the_limit_nor_demand() {
        for (reason, count) in [(Reason::NoLease, 2), (Reason::Yielded, 1)] {
            let mut history = history_of(1, vec![version(0, Mode::Strict, 1, 2)]);
            [Allowed, Denied].into_iter().for_each(|outcome| history.add_request(0, ms(0), ms(0), outcome));
            history.limits[0].name = "p k=x".into();
            history.object(1, reason);
            assert_eq!((of(&history)[0].1.lawful, history.demand(0).count()), (count, count));
        }
    }

    #[test]
    fn credit_pays_once_another_quota_of_the_plan_is_used_up() {
        for (plan_left, lawful) in [(None, 7), (Some(9), 7), (Some(1), 3)] {
            let (plan_left, credit) = (plan_left.map(Tokens::whole), (Tokens::whole(2), Tokens::ZERO));
            let version = LimitVersion { plan_left, credit, ..version(0, Mode::Strict, 0, 5) };
            let mut history = history_of(1, vec![version]);
            (0..9).for_each(|at| history.add_request(0, ms(at), ms(at), Unknown));
            assert_eq!(of(&history)[0].1.lawful, lawful, "{plan_left:?}");
        }
    }

    #[test]
    fn a_quota_comes_back_by_its_kind() {
        let (first, length) = (ms(1_000), ms(4_000));
        for (renewal, lawful) in
            [(None, 1), (Some(Renewal::Sliding { length }), 2), (Some(Renewal::Fixed { first, length }), 3)]
        {
            let mut history = history_of(1, vec![LimitVersion { renewal, ..version(0, Mode::Strict, 0, 1) }]);
            (0..7).for_each(|second| history.add_request(0, ms(second * 1_000), ms(second * 1_000), Denied));
            assert_eq!(of(&history)[0].1.lawful, lawful, "{renewal:?}");
        }
    }
}
