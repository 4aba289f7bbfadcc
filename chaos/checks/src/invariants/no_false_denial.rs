//! `no-false-denial`: a healthy cluster moves spare tokens to the region that needs them.

use super::charges::{RunningTotal, charged_by};
use super::floor::LevelFloor;
use super::spans::{Spans, disturbed, join};
use super::verdict::{Breach, Invariant, Verdict};
use crate::figures::{count, seconds, span};
use crate::oracle::{History, LimitVersion, Mode, Outcome, Request, WatchedLimit};
use quorate_quota::amount::{MICROS_PER_SECOND, Micros, Rate, Tokens};
use std::ops::Range;

/// A healthy cluster with ample tokens does not deny steady demand for longer than
/// [`move_time`](crate::oracle::Params::move_time).
///
/// One denial proves nothing: the tokens may be in other regions' reserves, or in leases that take time to
/// come back. A denial at time *b* is false only if all of these hold:
///
/// - **It persists.** The region also denied at *a*, one to two move times earlier. Its requests have not
///   paused for more than half a move time since.
/// - **The cluster is quiet.** There was no fault or policy change since one recovery time before *a*.
/// - **Tokens are ample.** An ideal bucket is at least half full from *a* to *b*. It has the limit minus the
///   other regions' reserves (in split mode, the region's share), discounted for drift. It starts empty when
///   quiet begins, and pays for every request that may have been admitted.
/// - **Demand is low.** From *a* to *b*, all requests, denied or not, total at most half of the refill. This
///   region's total at most a quarter of the ideal burst per second, both on average and in the last second.
///   The denied request costs at most that quarter.
#[derive(Clone, Copy, Debug)]
pub struct NoFalseDenial;

impl Invariant for NoFalseDenial {
    fn name(&self) -> &'static str {
        "no-false-denial"
    }

    fn promise(&self) -> &'static str {
        "In quiet time, a region that keeps asking is not denied for longer than tokens take to get there, while there are plenty."
    }

    fn check(&self, history: &History) -> Verdict {
        let mut denial_count = 0;
        let mut breaches = Vec::new();
        for (limit, watched) in history.limits.iter().enumerate() {
            let traffic = LimitTraffic::of(history, limit, watched);
            for region in 0..history.regions.len() {
                let denied = traffic.denied(region);
                if !denied.is_empty() {
                    denial_count += denied.len();
                    breaches.extend(false_denials(history, &traffic, region, &denied));
                }
            }
        }
        if denial_count == 0 {
            return Verdict::NotApplicable { why: "nobody was denied in quiet time".into() };
        }
        breaches.sort_by_key(|(n, _)| std::cmp::Reverse(*n));
        let breaches = breaches.into_iter().map(|(_, breach)| breach).collect();
        Verdict::from_breaches(breaches, || Verdict::Held {
            detail: format!(
                "{} in quiet time: none went on for {} with plenty of tokens there",
                count(denial_count, "denial"),
                seconds(history.params.move_time)
            ),
        })
    }
}

/// The requests of one limit, and when the cluster was disturbed.
struct LimitTraffic<'a> {
    limit: usize,
    watched: &'a WatchedLimit,
    /// Faults and policy changes, each extended by the recovery time.
    disturbed: Spans,
    /// Sorted by time sent.
    requests: Vec<&'a Request>,
    /// Possible charges in time order. Left empty if there is no denial to judge.
    charges: Vec<(Micros, ChargeEvent)>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ChargeEvent {
    Sent { cost: Tokens, answered: Micros, region: usize },
    Answered { cost: Tokens, region: usize },
}

impl<'a> LimitTraffic<'a> {
    fn of(history: &'a History, limit: usize, watched: &'a WatchedLimit) -> Self {
        let recovery = history.params.recovery_of(watched);
        let start = watched.editions.first().map_or(Micros::ZERO, |version| version.from.or_zero());
        let disturbed = disturbed(history, limit);
        let spans = disturbed.iter().chain([(Micros(i64::MIN), start)]);
        let disturbed = Spans::new(spans.map(|(from, to)| (from, to + recovery)));
        let mut requests: Vec<&Request> = history.demand(limit).filter(|r| r.cost.is_positive()).collect();
        requests.sort_unstable_by_key(|r| (r.sent, r.answered));
        let mut traffic = Self { limit, watched, disturbed, requests, charges: Vec::new() };
        if (0..history.regions.len()).any(|region| !traffic.denied(region).is_empty()) {
            traffic.charges = traffic.charge_events();
        }
        traffic
    }

