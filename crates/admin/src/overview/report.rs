//! Builds the traffic report that this region sends to its peers, from the readings of the limiter's traffic
//! meter. A report calls a policy *complete* if it lists all of that policy's buckets that have traffic.

use super::decisions::RecentDecisions;
use super::outcomes::RecentOutcomes;
use quorate_limiter::meter::{MeterReading, per_second};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_server::state::{
    PEER_REPORT_BYTES_MAX, PeerBucket, PeerHotBucket, PeerReport, RateState, RegionReport, RequestRates,
};
use quorate_telemetry::metrics::Outcomes;
use std::collections::{BTreeMap, HashMap};

/// The most buckets in a report.
pub const BUCKETS_MAX: usize = 32;
/// The most policies in a report.
const POLICIES_MAX: usize = 256;
/// A policy stays out of [`PeerReport::complete`] for this many reports after it had traffic in a bucket that
/// the report does not list.
const INCOMPLETE_FOR_REPORTS: u32 = 60;

/// Moving averages of the traffic by policy and by bucket, in thousandths of a token per second.
#[derive(Debug, Default)]
pub struct SmoothedRates {
    policies: BTreeMap<String, RateState>,
    buckets: HashMap<BucketId, RateState>,
    /// By policy, the number of reports until it counts as complete again.
    incomplete: BTreeMap<String, u32>,
    decisions: RecentDecisions,
    outcomes: RecentOutcomes,
    /// This daemon's counts of allowed and denied requests at the last report, and the whole region's
    /// smoothed request rates.
    requests: ([u64; 2], RateState),
}

/// Builds this region's report from a `reading` of the meter, which covers the last `time`. `held` has the
/// store's state of the busiest buckets, and `name` finds a policy's name by its id.
pub fn report(
    averages: &mut SmoothedRates,
    reading: &MeterReading,
    held: &HashMap<BucketId, PeerBucket>,
    region: RegionReport,
    time: Micros,
    name: impl Fn(u32) -> Option<String>,
) -> PeerReport {
    let before = std::mem::take(&mut averages.buckets);
    let mut buckets = Vec::new();
    let mut listed: HashMap<u32, Tokens> = HashMap::new();
    let mut incomplete = Vec::new();
    for bucket in &reading.buckets {
        let Some(policy) = name(bucket.policy) else { continue };
        let (admitted, denied) = (per_second(bucket.admitted, time), per_second(bucket.denied, time));
        let rate = smoothed(before.get(&bucket.bucket), thousandths(admitted), thousandths(denied));
        averages.buckets.insert(bucket.bucket, rate);
        if buckets.len() >= BUCKETS_MAX {
            incomplete.push(policy);
            continue;
        }
        *listed.entry(bucket.policy).or_default() += bucket.admitted + bucket.denied;
        buckets.push(PeerHotBucket {
            policy,
            bucket: bucket.bucket.to_string(),
            what: bucket.label.to_string(),
            admitted: rate.admitted,
            denied: rate.denied,
            remaining: bucket.remaining,
            holds: held.get(&bucket.bucket).copied(),
        });
    }
    let mut policies: BTreeMap<String, RateState> = BTreeMap::new();
    for (id, policy) in &reading.policies {
        let Some(name) = name(*id) else { continue };
        let rate = RateState {
            admitted: thousandths(per_second(policy.admitted, time)),
            denied: thousandths(per_second(policy.denied, time)),
            fallbacks: thousandths(per_second(count(policy.fallbacks), time)),
            ..RateState::default()
        };
        if policy.admitted + policy.denied > listed.get(id).copied().unwrap_or_default() {
            incomplete.push(name.clone());
        }
        policies.insert(name, rate);
    }
    averages.policies(&mut policies);
    averages.decisions.add(reading.decisions.clone(), time);
    averages.add_decisions(&mut policies, &name);
    averages.outcomes.fill(&mut policies, name);
    keep_busiest(&mut policies, POLICIES_MAX);
    averages.incomplete.retain(|_, left| {
        *left = left.saturating_sub(1);
        *left > 0
    });
    averages.incomplete.extend(incomplete.into_iter().map(|name| (name, INCOMPLETE_FOR_REPORTS)));
    let complete = policies.keys().filter(|name| !averages.incomplete.contains_key(*name)).cloned().collect();
    bounded(PeerReport { region, policies, complete, buckets, requests: None })
}

impl SmoothedRates {
    /// Adds each policy's request outcomes during the `time` that the next report covers. `contact_count` is
    /// the region's [number of reachable peers and leader](crate::status::region::contact_count).
    pub fn add_outcomes(&mut self, counts: Vec<(u32, Outcomes)>, time: Micros, contact_count: usize) {
        self.outcomes.add(counts, time, contact_count);
    }

