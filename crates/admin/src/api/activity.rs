//! Gathers a customer's activity for support staff: its balance under each limit, and its denied requests.
//!
//! A balance is first drafted from the pool (the state that Raft replicates), and then completed from each
//! region's store (Redis or memory). A usage row counts what one bucket has used in one window.

use super::customers::time_text;
use super::expiring_credit;
use crate::Admin;
use crate::status::bucket::{bucket_view, size};
use crate::status::denials;
use futures::future::join_all;
use quorate_pool::{Pool, UsageRow};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::{CustomerId, is_unpaid};
use quorate_quota::matching::bucket_of;
use quorate_quota::policy::Policy;
use quorate_quota::redaction::Redaction;
use quorate_server::admin::TimeRange;
use quorate_server::state::{Balance, CustomerActivity, DenialCount, UnitState};
use std::collections::BTreeMap;

/// The most buckets of one policy that a customer's activity lists.
const BUCKETS_MAX: usize = 16;
/// The most buckets that are read from the regions' stores for one customer's activity. Further balances are
/// derived from the usage rows alone.
const READS_MAX: usize = 64;
/// The largest limit that is read through a [`bucket_view`], which counts millionths of a token and would
/// overflow.
const VIEWABLE_LIMIT_MAX: u64 = 1_000_000_000_000;

/// A balance with what the pool knows, before the regions' stores have been read.
struct DraftBalance {
    balance: Balance,
    /// The policy's id and the bucket, if the balance is that of a single bucket.
    bucket: Option<(u32, BucketId)>,
    /// The tokens used beyond the limit that are not shown as debt. Credit that has just expired will pay for
    /// them. For a removed customer, all of them are excused.
    excused_debt: u64,
    /// The tokens that operators' bucket resets and corrections have added to the limit. It may be negative.
    corrected: i64,
}

/// A customer's balances and denials. `given` is the name in the request, and `stored` its redacted form.
pub(super) async fn gather(admin: &Admin, given: &str, stored: &str, range: TimeRange) -> CustomerActivity {
    let id = CustomerId::of(stored);
    let registered =
        admin.raft().pool().read().customers().get(id).is_some_and(|known| known.terms.is_some());
    let drafts: Vec<DraftBalance> = {
        let (core, pool) = (admin.core(), admin.raft().pool());
        let pool = pool.read();
        let now = core.time().now().or_else(|| pool.cluster().time(pool.raft_time()));
        let customer = CustomerView { pool: &pool, redaction: core.redaction(), given, id, now };
        let sold = pool.policies().filter(|view| view.policy.plans.is_some() && view.policy.meter.is_none());
        sold.flat_map(|view| customer.drafts(view.id, view.policy)).collect()
    };
    let balances = drafts.into_iter().enumerate().map(|(at, draft)| {
        completed(admin, DraftBalance { bucket: draft.bucket.filter(|_| at < READS_MAX), ..draft })
    });
    let ((denials, incomplete), balances) =
        tokio::join!(denials::everywhere(admin, id, range), join_all(balances));
    let from = Some(denials::minute_text(denials::minutes_of(range).start));
    let denied_requests = DenialCount::requests(&denials);
    CustomerActivity {
        registered,
        balances,
        denials,
        denied_requests,
        from,
        incomplete,
        ..Default::default()
    }
}

/// Completes a balance with what the regions' stores hold. If a region does not answer, the remainder is
/// derived from the usage.
async fn completed(
    admin: &Admin,
    DraftBalance { balance, bucket, excused_debt, corrected }: DraftBalance,
) -> Balance {
    let left = match bucket.filter(|_| balance.limit <= VIEWABLE_LIMIT_MAX) {
        Some((policy, bucket)) => bucket_view(admin, &balance.policy, policy, bucket).await.left,
        None => None,
    };
    let used = balance.used.map(|used| used.max(0).unsigned_abs());
    let held = left.map(|left| Tokens(left).floor().unsigned_abs().min(balance.limit));
    let size = balance.limit.saturating_add_signed(corrected);
    let remaining = held.or(used.map(|used| size.saturating_sub(used).min(balance.limit)));
    // A bucket reset forgives a debt but does not lower the usage. So only an empty bucket can be in debt.
    let debt = used.map(|used| {
        if remaining == Some(0) { used.saturating_sub(size.saturating_add(excused_debt)) } else { 0 }
    });
    let expiring = expiring_credit::capped_at(balance.expiring, remaining.unwrap_or(u64::MAX));
    Balance { remaining, debt, expiring, ..balance }
}

