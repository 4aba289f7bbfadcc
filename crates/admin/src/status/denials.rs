//! Gathers customers' denied requests from the stored counts of all regions.

use super::bucket::ask_peers;
use super::cluster::present;
use crate::Admin;
use crate::denials::{
    self, CustomerDenialTotal, DENIALS_KEPT_MINUTES, DENIALS_RANKED_MINUTES, DenialSpan, DenialSpans,
};
use quorate_limiter::active::ActivePolicies;
use quorate_limiter::denial_log::{Detail, Minute};
use quorate_quota::amount::Micros;
use quorate_quota::customers::CustomerId;
use quorate_quota::policy::{Policy, RegionName, STANDBY_SUFFIX};
use quorate_quota::verdict::Reason;
use quorate_server::admin::TimeRange;
use quorate_server::state::{DenialCount, StatusQuery, UnitState, rfc3339};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

/// The most counts of denials in one region's answer. As JSON they fit in one call between peers.
const COUNTS_MAX: usize = 900;

/// One region's answer to a query for one customer's denials.
#[derive(Debug, Serialize, Deserialize)]
pub struct RegionDenials<T> {
    /// The counts of denials, newest first.
    counts: Vec<T>,
    is_incomplete: bool,
    /// Further facts about each of the `counts`, such as the last cost, in the same order.
    details: Vec<Detail>,
}

/// One count in the answer to [`StatusQuery::Denials`]: the minute, the policy's id, the reason and the
/// number of requests.
type MinuteCount = (Minute, u32, Reason, u64);

impl<T> RegionDenials<T> {
    fn of(DenialSpans { counts, is_incomplete }: DenialSpans, count: impl Fn(DenialSpan) -> T) -> Self {
        let details = counts.iter().map(|span| span.5).collect();
        Self { counts: counts.into_iter().map(count).collect(), is_incomplete, details }
    }

    fn spans(self, span: impl Fn(T, Detail) -> DenialSpan) -> DenialSpans {
        let counts = self.counts.into_iter().zip(self.details).map(|(count, detail)| span(count, detail));
        DenialSpans { counts: counts.collect(), is_incomplete: self.is_incomplete }
    }
}

/// The range of the last `minutes`. It includes the current minute and the next one, which a replica's clock
/// may have reached.
fn last_minutes(minutes: i64) -> Range<Minute> {
    Minute::now().plus(-minutes)..Minute::now().plus(2)
}

/// The minutes of the `range` for which denials are still kept. Without a range, the last hour.
pub fn minutes_of(range: TimeRange) -> Range<Minute> {
    if range.is_open() {
        return last_minutes(60);
    }
    let kept = last_minutes(DENIALS_KEPT_MINUTES);
    let start = range.from.map_or(kept.start, Minute::at).max(kept.start);
    start..range.to.map_or(kept.end, |to| Minute::at(to - Micros(1)).plus(1)).max(start)
}

pub async fn last_hour_denials_here(
    admin: &Admin,
    customer: CustomerId,
) -> Option<RegionDenials<MinuteCount>> {
    let spans = read(admin, customer, last_minutes(60)).await?.newest(COUNTS_MAX);
    Some(RegionDenials::of(spans, |DenialSpan(minute, _, policy, reason, count, _)| {
        (minute, policy, reason, count)
    }))
}

pub async fn here(
    admin: &Admin,
    customer: CustomerId,
    within: Range<Minute>,
) -> Option<RegionDenials<DenialSpan>> {
    Some(RegionDenials::of(read(admin, customer, within).await?.coarsened(COUNTS_MAX), |span| span))
}

async fn read(admin: &Admin, customer: CustomerId, within: Range<Minute>) -> Option<DenialSpans> {
    let revision = admin.raft().pool().read().customers().get(customer).map(|known| known.revision);
    denials::read(admin, move |history| history.of(customer, revision, &within)).await
}

/// The answers of this region and of its peers to a `query`.
async fn gather<T: DeserializeOwned>(
    admin: &Admin,
    mine: impl Future<Output = Option<RegionDenials<T>>>,
    query: StatusQuery,
    span: fn(T, Detail) -> DenialSpan,
) -> BTreeMap<RegionName, DenialSpans> {
    let (mine, others) = tokio::join!(mine, ask_peers::<RegionDenials<T>>(admin, &query));
    let all = others.into_iter().chain(mine.map(|mine| (admin.config().region.clone(), mine)));
    all.map(|(node, answer)| (node, answer.spans(span))).collect()
}

