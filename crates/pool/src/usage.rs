//! The usage table for billing, summed from the regions' reports. A *row* is what one bucket has used in one
//! window. A *period* is one policy's window, and groups its rows.
//!
//! A *dataset* is the data of a region's store (its Redis) since that was last empty. A row has one total for
//! each dataset that has counted in it. A region that loses its data thus keeps what it had reported, and
//! counts on from 0.
//!
//! A window is *final* once every region has reported it completely. Expired periods are dropped at once, and
//! the *sweep* removes their rows in steps. An *estimate* is a provisional charge for a request. It is *open*
//! until the caller *settles* it with the real cost, or until it *lapses* (times out).

mod erase;
mod held;
mod room;
mod set_back;

pub(super) use self::held::EstimateTotals;
pub(super) use self::room::{RowOwner, UsageEvictionState};
use super::entry::{RegionId, UsageCount, UsageReport};
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::customers::{CustomerId, SharedMap};
use quorate_quota::policy::RegionName;
use quorate_quota::usage::{UsageLabel, UsagePeriod, Values};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

/// The most usage rows of all policies together, unless a report brings [another
/// limit](super::Op::LimitUsage). Registered customers have room beyond it.
pub const USAGE_ROWS_MAX: usize = 4_000_000;
/// The value of `limit` in the usage rows of a meter, which only counts and has no limit.
pub const NO_LIMIT: u64 = u64::MAX;
/// The most rows or periods that one sweep looks at.
const SWEEP_STEP: usize = 16_384;
/// The most losses of usage (`LegacyGap`) on record. Beyond that, a region's oldest two are merged.
const LOSSES_MAX: usize = 1_024;

/// Who has counted some usage: a region, and the id of one of its datasets.
pub type UsageSource = (RegionId, u64);

/// A pseudo-source in a row's totals, for the usage that the pool has moved from prepaid credit to a quota.
pub(super) const REPAID: UsageSource = (RegionId(u16::MAX), 0);
/// A pseudo-source in a row's totals, for the charges with which the pool has replaced open estimates.
pub(super) const ESTIMATES: UsageSource = (REPAID.0, 1);

/// A bucket's id with its halves swapped, so that a customer's rows are neighbours.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct RowKey(BucketId);

impl RowKey {
    fn of(BucketId(mut id): BucketId) -> Self {
        id.rotate_left(8);
        Self(BucketId(id))
    }

    fn bucket(self) -> BucketId {
        Self::of(self.0).0
    }
}

/// The table of usage. Clones are cheap.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    rows: SharedMap<RowKey, Arc<StoredRow>>,
    /// The periods (one policy in one window), by number. A row whose period is gone waits for the sweep.
    periods: SharedMap<u64, PeriodRows>,
    /// The number of each period, ordered by the end of its window.
    numbers: SharedMap<room::PeriodKey, u64>,
    /// The periods' numbers, ordered by the time until which they are kept. There can be many, since each
    /// customer may have windows of its own.
    expiring: SharedMap<(Micros, u64), ()>,
    /// Grows with every change, and numbers the periods.
    revision: u64,
    /// The number of rows whose period has been dropped, and that wait for the sweep.
    orphans: usize,
    /// The sweep resumes after this row.
    sweep_after: Option<RowKey>,
    reporters: BTreeMap<RegionId, Reporter>,
    losses: Arc<Vec<LegacyGap>>,
    /// Windows that end by this cluster time are final.
    final_until: Micros,
    /// How many counts were refused or rows dropped early: see [`Self::dropped()`].
    dropped: u64,
    /// The tokens of open and lapsed estimates, by bucket. They are serialized separately, at the end of a
    /// snapshot.
    #[serde(skip)]
    pub(super) estimated: SharedMap<BucketId, EstimateTotals>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StoredRow {
    period: u64,
    values: Values,
    /// The bucket's quota: see [`UsageRow::limit`].
    limit: u64,
    totals: SmallVec<[(UsageSource, i64); 1]>,
}

/// One policy's window in the table, with the number of its rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct PeriodRows {
    of: UsagePeriod,
    rows: usize,
    /// The table had no room for some of this period's rows.
    is_incomplete: bool,
}

/// How far one region has reported its usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Reporter {
    /// The epoch and number of the region's last report.
    last: (u64, u64),
    /// The region has reported all usage of the windows that end by this cluster time.
    complete_until: Micros,
}