    /// Whether the region reaches more peers, or a leader again, since its last report, as when a partition
    /// heals.
    pub fn has_just_healed(&self, contact_count: usize) -> bool {
        self.outcomes.contact_count.is_some_and(|before| before < contact_count)
    }

    /// The region's rates of allowed and denied requests. `totals` are this daemon's own counts, `time` has
    /// passed since the last call, and `replicas` has each replica's requests per second.
    pub fn requests(&mut self, totals: [u64; 2], time: Micros, replicas: &[[u64; 2]]) -> RequestRates {
        let (before, rates) = self.requests;
        let [admitted, denied] = [0, 1].map(|result| {
            let own = per_second(count(totals[result].saturating_sub(before[result])), time);
            thousandths(own + replicas.iter().map(|replica| count(replica[result])).sum())
        });
        let rates = smoothed(Some(&rates), admitted, denied);
        self.requests = (totals, rates);
        RequestRates { admitted: rates.admitted, denied: rates.denied }
    }

    /// Replaces the `measured` rates of the policies with their moving averages. A policy without new traffic
    /// stays listed until its average decays to zero.
    fn policies(&mut self, measured: &mut BTreeMap<String, RateState>) {
        for (name, before) in &self.policies {
            let now = measured.entry(name.clone()).or_default();
            let fallbacks = now.fallbacks;
            *now = RateState { fallbacks, ..smoothed(Some(before), now.admitted, now.denied) };
        }
        measured.retain(|_, rate| *rate != RateState::default());
        self.policies.clone_from(measured);
    }

    /// Adds the last minute's decisions, also of policies whose rates have decayed to zero.
    fn add_decisions(
        &self,
        policies: &mut BTreeMap<String, RateState>,
        name: impl Fn(u32) -> Option<String>,
    ) {
        for (id, decisions) in self.decisions.totals() {
            let Some(name) = name(id) else { continue };
            let state = policies.entry(name).or_default();
            (state.decisions, state.waited) = (decisions.all, decisions.waited);
        }
    }
}

fn keep_busiest(policies: &mut BTreeMap<String, RateState>, most: usize) {
    if policies.len() > most {
        let mut all = Vec::from_iter(std::mem::take(policies));
        all.sort_by_key(|(_, r)| {
            std::cmp::Reverse((r.lawful_denied, r.admitted.saturating_add(r.denied), r.decisions))
        });
        policies.extend(all.into_iter().take(most));
    }
}

/// An exponential moving average that weights the new reading by 3/5. Rates below 0.01 tokens per second
/// become zero.
fn smoothed(before: Option<&RateState>, admitted: u64, denied: u64) -> RateState {
    let Some(before) = before else { return RateState { admitted, denied, ..RateState::default() } };
    let mean = |old: u64, new: u64| {
        let mean = old.saturating_mul(2).saturating_add(new.saturating_mul(3)) / 5;
        if mean < 10 { 0 } else { mean }
    };
    RateState {
        admitted: mean(before.admitted, admitted),
        denied: mean(before.denied, denied),
        ..RateState::default()
    }
}

fn thousandths(tokens: Tokens) -> u64 {
    u64::try_from(tokens.0 / 1_000).unwrap_or(0)
}

fn count(n: u64) -> Tokens {
    Tokens(i64::try_from(n).unwrap_or(i64::MAX).saturating_mul(1_000_000))
}

