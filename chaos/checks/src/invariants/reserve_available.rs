//! `reserve-available`: a live region admits its reserve, even in a partition.

use super::charges::{RunningTotal, charged_by};
use super::floor::LevelFloor;
use super::spans::{Joined, Spans, disabled, isolated, join};
use super::verdict::{Breach, Invariant, Verdict};
use crate::figures::{count, tokens};
use crate::oracle::{History, Outcome, Request, WatchedLimit};
use quorate_quota::amount::{Micros, Tokens};

/// A region that is not disabled never refuses a request that its reserve alone must be able to cover.
///
/// The model of the reserve is a `LevelFloor` with the reserve's burst and its rate discounted for drift,
/// minus [`slack`](crate::oracle::Params::slack). It pays for every request that the region may have
/// admitted, even from a lease.
///
/// - It is empty until [`restart`](crate::oracle::Params::restart) after the start, and after each disabling
///   fault.
/// - After a policy change it is empty until the old reserve would have filled.
///
/// `Unavailable` answers count as refusals once they exceed
/// [`unavailable_ppm`](crate::oracle::Params::unavailable_ppm) of the region's requests.
#[derive(Clone, Copy, Debug)]
pub struct ReserveAvailable;

impl Invariant for ReserveAvailable {
    fn name(&self) -> &'static str {
        "reserve-available"
    }

    fn promise(&self) -> &'static str {
        "A region whose daemon and store are alive always admits its reserve, also when it is cut off from all others."
    }

    fn check(&self, history: &History) -> Verdict {
        let mut findings = ReserveFindings::default();
        for (limit, watched) in history.limits.iter().enumerate() {
            for region in 0..history.regions.len() {
                if watched.editions.iter().any(|version| version.reserve(region).1.is_positive()) {
                    findings.check_reserve(history, (limit, region), watched);
                }
            }
        }
        findings.verdict()
    }
}

#[derive(Default)]
struct ReserveFindings {
    reserves: usize,
    refusals: usize,
    partitioned: usize,
    breaches: Vec<(usize, Breach)>,
}

/// Refusals that the reserve could have covered.
#[derive(Clone, Copy)]
struct FalseRefusals {
    requests: usize,
    cost: Tokens,
    /// The highest level that the reserve certainly had at one of them.
    held: Tokens,
}

impl ReserveFindings {
    fn check_reserve(&mut self, history: &History, (limit, region): (usize, usize), watched: &WatchedLimit) {
        let disabled = disabled(history, region);
        let isolated = isolated(history, region, Micros::ZERO);
        let requests: Vec<&Request> = history.demand(limit).filter(|r| r.region == region).collect();
        let alive = |r: &&&Request| !disabled.overlaps(r.sent, r.answered);
        let refused: Vec<&Request> =
            requests.iter().filter(alive).copied().filter(|r| is_refusal(r)).collect();
        self.reserves += 1;
        self.refusals += refused.len();
        self.partitioned += refused.iter().filter(|r| isolated.overlaps(r.sent, r.answered)).count();
        if refused.is_empty() {
            return;
        }

        let request_count = requests.iter().filter(alive).count();
        let (mut denied, mut unavailable) = (Vec::new(), Vec::new());
        for (request, held) in false_refusals(history, region, watched, &requests, &refused, &disabled) {
            let one = FalseRefusals { requests: 1, cost: request.cost, held };
            let into = if request.outcome == Outcome::Denied { &mut denied } else { &mut unavailable };
            into.push(((request.sent, request.answered), one));
        }
        let tolerated = i64::try_from(request_count).unwrap_or(i64::MAX);
        let tolerated = Tokens(tolerated).mul_div(history.params.unavailable_ppm, 1_000_000).0;
        if i64::try_from(unavailable.len()).is_ok_and(|n| n <= tolerated) {
            unavailable.clear();
        }
        for (found, how) in [(denied, "denied"), (unavailable, "could not decide")] {
            for joined in join(found, FalseRefusals::add) {
                self.breaches.push((joined.total.requests, breach(history, limit, region, &joined, how)));
            }
        }
    }

    fn verdict(mut self) -> Verdict {
        if self.reserves == 0 {
            return Verdict::NotApplicable { why: "no limit has a reserve".into() };
        }
        self.breaches.sort_by_key(|(requests, _)| std::cmp::Reverse(*requests));
        let breaches = self.breaches.into_iter().map(|(_, breach)| breach).collect();
        let held = || Verdict::Held {
            detail: format!(
                "{} looked at, {} of them in regions that were cut off: the reserve was used up each time",
                count(self.refusals, "refusal"),
                self.partitioned
            ),
        };
        Verdict::from_breaches(breaches, held)
    }
}

impl FalseRefusals {
    fn add(&mut self, other: Self) {
        self.requests += other.requests;
        self.cost += other.cost;
        self.held = self.held.max(other.held);
    }
}