/// A time for which a region may have lost usage, as recorded below feature level 9. It marks all rows of the
/// windows that overlap its `span` as possibly incomplete.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LegacyGap {
    pub region: RegionName,
    /// The time for which usage may be missing. It starts at zero if the region's reports were never
    /// complete.
    pub span: Window,
}

/// One bucket's usage in one window.
#[derive(Clone, Debug)]
pub struct UsageRow<'a> {
    pub bucket: BucketId,
    pub period: &'a UsagePeriod,
    pub values: &'a Values,
    pub used: i64,
    /// The part of `used` that open estimates account for.
    pub held: i64,
    /// The tokens that were refunded because estimates lapsed.
    pub abandoned: i64,
    /// Each dataset's part of `used`.
    pub totals: &'a [(UsageSource, i64)],
    /// The quota at the last report, top-up or change of the customer within the window.
    pub limit: u64,
    /// All regions have reported the window completely, and the bucket has no open estimate.
    pub is_final: bool,
    /// The table had no room for other rows of this window.
    pub is_incomplete: bool,
}

impl Usage {
    /// A number that changes whenever the usage table does.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The number of rows.
    #[must_use]
    pub fn size(&self) -> usize {
        self.rows.len().saturating_sub(self.orphans)
    }

    /// How many reported counts were refused, or rows dropped early, because the table was full or their
    /// window was already final.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.dropped
    }

    /// Windows that end by this cluster time are final.
    #[must_use]
    pub fn final_until(&self) -> Micros {
        self.final_until
    }

    /// Whether a window that has ended after this cluster time is final.
    #[must_use]
    pub fn has_final_after(&self, time: Micros) -> bool {
        let mut later = self.numbers.range((time + Micros(1), Micros::ZERO, Arc::from(""))..);
        later.next().is_some_and(|((end, ..), _)| *end <= self.final_until)
    }

    /// The names of the policies that have rows.
    #[must_use]
    pub fn policies(&self) -> BTreeSet<&str> {
        self.numbers.into_iter().map(|((.., name), _)| room::split(name).0).collect()
    }

    /// The windows that have rows, each with its policy.
    pub fn periods(&self) -> impl Iterator<Item = &UsagePeriod> {
        self.periods.into_iter().map(|(_, period)| &period.of)
    }

    /// The names of the policies for whose rows the table has lacked room.
    pub(super) fn incomplete_policies(&self) -> BTreeSet<&str> {
        let incomplete = self.periods.into_iter().filter(|(_, period)| period.is_incomplete);
        incomplete.map(|(_, period)| &*period.of.policy).collect()
    }

    /// The usage of a bucket that all datasets except `own` have counted.
    #[must_use]
    pub fn elsewhere(&self, bucket: BucketId, own: Option<UsageSource>) -> i64 {
        let totals = self.rows.get(&RowKey::of(bucket)).into_iter().flat_map(|row| &row.totals);
        totals
            .filter(|(source, _)| Some(*source) != own)
            .map(|(_, total)| *total)
            .fold(0, i64::saturating_add)
    }

    /// The usage that the pool has moved into a bucket's row when quotas repaid prepaid credit. It is
    /// positive for a quota, and negative for the credit.
    #[must_use]
    pub fn repaid(&self, bucket: BucketId) -> i64 {
        self.total_of_source(bucket, REPAID)
    }

    /// The usage of a bucket that one dataset has counted.
    #[must_use]
    pub fn total_of_source(&self, bucket: BucketId, source: UsageSource) -> i64 {
        let mut totals = self.rows.get(&RowKey::of(bucket)).into_iter().flat_map(|row| &row.totals);
        totals.find(|(of, _)| *of == source).map_or(0, |(_, total)| *total)
    }

    /// Whether a report that `source` has counted `total` in a bucket of `window` would change its row.
    #[must_use]
    pub fn lacks(&self, source: UsageSource, bucket: BucketId, window: Window, total: i64) -> bool {
        self.total_of_source(bucket, source) != total && window.end > self.final_until
    }

    /// The rows that follow the bucket `after`, of one `customer` or of all.
    pub fn rows(
        &self,
        customer: Option<CustomerId>,
        after: Option<BucketId>,
    ) -> impl Iterator<Item = UsageRow<'_>> {
        let bound = |fill| {
            customer.map_or(Bound::Unbounded, |id| Bound::Included(RowKey::of(id.mark(BucketId([fill; 16])))))
        };
        let from = after.filter(|after| customer.is_none_or(|id| id == CustomerId::in_bucket(*after)));
        let from = from.map_or(bound(0), |after| Bound::Excluded(RowKey::of(after)));
        self.rows.range((from, bound(u8::MAX))).filter_map(|(key, row)| self.view(key.bucket(), row))
    }

    #[must_use]
    pub fn row(&self, bucket: BucketId) -> Option<UsageRow<'_>> {
        self.view(bucket, self.rows.get(&RowKey::of(bucket))?)
    }

    fn view<'a>(&'a self, bucket: BucketId, row: &'a StoredRow) -> Option<UsageRow<'a>> {
        crate::probes::note_work();
        let period = self.periods.get(&row.period)?;
        let used = row.totals.iter().map(|(_, total)| *total).fold(0, i64::saturating_add);
        let estimated = self.estimated.get(&bucket).copied().unwrap_or_default();
        Some(UsageRow {
            bucket,
            period: &period.of,
            values: &row.values,
            used,
            held: estimated.held.min(used).max(0),
            abandoned: estimated.abandoned,
            totals: &row.totals,
            limit: row.limit,
            is_final: self.is_final(bucket, period.of.window),
            is_incomplete: period.is_incomplete,
        })
    }

    /// The regions that may have lost usage of this window before they could report it.
    #[must_use]
    pub fn lost_in(&self, window: Window) -> Vec<RegionName> {
        let overlaps = |loss: &&LegacyGap| window.end > loss.span.start && window.start <= loss.span.end;
        let mut regions: Vec<RegionName> =
            self.losses.iter().filter(overlaps).map(|loss| Arc::clone(&loss.region)).collect();
        regions.extend(planted(Bug::EveryRowMarked).then(RegionName::default));
        regions.sort_unstable();
        regions.dedup();
        regions
    }

    /// The gaps from below feature level 9, sorted by start. Overlapping gaps of one region are merged.
    #[must_use]
    pub fn gaps(&self) -> Vec<LegacyGap> {
        let mut gaps = Vec::clone(&self.losses);
        gaps.sort_by(|a, b| (&a.region, a.span.start).cmp(&(&b.region, b.span.start)));
        gaps.dedup_by(|later, gap| {
            let overlaps = later.region == gap.region && later.span.start <= gap.span.end;
            gap.span.end = if overlaps { gap.span.end.max(later.span.end) } else { gap.span.end };
            overlaps
        });
        gaps.sort_by_key(|gap| gap.span.start);
        gaps
    }

    /// The cluster time of the last loss of usage that was recorded below feature level 9.
    #[must_use]
    pub fn last_lost_at(&self) -> Option<Micros> {
        self.losses.last().map(|loss| loss.span.end)
    }

    /// Whether this report is newer than the last one applied from its region.
    pub(super) fn is_newer(&self, report: &UsageReport) -> bool {
        (report.epoch, report.seq) > self.last_report(report.region)
    }

    /// The epoch and number of the region's last report.
    #[must_use]
    pub fn last_report(&self, region: RegionId) -> (u64, u64) {
        self.reporter(region).last
    }

    /// Whether the region should send a report that is complete `until` this time, even an empty one. It
    /// should if that helps to make a window final, or if rows wait for the sweep.
    pub(super) fn awaits(&self, region: RegionId, until: Micros) -> bool {
        let closed = self.reporter(region).complete_until.max(self.final_until);
        let mut open = self.numbers.range((closed + Micros(1), Micros::ZERO, Arc::from(""))..);
        self.orphans > 0 || open.next().is_some_and(|((end, ..), _)| *end <= until)
    }

    /// The cluster time up to which the region's reports are complete: it has reported all usage of the
    /// windows that end by then.
    pub(super) fn complete_until(&self, region: RegionId) -> Micros {
        self.reporter(region).complete_until.max(self.final_until)
    }

    fn reporter(&self, region: RegionId) -> Reporter {
        self.reporters.get(&region).copied().unwrap_or_default()
    }

    /// Applies a report of the dataset with this id at cluster time `now`, unless a later one is applied.
    /// `limit` finds a bucket's quota.
    pub(super) fn add(
        &mut self,
        report: &UsageReport,
        dataset_id: u64,
        now: Micros,
        mut room: UsageEvictionState<'_>,
        limit: impl Fn(&str, BucketId) -> Option<u64>,
    ) {
        if !self.is_newer(report) {
            return;
        }
        let (before, last) = (self.reporter(report.region), (report.epoch, report.seq));
        for (period, counts) in &report.periods {
            for count in counts {
                let is_past = period.window.end <= now && self.rows.get(&RowKey::of(count.bucket)).is_some();
                let limit = limit(&period.policy, count.bucket).filter(|_| !is_past);
                let is_kept = self.add_count(period, count, (report.region, dataset_id), limit, &mut room);
                self.dropped = self.dropped.saturating_add((!is_kept).into());
            }
        }
        let complete_until = before.complete_until.max(report.complete_until);
        self.reporters.insert(report.region, Reporter { last, complete_until });
        self.revision = self.revision.saturating_add(1);
    }

    /// Sets the quota in the customer's rows whose window runs at cluster time `now`.
    pub(super) fn renew_limits(
        &mut self,
        customer: CustomerId,
        now: Micros,
        limit: impl Fn(&str, BucketId) -> Option<u64>,
    ) {
        let running =
            self.rows(Some(customer), None).filter(|row| !row.is_final && now < row.period.window.end);
        let limits = running.filter_map(|row| Some((row.bucket, limit(&row.period.policy, row.bucket)?)));
        for (bucket, limit) in limits.collect::<Vec<_>>() {
            self.set_limit(bucket, limit);
        }
    }

    pub(super) fn set_limit(&mut self, bucket: BucketId, limit: u64) {
        if let Some(row) = self.rows.get_mut_cow(&RowKey::of(bucket)) {
            Arc::make_mut(row).limit = limit;
        }
    }

    /// Moves the customer's rows that are not final to the windows that `shorter` returns, after a restart of
    /// the customer has ended its windows early.
    pub(super) fn cut_short(
        &mut self,
        customer: CustomerId,
        shorter: impl Fn(&UsagePeriod, BucketId) -> Option<Window>,
    ) {
        let cut = self.rows(Some(customer), None).filter(|row| !row.is_final).filter_map(|row| {
            Some((row.bucket, UsagePeriod { window: shorter(row.period, row.bucket)?, ..row.period.clone() }))
        });
        for (bucket, period) in cut.collect::<Vec<_>>() {
            let former = self.rows.get(&RowKey::of(bucket)).and_then(|row| self.key_of(row.period));
            let number = self.number_of(&period, former.as_ref().map_or("", |key| room::split(&key.2).1));
            self.move_row(bucket, number);
        }
    }

    /// Adds `tokens` to a bucket's row under one of the pool's own pseudo-sources, such as `REPAID`. A new
    /// row gets this `owner` and `limit`.
    pub(super) fn add_from_pool(
        &mut self,
        of: UsageLabel,
        (owner, limit): (RowOwner, Option<u64>),
        (source, tokens): (UsageSource, i64),
    ) {
        let UsageLabel { period, bucket, values } = of;
        let count =
            UsageCount { bucket, values, total: self.total_of_source(bucket, source).saturating_add(tokens) };
        let (limit, owner_of) = (limit.filter(|_| self.row(bucket).is_none()), |_: &str, _| owner);
        self.add_count(&period, &count, source, limit, &mut UsageEvictionState::new(usize::MAX, &owner_of));
        self.revision = self.revision.saturating_add(1);
    }

    /// Stores one dataset's total for a bucket. Returns false if the table is full, or if the window is final
    /// and the total differs.
    fn add_count(
        &mut self,
        of: &UsagePeriod,
        count: &UsageCount,
        source: UsageSource,
        limit: Option<u64>,
        room: &mut UsageEvictionState<'_>,
    ) -> bool {
        let key = RowKey::of(count.bucket);
        if of.window.end <= self.final_until && source.0 != REPAID.0 {
            // The region may only repeat what it has reported before.
            return self.rows.get(&key).is_some_and(|row| row.totals.contains(&(source, count.total)));
        }
        let is_new = self.rows.get(&key).is_none();
        let (number, has_room) = self.place(of, count.bucket, room);
        let Some(period) = self.periods.get_mut_cow(&number) else { return false };
        if period.of.keep != of.keep {
            self.expiring.remove_cow(&(period.of.kept_until(), number));
            self.expiring.insert_cow((of.kept_until(), number), ());
        }
        (period.of.keep, period.is_incomplete) = (of.keep, period.is_incomplete || !has_room);
        if !has_room {
            return false;
        }
        period.rows = period.rows.saturating_add(is_new.into());
        let new = || {
            Arc::new(StoredRow {
                period: number,
                values: count.values.clone(),
                limit: 0,
                totals: SmallVec::new(),
            })
        };
        let row = Arc::make_mut(self.rows.get_or_insert_cow(key, new));
        row.limit = limit.unwrap_or(row.limit);
        row.totals.retain(|(of, _)| *of != source && !planted(Bug::UsageOfOneRegion));
        row.totals.reserve_exact(1);
        row.totals.push((source, count.total));
        true
    }

    /// The number of a period in the eviction group `shelf` (see `usage/room.rs`). Creates the period if
    /// necessary.
    fn number_of(&mut self, of: &UsagePeriod, shelf: &str) -> u64 {
        let key = room::period_key_on_shelf(shelf, of);
        if let Some(number) = self.numbers.get(&key) {
            return *number;
        }
        self.revision = self.revision.saturating_add(1);
        self.numbers.insert_cow(key, self.revision);
        self.expiring.insert_cow((of.kept_until(), self.revision), ());
        self.periods.insert_cow(self.revision, PeriodRows { of: of.clone(), rows: 0, is_incomplete: false });
        self.revision
    }

    /// Drops a period, and returns the number of its rows.
    fn drop_period(&mut self, number: u64) -> usize {
        let Some(key) = self.key_of(number) else { return 0 };
        let Some(PeriodRows { of, rows, .. }) = self.periods.remove_cow(&number) else { return 0 };
        self.expiring.remove_cow(&(of.kept_until(), number));
        self.numbers.remove_cow(&key);
        self.orphans = self.orphans.saturating_add(rows);
        rows
    }

    /// Notes that a region has lost, at cluster time `now`, whatever it had not reported.
    pub(super) fn lose(&mut self, region: RegionId, name: &RegionName, now: Micros) {
        let span = Window { start: self.complete_until(region), end: now };
        let losses = Arc::make_mut(&mut self.losses);
        losses.push(LegacyGap { region: Arc::clone(name), span });
        let mut own = losses.iter().enumerate().filter(|(_, loss)| loss.region == *name);
        if let (true, Some((at, oldest)), Some((next, _))) =
            (losses.len() > LOSSES_MAX, own.next(), own.next())
        {
            let start = oldest.span.start;
            losses.get_mut(next).into_iter().for_each(|next| next.span.start = start);
            losses.remove(at);
        }
        self.revision = self.revision.saturating_add(1);
    }

    /// The cluster time up to which the reports of all these `regions` are complete.
    pub(super) fn reported_by_all(&self, regions: impl Iterator<Item = RegionId>) -> Micros {
        regions.map(|region| self.reporter(region).complete_until).min().unwrap_or_default()
    }

    /// Makes final the windows that end by the cluster time `complete`. Drops the rows that have expired by
    /// `certain`, a cluster time that no wrong clock can have advanced. Returns the buckets whose rows it has
    /// removed.
    pub(super) fn finalize_and_expire(&mut self, complete: Micros, certain: Micros) -> Vec<BucketId> {
        if self.reporters.is_empty() {
            return Vec::new();
        }
        self.final_until = self.final_until.max(complete);
        let expired =
            self.expiring.into_iter().take_while(|((until, _), ())| *until <= certain).take(SWEEP_STEP);
        let is_final =
            |number: &u64| self.periods.get(number).is_some_and(|p| p.of.window.end <= self.final_until);
        for number in expired.map(|((_, number), ())| *number).filter(is_final).collect::<Vec<_>>() {
            self.drop_period(number);
        }
        self.revision = self.revision.saturating_add(1);
        self.sweep()
    }

    /// Removes some of the rows whose period has been dropped, and returns their buckets.
    fn sweep(&mut self) -> Vec<BucketId> {
        if self.orphans == 0 {
            return Vec::new();
        }
        let from = self.sweep_after.map_or(Bound::Unbounded, Bound::Excluded);
        let page = self.rows.range((from, Bound::Unbounded)).take(SWEEP_STEP);
        let page: Vec<_> = page.map(|(key, row)| (*key, self.periods.get(&row.period).is_none())).collect();
        self.sweep_after = page.last().map(|(key, _)| *key).filter(|_| page.len() == SWEEP_STEP);
        let orphans = page.into_iter().filter(|(_, is_orphan)| *is_orphan);
        let removed: Vec<BucketId> = orphans.map(|(key, _)| key.bucket()).collect();
        for bucket in &removed {
            self.rows.remove_cow(&RowKey::of(*bucket));
            self.change_estimated(*bucket, |estimated| estimated.abandoned = 0);
        }
        self.orphans = self.orphans.saturating_sub(removed.len());
        removed
    }
}
