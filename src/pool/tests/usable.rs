//! Compares denials and waits with an ideal global bucket, under steady load, slow limits and spikes.
//! `FIGURES=all` prints the figures for `benches/README.md`.

use super::net::*;
use super::support::*;
use crate::quota::amount::{DRIFT_PPM, Micros, Tokens};
use crate::quota::limit::Unit;
use crate::quota::policy::*;

/// Picks the region that requests the n-th token.
type RegionPicker = fn(usize) -> usize;

/// The default `wait` of a policy.
const WAIT: Micros = Micros::millis(250);

fn figures() -> bool {
    std::env::var_os("FIGURES").is_some()
}

/// Poisson arrivals, with each region's rate in thousandths of a request per second.
struct Poisson {
    rates: Vec<i64>,
    next: Vec<i64>,
}

impl Poisson {
    fn new(net: &mut Net, rates: Vec<i64>) -> Self {
        let now = net.now;
        let next = rates.iter().map(|rate| now + gap(&mut net.rng, *rate)).collect();
        Self { rates, next }
    }

    fn due(&mut self, rng: &mut Rng, region: usize, now: i64) -> usize {
        let mut count = 0;
        while self.next[region] <= now {
            count += 1;
            self.next[region] += gap(rng, self.rates[region]);
        }
        count
    }

    fn run(&mut self, net: &mut Net, until: Micros) {
        net.arrive(until, &mut |rng, region, now| self.due(rng, region, now));
    }
}

#[allow(clippy::float_arithmetic)]
fn gap(rng: &mut Rng, rate: i64) -> i64 {
    if rate == 0 {
        return i64::MAX / 2;
    }
    let fraction = (rng.int(0, (1 << 53) - 1) + 1) as f64 / (1u64 << 53) as f64;
    (-fraction.ln() * 1e9 / rate as f64) as i64
}

/// Totals over request outcomes.
#[derive(Clone, Copy, Default, Debug)]
struct Totals {
    offered: usize,
    admitted: usize,
    ideal: usize,
    /// Requests denied although tokens existed.
    denied: usize,
    /// Requests admitted only after a wait, although tokens existed.
    waited: usize,
    total_wait: i64,
    longest: i64,
    /// Denied while the pool itself held enough.
    pool_held: usize,
}

impl Totals {
    fn of(net: &Net, from: Micros) -> Self {
        let mut totals = Self::default();
        for o in net.outcomes.iter().filter(|o| o.at >= from.0) {
            totals.offered += 1;
            totals.admitted += usize::from(o.admitted);
            totals.ideal += usize::from(o.ideal);
            let existed = o.ideal && o.held >= net.cost;
            if existed && !o.admitted {
                totals.denied += 1;
                totals.pool_held += usize::from(o.pool >= net.cost);
            } else if existed && o.end > o.at {
                totals.waited += 1;
                totals.total_wait += o.end - o.at;
                totals.longest = totals.longest.max(o.end - o.at);
            }
        }
        totals
    }

    fn and(self, other: Self) -> Self {
        Self {
            offered: self.offered + other.offered,
            admitted: self.admitted + other.admitted,
            ideal: self.ideal + other.ideal,
            denied: self.denied + other.denied,
            waited: self.waited + other.waited,
            total_wait: self.total_wait + other.total_wait,
            longest: self.longest.max(other.longest),
            pool_held: self.pool_held + other.pool_held,
        }
    }

    /// Denied and made to wait, in millionths of all requests.
    fn ppm(&self) -> (usize, usize) {
        let fraction = |n: usize| n * 1_000_000 / self.offered.max(1);
        (fraction(self.denied), fraction(self.waited))
    }

    fn print(&self, name: &str) {
        let (denied, waited) = self.ppm();
        let shortfall = self.ideal as i64 - self.admitted as i64;
        println!(
            "{name}: {} offered, {denied} ppm denied ({} of {} with enough in the pool), {waited} ppm waited, {} ms on average, {} at most; {shortfall} fewer than the ideal's {}",
            self.offered,
            self.pool_held,
            self.denied,
            self.total_wait / 1_000 / self.waited.max(1) as i64,
            self.longest / 1_000,
            self.ideal,
        );
    }
}

type Spread = fn(total: i64, region: usize, count: usize) -> i64;
const SPREADS: [(&str, Spread); 3] = [
    ("even", |total, _, count| total / count as i64),
    (
        "9 in 10 in one",
        |total, i, count| if i == 1 { total * 9 / 10 } else { total / 10 / (count as i64 - 1) },
    ),
    ("all in one", |total, i, _| if i == 1 { total } else { 0 }),
];

