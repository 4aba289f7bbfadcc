//! Checks the token bucket bound, using every spend at its true time.
//!
//! - S1: the tokens spent stay within the bound in every time window.
//! - S2: they would even if callers spent all tokens in the stores, in transit and in the pool at this
//!   instant.
//! - S3: no installed lease exceeds or outlives its liability in the committed pool.
//! - S4: the pool's ledgers balance.
//! - S5: no region uses a lease that the leader could end by stamping an entry now.
//! - S6: outside policy changes, reserves and leases add up to at most the limit.
//! - S7: see `returns`.
//!
//! With `on_partition: local`, [`Absences`] widen S1 and S2, and suspend S6.

use super::absences::Absences;
use super::holding::Holding;
use super::meter::{Meter, show, slack};
use super::resets::{ResetEffect, Resets};
use super::returns::Returns;
use crate::lock::lock;
use crate::outcome::Counts;
use crate::violation::Violation;
use quorate_checks::oracle::LimitVersion;
use quorate_pool::{Entry, LeaseRecord, LegacyOp, Op, Pool, Stamp};
use quorate_quota::amount::{DRIFT_PPM, MICROS_PER_SECOND, Micros, Rate, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::policy::Share;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

/// Time for every region to learn that a change has settled, and for the longest lease to expire.
const NARROW_AFTER: Micros = Micros::seconds(100);
/// Time for every connected region to learn that a change has settled.
const LEARNT_AFTER: Micros = Micros::seconds(5);
/// A single spend above this part of the burst triggers a full check.
const LARGE_SPEND_PERCENT: i64 = 5;

/// A policy's bound according to the committed entries.
#[derive(Clone, Debug, Default)]
struct PolicyBound {
    /// The policy's id in the pool.
    id: Option<u32>,
    is_removed: bool,
    /// Rate and burst, including overshoot, of every version that may be in force.
    limits: Vec<(Rate, Tokens)>,
    settled_since: Option<Micros>,
    /// The further limits for regions that are away.
    extra: i64,
    /// One region serves, or may not know yet that others do. Its clock measures the rate, and may be fast.
    is_sole: bool,
    /// Every version so far, for the oracle.
    history: Vec<LimitVersion>,
}

impl PolicyBound {
    fn rate(&self) -> Rate {
        let rate = self.limits.iter().map(|(rate, _)| *rate).max().unwrap_or_default();
        let fastest_clock = 1_000_000 + if self.is_sole { DRIFT_PPM } else { 0 };
        rate.mul_div((1 + self.extra) * fastest_clock, 1_000_000)
    }

    fn burst(&self) -> Tokens {
        self.limits.iter().map(|(_, burst)| *burst).max().unwrap_or_default().mul_div(1 + self.extra, 1)
    }
}

/// Follows the committed log and every spend, and keeps the first violation.
#[derive(Debug)]
pub struct BoundChecker(Mutex<Inner>);

#[derive(Debug)]
struct Inner {
    /// The pool with every committed entry applied.
    pool: Pool,
    by_policy: BTreeMap<String, PolicyBound>,
    buckets: BTreeMap<BucketId, (String, Meter)>,
    spent: BTreeMap<BucketId, Tokens>,
    /// The longest lease of any policy so far.
    lease_max: Micros,
    /// When the policy version last changed.
    changed: Micros,
    /// The Raft time since which the current policy version has been settled.
    settled_at: Option<Micros>,
    absences: Absences,
    resets: Resets,
    returns: Returns,
    violation: Option<Violation>,
    counts: Counts,
}

impl BoundChecker {
    /// Checks `buckets`, each given with the name of its policy.
    #[must_use]
    pub fn new(pool: Pool, buckets: impl IntoIterator<Item = (BucketId, String)>) -> Self {
        let meters = buckets.into_iter().map(|(id, policy)| (id, (policy, Meter::default())));
        let mut inner = Inner {
            pool,
            by_policy: BTreeMap::new(),
            buckets: meters.collect(),
            spent: BTreeMap::new(),
            lease_max: Micros::ZERO,
            changed: Micros::ZERO,
            settled_at: None,
            absences: Absences::default(),
            resets: Resets::default(),
            returns: Returns::default(),
            violation: None,
            counts: Counts::default(),
        };
        inner.read_limits(Micros::ZERO, Micros::ZERO);
        Self(Mutex::new(inner))
    }

    /// Records a spend and checks S1. Returns whether the spend is large enough to trigger [`Self::check`].
    pub fn spent(&self, now: Micros, bucket: BucketId, cost: Tokens) -> bool {
        let mut inner = self.inner();
        if cost < Tokens::ZERO && inner.resets.refill(bucket, -cost) {
            return false;
        }
        let from_resets = inner.resets.created(bucket);
        inner.counts.spent += cost.or_zero();
        *inner.spent.entry(bucket).or_default() += cost;
        let Inner { by_policy, buckets, .. } = &mut *inner;
        let Some((policy, meter)) = buckets.get_mut(&bucket) else { return false };
        let Some(bound) = by_policy.get(policy) else { return false };
        meter.drain(bound.rate(), now);
        meter.level += i128::from(cost.0) * i128::from(MICROS_PER_SECOND);
        let (level, allowed) = (meter.level(), bound.burst() + from_resets + slack(bound.rate()));
        if level > allowed {
            let message = format!(
                "S1: {policy}: {} spent in a window, but the bound is {}",
                show(level),
                show(allowed)
            );
            inner.report(now, message);
        }
        cost > allowed.percent(LARGE_SPEND_PERCENT)
    }

    /// Applies a committed entry that was stamped at true time `stamped`.
    pub fn committed(&self, now: Micros, term: u64, entry: &Entry, stamped: Micros) {
        let mut inner = self.inner();
        inner.read_superseded(now, term, entry, stamped);
        let (version, level) = (inner.pool.version(), inner.pool.cluster().feature_level());
        let resets = ResetEffect::of_entry(&inner.pool, term, entry);
        if let Some(message) = inner.returns.check(&inner.pool, term, entry) {
            inner.report(now, message);
        }
        inner.follow_absences(now, entry.stamp.raft_time);
        let applied = inner.pool.apply(term, entry);
        let Inner { returns, pool, buckets, .. } = &mut *inner;
        returns.follow(pool, buckets.keys());
        let stays = |op: &&Op| op.as_rate_request().is_some();
        inner.counts.staying += entry.ops.iter().filter(stays).count() as u64;
        inner.counts.upgrades += u64::from(inner.pool.cluster().feature_level() > level);
        inner.counts.commits += 1;
        inner.counts.refused += u64::from(applied.refused);
        inner.counts.records += applied.records.len() as u64;
        if inner.pool.version() != version {
            inner.counts.changes += 1;
            inner.changed = now;
            inner.settled_at = None;
            inner.read_limits(now, stamped);
        }
        inner.settled_at =
            inner.pool.is_settled().then(|| inner.settled_at.unwrap_or(inner.pool.raft_time()));
        for reset in &resets {
            inner.record_reset(now, reset);
        }
        if !applied.breached.is_empty() {
            let message = format!("S4: the pool reports a breach: {:?}", inner.pool.check());
            inner.report(now, message);
        }
    }

    /// Checks S2 to S6 and B2. `stamp` is the leader's current stamp, if any; `held` reads a bucket in every
    /// region.
    pub fn check(&self, now: Micros, stamp: Option<Stamp>, held: impl Fn(&Pool, BucketId) -> Vec<Holding>) {
        let mut inner = self.inner();
        inner.narrow(now);
        inner.record_settled(now);
        if let Err((bucket, breach)) = inner.pool.check() {
            let message = format!("S4: the ledger of {bucket} does not balance: {breach:?}");
            inner.report(now, message);
        }
        let ids: Vec<BucketId> = inner.buckets.keys().copied().collect();
        let (later, raft_time) = inner.at_stamp(stamp, &ids);
        inner.follow_absences(now, raft_time);
        for &id in &ids {
            let held = held(&inner.pool, id);
            if let Some(message) = held.iter().find_map(|held| inner.check_lease("S3", &inner.pool, id, held))
            {
                inner.report(now, message);
            }
            if let Some(later) = &later
                && let Some(message) = held.iter().find_map(|held| inner.check_lease("S5", later, id, held))
            {
                inner.report(now, message);
            }
            if let Some(message) = held.iter().find_map(|held| inner.resets.check_refills(id, held)) {
                inner.report(now, message);
            }
            let from_resets = inner.resets.created(id);
            let parts: Vec<(Tokens, Tokens)> =
                held.iter().map(|held| (held.spendable, held.in_transit)).collect();
            let pooled = inner.pooled(later.as_ref().unwrap_or(&inner.pool), id, raft_time);
            let Inner { by_policy, buckets, .. } = &mut *inner;
            let Some((policy, meter)) = buckets.get_mut(&id) else { continue };
            let Some(bound) = by_policy.get(policy) else { continue };
            meter.drain(bound.rate(), now);
            let (level, allowed) = (meter.level(), bound.burst() + from_resets + slack(bound.rate()));
            let all = level + parts.iter().map(|(has, in_transit)| *has + *in_transit).sum() + pooled;
            if all > allowed {
                let part = |(has, in_transit)| match in_transit {
                    Tokens::ZERO => show(has),
                    _ => format!("{} and {} in transit", show(has), show(in_transit)),
                };
                let parts: Vec<String> = parts.into_iter().map(part).collect();
                let parts = parts.join(" + ");
                let message = format!(
                    "S2: {policy}: {} spent, {parts} in the regions and {} in the pool exceed {}",
                    show(level),
                    show(pooled),
                    show(allowed)
                );
                inner.report(now, message);
            }
        }
        if let Some(message) = ids.iter().find_map(|id| inner.check_committed(*id)) {
            inner.report(now, message);
        }
    }

    /// Whether resets have raised this bucket's bound.
    #[must_use]
    pub fn was_reset(&self, bucket: BucketId) -> bool {
        self.inner().resets.created(bucket).is_positive()
    }

    /// Every version of a policy so far.
    #[must_use]
    pub fn versions(&self, policy: &str) -> Vec<LimitVersion> {
        self.inner().by_policy.get(policy).map(|bound| bound.history.clone()).unwrap_or_default()
    }

    #[must_use]
    pub fn violation(&self) -> Option<Violation> {
        self.inner().violation.clone()
    }

    /// The time by which all leases from before `healed`, or before the last change of policies or members,
    /// have expired.
    #[must_use]
    pub fn leases_expired_at(&self, healed: Micros) -> Micros {
        let inner = self.inner();
        inner.changed.max(healed) + inner.lease_max + Micros::seconds(2)
    }

    #[must_use]
    pub fn spent_of(&self, bucket: BucketId) -> Tokens {
        self.inner().spent.get(&bucket).copied().unwrap_or_default()
    }

    #[must_use]
    pub fn counts(&self) -> Counts {
        self.inner().counts
    }

    /// Reads the committed pool.
    pub fn with_pool<T>(&self, read: impl FnOnce(&Pool) -> T) -> T {
        read(&self.inner().pool)
    }

    /// The committed shares of a policy, by region.
    #[must_use]
    pub fn shares(&self, policy: &str) -> Vec<Share> {
        let inner = self.inner();
        let view = inner.pool.policies().find(|view| &*view.policy.name == policy);
        view.and_then(|view| view.division).map(|division| division.shares.clone()).unwrap_or_default()
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        lock(&self.0)
    }
}

impl Inner {
    /// The Raft time of an entry that the leader stamps now. If a lease of these `buckets` has ended by then,
    /// also the pool after that entry.
    fn at_stamp(&self, stamp: Option<Stamp>, buckets: &[BucketId]) -> (Option<Pool>, Micros) {
        let pool = &self.pool;
        // Ignore a deposed leader: it commits nothing, and its clock may be ahead of its successor's.
        let stamp = stamp.filter(|stamp| stamp.term >= pool.term() && stamp.raft_time >= pool.raft_time());
        let stamp = stamp.unwrap_or(Stamp { term: pool.term(), raft_time: pool.raft_time() });
        let records_of = |id| pool.members().filter_map(move |member| pool.record(id, member.id));
        let has_ended = |record: &LeaseRecord| {
            record.holds_rate_or_burst() && pool.cluster().lease_end(record) <= stamp.raft_time
                || record.extra.orphan().is_some_and(|orphan| orphan.until <= stamp.raft_time)
        };
        let later = buckets.iter().copied().flat_map(records_of).any(has_ended).then(|| {
            let mut later = pool.clone();
            later.apply(stamp.term, &Entry { stamp, ops: Vec::new() });
            later
        });
        (later, stamp.raft_time)
    }

    /// Adds a limit for each region that is away at `raft_time`. What it has admitted leaves the meter with
    /// it.
    fn follow_absences(&mut self, now: Micros, raft_time: Micros) {
        self.absences = self.absences.at(&self.pool, raft_time);
        for view in self.pool.policies() {
            let Some(bound) = self.by_policy.get_mut(&*view.policy.name) else { continue };
            bound.is_sole =
                self.pool.cluster().has_one_serving_region() || bound.is_sole && !self.pool.is_settled();
            let is_widened = view.policy.reuses_away_regions_parts() || bound.extra > 0;
            let extra = if is_widened { self.absences.count } else { 0 };
            if extra == bound.extra {
                continue;
            }
            let (rate, burst) = (bound.rate(), bound.burst());
            bound.extra = extra;
            let gone = i128::from((burst - bound.burst()).or_zero().0) * i128::from(MICROS_PER_SECOND);
            for (_, meter) in self.buckets.values_mut().filter(|(policy, _)| **policy == *view.policy.name) {
                meter.drain(rate, now);
                meter.level = (meter.level - gone).max(0);
            }
        }
    }

    /// The tokens that `pool` could grant at `raft_time`.
    fn pooled(&self, pool: &Pool, id: BucketId, raft_time: Micros) -> Tokens {
        let Some((policy, _)) = self.buckets.get(&id) else { return Tokens::ZERO };
        let view = pool.policies().find(|view| *view.policy.name == **policy);
        let pooled = view.filter(|view| view.division.is_some_and(|division| division.pooled));
        pooled.map_or(Tokens::ZERO, |view| pool.free(view.id, id, raft_time))
    }

    fn record_reset(&mut self, now: Micros, reset: &ResetEffect) {
        let bound = self.buckets.get(&reset.bucket).and_then(|(policy, _)| self.by_policy.get(policy));
        let Some(burst) = bound.map(PolicyBound::burst) else { return };
        self.counts.resets += 1;
        if let Err(message) = self.resets.record(reset, burst) {
            self.report(now, message);
        }
    }

    /// S6. Daemons export this sum as `quorate_pool_committed_ratio`, so an excess would raise a false alarm.
    fn check_committed(&self, id: BucketId) -> Option<String> {
        let (policy, _) = self.buckets.get(&id)?;
        let view = self.pool.policies().find(|view| *view.policy.name == **policy)?;
        let raft_time = self.pool.raft_time();
        if raft_time <= self.settled_at? + view.division?.lease || self.by_policy.get(policy)?.extra > 0 {
            return None;
        }
        let balance = self.pool.balance(view.id, id, raft_time)?;
        let (rate, burst) =
            balance.leased.iter().fold(balance.reserved, |sum, lease| (sum.0 + lease.0, sum.1 + lease.1));
        (rate > balance.whole.0 || burst > balance.whole.1)
            .then(|| format!("S6: {policy}: reserves and leases exceed the limit: {balance:?}"))
    }

    /// S3 and S5: compares an installed lease with the liability in `pool`.
    fn check_lease(&self, check: &str, pool: &Pool, id: BucketId, held: &Holding) -> Option<String> {
        let (rate, burst) = held.lease;
        if rate == Rate::ZERO && burst == Tokens::ZERO {
            return None;
        }
        let region = pool.region(&held.region);
        // A stored record still has the leases that have ended since its ledger was last used.
        let record = match pool.bucket(id) {
            Some(ledger) => ledger.records.into_iter().find(|record| Some(record.region) == region),
            None => region.and_then(|region| pool.record(id, region)).cloned(),
        };
        let covered = record.as_ref().is_some_and(|record| {
            let liable = record.liability();
            liable.0 >= rate && liable.1 >= burst
        });
        (!covered).then(|| {
            let policy = self.buckets.get(&id).map_or("?", |(policy, _)| policy);
            format!(
                "{check}: {policy}: {} has {burst:?}, {rate:?} on lease, but the pool records {record:?}",
                held.region
            )
        })
    }

    /// Records policies that the same entry replaces again. They apply to the operations between the two
    /// changes.
    fn read_superseded(&mut self, now: Micros, term: u64, entry: &Entry, stamped: Micros) {
        let changes = |op: &Op| matches!(op, Op::Legacy(LegacyOp::SetPolicies(_)) | Op::ChangePolicies(..));
        let Some(last) = entry.ops.iter().rposition(changes) else { return };
        for at in (0..last).filter(|at| entry.ops.get(*at).is_some_and(changes)) {
            let mut between = self.pool.clone();
            between.apply(term, &Entry { stamp: entry.stamp, ops: entry.ops[..=at].to_vec() });
            if between.version() != self.pool.version() {
                let before = std::mem::replace(&mut self.pool, between);
                self.read_limits(now, stamped);
                self.pool = before;
            }
        }
    }

    /// Records the pool's limits. They apply from the stamp, so meters drain at the new rate from `stamped`
    /// on.
    fn read_limits(&mut self, now: Micros, stamped: Micros) {
        let mut newest: BTreeMap<String, (Rate, Tokens, LimitVersion)> = BTreeMap::new();
        let ids: BTreeMap<String, u32> =
            self.pool.policies().map(|view| (view.policy.name.to_string(), view.id)).collect();
        for view in self.pool.policies() {
            self.lease_max =
                self.lease_max.max(view.division.map_or(Micros::ZERO, |division| division.lease));
            let limit = match view.division {
                Some(division) => (
                    division.rate,
                    division.burst + division.overshoot(),
                    LimitVersion::of(stamped, view.policy.mode, division),
                ),
                None => (Rate::MAX, Tokens::MAX, LimitVersion::unlimited(stamped)),
            };
            newest.insert(view.policy.name.to_string(), limit);
        }
        let known: Vec<String> = self.by_policy.keys().chain(newest.keys()).cloned().collect();
        for name in known {
            // A removed policy admits every request without charging a bucket.
            let gone = || (Rate::ZERO, Tokens::ZERO, LimitVersion::unlimited(stamped));
            let (rate, burst, version) = newest.get(&name).cloned().unwrap_or_else(gone);
            let bound = self.by_policy.entry(name.clone()).or_default();
            // Two changes overlap if regions may not know that the first has settled, or if the second has
            // the earlier stamp.
            let at = bound
                .history
                .partition_point(|version| version.from <= stamped)
                .max(1)
                .min(bound.history.len());
            let later = bound.history.split_off(at);
            let known = bound.history.last().into_iter().chain(&later).cloned();
            let both = known.reduce(|one, next| one.changing_to(stamped, &next));
            bound.history.push(both.map_or(version.clone(), |known| known.changing_to(stamped, &version)));
            let id = ids.get(&name);
            let was_removed = std::mem::replace(&mut bound.is_removed, id.is_none());
            let is_new = id.is_some_and(|id| bound.id.replace(*id).is_some_and(|was| was != *id));
            let is_restored = was_removed && bound.limits.iter().nth_back(1) == Some(&(rate, burst));
            if is_new {
                bound.limits.clear();
            }
            // A policy that returns unchanged, or after its removal has settled, starts with full buckets.
            if is_new || is_restored {
                for (_, meter) in self.buckets.values_mut().filter(|(policy, _)| *policy == name) {
                    *meter = Meter { level: 0, at: now };
                }
            }
            if bound.limits.last() == Some(&(rate, burst)) {
                continue;
            }
            let before = bound.rate();
            for (_, meter) in self.buckets.values_mut().filter(|(policy, _)| *policy == name) {
                meter.drain(before, now);
                meter.drain_for((rate - before).or_zero(), now - stamped);
            }
            bound.limits.push((rate, burst));
            bound.settled_since = None;
        }
    }

    /// Tells the oracle that only the newest version applies, shortly after a change settles.
    fn record_settled(&mut self, now: Micros) {
        if !self.pool.is_settled() {
            return;
        }
        for (name, bound) in
            self.by_policy.iter_mut().filter(|(_, t)| t.history.last().is_some_and(|e| e.changing))
        {
            let from = now + LEARNT_AFTER;
            let view = self.pool.policies().find(|view| *view.policy.name == **name);
            let division = view.and_then(|view| Some((view.policy.mode, view.division?)));
            bound.history.push(division.map_or(LimitVersion::unlimited(from), |(mode, division)| {
                LimitVersion::of(from, mode, division)
            }));
        }
    }

    /// Drops older limits once a change has been settled for [`NARROW_AFTER`].
    fn narrow(&mut self, now: Micros) {
        for (name, bound) in &mut self.by_policy {
            if bound.limits.len() < 2 {
                continue;
            }
            if !self.pool.is_settled() {
                bound.settled_since = None;
                continue;
            }
            let since = *bound.settled_since.get_or_insert(now);
            if now >= since + NARROW_AFTER {
                bound.limits.drain(..bound.limits.len() - 1);
                bound.settled_since = None;
                for (_, meter) in self.buckets.values_mut().filter(|(policy, _)| policy == name) {
                    *meter = Meter { level: 0, at: now };
                }
            }
        }
    }

    fn report(&mut self, at: Micros, message: String) {
        self.violation.get_or_insert(Violation { at, message });
    }
}

#[cfg(test)]
mod tests;
