//! `recovery`: the cluster serves demand again after faults end.

use super::spans::disturbed;
use super::verdict::{Breach, Invariant, Verdict};
use crate::figures::{decimal, seconds, tokens};
use crate::oracle::{History, LimitVersion, Mode, Outcome, Request};
use quorate_quota::amount::{Level, MICROS_PER_SECOND, Micros, Rate, Tokens};
use quorate_quota::guarantee::{LEASE_REQUEST_GAP, RTT_ASSUMED};
use quorate_quota::lease_times::LEASE_MAX;

/// The run must continue at least this long after recovery to be judged.
const JUDGED_MIN: Micros = Micros::seconds(3);
/// The ideal limiter must admit at least this many of the largest request per region for the run to be
/// judged.
const REQUESTS_MIN: i64 = 10;

/// From one [recovery time](crate::oracle::Params::recovery_of) after the last fault or policy change, the
/// cluster keeps up with an ideal limiter.
///
/// It admits at least [`served_percent`](crate::oracle::Params::served_percent) of the ideal. Each region
/// admits at least [`fair_percent`](crate::oracle::Params::fair_percent) of its fair share: its reserve and
/// an equal part of the pool. The tolerance is one largest request per region.
///
/// The ideal limiter has no latency, but follows the rules. A region spends its own reserve, then the pool,
/// and never another's reserve. Buckets start empty, and rates are discounted for drift. A small burst caps
/// the rate at `burst / move time` (see docs/guarantees.md).
#[derive(Clone, Copy, Debug)]
pub struct Recovery;

impl Invariant for Recovery {
    fn name(&self) -> &'static str {
        "recovery"
    }

    fn promise(&self) -> &'static str {
        "Two leases (or the stated time) after the last fault is over, the demand is served again, up to the limit, everywhere."
    }

    fn check(&self, history: &History) -> Verdict {
        let mut breaches = Vec::new();
        let mut held = Vec::new();
        let mut reasons = Vec::new();
        for limit in 0..history.limits.len() {
            match judge(history, limit) {
                Ok(Served { breaches: found, detail }) => {
                    breaches.extend(found);
                    held.push(detail);
                }
                Err(why) => reasons.push(why),
            }
        }
        Verdict::from_breaches(breaches, || {
            match held.into_iter().reduce(|a, b| if a.0 <= b.0 { a } else { b }) {
                Some((_, detail)) => Verdict::Held { detail },
                None => Verdict::NotApplicable {
                    why: reasons.into_iter().next().unwrap_or_else(|| "there is no limit".into()),
                },
            }
        })
    }
}

struct Served {
    breaches: Vec<Breach>,
    /// The admitted part of the ideal in hundredths of a percent, and its description.
    detail: (i64, String),
}

fn judge(history: &History, limit: usize) -> Result<Served, String> {
    let watched = &history.limits[limit];
    let version = watched.editions.last().ok_or("a limit has no policy")?;
    if version.is_unlimited() {
        return Err("the limit was lifted".into());
    }
    let recovery = history.params.recovery_of(watched);
    if let Some(breach) = stuck_change(history, limit, version, recovery) {
        return Ok(Served { breaches: vec![breach], detail: (0, String::new()) });
    }
    let over = disturbed(history, limit).end().unwrap_or_default().max(history.healed.unwrap_or_default());
    let start = over.max(version.from) + recovery;
    if history.end - start < JUDGED_MIN {
        return Err(format!(
            "the run ended less than {} and {} of recovery after the last fault or change",
            seconds(JUDGED_MIN),
            seconds(recovery)
        ));
    }
    let mut requests: Vec<&Request> =
        history.demand(limit).filter(|r| r.sent >= start && r.cost.is_positive()).collect();
    requests.sort_unstable_by_key(|r| r.sent);
    let regions = i64::try_from(history.regions.len().max(1)).unwrap_or(i64::MAX);
    let largest = requests.iter().map(|r| r.cost).max().unwrap_or_default();
    let tolerance = largest.mul_div(regions, 1);
    let mut ideal = IdealLimiter::new(history, version, start);
    let served = TokenCounts::of(&requests, None, |r| ideal.admits(r));
    if !served.ideal.is_positive() || served.ideal < tolerance.mul_div(REQUESTS_MIN, 1) {
        return Err("too little was asked for after recovery".into());
    }

    let mut breaches = Vec::new();
    let mut require = |region: Option<usize>, counts: &TokenCounts, percent: i64, tolerance: Tokens| {
        if counts.admitted + tolerance < counts.ideal.percent(percent) {
            let detail = counts.describe(history, limit, region, start, percent);
            breaches.push(Breach { detail, span: (start, history.end), limit: Some(limit), region });
        }
    };
    require(None, &served, history.params.served_percent, tolerance);
    for region in 0..history.regions.len() {
        let mut share = IdealLimiter::share(history, version, start, region);
        let counts = TokenCounts::of(&requests, Some(region), |r| share.admits(r));
        require(Some(region), &counts, history.params.fair_percent, largest);
    }
    let percent = served.admitted.mul_div(10_000, served.ideal.0.max(1)).0;
    let detail = served.describe(history, limit, None, start, history.params.served_percent);
    Ok(Served { breaches, detail: (percent, detail) })
}

