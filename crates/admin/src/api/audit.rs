//! Carries out `quorate audit` for one page of buckets. It checks that each bucket's balance equals its limit
//! less its usage: first in the replicated pool, and then in each region's store (Redis or memory).

mod blockers;
mod check;

use super::expiring_credit;
use super::usage::UsageSelection;
use crate::Admin;
use crate::status::books::BUCKETS_MAX;
use crate::status::bucket::parse_bucket_id;
use blockers::BlockerCache;
use check::{AuditVerdict, BucketCheck, Omitted, check};
use quorate_quota::amount::Tokens;
use quorate_quota::bucket::BucketId;
use quorate_server::admin::{ApplyError, AuditQuery, UsageQuery};
use quorate_server::state::{AuditPage, UnbalancedBucket, Unchecked};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// How long one page of the audit may scan for buckets. The remaining buckets are left to the next page.
const AUDIT_PAGE_TIME_MAX: Duration = Duration::from_secs(3);
/// How many usage rows the scan reads before it yields to other tasks.
const ROWS_STEP: usize = 2_048;
/// The pause before a bucket that seems unbalanced is read again. The difference may be transient: a request
/// that spans Redis shards charges its bucket before its usage, and a peer may lag behind the Raft log.
const SECOND_READING_AFTER: Duration = Duration::from_secs(1);

pub(super) async fn page(admin: &Admin, query: AuditQuery) -> Result<AuditPage, ApplyError> {
    let AuditQuery { policy, customer, after, limit } = query;
    let no_cursor =
        || ApplyError::Invalid(vec!["after: is no cursor; send the `next` of the last page".into()]);
    let after = after.map(|after| parse_bucket_id(&after).ok_or_else(no_cursor)).transpose()?;
    if admin.core().time().now().is_none() {
        return Err(ApplyError::Unavailable("the cluster has no time yet; try again".into()));
    }
    let selection = UsageSelection::new(admin, UsageQuery { policy, customer, ..UsageQuery::default() })?;
    let mut scan =
        BucketScan { selection, after, is_done: false, until: Instant::now() + AUDIT_PAGE_TIME_MAX };
    let (mut checks, mut suspects, mut left) = (Vec::new(), Vec::new(), limit);
    while left > 0 && suspects.len() < BUCKETS_MAX {
        let buckets = scan.take(left.min(BUCKETS_MAX)).await;
        left -= buckets.len();
        for found in check(admin, &buckets).await {
            if found.needs_second_reading() { suspects.push(found) } else { checks.push(found) }
        }
        if scan.is_over() {
            break;
        }
    }
    if !suspects.is_empty() {
        tokio::time::sleep(SECOND_READING_AFTER).await;
    }
    for suspects in suspects.chunks(BUCKETS_MAX) {
        let first = BTreeMap::from_iter(suspects.iter().map(|found| (found.bucket, found)));
        let second = check(admin, &Vec::from_iter(first.keys().copied())).await;
        checks.extend(
            second.into_iter().filter_map(|found| Some(first.get(&found.bucket)?.confirmed_by(found))),
        );
    }
    let next = scan.after.filter(|_| !scan.is_done).map(|after| after.to_string());
    Ok(AuditPage { next, ..report(admin, &scan.selection, checks) })
}

/// A scan for the buckets to audit. It reads a copy of the usage table, so it needs no lock on the pool.
struct BucketScan {
    selection: UsageSelection,
    /// The last bucket that was scanned.
    after: Option<BucketId>,
    is_done: bool,
    until: Instant,
}

impl BucketScan {
    fn is_over(&self) -> bool {
        self.is_done || Instant::now() >= self.until
    }

    /// Returns up to `count` more buckets to check. Advances by at least one usage row, even after the
    /// deadline.
    async fn take(&mut self, count: usize) -> Vec<BucketId> {
        let mut buckets = Vec::new();
        loop {
            self.step(&mut buckets, count);
            tokio::task::yield_now().await;
            if buckets.len() == count || self.is_over() {
                return buckets;
            }
        }
    }

    /// Scans up to `ROWS_STEP` usage rows, and adds the selected buckets until `buckets` has `count`.
    fn step(&mut self, buckets: &mut Vec<BucketId>, count: usize) {
        let mut rows = self.selection.running_buckets(self.after).peekable();
        for (bucket, is_selected) in rows.by_ref().take(ROWS_STEP) {
            self.after = Some(bucket);
            buckets.extend(is_selected.then_some(bucket));
            if buckets.len() == count {
                break;
            }
        }
        self.is_done = rows.peek().is_none();
    }
}

/// Sums the `checks` up: the unbalanced buckets, and the regions and policies that could not be checked.
fn report(admin: &Admin, selection: &UsageSelection, checks: Vec<BucketCheck>) -> AuditPage {
    let (mut page, mut unchecked, mut blockers) =
        (AuditPage::default(), BTreeMap::new(), BlockerCache::default());
    for BucketCheck { bucket, verdict, omissions, .. } in checks {
        let is_read = omissions.is_empty();
        omissions.into_iter().for_each(|omission| *unchecked.entry(omission).or_default() += 1);
        let Some(verdict @ AuditVerdict { statement, .. }) = verdict else { continue };
        let expired = expiring_credit::expired(&admin.raft().pool().read(), bucket);
        page.checked += 1;
        page.with_expired_credit += u64::from(expired > 0);
        let difference = verdict.difference();
        let is_unbalanced = difference != Tokens::ZERO;
        let Some((row, customer)) = is_unbalanced.then(|| selection.describe(bucket)).flatten() else {
            continue;
        };
        let (goes_back_by_itself, why) = blockers.of(admin, &statement);
        let remaining = statement.limit + statement.corrected - statement.used - difference;
        page.unbalanced.push(UnbalancedBucket {
            policy: row.policy,
            bucket: bucket.to_string(),
            values: row.values,
            customer,
            start: row.start,
            end: row.end,
            limit: statement.limit.0,
            expired,
            corrected: statement.corrected.0,
            used: statement.used.0,
            remaining: is_read.then_some(remaining.0),
            difference: difference.0,
            goes_back_by_itself,
            why: why.into(),
            unit: row.unit,
        });
    }
    page.unbalanced.sort_by(|a, b| (&a.values, &a.policy).cmp(&(&b.values, &b.policy)));
    for ((subject, why), buckets) in unchecked {
        let (region, policy) = match subject {
            Omitted::Region(name) => (Some(name.to_string()), None),
            Omitted::Policy(name) => (None, Some(name.to_string())),
        };
        page.unchecked.push(Unchecked { region, policy, buckets, why: why.into() });
    }
    page
}
