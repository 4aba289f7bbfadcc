//! Checks of quotas. Each window has its own bucket ids, so a bucket here is one window.
//!
//! - Q1: all regions together admit at most the largest quota in force since the window was first used.
//! - Q2: cluster time is not ahead of the furthest readings of a majority of the clocks. Past readings count,
//!   because a partitioned region cannot report that its clock was set back.
//! - Q3: reported usage counts against the quota in the region that received it, until that store loses its
//!   data. A debt also ends when its bucket expires.
//!
//! After a correction a window may admit what had been used of it, plus the stated amount and the overshoot.
//! What an operator gives back may pass twice, up to the amount that the pool has stated.

use crate::lock::lock;
use crate::policies::quotas::NAME;
use crate::store::spent::{Fill, Spent};
use crate::violation::Violation;
use quorate_pool::{Entry, GiveBackScope, MemberPhase, Op, Pool, SetBucket};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::limit::Period;
use quorate_quota::matching::window_bucket;
use quorate_quota::policy::{RegionName, SHORT_WINDOW_MAX};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};

/// Covers a clock reading's time in transit, and ten minutes of extrapolation by clocks that drift 1%.
const CLOCK_TOLERANCE: Micros = Micros::seconds(20);

/// Tracks the usage of every window and the regions' wall clocks.
#[derive(Debug, Default)]
pub struct QuotaChecker(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    enabled: bool,
    /// Buckets of other limits.
    others: BTreeSet<BucketId>,
    /// The largest quota that a region may be using, including overshoot.
    whole: Tokens,
    /// The largest that any region has used.
    largest_ever: Tokens,
    /// The smallest that a region may be using.
    least: Tokens,
    /// When a change of policies or members was last settling.
    unsettled_at: Option<Micros>,
    windows: BTreeMap<BucketId, WindowUsage>,
    /// The furthest that each region's clock has ever been ahead of true time.
    ahead: BTreeMap<RegionName, Micros>,
    /// The furthest that a majority has ever been ahead. It never falls, because cluster time keeps a lead
    /// after those regions leave.
    majority: Option<Micros>,
    /// The members after the previous entry. An entry can count a region's clock and then remove that region.
    members: Vec<RegionName>,
    violation: Option<Violation>,
}

#[derive(Clone, Debug, Default)]
struct WindowUsage {
    /// Tokens admitted, less refunds.
    admitted: Tokens,
    /// Reported usage, by [`Spent::data`] of the store that recorded it.
    reported: BTreeMap<u64, Tokens>,
    /// The largest quota that was in force.
    quota_max: Tokens,
    /// What corrections have added to the quota.
    created: Tokens,
    /// What may pass twice, because an operator has given it back.
    given: Tokens,
    /// By [`Spent::data`].
    datasets: BTreeMap<u64, DatasetUsage>,
}

/// What one store has recorded of a window, between two losses of its data.
#[derive(Clone, Copy, Debug, Default)]
struct DatasetUsage {
    /// Admitted and reported tokens, less refunds.
    used: Tokens,
    peak: Tokens,
    /// The most that one charge had written off. An account counts that as spent once the data is lost.
    written_off: Tokens,
}

impl WindowUsage {
    fn allowed(&self) -> Tokens {
        self.quota_max + self.created + self.given
    }
}

impl QuotaChecker {
    /// Starts checking. Every bucket not in `others` is treated as a quota window.
    pub fn enable(&self, pool: &Pool, others: impl IntoIterator<Item = BucketId>) {
        let mut inner = self.inner();
        (inner.enabled, inner.others) = (true, others.into_iter().collect());
        inner.read_quota(pool);
        inner.members = members(pool);
    }

    /// Records a spend and checks Q1 and Q3.
    pub fn spent(&self, now: Micros, spent: &Spent) {
        let mut inner = self.inner();
        if !inner.enabled || inner.others.contains(&spent.bucket) {
            return;
        }
        let whole = inner.whole;
        let used = inner.windows.entry(spent.bucket).or_default();
        used.quota_max = used.quota_max.max(whole);
        let dataset = used.datasets.entry(spent.data).or_default();
        dataset.used += spent.cost;
        dataset.peak = dataset.peak.max(dataset.used);
        dataset.written_off = dataset.written_off.max(spent.written_off);
        if spent.reported {
            *used.reported.entry(spent.data).or_default() += spent.cost;
            return;
        }
        used.admitted += spent.cost;
        if !spent.cost.is_positive() {
            return;
        }
        let (admitted, quota_max) = (used.admitted, used.allowed());
        let reported = used.reported.get(&spent.data).copied().unwrap_or_default().or_zero();
        let (check, besides) = match admitted > quota_max {
            true => ("Q1", String::new()),
            false => ("Q3", format!(", where {} had been used besides", reported.floor())),
        };
        if admitted + reported > quota_max {
            let message = format!(
                "{check}: {} of {} tokens of a quota spent in one window ({}){besides}",
                admitted.floor(),
                quota_max.floor(),
                spent.bucket
            );
            inner.violation.get_or_insert(Violation { at: now, message });
        }
    }

