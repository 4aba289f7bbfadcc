//! Tracks the peak demand of the busiest buckets: the most tokens requested in one period of their limit,
//! such as a second or a month.

use crate::overview::demand::tenant_of;
use quorate_limiter::active::ActivePolicies;
use quorate_limiter::bucket_denials::RedactedValues;
use quorate_limiter::meter::{BucketReading, MeterReading};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::Customers;
use quorate_quota::limit::{Limit, Period, Unit};
use quorate_quota::policy::Policy;
use quorate_quota::usage::Values;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};

const HOUR: Period = Period::Calendar(Unit::Hour);
/// The most buckets in each map of [`Peaks`]. The limit is needed because callers control the number of
/// buckets.
const ENTRIES_MAX: usize = 8_192;

/// Identifies one tenant's peak in one period. This is a stored format, so it must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PeakKey {
    pub policy: u32,
    /// Identifies the tenant. Unlike a bucket's id, it is the same in all windows.
    pub tenant: BucketId,
    /// The start of the period. For a period shorter than an hour, the start of the hour.
    pub start: Micros,
}

/// A tenant's peak demand. This is a stored format, so it must not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peak {
    pub bucket: BucketId,
    pub label: RedactedValues,
    pub per: Period,
    /// The tokens requested. If periods are shorter than an hour, this is the demand in the hour's busiest
    /// period. Otherwise it is the demand during this hour.
    pub asked: Tokens,
    /// The whole tokens per period that the limit allowed at the time.
    pub limit: u64,
}

impl Peak {
    /// The demand as a fraction of the limit, in millionths.
    pub fn share(&self) -> u64 {
        self.asked.0.unsigned_abs() / self.limit.max(1)
    }

    pub fn add_to(mut self, peaks: &mut BTreeMap<PeakKey, Self>, key: PeakKey) {
        if let Some(earlier) = peaks.get(&key).filter(|earlier| earlier.per == self.per) {
            self.asked =
                if is_short(self.per) { self.asked.max(earlier.asked) } else { self.asked + earlier.asked };
        }
        peaks.insert(key, self);
    }
}

/// Finds peak demand in the readings of the limiter's traffic meter, and holds it until it is moved to the
/// `BucketArchive`.
#[derive(Debug, Default)]
pub struct Peaks {
    /// For periods shorter than an hour: the tokens requested from each bucket in its running period, and
    /// when that period ends.
    running: HashMap<BucketId, (Tokens, Micros)>,
    new: BTreeMap<PeakKey, Peak>,
}

/// The period of a bucket's limit, and the whole tokens allowed in each period. `None` for a concurrency
/// limit and for prepaid credit.
pub fn allowance(policy: &Policy, customer_map: &Customers, bucket: BucketId) -> Option<(Period, u64)> {
    match customer_map.limit(policy, bucket).as_ref().unwrap_or(&policy.limit) {
        Limit::TokenBucket(limit) => Some((Period::Calendar(limit.per), limit.amount)),
        Limit::Quota(limit) if limit.per != Period::Never => Some((limit.per, limit.quota)),
        _ => None,
    }
}

/// Splits a bucket's label, such as `customer=acme, model=large`, into the values of the policy's keys.
fn label_of(mut text: &str, policy: &Policy) -> RedactedValues {
    let mut keys = policy.matches.iter().map(|rule| &*rule.key).peekable();
    let entries = std::iter::from_fn(|| {
        let key = keys.next()?;
        let rest = text.strip_prefix(key)?.strip_prefix('=')?;
        let end = keys.peek().and_then(|next| rest.find(&format!(", {next}=")));
        let (value, after) = rest.split_at(end.unwrap_or(rest.len()));
        text = after.trim_start_matches(", ");
        Some((key, value))
    });
    RedactedValues::of(Values::of(entries))
}

fn is_short(per: Period) -> bool {
    per.seconds() < HOUR.seconds()
}

impl Peaks {
    /// Adds a `reading` of the traffic meter that covers the `span` until `now`.
    pub fn add(&mut self, reading: &MeterReading, span: Micros, active: &ActivePolicies, now: Micros) {
        self.running.retain(|_, (_, end)| now < *end);
        let customer_map = &active.customers.customer_map;
        for read in reading.buckets.iter().filter(|read| (read.admitted + read.denied).is_positive()) {
            let Some(policy) = active.policy(read.policy).map(|active| &*active.policy) else { continue };
            let Some((per, limit)) = allowance(policy, customer_map, read.bucket) else { continue };
            let (asked, window) = match is_short(per) {
                true => (self.demand_in_short_period(read, (policy, per), span, now), HOUR.window_at(now)),
                false => {
                    let window = customer_map.window_at(policy, read.bucket, now);
                    (read.admitted + read.denied, window.unwrap_or_else(|| per.window_at(now)))
                }
            };
            let key = PeakKey { policy: read.policy, tenant: tenant_of(policy, read), start: window.start };
            if self.new.len() < ENTRIES_MAX {
                Peak { bucket: read.bucket, label: label_of(&read.label, policy), per, asked, limit }
                    .add_to(&mut self.new, key);
            }
        }
    }

    pub fn take(&mut self) -> BTreeMap<PeakKey, Peak> {
        std::mem::take(&mut self.new)
    }

    /// The tokens requested from the bucket in its running period, including this reading.
    fn demand_in_short_period(
        &mut self,
        read: &BucketReading,
        (policy, per): (&Policy, Period),
        span: Micros,
        now: Micros,
    ) -> Tokens {
        let (asked, length) = (read.admitted + read.denied, Micros::seconds(per.seconds()));
        // Each window of a quota has a bucket of its own. The meter reports that bucket's last requests after
        // the window has ended.
        let has_windows = policy.period().is_some();
        if !has_windows && length <= span {
            return asked.mul_div(length.0, span.0);
        }
        if self.running.len() >= ENTRIES_MAX && !self.running.contains_key(&read.bucket) {
            return asked;
        }
        let end = now + length + if has_windows { span + span } else { Micros::ZERO };
        let (sum, _) = self.running.entry(read.bucket).or_insert((Tokens::ZERO, end));
        *sum += asked;
        *sum
    }
}