/// Offers `percent` of the limit (1,000/s, burst 2,000) and measures 30 s after a 10 s warm-up.
fn under(percent: i64, count: usize, rtt: i64, spread: Spread, seed: u64) -> Totals {
    let mut net = Net::apart(strict(1_000, Unit::Second, 2_000), count, rtt);
    net.wait = WAIT;
    net.rng = Rng(seed);
    let rates = (0..count).map(|i| spread(10_000 * percent, i, count)).collect();
    let mut poisson = Poisson::new(&mut net, rates);
    poisson.run(&mut net, s(40));
    Totals::of(&net, s(10))
}

#[test]
fn demand_below_the_limit_is_admitted_without_waiting() {
    let all = [(3, 80), (9, 80), (5, 200), (3, 200), (5, 80), (9, 200)];
    let some = if figures() { all.len() } else { 2 };
    let demands: &[i64] = if figures() { &[80, 90, 95, 150] } else { &[95, 150] };
    let mut seen = Vec::new();
    for (count, rtt) in all.into_iter().take(some) {
        for (name, spread) in SPREADS {
            for percent in demands {
                let runs = (7..12).map(|seed| under(*percent, count, rtt, spread, seed));
                let totals = runs.fold(Totals::default(), Totals::and);
                totals.print(&format!("{count} regions, {rtt} ms, {name}, {percent}%"));
                let (denied, waited) = totals.ppm();
                let shortfall = (totals.ideal as i64 - totals.admitted as i64) * 1_000 / totals.ideal as i64;
                seen.push((name, count, *percent, denied + waited, shortfall));
            }
        }
    }
    let fine = |(name, count, percent, ppm, shortfall): &(&str, usize, i64, usize, i64)| match percent {
        // Idle regions leave their reserves unused, which are 20 thousandths of the rate in all.
        150 if name.starts_with("all") => *shortfall <= (*count + 20 * (*count - 1) / *count) as i64,
        150 => *shortfall <= *count as i64,
        _ if name.starts_with("all") => *ppm == 0,
        _ => *ppm < 300,
    };
    assert!(seen.iter().all(fine), "{seen:?}");
}

/// Three regions start using a bucket together, far below its limit. No request is denied, even one that
/// arrives just after the borrower ran.
#[test]
fn the_first_requests_of_all_regions_wait_and_are_admitted() {
    for seed in 1_540..1_700 {
        let mut net = Net::three(strict(100, Unit::Second, 100));
        (net.rng, net.wait) = (Rng(seed), s(1));
        let from = net.rng.int(0, 5_000_000);
        let mut next = [0; 3].map(|_| from + net.rng.int(0, 99_999));
        let jitter = net.rng.int(1, 80_000);
        net.arrive(Micros(from) + s(3), &mut |rng, region, now| {
            let mut count = 0;
            while next[region] <= now {
                count += 1;
                next[region] += 100_000 + rng.int(-jitter, jitter);
            }
            count
        });
        let denied = |o: &&Outcome| !o.admitted && o.end < net.now - MS;
        let denied: Vec<i64> = net.outcomes.iter().filter(denied).map(|o| (o.at - from) / MS).collect();
        assert!(denied.is_empty(), "{seed}: denied after {denied:?} ms");
        assert!(net.lease_requests <= 3 * 12, "{seed}: {} lease requests", net.lease_requests);
    }
}

/// Without a reserve, the second region gets the remainder within its wait, even if the first learns of the
/// demand late.
#[test]
fn a_second_region_gets_the_rest_of_a_slow_limit() {
    let reserve = Reserve { rate: Fraction::NONE, burst: Fraction::NONE };
    let mut missed = Vec::new();
    for seed in 0..500 {
        let mut net = Net::three(policy("p", 4, Unit::Minute, 4, Mode::Strict, reserve));
        (net.rng, net.wait) = (Rng(seed), s(2));
        let (first, second) = [(0, 1), (1, 0), (1, 2)][net.rng.int(0, 2) as usize];
        for (region, count) in [(first, 3), (second, 4)] {
            let mut left = count;
            let heals_at = net.now + net.rng.int(0, 800 * MS);
            if region == second && first != 0 {
                net.partitioned = Some(first);
            }
            while left > 0 || net.outcomes.iter().any(|o| !o.admitted && o.end == o.at) {
                let next = Micros(net.now + STEP);
                net.arrive(next, &mut |_, i, _| if i == region { std::mem::take(&mut left) } else { 0 });
                if net.partitioned.is_some() && net.now >= heals_at {
                    net.heal();
                }
            }
        }
        let admitted = net.outcomes.iter().filter(|o| o.admitted).count();
        if admitted != 4 {
            missed.push((seed, admitted));
        }
    }
    assert!(missed.is_empty(), "{} missed some: {missed:?}", missed.len());
}