    /// Allows for a correction of a pooled quota, which left the pool as `after`.
    pub fn corrected(&self, set: &SetBucket, after: &Pool) {
        let division =
            after.division_of(set.reset.policy, set.reset.bucket).filter(|division| division.pooled);
        let (Some(division), Some(_)) = (division, set.start) else { return };
        let current = set.spent.iter().filter(|(region, epoch, _)| after.epoch(*region).0 == *epoch);
        let stated =
            current.filter_map(|(region, _, spent)| Some((after.cluster().dataset_id(*region)?, *spent)));
        let left = set.left.unwrap_or(division.burst) + division.overshoot();
        self.inner().allow(set.reset.bucket, &stated.collect(), left);
    }

    /// Allows for what an entry gives back in these `buckets`' running window. `pool` has yet to apply it.
    pub fn gives_back(&self, pool: &Pool, (term, entry): (u64, &Entry), buckets: &[BucketId]) {
        for (index, _) in
            entry.ops.iter().enumerate().filter(|(_, op)| matches!(op, Op::GiveBack(_, GiveBackScope::All)))
        {
            let mut before = pool.clone();
            before.apply(term, &Entry { stamp: entry.stamp, ops: entry.ops[..index].to_vec() });
            let Some((period, start, stated)) = stated_to_give_back(&before) else { continue };
            for bucket in buckets {
                self.inner().windows.entry(window_bucket(*bucket, period, start)).or_default().given +=
                    stated;
            }
        }
    }

    /// Allows for a region's part of a corrected `split` quota. The fill is a refund, which [`Self::spent`]
    /// counts. But the store's data may also spend its level in all, whatever was lost with earlier data.
    pub fn filled(&self, now: Micros, fill: &Fill) {
        let mut inner = self.inner();
        if !inner.enabled || inner.others.contains(&fill.bucket) || fill.is_refused {
            return;
        }
        let has_changed = inner.unsettled_at.is_some_and(|at| now < at + SHORT_WINDOW_MAX);
        let largest_ever = inner.largest_ever;
        let usage = inner.windows.entry(fill.bucket).or_default();
        let used = usage.datasets.get(&fill.data).map_or(Tokens::ZERO, |dataset| dataset.used);
        usage.created += (fill.level - used.or_zero()).or_zero();
        // No debt is larger than the usage behind it, and what data loss has withheld of a former share.
        let withheld = if has_changed { largest_ever } else { Tokens::ZERO };
        let behind: Tokens = usage.datasets.values().map(|dataset| dataset.peak + dataset.written_off).sum();
        // The account of an overdue window presumes that its bucket has expired, and so counts usage twice.
        if fill.tokens > fill.level + withheld + behind + behind {
            let message = format!("C2: a region adds more than its bucket can lack: {fill:?}");
            inner.violation.get_or_insert(Violation { at: now, message });
        }
    }

    /// Records the regions' wall clocks. Call it often enough to see every clock step.
    pub fn clocks(&self, now: Micros, clocks: impl Iterator<Item = (RegionName, Micros)>) {
        let mut inner = self.inner();
        for (name, clock) in clocks {
            let ahead = inner.ahead.entry(name).or_insert(Micros(i64::MIN / 2));
            *ahead = (*ahead).max(clock - now);
        }
    }

    /// Reads the pool after a commit and checks Q2.
    pub fn committed(&self, now: Micros, pool: &Pool) {
        let mut inner = self.inner();
        if !inner.enabled {
            return;
        }
        inner.read_quota(pool);
        inner.unsettled_at = if pool.is_settled() { inner.unsettled_at } else { Some(now) };
        let before = std::mem::replace(&mut inner.members, members(pool));
        let agreed = inner.agreed(&before).max(inner.agreed(&inner.members));
        inner.majority = inner.majority.max(agreed);
        let (Some(wall), Some(ahead)) = (pool.cluster().time(pool.raft_time()), inner.majority) else {
            return;
        };
        let majority = now + ahead;
        if wall > majority + CLOCK_TOLERANCE {
            let message = format!(
                "Q2: the time of day is {} s ahead of a majority of the clocks",
                (wall - majority).ceil_seconds()
            );
            inner.violation.get_or_insert(Violation { at: now, message });
        }
    }

    #[must_use]
    pub fn violation(&self) -> Option<Violation> {
        self.inner().violation.clone()
    }

    /// The number of windows with any usage.
    #[must_use]
    pub fn windows(&self) -> u64 {
        self.inner().windows.len() as u64
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        lock(&self.0)
    }
}

fn stated_to_give_back(pool: &Pool) -> Option<(Period, Micros, Tokens)> {
    let (now, quota) =
        (pool.cluster().time(pool.raft_time())?, pool.policies().find(|view| &*view.policy.name == NAME)?);
    let due = pool.withheld(now).into_iter().find(|part| part.id == quota.id && part.can_be_given_back)?;
    Some((quota.policy.period()?, quota.policy.window_at(now)?.start, due.tokens + due.allotted))
}

