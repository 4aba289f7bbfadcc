//! Counts admitted and denied tokens per policy, and per bucket for the busiest buckets.
//!
//! Callers control the number of buckets, so the meter tracks only the busiest, as in the *Frequent*
//! algorithm (Misra and Gries, 1982). A request for an untracked bucket lowers the weight of the least busy
//! tracked bucket, and replaces it at weight zero. Tracked buckets are counted exactly. Memory and time per
//! request are bounded.
//!
//! Finding the least busy bucket and labelling its replacement dominate the cost. Requests for untracked
//! buckets are therefore sampled: one in eight counts for eight.

use crate::lock;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::redaction::Redaction;
use quorate_store::maps::{BucketMap, PolicyMap};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Mutex, MutexGuard};

/// The most buckets that the meter tracks.
pub const TRACKED_MAX: usize = SHARDS * SHARD_MAX;
/// A bucket is no longer tracked once `Meter::read` has been called this many times without a request to it.
const IDLE_READINGS: u32 = 60;
/// A bucket's label is truncated to this length.
pub const LABEL_BYTES_MAX: usize = 128;
/// Each key and value in a label is truncated to this length.
const VALUE_BYTES_MAX: usize = 64;
const SHARDS: usize = 16;
const SHARD_MAX: usize = 32;
/// The sampling ratio of requests for untracked buckets.
const SAMPLE_EVERY: u32 = 8;

/// Counts the verdicts of all worker threads.
#[derive(Debug)]
pub struct Meter {
    shards: Vec<Mutex<MeterShard>>,
    redaction: Redaction,
}

/// The outcome of one charge.
#[derive(Clone, Copy, Debug)]
pub struct MeteredCharge {
    /// The policy's id in the pool.
    pub policy: u32,
    /// The charged bucket.
    pub bucket: BucketId,
    /// Negative for a refund. A zero cost counts only as a decision.
    pub cost: Tokens,
    /// Whether this limit allowed the charge, or for a shadow policy would have.
    pub fits: bool,
    /// Whether the whole request was allowed, so that its tokens were taken.
    pub admitted: bool,
    /// Whether the store checked that the cost fits. False for a shadow policy, if the store was unavailable,
    /// or if the charge was unconditional.
    pub checked: bool,
    /// The remaining whole tokens, as reported to the caller.
    pub remaining: u64,
    /// The decisions to count: none for a report, or if only another limit denied the request.
    pub decisions: Decisions,
}

/// A policy's decisions, counted like `quorate_decisions_total`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decisions {
    pub all: u64,
    /// The decisions that came after a wait for a lease.
    pub waited: u64,
}

impl Decisions {
    pub(crate) fn one(has_waited: bool) -> Self {
        Self { all: 1, waited: u64::from(has_waited) }
    }
}

impl std::ops::AddAssign for Decisions {
    fn add_assign(&mut self, more: Self) {
        self.all = self.all.saturating_add(more.all);
        self.waited = self.waited.saturating_add(more.waited);
    }
}

/// A descriptor entry that selected a bucket.
#[derive(Clone, Debug)]
pub struct MatchedEntry<'e> {
    /// The descriptor key.
    pub key: &'e str,
    /// The descriptor value, its group, or a prefix if `shared`.
    pub value: Cow<'e, str>,
    /// Whether `value` is a prefix, and all values with it share the bucket.
    pub shared: bool,
}

impl MatchedEntry<'_> {
    /// The value for operators: redacted, or a shared prefix with a `*`.
    pub(crate) fn shown(&self, redaction: &Redaction) -> Cow<'_, str> {
        if self.shared { format!("{}*", self.value).into() } else { redaction.display(self.key, &self.value) }
    }
}

#[derive(Debug, Default)]
struct MeterShard {
    policies: PolicyMap<MeterCounts>,
    buckets: BucketMap<MeteredBucket>,
}

#[derive(Clone, Copy, Debug, Default)]
struct MeterCounts {
    admitted: Tokens,
    denied: Tokens,
    /// The part of `admitted` that the store did not check against the limit: see [`MeteredCharge::checked`].
    unchecked: Tokens,
    refunded: Tokens,
    /// The number of requests that `on_store_failure` decided.
    fallbacks: u64,
    decisions: Decisions,
}

#[derive(Debug)]
struct MeteredBucket {
    policy: u32,
    label: Box<str>,
    /// How busy the bucket has been lately. The bucket with the lowest weight is replaced first.
    weight: u64,
    counts: MeterCounts,
    remaining: u64,
    /// The number of readings since the bucket's last request.
    idle: u32,
    total: MeterCounts,
}

