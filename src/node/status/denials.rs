//! Gathers customers' denials from the histories of all regions.

use super::bucket::ask_peers;
use super::cluster::present;
use crate::node::denials::{self, KEPT_MINUTES, Span, Spans};
use crate::node::member::MemberDaemon;
use quorate_limiter::denial_log::Minute;
use quorate_quota::amount::Micros;
use quorate_quota::customers::CustomerId;
use quorate_quota::policy::{RegionName, STANDBY_SUFFIX};
use quorate_quota::verdict::Reason;
use quorate_server::admin::TimeRange;
use quorate_server::state::{DenialCount, StatusQuery, rfc3339};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

/// The most counts in one region's answer. As JSON they fit a call between peers.
const COUNTS_MAX: usize = 900;

/// The answer to [`StatusQuery::Denials`], as all releases give it.
#[derive(Debug, Serialize, Deserialize)]
pub struct LastHour {
    /// The minute, the policy's id, the reason and the number of requests. Newest first.
    counts: Vec<(Minute, u32, Reason, u64)>,
    is_incomplete: bool,
}

impl From<LastHour> for Spans {
    fn from(LastHour { counts, is_incomplete }: LastHour) -> Self {
        let span = |(minute, policy, reason, count)| Span(minute, 1, policy, reason, count);
        Self { counts: counts.into_iter().map(span).collect(), is_incomplete }
    }
}

/// The past minutes, the running one, and the next, in which a replica's clock may be.
fn last(minutes: i64) -> Range<Minute> {
    Minute::now().plus(-minutes)..Minute::now().plus(2)
}

/// The minutes that the `range` touches and that are kept. Without a range, the last hour.
pub fn minutes_of(range: TimeRange) -> Range<Minute> {
    if range.is_open() {
        return last(60);
    }
    let kept = last(KEPT_MINUTES);
    let start = range.from.map_or(kept.start, Minute::at).max(kept.start);
    start..range.to.map_or(kept.end, |to| Minute::at(to - Micros(1)).plus(1)).max(start)
}

pub async fn last_hour_here(daemon: &MemberDaemon, customer: CustomerId) -> Option<LastHour> {
    let Spans { counts, is_incomplete } = read(daemon, customer, last(60)).await?.newest(COUNTS_MAX);
    let count = |Span(minute, _, policy, reason, count)| (minute, policy, reason, count);
    Some(LastHour { counts: counts.into_iter().map(count).collect(), is_incomplete })
}

pub async fn here(daemon: &MemberDaemon, customer: CustomerId, within: Range<Minute>) -> Option<Spans> {
    Some(read(daemon, customer, within).await?.coarsened(COUNTS_MAX))
}

async fn read(daemon: &MemberDaemon, customer: CustomerId, within: Range<Minute>) -> Option<Spans> {
    let revision = daemon.raft().pool().read().customers().get(customer).map(|known| known.revision);
    denials::read(daemon, move |history| history.of(customer, revision, &within)).await
}

/// The counts, newest first, and the regions that may have denied more.
pub async fn everywhere(
    daemon: &MemberDaemon,
    customer: CustomerId,
    range: TimeRange,
) -> (Vec<DenialCount>, Vec<String>) {
    let (mine, mut answers): (_, BTreeMap<RegionName, Spans>) = if range.is_open() {
        let query = StatusQuery::Denials { customer: customer.0 };
        let (mine, others) =
            tokio::join!(last_hour_here(daemon, customer), ask_peers::<LastHour>(daemon, &query));
        (mine.map(Spans::from), others.into_iter().map(|(node, answer)| (node, answer.into())).collect())
    } else {
        let within = minutes_of(range);
        let query =
            StatusQuery::DenialsWithin { customer: customer.0, from: within.start.0, to: within.end.0 };
        tokio::join!(here(daemon, customer, within), ask_peers(daemon, &query))
    };
    answers.extend(mine.map(|mine| (daemon.config().region.clone(), mine)));
    let pool = daemon.raft().pool();
    let pool = pool.read();
    let names: BTreeMap<u32, &str> = pool.policies().map(|view| (view.id, &*view.policy.name)).collect();
    let mut sums = BTreeMap::<_, u64>::new();
    for (node, denied) in &answers {
        let region = node.strip_suffix(STANDBY_SUFFIX).unwrap_or(node);
        for &Span(minute, minutes, policy, reason, count) in &denied.counts {
            let policy = names.get(&policy).copied().unwrap_or("(removed)");
            let sum = sums.entry((Reverse(minute), policy, reason, region, minutes)).or_default();
            *sum = sum.saturating_add(count);
        }
    }
    let counts =
        sums.into_iter().map(|((Reverse(minute), policy, reason, region, minutes), count)| DenialCount {
            minute: text(minute),
            minutes,
            policy: policy.into(),
            reason: reason.name().into(),
            region: region.into(),
            count,
        });
    let serving = present(&pool).filter(|member| !member.witness);
    let unsure = serving.filter(|member| answers.get(&member.name).is_none_or(|denied| denied.is_incomplete));
    (counts.collect(), unsure.map(|member| member.name.to_string()).collect())
}

pub fn text(minute: Minute) -> String {
    rfc3339(u64::try_from(minute.start().ceil_millis()).unwrap_or(0))
}

/// The ids that this region has denied most often in the last 24 hours, with their numbers.
pub async fn most_denied_here(daemon: &MemberDaemon) -> Option<Vec<(u64, u64)>> {
    let most = denials::read(daemon, |history| {
        let mut totals = Vec::from_iter(history.totals(&last(24 * 60)));
        totals.sort_unstable_by_key(|(_, count)| Reverse(*count));
        totals.truncate(COUNTS_MAX);
        totals
    });
    most.await
}

/// The denials of the last 24 hours by customer's id: all of this region, and the largest of the others.
pub async fn last_day(daemon: &MemberDaemon) -> HashMap<u64, u64> {
    let (mine, others) = tokio::join!(
        denials::read(daemon, |history| history.totals(&last(24 * 60))),
        ask_peers::<Vec<(u64, u64)>>(daemon, &StatusQuery::MostDenied)
    );
    let mut totals = mine.unwrap_or_default();
    for (id, count) in others.into_values().flatten() {
        totals.entry(id).and_modify(|sum| *sum = sum.saturating_add(count)).or_insert(count);
    }
    totals
}