/// Reports a policy change that has not settled long after the last fault.
fn stuck_change(history: &History, limit: usize, version: &LimitVersion, recovery: Micros) -> Option<Breach> {
    let faults = history.faults.iter().map(|f| f.to.unwrap_or(Micros::MAX)).max().unwrap_or_default();
    let since = faults.max(version.from).max(history.healed.unwrap_or_default());
    (version.changing && history.end - since > recovery + LEASE_MAX).then(|| Breach {
        detail: format!(
            "`{}`: the change of policy of {} is still under way, though nothing was in its way since {}",
            history.limits[limit].name,
            seconds(version.from),
            seconds(since)
        ),
        span: (since, history.end),
        limit: Some(limit),
        region: None,
    })
}

#[derive(Default)]
struct TokenCounts {
    requested: Tokens,
    ideal: Tokens,
    admitted: Tokens,
}

impl TokenCounts {
    fn of(requests: &[&Request], region: Option<usize>, mut ideal: impl FnMut(&Request) -> bool) -> Self {
        let mut counts = Self::default();
        for request in requests.iter().filter(|r| region.is_none_or(|region| r.region == region)) {
            counts.requested += request.cost;
            counts.ideal += if ideal(request) { request.cost } else { Tokens::ZERO };
            counts.admitted += if request.outcome == Outcome::Allowed { request.cost } else { Tokens::ZERO };
        }
        counts
    }

    fn describe(
        &self,
        history: &History,
        limit: usize,
        region: Option<usize>,
        start: Micros,
        percent: i64,
    ) -> String {
        let place =
            region.and_then(|i| history.regions.get(i)).map_or(String::new(), |name| format!(" in {name}"));
        let share = self.admitted.mul_div(100 * 1_000_000, self.ideal.0.max(1)).0;
        format!(
            "`{}`{place}: from {} on {} tokens were asked for; of {} that could be admitted, {} were: {}% ({percent}% promised)",
            history.limits[limit].name,
            seconds(start),
            tokens(self.requested),
            tokens(self.ideal),
            tokens(self.admitted),
            decimal(share, 1),
        )
    }
}

/// A limiter whose regions reach the pool without latency.
struct IdealLimiter {
    reserves: Vec<Bucket>,
    pool: Bucket,
}

struct Bucket {
    level: Level,
    at: Micros,
    rate: Rate,
    cap: Tokens,
}

impl IdealLimiter {
    fn new(history: &History, version: &LimitVersion, start: Micros) -> Self {
        let reserves: Vec<_> = (0..history.regions.len()).map(|region| version.reserve(region)).collect();
        let bucket = |(rate, cap)| Bucket::new(history.params.rate_min(rate), cap, start);
        Self { pool: bucket(pool(version, &reserves)), reserves: reserves.into_iter().map(bucket).collect() }
    }