/// The counts since the previous reading.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct MeterReading {
    /// Counts by policy id.
    pub policies: HashMap<u32, PolicyReading>,
    /// The tracked buckets, in the order of [`rank_hottest`].
    pub buckets: Vec<BucketReading>,
    /// The decisions by policy id. A replica sends them separately, at the end of its status.
    #[serde(skip)]
    pub decisions: HashMap<u32, Decisions>,
}

/// A policy's counts since the previous reading.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyReading {
    /// Tokens admitted.
    pub admitted: Tokens,
    /// Tokens denied.
    pub denied: Tokens,
    /// Requests that `on_store_failure` decided.
    pub fallbacks: u64,
}

/// A bucket's counts since the previous reading.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketReading {
    /// The bucket's id.
    pub bucket: BucketId,
    /// Its policy's id.
    pub policy: u32,
    /// The entries that select the bucket, such as `tenant=42`.
    pub label: Box<str>,
    /// Tokens admitted.
    pub admitted: Tokens,
    /// Tokens denied.
    pub denied: Tokens,
    /// The part of `admitted` that the store did not check against the limit: see [`MeteredCharge::checked`].
    pub unchecked: Tokens,
    /// Tokens refunded.
    pub refunded: Tokens,
    /// Tokens admitted or denied since tracking began.
    pub total: Tokens,
    /// The remaining whole tokens, as reported to the last caller.
    pub remaining: u64,
    /// How many times the meter has been read since the bucket's last request.
    pub idle: u32,
}

impl Default for Meter {
    fn default() -> Self {
        Self::new(Redaction::default())
    }
}

impl Meter {
    /// A meter that applies this redaction to its labels.
    #[must_use]
    pub fn new(redaction: Redaction) -> Self {
        let shards = (0..SHARDS).map(|_| Mutex::default()).collect();
        Self { shards, redaction }
    }

    /// Counts a charge. `entries` is read only to label a newly tracked bucket.
    pub fn count<'e>(&self, charge: &MeteredCharge, entries: impl Iterator<Item = MatchedEntry<'e>>) {
        let MeteredCharge { policy, bucket, cost, fits, admitted, checked, remaining, decisions } = *charge;
        let mut shard = self.shard(&bucket);
        let of_policy = shard.policies.entry(policy).or_default();
        of_policy.decisions += decisions;
        if cost <= Tokens::ZERO {
            if let Some(tracked) = shard.buckets.get_mut(&bucket).filter(|t| t.policy == policy && admitted) {
                tracked.counts.refunded -= cost;
            }
            return;
        }
        let add = |counts: &mut MeterCounts| match (fits, admitted) {
            (true, true) => {
                counts.admitted += cost;
                counts.unchecked += if checked { Tokens::ZERO } else { cost };
            }
            (false, _) => counts.denied += cost,
            // Another limit denied the request, so this one took nothing.
            (true, false) => {}
        };
        add(of_policy);
        if let Some(tracked) = shard.track(bucket, policy, || self.describe(entries)) {
            add(&mut tracked.counts);
            (tracked.remaining, tracked.idle) = (remaining, 0);
        }
    }

    /// Counts tokens that a settlement or another region has refunded. The bucket may admit them again.
    pub fn refund(&self, policy: u32, bucket: &BucketId, tokens: Tokens) {
        if let Some(tracked) = self.shard(bucket).buckets.get_mut(bucket).filter(|t| t.policy == policy) {
            tracked.counts.refunded += tokens;
        }
    }

    /// Counts a request that `on_store_failure` decided.
    pub fn fell_back(&self, policy: u32, bucket: &BucketId) {
        let mut shard = self.shard(bucket);
        let counts = shard.policies.entry(policy).or_default();
        counts.fallbacks = counts.fallbacks.saturating_add(1);
    }

    /// Adds `1/parts` of the token counts in a replica's `reading`. Counts that are not divided are added
    /// only with `part` 0.
    pub fn add_part(&self, reading: &MeterReading, part: i64, parts: i64) {
        for (policy, read) in &reading.policies {
            let mut shard = lock(&self.shards[0]);
            let counts = shard.policies.entry(*policy).or_default();
            counts.admitted += read.admitted.mul_div(1, parts);
            counts.denied += read.denied.mul_div(1, parts);
            counts.fallbacks = counts.fallbacks.saturating_add(if part == 0 { read.fallbacks } else { 0 });
        }
        for (policy, decisions) in reading.decisions.iter().filter(|_| part == 0) {
            lock(&self.shards[0]).policies.entry(*policy).or_default().decisions += *decisions;
        }
        for read in &reading.buckets {
            let mut shard = self.shard(&read.bucket);
            let Some(tracked) = shard.track(read.bucket, read.policy, || read.label.clone()) else {
                continue;
            };
            tracked.counts.admitted += read.admitted.mul_div(1, parts);
            tracked.counts.denied += read.denied.mul_div(1, parts);
            tracked.counts.unchecked += read.unchecked.mul_div(1, parts);
            tracked.idle = 0;
            if part == 0 {
                tracked.remaining = read.remaining;
                tracked.weight =
                    tracked.weight.saturating_add((read.admitted + read.denied).floor().unsigned_abs());
            }
        }
    }

    /// Returns and resets the counts. Call it about once a second, because each call also decays the weights.
    #[must_use]
    pub fn read(&self) -> MeterReading {
        let mut reading = MeterReading::default();
        for shard in &self.shards {
            lock(shard).read(&mut reading);
        }
        reading.buckets.sort_unstable_by_key(|of| (of.idle, of.bucket));
        rank_hottest(&mut reading.buckets, |of| {
            (of.policy, [of.admitted, of.denied].map(|n| n.0.unsigned_abs()))
        });
        reading
    }

    /// Formats `key=value, key=value`, with long values truncated and redacted values hashed.
    pub(crate) fn describe<'e>(&self, entries: impl Iterator<Item = MatchedEntry<'e>>) -> Box<str> {
        let mut label = String::new();
        for entry in entries {
            if !label.is_empty() {
                label.push_str(", ");
            }
            label.push_str(truncate(entry.key, VALUE_BYTES_MAX));
            label.push('=');
            push_truncated(&mut label, &entry.shown(&self.redaction), VALUE_BYTES_MAX);
            if entry.shared && label.ends_with('…') {
                label.push('*');
            }
            if label.len() > LABEL_BYTES_MAX {
                let whole = label;
                label = truncate(&whole, LABEL_BYTES_MAX).to_owned();
                label.push('…');
                break;
            }
        }
        label.into()
    }

    fn shard(&self, bucket: &BucketId) -> MutexGuard<'_, MeterShard> {
        let at = usize::from(bucket.0.first().copied().unwrap_or(0)) % SHARDS;
        lock(self.shards.get(at).unwrap_or(&self.shards[0]))
    }
}