/// Shrinks a report to [`PEER_REPORT_BYTES_MAX`]. JSON may need six bytes for each character of a
/// description.
fn bounded(mut report: PeerReport) -> PeerReport {
    let size = |report: &PeerReport| serde_json::to_vec(report).map_or(usize::MAX, |bytes| bytes.len());
    while size(&report) > PEER_REPORT_BYTES_MAX && !report.buckets.is_empty() {
        report.buckets.truncate(report.buckets.len() / 2);
        report.complete.clear();
    }
    while size(&report) > PEER_REPORT_BYTES_MAX && !report.policies.is_empty() {
        let most = report.policies.len() / 2;
        keep_busiest(&mut report.policies, most);
        report.complete.clear();
    }
    report
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_limiter::meter::{BucketReading, Decisions, PolicyReading};

    fn reading(buckets: u8, admitted: i64, all: i64) -> MeterReading {
        let bucket = |n: u8| BucketReading {
            bucket: BucketId([n; 16]),
            policy: 1,
            label: format!("tenant={n}").into(),
            admitted: Tokens::whole(admitted),
            denied: Tokens::ZERO,
            unchecked: Tokens::ZERO,
            refunded: Tokens::ZERO,
            total: Tokens::whole(admitted),
            remaining: 5,
            idle: 0,
        };
        let policy = PolicyReading { admitted: Tokens::whole(all), ..PolicyReading::default() };
        MeterReading {
            policies: [(1, policy)].into(),
            buckets: (0..buckets).map(bucket).collect(),
            ..MeterReading::default()
        }
    }

    fn report_after(averages: &mut SmoothedRates, reading: &MeterReading, millis: i64) -> PeerReport {
        let name = |id| (id == 1).then(|| "p".to_owned());
        report(averages, reading, &HashMap::new(), RegionReport::default(), Micros::millis(millis), name)
    }

    #[test]
    fn a_region_s_requests_are_those_of_its_member_and_replicas() {
        let mut averages = SmoothedRates::default();
        let rates =
            (1..20).map(|n| averages.requests([20 * n, 2 * n], Micros::seconds(2), &[[5, 0], [1, 3]]));
        let last = Vec::from_iter(rates).pop().unwrap();
        assert_eq!([last.admitted, last.denied].map(|rate| rate.div_ceil(10)), [1_600, 400]);
    }

    #[test]
    fn rates_use_elapsed_time_and_are_smoothed() {
        let mut averages = SmoothedRates::default();
        let first = report_after(&mut averages, &reading(1, 10, 10), 2_000);
        assert_eq!((first.policies["p"].admitted, first.buckets[0].admitted), (5_000, 5_000));
        assert_eq!(first.complete, ["p"]);
        let next = report_after(&mut averages, &reading(1, 10, 10), 1_000);
        assert_eq!((next.policies["p"].admitted, next.buckets[0].admitted), (8_000, 8_000));
        let nothing =
            (0..40).map(|_| report_after(&mut averages, &MeterReading::default(), 1_000)).last().unwrap();
        assert!(nothing.policies.is_empty(), "it fades to nothing: {nothing:?}");
    }

    #[test]
    fn decisions_are_summed_over_a_minute_even_without_tokens() {
        let mut averages = SmoothedRates::default();
        let mut after = |all, waited, millis| {
            let decisions = (all > 0).then_some((1, Decisions { all, waited })).into_iter().collect();
            let report =
                report_after(&mut averages, &MeterReading { decisions, ..MeterReading::default() }, millis);
            report.policies.get("p").map(|state| (state.decisions, state.waited))
        };
        assert_eq!(after(10, 2, 1_000), Some((10, 2)));
        assert_eq!(after(5, 0, 59_000), Some((15, 2)));
        assert_eq!(after(0, 0, 1_000), Some((5, 0)));
        assert_eq!(after(0, 0, 59_000), None);
    }

    #[test]
    fn a_report_that_is_too_long_keeps_the_busiest_policies() {
        let decisions = (0..300).map(|id| (id, Decisions { all: u64::from(id) + 1, waited: 0 })).collect();
        let reading = MeterReading { decisions, ..MeterReading::default() };
        let (name, region) = (|id| format!("{id:0128}"), RegionReport::default());
        let mut averages = SmoothedRates::default();
        let report =
            report(&mut averages, &reading, &HashMap::new(), region, Micros::seconds(1), |id| Some(name(id)));
        assert!(serde_json::to_vec(&report).unwrap().len() <= PEER_REPORT_BYTES_MAX);
        assert!(report.policies.contains_key(&name(299)) && !report.policies.contains_key(&name(0)));
    }

    #[test]
    fn unlisted_traffic_marks_a_policy_incomplete_for_a_minute() {
        let mut averages = SmoothedRates::default();
        assert!(report_after(&mut averages, &reading(2, 10, 21), 1_000).complete.is_empty());
        for _ in 1..INCOMPLETE_FOR_REPORTS {
            assert!(report_after(&mut averages, &reading(2, 10, 20), 1_000).complete.is_empty());
        }
        assert_eq!(report_after(&mut averages, &reading(2, 10, 20), 1_000).complete, ["p"]);
        let many = report_after(&mut SmoothedRates::default(), &reading(40, 1, 40), 1_000);
        assert_eq!((many.buckets.len(), many.complete.len()), (BUCKETS_MAX, 0));
    }

    #[test]
    fn a_report_is_bounded_whatever_callers_send() {
        let mut nasty = reading(200, 1, 200);
        for bucket in &mut nasty.buckets {
            bucket.label = "\u{1}".repeat(quorate_limiter::meter::LABEL_BYTES_MAX).into();
        }
        let report = report_after(&mut SmoothedRates::default(), &nasty, 1_000);
        assert!(!report.buckets.is_empty());
        assert!(serde_json::to_vec(&report).unwrap().len() <= PEER_REPORT_BYTES_MAX);
    }
}