/// A customer's denial counts in all regions, newest first, and the regions whose counts may be incomplete.
pub async fn everywhere(
    admin: &Admin,
    customer: CustomerId,
    range: TimeRange,
) -> (Vec<DenialCount>, Vec<String>) {
    let answers = if range.is_open() {
        let query = StatusQuery::Denials { customer: customer.0, detailed: true };
        let span =
            |(minute, policy, reason, count), detail| DenialSpan(minute, 1, policy, reason, count, detail);
        gather(admin, last_hour_denials_here(admin, customer), query, span).await
    } else {
        let within = minutes_of(range);
        let (from, to) = (within.start.0, within.end.0);
        let query = StatusQuery::DenialsWithin { customer: customer.0, from, to, detailed: true };
        gather(admin, here(admin, customer, within), query, |span, detail| DenialSpan { 5: detail, ..span })
            .await
    };
    let pool = admin.raft().pool();
    let pool = pool.read();
    let policies: BTreeMap<u32, &Policy> = pool.policies().map(|view| (view.id, &**view.policy)).collect();
    let active = admin.core().active();
    let mut sums = BTreeMap::<_, (u64, Detail, Option<&Policy>)>::new();
    for (node, denied) in &answers {
        let region = node.strip_suffix(STANDBY_SUFFIX).unwrap_or(node);
        for &DenialSpan(minute, minutes, id, reason, count, detail) in &denied.counts {
            let (policy, name) = (policies.get(&id).copied(), policy_name(&active, id));
            let sum = sums.entry((Reverse(minute), name, reason, region, minutes)).or_default();
            (sum.0, sum.2) = (sum.0.saturating_add(count), policy);
            sum.1.absorb(&detail);
        }
    }
    let counts = sums.into_iter().map(
        |((Reverse(minute), name, reason, region, minutes), (count, detail, policy))| DenialCount {
            minute: minute_text(minute),
            minutes,
            policy: name.into(),
            reason: reason.name().into(),
            region: region.into(),
            count,
            repeats: count.min(detail.repeats.into()),
            shared: detail.is_shared,
            cost: detail.cost.get(),
            remaining: detail.left.get(),
            unit: policy.and_then(UnitState::of),
        },
    );
    let serving = present(&pool).filter(|member| !member.witness);
    let unsure = serving.filter(|member| answers.get(&member.name).is_none_or(|denied| denied.is_incomplete));
    (counts.collect(), unsure.map(|member| member.name.to_string()).collect())
}

/// The name of the policy with this `id`, or `(override)` or `(removed)` if it has none.
pub fn policy_name(active: &ActivePolicies, id: u32) -> &str {
    let nameless = if id == active.overrides.id { "(override)" } else { "(removed)" };
    active.policy(id).map_or(nameless, |active| &active.policy.name)
}

pub fn minute_text(minute: Minute) -> String {
    rfc3339(u64::try_from(minute.start().ceil_millis()).unwrap_or(0))
}

/// The ids and totals of the customers with the most denied requests in this region in the last 24 hours.
pub async fn most_denied_customers_here(admin: &Admin) -> Option<Vec<(u64, CustomerDenialTotal)>> {
    let most = denials::read(admin, move |history| {
        let mut totals = Vec::from_iter(history.totals(&last_minutes(DENIALS_RANKED_MINUTES)));
        totals.sort_unstable_by_key(|(_, total)| Reverse(total.requests));
        totals.truncate(COUNTS_MAX);
        totals
    });
    most.await
}

/// The denials of the last 24 hours by customer's id: all totals of this region, and the largest totals of
/// the other regions.
pub async fn last_day(admin: &Admin) -> HashMap<u64, CustomerDenialTotal> {
    let (mine, others) = tokio::join!(
        denials::read(admin, |history| history.totals(&last_minutes(DENIALS_RANKED_MINUTES))),
        ask_peers::<Vec<(u64, CustomerDenialTotal)>>(admin, &StatusQuery::MostDeniedRequests)
    );
    let mut totals = mine.unwrap_or_default();
    for (id, CustomerDenialTotal { denials, requests, name }) in others.into_values().flatten() {
        let sum = totals.entry(id).or_default();
        (sum.denials, sum.requests) =
            (sum.denials.saturating_add(denials), sum.requests.saturating_add(requests));
        sum.name = sum.name.take().or(name);
    }
    totals
}
