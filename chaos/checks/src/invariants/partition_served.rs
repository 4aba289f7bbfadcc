//! `partition-served`: what `on_partition: keep` and `local` promise both sides of a partition.

use super::recovery::pool;
use super::verdict::{Breach, Invariant, Verdict};
use crate::figures::tokens;
use crate::oracle::{FaultSpan, History, LimitVersion, Outcome, Request};
use quorate_quota::amount::{Level, Micros, Rate, Tokens};
use quorate_quota::policy::OnPartition;

/// By this time after a cut, ordinary leases have ended and gone to the majority.
const LAPSED: Micros = Micros::seconds(18);
/// A side must admit this part of what an ideal bucket of its promised size does.
const SERVED_PERCENT: i64 = 80;
/// A side is judged if that bucket admits so many requests.
const REQUESTS_MIN: usize = 20;

/// Once ordinary leases have ended, each side of a partition keeps up with an ideal bucket that starts empty.
///
/// - With `local`, a region that is cut off has the whole limit.
/// - With `keep`, it has its lease up to half of the pool, if no other region was called before.
/// - With either, the majority has at least half of the pool.
///
/// It covers token buckets that never change, in partitions that overlap no other fault.
#[derive(Clone, Copy, Debug)]
pub struct PartitionServed;

/// Some regions, and the rate and burst that they are promised together.
type Side = (Vec<usize>, (Rate, Tokens));

impl Invariant for PartitionServed {
    fn name(&self) -> &'static str {
        "partition-served"
    }

    fn promise(&self) -> &'static str {
        "A region that is cut off serves its lease up to half of the pool (keep), or the limit (local). The majority lacks at most half."
    }

    fn check(&self, history: &History) -> Verdict {
        let mut found = Vec::new();
        for cut in history.faults.iter().filter(|fault| is_plain_partition(history, fault)) {
            let span = (cut.from + LAPSED, cut.to.unwrap_or(history.end));
            for (limit, watched) in history.limits.iter().enumerate() {
                let [version] = &watched.editions[..] else { continue };
                let sides = sides(history, limit, version, cut);
                found.extend(sides.iter().filter_map(|side| served(history, limit, side, span)));
            }
        }
        found.sort_by_key(|(percent, _)| *percent);
        let Some((_, worst)) = found.first() else {
            return Verdict::NotApplicable {
                why: "no rate with `keep` or `local` was in demand in a long partition".into(),
            };
        };
        let detail = format!("the least of {}: {}", found.len(), worst.detail);
        let breaches = found.into_iter().filter(|(percent, _)| *percent < SERVED_PERCENT);
        Verdict::from_breaches(breaches.map(|(_, breach)| breach).collect(), || Verdict::Held { detail })
    }
}

/// Whether it is a loss of quorum that overlaps only its own cause, and no region was disabled before.
fn is_plain_partition(history: &History, cut: &FaultSpan) -> bool {
    let earlier = || history.faults.iter().filter(|fault| fault.from < cut.to.unwrap_or(history.end));
    let overlapping = earlier().filter(|fault| fault.to.is_none_or(|to| to + LAPSED > cut.from));
    cut.isolates && overlapping.count() <= 2 && !earlier().any(|fault| fault.disables)
}

fn sides(history: &History, limit: usize, version: &LimitVersion, cut: &FaultSpan) -> Vec<Side> {
    let (rate, burst) = pool(version, &version.reserves);
    let half = (rate.percent(50), burst.percent(50));
    let own = |region: usize| match version.is_local() {
        true => Some((version.rate, version.burst)),
        false => sole_lease(history, limit, region, cut.from)
            .map(|lease| (lease.0.min(half.0), lease.1.min(half.1))),
    };
    if matches!(version.on_partition, None | Some(OnPartition::Reserve)) {
        return Vec::new();
    }
    let majority = (0..history.regions.len()).filter(|region| !cut.regions.contains(region)).collect();
    cut.regions
        .iter()
        .filter_map(|region| Some((vec![*region], own(*region)?)))
        .chain([(majority, half)])
        .collect()
}

