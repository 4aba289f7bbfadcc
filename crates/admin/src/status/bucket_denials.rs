//! Answers "who was limited, and why?" by searching the stored denials by bucket of all regions.

use super::bucket::{ask_peers, checked_bucket_id, policy_id};
use super::cluster::present;
use super::denials::{minute_text, policy_name};
use crate::Admin;
use crate::denials::buckets::{DeniedBucket, PeakSeries, RegionBucketDenials, allowance};
use crate::denials::{self, DENIALS_KEPT_MINUTES, MINUTES, hour_and_minute};
use quorate_limiter::active::ActivePolicies;
use quorate_limiter::bucket_denials::RedactedValues;
use quorate_limiter::denial_log::Minute;
use quorate_pool::ErasedNames;
use quorate_quota::amount::Micros;
use quorate_quota::customers::CustomerId;
use quorate_quota::policy::{RegionName, STANDBY_SUFFIX, ValueMatch};
use quorate_quota::redaction::Redaction;
use quorate_quota::usage::Values;
use quorate_quota::verdict::Reason;
use quorate_server::admin::{BucketError, DenialQuery};
use quorate_server::state::{
    BucketDenials, BucketPeak, DenialReport, DenialSelection, DenialTotal, StatusQuery, UnitState,
};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

const BUSIEST_SHOWN: usize = 10;

/// Searches this daemon's denials by bucket. `None` if they are locked for too long.
pub async fn here(admin: &Admin, selection: DenialSelection) -> Option<RegionBucketDenials> {
    denials::read_buckets(admin, move |archive| archive.search(&selection)).await
}

pub async fn has_name_here(admin: &Admin, customer: CustomerId, keys: Vec<Arc<str>>) -> Option<bool> {
    if denials::was_just_erased(admin, customer, &keys) {
        return Some(false);
    }
    let names = ErasedNames::of(customer, &keys);
    denials::read_buckets(admin, move |archive| archive.has(&names)).await
}

/// Whether any region that answers has stored denials that name this customer under one of these request
/// `keys`.
pub async fn has_name(admin: &Admin, customer: CustomerId, keys: Vec<Arc<str>>) -> bool {
    let query = StatusQuery::RecordsName { customer: customer.0, keys: keys.clone() };
    let (here, elsewhere) = tokio::join!(has_name_here(admin, customer, keys), ask_peers(admin, &query));
    elsewhere.into_values().chain(here).any(|has_it: bool| has_it)
}

/// Searches the denials by bucket of all regions, and merges their answers.
pub async fn everywhere(admin: &Admin, query: DenialQuery) -> Result<DenialReport, BucketError> {
    let (active, selection) = (admin.core().active(), selection(admin, &query)?);
    let asked = StatusQuery::BucketDenials(selection.clone());
    let (mine, mut answers) =
        tokio::join!(here(admin, selection.clone()), ask_peers::<RegionBucketDenials>(admin, &asked));
    answers.extend(mine.map(|mine| (admin.config().region.clone(), mine)));
    let serving = Vec::from_iter(present(&admin.raft().pool().read()).filter(|member| !member.witness));
    let unsure = serving.iter().filter(|of| answers.get(&of.name).is_none_or(|found| found.is_incomplete));
    let incomplete = unsure.map(|member| member.name.to_string()).collect();
    let series = answers.values_mut().flat_map(|found| std::mem::take(&mut found.series)).collect();
    let (totals, was_cut) = (totals(&answers, &active), answers.values().any(|found| found.more));
    let mut denials = buckets(answers, &active);
    let more = was_cut || denials.len() > query.limit;
    denials.truncate(query.limit);
    let busiest = selection.policy.map(|policy| busiest(series, policy, &active)).unwrap_or_default();
    Ok(DenialReport {
        from: minute_text(Minute(selection.hours.0 * i64::from(MINUTES))),
        denials,
        more,
        totals,
        busiest,
        incomplete,
    })
}

fn selection(admin: &Admin, query: &DenialQuery) -> Result<DenialSelection, BucketError> {
    let policy = query.policy.as_deref().map(|name| policy_id(admin, name)).transpose()?;
    query.bucket.as_deref().map(checked_bucket_id).transpose()?;
    let (active, now) = (admin.core().active(), denials::minute(admin));
    let values = query
        .tenants
        .iter()
        .map(|text| stored_value_hashes(text, &active, admin.core().redaction()))
        .collect();
    // Another region's clock may be a little ahead.
    let (oldest, newest) = (now.plus(-DENIALS_KEPT_MINUTES), now.plus(1));
    let from = query.range.from.map_or(oldest, Minute::at).max(oldest);
    let to = query.range.to.map_or(newest, |to| Minute::at(to - Micros(1))).min(newest);
    Ok(DenialSelection {
        policy,
        bucket: query.bucket.clone(),
        values,
        hours: (hour_and_minute(from).0, hour_and_minute(to).0),
    })
}