    fn charge_events(&self) -> Vec<(Micros, ChargeEvent)> {
        let mut charges = Vec::with_capacity(2 * self.requests.len());
        for (request, answered) in self.requests.iter().filter_map(|r| Some((r, charged_by(r)?))) {
            let (cost, region) = (request.cost, request.region);
            charges.push((request.sent, ChargeEvent::Sent { cost, answered, region }));
            charges.push((answered, ChargeEvent::Answered { cost, region }));
        }
        charges.sort_unstable();
        charges
    }

    /// A region's denials in quiet time, sorted by time sent.
    fn denied(&self, region: usize) -> Vec<&'a Request> {
        let denied = self.requests.iter().filter(|r| {
            r.outcome == Outcome::Denied && r.region == region && !self.disturbed.overlaps(r.sent, r.answered)
        });
        denied.copied().collect()
    }

    /// The rate and burst that this region would have if it leased the whole pool.
    fn ideal(history: &History, version: &LimitVersion, region: usize) -> (Rate, Tokens) {
        if version.mode == Mode::Split {
            let (rate, burst) = version.reserve(region);
            return (history.params.rate_min(rate), burst);
        }
        let others = version.reserves.iter().enumerate().filter(|(i, _)| *i != region);
        let (rate, burst) =
            others.fold((version.rate, version.burst), |(r, b), (_, other)| (r - other.0, b - other.1));
        (history.params.rate_min(rate.or_zero()), burst.or_zero())
    }
}

fn false_denials(
    history: &History,
    traffic: &LimitTraffic<'_>,
    region: usize,
    denied: &[&Request],
) -> Vec<(usize, Breach)> {
    let demand = Demand::of(traffic, region, history.params.move_time.mul_div(1, 2));
    let mut order: Vec<usize> = (0..denied.len()).collect();
    order.sort_by_key(|i| denied[*i].answered);
    let mut found: Vec<((Micros, Micros), usize)> = Vec::new();
    let mut ideal = IdealBucket::new(history, traffic, region);
    for i in order {
        let last = denied[i];
        ideal.advance(last.answered);
        let from = last.sent - history.params.move_time.mul_div(2, 1);
        let from = from.max(ideal.low_until + Micros(1)).max(demand.continuous_since(last.sent));
        let first = denied.get(denied.partition_point(|d| d.sent < from)).copied();
        let Some(first) = first.filter(|first| last.sent - first.answered >= history.params.move_time) else {
            continue;
        };
        if demand.is_low(ideal.rate, ideal.cap, first.sent..last.sent) && last.cost <= quarter(ideal.cap) {
            found.push(((first.sent, last.answered), 1));
        }
    }
    found.sort_unstable();
    let what = format!("`{}` in {}", traffic.watched.name, history.regions[region]);
    let describe = |(n, at): (usize, (Micros, Micros))| {
        let detail = format!(
            "{what} denied {} in {} after denying for {} already, though an ideal bucket was at least half full",
            count(n, "request"),
            span(at),
            seconds(history.params.move_time),
        );
        (n, Breach { detail, span: at, limit: Some(traffic.limit), region: Some(region) })
    };
    join(found, |sum, n| *sum += n).into_iter().map(|joined| describe((joined.total, joined.span))).collect()
}

fn quarter(cap: Tokens) -> Tokens {
    cap.mul_div(1, 4)
}

/// Replays the history against the ideal bucket.
struct IdealBucket<'a> {
    history: &'a History,
    traffic: &'a LimitTraffic<'a>,
    region: usize,
    floor: LevelFloor,
    rate: Rate,
    cap: Tokens,
    /// The latest time at which the bucket may be less than half full.
    low_until: Micros,
    next_charge: usize,
    next_version: usize,
    disturbance: Vec<(Micros, Micros)>,
}

impl<'a> IdealBucket<'a> {
    fn new(history: &'a History, traffic: &'a LimitTraffic<'a>, region: usize) -> Self {
        let mut disturbance: Vec<_> = traffic.disturbed.iter().collect();
        disturbance.reverse();
        Self {
            history,
            traffic,
            region,
            floor: LevelFloor::default(),
            rate: Rate::ZERO,
            cap: Tokens::ZERO,
            low_until: Micros(i64::MIN),
            next_charge: 0,
            next_version: 0,
            disturbance,
        }
    }