fn is_refusal(request: &Request) -> bool {
    matches!(request.outcome, Outcome::Denied | Outcome::Unavailable) && request.cost.is_positive()
}

/// An event in the model of a reserve. Simultaneous events apply in the order of these variants.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ReserveEvent {
    Version(usize),
    Disabled { until: Micros },
    Refused(usize),
    Sent { cost: Tokens, answered: Micros },
    Answered { cost: Tokens },
}

/// The refused requests that the reserve could have covered, in time order, each with the reserve's lowest
/// possible level.
fn false_refusals<'a>(
    history: &History,
    region: usize,
    watched: &WatchedLimit,
    requests: &[&Request],
    refused: &[&'a Request],
    disabled: &Spans,
) -> Vec<(&'a Request, Tokens)> {
    let mut events: Vec<(Micros, ReserveEvent)> = Vec::with_capacity(2 * requests.len());
    for request in requests {
        if let (Some(answered), cost) = (charged_by(request), request.cost) {
            events.push((request.sent, ReserveEvent::Sent { cost, answered }));
            events.push((answered, ReserveEvent::Answered { cost }));
        }
    }
    events.extend(refused.iter().enumerate().map(|(i, request)| (request.sent, ReserveEvent::Refused(i))));
    events.extend(disabled.iter().map(|(from, until)| (from, ReserveEvent::Disabled { until })));
    events.extend(
        watched.editions.iter().enumerate().map(|(i, version)| (version.from, ReserveEvent::Version(i))),
    );
    events.sort_unstable();

    let spent = RunningTotal::of(requests.iter().copied().filter(|r| charged_by(r).is_some()));
    let changes = Spans::new(watched.editions.iter().skip(1).map(|version| (version.from, version.from)));
    let mut floor = LevelFloor::default();
    let mut found = Vec::new();
    for (now, event) in events {
        match event {
            ReserveEvent::Version(i) => {
                let (rate, cap) = watched.editions[i].reserve(region);
                floor.reshape(now.or_zero(), history.params.rate_min(rate), cap);
                empty_after_change(&mut floor, history, watched, i, region);
            }
            ReserveEvent::Disabled { until } => floor.empty_until(until),
            ReserveEvent::Sent { cost, answered } => floor.sent(now, cost, answered),
            ReserveEvent::Answered { cost } => floor.answered(now, cost),
            ReserveEvent::Refused(i) => {
                let request = refused[i];
                let own = if charged_by(request).is_some() { request.cost } else { Tokens::ZERO };
                let meanwhile = spent.between(request.sent, request.answered) - own;
                let held = floor.level(now) - meanwhile - slack(history, watched, region, now);
                if held >= request.cost && !changes.overlaps(request.sent, request.answered) {
                    found.push((request, held));
                }
            }
        }
    }
    found
}

/// Empties the floor for as long as a new version may leave the region's bucket empty.
fn empty_after_change(
    floor: &mut LevelFloor,
    history: &History,
    watched: &WatchedLimit,
    version: usize,
    region: usize,
) {
    let from = watched.editions[version].from.or_zero();
    let before = version.checked_sub(1).map(|i| watched.editions[i].reserve(region));
    let fill = before.and_then(|(rate, cap)| rate.time_for(cap)).unwrap_or_default();
    floor.empty_until(from + history.params.restart + fill);
}

fn slack(history: &History, watched: &WatchedLimit, region: usize, now: Micros) -> Tokens {
    watched
        .version_at(now)
        .map_or(Tokens::ZERO, |version| version.reserve(region).0.during(history.params.slack))
}

fn breach(
    history: &History,
    limit: usize,
    region: usize,
    found: &Joined<FalseRefusals>,
    how: &str,
) -> Breach {
    let detail = format!(
        "`{}` in {}: {how} {} for {} tokens while the reserve alone held up to {}",
        history.limits[limit].name,
        history.regions[region],
        count(found.total.requests, "request"),
        tokens(found.total.cost),
        tokens(found.total.held),
    );
    Breach { detail, span: found.span, limit: Some(limit), region: Some(region) }
}

#[cfg(test)]
mod tests {
    use super::super::synthetic::*;
    use super::*;
    use crate::oracle::Mode;

    /// Each of two regions reserves 10/s and a burst of 5.
    fn history() -> History {
        let reserve = (Rate::per_second(10), Tokens::whole(5));
        history_of(2, vec![LimitVersion { reserves: vec![reserve; 2], ..version(0, Mode::Strict, 100, 50) }])
    }

    /// Adds a request every 20 ms from `from` to `to` (in ms), and admits one in `one_in`.
    fn load(history: &mut History, region: i64, from: i64, to: i64, one_in: i64) {
        for i in 0..(to - from) / 20 {
            let outcome = if i % one_in == 0 { Outcome::Allowed } else { Outcome::Denied };
            history.add_request(region, ms(from + i * 20), ms(from + i * 20 + 2), outcome);
        }
    }