impl MeterShard {
    fn track(
        &mut self,
        bucket: BucketId,
        policy: u32,
        label: impl FnOnce() -> Box<str>,
    ) -> Option<&mut MeteredBucket> {
        let known = self.buckets.get(&bucket).is_some_and(|tracked| tracked.policy == policy);
        if !known {
            self.buckets.remove(&bucket);
            if self.buckets.len() >= SHARD_MAX {
                if !rand::random_ratio(1, SAMPLE_EVERY) {
                    return None;
                }
                let (least, tracked) = self.buckets.iter_mut().min_by_key(|(id, t)| (t.weight, **id))?;
                if tracked.weight > 0 {
                    tracked.weight = tracked.weight.saturating_sub(u64::from(SAMPLE_EVERY));
                    return None;
                }
                let least = *least;
                self.buckets.remove(&least);
            }
            let (counts, total) = Default::default();
            let weight = u64::from(SAMPLE_EVERY - 1);
            let new = MeteredBucket { policy, label: label(), weight, counts, remaining: 0, idle: 0, total };
            self.buckets.insert(bucket, new);
        }
        let tracked = self.buckets.get_mut(&bucket)?;
        tracked.weight = tracked.weight.saturating_add(1);
        Some(tracked)
    }

    fn read(&mut self, reading: &mut MeterReading) {
        for (policy, counts) in &mut self.policies {
            let counts = std::mem::take(counts);
            if counts.decisions.all > 0 {
                *reading.decisions.entry(*policy).or_default() += counts.decisions;
            }
            let policy = reading.policies.entry(*policy).or_default();
            policy.admitted += counts.admitted;
            policy.denied += counts.denied;
            policy.fallbacks = policy.fallbacks.saturating_add(counts.fallbacks);
        }
        // Drop policies without traffic, so that removed policies do not accumulate.
        self.policies.retain(|policy, _| reading.policies.get(policy).is_some_and(PolicyReading::is_busy));
        self.buckets.retain(|bucket, tracked| {
            let counts = std::mem::take(&mut tracked.counts);
            tracked.total.admitted += counts.admitted;
            tracked.total.denied += counts.denied;
            // The weight halves in about five readings.
            tracked.weight -= tracked.weight.div_ceil(8);
            let idle = tracked.idle;
            tracked.idle = idle.saturating_add(1);
            reading.buckets.push(BucketReading {
                bucket: *bucket,
                policy: tracked.policy,
                label: tracked.label.clone(),
                admitted: counts.admitted,
                denied: counts.denied,
                unchecked: counts.unchecked,
                refunded: counts.refunded,
                total: tracked.total.admitted + tracked.total.denied,
                remaining: tracked.remaining,
                idle,
            });
            idle < IDLE_READINGS
        });
    }
}