    fn advance(&mut self, until: Micros) {
        loop {
            let charges = self.traffic.charges.get(self.next_charge).map_or(Micros::MAX, |(at, _)| *at);
            let version =
                self.traffic.watched.editions.get(self.next_version).map_or(Micros::MAX, |e| e.from);
            let disturbed = self.disturbance.last().map_or(Micros::MAX, |(from, _)| *from);
            let now = charges.min(version).min(disturbed);
            if now > until || now == Micros::MAX {
                break;
            }
            if version == now {
                let version = &self.traffic.watched.editions[self.next_version];
                (self.rate, self.cap) = LimitTraffic::ideal(self.history, version, self.region);
                self.floor.reshape(now, self.rate, self.cap);
                self.next_version += 1;
            } else if disturbed == now {
                if let Some((_, over)) = self.disturbance.pop() {
                    self.floor.empty_until(over);
                }
            } else {
                self.take(now);
                self.next_charge += 1;
            }
            self.track_low_level(now);
        }
        self.track_low_level(until);
    }

    fn take(&mut self, now: Micros) {
        let split = self.traffic.watched.editions.get(self.next_version.saturating_sub(1));
        let own = split.is_some_and(|version| version.mode == Mode::Split);
        match self.traffic.charges[self.next_charge].1 {
            ChargeEvent::Sent { cost, answered, region } if !own || region == self.region => {
                self.floor.sent(now, cost, answered);
            }
            ChargeEvent::Answered { cost, region } if !own || region == self.region => {
                self.floor.answered(now, cost);
            }
            _ => {}
        }
    }

    fn track_low_level(&mut self, now: Micros) {
        let half = self.cap.mul_div(1, 2);
        if self.floor.level(now) < half || !self.cap.is_positive() {
            let until = self.floor.reaches_at(half).unwrap_or(Micros::MAX).max(now);
            self.low_until = self.low_until.max(until);
        }
    }
}

/// The requested tokens, denied or not.
struct Demand {
    own: RunningTotal,
    /// Of all regions that compete for the same tokens.
    all: RunningTotal,
    /// When this region sent its first request, and the first after each pause.
    resumed: Vec<Micros>,
}

impl Demand {
    fn of(traffic: &LimitTraffic<'_>, region: usize, pause: Micros) -> Self {
        let split = traffic.watched.editions.iter().all(|version| version.mode == Mode::Split);
        let all = traffic.requests.iter().copied().filter(|r| r.region == region || !split);
        let own = all.clone().filter(|r| r.region == region);
        let (mut resumed, mut last) = (Vec::new(), None);
        for request in own.clone() {
            if last.is_none_or(|last| request.sent - last > pause) {
                resumed.push(request.sent);
            }
            last = Some(request.sent);
        }
        Self { own: RunningTotal::of(own), all: RunningTotal::of(all), resumed }
    }

    /// When the region's last pause before `at` ended.
    fn continuous_since(&self, at: Micros) -> Micros {
        let count = self.resumed.partition_point(|sent| *sent <= at);
        count.checked_sub(1).map_or(Micros::MAX, |last| self.resumed[last])
    }

    fn is_low(&self, rate: Rate, cap: Tokens, Range { start, end }: Range<Micros>) -> bool {
        let average = quarter(cap).mul_div((end - start).0, MICROS_PER_SECOND);
        self.all.between(start, end) <= rate.during(end - start).mul_div(1, 2)
            && self.own.between(end - Micros::seconds(1), end) <= quarter(cap)
            && self.own.between(start, end) <= average
    }
}

#[cfg(test)]
mod tests {
    use super::super::synthetic::*;
    use super::*;

    /// 100/s with a burst of 100; each of two regions reserves 10%. Quiet time begins at 20 s.
    fn history() -> History {
        let reserve = (Rate::per_second(10), Tokens::whole(10));
        history_of(2, vec![LimitVersion { reserves: vec![reserve; 2], ..version(0, Mode::Strict, 100, 100) }])
    }

    /// Adds a request every 200 ms.
    fn load(history: &mut History, region: i64, from: i64, to: i64, outcome: Outcome) {
        for i in 0..(to - from) / 200 {
            history.add_request(region, ms(from + i * 200), ms(from + i * 200 + 5), outcome);
        }
    }

    fn check(history: &History) -> Verdict {
        NoFalseDenial.check(history)
    }