#[test]
fn a_returning_caller_does_not_wait() {
    for (limit, later) in [(strict(10, Unit::Second, 20), 180), (strict(10, Unit::Day, 100), 600)] {
        let mut net = Net::three(unreserved(limit.clone()));
        net.wait = WAIT;
        assert!(!net.request(1), "the first caller waits");
        net.arrive(s(later), &mut |_, _, _| 0);
        assert!(net.outcomes[0].admitted && net.request(1), "{limit:?}");
        assert_eq!(net.lease_requests, 1, "{limit:?}");
    }
}

/// Bucket k (10/s, burst 20) gets 90% of its limit divided by k.
#[test]
fn sparse_buckets_are_served_at_once() {
    let count = 20;
    let mut seen = Vec::new();
    for (reserve, wait) in [(5, WAIT), (20, WAIT), (50, WAIT)] {
        for (name, spread) in SPREADS {
            let mut all = Totals::default();
            for k in 1..=count {
                let limit = strict(10, Unit::Second, 20);
                let reserve = Reserve { burst: Fraction::percent(reserve), ..limit.reserve };
                let mut net = Net::apart(Policy { reserve, ..limit }, 3, 80);
                net.wait = wait;
                net.rng = Rng(k as u64);
                let rates = (0..3).map(|i| spread(9_000 / k, i, 3)).collect();
                let mut poisson = Poisson::new(&mut net, rates);
                poisson.run(&mut net, s(70));
                all = all.and(Totals::of(&net, s(10)));
            }
            all.print(&format!("{count} buckets, reserve {reserve}%, wait {}, {name}", wait.0 / MS));
            seen.push((reserve, all.ppm()));
        }
    }
    assert!(seen.iter().all(|(_, (denied, waited))| denied + waited < 40_000), "{seen:?}");
}

/// Offers one region five times the limit after 90 idle seconds. Returns the first second's admissions in
/// thousandths of the ideal, and the number of lease requests.
fn spike(limit: &(u64, u64), rtt: i64, wait: Micros) -> (usize, i64) {
    let mut net = Net::apart(strict(limit.0, Unit::Second, limit.1), 3, rtt);
    net.wait = wait;
    net.arrive(s(90), &mut |_, _, _| 0);
    let rate = 5_000 * limit.0 as i64;
    let mut poisson = Poisson::new(&mut net, vec![0, rate, 0]);
    poisson.run(&mut net, s(92));
    let end = s(91).0;
    let admitted = net.outcomes.iter().filter(|o| o.admitted && o.end < end).count();
    let ideal = net.outcomes.iter().filter(|o| o.ideal && o.at < end).count();
    (admitted * 1_000 / ideal, net.lease_requests)
}

#[test]
fn a_spike_on_an_idle_bucket_is_served() {
    let mut seen = Vec::new();
    for rtt in [80, 200] {
        for limit in [(1_000, 2_000), (1_000, 1_000), (100, 100), (10, 20)] {
            for wait in [WAIT, Micros::ZERO] {
                let (used, lease_requests) = spike(&limit, rtt, wait);
                println!(
                    "{}/s, burst {}, {rtt} ms, wait {}: {used} thousandths of the ideal in the first second, {lease_requests} lease requests",
                    limit.0,
                    limit.1,
                    wait.0 / MS
                );
                if wait == WAIT {
                    // Of the 30 tokens of the smallest limit, the floor leaves two in the other regions.
                    let least = if rtt > 100 { 720 } else { 885 } - if limit.1 == 20 { 67 } else { 0 };
                    seen.push((rtt, limit, used, used >= least));
                }
            }
        }
    }
    assert!(seen.iter().all(|(.., fine)| *fine), "{seen:?}");
}

/// The result of draining a slow limit's burst and then sending one caller per refilled token. Each caller
/// retries every 500 ms until admitted.
#[derive(Debug)]
struct SlowRun {
    /// Requests of the initial burst that were admitted.
    burst: usize,
    /// Tokens refilled after the burst.
    accrued: usize,
    used: usize,
    /// The mean delay from a token's refill to its use.
    mean_ms: i64,
    p90_ms: i64,
    longest: i64,
}