/// One customer, with what is needed to find its buckets. `given` is its name as the request has it.
struct CustomerView<'a> {
    pool: &'a Pool,
    redaction: &'a Redaction,
    given: &'a str,
    id: CustomerId,
    now: Option<Micros>,
}

impl CustomerView<'_> {
    /// Drafts the customer's balances under one policy, from the pool alone. If the policy matches on more
    /// keys than the customer's, the customer may have many buckets, which are found through its usage rows.
    fn drafts(&self, id: u32, policy: &Policy) -> Vec<DraftBalance> {
        let customer_map = self.pool.customers();
        let window =
            self.now.and_then(|now| customer_map.window_at(policy, self.id.mark(BucketId::default()), now));
        let is_running = |row: &UsageRow<'_>| {
            row.period.policy == policy.name
                && window.is_some_and(|window| window.start == row.period.window.start)
        };
        let rows = || self.pool.usage().rows(Some(self.id), None).filter(is_running);
        let draft = |bucket: Option<BucketId>, values| {
            let limit = bucket.and_then(|bucket| customer_map.limit(policy, bucket));
            let row = policy.keeps_usage.and(bucket).map(|bucket| rows().find(|row| row.bucket == bucket));
            let of_row =
                |field: fn(&UsageRow<'_>) -> i64| row.as_ref().map(|row| row.as_ref().map_or(0, field));
            let withheld =
                bucket.zip(window).and_then(|(bucket, window)| self.pool.lacking(id, bucket, window));
            let window = window.filter(|_| !policy.is_prepaid());
            let balance = Balance {
                policy: policy.name.to_string(),
                unit: UnitState::of(policy),
                values,
                limit: limit
                    .unwrap_or_else(|| customer_map.base_limit(policy, self.id))
                    .amount()
                    .map_or(0, size),
                top_ups: bucket.map_or(0, |bucket| customer_map.adjustment(bucket).added),
                expiring: bucket
                    .map(|bucket| expiring_credit::expiring(self.pool, bucket))
                    .unwrap_or_default(),
                expired: bucket
                    .map_or(0, |bucket| expiring_credit::expired(self.pool, bucket).unsigned_abs()),
                used: of_row(|row| row.used),
                held: of_row(|row| row.held),
                abandoned: of_row(|row| row.abandoned),
                withheld: withheld.map(|tokens| tokens.0.unsigned_abs()),
                start: window.map(|window| time_text(window.start)),
                end: window.map(|window| time_text(window.end)),
                ..Balance::default()
            };
            let excused_debt =
                bucket.and_then(|bucket| self.pool.dated_credit(bucket)).map_or(0, |of| of.cover());
            // A removed customer's credit is set aside, so its usage is no debt.
            let is_set_aside =
                is_unpaid(customer_map.get(self.id).and_then(|known| known.terms.as_ref()), policy);
            let excused_debt = if is_set_aside { u64::MAX } else { excused_debt.unsigned_abs() };
            let corrected = bucket.map_or(0, |bucket| self.pool.corrected(bucket));
            DraftBalance { balance, bucket: bucket.map(|bucket| (id, bucket)), excused_debt, corrected }
        };
        let only = only_bucket(self.redaction, policy, (self.given, self.id)).and_then(|name| {
            match policy.period() {
                Some(_) => policy.window_bucket(name, window?.start),
                None => Some(name),
            }
        });
        if only.is_some() || rows().next().is_none() {
            return vec![draft(only, BTreeMap::new())];
        }
        let of_row = |row: UsageRow<'_>| {
            let others = row.values.entries().filter(|(key, _)| Some(*key) != policy.customer_key());
            draft(Some(row.bucket), others.map(|(key, value)| (key.into(), value.into())).collect())
        };
        rows().take(BUCKETS_MAX).map(of_row).collect()
    }
}

/// The id of the customer's bucket before a window is mixed in. `None` unless the policy gives each customer
/// exactly one bucket.
pub(super) fn only_bucket(
    redaction: &Redaction,
    policy: &Policy,
    (name, id): (&str, CustomerId),
) -> Option<BucketId> {
    // If `name` is the hash of a redacted name, it leads to a bucket that is not this customer's.
    let bucket = bucket_of(redaction, policy, &policy.values_of_customer(name)?)?;
    (CustomerId::in_bucket(bucket) == id).then_some(bucket)
}