/// The hashes of every form in which stored denials may have an operator's search `text`. The text is a value
/// or a `key=value`, and policies may group or redact the value.
fn stored_value_hashes(text: &str, active: &ActivePolicies, redaction: &Redaction) -> Vec<u64> {
    let hash = |value: &str| CustomerId::of(Values::shortened(value)).0;
    let mut forms = BTreeSet::from([hash(text)]);
    for rule in active.policies().flat_map(|active| &active.policy.matches) {
        let after_key = text.strip_prefix(&*rule.key).and_then(|rest| rest.strip_prefix('='));
        for value in after_key.into_iter().chain([text]).filter(|value| rule.value.accepts(value)) {
            forms.insert(match rule.value.shared_as() {
                Some(prefix) => hash(&format!("{prefix}*")),
                None => hash(&redaction.display_once(&rule.key, &rule.value.bucket_value(value))),
            });
        }
    }
    forms.into_iter().collect()
}

/// The values of a bucket's `label`, for display. A masked value is shown in full if it is written in the
/// policy, or is a registered customer's name.
fn shown(label: &RedactedValues, policy: u32, active: &ActivePolicies) -> Values {
    let rules = active.policy(policy).into_iter().flat_map(|active| &active.policy.matches);
    let written = Vec::from_iter(rules.filter_map(|rule| match &rule.value {
        ValueMatch::Exact(value) => Some(value.to_string()),
        other => other.shared_as().map(|prefix| format!("{prefix}*")),
    }));
    Values::of(label.values.entries().zip(label.hashes()).map(|((key, kept), (_, hash))| {
        let in_policy = written.iter().map(String::as_str).find(|value| CustomerId::of(value) == hash);
        (key, active.customers.customer_map.get(hash).map(|known| &*known.name).or(in_policy).unwrap_or(kept))
    }))
}

fn reason_name(reason: Reason) -> String {
    if reason == Reason::Shadow { DenialReport::WOULD_DENY } else { reason.name() }.into()
}

fn totals(answers: &BTreeMap<RegionName, RegionBucketDenials>, active: &ActivePolicies) -> Vec<DenialTotal> {
    let mut sums = BTreeMap::<_, [u64; 2]>::new();
    for ((policy, reason), more) in answers.values().flat_map(|found| &found.totals) {
        let sum = sums.entry((policy_name(active, *policy), *reason)).or_default();
        *sum = [0, 1].map(|at| sum[at].saturating_add(more[at]));
    }
    let total = |((policy, reason), [requests, unnamed]): ((&str, _), [u64; 2])| DenialTotal {
        policy: policy.into(),
        reason: reason_name(reason),
        requests,
        unnamed,
    };
    sums.into_iter().map(total).collect()
}

/// Merges the regions' denials by bucket, those with the most requests first.
fn buckets(
    answers: BTreeMap<RegionName, RegionBucketDenials>,
    active: &ActivePolicies,
) -> Vec<BucketDenials> {
    let mut sums = HashMap::<_, (DeniedBucket, BTreeSet<String>)>::new();
    for (node, found) in answers {
        let region = node.strip_suffix(STANDBY_SUFFIX).unwrap_or(&node);
        for more in found.denials {
            let sum = sums.entry(more.cause).and_modify(|(sum, _)| sum.absorb(more.clone()));
            sum.or_insert((more, BTreeSet::new())).1.insert(region.into());
        }
    }
    let mut sums = Vec::from_iter(sums.into_values());
    sums.sort_unstable_by_key(|(of, _)| (Reverse(of.count.requests), of.cause));
    let row = |(DeniedBucket { cause, count, first, last }, regions): (_, BTreeSet<_>)| {
        let values = shown(&count.label, cause.policy, active);
        BucketDenials {
            policy: policy_name(active, cause.policy).into(),
            reason: reason_name(cause.reason),
            bucket: count.bucket.to_string(),
            values: values.entries().map(|(key, value)| (key.into(), value.into())).collect(),
            what: values.to_string(),
            requests: count.requests,
            first: minute_text(first),
            last: minute_text(last),
            regions: regions.into_iter().collect(),
        }
    };
    sums.into_iter().map(row).collect()
}

/// The tenants whose peak demand came closest to their current limit, or exceeded it most. Ignores peaks that
/// were measured over a different period than the limit has now.
fn busiest(series: Vec<PeakSeries>, id: u32, active: &ActivePolicies) -> Vec<BucketPeak> {
    let Some(policy) = active.policy(id).map(|active| &*active.policy) else { return Vec::new() };
    let mut sums = BTreeMap::<_, (PeakSeries, u64)>::new();
    for more in series {
        let today = allowance(policy, &active.customers.customer_map, more.latest.bucket);
        let Some((_, limit)) = today.filter(|(per, _)| *per == more.latest.per) else { continue };
        match sums.get_mut(&more.tenant) {
            Some((sum, _)) => sum.absorb(more),
            None => drop(sums.insert(more.tenant, (more, limit))),
        }
    }
    let mut peaks = Vec::from_iter(sums.into_values().map(|(series, limit)| {
        let (start, asked) = series.highest();
        BucketPeak {
            bucket: series.latest.bucket.to_string(),
            what: shown(&series.latest.label, id, active).to_string(),
            asked: asked.ceil_to_whole().floor().unsigned_abs(),
            limit,
            per: series.latest.per.to_string(),
            at: minute_text(Minute::at(start)),
            unit: UnitState::of(policy),
        }
    }));
    peaks.sort_by_key(|peak| Reverse(u128::from(peak.asked) * 1_000_000 / u128::from(peak.limit.max(1))));
    peaks.truncate(BUSIEST_SHOWN);
    peaks
}