impl PolicyReading {
    fn is_busy(&self) -> bool {
        *self != Self::default()
    }
}

/// Sorts buckets by how much they matter to an operator. `traffic` gives a bucket's policy, and the tokens
/// that it has admitted and denied.
///
/// Two policies may count in different units, such as requests and micro-dollars. So the policies take turns:
/// first comes each policy's busiest bucket, then each one's second, and so on. A bucket that denies counts
/// as busier than any that does not, and a bucket without traffic comes last.
pub fn rank_hottest<T, P: Hash + Eq>(buckets: &mut Vec<T>, traffic: impl Fn(&T) -> (P, [u64; 2])) {
    buckets.sort_by_cached_key(|bucket| {
        let (_, [admitted, denied]) = traffic(bucket);
        Reverse((denied > 0, admitted.saturating_add(denied)))
    });
    let mut turns = HashMap::<P, usize>::new();
    let mut placed = Vec::from_iter(buckets.drain(..).map(|bucket| {
        let (policy, tokens) = traffic(&bucket);
        let turn = turns.entry(policy).and_modify(|turn| *turn += 1).or_default();
        ((tokens == [0, 0], *turn), bucket)
    }));
    placed.sort_by_key(|(place, _)| *place);
    buckets.extend(placed.into_iter().map(|(_, bucket)| bucket));
}

/// Converts an amount over `time` to an amount per second.
#[must_use]
pub fn per_second(amount: Tokens, time: Micros) -> Tokens {
    amount.mul_div(quorate_quota::amount::MICROS_PER_SECOND, time.0.max(1))
}

/// A descriptor's `value` as operators see it.
pub(crate) fn short_value(value: &str) -> std::sync::Arc<str> {
    let mut short = String::new();
    push_truncated(&mut short, value, VALUE_BYTES_MAX);
    short.into()
}

fn push_truncated(label: &mut String, value: &str, max: usize) {
    let short = truncate(value, max);
    label.push_str(short);
    if short.len() < value.len() {
        label.push('…');
    }
}