    #[test]
    fn denials_that_end_in_time_pass() {
        let mut history = history();
        load(&mut history, 1, 0, 60_000, Outcome::Allowed);
        load(&mut history, 0, 40_000, 42_000, Outcome::Denied);
        load(&mut history, 0, 42_000, 60_000, Outcome::Allowed);
        let verdict = check(&history);
        assert!(
            matches!(&verdict, Verdict::Held { detail } if detail.starts_with("10 denials in quiet time")),
            "{verdict:?}"
        );
    }

    #[test]
    fn persistent_denials_are_a_breach() {
        let mut history = history();
        load(&mut history, 1, 0, 60_000, Outcome::Allowed);
        load(&mut history, 0, 40_000, 45_000, Outcome::Denied);
        let verdict = check(&history);
        let [breach] = verdict.breaches() else { panic!("{verdict:?}") };
        assert_eq!((breach.span, breach.region), ((ms(40_000), ms(44_805)), Some(0)));
    }

    #[test]
    fn denials_between_admissions_are_a_breach() {
        let mut history = history();
        for i in 0..50 {
            let outcome = if i % 2 == 0 { Outcome::Denied } else { Outcome::Allowed };
            history.add_request(0, ms(40_000 + i * 200), ms(40_001 + i * 200), outcome);
        }
        assert!(check(&history).is_broken());
    }

    #[test]
    fn a_split_region_must_serve_its_share_whatever_others_spend() {
        let mut history = history();
        history.limits[0].editions[0].mode = Mode::Split;
        (0..20).for_each(|_| load(&mut history, 1, 0, 60_000, Outcome::Allowed));
        load(&mut history, 0, 40_000, 45_000, Outcome::Denied);
        assert!(
            !check(&history).is_broken(),
            "5/s is half of its part, and more than a quarter of its burst a second"
        );
        history.limits[0].editions[0].reserves = vec![(Rate::per_second(20), Tokens::whole(40)); 2];
        assert!(check(&history).is_broken());
    }

    #[test]
    fn denials_soon_after_a_fault_are_no_breach() {
        let mut history = history();
        load(&mut history, 0, 40_000, 43_000, Outcome::Denied);
        assert!(check(&history).is_broken());
        history.fault(1, ms(19_000), ms(25_000), "partitioned");

        assert!(
            matches!(check(&history), Verdict::NotApplicable { .. }),
            "quiet time begins two leases after the fault"
        );
        history.faults[0].to = Some(ms(20_500));
        assert!(!check(&history).is_broken(), "an ideal bucket is not half full before 40.96 s");
    }

    #[test]
    fn denials_while_the_limit_is_used_up_are_no_breach() {
        let mut history = history();
        (0..21).for_each(|_| load(&mut history, 1, 20_000, 60_000, Outcome::Allowed));
        load(&mut history, 0, 40_000, 45_000, Outcome::Denied);
        assert!(!check(&history).is_broken());
    }

    #[test]
    fn denials_of_more_than_the_limit_are_no_breach() {
        let mut history = history();
        (0..6).for_each(|_| load(&mut history, 0, 40_000, 45_000, Outcome::Denied));
        assert!(!check(&history).is_broken(), "30/s is more than a quarter of 90 in a second");
        let mut history = self::history();
        (0..11).for_each(|_| load(&mut history, 1, 40_000, 45_000, Outcome::Denied));
        load(&mut history, 0, 40_000, 45_000, Outcome::Denied);
        assert!(!check(&history).is_broken(), "60/s is more than half of 90/s");
    }

    #[test]
    fn denials_with_pauses_are_no_breach() {
        let mut history = history();
        for i in 0..10 {
            history.add_request(0, ms(40_000 + 1_500 * i), ms(40_001 + 1_500 * i), Outcome::Denied);
        }
        assert!(!check(&history).is_broken(), "the region may return its lease during a pause of 1.5 s");
        load(&mut history, 0, 40_000, 55_000, Outcome::Allowed);
        assert!(check(&history).is_broken());
    }

    #[test]
    fn denials_under_a_small_burst_are_no_breach() {
        let mut history = history();
        load(&mut history, 0, 40_000, 45_000, Outcome::Denied);
        history.limits[0].editions[0].burst = Tokens::whole(23);
        assert!(!check(&history).is_broken(), "5 in a second are more than a quarter of 13");
    }
}