    /// A limiter with only this region's fair share, which it gets however high the others' demand is.
    fn share(history: &History, version: &LimitVersion, start: Micros, region: usize) -> Self {
        let mut ideal = Self::new(history, version, start);
        let regions = i64::try_from(history.regions.len().max(1)).unwrap_or(i64::MAX);
        (ideal.pool.rate, ideal.pool.cap) =
            (ideal.pool.rate.mul_div(1, regions), ideal.pool.cap.mul_div(1, regions));
        for (other, reserve) in ideal.reserves.iter_mut().enumerate() {
            (reserve.rate, reserve.cap) =
                if other == region { (reserve.rate, reserve.cap) } else { Default::default() };
        }
        ideal
    }

    fn admits(&mut self, request: &Request) -> bool {
        let Some(own) = self.reserves.get_mut(request.region) else { return false };
        own.advance(request.sent);
        self.pool.advance(request.sent);
        if own.level.tokens + self.pool.level.tokens < request.cost {
            return false;
        }
        let reserved = own.level.tokens.min(request.cost);
        own.level.tokens -= reserved;
        self.pool.level.tokens -= request.cost - reserved;
        true
    }
}

impl Bucket {
    fn new(rate: Rate, cap: Tokens, at: Micros) -> Self {
        Self { level: Level::default(), at, rate, cap }
    }

    fn advance(&mut self, now: Micros) {
        self.level.accrue(self.rate, now - self.at, self.cap);
        self.at = now;
    }
}

/// The pool's rate and burst. The rate is capped at what the burst can carry between two lease requests.
pub(super) fn pool(version: &LimitVersion, reserves: &[(Rate, Tokens)]) -> (Rate, Tokens) {
    if version.mode == Mode::Split {
        return (Rate::ZERO, Tokens::ZERO);
    }
    let (rate, burst): (Rate, Tokens) =
        (reserves.iter().map(|r| r.0).sum(), reserves.iter().map(|r| r.1).sum());
    let moving = Rate(version.cap().mul_div(MICROS_PER_SECOND, (RTT_ASSUMED + LEASE_REQUEST_GAP).0).0);
    ((version.rate.min(moving) - rate).or_zero(), (version.burst - burst).or_zero())
}

#[cfg(test)]
mod tests {
    use super::super::synthetic::*;
    use super::*;

    /// 100/s with a burst of 100; each of two regions reserves 10%.
    fn history() -> History {
        let reserve = (Rate::per_second(10), Tokens::whole(10));
        let mut history = history_of(
            2,
            vec![LimitVersion { reserves: vec![reserve; 2], ..version(0, Mode::Strict, 100, 100) }],
        );
        history.fault(0, ms(5_000), ms(10_000), "partitioned").isolates = true;
        history.healed = Some(ms(10_000));
        history
    }

    /// Adds 40 requests per second from second `from` on. `admitted` of each 40 are allowed.
    fn load(history: &mut History, region: i64, from: i64, admitted: i64) {
        for i in from * 40..60 * 40 {
            let outcome = if i % 40 < admitted { Outcome::Allowed } else { Outcome::Denied };
            history.add_request(region, ms(i * 25), ms(i * 25 + 1), outcome);
        }
    }

    fn check(history: &History) -> Verdict {
        Recovery.check(history)
    }

    #[test]
    fn demand_that_is_served_passes() {
        let mut history = history();
        load(&mut history, 0, 30, 40);
        load(&mut history, 1, 30, 40);
        let verdict = check(&history);
        assert!(matches!(&verdict, Verdict::Held { detail } if detail.contains(": 100")), "{verdict:?}");
    }

    #[test]
    fn denials_before_recovery_do_not_count() {
        let mut history = history();
        load(&mut history, 0, 0, 0);
        history.requests.retain(|r| r.sent < ms(30_000));
        load(&mut history, 0, 30, 40);
        assert!(!check(&history).is_broken());
    }