/// The longest prefix of at most `max` bytes that ends on a character boundary.
pub(crate) fn truncate(text: &str, max: usize) -> &str {
    let end = (0..=max.min(text.len())).rev().find(|end| text.is_char_boundary(*end)).unwrap_or(0);
    text.split_at(end).0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policies_take_turns_among_the_hottest_buckets_and_those_that_deny_come_first() {
        let mut buckets = Vec::from_iter((1..=40).map(|number| ("dollars", [number * 1_000_000, 0])));
        buckets.extend([("rate", [0, 0]), ("rate", [30, 0]), ("rate", [10, 15])]);
        rank_hottest(&mut buckets, |bucket| *bucket);
        let first = [
            ("rate", [10, 15]),
            ("dollars", [40_000_000, 0]),
            ("dollars", [39_000_000, 0]),
            ("rate", [30, 0]),
        ];
        assert_eq!((&buckets[..4], buckets[42]), (&first[..], ("rate", [0, 0])));
    }

    fn id(n: u32) -> BucketId {
        let mut id = [0; 16];
        id[..4].copy_from_slice(&n.to_le_bytes());
        BucketId(id)
    }

    fn matched<'e>(entries: &'e [(&'e str, &'e str)]) -> impl Iterator<Item = MatchedEntry<'e>> {
        entries.iter().map(|(key, value)| MatchedEntry { key, value: (*value).into(), shared: false })
    }

    fn count(meter: &Meter, n: u32, cost: i64, fits: bool, admitted: bool) {
        let charge = MeteredCharge {
            policy: 1,
            bucket: id(n),
            cost: Tokens::whole(cost),
            fits,
            admitted,
            checked: true,
            remaining: 7,
            decisions: Decisions::one(false),
        };
        let value = n.to_string();
        meter.count(&charge, matched(&[("tenant", &value)]));
    }

    #[test]
    fn counts_admitted_denied_and_refunded_tokens() {
        let meter = Meter::default();
        count(&meter, 1, 3, true, true);
        count(&meter, 1, 2, false, false);
        count(&meter, 1, 5, true, false); // denied by another limit
        count(&meter, 1, 0, true, true);
        count(&meter, 1, -4, true, true);
        let reading = meter.read();
        let policy = reading.policies[&1];
        assert_eq!((policy.admitted, policy.denied), (Tokens::whole(3), Tokens::whole(2)));
        assert_eq!(reading.decisions[&1].all, 5, "whatever their cost");
        let bucket = &reading.buckets[0];
        assert_eq!((bucket.refunded, bucket.unchecked), (Tokens::whole(4), Tokens::ZERO));
        assert_eq!((&*bucket.label, bucket.remaining), ("tenant=1", 7));
        assert_eq!((bucket.admitted, bucket.denied), (Tokens::whole(3), Tokens::whole(2)));
        let next = meter.read();
        assert_eq!((next.buckets[0].admitted, next.buckets[0].total), (Tokens::ZERO, Tokens::whole(5)));
        assert!(!next.policies.contains_key(&1) || next.policies[&1] == PolicyReading::default());
    }

    #[test]
    fn the_busiest_bucket_is_counted_exactly_during_a_flood() {
        let meter = Meter::default();
        for round in 0..20_u32 {
            for n in 0..5_000 {
                count(&meter, 1_000 + round * 5_000 + n, 1, true, true);
                if n % 5 == 0 {
                    count(&meter, 1, 1, true, true);
                }
            }
            let reading = meter.read();
            assert!(reading.buckets.len() <= TRACKED_MAX);
            assert_eq!(
                (reading.buckets[0].bucket, reading.buckets[0].admitted),
                (id(1), Tokens::whole(1_000))
            );
            assert_eq!(reading.policies[&1].admitted, Tokens::whole(6_000), "policy counts are exact");
        }
    }

    #[test]
    fn idle_buckets_and_policies_are_forgotten() {
        let meter = Meter::default();
        count(&meter, 1, 1, true, true);
        for _ in 0..=IDLE_READINGS {
            assert_eq!(meter.read().buckets.len(), 1);
        }
        let reading = meter.read();
        assert!(reading.buckets.is_empty() && reading.policies.is_empty());
    }

    #[test]
    fn labels_are_bounded_and_redacted() {
        let meter = Meter::new(Redaction::new(["api_key".into()].into(), "secret"));
        let long = "é".repeat(500);
        let label = meter.describe(matched(&[("api_key", "s3cret"), ("tenant", &long)]));
        assert!(label.starts_with("api_key=#") && !label.contains("s3cret"), "{label}");
        assert!(label.len() <= LABEL_BYTES_MAX + '…'.len_utf8() && label.ends_with('…'), "{label}");
        let again = meter.describe(matched(&[("api_key", "s3cret")]));
        assert!(label.starts_with(&*again), "the same value has the same hash");
        let many: Vec<(&str, &str)> = (0..32).map(|_| ("key", "value")).collect();
        assert!(meter.describe(matched(&many)).len() <= LABEL_BYTES_MAX + '…'.len_utf8());
        let shared = MatchedEntry { key: "path", value: "/api/".into(), shared: true };
        assert_eq!(&*meter.describe([shared].into_iter()), "path=/api/*");
        let shared = MatchedEntry { key: "path", value: long.as_str().into(), shared: true };
        assert!(meter.describe([shared].into_iter()).ends_with("é…*"));
    }

    #[test]
    fn a_recreated_policy_starts_new_counts() {
        let meter = Meter::default();
        count(&meter, 1, 1, true, true);
        let charge = MeteredCharge {
            policy: 2,
            bucket: id(1),
            cost: Tokens::whole(1),
            fits: true,
            admitted: true,
            checked: true,
            remaining: 0,
            decisions: Decisions::one(false),
        };
        meter.count(&charge, std::iter::empty());
        let reading = meter.read();
        assert_eq!(reading.buckets.len(), 1);
        assert_eq!((reading.buckets[0].policy, reading.buckets[0].admitted), (2, Tokens::whole(1)));
    }

    #[test]
    fn the_decisions_of_a_replica_count_once() {
        let (meter, decisions) = (Meter::default(), Decisions { all: 7, waited: 1 });
        let replica = MeterReading { decisions: [(1, decisions)].into(), ..MeterReading::default() };
        (0..10).for_each(|part| meter.add_part(&replica, part, 10));
        assert_eq!(meter.read().decisions, replica.decisions);
        assert!(meter.read().decisions.is_empty());
    }

    #[test]
    fn fallbacks_are_counted_by_policy() {
        let meter = Meter::default();
        meter.fell_back(3, &id(1));
        meter.fell_back(3, &id(2));
        assert_eq!(meter.read().policies[&3].fallbacks, 2);
    }
}