/// The region's lease a moment before `at`. Regions that all hold leases share the half that may be kept.
fn sole_lease(history: &History, limit: usize, region: usize, at: Micros) -> Option<(Rate, Tokens)> {
    if history.requests.iter().any(|r| r.limit == limit && r.sent < at && r.region != region) {
        return None;
    }
    let samples = history.samples.iter().filter(|s| (s.limit, s.by) == (limit, region) && s.at < at);
    samples.max_by_key(|sample| sample.at)?.lent.iter().copied().max()
}

/// The percentage of the ideal that a side admitted, and its description.
fn served(
    history: &History,
    limit: usize,
    (regions, (rate, burst)): &Side,
    span: (Micros, Micros),
) -> Option<(i64, Breach)> {
    let is_own = |r: &&Request| regions.contains(&r.region) && (span.0..span.1).contains(&r.sent);
    let mut requests = Vec::from_iter(history.demand(limit).filter(is_own));
    requests.sort_unstable_by_key(|request| request.sent);
    let admitted: Tokens = requests.iter().filter(|r| r.outcome == Outcome::Allowed).map(|r| r.cost).sum();
    let (mut level, mut last) = (Level::default(), span.0);
    requests.retain(|request| {
        level.accrue(history.params.rate_min(*rate), request.sent - last, *burst);
        last = request.sent;
        let fits = request.cost.is_positive() && level.tokens >= request.cost;
        level.tokens -= if fits { request.cost } else { Tokens::ZERO };
        fits
    });
    let ideal: Tokens = requests.iter().map(|request| request.cost).sum();
    let names =
        Vec::from_iter(regions.iter().filter_map(|region| history.regions.get(*region)).cloned()).join(", ");
    let name = &history.limits[limit].name;
    let detail = format!(
        "`{name}` in {names} admitted {} tokens, where {} were promised",
        tokens(admitted),
        tokens(ideal)
    );
    let breach = Breach { detail, span, limit: Some(limit), region: regions.first().copied() };
    (requests.len() >= REQUESTS_MIN).then(|| (admitted.mul_div(100, ideal.0).0, breach))
}

#[cfg(test)]
mod tests {
    use super::super::synthetic::*;
    use super::*;
    use crate::oracle::{Mode, PoolSample};

    /// Region 2 holds the whole pool of 10/s and is cut off. `region` gets 10 requests a second, and admits
    /// some.
    fn verdict(on_partition: OnPartition, region: i64, admitted: i64) -> Verdict {
        let version =
            LimitVersion { on_partition: Some(on_partition), ..version(0, Mode::Approximate, 10, 20) };
        let lent = vec![(version.rate, version.burst)];
        let mut history = history_of(3, vec![version]);
        history.samples.push(PoolSample { by: 2, lent, ..PoolSample::default() });
        history.fault(2, ms(1_000), ms(60_000), "no quorum").isolates = true;
        for n in 10..600 {
            let outcome = if n % 10 < admitted { Outcome::Allowed } else { Outcome::Denied };
            history.add_request(region, ms(n * 100), ms(n * 100), outcome);
        }
        PartitionServed.check(&history)
    }

    #[test]
    fn each_side_must_serve_what_its_setting_promises() {
        use OnPartition::{Keep, Local, Reserve};
        for (setting, region, enough, too_few) in [(Keep, 2, 5, 3), (Keep, 0, 5, 3), (Local, 2, 10, 7)] {
            assert!(
                matches!(verdict(setting, region, enough), Verdict::Held { .. }),
                "{setting:?} in {region}"
            );
            assert!(verdict(setting, region, too_few).is_broken(), "{setting:?} in {region}");
        }
        assert!(matches!(verdict(Reserve, 2, 0), Verdict::NotApplicable { .. }));
    }
}