    #[test]
    fn a_region_that_admits_its_reserve_and_no_more_passes() {
        let mut history = history();
        load(&mut history, 0, 0, 5_000, 1);
        history.fault(0, ms(5_000), ms(30_000), "partitioned").isolates = true;
        load(&mut history, 0, 5_000, 30_000, 5);
        let verdict = ReserveAvailable.check(&history);
        assert!(
            matches!(&verdict, Verdict::Held { detail } if detail.starts_with("1,000 refusals looked at, 1000 of")),
            "{verdict:?}"
        );
    }

    #[test]
    fn admitting_less_than_the_reserve_in_a_partition_is_a_breach() {
        let mut history = history();
        history.fault(0, ms(5_000), ms(30_000), "partitioned").isolates = true;
        load(&mut history, 0, 5_000, 30_000, 10);
        let verdict = ReserveAvailable.check(&history);
        let [breach, ..] = verdict.breaches() else { panic!("{verdict:?}") };
        assert_eq!((breach.limit, breach.region), (Some(0), Some(0)));
        assert!(breach.detail.contains("in us-east: denied"), "{}", breach.detail);
    }

    #[test]
    fn an_idle_region_keeps_its_whole_reserve_while_others_are_short() {
        let mut history = history();
        load(&mut history, 1, 0, 29_000, 2);
        history.fault(0, ms(30_000), ms(60_000), "partitioned").isolates = true;
        load(&mut history, 0, 30_000, 30_100, 1);
        assert!(!ReserveAvailable.check(&history).is_broken());
        load(&mut history, 0, 31_000, 35_000, 50);
        assert!(ReserveAvailable.check(&history).is_broken());
    }

    #[test]
    fn the_burst_belongs_to_the_reserve() {
        let mut history = history();
        history.add_request(1, ms(20_000), ms(20_010), Outcome::Allowed);
        history.add_request(1, ms(20_020), ms(20_030), Outcome::Denied);
        assert!(
            ReserveAvailable.check(&history).is_broken(),
            "four of five are left, less what comes in 250 ms"
        );
        history.requests.pop();
        (0..4).for_each(|_| history.add_request(1, ms(20_000), ms(20_010), Outcome::Allowed));
        history.add_request(1, ms(20_020), ms(20_030), Outcome::Denied);
        assert!(!ReserveAvailable.check(&history).is_broken(), "all five were spent");
    }

    #[test]
    fn concurrent_admissions_count_as_spent() {
        let mut history = history();
        history.add_request(1, ms(20_000), ms(20_500), Outcome::Denied);
        assert!(ReserveAvailable.check(&history).is_broken());
        (0..5).for_each(|_| history.add_request(1, ms(20_100), ms(20_900), Outcome::Allowed));
        assert!(!ReserveAvailable.check(&history).is_broken());
    }

    #[test]
    fn a_disabled_region_is_exempt_and_restarts_empty() {
        let mut history = history();
        history.fault(0, ms(10_000), ms(20_000), "killed").disables = true;
        load(&mut history, 0, 10_000, 20_000, 1_000);
        history.add_request(0, ms(23_050), ms(23_060), Outcome::Denied);
        assert!(!ReserveAvailable.check(&history).is_broken());
        history.add_request(0, ms(24_000), ms(24_001), Outcome::Denied);
        assert!(ReserveAvailable.check(&history).is_broken());
    }

    #[test]
    fn frequent_503s_are_a_breach() {
        let mut history = history();
        load(&mut history, 0, 4_000, 5_000, 1);
        load(&mut history, 0, 5_000, 30_000, 5);
        (0..13).for_each(|i| {
            history.add_request(0, ms(31_000 + 1_000 * i), ms(31_001 + 1_000 * i), Outcome::Unavailable)
        });
        assert!(!ReserveAvailable.check(&history).is_broken());
        history.add_request(0, ms(50_000), ms(50_001), Outcome::Unavailable);
        assert!(ReserveAvailable.check(&history).is_broken());
    }

    #[test]
    fn a_smaller_reserve_counts_while_a_policy_changes() {
        let mut history = history();
        let none = version(60_000, Mode::Strict, 100, 50);
        let changing = history.limits[0].editions[0].changing_to(ms(20_000), &none);
        history.limits[0].editions.push(changing);
        history.add_request(0, ms(40_000), ms(40_001), Outcome::Denied);
        assert!(!ReserveAvailable.check(&history).is_broken());
        history.add_request(0, ms(19_000), ms(19_001), Outcome::Denied);
        assert!(ReserveAvailable.check(&history).is_broken());
    }

    #[test]
    fn does_not_apply_without_reserves() {
        let history = history_of(1, vec![version(0, Mode::Strict, 1, 1)]);
        assert!(matches!(ReserveAvailable.check(&history), Verdict::NotApplicable { .. }));
    }
}