fn members(pool: &Pool) -> Vec<RegionName> {
    pool.members().filter(|member| member.phase == MemberPhase::Active).map(|member| member.name).collect()
}

impl Inner {
    /// Lets a window admit `left` more than it has used. `stated` is what regions have told the operator,
    /// by dataset. Of other regions the pool may know any earlier usage, and so may miss their refunds.
    fn allow(&mut self, bucket: BucketId, stated: &BTreeMap<u64, Tokens>, left: Tokens) {
        let usage = self.windows.entry(bucket).or_default();
        let unstated = usage.datasets.iter().filter(|(data, _)| !stated.contains_key(data));
        let used: Tokens = unstated
            .map(|(_, dataset)| dataset.peak)
            .chain(stated.values().map(|spent| spent.or_zero()))
            .sum();
        usage.created = usage.created.max(used + left - self.least);
    }

    /// How far ahead of true time a majority of these regions' clocks has been.
    fn agreed(&self, members: &[RegionName]) -> Option<Micros> {
        let mut ahead: Vec<Micros> =
            members.iter().filter_map(|name| self.ahead.get(name).copied()).collect();
        ahead.sort_unstable();
        ahead.len().checked_sub(members.len() / 2 + 1).and_then(|at| ahead.get(at).copied())
    }

    /// Reads the quota in force. A raise applies to every window that has been used.
    fn read_quota(&mut self, pool: &Pool) {
        let view = pool.policies().find(|view| &*view.policy.name == NAME);
        let division = view.and_then(|view| view.division);
        let whole = division.map_or(Tokens::ZERO, |division| division.burst + division.overshoot());
        // A region's overshoot is at most the quota, so the sum depends on the weights that a window has.
        let running = view.and_then(|view| pool.division_of(view.id, BucketId::default()));
        let whole = running.map_or(whole, |division| whole.max(division.burst + division.overshoot()));
        self.largest_ever = self.largest_ever.max(whole);
        self.least = if pool.is_settled() { whole } else { whole.min(self.least) };
        // Until a change settles, a region may still use the earlier quota.
        let whole = if pool.is_settled() { whole } else { whole.max(self.whole) };
        if whole == self.whole {
            return;
        }
        for spent in self.windows.values_mut() {
            spent.quota_max = spent.quota_max.max(self.whole).max(whole);
        }
        self.whole = whole;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage(bucket: BucketId, cost: i64, reported: bool, data: u64) -> Spent {
        Spent { bucket, cost: Tokens::whole(cost), written_off: Tokens::ZERO, reported, data }
    }

    #[test]
    fn spending_beyond_the_quota_is_detected() {
        let checker = QuotaChecker::default();
        let (bucket, other) = (BucketId([1; 16]), BucketId([2; 16]));
        let spend = |at: i64, bucket, cost: i64, reported| {
            checker.spent(Micros(at), &usage(bucket, cost, reported, 1));
        };
        spend(0, bucket, 9, false);
        assert!(checker.violation().is_none(), "the checker is not enabled yet");
        checker.enable(&Pool::default(), [other]);
        checker.inner().whole = Tokens::whole(5);
        spend(0, other, 9, false);
        spend(0, bucket, 3, false);
        spend(0, bucket, 2, false);
        spend(1, bucket, -2, false);
        spend(1, bucket, 2, false);
        assert!(checker.violation().is_none());
        spend(7, bucket, 1, false);
        assert!(
            checker
                .violation()
                .is_some_and(|violation| violation.at == Micros(7) && violation.message.contains("6 of 5"))
        );
    }

    #[test]
    fn a_correction_allows_its_amount_and_no_more() {
        let (checker, bucket) = (QuotaChecker::default(), BucketId([1; 16]));
        checker.enable(&Pool::default(), []);
        checker.inner().whole = Tokens::whole(10);
        checker.inner().least = Tokens::whole(10);
        let spend = |cost: i64, data| {
            checker.spent(Micros::ZERO, &usage(bucket, cost, false, data));
        };
        spend(5, 1);
        spend(3, 2);
        let stated = BTreeMap::from([(1, Tokens::whole(5))]);
        // Requests in flight count against the new amount.
        spend(1, 1);
        checker.inner().allow(bucket, &stated, Tokens::whole(6));
        spend(5, 2);
        assert!(checker.violation().is_none());
        spend(1, 1);
        assert!(checker.violation().is_some_and(|violation| violation.message.starts_with("Q1: 15 of 14")));
    }

    #[test]
    fn reported_usage_counts_until_its_store_loses_data() {
        let checker = QuotaChecker::default();
        checker.enable(&Pool::default(), []);
        checker.inner().whole = Tokens::whole(10);
        let spend = |cost: i64, reported, data| {
            let bucket = BucketId([1; 16]);
            checker.spent(Micros::ZERO, &usage(bucket, cost, reported, data));
        };
        spend(4, false, 1);
        spend(9, true, 1);
        spend(1, false, 2);
        assert!(checker.violation().is_none(), "usage reported to another store does not count");
        spend(1, false, 1);
        assert!(checker.violation().is_some_and(|violation| violation.message.starts_with("Q3: 6 of 10")));
    }
}