const RETRY_GAP: i64 = 500 * MS;

fn slow(policy: &Policy, rtt: i64, pick_region: fn(usize) -> usize, time: Micros) -> SlowRun {
    let mut net = Net::apart(policy.clone(), 3, rtt);
    net.wait = if rtt > 100 { WAIT + WAIT } else { WAIT };
    net.arrive(s(60), &mut |_, _, _| 0);
    let rate = net.limit.0.discount(DRIFT_PPM);
    let mut left = net.limit.1.floor() as usize;
    net.arrive(s(60) + Micros(STEP), &mut |_, i, _| {
        if i == pick_region(0) { std::mem::take(&mut left) } else { 0 }
    });
    let burst = net.outcomes.len();
    let every = rate.time_for(Tokens::whole(1)).unwrap();
    // Each caller's arrival time, region and last attempt.
    let mut callers: Vec<(i64, usize, Option<usize>)> = Vec::new();
    let (mut delays, mut accrued) = (Vec::new(), 0);
    while net.now < (s(60) + time).0 {
        if net.now >= s(60).0 + every.0 * (accrued + 1) {
            accrued += 1;
            callers.push((net.now, pick_region(accrued as usize), None));
        }
        callers.retain_mut(|(came, region, last)| {
            let outcome = last.map(|number| net.outcomes[number]);
            if let Some(outcome) = outcome.filter(|outcome| outcome.admitted) {
                delays.push((outcome.end - *came) / MS);
                return false;
            }
            if outcome.is_none_or(|outcome| outcome.at + RETRY_GAP <= net.now) {
                *last = Some(net.outcomes.len());
                net.request(*region);
            }
            true
        });
        let next = Micros(net.now + STEP);
        net.arrive(next, &mut |_, _, _| 0);
    }
    delays.sort_unstable();
    SlowRun {
        burst: net.outcomes[..burst].iter().filter(|o| o.admitted).count(),
        accrued: accrued as usize,
        used: delays.len(),
        mean_ms: delays.iter().sum::<i64>() / delays.len().max(1) as i64,
        p90_ms: delays.get(delays.len() * 9 / 10).copied().unwrap_or(0),
        longest: delays.last().copied().unwrap_or(0),
    }
}

#[test]
fn every_token_of_a_slow_limit_is_usable_anywhere() {
    let ways: [(&str, RegionPicker); 5] = [
        ("region 0, the leader", |_| 0),
        ("region 1", |_| 1),
        ("region 2", |_| 2),
        ("in turn", |number| number % 3),
        ("hopping", |number| (number / 5) % 3),
    ];
    let limits = [
        (unreserved(strict(10, Unit::Minute, 10)), s(600)),
        (strict(10, Unit::Minute, 1), s(600)),
        (strict(10, Unit::Minute, 60), s(600)),
        (strict(1, Unit::Minute, 5), s(1_800)),
        (strict(1, Unit::Minute, 1), s(1_800)),
        (unreserved(strict(100, Unit::Hour, 20)), s(1_800)),
    ];
    let (some, rtts) = if figures() { (limits.len(), vec![80, 200]) } else { (4, vec![80]) };
    for (limit, time) in limits.into_iter().take(some) {
        for rtt in &rtts {
            for (name, pick_region) in ways {
                let seen = slow(&limit, *rtt, pick_region, time);
                println!(
                    "{}, {rtt} ms, {name}: {} of the burst, {} of {} afterwards, {} ms after they accrued on average, nine in ten within {} ms, all within {} ms",
                    limit.limit, seen.burst, seen.used, seen.accrued, seen.mean_ms, seen.p90_ms, seen.longest
                );
                let whole = limit.limit.to_string().rsplit(' ').next().unwrap().parse::<usize>().unwrap();
                let locked = if whole == 60 { 2 } else { 0 };
                assert_eq!(seen.burst + locked, whole);
                assert!(seen.used * 100 >= seen.accrued * 85, "{seen:?}");
                let soon = [(5, 15_000), (10, 40_000)].into_iter().find(|(burst, _)| *burst == whole);
                let all = |(_, soon)| seen.used == seen.accrued && seen.longest < soon;
                assert!(soon.is_none_or(all), "{seen:?}");
            }
        }
    }
}