    #[test]
    fn demand_that_is_not_served_is_a_breach() {
        let mut history = history();
        load(&mut history, 0, 30, 37);
        load(&mut history, 1, 30, 37);
        let verdict = check(&history);
        let [breach] = verdict.breaches() else { panic!("{verdict:?}") };
        assert_eq!((breach.span, breach.region), ((ms(30_000), ms(60_000)), None));
        assert!(breach.detail.contains("2,220 were: 92.6% (95% promised)"), "{}", breach.detail);
    }

    #[test]
    fn a_starved_region_is_a_breach_even_if_the_limit_is_used() {
        let mut history = history();
        load(&mut history, 0, 30, 5);
        load(&mut history, 1, 30, 40);
        (0..3).for_each(|_| load(&mut history, 1, 30, 19));
        let verdict = check(&history);
        let [breach] = verdict.breaches() else { panic!("{verdict:?}") };
        assert_eq!(breach.region, Some(0), "{breach:?}");
    }

    #[test]
    fn the_ideal_excludes_an_idle_regions_reserve() {
        let mut history = history();
        (0..3).for_each(|_| load(&mut history, 0, 30, 29));
        assert!(!check(&history).is_broken(), "90/s is all that one region can have");
        history.limits[0].editions[0].reserves = vec![];
        assert!(check(&history).is_broken(), "without reserves it is 100/s");
    }

    #[test]
    fn a_small_burst_need_not_carry_the_rate() {
        let mut history = history();
        history.limits[0].editions[0].burst = Tokens::whole(23);
        load(&mut history, 0, 30, 25);
        load(&mut history, 1, 30, 25);
        assert!(!check(&history).is_broken(), "23 tokens each 450 ms are 51/s");
        history.limits[0].editions[0].burst = Tokens::whole(30);
        assert!(check(&history).is_broken(), "30 are 67/s");
    }

    #[test]
    fn a_split_region_must_serve_its_share() {
        let mut history = history();
        history.limits[0].editions[0].mode = Mode::Split;
        load(&mut history, 0, 30, 10);
        assert!(!check(&history).is_broken());
        history.requests.clear();
        load(&mut history, 0, 30, 8);
        assert!(check(&history).is_broken());
    }

    #[test]
    fn does_not_apply_without_enough_traffic_after_recovery() {
        let mut history = history();
        assert!(matches!(check(&history), Verdict::NotApplicable { .. }), "there are no requests");
        load(&mut history, 0, 0, 0);
        history.end = ms(32_000);
        assert!(
            matches!(check(&history), Verdict::NotApplicable { .. }),
            "the run ends too soon after recovery"
        );
        history.end = ms(60_000);
        assert!(check(&history).is_broken());
        history.faults[0].to = None;
        assert!(matches!(check(&history), Verdict::NotApplicable { .. }), "the fault is not over");
    }

    #[test]
    fn a_stated_recovery_time_overrides_the_default() {
        let mut history = history();
        load(&mut history, 0, 30, 40);
        history.requests.iter_mut().filter(|r| r.sent < ms(45_000)).for_each(|r| r.outcome = Outcome::Denied);
        assert!(check(&history).is_broken());
        history.params.recovery = Some(ms(35_000));
        assert!(!check(&history).is_broken());
    }

    #[test]
    fn a_limit_that_was_lifted_is_not_judged() {
        let mut history = history();
        load(&mut history, 0, 30, 0);
        history.limits[0].editions.push(LimitVersion::unlimited(ms(11_000)));
        assert!(matches!(check(&history), Verdict::NotApplicable { .. }));
    }

    #[test]
    fn a_change_of_policy_that_never_ends_is_a_breach() {
        let mut history = history();
        load(&mut history, 0, 30, 40);
        let changing = LimitVersion { changing: true, ..version(12_000, Mode::Strict, 100, 100) };
        history.limits[0].editions.push(changing);
        assert!(!check(&history).is_broken(), "the change may still settle");
        history.end = ms(100_000);
        assert!(check(&history).detail().contains("still under way"));
    }
}
